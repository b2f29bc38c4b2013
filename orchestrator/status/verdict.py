"""Computes the verdict, the overall health shown by `bgplb status`: a severity, a one-line summary and the reasons.

The input is the JSON of `orchestrator.status.view.status`, so the result is the same for etcd and a daemon's cache.
"""

from collections.abc import Iterable, Mapping, Sequence
from enum import StrEnum
from typing import Any

from fsm.listing import few
from fsm.types import MANUAL, NOT_MAPPED, PATH_BLOCKED, UNSERVED_CONDITIONS, Judgement, PoolState, Probe, family_of
from orchestrator.status.units import count, duration

Json = dict[str, Any]


class Word(StrEnum):
    """Verdict severity, from best to worst."""

    OK = "OK"
    DEGRADED = "DEGRADED"
    """Every pool is served, but something is impaired: the next failure may cause a long outage."""
    UNKNOWN = "UNKNOWN"
    """The data is stale, or there is no evidence that a pool is served."""
    OUTAGE = "OUTAGE"
    """At least one pool is not served."""


OLD_MS = 5000
"""Age beyond which a cached copy of the store is stale."""

UNSERVED = frozenset({PoolState.PENDING, PoolState.STRANDED, PoolState.FAILURE_DETECTED, PoolState.WITHDRAWN})
WELL = frozenset({"up", "passing", "fresh", "unseen"})
DOWN = frozenset({Judgement.DEAD, Judgement.UNFIT})
NO_EVIDENCE = "and no healthCheck is known to pass"


def verdict(found: Json) -> Json:
    """Return the site's overall health from its status JSON: severity (`word`), summary (`text`), `reasons`, `notes`.

    A reason says why the severity is not OK. A note is worth knowing but never changes the severity.
    """
    return _assessment(found) | {"notes": _notes(found)}


def _notes(found: Json) -> list[str]:
    """Return the verdict's notes, starting with those that the status JSON carries under `notes`."""
    return [*found.get("notes", [])]


def _assessment(found: Json) -> Json:
    if found["store"]["age_ms"] < 0:
        text = "No data yet: etcd has not been read since startup."
        return {"word": str(Word.UNKNOWN), "text": text, "reasons": found.get("problems", [])}
    pools = [pool for pool in found["pools"] if pool["state"] != PoolState.TERMINATING]
    stale = found["store"]["age_ms"] > OLD_MS
    reasons = [*found.get("problems", []), *_pool_reasons(pools, found)]
    reasons += _egress_reasons(found.get("tenants", {}))
    if not stale:  # in a stale cache every heartbeat looks overdue
        reasons += [*_path_reasons(found), *_gateway_reasons(found), *_daemon_reasons(found)]
    reasons += [f"etcd {member} does not answer" for member in found.get("etcd", {}).get("silent", [])]
    word = Word.DEGRADED if reasons else Word.OK
    if found.get("machine", {}).get("role") == "node":
        announced = sum(pool["owner"] is not None for pool in pools)
        text = f"{found['machine']['name']} announces {announced} of {count(len(pools), 'pool')}"
        return {"word": str(word), "text": f"{text}.", "reasons": reasons}
    lost = lost_pools(found)
    unseen = set() if stale else {pool["name"] for pool in pools if not pool.get("observed", True)} - set(lost)
    unconfirmed = unconfirmed_pools(found)
    unreadable = found.get("unreadable_pools", ())
    text = f"{len(pools) - len({*lost, *unseen, *unconfirmed})} of {len(pools) + len(unreadable)} pools served"
    if unreadable:
        word, text = Word.UNKNOWN, f"{text}, this version can't read {few(unreadable)}"
    if unconfirmed:
        word, text = Word.UNKNOWN, f"{text}, cannot confirm that clients can connect to {few(unconfirmed)}"
        owners = few(set(unconfirmed.values()))
        reasons.insert(0, f"{few(unconfirmed)}: the TCP probe (port 443) does not pass through {owners}, {NO_EVIDENCE}")
    if unseen:
        word, text = Word.UNKNOWN, f"{text}, neither an edge nor the owner reports on {few(unseen)}"
    if lost:
        word, text = Word.OUTAGE, f"{text}, nobody serves {few(lost)}"
    if stale:
        word = max(word, Word.UNKNOWN, key=list(Word).index)
        text = f"As of {duration(found['store']['age_ms'] // 1000 * 1000)} ago: {text}"
    down = unseen | set(unconfirmed) | {pool["name"] for pool in pools if _is_cut_off(pool)}
    ahead = _outlook([pool for pool in pools if pool["name"] not in down], found)
    return {"word": str(word), "text": ". ".join([text, *ahead, *_legacy_sync(found)]) + ".", "reasons": reasons}


