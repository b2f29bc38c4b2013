"""Pure functions that compute the status of EIPPools, EdgeGateways, TunnelPeers and RouteAdvertisements.

Unknown values are omitted. A status has no elapsed times or running counters, so in an idle cluster it changes only
with a new WireGuard handshake.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence

from fsm.health.gateway import GatewayView, assess_gateway
from fsm.health.served import availability_of, doubt_about, overall_state, placed_shards
from fsm.health.standby import lost_node
from fsm.keys import DesiredKey
from fsm.overlap import span
from fsm.pool.states import AT_REST
from fsm.records import EdgeGatewaySpec, GatewayObservation, LabelRequirement, PoolRecord, PoolSpec, Tunnel
from fsm.shards import shard_label
from fsm.text import name_list
from fsm.types import (
    FRAGMENTS_DROPPED,
    INFORMATIONAL_CONDITIONS,
    UNSERVED_CONDITIONS,
    NotReady,
    PoolState,
    Probe,
    Session,
)
from orchestrator.kube.api.resources import Json
from orchestrator.kube.metallb.address_ranges import allocatable_ranges, free_count, reserved_prefixes
from orchestrator.kube.services.in_use import AddressesInUse
from orchestrator.kube.status.conditions import condition
from orchestrator.kube.status.connections import drained_condition
from orchestrator.process.clock import iso
from orchestrator.store.cache import StoreCache

S = PoolState
STEADY_STATES = AT_REST
NOT_ANNOUNCED = "AdvertisementPending"
UNCONFIRMED = "Unconfirmed"
"""The reason of a condition whose status is Unknown."""
MAX_FREE = 2**53
"""The cap on `addressesFree`, which would overflow for a large IPv6 prefix."""
RESERVED_SUFFIX = ".reserved"
"""The name suffix of the IPAddressPool for reserved addresses. EIPPool names have no dots, so it cannot collide."""
HANDSHAKE_TIME = "lastHandshakeTime"
SESSIONS = {Session.UP: "ESTABLISHED", Session.DOWN: "DOWN", Session.UNKNOWN: "UNKNOWN"}

GatewayViews = Mapping[str, GatewayView]
"""Gateway health by gateway name."""


def gateway_views(cache: StoreCache, now_s: float) -> GatewayViews:
    snapshot = cache.health_snapshot(now_s)
    groups = cache.groups().values()
    return {name: assess_gateway(name, group, snapshot) for group in groups for name in group.gateways}


def _pool_conditions(record: PoolRecord) -> list[Json]:
    state, active = PoolState(record.state), record.conditions
    served, reason, message = availability_of(record)
    has_owner = served or reason in UNSERVED_CONDITIONS  # such a fault does not stop the owner's announcement
    pending = next((c for c in active if c.type == NOT_ANNOUNCED), None)
    announced = has_owner and record.announce and state != S.IDLE and pending is None
    cause = (str(state), f"{record.owner} carries it") if has_owner else (reason, message)
    # `Advertised` covers NOT_ANNOUNCED.
    faults = [c for c in active if c.type not in (NOT_ANNOUNCED, *INFORMATIONAL_CONDITIONS)]
    text = "; ".join(f"{c.type}: {c.message or c.reason}" for c in faults) or "no problems"
    return [
        condition("Ready", served, reason, message),
        condition("Advertised", announced, *((pending.reason, pending.message) if pending else cause)),
        condition("Progressing", state not in STEADY_STATES, str(state), record.cause or message),
        condition("Degraded", bool(faults), faults[0].type if faults else str(state), text),
        *(condition(c.type, True, c.reason, c.message) for c in active if c.type == FRAGMENTS_DROPPED),
    ]


def _conditions_of(shards: Sequence[PoolRecord]) -> list[Json]:
    if len(shards) == 1:
        return _pool_conditions(shards[0])
    by_shard = {each.name: _pool_conditions(each) for each in placed_shards(shards)}
    return combined_conditions(by_shard, owners_text(shards))


def _with_problems(conditions: list[Json], problems: Sequence[str]) -> list[Json]:
    """Return `conditions` with the validation errors `problems`, if any, reported in the Degraded condition.

    If Degraded would be the only condition, Ready=False is added.
    """
    if not problems:
        return conditions
    text = "; ".join(problems)
    retained = [each for each in conditions if each["type"] != "Degraded"]
    if not retained:
        retained = [condition("Ready", False, "Refused", text)]
    return [*retained, condition("Degraded", True, "Refused", text)]


def degrade(status: Json, reason: str, message: str) -> None:
    """Set the status's Degraded condition, putting `message` before any existing fault message."""
    degraded = next((each for each in status["conditions"] if each["type"] == "Degraded"), None)
    if degraded is not None:
        more = f"; {degraded['message']}" if degraded["status"] == "True" else ""
        degraded |= {"status": "True", "reason": reason, "message": message + more}


