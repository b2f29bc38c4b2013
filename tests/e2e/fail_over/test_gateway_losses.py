"""What must happen when the active gateway loses a part: one move or none, and how many packets that may cost.

The first tests are those that a leader damps after several moves; so they come before the pool has moved much.
"""

import time
from typing import Any

import pytest
from bgplb_lab import control, observe
from bgplb_lab.checks import PLANNED_STATES, UNPLANNED_STATES
from bgplb_lab.demo import EDGE, MOVE_TIMEOUT_S, OWNER, move_pool, wait_for_move
from bgplb_lab.faults import catalog as faults
from bgplb_lab.lab import Lab
from bgplb_lab.probes import Prober, RouteWatch

from tests.support.internals import SIGNAL_TABLE
from tests.support.lab.under_fault import (
    DETECTION_MS,
    LONG_S,
    OTHER,
    QUIET_PROBES,
    condition,
    moved,
    outage_target,
    quiet_prober,
    run_fault,
    states_entered,
)

pytestmark = [pytest.mark.alone, pytest.mark.chaos]


def test_owner_losing_its_cluster_lan_causes_exactly_one_failover(whole_lab: Lab, healthy: dict[str, Any]) -> None:
    """Healthy on paper: tunnel, BFD, store and heartbeat are fine, and no packet reaches a pod."""
    seen = run_fault(whole_lab, healthy, "cluster-link-cut", OWNER, until=lambda: moved(whole_lab), ends_at=OTHER)
    assert seen.states == UNPLANNED_STATES
    assert seen.owner == OTHER
    assert seen.during.outage_ms > 0
    assert seen.since_heal.lost == 0


def test_frozen_bird_on_the_owner_causes_one_planned_move_and_no_loss(whole_lab: Lab, healthy: dict[str, Any]) -> None:
    """A session that ends while packets pass: make before break; and the thawed BIRD takes nothing back."""
    seen = run_fault(whole_lab, healthy, "bird-freeze", OWNER, until=lambda: moved(whole_lab), ends_at=OTHER)
    assert "FailureDetected" not in seen.states, "probes failed too; did this machine stall the tunnel?"
    assert seen.lost == 0
    assert (seen.states[0], seen.states[-1]) == ("Draining", "ActiveHealthy")
    assert seen.states.count("ActiveHealthy") == 1
    assert seen.floor_ms is not None
    assert observe.leftovers_on(whole_lab, OWNER, OTHER) == ()


def test_frozen_agent_on_the_owner_causes_no_loss_or_move(whole_lab: Lab, healthy: dict[str, Any]) -> None:
    """Control is lost and traffic is fine: that is a condition and no reason to move."""
    seen = run_fault(whole_lab, healthy, "agent-freeze", OWNER, until=lambda: condition(whole_lab, "Suspect"))
    assert (seen.lost, seen.states) == (0, ())


def test_owner_that_loses_etcd_keeps_serving(whole_lab: Lab, healthy: dict[str, Any]) -> None:
    """The store unreachable from one gateway only, with `onStoreLoss: hold`: nobody can take over without the fence."""
    seen = run_fault(whole_lab, healthy, "partition", OWNER, "etcd", until=lambda: condition(whole_lab, "Suspect"))
    assert (seen.lost, seen.states) == (0, ())


@pytest.mark.timed
def test_dead_tunnel_process_outage_is_at_most_twice_the_detection_time(
    whole_lab: Lab, healthy: dict[str, Any]
) -> None:
    """The agent makes it anew at once. Whether the session falls before, and whether packets pass by then, is a matter
    of milliseconds: that decides whether the pool moves, and how. What it costs does not depend on it.
    """
    seen = run_fault(whole_lab, healthy, "wireguard-down", OWNER, last_s=3.0, ends_at=None)
    assert seen.states in ((), UNPLANNED_STATES, PLANNED_STATES)
    outage_target(seen.during, max(seen.floor_ms or 0.0, DETECTION_MS), 2.0)
    assert seen.since_heal.lost == 0


