"""The edge agent's persisted state, and the kernel and BIRD configuration derived from it. No I/O."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from ipaddress import IPv4Address, ip_address

from birdctl.commands import Network, network
from birdctl.render import Bfd, BgpSession, EdgeConfig, edge_text
from dataplane.host.sysctl import IPV6_FORWARDING
from dataplane.model import Address, KernelState, Link, Route
from dataplane.nft.rules import EdgeRules
from fsm.fence import AcceptedCommand, FenceState, spread_pools
from fsm.health import rest
from fsm.numbers import RulePriority, edge_marks
from fsm.overlap import PrefixIndex, aggregate
from fsm.records import EdgePool, Tunnel, TunnelConfig
from fsm.records.forwarding import PortRule
from fsm.records.public_ports import PortProof
from fsm.records.telemetry import SourceHistory
from orchestrator.agent.controller import BirdFragment
from orchestrator.agent.tunnel_ends import probe_source, probe_source_ipv6
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.edge.ipv6 import without_ipv6
from orchestrator.edge.keeping import Keeping
from orchestrator.edge.routing import Detour, after_commands, routed_fence

MAX_SIGNALLED_PREFIXES = 100
"""The most pool prefixes in the signal table. BIRD deletes a failed session's routes one by one and in hash order, so
thousands would delay the probe route, and take the CPU from the failover."""

SHARD_RULE = RulePriority.SHARDS


@dataclass(frozen=True, slots=True)
class EdgeState:
    """The edge's state, saved before it is acted on so that the agent can restart while the store is down.

    `parking_key` is the public key of a dummy peer on every tunnel. Assigning a prefix to that peer removes it from the
    gateway's AllowedIPs.
    """

    parking_key: str
    base: TunnelConfig = field(default_factory=TunnelConfig)
    fence: FenceState = field(default_factory=FenceState)
    endpoints: Mapping[str, str] = field(default_factory=dict)
    """Each gateway's last endpoint. A recreated peer gets it, so that the edge can initiate the handshake."""
    kept: frozenset[str] = frozenset()
    """Gateways that left the tunnel config but still own pools, so their tunnels are retained."""
    groups: frozenset[str] = frozenset()
    """The failover groups that this edge belongs to."""
    doubtful: frozenset[str] = frozenset()
    """Possible orphans: the pools that the edge had on joining a group, which may have been deleted in its absence."""
    schema: int = 1
    new_ports: tuple[PortRule, ...] = ()
    """The mapped ports that have not been compared with other programs' NAT rules yet."""
    yielded_ports: tuple[PortRule, ...] = ()
    """The mapped ports that such a rule had first. It gets them whenever it exists."""
    sources: Mapping[str, SourceHistory] = field(default_factory=dict)
    """For each gateway whose source address has changed."""
    public_ports: Mapping[str, PortProof] | None = None
    """What the outside check has found; None until it first runs."""
    keeping: Mapping[str, Keeping] = field(default_factory=dict)
    """For each pool or shard that has open connections on a former owner."""
    detours: Mapping[str, Detour] = field(default_factory=dict)
    """For each pool or shard that avoids its silent owner, or has connections left from that."""

    @property
    def routed(self) -> FenceState:
        """`fence` with the commands that the kernel must follow. It is the same object while nothing changes."""
        return _routed.of(self.fence, self.detours)


class _RoutedCache:
    def __init__(self) -> None:
        self._latest: tuple[object, object, FenceState] = None, None, FenceState()

    def of(self, fence: FenceState, detours: Mapping[str, Detour]) -> FenceState:
        if not detours:
            return fence
        if self._latest[0] is not fence or self._latest[1] is not detours:
            self._latest = fence, detours, routed_fence(fence, detours)
        return self._latest[2]


_routed = _RoutedCache()


def with_fence(state: EdgeState, fence: FenceState) -> EdgeState:
    """Return the state with newly accepted commands, and with the detours that still fit them."""
    return replace(
        state, fence=fence, detours=after_commands(state.detours, state.fence, fence, state.keeping, state.base.lans)
    )