def mark_clashes(status: Json, spec: PoolSpec, used: AddressesInUse) -> None:
    """Degrade the status if a Service lists another's address and port in its `spec.externalIPs`."""
    if clash := next((each for prefix in spec.addresses for each in used.clashes(span(prefix))), None):
        address, holder, lister = clash
        text = f"the Service {lister} has {address} in spec.externalIPs, with a port that {holder} has on that address"
        degrade(status, "AddressUsedTwice", f"{text}; change one of them")


def mark_unconfirmed(status: Json, record: PoolRecord | None, unconfirmed: Collection[str]) -> None:
    """Change Ready and Advertised in `status` from True to Unknown if in doubt, as with an owner in `unconfirmed`."""
    if record is not None and (doubt := doubt_about(record, record.owner not in unconfirmed)):
        for each in status["conditions"]:
            if each["type"] in ("Ready", "Advertised") and each["status"] == "True":
                each.update(status="Unknown", reason=UNCONFIRMED, message=doubt)


def pool_status(
    cache: StoreCache, name: str, generation: int, problems: Sequence[str], used: AddressesInUse | None, metallb: Json
) -> Json:
    """Build an EIPPool's `status`. `used` is None until Services are listed; `metallb` is the Allocatable condition."""
    record, spec = cache.pools.get(name), cache.pool_specs().get(name)
    shards = cache.shard_records(name)
    if record is None:
        conditions = [] if problems else [condition("Ready", False, "Pending", "waiting for the leader")]
    else:
        conditions = _conditions_of(shards)
    status: Json = {"observedGeneration": generation}
    if record is not None and record.owner:
        status["owner"] = record.owner
    if len(shards) > 1:
        status |= {"owners": owners_text(shards), "shards": list(map(pool_shard, shards))}
    if spec is not None and used is not None:
        status["addressesUsed"] = sum(used.count(span(prefix)) for prefix in spec.addresses)
        status["addressesFree"] = min(free_count(spec, used, 4) + free_count(spec, used, 6), MAX_FREE)
        if spec.leaving:
            conditions.append(_shrinking(spec, used))
    if metallb["status"] == "True":
        status["metallbPool"] = metallb["message"]
    return status | {"conditions": [*_with_problems(conditions, problems), metallb]}


def _shrinking(spec: PoolSpec, used: AddressesInUse) -> Json:
    """The Shrinking condition: the prefixes pending removal and the Services that still use them."""
    holders = {service for prefix in spec.leaving for _, users in used.users(span(prefix)) for service in users}
    text = f"{name_list(spec.leaving)} will be removed once no Service uses it; used by: {name_list(holders)}"
    return condition("Shrinking", True, "AddressesInUse", text)


def group_status(cache: StoreCache, name: str, generation: int, problems: Sequence[str], views: GatewayViews) -> Json:
    group = cache.groups().get(name)
    named = group.gateways if group is not None else ()
    ready = [gateway for gateway in named if gateway in views and views[gateway].usable]
    if group is None:
        conditions = [] if problems else [condition("Ready", False, "Pending", "waiting for the leader")]
    else:
        not_ready = [gateway for gateway in named if gateway not in ready]
        text = f"not ready: {name_list(not_ready)}" if not_ready else "all gateways are ready"
        pools = (cache.pools.get(pool) for pool, spec in cache.pool_specs().items() if spec.gateway_ref == name)
        single = len(named) == 1 == group.standbys and not any(pool and lost_node(pool, group) for pool in pools)
        few_left = len(ready) < (1 if single else 1 + group.standbys)
        conditions = [
            condition("Ready", bool(ready), "GatewayReady" if ready else "NoGatewayReady", text),
            condition("Degraded", few_left, "FewGateways" if few_left else "GatewayReady", text),
        ]
    counts = {"gateways": len(named), "ready": len(ready)}
    return {"observedGeneration": generation, **counts, "conditions": _with_problems(conditions, problems)}


