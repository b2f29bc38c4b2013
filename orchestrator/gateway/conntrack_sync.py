"""Replicates conntrack entries between gateways, so that connections survive a pool's move to another gateway."""

import asyncio
from collections.abc import Callable, Collection, Iterable, Sequence
from ipaddress import ip_address

from dataplane.host.ipvs import untracked_addresses
from dataplane.host.networks import host_networks, overlapping
from dataplane.model import KernelState
from dataplane.probe.responder import ProbeNamespace
from dataplane.sync.control import SYSCTLS, PeerStatus, SyncConfig, SyncStatus, TranslationLogConfig
from dataplane.sync.log_files import FOLDER
from fsm.keys import DesiredKey
from fsm.overlap import PrefixIndex
from fsm.records import GatewayEgress, NodePool, Precondition, SyncPeer, SyncReport, Tunnel, TunnelConfig
from fsm.records.return_routes import direct_forwards
from fsm.records.sync import MAX_IPVS_POOLS
from fsm.types import Feature, SyncState
from orchestrator.agent.controller import Controller, DesiredState
from orchestrator.agent.problems import NoRetry
from orchestrator.agent.runtime import AgentRuntime
from orchestrator.agent.validation import check_pool
from orchestrator.config.node_agent import Lan, NodeAgentConfig
from orchestrator.gateway import preconditions
from orchestrator.gateway.state import NodeState
from orchestrator.process.clock import iso
from orchestrator.process.sharing import SyncSupervisor
from orchestrator.store.port import Change
from orchestrator.store.schema.records import decode

SYNC_TIMEOUT_S, _CONNECT_TIMEOUT_S = 15.0, 5.0
"""How long readiness waits for the peers' tables, and how long for a silent peer to connect."""
_STALE_S = 5.0
SYNC = "session-sync"
_TRANSLATION_LOG = NoRetry("translation log")
_HEALTH_CHECK_SOURCES = tuple(ProbeNamespace().with_ipv6().inside_address(version) for version in (4, 6))
"""The source addresses of health checks. They are the same on every gateway, so their flows must not be synced."""


def translation_log_config(
    config: NodeAgentConfig, gateways: Collection[GatewayEgress], tunnels: Collection[Tunnel]
) -> TranslationLogConfig | None:
    """Return the settings of the translation log for these NetworkGateways, or None if the log is off."""
    if config.egress is None or not config.egress.log_size_mb:
        return None
    return TranslationLogConfig(
        str(config.state_dir / FOLDER),
        config.egress.log_size_mb << 20,
        config.egress.log_retention_days * 86_400,
        tuple(sorted(str(ip_address(each.partition("/")[0])) for spec in gateways for each in spec.addresses)),
        {inner: holder for spec in gateways for inner, holder in spec.holders.items()},
        tuple(inner for spec in gateways for inner in (*spec.probes, *spec.direct_probes)),
        tuple(edge for tunnel in tunnels for edge in (tunnel.edge_ipv4, tunnel.edge_ipv6) if edge),
    )


