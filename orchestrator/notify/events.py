"""The event that describes a settled change, and its text. The fields of `Event` are the webhook's interface."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import compress
from typing import Any

import msgspec

from fsm.problems import REASONS, Level
from fsm.shards import machine_name, pool_name
from fsm.text import name_list, printable
from orchestrator.notify.changes import Observation, Snapshot
from orchestrator.notify.problem_tracker import Item
from orchestrator.process.clock import iso
from orchestrator.status.document import MoveStatus, Status
from orchestrator.status.history import format_reason
from orchestrator.status.labels import full_names, labels_of, short_names, title_of
from orchestrator.status.optional import pools_off
from orchestrator.status.servers import WORKING, in_state, with_server_reasons
from orchestrator.status.shards import by_shard, with_shards
from orchestrator.status.units import count, duration

MAX_REASONS, MAX_MOVES_SHOWN, MAX_TITLE = 8, 5, 150
STORE_DOWN_CAUSE = REASONS["StoreStale"].text
STORE_DOWN_MESSAGE = f"{STORE_DOWN_CAUSE}; traffic may still flow, and the edges can fail over by their armed plans"
FLAPPING_MESSAGE = "The status keeps changing. A recovery or another move is reported only after it has lasted {}."
_TYPES = {str(Level.OK): "success", str(Level.OUTAGE): "failure"}


@dataclass(frozen=True, slots=True)
class Move:
    """Pools that went from one gateway to another. `cause` is that of the first pool."""

    previous_owner: str
    owner: str
    cause: str
    pools: tuple[str, ...]
    shards: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    """Which shards of the active-active `pools` moved."""

    @property
    def subjects(self) -> list[str]:
        return with_shards(self.pools, self.shards or ())

    def of(self, subjects: Sequence[str]) -> Move:
        """Return the same move of these pools and shards."""
        return replace(self, pools=_pools(subjects), shards=_shards(subjects) or msgspec.UNSET)


@dataclass(frozen=True, slots=True)
class Event:
    """`kind` is "change", "problem" if only problems began or ended, "reminder" or "test". Retries keep the `id`."""

    id: str
    kind: str
    time: str
    orchestrator: str
    verdict: str
    previous_verdict: str
    summary: str
    reasons: tuple[str, ...] = ()
    moves: tuple[Move, ...] = ()
    unserved_pools: tuple[str, ...] = ()
    failed_gateways: tuple[str, ...] = ()
    recovered_pools: tuple[str, ...] = ()
    recovered_gateways: tuple[str, ...] = ()
    hold_down_s: int = 0
    schema: int = 1
    cause: str = ""
    consequences: tuple[str, ...] = ()
    """Those of `reasons` that follow from the nearest other one before them."""
    labels: Mapping[str, str] = field(default_factory=dict)
    """The labels of the pools that the event names."""
    outage_ms: int | None = None
    """The longest outage of the `recovered_pools`, if the leader has recorded one."""
    unserved_shards: tuple[str, ...] = ()
    """The unserved shards of those `unserved_pools` that are partly served."""
    failed_servers: tuple[str, ...] = ()
    recovered_servers: tuple[str, ...] = ()
    begun: tuple[Item, ...] = ()
    ended: tuple[Item, ...] = ()
    lasting: tuple[Item, ...] = ()
    cause_is_known: bool = False
    """Whether an earlier message announced the `cause`."""


def _pools(subjects: Iterable[str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(map(pool_name, subjects)))


def _shards(subjects: Iterable[str]) -> tuple[str, ...]:
    return tuple(name for name in subjects if name != pool_name(name))


def change_event(observation: Observation, before: Snapshot, id_: str, orchestrator: str, hold_down_s: float) -> Event:
    """Return the event for the change from `before` to `observation`."""
    now, verdict = observation.snapshot, observation.status["verdict"]
    store_silent = now.store_down and not _is_refused(observation.status)
    servers = with_server_reasons(observation.status, ())
    reasons = [*(each.text for each in servers), STORE_DOWN_MESSAGE] if store_silent else verdict["reasons"]
    more = [f"and {len(reasons) - MAX_REASONS} more: 'bgplb status -o wide'"] * (len(reasons) > MAX_REASONS)
    machines = {machine_name(each["name"]): each for each in by_shard(observation.status["pools"])}
    groups: dict[tuple[str, str], list[str]] = {}
    for pool, owners in sorted(now.moves_since(before).items()):
        groups.setdefault(owners, []).append(machines[pool]["name"])
    last_moves = {pool["name"]: pool["last_move"] or {} for pool in machines.values()}
    ready = [gateway["name"] for gateway in observation.status["gateways"] if gateway["ready"]]
    no_longer_failed = set(before.failed_gateways).difference(now.failed_gateways)
    incidents = () if store_silent else verdict.get("incidents", ())
    follows = [each for incident in incidents for each in (False, *[True] * len(incident["consequences"]))]
    named = set(_pools({*now.unserved, *before.unserved}.union(*groups.values())))
    recovered = set(_pools(before.unserved)).difference(_pools(now.unserved), pools_off(observation.status))
    recovered &= now.owners.keys()
    recorded = machines.values() if observation.status.get("leader") else ()
    ended = {name for name in before.unserved if pool_name(name) in recovered}
    outages_ms = [x.get("last_outage_ms", 0) for x in recorded if ended & {x["name"], pool_name(x["name"])}]
    return Event(
        id=id_,
        kind="change",
        time=iso(observation.at_ms) or "",
        orchestrator=orchestrator,
        verdict=now.verdict,
        previous_verdict=before.verdict,
        summary=printable(verdict["text"]),
        reasons=(*map(printable, reasons[:MAX_REASONS]), *more),
        moves=tuple(Move(*owners, _cause(last_moves[pools[0]]), ()).of(pools) for owners, pools in groups.items()),
        unserved_pools=_pools(now.unserved),
        unserved_shards=_shards(now.unserved),
        failed_gateways=now.failed_gateways,
        recovered_pools=tuple(sorted(recovered)),
        recovered_gateways=tuple(name for name in ready if name in no_longer_failed),
        hold_down_s=round(hold_down_s),
        cause=STORE_DOWN_CAUSE if store_silent else printable(verdict.get("cause", "")),
        consequences=tuple(map(printable, compress(reasons[:MAX_REASONS], follows))),
        labels={pool: label for pool, label in labels_of(observation.status).items() if pool in named},
        outage_ms=max(outages_ms, default=0) or None,
        failed_servers=now.failed_servers,
        recovered_servers=tuple(x for x in in_state(observation.status, *WORKING) if x in before.failed_servers),
    )


def _is_refused(status: Status) -> bool:
    """Whether all members of etcd answer, but with an error."""
    return bool(status["store"].get("refusal")) and not ("etcd" in status and status["etcd"]["silent"])


def _cause(last_move: MoveStatus) -> str:
    return printable(format_reason(last_move.get("cause", "cause unknown"), last_move.get("evidence", {})))


def build_test_event(id_: str, orchestrator: str, now_ms: int) -> Event:
    """Return the event that `bgplb notify test` sends."""
    return Event(id_, "test", iso(now_ms) or "", orchestrator, "", "", "This receiver works.")


def message(event: Event) -> dict[str, Any]:
    """Return what a receiver gets: a one-line `title`, a plain-text `message`, Apprise's `type`, and the `event`."""
    moves = [
        f"{full_names(move.subjects, event.labels)} moved from {move.previous_owner} to {move.owner}: {move.cause}"
        for move in event.moves
    ]
    if len(moves) > MAX_MOVES_SHOWN:
        moves[MAX_MOVES_SHOWN:] = [f"and {len(moves) - MAX_MOVES_SHOWN} more moves: 'bgplb history'"]
    reasons = (f"  - {text}" if text in event.consequences else text for text in event.reasons)
    facts, problems = [*reasons, *moves, *_recoveries(event)], _problem_lines(event)
    lines = [*(facts + problems if event.kind == "change" else problems + facts), event.summary]
    if event.hold_down_s:
        lines.append(FLAPPING_MESSAGE.format(duration(event.hold_down_s * 1000)))
    was = f", was {event.previous_verdict}" if event.previous_verdict != event.verdict else ""
    lines.append(f"{event.time[:19].replace('T', ' ')} UTC on {event.orchestrator}{was}")
    return {
        "title": printable(f"bgplb {event.verdict or 'test'}: {_headline(event)}", MAX_TITLE),
        "message": "\n".join(printable(line, 1000) for line in lines),
        "type": _type(event),
        "event": msgspec.to_builtins(event),
    }


