"""A DNS hook that keeps its records in files."""

HOOK = "/usr/local/libexec/bgplb-dns/mine"
HOOK_SCRIPT = """#!/bin/sh
touch /tmp/$2
case $1 in list) cat /tmp/$2 ;; add) echo $4 $5 >>/tmp/$2 ;; delete) sed -i "/^$4 /d" /tmp/$2 ;; esac
"""