def with_tunnel_config(state: EdgeState, tunnel_config: TunnelConfig, groups: frozenset[str]) -> EdgeState:
    """Return the state with a new tunnel config. A removed tunnel is retained while a pool is routed through it.

    This protects traffic after etcd has been wiped, when the leader may not know every gateway yet. When an operator
    removes a gateway, its pools are moved away first.
    """
    names, slots = {tunnel.name for tunnel in tunnel_config.tunnels}, {tunnel.slot for tunnel in tunnel_config.tunnels}
    removed = (tunnel for tunnel in state.base.tunnels if tunnel.name not in names and tunnel.slot not in slots)
    retained = tuple(tunnel for tunnel in removed if tunnel.name in _owners(state))
    merged = replace(tunnel_config, tunnels=(*tunnel_config.tunnels, *retained)) if retained else tunnel_config
    doubtful = frozenset(commands(state)) if groups - state.groups else state.doubtful
    retained_names = frozenset(tunnel.name for tunnel in retained)
    return replace(state, base=merged, kept=retained_names, groups=groups, doubtful=doubtful)


def without_idle_tunnels(state: EdgeState) -> EdgeState:
    """Return `state` without the tunnels to removed gateways through which no pool is routed any more."""
    idle = state.kept - _owners(state)
    if not idle:
        return state
    tunnels = tuple(tunnel for tunnel in state.base.tunnels if tunnel.name not in idle)
    return replace(state, base=replace(state.base, tunnels=tunnels), kept=state.kept - idle)


def _owners(state: EdgeState) -> set[str | None]:
    return {each.command.owner for each in state.fence.pools.values() if not each.command.deleted}


def device_name(config: EdgeAgentConfig, tunnel: Tunnel) -> str:
    return tunnel.edge_device(config.wireguard.interface_prefix)


def probe_pairs(tunnel: Tunnel) -> list[tuple[str, str]]:
    """Return the (source, destination) addresses of a tunnel's probes: IPv4 first, then IPv6 if it is in use."""
    pairs = [(probe_source(tunnel), tunnel.probe_ipv4)]
    return [*pairs, (probe_source_ipv6(tunnel), tunnel.probe_ipv6)] if tunnel.probe_ipv6 else pairs


def by_gateway(tunnel_config: TunnelConfig) -> dict[str, Tunnel]:
    return {tunnel.name: tunnel for tunnel in tunnel_config.tunnels}


def commands(state: EdgeState) -> dict[str, EdgePool]:
    """Return the routing command that is currently in force on this edge for each pool, with its detour."""
    return {pool: accepted.command for pool, accepted in state.routed.pools.items()}


def by_prefix(pools: Mapping[str, AcceptedCommand]) -> dict[str, list[str]]:
    index: dict[str, list[str]] = {}
    for pool, accepted in pools.items():
        for prefix in accepted.command.prefixes:
            index.setdefault(prefix, []).append(pool)
    return index


def steering_route(config: EdgeAgentConfig, prefix: str, tunnel: Tunnel, mtu: int, shard: int) -> Route:
    """The route that sends a pool prefix into its owner's tunnel."""
    return _route(prefix, config.tables.of_shard(shard), device_name(config, tunnel), mtu)


@lru_cache(maxsize=65536)  # any command makes the agent compute the routes of all pools again
def _route(prefix: str, table: int, device: str, mtu: int) -> Route:
    return Route(prefix, table, device, mtu_lock=mtu)


