"""Computes the desired state of edge and node agents from pool records and accepted manifests.

The pool's state says which role gets the route and which announce (`fsm.pool.states`); its record says who has them.
A session address is a LAN address that moves with a pool, and to which its clients are source-NATed.
"""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_network

from fsm.fence import plan_chain
from fsm.health.features import needs_conntrack_sync
from fsm.health.local_traffic import local_services
from fsm.pool.portable import portable_traffic
from fsm.pool.prefixes import addresses_in_use, aggregates, routed_prefixes
from fsm.pool.states import ARMED, STATE_BY_NAME, Role
from fsm.records import (
    EdgeGatewaySpec,
    EdgePool,
    EdgeSpec,
    Identity,
    NodePool,
    PoolRecord,
    PoolSpec,
    SyncPeer,
    Tunnel,
    TunnelConfig,
)
from fsm.records.backends import named_targets
from fsm.records.finishing import DetourTerms
from fsm.records.return_routes import nat_addresses
from fsm.shards import shard_index
from fsm.types import PROFILES, PoolState

S = PoolState

EDGE, NODE = "edge", "node"
AgentId = tuple[str, str]
"""(role, agent)"""


def gateway_in(role: Role, record: PoolRecord) -> str | None:
    """Return the gateway that has `role` in a pool, if there is one."""
    match role:
        case Role.NOBODY:
            return None
        case Role.OWNER:
            return record.owner
        case Role.TARGET:
            return record.target
        case Role.OWNER_THEN_TARGET:
            return record.target if record.switched else record.owner
        case Role.OUTGOING_OWNER:
            return record.previous if record.switched else None


def routed_gateway(record: PoolRecord) -> str | None:
    """Return the gateway to which the edges are told to send the pool's new connections."""
    return gateway_in(STATE_BY_NAME[record.state].route_to, record)


def announcers(record: PoolRecord) -> frozenset[str]:
    """Return the gateways that should announce the pool over BGP."""
    roles = STATE_BY_NAME[record.state].announced_by if record.announce else ()
    return frozenset(gateway for role in roles if (gateway := gateway_in(role, record)))


def _holder(record: PoolRecord) -> str | None:
    """Return the gateway that should hold the pool's session addresses, and carry its tenants' traffic."""
    return gateway_in(STATE_BY_NAME[record.state].held_by, record)


def edge_pool(record: PoolRecord, spec: PoolSpec) -> EdgePool:
    """Return the pool's desired state on an edge: its gateway, epoch and pre-authorised failovers."""
    owner, epoch = routed_gateway(record), record.epoch
    if record.state == S.TERMINATING:
        return EdgePool(routed_prefixes(spec), owner, epoch, deleted=True)
    if record.state == S.DRAINING and not record.switched:
        epoch = record.base_epoch
    former = tuple(each.command for each in record.finishing)
    plan = record.plan if record.state in ARMED else ()
    watched = spec.services.watched if spec.services is not None else ()
    if shard := shard_index(spec.name):
        command = EdgePool((), owner, epoch, record.switched, plan, shard=shard, former=former)
        return replace(command, service_targets=spec.service_targets, watched=watched)
    return EdgePool(
        routed_prefixes(spec),
        owner,
        epoch,
        planned=record.switched,
        plan=plan,
        port_mappings=spec.port_mappings,
        proxy_neighbors=spec.proxy_neighbors,
        source_nat=spec.source_nat,
        service_targets=spec.service_targets,
        spread=spec.spread,
        egress=bool(spec.locator),
        watched=watched,
        closed=spec.closed,
        former=former,
        portable=portable_traffic(record, spec),
        in_use=addresses_in_use(spec),
    )


