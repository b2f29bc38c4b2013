"""The queue in which hosts take turns at `bgplb upgrade`, and what a turn needs to know about the site. Pure.

Each host keeps a leased ticket in etcd, and the oldest ticket has the turn. An agent's login cannot read other hosts'
keys, so the leader answers its ticket. A host that fails after a restart leaves an `Unfinished` in its ticket's place.
"""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from hashlib import sha256
from typing import Annotated

import msgspec

from dataplane import nesting
from fsm.problems import is_standing
from fsm.records import StandbyAnswer
from fsm.shards import pool_name
from fsm.text import name_list, printable
from fsm.types import FLOWS_UNPROTECTED, ON_BACKUP, SETTLED, Health, PoolState
from orchestrator.migrations.releases import release_of
from orchestrator.status.document import ProblemStatus, ReasonCode, Status
from orchestrator.status.host_reasons import has_condition
from orchestrator.status.optional import pools_off, without_pools_off
from orchestrator.status.reasons import subject_of
from orchestrator.status.shards import by_shard
from orchestrator.status.verdict import is_live, unconfirmed_pools, unserved_pools
from orchestrator.store.port import KeyValue
from orchestrator.store.schema.keys import Keys

_AT_REST = {*SETTLED, PoolState.PENDING, PoolState.STRANDED, PoolState.TERMINATING}


@dataclass(frozen=True, slots=True)
class SiteState:
    """A site is no worse than before while it has no new `faults`. They are digests, because agents get them too."""

    faults: frozenset[str] = frozenset()
    needed: str = ""
    """Why an interruption of the asking gateway would stop traffic that the site is set up to keep."""
    off: frozenset[str] = frozenset()
    """The optional pools whose service is off, likewise. A restart must not add to them."""
    unprotected: bool = False
    """Handing the asking gateway's pools over would break connections that they are set up to keep."""
    in_use: bool = False
    """Connections would be lost if the asking gateway seemed dead: it has remaining ones, or a pool would fail over."""


def site_state(status: Status, role: str, name: str) -> SiteState | None:
    """Return None unless the status shows the present, a leader acts on it, and no pool is moving."""
    verdict, off = status["verdict"], _digests(pools_off(status) if status.get("pools") else ())
    in_use = role == "node" and _is_in_use(status, name)
    if verdict["word"] == "OK" and "problems" not in verdict:
        return SiteState(off=off, in_use=in_use)
    if not status.get("leader") or not is_live(status) or any(x["state"] not in _AT_REST for x in status["pools"]):
        return None
    needed = _gateway_needed(status, name) if role == "node" else ""
    movable = (x for x in by_shard(status["pools"]) if role == "node" and x["owner"] == name and x["standby"])
    unprotected = any(has_condition(pool, FLOWS_UNPROTECTED) for pool in movable)
    return SiteState(_digests(_faults(status, name)), needed, off, unprotected, in_use)


def _is_in_use(status: Status, gateway: str) -> bool:
    return any(
        (pool["owner"] == gateway and pool["standby"] and pool["state"] != PoolState.HELD)
        or any(each["gateway"] == gateway for each in pool.get("former_owners", ()))
        for pool in by_shard(status.get("pools", ()))
    )


def _digests(texts: Iterable[str]) -> frozenset[str]:
    return frozenset(sha256(each.encode()).hexdigest()[:8] for each in texts)


def _lasting_part(id_: str) -> str:
    """What follows the host in the ID of a fault or warning depends on the daemon's release and the pools' owners."""
    parts = id_.split("/")
    return id_ if parts[0] in (ReasonCode.PROBLEM, ReasonCode.EDGE_PROBLEM) else "/".join(parts[:2])


def _is_standing(problem: ProblemStatus) -> bool:
    return any(is_standing(id_.partition("/")[0]) for id_ in problem["ids"])


def _faults(status: Status, name: str) -> set[str]:
    urgent = [each for each in status["verdict"].get("problems", ()) if each["urgent"] and not _is_standing(each)]
    problems = (each for each in urgent if "acknowledged_until" not in each)
    known = {subject_of(id_) for each in urgent if "acknowledged_until" in each for id_ in each["ids"]}
    required = without_pools_off(status)
    lost = set(map(pool_name, (*unserved_pools(required), *unconfirmed_pools(required))))
    hosts = (*status["gateways"], *status["edges"])
    excused = {each["group"] for each in status["gateways"] if each["name"] in known}
    alone = {x["name"] for x in required["pools"] if has_condition(x, "NoStandby") and x["group"] not in excused}
    ids = (id_ for each in problems for id_ in (*each["ids"], *each["consequences"]))
    return {
        *(_lasting_part(id_) for id_ in ids if not id_.startswith(f"{ON_BACKUP}/")),  # the result of a handover
        *(f"unserved {pool}" for pool in lost - known),
        *(f"no standby {pool}" for pool in alone - known),  # beside a failed gateway, this is no reason of its own
        *(f"silent {name}" for host in hosts if host["name"] == name and host["agent"] != "fresh"),
        *(f"dead {name}" for each in status["gateways"] if (each["name"], each["judgement"]) == (name, Health.DEAD)),
    }