class DesiredStateCache:
    """Builds the desired kernel and BIRD state, and returns the same objects while their inputs are unchanged."""

    def __init__(self, config: EdgeAgentConfig, ipv6: bool = True) -> None:
        self._config = config
        self._ipv6 = ipv6
        self._kernel: tuple[TunnelConfig, FenceState, frozenset[str], KernelState] | None = None
        self._bird: tuple[TunnelConfig, bool, tuple[BirdFragment, ...]] | None = None

    def kernel(self, state: EdgeState, gateways: frozenset[str]) -> KernelState:
        """Return the kernel state for the tunnels to `gateways`, which are those that exist."""
        cached = self._kernel
        if cached is None or cached[0] is not state.base or cached[1] is not state.routed or cached[2] != gateways:
            existing = replace(state.base, tunnels=tuple(t for t in state.base.tunnels if t.name in gateways))
            desired = kernel_state(self._config, replace(state, base=self.usable(existing)), commands(state))
            if not self._ipv6:
                desired = replace(desired, routes=frozenset(x for x in desired.routes if x.family == "ipv4"))
            desired = replace(desired, nft=nft_rules(self._config, state.base))
            cached = self._kernel = state.base, state.routed, gateways, desired
        return cached[3]

    def bird(self, tunnel_config: TunnelConfig, *, is_resting: bool = False) -> tuple[BirdFragment, ...]:
        """Return BIRD's configuration; empty without a tunnel."""
        if self._bird is None or self._bird[0] is not tunnel_config or self._bird[1] != is_resting:
            # Without IPv6, only the import filter changes. The gateways expect the channel, and BIRD asks for their
            # routes again when the filter changes back.
            accept = self.usable(tunnel_config).accept
            config = bird_config(self._config, replace(tunnel_config, accept=accept))
            if config and is_resting:
                slow = replace(config.bfd, interval_ms=rest.BFD_INTERVAL_MS, send_interval_ms=rest.EDGE_BFD_INTERVAL_MS)
                config = replace(config, bfd=slow)
            peers = tuple(session.name for session in config.sessions) if config else ()
            fragments = (BirdFragment("pools", edge_text(config), peers),) if config else ()
            self._bird = tunnel_config, is_resting, fragments
        return self._bird[2]

    def usable(self, tunnel_config: TunnelConfig) -> TunnelConfig:
        return tunnel_config if self._ipv6 else without_ipv6(tunnel_config)


def kernel_state(config: EdgeAgentConfig, state: EdgeState, pools: Mapping[str, EdgePool]) -> KernelState:
    """Return the edge's desired links, addresses, routes and sysctls. A pool without an owner gets no route."""
    mtu, tunnels = state.base.route_mtu, by_gateway(state.base)
    links, addresses, routes = set(), set(), set()
    sysctls = {"net.ipv4.ip_forward": "1"}
    for name, tunnel in tunnels.items():
        device = device_name(config, tunnel)
        links.add(Link(device, "wireguard", state.base.device_mtu, f"bgplb:{name}"))
        addresses |= {Address(device, f"{tunnel.edge_ipv4}/31"), Address(device, f"{probe_source(tunnel)}/32")}
        # The peer address too: the kernel recreates a flushed connected route only when the address is added again.
        routes |= {Route(f"{to}/32", config.tables.main, device) for to in (tunnel.probe_ipv4, tunnel.gateway_ipv4)}
        if tunnel.edge_ipv6:
            addresses |= {Address(device, f"{tunnel.edge_ipv6}/127")}
            addresses |= {Address(device, f"{probe_source_ipv6(tunnel)}/128")}
            ends = tunnel.probe_ipv6, tunnel.gateway_ipv6
            routes |= {Route(f"{to}/128", config.tables.main, device) for to in ends}
            sysctls[IPV6_FORWARDING] = "1"
        # Loose mode: during a drain, replies arrive on a tunnel that the route no longer points at (RFC 3704).
        sysctls[f"net.ipv4.conf.{device}.rp_filter"] = "2"
    for command in pools.values():
        owner = tunnels.get(command.owner or "")
        if owner is not None:
            routes |= {steering_route(config, prefix, owner, mtu, command.shard) for prefix in command.prefixes}
    return KernelState(frozenset(links), frozenset(addresses), frozenset(routes), sysctls=sysctls)


