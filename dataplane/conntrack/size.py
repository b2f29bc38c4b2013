"""Sizes the conntrack table for the host. The kernel's default for 1 GB is full at 65 new connections a second."""

import os
from contextlib import suppress
from pathlib import Path

from dataplane.host.sysctl import boot_settings
from dataplane.host.usage import NETFILTER
from fsm.budgets import table_size

_NAMES = ("net.netfilter.nf_conntrack_max", "net.nf_conntrack_max")


def raise_limit(folder: Path = NETFILTER, root: Path = Path("/")) -> int | None:
    """Raise the table's limit, and return the new one. Returns None if it suffices, or is read-only as in a container.

    A size in the host's sysctl.d replaces ours. It is applied here too, since at boot the module is often not loaded.
    """
    configured = [value for name, value in boot_settings(root) if name in _NAMES]
    own = table_size(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"))
    size = configured[-1] if configured else own
    limit, buckets = folder / "nf_conntrack_max", folder / "nf_conntrack_buckets"
    try:
        if not 0 < int(limit.read_text()) < size:
            return None
        limit.write_text(str(size))
    except OSError:
        return None
    with suppress(OSError):
        if int(buckets.read_text()) < min(size, own):
            buckets.write_text(str(min(size, own)))
    return size
