"""A pool's former owners: the gateways that finish their open connections after a planned move.

The edges keep those connections on their gateway, count them, and enforce the limit even without a leader. This module
derives the events that add a former owner to the pool's record and drop it. Nothing else waits for them.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace

from fsm.health.availability import blocks
from fsm.health.gateway import UNREACHABLE, GatewayView
from fsm.health.local_traffic import local_services
from fsm.pool.desired import routed_gateway
from fsm.pool.events import Event, PoolEvent
from fsm.pool.homes import is_misplaced
from fsm.pool.states import AT_REST
from fsm.pool.view import PoolView, awaited_edges, fresh_edges
from fsm.problems import FaultKind
from fsm.records import Condition, EdgePoolReport, PathFault, PoolRecord, PoolSpec
from fsm.records.finishing import KEEPS_CONNECTIONS, MAX_FORMER_OWNERS, Finishing, Remaining
from fsm.types import FINISHING, Impairment, PoolState, Probe

IMPAIRED_LIMIT_S = 30
"""How long connections stay on a former owner that harms them, while the owner would not. Clients then reconnect."""
_HARMFUL = frozenset({Impairment.PACKET_LOSS, Impairment.LARGE_PACKETS, Impairment.PODS_UNREACHABLE})


# ---- counts ----------------------------------------------------------------------------------------------------------


def remaining_connections(former: Finishing, reports: Iterable[EdgePoolReport]) -> int | None:
    """Return how many connections the edges' `reports` on a pool count for `former`; None if none has counted yet."""
    counts = _counts(former, reports)
    return sum(each.connections for each in counts) if counts else None


def _counts(former: Finishing, reports: Iterable[EdgePoolReport]) -> list[Remaining]:
    move = former.gateway, former.epoch
    return [each for report in reports for each in report.remaining if (each.gateway, each.epoch) == move]


def _keeping_edges(view: PoolView) -> list[str]:
    """Return the edges that may keep connections. One whose agent is away still forwards, so it is among them."""
    agents = ((name, view.edges[name].record) for name in awaited_edges(view))
    return [name for name, agent in agents if agent is None or KEEPS_CONNECTIONS in agent.capabilities]


def _full_count(former: Finishing, view: PoolView) -> Remaining | None:
    """Return the sum of the edges' counts, or None while one is missing."""
    reports = (view.edge_reports.get(name) for name in _keeping_edges(view))
    by_edge = [_counts(former, [report] if report else []) for report in reports]
    if not all(by_edge):
        return None
    counts = [each[0] for each in by_edge]
    return Remaining(former.gateway, former.epoch, sum(x.connections for x in counts), sum(x.ended for x in counts))


# ---- becoming a former owner -----------------------------------------------------------------------------------------


def with_former_owners(event: Event, record: PoolRecord, view: PoolView, target: str | None) -> Event:
    """Return `event`, which sends all edges to `target`, with the gateways that they leave as its former owners."""
    # An edge that has failed over by itself is not on the owner. Until the switch, the record has the move's epoch.
    epoch = record.base_epoch if record.target else record.epoch
    chosen = sorted({x.owner for x in view.edge_reports.values() if x.owner and x.epoch > epoch and not x.removed})
    return leaving(event, (record.owner, *chosen), view, target)


def detour_ended(record: PoolRecord, view: PoolView) -> Event | None:
    """Return DetourEnded if an edge keeps connections on a standby since a detour, which the record must then know."""
    reporting = [edge for edge, report in view.edge_reports.items() if report.detoured]
    if not reporting or record.state not in AT_REST or len(record.finishing) >= MAX_FORMER_OWNERS:
        return None
    known = {record.owner, *(each.gateway for each in record.finishing)}
    for edge in (each for each in fresh_edges(view) if each in reporting):
        for count in (each for each in view.edge_reports[edge].detoured if each.gateway not in known):
            cause = f"{edge} sent new connections to {count.gateway} while the owner was silent"
            event = Event(PoolEvent.DETOUR_ENDED, cause, evidence={"gateway": count.gateway})
            if (event := leaving(event, [count.gateway], view, record.owner)).former:
                return event
    return None


def with_siblings_gateways(event: Event, view: PoolView) -> Event:
    """Return `event`, which places a new shard, with the gateways that have answered its clients so far."""
    is_resized = any(each.state in AT_REST or each.uptime for each in view.siblings)  # and not created just now
    return leaving(event, _answering(view.siblings), view, event.target) if is_resized and event.target else event