def _detour_terms(record: PoolRecord, spec: PoolSpec, group: EdgeGatewaySpec) -> DetourTerms | None:
    """Return the terms of a detour, or None if a wrong one would do harm. Tenants follow the fabric, not the edge."""
    if spec.locator or not group.connection_drain_s or record.state in (S.HELD, S.TERMINATING):
        return None
    # A standby masquerades to a session address only once it holds that, and knows a connection only after the sync.
    keeps_all = bool(nat_addresses(spec.session_addresses))
    return DetourTerms(group.connection_drain_s, keeps_all, record.unfit_standbys)


def _holders_on_other_lans(record: PoolRecord, group: EdgeGatewaySpec) -> list[str]:
    """Return the gateways that hold the session addresses on a LAN that the pool has left: the last one on each.

    An owner is among them before the edges switch, because it would release the addresses at the edges' notice.
    """
    names = [each.gateway for each in record.finishing]
    if record.state == S.DRAINING and not record.switched and record.owner:
        names.append(record.owner)
    successors = [*names, record.target or record.owner]
    return [name for index, name in enumerate(names) if group.apart_from(name).issuperset(successors[index + 1 :])]


def egress_epoch(record: PoolRecord, spec: PoolSpec, gateway: str | None) -> int:
    """Return the pool's epoch on `gateway` if that gateway may carry tenant egress traffic, else 0.

    In a planned move the old owner keeps the traffic until the last edge has switched. An edge accepts the old owner's
    packets for a while after switching, but accepts none from the new owner before switching.
    """
    if not spec.locator or gateway not in announcers(record):
        return 0
    if gateway == _holder(record):
        return record.base_epoch if record.state == S.DRAINING else record.epoch
    is_outgoing = Role.OUTGOING_OWNER in STATE_BY_NAME[record.state].announced_by
    return record.base_epoch if is_outgoing else 0


def pool_desired(record: PoolRecord, spec: PoolSpec, group: EdgeGatewaySpec) -> dict[AgentId, EdgePool | NodePool]:
    """Return the pool's desired state by (role, agent). Every gateway, owner or not, sets up the return path."""
    announcing = announcers(record)
    desired: dict[AgentId, EdgePool | NodePool] = {}
    if record.epoch:
        command = replace(edge_pool(record, spec), detour=_detour_terms(record, spec, group))
        if len(group.edges) > 1 and not spec.may_split_in(group):
            # Edges that act on their own could disagree, so they do that only for want of a leader.
            has_fallback = command.plan and spec.may_diverge
            fallback = plan_chain((*command.plan, *record.reserve), command.epoch) if has_fallback else ()
            command = replace(command, plan=(), fallback=fallback)
        elif group.independent_edges and record.state not in (S.PENDING, S.HELD, S.TERMINATING):
            # Also during a move: if the leader is lost now, these edges outlive it and get no further command.
            command = replace(command, plan=plan_chain((*record.plan, *record.reserve), command.epoch))
        if spec.session_addresses:
            command = replace(command, notify=True)
        for edge in group.edges:
            desired[EDGE, edge.name] = command
    if shard_index(spec.name):
        return desired  # gateways know only the pool
    holder = _holder(record)
    elsewhere = _holders_on_other_lans(record, group) if spec.session_addresses and len(group.lans) > 1 else ()
    direct = tuple(sorted({service.address for service in local_services(spec)})) if spec.session_addresses else ()
    standbys = [plan.target for plan in record.plan] if spec.locator else []
    public = {each.address for each in spec.port_mappings if each.address}
    public_addresses = tuple(sorted(public)) if public and named_targets(spec.forwards) else ()
    for gateway in group.gateways:
        position = standbys.index(gateway) + 1 if gateway in standbys else 0
        holds = bool(spec.session_addresses) and gateway == holder
        desired[NODE, gateway] = NodePool(
            routed_prefixes(spec),
            gateway in announcing,
            record.epoch,
            spec.locator,
            position,
            egress_epoch(record, spec, gateway),
            () if spec.outbound else spec.session_addresses,
            holds,
            health_check=None if spec.empty else spec.gateway_check,
            forwards=spec.forwards,
            direct=direct,
            outbound=spec.outbound_sources,
            outbound_excluded=spec.outbound.excluded if spec.outbound else (),
            next_hops=spec.session_addresses if spec.outbound else (),
            backend_advice=record.backends.advice if record.backends else "",
            public_addresses=public_addresses,
            holds_as_former=gateway in elsewhere,
            unmapped=bool(spec.forwards) and not spec.port_mappings,
        )
    return desired