def lost_pools(found: Json) -> list[str]:
    """Return the names of the pools that are not served."""
    health = {gateway["name"]: gateway["judgement"] for gateway in found["gateways"]}
    pools = (pool for pool in found["pools"] if pool["state"] != PoolState.TERMINATING)
    return [pool["name"] for pool in pools if _is_lost(pool, health.get(pool["owner"], ""))]


def unconfirmed_pools(found: Json) -> dict[str, str]:
    """Map each pool that may be rejecting new connections to its owner. Pools known to be down are left out.

    A pool is listed if the edges' TCP probes of its owner fail and it has no passing service health check. That does
    not prove an outage: the probe tests the gateway, not the service, and a firewall may block only the probe. A probe
    that has never passed counts as failing, because that is how a restarted edge agent reports the same fault.
    """
    edges = [edge["gateways"] for edge in found["edges"] if edge["agent"] == "fresh"]
    lost, unconfirmed = set(lost_pools(found)), {}
    for pool in found["pools"]:
        if pool["name"] in lost or pool["state"] == PoolState.TERMINATING or pool.get("health_check") == Probe.PASSING:
            continue
        owner, family = pool["owner"], family_of(tuple(pool["prefixes"]))
        observations = (gateways[owner].get(family) or gateways[owner] for gateways in edges if owner in gateways)
        results = {
            result
            for each in observations
            if (result := each.get("new_connections")) and (each["settled"] or result != Probe.UNKNOWN)
        }
        if results and Probe.PASSING not in results:
            unconfirmed[pool["name"]] = owner
    return unconfirmed


def _is_lost(pool: Json, owner: str) -> bool:
    """Return True if no gateway serves the pool. `owner` is its gateway's health, used if `pool` gives none.

    An unhealthy gateway that is used as a last resort (condition `Makeshift`) counts as serving unless it is dead.
    """
    if pool["state"] in UNSERVED or pool["owner"] is None or _is_cut_off(pool):
        return True
    owner = pool.get("owner_judgement") or owner
    makeshift = any(condition["type"] == "Makeshift" for condition in pool["conditions"])
    return owner == Judgement.DEAD or (owner in DOWN and not makeshift)


def _is_cut_off(pool: Json) -> bool:
    return any(condition["type"] in UNSERVED_CONDITIONS for condition in pool["conditions"])


def _outlook(pools: Sequence[Json], found: Json) -> list[str]:
    """Return sentences that say whether the given pools would fail over if their current gateway failed."""
    served = [pool for pool in pools if pool["owner"] and pool["state"] not in UNSERVED]
    held = [pool["name"] for pool in served if pool["state"] == PoolState.HELD]
    manual = [pool["name"] for pool in served if any(each["type"] == MANUAL for each in pool["conditions"])]
    unprotected = {str(pool["owner"]) for pool in served if pool["standby"] is None and pool["name"] not in manual}
    ahead = f"he next failure of {few(unprotected)} is an outage"
    # An edge's local status knows only its own failover plans, not what a leader would do.
    messages = [f"Without a leader t{ahead}" if "machine" in found else f"T{ahead}"] if unprotected else []
    if not unprotected and not held and not manual and "machine" not in found:
        pairs = {(str(pool["owner"]), str(pool["standby"])) for pool in served}
        messages = (
            [f"If {owner} fails, {standby} takes over" for owner, standby in pairs] if len(pairs) == 1 else messages
        )
    if held:
        messages.append(f"No failover of {few(held)} until 'bgplb pool release'")
    if manual:
        messages.append(f"No failover of {few(manual)} except by 'bgplb pool move'")
    return messages