def shards_merged(record: PoolRecord, view: PoolView) -> Event | None:
    """Return ShardsMerged if the shards that have just ended leave connections on gateways that are new to this one."""
    if record.state not in AT_REST or record.owner is None:
        return None
    known = {record.owner, *(each.gateway for each in record.finishing)}
    new = [name for name in _answering(view.departing) if name not in known]
    event = Event(PoolEvent.SHARDS_MERGED, "spread was lowered")
    event = leaving(event, new[: MAX_FORMER_OWNERS - len(record.finishing)], view, record.owner)
    return event if event.former else None


def _last_routed(record: PoolRecord) -> str | None:
    """Return the gateway with the newest connections. A deleted shard has no route, but its owner still has those."""
    return record.owner if record.state == PoolState.TERMINATING else routed_gateway(record)


def _answering(shards: Sequence[PoolRecord]) -> list[str]:
    """Return the gateways that have connections of these shards, the owners first."""
    names = (*map(_last_routed, shards), *(each.gateway for shard in shards for each in shard.finishing))
    return [name for name in dict.fromkeys(names) if name]


def leaving(event: Event, gateways: Iterable[str | None], view: PoolView, target: str | None) -> Event:
    """Return `event` with those `gateways`, other than `target`, that can keep their connections."""
    if view.group is None or not view.group.connection_drain_s or not _keeping_edges(view):
        return event
    names = [name for name in dict.fromkeys(gateways) if name and name != target and not _failure(name, view)]
    names, limit_s = names[:MAX_FORMER_OWNERS], view.group.connection_drain_s
    # UDP loses nothing if it follows the switch, but a round trip's datagrams if it stays until the fence.
    going_down = {name for name in names if name in view.gateways and view.gateways[name].goes_down}
    former = tuple(
        Finishing(name, 0, limit_s, keeps_all=_nothing_follows(name, target, view), keeps_udp=name not in going_down)
        for name in names
    )
    cause = f"{event.cause}; open connections stay on {', '.join(names)}"
    return replace(event, cause=cause, former=former) if former else event


def _nothing_follows(gateway: str, target: str | None, view: PoolView) -> bool:
    """Whether `target` cannot continue even the connections that are portable by the pool's spec.

    Impaired conntrack sync is no such case. The replies would go to `target` with the session address anyway, and it
    picks a connection that it does not know up from the client's next packet.
    """
    if view.spec is None or view.group is None or view.spec.locator or not view.spec.session_addresses:
        return False  # tenants' traffic always follows, since the fabric does
    faults = view.gateways[gateway].faults if gateway in view.gateways else ()
    return target in view.group.apart_from(gateway) or any(bypasses_session_address(x, view.spec) for x in faults)


def bypasses_session_address(fault: PathFault, spec: PoolSpec) -> bool:
    """Whether a gateway's fault says that connections of this pool do not use its session address."""
    if fault.kind == FaultKind.SESSION_ADDRESS_TAKEN:
        return fault.subject in spec.session_addresses
    is_bypass = fault.kind in (FaultKind.SESSION_ADDRESS_REFUSED, FaultKind.CONNECTIONS_UNPROTECTED)
    return is_bypass and blocks(replace(fault, certain=True), spec.addresses)


# ---- the end of a former owner ---------------------------------------------------------------------------------------


def former_owner_event(record: PoolRecord, view: PoolView) -> Event | None:
    """Return the event that drops or restricts the oldest former owner for which one is due, or None."""
    for former in record.finishing:
        if event := _finished(former, record, view) or _ended(former, record, view):
            return event
        if former.keeps_udp and _has_lost_its_service(former.gateway, record, view):
            cause = f"the service fails on {former.gateway}, so only its TCP connections stay"
            return Event(PoolEvent.FORMER_SERVICE_FAILED, cause, former=(former,))
    return None


def end_on_request(former: Sequence[Finishing], view: PoolView, cause: str) -> Event:
    return _drop(PoolEvent.CONNECTIONS_ENDED, former, view, cause)


def _finished(former: Finishing, record: PoolRecord, view: PoolView) -> Event | None:
    if former.gateway == _last_routed(record):
        cause = f"{former.gateway} has the pool again, and its connections continue"
        return Event(PoolEvent.CONNECTIONS_FINISHED, cause, evidence={"gateway": former.gateway}, former=(former,))
    count = _full_count(former, view)
    if count is None or count.connections or count.ended or not _keeping_edges(view):
        return None
    return _drop(PoolEvent.CONNECTIONS_FINISHED, [former], view, "none remains")


