"""What must happen when a machine's clock is wrong: nothing. The lab's own prober and kernel keep the right time."""

import json
import time
from collections.abc import Iterator
from datetime import datetime
from typing import Any

import pytest
from bgplb_lab import control, observe, roles
from bgplb_lab.checks import UNPLANNED_STATES
from bgplb_lab.demo import EDGE, OWNER, cut_and_return, move_pool
from bgplb_lab.errors import Unreachable
from bgplb_lab.faults import catalog as faults
from bgplb_lab.faults import control_plane
from bgplb_lab.lab import Lab
from bgplb_lab.probes import RouteWatch

from tests.support.lab.lifecycle import need_movable_clocks
from tests.support.lab.under_fault import LONG_S, OTHER, QUIET_PROBES, outage_target, quiet_prober, run_fault

pytestmark = [pytest.mark.alone, pytest.mark.chaos, pytest.mark.timeout(180)]

HOUR_S = 3600


@pytest.fixture(autouse=True, scope="module")
def movable() -> Iterator[None]:
    """Skips by name where clocks can't be moved."""
    need_movable_clocks()
    yield


def clock_offset_s(stamp: str) -> float:
    """By how much a time that a daemon wrote is ahead of this machine's."""
    return datetime.fromisoformat(stamp).timestamp() - time.time()


def last_log_event(lab: Lab, node: str, service: str, event: str) -> dict[str, Any]:
    """The newest line of that event in a service's log."""
    lines = (lab.log_folder(node) / f"{service}.log").read_text(encoding="utf-8").splitlines()
    found = [line for line in map(json.loads, (x for x in lines if x.startswith("{"))) if line["event"] == event]
    return dict(found[-1])


@pytest.mark.parametrize("way", ["+1h", "-1h"])
def test_clock_jump_on_the_owner_causes_no_move(whole_lab: Lab, healthy: dict[str, Any], way: str) -> None:
    """Its heartbeats come from another hour: alive is whose heartbeats commit, whatever time they carry."""
    seen = run_fault(whole_lab, healthy, "clock-jump", OWNER, way, last_s=4.0)
    assert (seen.lost, seen.states) == (0, ())


@pytest.mark.parametrize(("way", "sign"), [("+1h", 1), ("-1h", -1)])
@pytest.mark.timed
def test_edge_with_a_clock_jump_still_executes_its_failover_plan(
    whole_lab: Lab, healthy: dict[str, Any], way: str, sign: int
) -> None:
    """Plans, probes and deadlines count on a clock that never jumps."""
    observe.wait_armed(whole_lab, LONG_S, OWNER)
    faults.inject(whole_lab, "clock-jump", EDGE, way)
    before = observe.wait_armed(whole_lab, LONG_S, OWNER)
    watch = RouteWatch(whole_lab, EDGE)
    cut = cut_and_return(whole_lab, watch, before, lambda: None)
    watch.stop()
    said = last_log_event(whole_lab, EDGE, "edge-agent", "plan carried out")
    assert abs(clock_offset_s(said["timestamp"]) - sign * HOUR_S) < LONG_S, "the clock was not moved"
    assert observe.states_since(cut.after, observe.last_seq(before)) == UNPLANNED_STATES
    assert cut.recovery.lost == 0
    faults.heal(whole_lab, "clock-jump", EDGE, way)
    observe.wait_settled(whole_lab, LONG_S, OTHER)
    outage_target(cut.outage, cut.baseline_ms, 1.3)


@pytest.mark.parametrize(("way", "sign"), [("+1h", 1), ("-1h", -1)])
def test_leader_with_a_wrong_clock_works_normally(whole_lab: Lab, healthy: dict[str, Any], way: str, sign: int) -> None:
    """It takes over from one of another time, and neither ages nor deadlines of the record are read by it as times."""
    first = roles.leader(whole_lab)
    others = [name for name in whole_lab.topology.orchestrators if name != first]
    for name in others:
        faults.inject(whole_lab, "clock-jump", name, way)
    prober = quiet_prober(whole_lab)
    faults.inject(whole_lab, "orchestrator-kill", first)

    def another() -> bool | None:
        try:
            return True if roles.leader(whole_lab) in others else None
        except Unreachable:
            return None

    control.wait_for("a leader whose clock is wrong", another, LONG_S, 0.1)
    before = observe.wait_settled(whole_lab, LONG_S, OWNER)
    assert observe.states_since(before, observe.last_seq(healthy)) == ()
    move_pool(whole_lab, OTHER, "an order in another hour")
    machine = observe.wait_settled(whole_lab, LONG_S, OTHER)
    prober.wait_until(prober.current_seq() + QUIET_PROBES)
    assert prober.stop().counts.lost == 0
    assert abs(clock_offset_s(machine["since"]) - sign * HOUR_S) < LONG_S, "the clock was not moved"
    assert control_plane.count_edge_failovers(machine, observe.last_seq(healthy)) == 0
    faults.heal(whole_lab, "orchestrator-kill", first)
