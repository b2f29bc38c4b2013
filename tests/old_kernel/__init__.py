"""Debian 11's modular Linux 5.10 in qemu. The files `in_*.py` run in the guest."""