def with_shard_announcements(
    desired: Mapping[AgentId, EdgePool | NodePool], shards: Iterable[PoolRecord]
) -> dict[AgentId, EdgePool | NodePool]:
    """Return a pool's desired state in which the gateways of its other `shards` announce it too."""
    nodes = {(NODE, gateway) for shard in shards for gateway in announcers(shard)}
    return {
        agent: replace(value, announce=True) if agent in nodes and isinstance(value, NodePool) else value
        for agent, value in desired.items()
    }


def allocate_indices(assigned: Mapping[str, int], names: Iterable[str], limit: int) -> dict[str, int]:
    """Assign each name an index below `limit`: its index in `assigned`, or else the lowest free one.

    Raises ValueError if none is free.
    """
    requested = list(names)
    indices = {name: assigned[name] for name in requested if name in assigned}
    free = (n for n in range(limit) if n not in set(indices.values()))
    for name in requested:
        if name not in indices:
            index = next(free, None)
            if index is None:
                raise ValueError(f"more than {limit} are listed: no index is free for {name}")
            indices[name] = index
    return indices


def tunnel_addresses(group: EdgeGatewaySpec, slot: int, edge_index: int) -> tuple[str, str, str]:
    """The (edge, gateway, probe) IPv4 addresses of a tunnel. Each tunnel is a /31 (RFC 3021)."""
    block = _first_address(group.tunnel_ipv4) + slot * 256 + edge_index * 2
    probe = _first_address(group.probe_ipv4) + slot + 1
    return str(IPv4Address(block)), str(IPv4Address(block + 1)), str(IPv4Address(probe))


def tunnel_ipv6_addresses(group: EdgeGatewaySpec, slot: int, edge_index: int) -> tuple[str, str, str]:
    """The (edge, gateway, probe) IPv6 addresses of a tunnel. Each tunnel is a /127 (RFC 6164) in its gateway's /64."""
    block = _first_address(group.tunnel_ipv6) + (slot << 64) + edge_index * 2
    probe = _first_address(group.probe_ipv6) + slot + 1
    return str(IPv6Address(block)), str(IPv6Address(block + 1)), str(IPv6Address(probe))


@lru_cache(maxsize=1024)
def _first_address(network: str) -> int:
    """The network address as an integer; cached because each reconcile pass needs it for every tunnel."""
    return int(ip_network(network).network_address)


def needs_ipv6(pools: Iterable[PoolSpec]) -> bool:
    """Whether any of these pools has an IPv6 prefix: then the tunnels of their group get IPv6 addresses."""
    return any(":" in prefix for pool in pools for prefix in pool.addresses)


def tunnel_inputs(pool: PoolSpec) -> tuple[object, ...]:
    """Return everything about a pool that `tunnel_configs` depends on."""
    return pool.gateway_ref, routed_prefixes(pool), aggregates(pool), needs_conntrack_sync(pool)


