"""The node agent's persisted state, and the kernel and BIRD configuration derived from it. No I/O."""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from ipaddress import IPv4Address, ip_address

from birdctl.commands import network
from birdctl.render import Announcements, Bfd, BgpSession, Fabric, GatewayConfig, PoolAnnouncement
from dataplane.host.sysctl import IPV6_FORWARDING, IPVS_REROUTE
from dataplane.model import ADDRESS_HOLDER, LAST_RULES, TABLE_MAIN, Address, KernelState, Link, Route, Rule, canonical
from dataplane.nft import rules as nft_rules
from dataplane.nft.foreign import MarkUsage
from dataplane.nft.pod_outbound import pod_marks
from dataplane.probe.responder import ProbeNamespace
from fsm.numbers import RulePriority
from fsm.overlap import aggregate
from fsm.records import HealthCheck, NodePool, Tunnel, TunnelConfig
from fsm.records.outbound import INTERNAL_NETWORKS
from fsm.records.return_routes import PortNotice
from fsm.records.two_way import RoutedPort, covers
from orchestrator.config.egress import Egress
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.gateway.self_fencing import MIN_TTL_MS
from orchestrator.gateway.source_rules import MIN_SERVICE_PREFIX_LENGTH, direct_rules, hairpin_rules, source_rules

NODE_STATE = "node.json"
"""The file of `NodeState` in the state directory."""

MAX_DEDICATED_PROTOCOLS = 100
"""Beyond this many pools, those without a locator share one static protocol per IP version in BIRD.

BIRD 2.0.12 needs quadratic time to add or stop protocols: 20,000 block it for longer than the BGP hold time.
"""


@dataclass(frozen=True, slots=True)
class NodeState:
    """The last tunnel config and pools received, persisted so that the agent can start while the store is down.

    Announcements are not restored from it: after a boot, nothing is announced until the store says so.
    """

    base: TunnelConfig = field(default_factory=TunnelConfig)
    pools: Mapping[str, NodePool] = field(default_factory=dict)
    endpoints: Mapping[str, str] = field(default_factory=dict)
    """The endpoint last configured for each edge. It is rewritten only on a change, to preserve roaming through NAT."""
    schema: int = 1
    mask: int = 0
    """The mark mask that replaces the default because of a CNI plugin, or 0. After a boot, the plugin starts later."""
    lan_device: str = ""
    """The interface that last had the LAN address. After a boot, it may have one of another subnet."""
    limited_checks: tuple[str, ...] = ()
    """The health checks that have met a rate limit; see `RateLimits`."""
    unnumbered: bool = False
    """Whether the host has been found to be a Kubernetes node, so that its addresses belong on `ADDRESS_HOLDER`."""
    min_device_mtu: int = 0
    """The smallest MTU that the CNI plugin may see on a tunnel interface, or 0."""
    closed_ports: tuple[RoutedPort, ...] = ()
    """Ports that are no longer exposed, but which their hosts may still route through this gateway."""
    name_addresses: Mapping[str, str] = field(default_factory=dict)
    """The last good address of each host name in a forward, by NAME/IP_VERSION."""
    on_backup: tuple[str, ...] = ()
    """The `choice_key` of each pool whose new connections go to its backup backend."""
    unproven_routes: tuple[str, ...] = ()
    """The return routes that are not proven, so that their ports get no clients; see `Verdicts`."""
    hiding_routes: tuple[str, ...] = ()
    """Those of them whose ports get masqueraded clients instead."""
    lost_routes: tuple[str, ...] = ()
    """Those of them that were proven before."""
    withdrawn_ports: tuple[PortNotice, ...] = ()
    """Ports that are no longer exposed, and whose hosts are still told so."""
    port_protocols: Mapping[str, str] = field(default_factory=dict)
    """What the backends' ports speak; see `KnownProtocols`."""
    untried_primaries: tuple[str, ...] | None = None
    """The `choice_key` of each pool whose primary had clients before its application was asked, and has not passed
    since. None until the agent has looked for them."""

    @property
    def device_mtu(self) -> int:
        """The MTU of the tunnel interfaces. Their routes always have that of the tunnel config."""
        return max(self.base.device_mtu, self.min_device_mtu)


