"""Backs up a server, and restores it on another host."""
