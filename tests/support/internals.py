"""All that the journeys of tests/e2e take from the product beyond `orchestrator.api`, so that a redesign ends here.

They need timers to wait for, names that users see, and ways to prepare a state that would take days to arise. The
imports are lazy, because some journeys run in guests, where each import is slow.
"""

from contextlib import closing
from pathlib import Path

lazy from birdctl.render import SIGNAL_TABLE
lazy from dataplane.conntrack import wire
lazy from dataplane.host.namespace import in_namespace
lazy from dataplane.host.usage import conntrack as conntrack_usage
lazy from dataplane.netlink.transport import NETLINK_NETFILTER, NetlinkSocket
lazy from dataplane.nft.program import removal as table_removal
lazy from dataplane.probe.icmp import EchoSocket
lazy from dataplane.sync.fence import HUNG_AFTER_S as SYNC_HUNG_AFTER_S
lazy from dataplane.sync.fence import LIFETIME_S as SYNC_LIFETIME_S
lazy from dataplane.watchdog import procfs
lazy from fsm.health.cluster import NO_KUBE_PROXY
lazy from fsm.health.platform_settings import (
    CALICO_NODE_ADDRESS,
    CALICO_TUNNELS,
    CILIUM_DSR,
    CILIUM_MTU,
    CILIUM_TUNNELS,
)
lazy from fsm.health.servers import GRACE_S as SERVER_GRACE_S
lazy from fsm.records.forwarding import MAX_ALLOWED
lazy from fsm.server.core import UNPROVED_AFTER_S
lazy from orchestrator.config.pod import NodeFiles
lazy from orchestrator.daemons import pod_isolation
lazy from orchestrator.daemons.pod_isolation import ROUTES as POD_ROUTES
lazy from orchestrator.daemons.pod_isolation import UNIT as POD_UNIT
lazy from orchestrator.dns.providers.cloudflare import API as CLOUDFLARE_API
lazy from orchestrator.edge.fallback import LEADER_WAIT_S
lazy from orchestrator.edge.journal import EdgeJournal
lazy from orchestrator.edge.state import EdgeState
lazy from orchestrator.expose.host_program import file_name as host_step_name
lazy from orchestrator.expose.host_script import undo_line
lazy from orchestrator.gateway.self_fencing import MARGIN_S as FENCE_MARGIN_S
lazy from orchestrator.kube.metallb.classes import RECOMMENDED_CLASS
lazy from orchestrator.notify.changes import SETTLE_S as NOTIFY_SETTLE_S
lazy from orchestrator.pki.authority import Authority
lazy from orchestrator.process.admin_client import AdminError, query_admin
lazy from orchestrator.process.renewal_state import LASTING_S, RenewalState
lazy from orchestrator.resources import resource_directory
lazy from orchestrator.site.backup.archive import unpack
lazy from orchestrator.site.backup.inventory import handling_of
lazy from orchestrator.site.description import JOIN_PORT
lazy from orchestrator.site.join.protocol import CA_PATH
lazy from orchestrator.site.recovery.keys import RecoveryKey
lazy from orchestrator.site.recovery.sealed import unseal
lazy from orchestrator.status.verdict import verdict
lazy from orchestrator.store.etcd.advisories import open_advisories
lazy from orchestrator.store.schema.keys import Keys
lazy from orchestrator.tasks.idle import IDLE_REREAD_S
lazy from orchestrator.version import RELEASE, build_version

__all__ = [
    "CALICO_NODE_ADDRESS",
    "CALICO_TUNNELS",
    "CA_PATH",
    "CILIUM_DSR",
    "CILIUM_MTU",
    "CILIUM_TUNNELS",
    "CLOUDFLARE_API",
    "FENCE_MARGIN_S",
    "IDLE_REREAD_S",
    "JOIN_PORT",
    "LEADER_WAIT_S",
    "MAX_ALLOWED",
    "NOTIFY_SETTLE_S",
    "NO_KUBE_PROXY",
    "POD_ROUTES",
    "POD_UNIT",
    "RECOMMENDED_CLASS",
    "RELEASE",
    "SERVER_GRACE_S",
    "SIGNAL_TABLE",
    "SYNC_HUNG_AFTER_S",
    "SYNC_LIFETIME_S",
    "UNPROVED_AFTER_S",
    "AdminError",
    "Authority",
    "EchoSocket",
    "Keys",
    "build_version",
    "compute_pod_files",
    "conntrack_usage",
    "content_of_sealed_backup",
    "fill_conntrack",
    "handling_of",
    "host_step_name",
    "in_namespace",
    "make_renewal_failure_lasting",
    "new_recovery_key",
    "open_advisories",
    "procfs",
    "query_admin",
    "renewal_error",
    "resource_directory",
    "saved_command",
    "table_removal",
    "undo_line",
    "verdict",
]


def saved_command(state_file: Path, pool: str):
    """The command that an edge would apply to this pool after a restart."""
    return EdgeJournal(state_file).load(EdgeState("")).fence.pools[pool].command


def fill_conntrack(pid: int, count: int) -> None:
    """Add established connections of other programs to the network namespace of a process."""
    status = wire.CONFIRMED | wire.SEEN_REPLY | wire.ASSURED
    with closing(NetlinkSocket(NETLINK_NETFILTER, f"/proc/{pid}/ns/net")) as sock:
        for number in range(count):
            source, target = (b"\x0a" + number.to_bytes(3), b"\1\1"), (bytes([192, 0, 2, 1]), b"\1\1")
            flow = wire.Connection(wire.TCP, *source, *target, *target, *source, wire.ESTABLISHED, status, 900)
            assert sock.batch([wire.create_request(flow)], wire.with_sequence) == [None]


def compute_pod_files(folder: Path, tables: list[int]) -> dict[str, str]:
    """The files that a compute pod leaves on its node to isolate these tables at boot. `folder` is scratch space."""
    node = NodeFiles(folder)
    for each in (node.state, folder / "etc/systemd/system"):
        each.mkdir(parents=True)
    pod_isolation.install_unit(node)
    pod_isolation.save_tables(node, tables)
    names = (f"etc/systemd/system/{POD_UNIT}", f"var/lib/bgplb/{POD_ROUTES}")
    return {f"/{name}": (folder / name).read_text() for name in names}


def new_recovery_key() -> str:
    return RecoveryKey.generate().text()


def content_of_sealed_backup(copy: bytes, key: str) -> bytes:
    """All values of etcd and all files in a gateway's copy, joined."""
    backup = unpack(unseal(copy, RecoveryKey.parse(key)))
    return b"".join([*backup.etcd.keys.values(), *(each.data or b"" for each in backup.files.values())])


def renewal_error(folder: Path) -> str:
    return RenewalState.read(folder).error


def make_renewal_failure_lasting(folder: Path) -> None:
    state = RenewalState.read(folder)
    state.failing_s = LASTING_S
    state.save(folder)