def device_name(config: NodeAgentConfig, tunnel: Tunnel) -> str:
    """The tunnel's interface on the gateway."""
    return f"{config.wireguard.interface_prefix}e{tunnel.edge_index}"


def reply_table(config: NodeAgentConfig, tunnel: Tunnel) -> int:
    """Return the number of the routing table for replies whose default route leads into `tunnel`."""
    return config.tables.first + tunnel.edge_index


def limit_to_marks(config: NodeAgentConfig, tunnel_config: TunnelConfig) -> tuple[TunnelConfig, str]:
    """Drop the tunnels for which `marks.mask` has no fwmark left. Also returns an error message, or ""."""
    markable = tuple(tunnel for tunnel in tunnel_config.tunnels if config.marks.has_room_for(tunnel.edge_index))
    excluded = sorted(tunnel.name for tunnel in tunnel_config.tunnels if tunnel not in markable)
    if not excluded:
        return tunnel_config, ""
    text = f"marks.mask {config.marks.mask:#x} has no value left for {', '.join(excluded)}: give it more bits"
    return replace(tunnel_config, tunnels=markable), text


def tables(config: NodeAgentConfig, tunnel_config: TunnelConfig) -> list[int]:
    """The routing tables that the reconciler manages on a gateway."""
    reply_tables = (reply_table(config, tunnel) for tunnel in tunnel_config.tunnels)
    return [TABLE_MAIN, *reply_tables, config.tables.gateway_tables[-1]]


def endpoint(tunnel: Tunnel) -> str:
    host = f"[{tunnel.endpoint}]" if ":" in tunnel.endpoint else tunnel.endpoint
    return f"{host}:{tunnel.port}"


def prefixes(pools: Mapping[str, NodePool]) -> tuple[str, ...]:
    """Return the prefixes of all `pools`, sorted and without duplicates."""
    return tuple(sorted(dict.fromkeys(prefix for pool in pools.values() for prefix in pool.prefixes)))


def host_settings(pool: NodePool | None) -> tuple[object, ...]:
    """Return the parts of a pool that the host's configuration depends on, which a failover does not change."""
    if pool is None:
        return ()
    outbound = pool.outbound, pool.outbound_excluded, pool.next_hops
    sessions = pool.session_addresses, pool.holds_as_former
    forwarding = pool.forwards, pool.public_addresses, pool.unmapped
    return pool.prefixes, pool.locator, pool.health_check, *sessions, *forwarding, *outbound


def health_checks(pools: Mapping[str, NodePool]) -> dict[str, HealthCheck]:
    return {name: pool.health_check for name, pool in pools.items() if pool.health_check is not None}


def without_ipv6(state: KernelState) -> KernelState:
    routes = frozenset(route for route in state.routes if ":" not in route.prefix)
    return replace(state, routes=routes, rules=frozenset(rule for rule in state.rules if rule.family != "ipv6"))


def has_ipv6(tunnel_config: TunnelConfig) -> bool:
    """Return whether this gateway's tunnels have IPv6 addresses. Either all of them do or none does."""
    return any(tunnel.gateway_ipv6 for tunnel in tunnel_config.tunnels)


def edge_allowed_ips(tunnel: Tunnel) -> frozenset[str]:
    """The AllowedIPs of the edge's peer: all addresses, since clients can be anywhere."""
    return frozenset({"0.0.0.0/0", "::/0"} if tunnel.gateway_ipv6 else {"0.0.0.0/0"})