def tunnel_configs(
    group: EdgeGatewaySpec, pools: Iterable[PoolSpec], agents: Mapping[AgentId, Identity]
) -> dict[AgentId, TunnelConfig]:
    """Return the tunnel, BGP and BFD configuration of each edge and gateway in `group`, by (role, agent).

    A tunnel is included once both ends have published their WireGuard public key.
    """
    pools = tuple(pools)
    ipv6 = group.ipv6 or needs_ipv6(pools)
    accept = tuple(sorted({prefix for pool in pools for prefix in routed_prefixes(pool)}))
    around = tuple(sorted({prefix for pool in pools for prefix in aggregates(pool)}))
    at_edge: dict[str, list[Tunnel]] = {edge.name: [] for edge in group.edges}
    at_node: dict[str, list[Tunnel]] = {gateway: [] for gateway in group.gateways}
    for edge in group.edges:
        index = group.edge_index(edge.name)
        for gateway in group.gateways:
            ends = agents.get((EDGE, edge.name)), agents.get((NODE, gateway))
            if ends[0] is None or ends[1] is None or not ends[0].public_key or not ends[1].public_key:
                continue
            at_edge[edge.name].append(_tunnel(group, edge, index, gateway, gateway, ends[1].public_key, ipv6))
            at_node[gateway].append(_tunnel(group, edge, index, gateway, edge.name, ends[0].public_key, ipv6))
    configs: dict[AgentId, TunnelConfig] = {}
    lans = tuple(lan.gateways for lan in group.lans if lan.gateways)
    lans = lans if len(lans) > 1 else ()
    for name, tunnels in at_edge.items():
        configs[EDGE, name] = replace(_tunnel_config(group, tunnels, accept, ()), lans=lans, aggregates=around)
    nodes = filter(None, (agents.get((NODE, name)) for name in sorted(group.gateways)))
    on_lan = [SyncPeer(node.name, node.lan_address, node.sync_certificate) for node in nodes if node.lan_address]
    synced = any(map(needs_conntrack_sync, pools))
    for name, tunnels in at_node.items():
        apart, lan = group.apart_from(name), group.lan_of(name)
        peers = tuple(peer for peer in on_lan if peer.name != name and peer.name not in apart)
        config = _tunnel_config(group, tunnels, accept, tuple(sorted(peer.address for peer in peers)))
        config = replace(config, pods=group.pods, host_backends=group.host_backends.get(name, ()), lans=lans)
        # A restore with new keys leaves a gateway without a certificate until it registers again.
        sync_peers = tuple(peer for peer in peers if synced and peer.certificate)
        devices = tuple(each for each in group.devices if lan is None or each.lan in ("", lan.name))
        configs[NODE, name] = replace(config, sync_peers=sync_peers, lan=lan.name if lan else "", devices=devices)
    return configs


def _tunnel(
    group: EdgeGatewaySpec, edge: EdgeSpec, index: int, gateway: str, peer: str, public_key: str, ipv6: bool
) -> Tunnel:
    slot = group.slots[gateway]
    edge_ipv4, gateway_ipv4, probe_ipv4 = tunnel_addresses(group, slot, index)
    edge_ipv6, gateway_ipv6, probe_ipv6 = tunnel_ipv6_addresses(group, slot, index) if ipv6 else ("", "", "")
    return Tunnel(
        name=peer,
        slot=slot,
        public_key=public_key,
        endpoint=edge.endpoint,
        port=group.port_base + slot,
        edge_ipv4=edge_ipv4,
        gateway_ipv4=gateway_ipv4,
        probe_ipv4=probe_ipv4,
        edge_asn=edge.asn,
        gateway_asn=group.gateway_asn,
        edge_index=index,
        edge_ipv6=edge_ipv6,
        gateway_ipv6=gateway_ipv6,
        probe_ipv6=probe_ipv6,
    )


def _tunnel_config(
    group: EdgeGatewaySpec, tunnels: list[Tunnel], accept: tuple[str, ...], lan_peers: tuple[str, ...]
) -> TunnelConfig:
    profile = PROFILES[group.profile]
    return TunnelConfig(
        tunnels=tuple(tunnels),
        mtu=group.mtu,
        max_mtu=group.max_mtu,
        keepalive_s=group.keepalive_s,
        hold_time_s=group.hold_time_s,
        bfd_interval_ms=profile.interval_ms,
        bfd_multiplier=profile.multiplier,
        probe_interval_ms=profile.probe_interval_ms,
        drain_linger_ms=group.drain_linger_ms,
        on_store_loss=group.on_store_loss,
        accept=accept,
        lan_peers=lan_peers,
        independent_edges=group.edges if group.independent_edges else (),
    )
