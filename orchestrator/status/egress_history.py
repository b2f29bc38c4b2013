"""Builds an egress policy's full history from `fsm dump` JSON, by merging its transitions with its pool's failovers."""

from collections.abc import Iterable, Iterator, Mapping
from itertools import zip_longest
from typing import Any

from fsm.policy.table import CONFIRMED, FAILOVER_EVENTS, PolicyState, following
from fsm.types import PoolState
from orchestrator.status.history import reason

Json = dict[str, Any]


def merged(policy: Json, machines: Iterable[Mapping[str, Any]]) -> list[Json]:
    """Return an egress policy's own transitions merged with those implied by its pool's failovers, oldest first.

    `policy` and `machines` (the pools) are from `fsm dump`. The implied transitions have no `seq`, and go back only as
    far as the pool's history does.
    """
    pools = {machine["name"]: machine["history"] for machine in machines}
    own, found = policy["history"], []
    for entry, successor in zip_longest(own, own[1:]):
        found.append(entry)
        if entry["to"] in CONFIRMED:
            last = successor["previous_pool_seq"] if successor else float("inf")
            steps = (step for step in pools.get(entry["pool"], ()) if entry["pool_seq"] < step["seq"] <= last)
            found += _replayed(entry, steps)
    return list(_with_outages(found, policy))


def _with_outages(entries: list[Json], policy: Json) -> Iterator[Json]:
    """Yield an egress policy's transitions, filling in the missing ones between its healthy and stranded states.

    They are missing when the policy's pool had an outage but did not move. The pool's history does not record such
    outages, so the added transitions have no timestamp.
    """
    for entry, successor in zip_longest(entries, entries[1:]):
        yield entry
        state = successor["from"] if successor else policy["state"]
        if {entry["to"], state} == {PolicyState.ACTIVE_HEALTHY, PolicyState.STRANDED}:
            past = f"an outage of the pool {'began' if state == PolicyState.STRANDED else 'ended'}"
            step = {"from": entry["to"], "to": state, "event": str(FAILOVER_EVENTS[state])}
            yield entry | step | {"seq": None, "at": None, "cause": past if successor else policy["message"]}


def _replayed(start: Json, steps: Iterable[Json]) -> Iterator[Json]:
    state = start["to"]
    for step in steps:
        before = state if step["from"] == PoolState.HELD else following(step["from"])
        state = before if step["to"] == PoolState.HELD else following(step["to"])
        if state != before:
            yield start | {
                "seq": None,
                "from": str(before),
                "to": str(state),
                "event": str(FAILOVER_EVENTS[state]),
                "cause": f"{step['owner'] or 'no owner'}: {reason(step['cause'], step['evidence'])}",
                "at": step["at"],
                "pool_seq": step["seq"],
                "previous_pool_seq": step["seq"] - 1,
            }