def _ended(former: Finishing, record: PoolRecord, view: PoolView) -> Event | None:
    count = _full_count(former, view)
    if failure := _failure(former.gateway, view):
        reason = failure
    elif view.now_s >= former.deadline_s:
        reason = f"the limit of {former.limit_s} s has passed"
    elif not _keeping_edges(view):
        reason = "no edge can keep them"
    elif count is not None and not count.connections:
        reason = f"the edges lost it, or its limit of {former.limit_s} s has passed"
    elif (
        former.impaired_s is not None
        and view.now_s - former.impaired_s >= IMPAIRED_LIMIT_S
        and _harms(former, record, view)
    ):
        reason = "; ".join(view.gateways[former.gateway].impairments)
    elif len(record.finishing) > MAX_FORMER_OWNERS:
        reason = f"a pool has at most {MAX_FORMER_OWNERS} former owners"
    else:
        return None
    return _drop(PoolEvent.CONNECTIONS_ENDED, [former], view, reason)


def _drop(name: PoolEvent, former: Sequence[Finishing], view: PoolView, reason: str) -> Event:
    """Return an event that drops `former`, and says how many of their connections have finished and are reset."""
    gateways = ", ".join(each.gateway for each in former)
    counts = [_counts(each, view.edge_reports.values()) for each in former]
    if not all(counts):
        return Event(name, f"connections on {gateways}: {reason}", evidence={"gateway": gateways}, former=tuple(former))
    ended = sum(each.connections + each.ended for by_edge in counts for each in by_edge)
    finished = max(sum(each.kept or 0 for each in former) - ended, 0)
    evidence = {"gateway": gateways, "finished": str(finished), "ended": str(ended)}
    cause = f"connections on {gateways}: {finished} finished, {ended} reset; {reason}"
    return Event(name, cause, evidence=evidence, former=tuple(former))


def _failure(name: str, view: PoolView) -> str:
    """Return why a gateway can keep no connections, or "". The view lacks one that the pool may no longer use."""
    if view.spec is None or view.group is None or name not in view.group.gateways:
        return "the gateway was removed"
    if name in view.placement.excluded and is_misplaced(view.spec, view.group, view.placement.home, name):
        return "the gateway is on another LAN than the pool's hosts"
    gateway = view.gateways.get(name)
    if gateway is not None and gateway.ends_connections:
        return "the gateway shuts down"
    has_failed = gateway is not None and gateway.health in UNREACHABLE and not gateway.in_grace_period
    return f"the gateway is {gateway.health}" if gateway and has_failed else ""


def _with_owner(name: str, record: PoolRecord, view: PoolView) -> tuple[GatewayView, GatewayView] | None:
    former, owner = view.gateways.get(name), view.gateways.get(_last_routed(record) or "")
    return (former, owner) if former and owner else None


def _harms(former: Finishing, record: PoolRecord, view: PoolView) -> bool:
    """Whether a former owner has a fault that open connections suffer from, and that the owner does not share."""
    pair = _with_owner(former.gateway, record, view)
    return pair is not None and bool(_HARMFUL & (pair[0].impairment_codes - pair[1].impairment_codes))


def _has_lost_its_service(name: str, record: PoolRecord, view: PoolView) -> bool:
    """Whether a service that the owner reaches is gone from this gateway. It may still be finishing TCP connections."""
    owner, pair = _last_routed(record), _with_owner(name, record, view)
    if any(name not in each.gateways and owner in each.gateways for each in local_services(view.spec)):
        return True
    return pair is not None and pair[0].service == Probe.FAILING and pair[1].service != Probe.FAILING


# ---- status ----------------------------------------------------------------------------------------------------------


def with_progress(record: PoolRecord, view: PoolView) -> PoolRecord:
    """Return the record with each former owner's first count, and the time since which it has harmed connections."""
    updated = []
    for former in record.finishing:
        count = _full_count(former, view) if former.kept is None else None
        kept = count.connections + count.ended if count else former.kept
        since_s = view.now_s if former.impaired_s is None else former.impaired_s
        updated.append(replace(former, kept=kept, impaired_s=since_s if _harms(former, record, view) else None))
    return record.updated(finishing=tuple(updated))


def finishing_conditions(record: PoolRecord) -> list[Condition]:
    """Return the note that the pool has former owners. It has no count, so that the record stays as it is."""
    if not record.finishing:
        return []
    names = ", ".join(each.gateway for each in record.finishing)
    return [Condition(FINISHING, "PlannedMove", f"connections from before the move remain on {names}")]