def tunnel_peer(
    cache: StoreCache, group: EdgeGatewaySpec, view: GatewayView, shown: Sequence[Json] = ()
) -> tuple[Json, Json]:
    """Return the `spec` and `status` of the TunnelPeer that shows a gateway's WireGuard and BGP state at each edge.

    `shown` is its current `status.edges`, which preserves the last handshake of a gateway that no longer reports one.
    """
    handshakes_ms = getattr(cache.reports.get(("node", view.name)), "handshakes_ms", {})
    identity = cache.identities().get(("node", view.name))
    edges = []
    for edge in group.edges:
        report, tunnel = cache.reports.get(("edge", edge.name)), _tunnel(cache, group, edge.name, view.name)
        observed = getattr(report, "gateways", {}).get(view.name, GatewayObservation())
        before = next((each for each in shown if each.get("name") == edge.name), {})
        last = iso(handshakes_ms.get(edge.name, 0)) or before.get(HANDSHAKE_TIME)
        entry = {
            "name": edge.name,
            "handshake": _handshake(observed, tunnel, bool(last) or before.get("handshake", "Never") != "Never"),
            **({HANDSHAKE_TIME: last} if last else {}),
            "bgp": SESSIONS[Session(observed.session)],
        }
        edges.append(entry | ({"address": tunnel.gateway_ipv4} if tunnel is not None else {}))
    reasons = () if view.usable else zip(view.not_ready_codes, view.not_ready, strict=True)
    persistent = [
        cause + view.drain_reason if code is NotReady.DRAINED else cause
        for code, cause in reasons
        if code is not NotReady.PROBES_SETTLING
    ]
    text = "; ".join(persistent) or ("ready to take a pool" if view.usable else f"health: {view.health}")
    reason = "Drained" if view.drained else str(view.health).capitalize()
    status: Json = {"edges": edges, "conditions": [condition("Ready", view.usable, reason, text)]}
    status["conditions"].append(drained_condition(cache, group, view))
    if identity is not None and identity.public_key:
        status["publicKey"] = identity.public_key
    return {"gatewayRef": group.name, "nodeName": view.name}, status


def _handshake(observation: GatewayObservation, tunnel: Tunnel | None, had_one: bool) -> str:
    """Classify the WireGuard handshake of a gateway's tunnel as "Fresh", "Stale" or "Never".

    It is fresh if BGP or health probes get replies. Its age is not used, because the gateway's clock may be wrong.
    """
    if tunnel is None:
        return "Never"
    answering = observation.session == Session.UP or observation.probe in (Probe.PASSING, Probe.DOUBTFUL)
    return "Fresh" if answering else "Stale" if had_one else "Never"


def _tunnel(cache: StoreCache, group: EdgeGatewaySpec, edge: str, gateway: str) -> Tunnel | None:
    config = cache.tunnel_configs.get(DesiredKey("edge", edge, "group", group.name))
    return next((each for each in config.tunnels if each.name == gateway), None) if config is not None else None


def route_advertisement(cache: StoreCache, record: PoolRecord, spec: PoolSpec) -> tuple[Json, Json]:
    """Return the `spec` and `status` of the RouteAdvertisement that shows a pool's gateways, prefixes and next hops."""
    group = cache.groups().get(spec.gateway_ref)
    shards = [record, *cache.shard_records(record.name)[1:]]
    status = _route_of(cache, record, group) | {"conditions": _conditions_of(shards)}
    status["prefixes"] = list(record.addresses or spec.addresses)
    if group is not None:
        status["mtu"] = group.mtu
    if len(shards) > 1:
        status["state"] = overall_state([each.state for each in placed_shards(shards)])
        status["activePeers"] = owners_text(shards)
        status["shards"] = [{"name": shard_label(each.name), **_route_of(cache, each, group)} for each in shards]
    return {"poolRef": record.name, "gatewayRef": spec.gateway_ref}, status


def _route_of(cache: StoreCache, record: PoolRecord, group: EdgeGatewaySpec | None) -> Json:
    status: Json = {"state": record.state, "epoch": record.epoch}
    if record.owner:
        status["activePeer"] = record.owner
    if record.standby:
        status["standbyPeer"] = record.standby
    if group is not None:
        tunnels = {edge.name: _tunnel(cache, group, edge.name, record.owner or "") for edge in group.edges}
        hops = [{"edge": name, "address": tunnel.gateway_ipv4} for name, tunnel in tunnels.items() if tunnel]
        status |= {"nextHops": hops} if hops else {}
    if record.last_move:
        status["lastMove"] = _last_move(record)
    return status


