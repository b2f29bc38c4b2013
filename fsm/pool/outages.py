"""Records the periods in which a pool is not served, by the rule in `fsm.health.served`.

They are no transitions of the state machine, and no decision depends on them. A failover that completes in time adds no
write: the edge measures it better than the leader could, and that measurement is added to the pool's totals.
"""

from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import NamedTuple

from fsm.health.availability import is_observed
from fsm.health.causes import SHARED_FAULT, owner_failure
from fsm.health.served import availability_of, doubt_about
from fsm.health.uptime import DRIFT_MS, add_period, overlap_ms
from fsm.keys import HistoryKey
from fsm.pool.backend_history import is_down
from fsm.pool.effects import Write
from fsm.pool.table import MOVING
from fsm.pool.view import PoolView
from fsm.records import PoolRecord
from fsm.records.outages import MAX_OUTAGES, OUTAGE_TYPE, Outage, Uptime
from fsm.text import printable
from fsm.types import (
    NOT_MAPPED,
    NOT_OBSERVED,
    RESTORED,
    SERVER_DOWN,
    SERVICE_DOWN,
    UNSERVED_CONDITIONS,
    Instant,
    PoolState,
    Probe,
)

MAX_CAUSE_LENGTH = 160
SETTLE_MS = 3000
"""Reports about one event arrive within this time of each other."""
MAX_DETECTION_MS = 30_000
"""A service's outage begins with its first missed check, unless it has been unstable for longer than this."""
_RESTARTS = {SERVER_DOWN: "the server restarted", RESTORED: "the server was restored from a backup"}


class Coverage(NamedTuple):
    """How the leader has watched the site. `live` is False while its reports may predate a start or stall.

    `restart` is the last of the `gaps` after which all tunnels had to be set up again.
    """

    live: bool = True
    gaps: Sequence[Outage] = ()
    restart: Outage | None = None
    stopped: Collection[str] = ()
    """The gateways that were shut down cleanly."""


def track_outages(
    before: PoolRecord | None, record: PoolRecord, view: PoolView, instant: Instant, coverage: Coverage
) -> tuple[PoolRecord, list[Write]]:
    """Return `record`, whose conditions must be current, with its `uptime` updated; and the write of a finished outage.

    `before` is the stored record. A new pool is tracked from the moment at which it is first served.
    """
    if before is None or record.type != "pool":
        return record, []
    uptime, restart = record.uptime, coverage.restart
    if uptime is None:
        if before.term != record.term and before.owner:  # it was stored without totals
            uptime = Uptime(instant.wall_ms, resumed_ms=_resumed_ms(restart, before))
        elif availability_of(record).served:
            uptime = Uptime(instant.wall_ms, resumed_ms=restart.end_ms if restart else 0)
        else:
            return record, []
    if before.term != record.term:  # a later outage may have gone unrecorded
        uptime = replace(uptime, last_ms=0)
    if record.last_move is not before.last_move:
        uptime = _with_failover(uptime, before, record, instant.wall_ms)
    if coverage.live:
        uptime = _on_corrected_clock(uptime, record, instant, coverage.gaps)
    writes: list[Write] = []
    if record.state == PoolState.TERMINATING:
        uptime, writes = _finish(uptime, record, instant, coverage.gaps)
    elif coverage.live and (record.state not in MOVING or record.retries):
        uptime, writes = _observe(uptime, record, view, instant, coverage)
    return (record if uptime is record.uptime else record.updated(uptime=uptime)), writes


def _resumed_ms(restart: Outage | None, stored: PoolRecord) -> int:
    """Return `Uptime.resumed_ms` for a record without totals. Only one from a backup still waits for its gateway."""
    return restart.end_ms if restart and (restart.code != RESTORED or stored.since_ms > restart.end_ms) else 0


def _observe(
    uptime: Uptime, record: PoolRecord, view: PoolView, instant: Instant, coverage: Coverage
) -> tuple[Uptime, list[Write]]:
    """Begin, continue or finish the current outage."""
    owner, restart, current = view.gateways.get(record.owner or ""), coverage.restart, uptime.current
    found = _fault(record, view, coverage.stopped, instant.wall_ms)
    if found and found.code == SERVICE_DOWN and 0 < instant.wall_ms - uptime.doubted_ms <= MAX_DETECTION_MS:
        found = replace(found, start_ms=uptime.doubted_ms)
    doubted = found is None and owner is not None and owner.service == Probe.DOUBTFUL and not is_down(record)
    if doubted != bool(uptime.doubted_ms):
        uptime = replace(uptime, doubted_ms=instant.wall_ms if doubted else 0)
    if restart is not None and uptime.resumed_ms != restart.end_ms:
        if owner is not None and owner.reachable and (found is None or found.code in UNSERVED_CONDITIONS):
            uptime = replace(uptime, resumed_ms=restart.end_ms)
        else:
            cause = f"{_RESTARTS[restart.code]}; waiting for its tunnels"
            found = Outage(restart.code, cause, instant.wall_ms if current else max(restart.end_ms, uptime.since_ms))
    if found is None and current is None:
        return uptime, []
    if found is not None and current is not None and _continues(current, found):
        widens = found.code == SHARED_FAULT != current.code and _lasted_ms(uptime, record, instant) < SETTLE_MS
        return (replace(uptime, current=replace(found, start_ms=current.start_ms)) if widens else uptime), []
    uptime, writes = _finish(uptime, record, instant, coverage.gaps)
    if found is not None:
        started_s = instant.now_s - max(instant.wall_ms - found.start_ms, 0) / 1000
        uptime = replace(uptime, current=found, started_s=started_s, term=record.term)
    return uptime, writes