def responder_for(tunnel_config: TunnelConfig, responder: ProbeNamespace, unnumbered: bool = False) -> ProbeNamespace:
    """Return the network namespace that answers the edges' probes, with IPv6 enabled if the tunnels use it."""
    return responder.with_ipv6(unnumbered=unnumbered) if has_ipv6(tunnel_config) else responder


def default_tunnel(tunnel_config: TunnelConfig, silent: Collection[str]) -> tuple[Tunnel, ...]:
    """Return the tunnel for replies without a connection mark, as a tuple that is empty if there is no tunnel.

    It is the first tunnel whose edge is not in `silent` (edges from which nothing arrives), or else the first of all.
    """
    live = tuple(tunnel for tunnel in tunnel_config.tunnels if tunnel.name not in silent)
    return (live or tunnel_config.tunnels)[:1]


def is_self_fencing(config: NodeAgentConfig, tunnel_config: TunnelConfig) -> bool:
    """Return whether the gateway withdraws its BGP routes when it loses etcd."""
    return tunnel_config.on_store_loss == "withdraw" and config.lease.ttl_ms >= MIN_TTL_MS


def tunnel_addresses(
    config: NodeAgentConfig, tunnel_config: TunnelConfig, unnumbered: bool = False
) -> frozenset[Address]:
    """The IPv4 addresses that make the edges direct neighbours. Without one, BIRD ends that BGP and BFD session."""
    tunnels = {device_name(config, tunnel): tunnel for tunnel in tunnel_config.tunnels}
    if unnumbered:
        return frozenset(Address(d, f"169.254.77.{128 + t.edge_index}/32", t.edge_ipv4) for d, t in tunnels.items())
    return frozenset(Address(device, f"{tunnel.gateway_ipv4}/31") for device, tunnel in tunnels.items())


def leased_addresses(config: NodeAgentConfig, tunnel_config: TunnelConfig, unnumbered: bool) -> frozenset[Address]:
    """Return the tunnel addresses that must expire if the gateway loses etcd; none with `onStoreLoss: hold`."""
    addresses = tunnel_addresses(config, tunnel_config, unnumbered)
    return addresses if is_self_fencing(config, tunnel_config) else frozenset()


def permanent_address(tunnel: Tunnel) -> str:
    """Return a permanent second address for a tunnel interface whose main address expires when etcd is lost.

    Without it, the interface would lose its routes along with its last address. These addresses count down from the end
    of the gateway's /24; its at most 64 tunnel subnets count up from the start.
    """
    first = int(IPv4Address(tunnel.gateway_ipv4)) - 1 - 2 * tunnel.edge_index
    return str(IPv4Address(first + 254 - tunnel.edge_index))


def _permanent_addresses(config: NodeAgentConfig, state: NodeState) -> Iterator[Address]:
    """Yield the addresses of all tunnels, except those that expire when etcd is lost."""
    if not (is_leased := is_self_fencing(config, state.base)):
        yield from tunnel_addresses(config, state.base, state.unnumbered)
    for tunnel in state.base.tunnels:
        device = device_name(config, tunnel)
        if state.unnumbered:
            yield Address(device, f"169.254.77.{64 + tunnel.edge_index}/32")  # keeps the routes, like permanent_address
            yield from (Address(ADDRESS_HOLDER.name, x) for x in (tunnel.gateway_ipv4, tunnel.gateway_ipv6) if x)
            continue
        if is_leased:
            yield Address(device, f"{permanent_address(tunnel)}/32")
        if tunnel.gateway_ipv6:
            yield Address(device, f"{tunnel.gateway_ipv6}/127")


