"""Every path that bgplb stores or reads on a host, and what a backup does with it.

tests/unit/style/test_inventory.py fails for a path in the source that is missing here.
"""

from enum import Enum, auto
from fnmatch import fnmatchcase
from pathlib import PurePosixPath

from dataplane.firewall import host_firewall
from orchestrator.config.etcd_service import BUNDLED, ETC, HOST
from orchestrator.dns.providers.hook import FOLDER as HOOKS
from orchestrator.manifests import shared
from orchestrator.process import renewal_state
from orchestrator.process.backup_state import SHELF
from orchestrator.site.backup.archive import HOST_FOLDER
from orchestrator.site.backup.restore import PROGRESS
from orchestrator.site.shared.folders import BASE_FILE
from orchestrator.site.shared.replicator import SNAPSHOT_FILE


class Handling(Enum):
    LOCAL = auto()
    """Describes what was done to this host, and would be wrong on another."""
    SAVED = auto()
    """The configuration directory, and etcd's content."""
    REBUILT = auto()
    """The packages, setup or the daemons create it again."""
    INSTALLED = auto()
    """The operator's. A restore writes it, unless the host has that file."""
    ATTACHED = auto()
    """The operator's. It may not suit another host, so a restore only says where it is in the archive."""
    NAMED = auto()
    """The operator's. A backup and a restore warn of it."""
    SYSTEM = auto()
    """The operating system's."""


LOCAL_FILES = (
    shared.ENABLED_FILE,
    *(f"{folder}/{BASE_FILE}" for folder in (shared.MANIFESTS, shared.RECORDS)),
    f"{shared.RECORDS}/{SNAPSHOT_FILE}",
    host_firewall.ADDED_FILE,
    host_firewall.CLOSED_FILE,
    "suspended",
    PROGRESS,
    HOST_FOLDER,  # the archive keeps other files under this name
    renewal_state.FILE,
)
"""Within the configuration directory."""
STATE_FILES = (
    *("instance", "wireguard.key", "sysctls.json", "routing.json", "store.json"),
    *("etcd-members", "etcd-members-removed"),
    *("edge.json", "edge.journal", "list-*.json", "servers.json", "notifications.json"),
    *("node.json", "filters.json", "egress.json", "tenant-routes", "translations", "backend-devices.json"),
)
"""Within a daemon's state directory. No backup has these, so a new server must work without them."""
REBUILT_SETTINGS = ("socket", "config_dir", "private_key_file", "state_dir", "run_dir", "net_sysctl_dir")
"""Settings whose paths the daemons create. The path in any other setting is named, unless it is saved."""

_UNITS = "/etc/systemd/system"
OF_HOST_ETCD = (str(HOST.defaults), f"{_UNITS}/{HOST.unit}", f"{_UNITS}/{HOST.unit}.d/*.conf")
"""These are the site's only while the distribution's etcd runs its member."""
INVENTORY: dict[Handling, tuple[str, ...]] = {
    Handling.LOCAL: tuple(f"{ETC}/{name}" for name in LOCAL_FILES),
    Handling.SAVED: (str(ETC), str(BUNDLED.data_dir), str(HOST.data_dir)),
    Handling.REBUILT: (
        *(f"/var/lib/{folder}/{name}" for folder in ("bgplb", "bgplb-orchestrator") for name in STATE_FILES),
        *("/var/lib/bgplb-backup", "/var/lib/bgplb-join", f"/var/lib/bgplb/{SHELF}"),
        *(f"{BUNDLED.data_dir}.*", f"{HOST.data_dir}.*", f"{BUNDLED.data_dir.parent}/before-*.db"),
        *("/run", "/var/run", "/usr/lib/bgplb", "/usr/lib/systemd", "/usr/share/doc"),
        *(f"{_UNITS}/*.wants", f"{_UNITS}/bgplb-activate.service"),
        f"/usr/local/lib/systemd/system/{HOST.unit}",
        f"/usr/local/lib/systemd/system/{BUNDLED.unit}.d/bgplb-alias.conf",
        "/etc/systemd/networkd.conf.d/10-bgplb.conf",
        "/etc/NetworkManager/conf.d/10-bgplb.conf",
        "/etc/needrestart/conf.d/bgplb.conf",
    ),
    Handling.INSTALLED: (f"{HOOKS}/*",),
    Handling.ATTACHED: (
        str(BUNDLED.defaults),
        *OF_HOST_ETCD,
        *(f"{_UNITS}/bgplb-*.{suffix}" for suffix in ("service", "socket", "timer", "d/*.conf")),
        *("/usr/local/share/ca-certificates/*.crt", "/etc/pki/ca-trust/source/anchors/*"),  # a receiver may need them
    ),
    Handling.NAMED: tuple(f"/usr/local/*bin/{name}" for name in ("bgplb-etcd", "bgplb-etcdutl", "wireguard-go")),
    Handling.SYSTEM: (
        *("/etc/debian_version", "/etc/ssl", "/etc/pki/ca-trust/extracted", "/etc/ufw"),
        *("/usr/bin", "/usr/sbin", "/usr/local/sbin/bird", "/var/tmp"),  # noqa: S108
    ),
}
"""Glob patterns. One that matches a directory covers its content, and the first match counts."""


def handling_of(path: str) -> Handling | None:
    """Return what a backup does with an absolute path, or None if the inventory lacks it."""
    parts = PurePosixPath(path).parts
    for handling, patterns in INVENTORY.items():
        for pattern in (PurePosixPath(each).parts for each in patterns):
            if len(parts) >= len(pattern) and all(map(fnmatchcase, parts, pattern, strict=False)):
                return handling
    return None