def unwell(evidence: Mapping[str, str]) -> list[str]:
    """Return the failing signals in `evidence` (a gateway's health signal -> state) as text, such as "bfd down"."""
    words = (f"{name.replace('_', ' ')} {word}" for name, word in evidence.items() if word not in WELL)
    return [text for text in words if not text.startswith("edge ")]


def _legacy_sync(found: Json) -> list[str]:
    """Return a message naming the gateways whose older version needs unencrypted conntrack sync, if there are any.

    This does not make the status DEGRADED, because a rolling upgrade waits for OK before it continues.
    """
    reports = filter(None, (gateway.get("conntrack_sync") for gateway in found["gateways"]))
    peers = {peer for report in reports for peer in report["unencrypted"]}
    return [f"Conntrack sync with {few(peers)} is unencrypted until the upgrade is complete"] if peers else []


def _pool_reasons(pools: Iterable[Json], found: Json) -> list[str]:
    """Return one message for each distinct pool problem, such as a missing standby, naming the affected pools.

    Conditions that the verdict explains elsewhere are omitted: manual failover, a blocked path (listed under its host),
    and a missing standby when the unready gateways are listed.
    """
    names: dict[str, list[str]] = {}
    omitted = {MANUAL, PATH_BLOCKED} | ({"NoStandby"} if _gateway_reasons(found) else set())
    for pool in pools:
        for condition in pool["conditions"]:
            if condition["type"] not in omitted or condition.get("reason") == NOT_MAPPED:
                text = f"{condition['type']}: {condition['message'] or condition['reason']}"
                names.setdefault(text, []).append(pool["name"])
        if pool["state"] == PoolState.HELD:
            names.setdefault(f"held: {pool['cause']}", []).append(pool["name"])
    return [f"{few(pools)}: {text}" for text, pools in names.items()]


def trouble(gateway: Json) -> str:
    """Return why a gateway cannot take over a pool, or "" if it can or an operator took it out of service."""
    if gateway["ready"] or gateway["drained"] or gateway["leaving"]:
        return ""
    if gateway["judgement"] == Judgement.DEAD:
        return f"dead: {', '.join(unwell(gateway['evidence']))}"
    return f"not ready: {', '.join(gateway['not_ready']) or gateway['judgement']}"


def _gateway_reasons(found: Json) -> list[str]:
    """Return a message for each in-service gateway in the status JSON that is dead or not ready to take a pool."""
    return [f"gateway {one['name']} is {why}" for one in found["gateways"] if (why := trouble(one))]


def _path_reasons(found: Json) -> list[str]:
    """Return a message for each forwarding fault of an edge or gateway, and each gateway probe that has not passed."""
    hosts = ((role, host) for role in ("edge", "gateway") for host in found[f"{role}s"])
    return [
        f"{role} {host['name']}: {text}"
        for role, host in hosts
        for text in (*(fault["detail"] for fault in host.get("faults", [])), *host.get("unproven", []))
    ]


def _egress_reasons(tenants: Json) -> list[str]:
    """List the egress policies that have no working egress path."""
    if "unconfirmed" in tenants:  # an older orchestrator reports no policy states
        groups = tenants["unconfirmed"].items()
        return [f"policy {few(group['policies'])} is {state}: {group['message']}" for state, group in groups]
    causes = {"no_way_out": "there is no NetworkGateway for it", "no_node": "no node has its network"}
    return [f"policy {few(tenants[what])} has no egress: {why}" for what, why in causes.items() if tenants.get(what)]


def _daemon_reasons(found: Json) -> list[str]:
    """List edge problems, a missing leader, and edges and orchestrators that have stopped reporting."""
    messages = [
        f"edge {edge['name']}: its agent is {edge['agent']}" for edge in found["edges"] if edge["agent"] != "fresh"
    ]
    messages += [f"edge {edge['name']}: {problem}" for edge in found["edges"] for problem in edge["problems"]]
    if found["leader"] is None and "machine" not in found:
        messages.append("no leader: edges can fail over only by their armed plans")
    orchestrators = found.get("orchestrators", [])
    return messages + [
        f"orchestrator {one['name']} is not reporting" for one in orchestrators if one["agent"] != "fresh"
    ]