def _type(event: Event) -> str:
    if event.kind == "test":
        return "info"
    has_notes = event.verdict == Level.OK and (event.begun or event.lasting)
    return "warning" if has_notes else _TYPES.get(event.verdict, "warning")


def _problem_lines(event: Event) -> list[str]:
    lines = [f"new: {each.text}; fix: {each.fix}" for each in event.begun]
    lines += [f"ended: {each.text}" for each in event.ended]
    lines += [f"since {each.since[:10]}: {each.text}; fix: {each.fix}" for each in event.lasting]
    if len(lines) > MAX_REASONS:
        lines[MAX_REASONS:] = [f"and {len(lines) - MAX_REASONS} more: 'bgplb problem list'"]
    return lines + ["'bgplb problem ack' stops the reminders."] * bool(event.lasting)


def _recoveries(event: Event) -> list[str]:
    pools = tuple({event.labels.get(pool, pool) for pool in event.recovered_pools})
    after = f" after {'up to ' * (len(pools) > 1)}{duration(event.outage_ms)}" if event.outage_ms else ""
    kinds = {f"served again{after}": pools, "ready again": event.recovered_gateways, "back": event.recovered_servers}
    return [f"{name_list(names)} {'is' if len(names) == 1 else 'are'} {what}" for what, names in kinds.items() if names]