def _tunnel_routes(config: NodeAgentConfig, state: NodeState, tunnel: Tunnel) -> Iterator[Route]:
    device, mtu = device_name(config, tunnel), state.base.mtu
    families = ("0.0.0.0/0", tunnel.edge_ipv4, tunnel.gateway_ipv4), ("::/0", tunnel.edge_ipv6, tunnel.gateway_ipv6)
    for default, edge, own in families if tunnel.gateway_ipv6 else families[:1]:
        source = own if state.unnumbered else None
        yield Route(default, reply_table(config, tunnel), device, mtu_lock=state.base.route_mtu, source=source)
        # Explicit, because the kernel recreates a flushed connected route only when the address is added again.
        yield Route(edge, TABLE_MAIN, device, mtu_lock=mtu if state.device_mtu > mtu else None, source=source)
    if state.base.max_mtu:  # replies to the MTU probes must cross the path whole, before it is proven
        yield Route(tunnel.edge_ipv4, reply_table(config, tunnel), device, mtu_lock=state.base.device_mtu)


def kernel_state(
    config: NodeAgentConfig, state: NodeState, responder: ProbeNamespace, ipvs: bool, silent: Collection[str] = ()
) -> KernelState:
    """Compute the links, addresses, rules, routes and sysctls of a gateway, owner or standby alike.

    `ipvs` says whether the kernel has IPVS. `silent` names the edges whose tunnels receive nothing.
    """
    tunnel_config = state.base
    responder = responder_for(tunnel_config, responder, state.unnumbered)
    links = {responder.host_link, ADDRESS_HOLDER} if state.unnumbered else {responder.host_link}
    addresses = {*responder.host_addresses, *_permanent_addresses(config, state)}
    routes, rules = set(responder.host_routes), set()
    sysctls = {"net.ipv4.ip_forward": "1"}
    checked = any(pool.health_check or pool.forwards for pool in state.pools.values())
    has_egress = any(pool.locator for pool in state.pools.values())
    if tunnel_config.tunnels:
        # With src_valid_mark, a strict filter would look for the responder in the table of the reply's mark.
        sysctls[f"net.ipv4.conf.{responder.host_device}.rp_filter"] = "2"
    if ipvs and tunnel_config.tunnels:
        sysctls[IPVS_REROUTE] = "1"  # otherwise replies are routed by the pod's address and miss the source rule
    for tunnel in tunnel_config.tunnels:
        device, table = device_name(config, tunnel), reply_table(config, tunnel)
        mark = config.marks.value(tunnel.edge_index)
        links.add(Link(device, "wireguard", state.device_mtu, f"bgplb:{tunnel.name}"))
        routes.update(_tunnel_routes(config, state, tunnel))
        rules.add(Rule("ipv4", RulePriority.BY_MARK, table, fwmark=mark, fwmask=config.marks.mask))
        rules.update(hairpin_rules("ipv4", RulePriority.BY_MARK, device) if has_egress else ())
        if tunnel.gateway_ipv6:
            rules.update(hairpin_rules("ipv6", RulePriority.BY_MARK, device) if has_egress else ())
            rules.add(Rule("ipv6", RulePriority.BY_MARK, table, fwmark=mark, fwmask=config.marks.mask))
            sysctls[IPV6_FORWARDING] = "1"
        # Loose mode: the main table does not route clients through this tunnel (RFC 3704 section 2.4).
        sysctls[f"net.ipv4.conf.{device}.rp_filter"] = "2"
    for tunnel in default_tunnel(tunnel_config, silent):
        rules.update(source_rules(_aggregate(prefixes(state.pools)), reply_table(config, tunnel)))
    for family in {canonical(prefix)[1] for prefix in direct_prefixes(config, state)}:
        rules.update(direct_rules(family, pod_marks(config.marks.mask)[1], config.marks.mask))
    guard = _loop_guard(config, state, (responder.host_device,) if checked else ())
    return KernelState(frozenset(links), frozenset(addresses), guard.routes | routes, guard.rules | rules, sysctls)


