"""Computes the verdict, the overall health shown by `bgplb status`: a severity, a one-line summary and the reasons.

The input is the JSON of `orchestrator.status.view.status`, so the result is the same for etcd and a daemon's cache.
"""

from collections.abc import Iterator, Sequence

from fsm.health.served import UNSERVED, Availability, availability
from fsm.problems import OWNER, REASONS, FaultKind, Level, Part, condition_problem
from fsm.shards import pool_name
from fsm.text import name_list
from fsm.types import (
    BACKEND_CONDITIONS,
    FINISHING,
    MANUAL,
    NOT_MAPPED,
    PATH_BLOCKED,
    SERVICE_UNREACHABLE,
    SINGLE_GATEWAY,
    Health,
    PoolState,
    Probe,
    family_of,
)
from orchestrator.status.document import (
    EgressStatus,
    GatewayStatus,
    PoolStatus,
    ProblemStatus,
    RawStatus,
    ReasonCode,
    Status,
    Verdict,
)
from orchestrator.status.finishing import counted_remainders
from orchestrator.status.host_reasons import (
    affected_pools,
    gateway_problem,
    has_blocking_fault,
    has_condition,
    host_reasons,
    noted_faults,
    unused_ports,
)
from orchestrator.status.incidents import Incident, Reason, fold
from orchestrator.status.labels import full_names, labels_of, short_names
from orchestrator.status.optional import as_if_on, is_off, pools_off, without_pools_off
from orchestrator.status.outside import UNPROVEN_NOTE, is_unproven_outside, is_unreached
from orchestrator.status.problem_list import is_excused, problem_list, reported_reasons, with_acknowledged
from orchestrator.status.reasons import SITE, Scope, gateway_scope, identified, problem_id, reason_for
from orchestrator.status.servers import may_be_cut_off, member_scope, server_notes, survival, with_server_reasons
from orchestrator.status.service_probe import is_unproven, service_probe_reasons
from orchestrator.status.shards import by_shard, spread_notes
from orchestrator.status.units import count, duration

UNCHECKED = "unchecked"
"""A pool's `health_check` in the status JSON if its gateway forwards to a service whose check is turned off."""
UNPROVEN = "unproven"
"""The same if the check has met only a silent UDP port."""
STALE_CACHE_MS = 5000
"""Age beyond which a cached copy of the store is stale."""

_NO_STANDBY = "NoStandby"
_UNREAD, _REFUSED = REASONS["StoreStale/unread"], REASONS["StoreStale/refused"]
NO_DATA, REFUSED = _UNREAD.text, _REFUSED.brief
NO_EVIDENCE = "and no healthCheck is known to pass"
MAX_CAUSE_LENGTH = 100
"""The most characters of the summary line that its cause may take."""


def with_verdict(status: RawStatus) -> Status:
    return {**status, "verdict": verdict(status)}


def verdict(status: RawStatus) -> Verdict:
    """Return the site's overall health from its status JSON: severity (`word`), summary (`text`), `reasons`, `notes`.

    A reason says why the severity is not OK, and the root cause comes first. `cause` is its short form, with which the
    summary begins. A note is worth knowing but never changes the severity. Nor does an optional pool whose service
    is off, or an acknowledged problem that keeps no pool from being served.
    """
    every = _all_incidents(as_if_on(status))
    found, problems = [each for each in every if not is_excused(status, each)], problem_list(status, every)
    reasons = [reason for each in found for reason in (each.cause, *each.consequences)]
    cause = _shortened(reasons[0].brief or reasons[0].text) if reasons else ""
    if status["store"]["age_ms"] < 0:
        level, text, notes = Level.UNKNOWN, f"No data yet: {NO_DATA}.", []
    else:
        notes = with_acknowledged([*status.get("notes", ()), *server_notes(status), *pool_notes(status)], problems)
        at_least = Level.UNKNOWN if not is_live(status) else Level.DEGRADED if reasons else Level.OK
        level, text = _summary(without_pools_off(status), at_least)
        text = f"{cause}; {text}" if cause else text
        text = " ".join([text, *_exceptions(status, problems)])
    if _is_stale(status):
        text = f"As of {duration(status['store']['age_ms'] // 1000 * 1000)} ago: {text}"
    result: Verdict = {
        "word": str(level),
        "text": text,
        "cause": cause,
        "reasons": [reason.text for reason in reasons],
        "reason_codes": [str(reason.code) for reason in reasons],
        "incidents": [
            {"code": str(root.code), "text": root.text, "consequences": [each.text for each in rest]}
            for root, rest in found
        ],
        "notes": notes,
    }
    if problems:
        result["problems"] = problems
    if outlook := survival(status, live=is_live(status)):
        result["survival"] = outlook
    return result


