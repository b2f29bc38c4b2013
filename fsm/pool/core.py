"""The state machine driver: (record, event, instant) -> (record, effects), independent of etcd, BIRD and the kernel.

`handle` applies one event; `settle` applies all events that follow from one set of observations.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

from fsm.keys import CounterKey, HistoryKey, MachineId, MachineKey
from fsm.pool.actions import PoolDraft
from fsm.pool.effects import Write
from fsm.pool.events import Event, PoolEvent
from fsm.pool.table import DEADLINES_MS, FORMER_OWNER_EVENTS, MOVING, POOL
from fsm.records import EdgeView, HistoryEntry, PoolRecord
from fsm.text import printable
from fsm.types import Instant, PoolState

MAX_EVENTS_PER_SETTLE = 32
"""More events than this from one set of observations indicate a cycle in the transition table."""

MAX_DOUBLINGS = 5
"""Retries extend a deadline up to 32-fold: about half a minute for the first state of a move."""


@dataclass(frozen=True, slots=True)
class Step:
    """The result of applying events to a pool: its new record, the store writes and the history entries.

    `epoch_counter` is the last allocated epoch. `deleted` means that the record is deleted. `ignored` says why the
    event had no effect.
    """

    record: PoolRecord
    epoch_counter: int
    effects: tuple[Write, ...] = ()
    entries: tuple[HistoryEntry, ...] = ()
    deleted: bool = False
    ignored: str = ""


def new_record(machine: MachineId, instant: Instant, leader: str, term: int) -> PoolRecord:
    state, since_ms = POOL.initial, instant.wall_ms
    return PoolRecord(machine.name, state, type=machine.type, since_ms=since_ms, leader=leader, term=term)


def handle(record: PoolRecord, event: Event, instant: Instant, epoch_counter: int) -> Step:
    """Apply one event to a pool's state machine, and return the new record and the etcd writes as a `Step`.

    If no transition matches, nothing changes and `Step.ignored` gives the reason.
    """
    event = _sanitised(event)
    draft = PoolDraft(record.state, record, event, instant, epoch_counter)
    if not POOL.fire(draft, event.name):
        return Step(record, epoch_counter, ignored=POOL.ignore_reason(record.state, event.name))
    changed = _enter_state(draft, record)
    entry = _history_entry(record, changed, event, instant)
    effects = _counter_write(draft.epoch_counter, epoch_counter)
    if draft.deleted:
        effects.append(Write(MachineKey(*record.id), None))
    else:
        effects += [Write(MachineKey(*record.id), changed), Write(HistoryKey(*record.id, entry.seq), entry)]
    return Step(changed, draft.epoch_counter, tuple(effects), (entry,), draft.deleted)


def _counter_write(counter: int, before: int) -> list[Write]:
    return [Write(CounterKey(), counter)] if counter > before else []


def _sanitised(event: Event) -> Event:
    """Sanitise and truncate the event's cause and evidence, which may come from agents or operators, for storage."""
    cause, evidence = printable(event.cause), {key: printable(text) for key, text in event.evidence.items()}
    if cause == event.cause and evidence == event.evidence:
        return event
    return replace(event, cause=cause, evidence=evidence)


def settle(
    record: PoolRecord, next_event: Callable[[PoolRecord], Event | None], instant: Instant, epoch_counter: int
) -> Step:
    """Run a pool's state machine until `next_event` returns None or an ignored event, and return the resulting `Step`.

    The transitions are merged into one step, with one record write, one counter write and a history entry each.
    `next_event` must use the same observations on every call. Raises AssertionError if the events never end.
    """
    entries: list[HistoryEntry] = []
    counter, current = epoch_counter, record
    for _ in range(MAX_EVENTS_PER_SETTLE):
        event = next_event(current)
        if event is None:
            break
        step = handle(current, event, instant, counter)
        if step.ignored:
            break
        counter, current = step.epoch_counter, step.record
        entries += step.entries
        if step.deleted:
            return Step(current, counter, (Write(MachineKey(*record.id), None),), tuple(entries), deleted=True)
    else:
        raise AssertionError(f"{record.id}: events without end, last in state {current.state}")
    effects = _counter_write(counter, epoch_counter)
    if entries:
        effects.append(Write(MachineKey(*record.id), current))
    effects += [Write(HistoryKey(*record.id, entry.seq), entry) for entry in entries]
    return Step(current, counter, tuple(effects), tuple(entries))