def direct_prefixes(config: NodeAgentConfig, state: NodeState) -> tuple[str, ...]:
    """Return the prefixes from which the gateway may reply itself, as with IPVS. Its own DNAT never does.

    There are none if `marks.mask` has no value left to tell such a reply from one for a tunnel.
    """
    taken = {0, *(config.marks.value(tunnel.edge_index) for tunnel in state.base.tunnels)}
    if not state.base.tunnels or pod_marks(config.marks.mask)[1] in taken:
        return ()
    pools = (pool for pool in state.pools.values() if not (pool.forwards or pool.locator or pool.outbound))
    return aggregate(prefix for pool in pools for prefix in pool.prefixes)


def _loop_guard(config: NodeAgentConfig, state: NodeState, others: tuple[str, ...]) -> KernelState:
    """Routes and rules that reject pool traffic which no service on this gateway handles.

    No DNAT rule matches such a packet, so it would follow the default route to the edge and loop through the tunnel
    until its TTL expires. Traffic from a tunnel may still use other programs' ip rules and any specific route; the rest
    gets ICMP unreachable. Locally generated traffic is exempt, because it is routed before DNAT.

    Traffic from the interfaces in `others` is rejected in the same way: a standby's health check must not reach the
    owner through the edge.
    """
    table, rules = config.tables.gateway_tables[-1], set()
    for tunnel in state.base.tunnels:
        for device in (device_name(config, tunnel), *others):
            for family in ("ipv4", "ipv6") if tunnel.gateway_ipv6 else ("ipv4",):
                rules.add(
                    Rule(family, LAST_RULES[0], TABLE_MAIN, iif=device, min_prefix_length=MIN_SERVICE_PREFIX_LENGTH)
                )
                rules.add(Rule(family, LAST_RULES[1], table, iif=device))
    rejected = [Route(prefix, table, kind="unreachable") for prefix in _aggregate(prefixes(state.pools))]
    dropped = [Route(address, table, kind="blackhole") for pool in state.pools.values() for address in _silent(pool)]
    routes = {route.prefix: route for route in (*rejected, *dropped)}
    return KernelState(routes=frozenset(routes.values()), rules=frozenset(rules))


def _silent(pool: NodePool) -> Iterator[str]:
    """Yield the addresses that get no ICMP error, because it would take the home line while nftables is flushed."""
    yield from (each.to for each in pool.outbound if each.on_lan)
    yield from (x.address for x in pool.forwards if not x.masquerade or covers(INTERNAL_NETWORKS, x.address))


_aggregate = lru_cache(maxsize=1)(aggregate)


def nft_table(
    config: NodeAgentConfig, state: NodeState, responder: ProbeNamespace, lan_subnets: Collection[str]
) -> str | None:
    """Render the gateway's nft table: connection marks, probe DNAT and MSS clamping. None without a tunnel."""
    tunnel_config = state.base
    if not tunnel_config.tunnels:
        return None
    tunnels = tuple(
        nft_rules.MarkedTunnel(device_name(config, tunnel), config.marks.value(tunnel.edge_index))
        for tunnel in tunnel_config.tunnels
    )
    responder = responder_for(tunnel_config, responder)
    probe = {tunnel.probe_ipv4: responder.inside_address(4) for tunnel in tunnel_config.tunnels}
    probe |= {tunnel.probe_ipv6: responder.inside_address(6) for tunnel in tunnel_config.tunnels if tunnel.probe_ipv6}
    mask = config.marks.mask
    return nft_rules.GatewayRules(
        tunnels,
        mask,
        tunnel_config.mtu,
        probe,
        direct=direct_prefixes(config, state),
        usual_mark=pod_marks(mask)[1],
        mapped=_private_ipv6_prefixes(state),
        lan_subnets=aggregate(lan_subnets),
    ).ruleset()


def _private_ipv6_prefixes(state: NodeState) -> tuple[str, ...]:
    """Return the pools' IPv6 prefixes that clients reach only through an edge's port mappings."""
    ipv6 = aggregate(prefix for pool in state.pools.values() for prefix in pool.prefixes if ":" in prefix)
    return tuple(prefix for prefix in ipv6 if covers(INTERNAL_NETWORKS, prefix))