def _gateway_needed(status: Status, name: str) -> str:
    unserved = set(unserved_pools(status))
    served = [pool for pool in by_shard(status["pools"]) if pool["name"] not in unserved]
    split = (pool for pool in served if pool["owner"] != name and has_condition(pool, "EdgesSplit"))
    if any(route["owner"] == name for pool in split for route in pool["edges"].values()):
        return "an edge reaches a pool only through this gateway"
    pools = [pool for pool in served if pool["owner"] == name]
    if any(pool["state"] == PoolState.HELD for pool in pools):
        return "a pool of this gateway is held"
    return "no standby can take this gateway's pools" * any(has_condition(pool, "NoStandby") for pool in pools)


ORDER = ("orchestrator", "edge", "node")
ANSWER_NAME, BUSY = "upgrade", "is being upgraded"
MAX_UNFINISHED = 4


@dataclass(frozen=True, slots=True)
class Unfinished:
    """The faults from before a failed upgrade. Until `until_ms`, no host takes its damage for an old fault."""

    until_ms: int
    faults: Annotated[frozenset[Annotated[str, msgspec.Meta(max_length=8)]], msgspec.Meta(max_length=5000)]
    host: str = ""


@dataclass(frozen=True, slots=True)
class Answer(StandbyAnswer):
    """`query` is the ticket's revision, and `missing` what its host waits for."""

    yields: bool = False
    """Whether the host must leave the queue, to let others go first."""
    site: SiteState | None = None
    """If given, it is the host's turn, and it judges this instead of `missing`."""
    is_queued: bool = False
    unfinished: tuple[Unfinished, ...] = ()


def ticket_key(keys: Keys, role: str, name: str) -> str:
    """A key that the daemon's login may write. Its value is the host's new version, or empty once it has begun."""
    return f"{keys.specs_prefix}upgrade-{name}" if role == ORDER[0] else f"{keys.observed_prefix(role, name)}upgrade"


def answer_key(keys: Keys, role: str, name: str) -> str:
    return keys.desired(role, name, "standby", ANSWER_NAME)


def holder(keys: Keys, key: str) -> tuple[str, str] | None:
    """Return the role and the name in a ticket's key, or None for any other key."""
    match key.removeprefix(keys.prefix).split("/") if "/upgrade" in key else []:
        case ["spec", name] if name.startswith("upgrade-"):
            return ORDER[0], name.removeprefix("upgrade-")
        case ["observed", "edge" | "node" as role, name, "upgrade"] if name:
            return role, name
    return None


def answer(keys: Keys, ticket: KeyValue, stored: Iterable[KeyValue], status: Status) -> Answer:
    """Decide whether a ticket's host may restart a service now. `stored` includes all other tickets."""
    (role, name), query = holder(keys, ticket.key) or ("", ""), str(ticket.mod_revision)
    stored = list(stored)
    queue = {each.create_revision: found[1] for each in stored if each.lease and (found := holder(keys, each.key))}
    if ticket.value and (first := _predecessors(role, name, ticket.value, queue.values(), status)):
        return Answer(query, f"{name_list(sorted(first))} must be upgraded first", yields=True)
    if queue and min(queue) < ticket.create_revision:
        return Answer(query, f"{printable(queue[min(queue)])} {BUSY}", is_queued=True)
    left = (read_unfinished(each, found[1]) for each in stored if (found := holder(keys, each.key)))
    latest = sorted(filter(None, left), key=lambda each: -each.until_ms)[:MAX_UNFINISHED]
    result = Answer(query, site=site_state(status, role, name), unfinished=tuple(latest))
    if (verdict := status["verdict"])["word"] != "OK":
        detail = verdict["text"] if role == ORDER[0] else "'bgplb status' on a server says why"
        return replace(result, missing=f"the site is {verdict['word']}: {detail}")
    return result if result.site else replace(result, missing="a pool is moving")


def read_unfinished(ticket: KeyValue | None, host: str) -> Unfinished | None:
    with suppress(msgspec.DecodeError):
        if ticket and not ticket.lease:
            return replace(nesting.decode(ticket.value, Unfinished), host=printable(host))
    return None


def _predecessors(role: str, name: str, version: bytes, waiting: Iterable[str], status: Status) -> set[str]:
    """Those of earlier roles that are not upgraded yet. A waiting standby precedes an owner too, which saves a move."""
    release, earlier = release_of(version[:40].decode(errors="replace")), ORDER[: ORDER.index(role)]
    older = {x["name"] for x in status.get("agents", ()) if x["role"] in earlier and release_of(x["version"]) < release}
    owners = {each["name"] for each in status["gateways"] if each["carries"]}
    standbys = {each["name"] for each in status["gateways"]}.intersection(waiting) - owners
    return older or (standbys if role == "node" and name in owners else set())