def resume(record: PoolRecord, instant: Instant, leader: str, term: int) -> PoolRecord:
    """Return a pool record from an earlier leadership term with its state timeout restarted and flap damping reset.

    Timestamps of another term are meaningless even under the same leader name. The host may have rebooted, which resets
    its clock, and time without a leader must not count against a deadline.
    """
    if record.term == term:
        return record
    deadline_s = _deadline(record.state, record.retries, instant)
    # `moves_s`, the times of recent moves for flap damping, are on the previous leader's clock.
    record = replace(record, leader=leader, term=term, deadline_s=deadline_s, moves_s=(), backoff_ms=0)
    # The edges keep to a former owner's original limit, and the leader follows their reports.
    restarted = (replace(x, deadline_s=instant.now_s + x.limit_s, impaired_s=None) for x in record.finishing)
    return replace(record, finishing=tuple(restarted))


def _deadline(state: str, retries: int, instant: Instant) -> float | None:
    """Return when a pool's state times out, or None if it has no time limit.

    The timeout doubles with each retry, to back off from an edge that keeps failing.
    """
    limit_ms = DEADLINES_MS[PoolState(state)]
    factor = 2 ** min(retries, MAX_DOUBLINGS)
    return None if limit_ms is None else instant.now_s + limit_ms * factor / 1000


def _enter_state(draft: PoolDraft, before: PoolRecord) -> PoolRecord:
    """Return the pool's record after a transition, with the new state, deadline, cause and move details filled in."""
    event = draft.event
    if event.name in FORMER_OWNER_EVENTS:  # these must not extend the deadline of a move
        return draft.record.updated(seq=before.seq + 1)
    state_changed = draft.state != before.state
    same_move = not state_changed or {draft.state, before.state} <= set(MOVING)
    record, retries = draft.record, draft.record.retries if same_move else 0
    # A held pool's cause is the reason for the hold, whatever else gives it a new epoch.
    advanced = state_changed or (record.epoch != before.epoch and draft.state != PoolState.HELD)
    # `makeshift` is the stored name of the gateway that took over without being ready.
    last_move, last_resort, reason = dict(record.last_move), record.makeshift, record.move_reason
    if record.epoch != before.epoch and record.target is not None:
        last_move = {"from": before.owner or "", "to": record.target, "epoch": record.epoch, "event": event.name}
        last_move |= {"cause": event.cause, "evidence": dict(event.evidence), "started_ms": draft.instant.wall_ms}
        last_resort = record.target if event.degraded else last_resort
        reason = event.reason
    for phase, value in event.phases_ms.items():
        last_move[f"{phase}_ms"] = value
    return record.updated(
        state=draft.state,
        retries=retries,
        makeshift=last_resort,
        since_ms=draft.instant.wall_ms if state_changed else record.since_ms,
        deadline_s=_deadline(draft.state, retries, draft.instant),
        cause=event.cause if advanced else record.cause,
        evidence=dict(event.evidence) if event.evidence and advanced else record.evidence,
        last_move=last_move,
        move_reason=reason,
        edges=_edge_views(record, before, event),
        seq=before.seq + 1,
    )


def _edge_views(record: PoolRecord, before: PoolRecord, event: Event) -> Mapping[str, EdgeView]:
    """Return the pool's per-edge status after a transition, noting whether its epoch survives an edge's state loss.

    A newly allocated epoch is valid even for an edge agent that has lost its saved state.
    An epoch reserved by a failover plan is not, since it is valid only with the saved state that held the plan.
    An *incarnation* identifies one such saved state.
    """
    from_plan = event.name == PoolEvent.PLAN_EXECUTED or record.epoch in {plan.epoch for plan in before.plan}
    if record.epoch == before.epoch or from_plan:
        return record.edges
    renewed_edges = event.targets if event.name == PoolEvent.EDGE_RENEWED else ()
    views = {**{name: EdgeView() for name in renewed_edges}, **record.edges}
    return {name: replace(view, any_incarnation=True) for name, view in views.items()}


def _history_entry(before: PoolRecord, after: PoolRecord, event: Event, instant: Instant) -> HistoryEntry:
    return HistoryEntry(
        seq=after.seq,
        from_state=before.state,
        to_state=after.state,
        event=event.name,
        cause=event.cause,
        evidence=dict(event.evidence),
        epoch=after.epoch,
        owner=after.owner,
        target=after.target,
        at_ms=instant.wall_ms,
        phases_ms=dict(event.phases_ms),
        move_reason=event.reason,
    )