@pytest.mark.parametrize("way", ["in", "out"])
@pytest.mark.timed
def test_one_way_tunnel_failure_causes_a_failover(whole_lab: Lab, healthy: dict[str, Any], way: str) -> None:
    """Half-open: one side still hears the other. The carrier is up everywhere and no socket is closed."""
    seen = run_fault(whole_lab, healthy, "one-way-cut", OWNER, way, until=lambda: moved(whole_lab), ends_at=OTHER)
    assert seen.states == UNPLANNED_STATES
    outage_target(seen.during, seen.floor_ms, 1.3)
    assert seen.since_heal.lost == 0


def test_two_percent_packet_loss_causes_no_move(whole_lab: Lab, healthy: dict[str, Any]) -> None:
    """Lossy is not dead: a path that drops one packet in fifty keeps its pools."""
    seen = run_fault(whole_lab, healthy, "loss", OWNER, "2", last_s=3.0)
    assert seen.states == ()
    assert 0 < seen.during.lost < 0.1 * seen.during.sent
    assert seen.once_healed.lost == 0


@pytest.mark.timed
def test_nat_port_remap_costs_less_than_the_detection_time(whole_lab: Lab, healthy: dict[str, Any]) -> None:
    """The endpoint changes under a living tunnel: the edge learns the new one from the next packet."""
    seen = run_fault(whole_lab, healthy, "nat-remap", "nat-a")
    assert seen.states == ()
    outage_target(seen.during, DETECTION_MS, 1.0)
    assert seen.since_heal.lost == 0


def test_agent_frozen_during_a_move_releases_the_pool_when_thawed(whole_lab: Lab, healthy: dict[str, Any]) -> None:
    """Two holders: the sleeper still announces; the edge's fence decides, and the sleeper obeys as soon as it can."""
    prober = quiet_prober(whole_lab)
    faults.inject(whole_lab, "agent-freeze", OWNER)
    move_pool(whole_lab, OTHER, "the old owner's agent is asleep")
    seen = observe.steering(whole_lab)
    assert seen.routes == (OTHER,)
    faults.heal(whole_lab, "agent-freeze", OWNER)

    def clean() -> bool | None:
        return True if observe.leftovers_on(whole_lab, OWNER, OTHER) == () else None

    control.wait_for(f"{OWNER} to have nothing left of the pool", clean, MOVE_TIMEOUT_S)
    observe.wait_settled(whole_lab, MOVE_TIMEOUT_S, OTHER)
    prober.wait_until(prober.current_seq() + QUIET_PROBES)
    assert prober.stop().counts.lost == 0
    assert states_entered(whole_lab, healthy).count("ActiveHealthy") == 1


def test_old_owner_rebooted_without_etcd_does_not_announce_the_pool(whole_lab: Lab, healthy: dict[str, Any]) -> None:
    """It boots with its disk and its former life in mind, and nobody to ask: it may be a standby, never an owner."""
    watch = RouteWatch(whole_lab, EDGE)
    faults.inject(whole_lab, "power-cut", OWNER)
    wait_for_move(whole_lab, OWNER)
    states = states_entered(whole_lab, healthy)
    faults.inject(whole_lab, "etcd-stop", "all")
    prober = Prober(whole_lab)
    on_ns = time.monotonic_ns()
    faults.heal(whole_lab, "power-cut", OWNER)

    def session() -> int | None:
        return watch.first_after(on_ns, "new", SIGNAL_TABLE, whole_lab.topology.unmanaged)

    control.wait_for(f"{OWNER}'s session, from its disk alone", session, LONG_S, 0.2)
    prober.wait_until(prober.current_seq() + 4 * QUIET_PROBES)
    seen = observe.steering(whole_lab)
    assert (seen.routes, seen.allowed, seen.announced) == ((OTHER,), (OTHER,), (OTHER,))
    faults.heal(whole_lab, "etcd-stop", "all")
    observe.wait_settled(whole_lab, LONG_S, OTHER)
    prober.wait_until(prober.current_seq() + QUIET_PROBES)
    assert prober.stop().counts.lost == 0
    assert states_entered(whole_lab, healthy) == states
    watch.stop()
