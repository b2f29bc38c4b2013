"""Replicates conntrack entries between gateways, so that connections survive a pool's move to another gateway."""

from collections.abc import Callable, Iterable, Sequence
from ipaddress import ip_address

from dataplane.conntrack.control import SYSCTLS, PeerStatus, Sharing
from dataplane.model import KernelState
from dataplane.probe.responder import ProbeNamespace
from fsm.conntrack_sync import peers_of
from fsm.places import DesiredPlace
from fsm.records import AgentBase, NodePool, Precondition, SyncReport
from fsm.types import Feature, SyncState
from orchestrator.agents.controller import Duty, Wanted
from orchestrator.agents.node import preconditions
from orchestrator.agents.node.state import NodeState
from orchestrator.agents.runtime import Shell
from orchestrator.agents.validation import check_pool
from orchestrator.config.node_agent import Lan
from orchestrator.daemon.sharing import SessionSync
from orchestrator.store.port import Change
from orchestrator.store.records import decode

LATEST_S, _CONNECT_WITHIN_S = 15.0, 5.0
"""How long readiness waits for the peers' tables, and how long for a silent peer to connect."""
_STALE_S = 5.0
SYNC = "session-sync"
_CHECKER = tuple(ProbeNamespace().with_ipv6().inside_address(version) for version in (4, 6))
"""The source addresses of health checks. They are the same on every gateway, so their flows must not be synced."""


class Connections(Duty):
    """Configures the conntrack sync process and reports its state.

    `lan_device` returns the cluster LAN interface, `own` this host's addresses, and `blocks` the source prefixes of
    tenant traffic before SNAT. `saved` returns the persisted state, which keeps sync going after a restart without
    etcd. `mask` selects the conntrack mark bits that identify the edge from which a flow came. `lan_address`
    returns this host's LAN address, if that may differ from `lan.address`.
    """

    types = frozenset({"pool"})
    feature = Feature.CONNTRACK_SYNC

    def __init__(
        self,
        shell: Shell,
        lan: Lan,
        mask: int,
        lan_device: Callable[[], str | None],
        own: Callable[[], Sequence[str]],
        blocks: Callable[[], Sequence[str]],
        sync: SessionSync,
        saved: Callable[[], NodeState] = NodeState,
        lan_address: Callable[[], str] | None = None,
    ) -> None:
        self._lan_address = lan_address or (lambda: lan.address)
        self.shell, self._mask, self._lan_device, self._own = shell, mask, lan_device, own
        self._blocks, self._sync, self._saved = blocks, sync, saved
        self._pools: dict[str, NodePool] = {}
        """The pools in etcd that have session addresses or egress."""
        self._store_read = False
        self._ready, self._started_s = False, shell.clock.now()
        self._restoring = sync.status() is None
        """After a boot the table is empty, so even an owner takes its flows from the peers."""
        self._report: SyncReport | None = None

    def told(self, place: DesiredPlace, change: Change) -> None:
        """Track an updated pool if it needs conntrack sync (for floating SNAT addresses or egress), else forget it."""
        pool = decode(change.value, NodePool, change.key) if change.value is not None else None
        if pool is not None and (pool.session_addresses or pool.locator):
            for address in pool.session_addresses:
                ip_address(address)
            check_pool(pool)
            self._pools[place.name] = pool
        else:
            self._pools.pop(place.name, None)

    def heard(self, base: AgentBase | None) -> None:
        """Record that etcd has been read, so that its pools are used instead of those in the state file."""
        self._store_read = True

    def _session_addresses(self) -> tuple[str, ...]:
        pools = self._pools if self._store_read else self._saved().pools
        return tuple(sorted({str(ip_address(each)) for pool in pools.values() for each in pool.session_addresses}))

    def wanted(self) -> Wanted:
        """Return the sysctls that conntrack sync needs if any pool has a session address (a floating SNAT address).

        For egress pools, the egress controller sets the same sysctls.
        """
        return Wanted(KernelState(sysctls=SYSCTLS)) if self._session_addresses() else Wanted()

    async def act(self) -> None:
        """Start, reconfigure or stop the conntrack sync process to match the current pools and peers."""
        device, own = self._lan_device(), set(self._own())
        if device is None or not own:  # not read yet; a running process carries on
            return
        with self.shell.problems.contained(SYNC):
            if await self._sync.ensure(self._configuration(device, own)):
                self._started_s, self._ready = self.shell.clock.now(), False
                self.shell.log("conntrack sync started")

    def _configuration(self, device: str, own: set[str]) -> Sharing | None:
        addresses, blocks = self._session_addresses(), tuple(self._blocks())
        if not addresses and not blocks:
            return None
        egress = {prefix for pool in self._pools.values() if pool.serves for prefix in pool.prefixes}
        return Sharing(
            device,
            self._lan_address(),
            blocks,
            _CHECKER if addresses else (),
            self._saved().mask or self._mask,
            session_addresses=addresses,
            active=() if self._restoring else tuple(sorted(own.intersection(addresses) | egress)),
            peers=peers_of(self._saved().base),
        )

    async def check(self, found: KernelState | None) -> tuple[Precondition, ...]:
        """Return a precondition that fails until the other gateways' conntrack tables have arrived.

        It passes after `LATEST_S` regardless, and is omitted if no pool needs conntrack sync.
        """
        if not self._session_addresses() and not self._blocks():
            self._report = None
            return ()
        peers = self._peer_status()
        for name, peer in peers.items():
            if self._ready and self._report is not None and self._report.peers.get(name) != peer.state:
                self.shell.log("conntrack sync peer", peer=name, state=peer.state, error=peer.error)
        unencrypted = tuple(name for name, peer in peers.items() if not peer.encrypted)
        self._report = SyncReport({name: peer.state for name, peer in peers.items()}, unencrypted)
        self._ready = self._ready or self._waited_for(peers.values())
        self._restoring = self._restoring and not self._ready
        return (preconditions.connections(self._ready),)

    def _peer_status(self) -> dict[str, PeerStatus]:
        """Return the conntrack sync status of every peer gateway, even those that the sync process omits."""
        status = self._sync.status()
        running = status is not None and self.shell.clock.now() - status.updated_s < _STALE_S
        known, missing = (status.peers, SyncState.SILENT) if status and running else ({}, SyncState.STOPPED)
        return {
            peer.name: known.get(peer.name) or PeerStatus(peer.address, missing, encrypted=bool(peer.certificate))
            for peer in peers_of(self._saved().base)
        }

    def _waited_for(self, peers: Iterable[PeerStatus]) -> bool:
        waited_s = self.shell.clock.now() - self._started_s
        settled = (SyncState.OK, SyncState.SILENT) if waited_s > _CONNECT_WITHIN_S else (SyncState.OK,)
        return waited_s > LATEST_S or all(peer.state in settled for peer in peers)

    def report_sections(self) -> list[SyncReport]:
        """Return the last checked conntrack sync state of each peer gateway, if sync is in use."""
        return [self._report] if self._report else []