class ConntrackSyncController(Controller):
    """Configures the conntrack sync process and reports its state.

    `lan_device` returns the cluster LAN interface, `own_addresses` this host's addresses, and `tenant_prefixes` the
    source prefixes of tenant traffic before SNAT. `saved_state` returns the persisted state, which keeps sync going
    after a restart without etcd. `mask` selects the conntrack mark bits that identify the edge from which a flow came.
    `lan_address` returns this host's LAN address, if that may differ from `lan.address`. With `on_link_only`, a peer
    outside this host's own networks is ignored: its entries could make any packet from a tunnel pass as a reply.
    `translation_log` returns the settings of the log of tenants' translations, or None if that is off.
    """

    types = frozenset({"pool"})
    feature = Feature.CONNTRACK_SYNC

    def __init__(
        self,
        runtime: AgentRuntime,
        lan: Lan,
        mask: int,
        lan_device: Callable[[], str | None],
        own_addresses: Callable[[], Sequence[str]],
        tenant_prefixes: Callable[[], Sequence[str]],
        sync: SyncSupervisor,
        saved_state: Callable[[], NodeState],
        lan_address: Callable[[], str] | None = None,
        *,
        on_link_only: bool = False,
        translation_log: Callable[[], TranslationLogConfig | None] = lambda: None,
    ) -> None:
        self._on_link_only, self._translation_log, self._evicted = on_link_only, translation_log, 0
        self._lan_address = lan_address or (lambda: lan.address)
        self.runtime, self._mask, self._lan_device, self._own_addresses = runtime, mask, lan_device, own_addresses
        self._tenant_prefixes, self._sync, self._saved_state = tenant_prefixes, sync, saved_state
        self._pools: dict[str, NodePool] = {}
        """The pools in etcd that have session addresses or egress."""
        self._store_read = False
        """Whether etcd has been read. Until then the pools of the state file count."""
        self._ready, self._started_s = False, runtime.clock.now()
        self._restoring = sync.status() is None
        """After a boot the table is empty, so even an owner takes its flows from the peers."""
        self._report: SyncReport | None = None

    def on_update(self, key: DesiredKey, change: Change) -> None:
        """Track an updated pool if it needs conntrack sync (for floating SNAT addresses or egress), else forget it."""
        pool = decode(change.value, NodePool, change.key) if change.value is not None else None
        if pool is not None and (pool.floating_addresses or pool.locator):
            for address in pool.floating_addresses:
                ip_address(address)
            check_pool(pool)
            self._pools[key.name] = pool
        else:
            self._pools.pop(key.name, None)

    def on_batch_end(self, tunnel_config: TunnelConfig | None) -> None:
        self._store_read = True

    def _known_pools(self) -> Iterable[NodePool]:
        return (self._pools if self._store_read else self._saved_state().pools).values()

    def _session_addresses(self) -> tuple[str, ...]:
        return tuple(
            sorted({str(ip_address(each)) for pool in self._known_pools() for each in pool.floating_addresses})
        )

    def desired_state(self) -> DesiredState:
        """Return the sysctls for syncing session addresses. For egress pools, the egress controller sets the same."""
        return DesiredState(KernelState(sysctls=SYSCTLS)) if self._session_addresses() else DesiredState()

    async def after_apply(self) -> None:
        """Start, reconfigure or stop the conntrack sync process to match the current pools and peers."""
        device, own_addresses = self._lan_device(), set(self._own_addresses())
        if device is None or not own_addresses:  # not read yet; a running process carries on
            return
        with self.runtime.problems.capture(SYNC):
            if await self._sync.ensure(self._configuration(device, own_addresses)):
                self._started_s, self._ready = self.runtime.clock.now(), False
                self.runtime.log("conntrack sync started")

    def _configuration(self, device: str, own_addresses: set[str]) -> SyncConfig | None:
        addresses, tenant_prefixes = self._session_addresses(), tuple(self._tenant_prefixes())
        if not addresses and not tenant_prefixes:
            return None
        egress = {prefix for pool in self._pools.values() if pool.serves for prefix in pool.prefixes}
        routed, outbound, direct = set[str](), set[str](), set[tuple[str, str]]()
        for pool in (pool for pool in self._known_pools() if pool.floating_addresses):
            forwards = direct_forwards(pool.forwards, pool.floating_addresses)
            direct.update((each.address, each.to) for each in forwards if each.to)
            outbound.update(each.to for each in pool.outbound)
            outbound.update(each.address for each in forwards if each.to and each.protocol == "udp")
            if (forwards or pool.outbound) and own_addresses.intersection(pool.floating_addresses):
                routed.update(pool.prefixes)
        return SyncConfig(
            device,
            self._lan_address(),
            tenant_prefixes,
            _HEALTH_CHECK_SOURCES if addresses else (),
            self._saved_state().mask or self._mask,
            session_addresses=addresses,
            active=() if self._restoring else tuple(sorted(own_addresses.intersection(addresses) | egress | routed)),
            peers=self._admitted_peers(device),
            outbound=tuple(sorted(outbound)),
            direct=tuple(sorted(direct)),
            log=self._translation_log(),
        )

    def _listed_peers(self) -> tuple[SyncPeer, ...]:
        return self._saved_state().base.sync_peers or ()

    def _admitted_peers(self, device: str) -> tuple[SyncPeer, ...]:
        peers = self._listed_peers()
        if not self._on_link_only:
            return peers
        lan = [each for each in host_networks(routes=False) if each.device == device]
        return tuple(peer for peer in peers if overlapping(peer.address, lan))

    async def check(self, observed: KernelState | None) -> tuple[Precondition, ...]:
        """Return a precondition that fails until the other gateways' conntrack tables have arrived.

        It passes after `SYNC_TIMEOUT_S` regardless, and is omitted if no pool needs conntrack sync.
        """
        self._report_translation_log()
        if not self._session_addresses() and not self._tenant_prefixes():
            self._report = None
            return ()
        ipvs, peers = await self._ipvs_pools(), self._peer_status()
        for name, peer in peers.items():
            if self._ready and self._report is not None and self._report.peers.get(name) != peer.state:
                self.runtime.log("conntrack sync peer", peer=name, state=peer.state, error=peer.error)
        self._report = SyncReport({name: peer.state for name, peer in peers.items()}, ipvs)
        self._ready = self._ready or self._is_wait_over(peers.values())
        self._restoring = self._restoring and not self._ready
        return (preconditions.check_conntrack_sync(self._ready),)

    def _report_translation_log(self) -> None:
        status = self._sync.status() or SyncStatus()
        error = status.log_error and f"tenants' connections are not recorded: {status.log_error}"
        self.runtime.problems.set_or_clear(_TRANSLATION_LOG, error)
        if status.log_evicted > self._evicted:
            text = "the translation log is full, and drops records early: raise egress.log_size_mb"
            self.runtime.log(text, begins=iso(status.log_oldest_ms))
        self._evicted = status.log_evicted

    async def _ipvs_pools(self) -> tuple[str, ...]:
        """Return the pools with session addresses in which IPVS has a virtual service that bypasses conntrack."""
        pools = {name: pool for name, pool in self._saved_state().pools.items() if pool.session_addresses}
        if not pools or not (served := await asyncio.to_thread(untracked_addresses)):
            return ()
        index = PrefixIndex({prefix: {name} for name, pool in pools.items() for prefix in pool.prefixes})
        return tuple(sorted({name for address in served for name in index.holders(address)})[:MAX_IPVS_POOLS])

    def _peer_status(self) -> dict[str, PeerStatus]:
        """Return the conntrack sync status of every peer gateway, even those that the sync process omits."""
        status = self._sync.status()
        running = status is not None and self.runtime.clock.now() - status.updated_s < _STALE_S
        reported, missing = (status.peers, SyncState.SILENT) if status and running else ({}, SyncState.STOPPED)
        return {x.name: reported.get(x.name) or PeerStatus(x.address, missing) for x in self._listed_peers()}

    def _is_wait_over(self, peers: Iterable[PeerStatus]) -> bool:
        waited_s = self.runtime.clock.now() - self._started_s
        settled = (SyncState.OK, SyncState.SILENT) if waited_s > _CONNECT_TIMEOUT_S else (SyncState.OK,)
        return waited_s > SYNC_TIMEOUT_S or all(peer.state in settled for peer in peers)

    def report_sections(self) -> list[SyncReport]:
        return [self._report] if self._report else []
