"""Damping: arithmetic of the back-off, what waits for it, and what does not."""

from dataclasses import replace

import pytest

from fsm.health.local_traffic import MAX_ENDPOINT_BACKOFF_MS
from fsm.health.served import availability_of
from fsm.pool.core import handle, resume
from fsm.pool.evaluate import is_damped, next_event
from fsm.pool.events import Event, MoveReason, PoolEvent
from fsm.records import PoolRecord
from fsm.types import DAMPING_MAX_MS, Instant, PoolState
from tests.support.fsm.world import ModelWorld, settled

S, E = PoolState, PoolEvent


def moved(times_s: list[float]) -> PoolRecord:
    """A pool for which a move was requested at each of these times."""
    record = PoolRecord("web", S.ACTIVE_HEALTHY, owner="gw-a", epoch=1)
    for time_s in times_s:
        at = replace(record, state=S.ACTIVE_HEALTHY, target=None)
        record = handle(at, Event(E.OWNER_UNFIT, "c", target="gw-b"), Instant(time_s, 0), record.epoch).record
    return record


@pytest.mark.parametrize(
    ("times_s", "backoff_ms"),
    [
        ([100], 0),
        ([100, 110], 0),
        ([100, 110, 120], 1000),
        ([100, 110, 120, 130], 2000),
        ([100, 110, 120, 130, 140], 4000),
        ([100, 131, 162], 0),
        ([100, 110, 120, 200], 0),
        ([100, 110, 120, 175], 2000),
        ([100 + n for n in range(12)], DAMPING_MAX_MS),
        ([100 + n for n in range(40)], DAMPING_MAX_MS),
        ([*range(100, 112), 111 + 599], DAMPING_MAX_MS),
        ([*range(100, 112), 111 + 601], 0),
    ],
)
def test_backoff_follows_the_number_of_recent_moves(times_s: list[float], backoff_ms: int) -> None:
    assert moved(times_s).backoff_ms == backoff_ms


@pytest.mark.parametrize(
    ("cause", "reason", "backoff_ms"),
    [
        ("any wording", MoveReason.ENDPOINTS, MAX_ENDPOINT_BACKOFF_MS),
        ("following the endpoints of shop", MoveReason.OTHER, 64_000),
    ],
)
def test_move_backoff_depends_on_the_reason_code_and_not_on_the_message(cause, reason, backoff_ms) -> None:
    record = replace(moved([100]), state=S.ACTIVE_HEALTHY, target=None, backoff_ms=32_000)
    after = handle(record, Event(E.MOVE_WANTED, cause, "gw-b", reason=reason), Instant(101, 0), record.epoch).record
    assert (after.backoff_ms, after.move_reason) == (backoff_ms, reason)


def test_pool_is_damped_until_its_backoff_ends() -> None:
    record = moved([100, 110, 120])
    assert is_damped(record, 120.0) and is_damped(record, 120.999)
    assert not is_damped(record, 121.0)
    assert not is_damped(moved([100, 110]), 110.0)


def test_new_leader_discards_the_previous_leaders_move_timestamps() -> None:
    record = replace(moved([100, 110, 120]), leader="o-1", term=17, deadline_s=121.0)
    assert resume(record, Instant(120.5, 0), "o-1", 17) is record
    taken = resume(record, Instant(7.0, 0), "o-2", 18)
    assert (taken.moves_s, taken.backoff_ms, taken.leader, taken.deadline_s) == ((), 0, "o-2", 8.0)


@pytest.mark.parametrize("now_s", [7.0, 500.0], ids=["stamps ahead", "stamps behind"])
def test_leader_discards_its_own_move_timestamps_from_before_a_reboot(now_s: float) -> None:
    """CLOCK_BOOTTIME restarts at zero. Future timestamps would delay a pool for days, and the rest have expired."""
    record = replace(moved([100, 110, 120]), leader="o-1", term=17, deadline_s=121.0)
    again = resume(record, Instant(now_s, 0), "o-1", 18)
    assert (again.moves_s, again.deadline_s, again.term) == ((), now_s + 1.0, 18) and not is_damped(again, now_s)


def damped_world(gateways: tuple[str, ...] = ("gw-a", "gw-b")) -> ModelWorld:
    world = settled(gateways=gateways)
    world.tick(10)
    world.record = replace(world.machine, moves_s=(world.now_s,), backoff_ms=16_000)
    return world


def test_damping_delays_a_move_from_an_unhealthy_owner_but_not_from_a_dead_one() -> None:
    world = damped_world()
    world.path_cut("gw-a")  # the session stays up: healthy on paper
    world.reconcile()
    assert world.state == S.ACTIVE_HEALTHY
    assert "Damped" in [c.type for c in world.machine.conditions]
    assert availability_of(world.machine)[:2] == (False, "OwnerDown")
    world.power_cut("gw-a")
    world.reconcile()
    assert world.state == S.FAILURE_DETECTED


def test_pool_leaves_an_unhealthy_owner_when_the_backoff_ends() -> None:
    world = damped_world()
    world.path_cut("gw-a")
    world.run(15.5)
    assert world.state == S.ACTIVE_HEALTHY and world.machine.owner == "gw-a"
    world.run(2)
    assert world.machine.owner == "gw-b"


def test_damping_delays_a_move_after_a_session_flap_but_not_a_drain() -> None:
    world = damped_world()
    world.bird_kill("gw-a")
    world.reconcile()
    assert world.state == S.ACTIVE_HEALTHY
    world.drain("gw-a")
    world.reconcile()
    assert world.state == S.DRAINING


def test_damping_delays_leaving_a_new_owner_that_does_not_serve() -> None:
    """The deadline of StandbyAdvertising is no way around the back-off: else a pool wanders every three seconds."""
    world = damped_world(("gw-a", "gw-b", "gw-c"))
    world.record = replace(world.machine, state=S.STANDBY_ADVERTISING, deadline_s=world.now_s + 3)
    world.path_cut("gw-a")
    world.run(10)
    assert world.state == S.STANDBY_ADVERTISING
    world.run(8)
    assert world.state == S.ACTIVE_HEALTHY and world.machine.owner != "gw-a"


def test_backoff_raises_no_event_for_a_healthy_pool() -> None:
    world = damped_world()
    assert next_event(world.machine, world.view()) is None