def _exceptions(status: RawStatus, problems: Sequence[ProblemStatus]) -> Iterator[str]:
    """Yield sentences on what the operator has declared to be no fault."""
    if off := pools_off(status):
        yield f"Off, but optional: {short_names(off, labels_of(status))}."
    if known := [each["brief"] for each in problems if each["urgent"] and "acknowledged_until" in each]:
        yield f"Acknowledged: {_shortened(known[0])}{f', and {len(known) - 1} more' * (len(known) > 1)}."


def _shortened(text: str) -> str:
    return text if len(text) <= MAX_CAUSE_LENGTH else f"{text[: MAX_CAUSE_LENGTH - 3].rpartition(' ')[0]}..."


def _is_stale(status: RawStatus) -> bool:
    return status["store"]["age_ms"] > STALE_CACHE_MS


def is_live(status: RawStatus) -> bool:
    """Return whether the status shows the present: its data is current, and was renewed after any start or stall."""
    return 0 <= status["store"]["age_ms"] <= STALE_CACHE_MS and not status.get("unrenewed")


def on_gateway(status: RawStatus) -> bool:
    """Return whether this is a gateway's local status, which knows nothing about other gateways."""
    return status.get("machine", {}).get("role") == "node"


def _pools(status: RawStatus) -> list[PoolStatus]:
    return [pool for pool in by_shard(status["pools"]) if pool["state"] != PoolState.TERMINATING]


def _summary(status: RawStatus, level: Level) -> tuple[Level, str]:
    """Return the severity, at least `level`, and sentences on which pools are served and what a failure would do."""
    pools = _pools(status)
    if status.get("machine", {}).get("kind") == "compute":
        return level, f"{status['machine']['name']} is a compute node."
    if on_gateway(status):
        announced = sum(pool["owner"] is not None for pool in pools)
        return level, f"{status['machine']['name']} announces {announced} of {count(len(pools), 'pool')}."
    lost, labels = unserved_pools(status), labels_of(status)
    unseen = {pool["name"] for pool in pools if not (pool.get("observed", True) or _is_stale(status))} - set(lost)
    unconfirmed = unconfirmed_pools(status)
    unreadable = status.get("unreadable_pools", ())
    names = set(map(pool_name, (*(pool["name"] for pool in pools), *unreadable)))
    waiting = pools_before_step(status) - {*lost, *unseen, *unconfirmed}
    served = names.difference(map(pool_name, (*lost, *unseen, *unconfirmed, *unreadable, *waiting)))
    text = f"{len(served)} of {len(names)} pools served"
    if not served and (
        unknown := names.difference(map(pool_name, (*lost, *waiting)))
    ):  # "0 served" would claim an outage
        text = f"{len(unknown)} of {len(names)} pools unconfirmed"
    if waiting:  # it has never worked, so this is no outage
        text = f"{text}, waiting for the host of {short_names(waiting, labels)}"
    if unreadable:
        level, text = Level.UNKNOWN, f"{text}, this version can't read {name_list(unreadable)}"
    if unconfirmed:
        level, text = (
            Level.UNKNOWN,
            f"{text}, cannot confirm that clients can connect to {short_names(unconfirmed, labels)}",
        )
    if unseen:
        level, text = Level.UNKNOWN, f"{text}, neither an edge nor the owner reports on {short_names(unseen, labels)}"
    if lost:
        level = Level.UNKNOWN if may_be_cut_off(status) else Level.OUTAGE
        who = "nobody serves" if level is Level.OUTAGE else f"{status['machine']['name']} does not serve"
        text = f"{text}, {who} {short_names(lost, labels)}"
    down = unseen | waiting | set(unconfirmed) | {pool["name"] for pool in pools if has_blocking_fault(pool)}
    outlook = _failover_outlook([pool for pool in pools if pool["name"] not in down], status)
    return level, ". ".join([text, *outlook]) + "."