def _headline(event: Event) -> str:
    """Return the cause, and what it did to the pools. If neither is news, return the problem that is."""
    for prefix, items in (("", event.begun), ("ended: ", event.ended), ("reminder: ", event.lasting)):
        if items and event.kind != "change":
            return prefix + items[0].text + f", and {len(items) - 1} more" * (len(items) > 1)
    cause, effect = event.cause, _effect(event)
    news = [each.text for each in event.begun if each.urgent] or _recoveries(event) * (not effect)
    if cause and event.cause_is_known and news:
        cause = f"{news[0]}; still: {cause}"
    headline = "; ".join(filter(None, (cause, effect)))
    return headline or next(iter([*event.reasons, *_recoveries(event), event.summary]))


def _effect(event: Event) -> str:
    if event.unserved_pools:
        return f"nobody serves {short_names(with_shards(event.unserved_pools, event.unserved_shards), event.labels)}"
    if event.failed_servers and event.recovered_pools:  # the cause is old news
        return _recoveries(event)[0]
    if not event.moves:
        return ""
    pools = [pool for move in event.moves for pool in move.subjects]
    names = {title_of(pool, event.labels) for pool in pools}
    subject = (
        names.pop() if len(names) == 1 else count(len(pools), "shard" if _shards(pools) == tuple(pools) else "pool")
    )
    return f"{subject} moved to {name_list({move.owner for move in event.moves})}"


def combined_message(waiting: Sequence[Event]) -> dict[str, Any]:
    """Return the message of the last event, with a line for each earlier one and the latest move of each pool.

    The events that wait for a recipient become one message, so that no old one delays or follows the newest.
    """
    *older, newest = waiting
    combined = message(newest)
    if not older:
        return combined
    missed = [message(event) for event in older]
    lines = [f"{each['event']['time'][:19].replace('T', ' ')} UTC {each['title']}" for each in missed]
    kind = "change" if any(event.kind == "change" for event in older) else newest.kind
    event = message(replace(newest, kind=kind, moves=_latest_moves(waiting)))["event"]
    return combined | {
        "message": "\n".join([combined["message"], "", "Earlier messages that could not be delivered:", *lines]),
        "event": event | {"missed": [each["event"] for each in missed]},
    }


def _latest_moves(events: Sequence[Event]) -> tuple[Move, ...]:
    moves = [move for event in events for move in event.moves]
    latest = {pool: index for index, move in enumerate(moves) for pool in move.subjects}
    kept = (move.of([p for p in move.subjects if latest[p] == index]) for index, move in enumerate(moves))
    return tuple(move for move in kept if move.pools)