def mark_usage(config: NodeAgentConfig, tunnel_config: TunnelConfig) -> MarkUsage:
    """Return this gateway's fwmarks, mark mask and tunnel interfaces, for finding other programs' conflicting rules."""
    return MarkUsage(
        frozenset(config.marks.value(tunnel.edge_index) for tunnel in tunnel_config.tunnels),
        config.marks.mask,
        frozenset(device_name(config, tunnel) for tunnel in tunnel_config.tunnels),
    )


def bird_config(config: NodeAgentConfig, tunnel_config: TunnelConfig, unnumbered: bool = False) -> GatewayConfig | None:
    """Build the gateway's BIRD configuration; None without a tunnel."""
    if not tunnel_config.tunnels:
        return None
    first = tunnel_config.tunnels[0]
    # Always the tunnel address for edge 0, even if that edge is absent: changing the router id resets all sessions.
    router_id = IPv4Address(int(IPv4Address(first.gateway_ipv4)) - 2 * first.edge_index)
    probes = {f"{tunnel.probe_ipv4}/32" for tunnel in tunnel_config.tunnels}
    probes |= {f"{tunnel.probe_ipv6}/128" for tunnel in tunnel_config.tunnels if tunnel.probe_ipv6}
    sessions = tuple(
        BgpSession(
            name=tunnel.name,
            interface=device_name(config, tunnel),
            local=ip_address(tunnel.gateway_ipv4),
            neighbor=ip_address(tunnel.edge_ipv4),
            peer_asn=tunnel.edge_asn,
            next_hop=ip_address(tunnel.gateway_ipv6) if unnumbered and tunnel.gateway_ipv6 else None,
        )
        for tunnel in tunnel_config.tunnels
    )
    return GatewayConfig(
        router_id=router_id,
        asn=first.gateway_asn,
        sessions=sessions,
        probe_prefixes=tuple(network(text) for text in sorted(probes)),
        announce_file=config.bird.announce_file,
        hold_time_s=tunnel_config.hold_time_s,
        bfd=Bfd(tunnel_config.bfd_interval_ms, tunnel_config.bfd_multiplier),
        local_include=config.bird.local_include,
        fabric=_fabric(config.egress) if config.egress is not None else None,
    )


def _fabric(egress: Egress) -> Fabric | None:
    """The BGP session with the fabric router, if one is configured."""
    if egress.address is None:
        return None
    local, router = ip_address(egress.address), ip_address(egress.router)
    return Fabric(egress.interface, local, router, egress.router_asn, network(egress.locator))


def announcements(pools: Mapping[str, NodePool], is_isolated: bool = False) -> Announcements:
    """Build the BGP announcements. A gateway that is isolated from all edges attracts no egress traffic."""
    shared = len(pools) > MAX_DEDICATED_PROTOCOLS
    result = []
    for name, pool in sorted(pools.items()):
        turn, serves = (0, 0) if is_isolated else (pool.turn, pool.serves)
        is_shared = shared and not pool.locator
        result.append(_announcement(name, pool.prefixes, pool.announce, pool.locator, turn, serves, is_shared))
    return Announcements(tuple(result))


@lru_cache(maxsize=32_768)
def _announcement(
    name: str, texts: tuple[str, ...], announced: bool, locator: str, turn: int, serves: int, shared: bool
) -> PoolAnnouncement:
    segments = network(locator) if locator else None
    return PoolAnnouncement(name, tuple(map(network, texts)), announced, segments, turn, serves, shared)


@dataclass(frozen=True, slots=True)
class Uplink:
    """A gateway's uplink: the routing table that leads to an edge, and all tunnel interfaces."""

    table: int
    tunnels: tuple[str, ...]
    ends: tuple[tuple[str, str], ...] = ()
    """The edge's and the gateway's address on that table's tunnel, for each IP version."""