def pool_notes(status: RawStatus) -> list[str]:
    """Return the verdict's notes on pools, which follow those on hosts that the status carries under `notes`."""
    notes = []
    if on_gateway(status) and status["gateways"]:
        notes.append("a gateway does not know the standby; 'bgplb status' on an orchestrator's host shows it")
    notes += map(str, counted_remainders(status["pools"]))
    names: dict[str, list[str]] = {}
    for pool in status["pools"]:
        for text in (*spread_notes(pool), *["its service is off, and it is optional"] * is_off(pool)):
            names.setdefault(text, []).append(pool["name"])
    for pool in _pools(status):
        for condition in (each for each in pool["conditions"] if each["type"] != FINISHING):
            if condition["type"] == SINGLE_GATEWAY:
                notes.append(condition["message"])
            elif (condition_problem(condition["type"]).severity is Level.OK and condition["type"] != MANUAL) or (
                pool.get("optional") and condition["type"] in BACKEND_CONDITIONS
            ):
                names.setdefault(condition["message"], []).append(pool["name"])
        if is_unproven_outside(pool):
            names.setdefault(UNPROVEN_NOTE, []).append(pool["name"])
        if pool.get("health_check") == UNCHECKED:
            names.setdefault("the service is not checked", []).append(pool["name"])
        if (host := pool.get("client_address_needs")) and "spread" not in pool:
            notes.append(
                f"{pool['name']}: the service on {host} sees the address of {pool['owner']} instead of its clients'; "
                f"to change that, run: bgplb pool move {pool['name']} --to {host}"
            )
        if gone := pool.get("service_lost_on"):
            command = f"bgplb pool accept {pool_name(pool['name'])}"
            notes.append(f"if the service was removed from {name_list(gone)} on purpose, run: {command}")
    for gateway, fault in unused_ports(status):
        notes.append(f"gateway {gateway}: {fault['detail']}; to use it as a standby: {fault['fix']}")
    notes += (f"{fault['detail']}; {fault['fix']}" for _, fault in noted_faults(status))
    labels = labels_of(status)
    return [*dict.fromkeys(notes), *(f"{full_names(pools, labels)}: {text}" for text, pools in names.items())]


def problem_reasons(status: RawStatus) -> list[Reason]:
    return list(reported_reasons(status))


def incidents(status: RawStatus) -> list[Incident]:
    """Return each cause with its consequences, the most serious first. There is one unless the verdict is OK."""
    return [each for each in _all_incidents(as_if_on(status)) if not is_excused(status, each)]


def _all_incidents(status: RawStatus) -> list[Incident]:
    reasons = problem_reasons(status)
    if status["store"]["age_ms"] < 0:
        return fold(reasons or [reason_for(ReasonCode.STORE_STALE, problem=_UNREAD)])
    reasons = [reason for reason in reasons if reason.text != status["store"].get("refusal")]
    unserved = set() if on_gateway(status) else set(unserved_pools(status))
    lost = [pool for pool in _pools(status) if pool["name"] in unserved]
    if (unrenewed := status.get("unrenewed")) and not _is_stale(status) and "refusal" not in status["store"]:
        reasons.append(reason_for(ReasonCode.NOT_RENEWED, decisive=not reasons, detail=name_list(unrenewed)))
    hosts = host_reasons(status, lost) if is_live(status) else []  # otherwise every heartbeat looks overdue
    reasons += with_server_reasons(status, hosts)
    reasons += [*_store_reasons(status), *_pool_reasons(status)]
    reasons += list(_unexplained_outages(status, lost, reasons))
    reasons += _doubts(status, decisive=not lost)
    if "tenants" in status:
        reasons += _egress_reasons(status["tenants"])
    return fold(reasons)


def _store_reasons(status: RawStatus) -> Iterator[Reason]:
    if status.get("without_etcd"):
        yield reason_for(ReasonCode.STORE_STALE, problem=REASONS["StoreStale/alone"], host=status["machine"]["name"])
    silent = status["etcd"]["silent"] if "etcd" in status else []
    for member in silent:
        code, scope = ReasonCode.ETCD_MEMBER_DOWN, member_scope(status, member)
        id_ = problem_id(code, member.rpartition("/")[2])
        yield reason_for(code, scope, decisive=_is_stale(status), id_=id_, member=member)
    if (refusal := status["store"].get("refusal")) and not silent:
        yield reason_for(ReasonCode.STORE_STALE, SITE, problem=_REFUSED, decisive=True, detail=refusal)
    elif _is_stale(status) and not silent:
        yield reason_for(ReasonCode.STORE_STALE, decisive=True)
    if (unreadable := status.get("unreadable_pools")) and not status.get("problems"):
        yield reason_for(ReasonCode.PROBLEM, detail=f"the record of {name_list(unreadable)} is unreadable")


