"""Checks, before `init` or `join` changes anything, that the host has the programs and that its etcd is unused."""

import re
from pathlib import Path

from dataplane.errors import ProgramMissing
from dataplane.host.programs import path_of
from fsm.ports import Clock
from orchestrator.site.systemd import show
from orchestrator.store.etcd import EtcdStore
from orchestrator.store.port import StoreError

BIRD = Path("/usr/sbin/bird")
ETCD_DATA, ETCD_DEFAULTS = Path("/var/lib/etcd/bgplb"), Path("/etc/default/etcd")
STOCK_ETCD = "http://127.0.0.1:2379"
"""The empty etcd that Debian's package starts on installation."""


def check_programs() -> None:
    """Raise ProgramMissing unless the programs that every agent needs are installed."""
    for program in ("systemctl", "nft", "ip"):
        path_of(program)
    if not BIRD.exists():
        raise ProgramMissing(BIRD.name, "bird2", (str(BIRD.parent),))


async def runs_other_etcd() -> bool:
    """Whether etcd.service is up without the site's data, as after Debian's package has started it."""
    return not ETCD_DATA.exists() and await show("etcd", "ActiveState") == "active"


async def etcd_in_use(clock: Clock) -> str:
    """Return why this host's etcd.service appears to be in use, such as custom settings or data, or "" if unused."""
    if ETCD_DATA.exists():
        return f"{ETCD_DATA} has the data of an earlier site"
    if ETCD_DEFAULTS.exists() and re.search(rb"(?m)^\s*\w+=[\"']?[^\"'\s]", ETCD_DEFAULTS.read_bytes()):
        return f"{ETCD_DEFAULTS} has settings"
    for file in (await show("etcd", "FragmentPath,DropInPaths")).split():
        if file.startswith("/etc/") and "/etcd.service" in file and not Path(file).name.startswith("bgplb"):
            return f"{file} configures it"
    if await show("etcd", "ActiveState") in ("inactive", "failed"):
        return ""  # its data directory is left alone
    store = EtcdStore([STOCK_ETCD], clock)
    try:
        return "clients have stored data in it" if (await store.status()).revision > 1 else ""
    except StoreError:
        return f"it runs, but does not answer at {STOCK_ETCD}"
    finally:
        await store.close()