def _last_move(record: PoolRecord) -> Json:
    move = record.last_move
    fields = {"from": move.get("from"), "to": move.get("to"), "cause": move.get("event")}
    started_ms = move.get("started_ms", 0)
    fields["at"] = iso(started_ms) if isinstance(started_ms, int) else None
    phases = {
        name.removesuffix("_ms"): round(value)
        for name, value in move.items()
        if name.endswith("_ms") and name != "started_ms" and isinstance(value, int | float)
    }
    return {name: value for name, value in fields.items() if value} | ({"phasesMilliseconds": phases} if phases else {})


def address_pools(spec: PoolSpec, used: AddressesInUse) -> dict[str, Json]:
    """The specs of the pool's MetalLB IPAddressPools, by name.

    Reserved addresses get a separate IPAddressPool without automatic assignment. Empty fields are included so that
    bgplb owns them and reverts changes by others.
    """
    if spec.locator:
        return {}  # no Service may claim the tenants' SNAT address
    namespaces = sorted({each.namespace for each in spec.reservations})
    allocation = _allocation(spec.namespaces, spec.priority, spec.namespace_selectors, spec.service_selectors)
    main = {"autoAssign": spec.auto_assign, "avoidBuggyIPs": spec.avoid_buggy_ips, "serviceAllocation": allocation}
    reserved = {"autoAssign": False, "avoidBuggyIPs": False, "serviceAllocation": _allocation(namespaces)}
    by_name = {
        spec.name: (allocatable_ranges(spec, used), main),
        spec.name + RESERVED_SUFFIX: (reserved_prefixes(spec, used), reserved),
    }
    # An IPAddressPool without addresses would make MetalLB reject all pools.
    return {name: {"addresses": list(addresses), **rest} for name, (addresses, rest) in by_name.items() if addresses}


def _allocation(
    namespaces: Iterable[str], priority: int = 0, *selectors: Iterable[tuple[LabelRequirement, ...]]
) -> Json:
    of_namespaces, of_services = selectors or ((), ())
    return {
        "priority": priority,
        "namespaces": list(namespaces),
        "namespaceSelectors": _selectors(of_namespaces),
        "serviceSelectors": _selectors(of_services),
    }


def _selectors(given: Iterable[tuple[LabelRequirement, ...]]) -> list[Json]:
    """Convert and deduplicate label selectors. A duplicate makes MetalLB reject all further changes to any pool."""
    return [
        {"matchExpressions": [{"key": e.key, "operator": e.operator, "values": list(e.values)} for e in selector]}
        for selector in dict.fromkeys(given)
    ]


_GOOD_IF_TRUE = ("Ready", "Advertised")


def combined_conditions(by_shard: Mapping[str, Sequence[Json]], owners: str) -> list[Json]:
    """Return the worst condition of each type. Its message names the shards that have it, unless all do."""
    by_type: dict[str, dict[str, Json]] = {}
    for name, conditions in by_shard.items():
        for each in conditions:
            by_type.setdefault(each["type"], {})[name] = each
    return [_worst(conditions, len(by_shard), owners) for conditions in by_type.values()]


def _worst(conditions: Mapping[str, Json], shards: int, owners: str) -> Json:
    bad = {name: x for name, x in conditions.items() if (x["status"] == "True") != (x["type"] in _GOOD_IF_TRUE)}
    first = next(iter((bad or conditions).values()))
    if not bad:
        return first | {"message": f"its shards are on {owners}"} if first["type"] in _GOOD_IF_TRUE else first
    alike = [shard_label(name) for name, each in bad.items() if each["reason"] == first["reason"]]
    return first if len(alike) == shards else first | {"message": f"{name_list(alike)}: {first['message']}"}


def owners_text(shards: Sequence[PoolRecord]) -> str:
    return ",".join(sorted({each.owner for each in shards if each.owner}))


def pool_shard(record: PoolRecord) -> Json:
    """Return an entry of an EIPPool's `status.shards`."""
    entry = {"name": shard_label(record.name), "state": availability_of(record).reason}
    return entry | {"owner": record.owner} if record.owner else entry