def _doubts(status: RawStatus, *, decisive: bool) -> Iterator[Reason]:
    """Yield the reasons why pools may not be served."""
    labels = labels_of(status)
    served = _served_pools(status)
    yield from service_probe_reasons(served, labels, decisive=decisive)
    if unconfirmed := _failing_tcp_probe(status, served):
        owners = sorted(set(unconfirmed.values()))
        yield reason_for(
            ReasonCode.TCP_PROBE_FAILING,
            *map(gateway_scope, owners),
            decisive=decisive,
            pools=unconfirmed,
            pool=full_names(unconfirmed, labels),
            gateway=name_list(owners),
            detail=NO_EVIDENCE,
        )
    if is_live(status) and (unseen := [pool for pool in _pools(status) if not pool.get("observed", True)]):
        names = [pool["name"] for pool in unseen]
        yield reason_for(
            ReasonCode.POOL_UNOBSERVED,
            *map(_pool_scope, unseen),
            decisive=decisive,
            pools=names,
            pool=full_names(names, labels),
        )


def displayed_states(status: RawStatus) -> dict[str, str]:
    """Map each pool to its state for display. If it looks healthy but is not served, the fault takes its place."""
    states = {each["name"]: each["state"] for pool in status["pools"] for each in (pool, *pool.get("shards", ()))}
    answers = {} if on_gateway(status) else _availabilities(status)
    unseen = {pool["name"] for pool in _pools(status) if not pool.get("observed", True)}
    shown = {name: "Unconfirmed" if each.served and name in unseen else each.reason for name, each in answers.items()}
    shown |= {pool_name(name): state for name, state in shown.items() if state != PoolState.ACTIVE_HEALTHY}
    return states | {name: state for name, state in shown.items() if states.get(name) == PoolState.ACTIVE_HEALTHY}


def unserved_pools(status: RawStatus) -> list[str]:
    """Return the pools that are not served, and of an active-active pool the shards."""
    return [name for name, answer in _availabilities(status).items() if not answer.served]


def pools_before_step(status: RawStatus) -> set[str]:
    """Return the pools with a new port that is closed until its host has taken the step."""
    faults = ((x, fault) for x in status["gateways"] for fault in x.get("faults", ()))
    steps = ((gateway, fault) for gateway, fault in faults if fault["kind"] == FaultKind.HOST_STEP)
    return {pool["name"] for gateway, fault in steps for pool in affected_pools(status, gateway, fault)}


def _availabilities(status: RawStatus) -> dict[str, Availability]:
    """Return whether each pool is served, by name. Pools that are being deleted are left out."""
    return {pool["name"]: pool_availability(pool, status["gateways"]) for pool in _pools(status)}


def pool_availability(pool: PoolStatus, gateways: Sequence[GatewayStatus]) -> Availability:
    """Return whether a pool of a status document is served, given its owner's current health."""
    conditions = {each["type"]: each["message"] for each in pool["conditions"]}
    health = pool.get("owner_judgement") or next((x["judgement"] for x in gateways if x["name"] == pool["owner"]), "")
    return availability(pool["state"], pool["owner"], conditions, health)


def _served_pools(status: RawStatus) -> list[PoolStatus]:
    lost = set(unserved_pools(status))
    return [pool for pool in _pools(status) if pool["name"] not in lost]


def unconfirmed_pools(status: RawStatus) -> dict[str, str]:
    """Map each pool that may be rejecting new connections to its owner. Pools known to be down are left out."""
    served = _served_pools(status)
    doubted = (pool for pool in served if is_unproven(pool) or is_unreached(status, pool))
    return _failing_tcp_probe(status, served) | {pool["name"]: pool["owner"] or "" for pool in doubted}