def _continues(current: Outage, found: Outage) -> bool:
    """Whether both are one outage, which keeps its first cause. A fault that outlasts a restart is another."""
    return current.observed == found.observed and (current.code not in _RESTARTS or found.code in _RESTARTS)


def _fault(record: PoolRecord, view: PoolView, stopped: Collection[str], now_ms: int) -> Outage | None:
    """Return an outage that starts now, or None if the pool is known to be served."""
    answer, owner = availability_of(record), view.gateways.get(record.owner or "")
    if answer.served:
        if owner is None:
            return None
        if not is_observed(owner):
            return Outage(NOT_OBSERVED, f"neither an edge nor {owner.name} reports", now_ms, observed=False)
        if not owner.heartbeat_fresh and all(each.service == Probe.UNKNOWN for each in view.gateways.values()):
            return Outage(NOT_OBSERVED, "no gateway reports on the health check", now_ms, observed=False)
        doubt = doubt_about(record, owner_confirmed=True)
        return Outage(NOT_OBSERVED, printable(doubt, MAX_CAUSE_LENGTH), now_ms, observed=False) if doubt else None
    if answer.reason in UNSERVED_CONDITIONS or owner is None:
        unmapped = any(each.reason == NOT_MAPPED for each in record.conditions)
        code, cause = NOT_MAPPED if unmapped else answer.reason, answer.message
    else:
        code, cause = owner_failure(owner.name, view.gateways, stopped)
    return Outage(code, printable(cause, MAX_CAUSE_LENGTH), now_ms)


def _lasted_ms(uptime: Uptime, record: PoolRecord, instant: Instant) -> int:
    """Return the current outage's age: by the monotonic clock, unless it began under another leader."""
    if uptime.current is None or uptime.term == record.term:
        return round((instant.now_s - uptime.started_s) * 1000)
    return max(instant.wall_ms - uptime.current.start_ms, 0)


def _on_corrected_clock(uptime: Uptime, record: PoolRecord, instant: Instant, gaps: Sequence[Outage]) -> Uptime:
    """Move the current outage's start along with a step of the wall clock that no gap accounts for."""
    if (current := uptime.current) is None:
        return uptime
    start_ms = instant.wall_ms - _lasted_ms(uptime, record, instant)
    if -DRIFT_MS < start_ms - current.start_ms < DRIFT_MS + overlap_ms(gaps, current.start_ms, instant.wall_ms):
        return uptime
    return replace(uptime, current=replace(current, start_ms=start_ms))


def _finish(uptime: Uptime, record: PoolRecord, instant: Instant, gaps: Sequence[Outage]) -> tuple[Uptime, list[Write]]:
    if uptime.current is None:
        return uptime, []
    ms, now_ms = _lasted_ms(uptime, record, instant), instant.wall_ms
    outage = replace(uptime.current, end_ms=max(now_ms, uptime.current.start_ms), duration_ms=ms)
    uptime = replace(uptime, current=None, started_s=0.0, term=0)
    if outage.code in (NOT_OBSERVED, NOT_MAPPED) and ms < SETTLE_MS:
        return uptime, []  # a report was under way
    # A forward step of the wall clock is a gap, so it is subtracted again.
    span_ms = max(ms, now_ms - outage.start_ms)
    if outage.observed:
        down_ms = add_period(uptime.down_ms, now_ms, span_ms, gaps)
        preceding_ms = sum(gap.duration_ms for gap in gaps if gap.observed and gap.end_ms == outage.start_ms)
        uptime = replace(uptime, down_ms=down_ms, last_ms=ms + preceding_ms, last_end_ms=now_ms)
    else:
        uptime = replace(uptime, unobserved_ms=add_period(uptime.unobserved_ms, now_ms, span_ms, gaps))
    key = HistoryKey(OUTAGE_TYPE, record.name, uptime.count % MAX_OUTAGES)
    return replace(uptime, count=uptime.count + 1), [Write(key, outage)]


def _with_failover(uptime: Uptime, before: PoolRecord, record: PoolRecord, now_ms: int) -> Uptime:
    """Add what an edge has newly measured for the last move, unless a recorded outage covers that time."""
    same_move = before.last_move.get("epoch") == record.last_move.get("epoch")
    measured_ms = _move_ms(record, "outage_estimate_ms")
    if uptime.last_end_ms <= now_ms:
        measured_ms = min(measured_ms, _move_ms(record, "started_ms") - uptime.last_end_ms)
    added_ms = measured_ms - (_move_ms(before, "outage_estimate_ms") if same_move else 0)
    if added_ms <= 0 or uptime.current is not None:
        return uptime
    return replace(uptime, down_ms=add_period(uptime.down_ms, now_ms, added_ms))


def _move_ms(record: PoolRecord, name: str) -> int:
    value = record.last_move.get(name)
    return round(value) if isinstance(value, int | float) else 0