def nft_rules(config: EdgeAgentConfig, tunnel_config: TunnelConfig) -> str | None:
    devices = tuple(sorted(device_name(config, tunnel) for tunnel in tunnel_config.tunnels))
    return EdgeRules(devices, tunnel_config.mtu).ruleset() if devices else None


def probe_prefixes(tunnel: Tunnel) -> tuple[Network, ...]:
    """Return the host prefixes of a gateway's probe addresses, which it always announces over BGP.

    The IPv6 prefix enables the BGP session's IPv6 channel.
    """
    texts = [f"{tunnel.probe_ipv4}/32"] + ([f"{tunnel.probe_ipv6}/128"] if tunnel.probe_ipv6 else [])
    return tuple(network(text) for text in texts)


def bird_config(config: EdgeAgentConfig, tunnel_config: TunnelConfig) -> EdgeConfig | None:
    """Build the configuration of the edge's dedicated BIRD; None without a tunnel."""
    if not tunnel_config.tunnels:
        return None
    pools = tuple(network(prefix) for prefix in tunnel_config.accept)
    sessions = tuple(
        BgpSession(
            name=tunnel.name,
            interface=device_name(config, tunnel),
            local=ip_address(tunnel.edge_ipv4),
            neighbor=ip_address(tunnel.gateway_ipv4),
            peer_asn=tunnel.gateway_asn,
            accept=(*probe_prefixes(tunnel), *pools),
        )
        for tunnel in tunnel_config.tunnels
    )
    first = tunnel_config.tunnels[0]
    probes = tuple(prefix for tunnel in tunnel_config.tunnels for prefix in probe_prefixes(tunnel))
    return EdgeConfig(
        router_id=IPv4Address(first.edge_ipv4),
        asn=first.edge_asn,
        sessions=sessions,
        hold_time_s=tunnel_config.hold_time_s,
        bfd=Bfd(tunnel_config.bfd_interval_ms, tunnel_config.bfd_multiplier),
        signal_table=config.tables.signal,
        import_extra=config.bird.import_extra,
        local_include=config.bird.local_include,
        signal_only=probes if is_polled(tunnel_config) else (),
        checksums=True,
    )


def is_polled(tunnel_config: TunnelConfig) -> bool:
    """Whether there are too many pool prefixes for the signal table, so that BIRD is polled for them instead."""
    return len(tunnel_config.accept) > MAX_SIGNALLED_PREFIXES


def permanent_allowed_ips(tunnel: Tunnel) -> frozenset[str]:
    """Return the permanent AllowedIPs of a gateway's peer: its tunnel and probe addresses in each address family."""
    ends = {f"{tunnel.gateway_ipv4}/32"} | ({f"{tunnel.gateway_ipv6}/128"} if tunnel.gateway_ipv6 else set())
    return frozenset(ends | {str(prefix) for prefix in probe_prefixes(tunnel)})


def guard_mark(config: EdgeAgentConfig, state: EdgeState) -> int:
    """Return the leak guard's mark bit. An edge without shards makes no use of its mask."""
    return edge_marks(config.marks.mask if spread_pools(state.fence) else 0).guard


def kept_prefixes(state: EdgeState) -> list[str]:
    """Return the blocks of adjacent pool prefixes that have open connections on a former owner.

    Unlike the pools' own prefixes, the blocks are few, and do not change as one pool after another finishes.
    """
    if not state.keeping:
        return []
    pools = commands(state)
    kept = PrefixIndex({prefix: {name} for name in state.keeping.keys() & pools for prefix in pools[name].prefixes})
    blocks = aggregate({prefix for each in pools.values() if not each.deleted for prefix in each.prefixes})
    return [block for block in blocks if kept.holders(block)]


def probe_sources(tunnels: Iterable[Tunnel]) -> set[str]:
    """Return the addresses from which edges probe through these tunnels."""
    return {source for tunnel in tunnels for source, _ in probe_pairs(tunnel)}