def _failing_tcp_probe(status: RawStatus, pools: Sequence[PoolStatus]) -> dict[str, str]:
    """Map a pool to its owner if the edges' TCP probes of that fail, and nothing shows that its service answers.

    That does not prove an outage: the probe tests the gateway, not the service, and a firewall may block only the
    probe. One that has never passed counts as failing, because that is how a restarted edge agent reports the fault.
    """
    edges = [edge["gateways"] for edge in status["edges"] if edge["agent"] == "fresh"]
    unconfirmed = {}
    for pool in pools:
        if Probe.PASSING in (pool.get("health_check"), pool.get("service_probe")):
            continue
        owner, family = pool["owner"] or "", family_of(tuple(pool["prefixes"]))
        seen = (gateways[owner] for gateways in edges if owner in gateways)
        observations = ({"ipv4": x.get("ipv4"), "ipv6": x.get("ipv6")}.get(family) or x for x in seen)
        results = {
            result
            for each in observations
            if (result := each.get("new_connections")) and (each["settled"] or result != Probe.UNKNOWN)
        }
        if results and Probe.PASSING not in results:
            unconfirmed[pool["name"]] = owner
    return unconfirmed


def _failover_outlook(pools: Sequence[PoolStatus], status: RawStatus) -> list[str]:
    """Return sentences that say whether the given pools would fail over if their current gateway failed.

    It covers every pool that is assigned to a gateway, served or not: a hold matters most when the owner is down.
    """
    assigned = [pool for pool in pools if pool["owner"] and pool["state"] not in UNSERVED]
    held = [pool["name"] for pool in assigned if pool["state"] == PoolState.HELD]
    manual = [pool["name"] for pool in assigned if has_condition(pool, MANUAL)]
    unprotected = {str(pool["owner"]) for pool in assigned if pool["standby"] is None and pool["name"] not in manual}
    outlook = f"he next failure of {name_list(unprotected)} is an outage"
    # An edge's local status knows only its own failover plans, not what a leader would do.
    messages = [f"Without a leader t{outlook}" if "machine" in status else f"T{outlook}"] if unprotected else []
    if not unprotected and not held and not manual and "machine" not in status:
        pairs = {(str(pool["owner"]), str(pool["standby"])) for pool in assigned}
        if len(pairs) == 1:
            messages = [f"If {owner} fails, {standby} takes over" for owner, standby in pairs]
    if finishing := [each.gateway for each in counted_remainders(pools)]:
        messages.append(f"A failure of {name_list(finishing)} resets the connections that remain there")
    if held:
        messages.append(f"No failover of {name_list(set(map(pool_name, held)))} until 'bgplb pool release'")
    if manual:
        messages.append(f"No failover of {name_list(set(map(pool_name, manual)))} except by 'bgplb pool move'")
    return messages


def _pool_reasons(status: RawStatus) -> Iterator[Reason]:
    """Yield one reason for each distinct pool problem, such as a missing standby, naming the affected pools.

    Conditions that the verdict explains elsewhere are omitted: informational ones, a blocked path (listed under its
    host), and a missing standby that the listed gateways explain.
    """
    grouped: dict[tuple[str, str], list[PoolStatus]] = {}
    common = _common_messages(status)
    unready = {gateway["group"] for gateway in status["gateways"] if gateway_problem(gateway)}
    for pool in _pools(status):
        omitted = {PATH_BLOCKED, SERVICE_UNREACHABLE, *(BACKEND_CONDITIONS if pool.get("optional") else ())}
        if pool["group"] in unready and not _has_resting_standby(pool, status["gateways"]):
            omitted.add(_NO_STANDBY)
        for condition in pool["conditions"]:
            kind = condition["type"]
            is_listed = kind not in omitted or (kind, condition["reason"]) == (PATH_BLOCKED, NOT_MAPPED)
            if is_listed and condition_problem(kind).severity is not Level.OK:
                message = common.get((pool_name(pool["name"]), kind), condition["message"])
                grouped.setdefault((kind, message or condition["reason"]), []).append(pool)
        if pool["state"] == PoolState.HELD:
            grouped.setdefault((ReasonCode.POOL_HELD, pool["cause"]), []).append(pool)
    labels = labels_of(status)
    for (kind, message), pools in grouped.items():
        names = [pool["name"] for pool in pools]
        case = next((x["reason"] for x in pools[0]["conditions"] if (x["type"], x["message"]) == (kind, message)), "")
        held = kind == ReasonCode.POOL_HELD
        problem = REASONS[kind] if held else condition_problem(kind, case)
        yield reason_for(
            kind,
            *(scope for pool in pools for scope in _condition_scopes(pool, status["gateways"], kind)),
            problem=problem,
            decisive=problem.severity is Level.OUTAGE,
            detail=f"{full_names(names, labels)}: {'held' if held else kind}: {message}",
            pools=names,
            pool=short_names(names, labels),
            brief=_out_of_service(status["gateways"]) if kind == _NO_STANDBY else "",
        )


def _has_resting_standby(pool: PoolStatus, gateways: Sequence[GatewayStatus]) -> bool:
    """Whether a gateway that is out of service on purpose could be the standby. No other fault then explains a lack."""
    return pool["state"] not in UNSERVED and any(
        each["group"] == pool["group"] and each["name"] != pool["owner"] and not gateway_problem(each)
        for each in gateways
        if each["drained"] or each["leaving"]
    )


def _out_of_service(gateways: Sequence[GatewayStatus]) -> str:
    """Name the gateways that were taken out of service on purpose, if there are any."""
    if drained := [gateway["name"] for gateway in gateways if gateway["drained"]]:
        return f"gateway {name_list(drained)} is drained"
    leaving = [gateway["name"] for gateway in gateways if gateway["leaving"]]
    return f"gateway {name_list(leaving)} is shutting down" if leaving else ""


def _common_messages(status: RawStatus) -> dict[tuple[str, str], str]:
    """Return one message, by pool and type, for each fault that all shards of a pool have, whatever their owners."""
    return {
        (pool["name"], each["type"]): each["message"]
        for pool in status["pools"]
        for each in (pool["conditions"] if "shards" in pool else ())
        if condition_problem(each["type"]).causes != OWNER
        if all(has_condition(x, each["type"]) for x in by_shard([pool]))
    }


def _condition_scopes(pool: PoolStatus, gateways: Sequence[GatewayStatus], kind: str) -> list[Scope]:
    """Return the scopes that must each have a fault before a condition is a mere consequence."""
    group = [gateway for gateway in gateways if gateway["group"] == pool["group"]]
    if kind == "FlowsUnprotected":  # it is never about a dead peer
        group = [gateway for gateway in group if gateway["judgement"] != Health.DEAD]
    if kind == "ServiceDegraded" and pool.get("health_check") in (Probe.UNKNOWN, Probe.DOUBTFUL):
        return [_pool_scope(pool, [pool["owner"]])]
    if kind == "ServiceDegraded" and (lost_on := pool.get("service_lost_on")):
        return [_pool_scope(pool, [name]) for name in lost_on]
    if kind in (_NO_STANDBY, "FewStandbys") and _has_resting_standby(pool, group):
        return [{}]
    return [_pool_scope(pool, [gateway["name"] for gateway in group])]


def _pool_scope(pool: PoolStatus, members: Sequence[str | None] = ()) -> Scope:
    """Return the parts that a pool depends on. `members` are the gateways whose checks and sessions count."""
    return {
        **SITE,
        **dict.fromkeys(OWNER, (pool["owner"],)),
        **dict.fromkeys((Part.CHECKS, Part.SESSION), members),
        **dict.fromkeys((Part.EDGE_AGENT, Part.STANDBYS), (pool["group"],)),
        **dict.fromkeys((Part.STANDBY, Part.CHECK, Part.SERVICE), (pool["name"],)),
    }


def _unexplained_outages(status: RawStatus, lost: Sequence[PoolStatus], known: Sequence[Reason]) -> Iterator[Reason]:
    """Yield the pools' own account of each outage that none of the `known` reasons explains."""
    explained = {name for reason in known for part, name in reason.breaks if part is Part.SERVICE}
    grouped: dict[str, list[PoolStatus]] = {}
    for pool in (each for each in lost if each["name"] not in explained):
        answer = pool_availability(pool, status["gateways"])
        grouped.setdefault(f"{answer.reason}: {answer.message}", []).append(pool)
    for message, pools in grouped.items():
        names = [pool["name"] for pool in pools]
        text = f"{full_names(names, labels_of(status))}: {message}"
        yield reason_for(ReasonCode.POOL_UNSERVED, *map(_pool_scope, pools), decisive=True, pools=names, detail=text)


def _egress_reasons(tenants: EgressStatus) -> Iterator[Reason]:
    """Yield the reasons about the egress policies that have no working egress path."""
    states = tenants.get("unconfirmed", {})
    groups = {f"is {state}: {each['message']}": each["policies"] for state, each in states.items()}
    for text, policies in groups.items():
        if policies:
            reason = reason_for(ReasonCode.EGRESS_UNCONFIRMED, detail=f"policy {name_list(policies)} {text}")
            yield identified(reason, (problem_id(reason.code, name) for name in policies))
