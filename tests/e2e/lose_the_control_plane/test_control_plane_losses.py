"""What must happen when the edge, the orchestrators or the store lose a part: traffic hardly ever notices."""

import time
from typing import Any

import pytest
from bgplb_lab import control, observe, roles
from bgplb_lab.checks import UNPLANNED_STATES
from bgplb_lab.demo import EDGE, OWNER, cut_and_return, link_cut_and_return
from bgplb_lab.errors import InvalidState, Unreachable
from bgplb_lab.faults import catalog as faults
from bgplb_lab.faults import control_plane
from bgplb_lab.faults.control_plane import Component, ControlPlaneOutage
from bgplb_lab.lab import Lab
from bgplb_lab.probes import INTERVAL_US, RouteWatch

from tests.support import speed
from tests.support.lab.under_fault import (
    LONG_S,
    OTHER,
    QUIET_PROBES,
    condition,
    outage_target,
    quiet_prober,
    run_fault,
    wait_for_baseline,
)

pytestmark = [pytest.mark.alone, pytest.mark.chaos]

BOOT_S = 5.0
"""Within which pools are back after an edge has booted."""


def another_leads(lab: Lab, first: str) -> bool | None:
    """True once an orchestrator other than `first` leads, None before."""
    try:
        return True if roles.leader(lab) != first else None
    except Unreachable, InvalidState:  # between two leaders there is none
        return None


def test_edge_keeps_forwarding_without_its_agent(whole_lab: Lab, healthy: dict[str, Any]) -> None:
    """The kernel carries packets; the frozen agent wakes, and finds everything as it is."""
    seen = run_fault(whole_lab, healthy, "agent-freeze", EDGE, until=lambda: condition(whole_lab, "EdgeUnreachable"))
    assert (seen.lost, seen.states) == (0, ())


def test_loss_of_the_edges_bird_causes_no_move_or_packet_loss(whole_lab: Lab, healthy: dict[str, Any]) -> None:
    """Every session is gone at once because their common end is: the witness is unknown, and nothing moves."""
    seen = run_fault(whole_lab, healthy, "bird-freeze", EDGE, until=lambda: condition(whole_lab, "NoStandby"))
    assert (seen.lost, seen.states) == (0, ())


@pytest.mark.parametrize("name", ["orchestrator-term", "orchestrator-freeze"])
def test_stopped_or_frozen_leader_is_replaced_without_packet_loss(
    whole_lab: Lab, healthy: dict[str, Any], name: str
) -> None:
    """A leader that wakes up deposed changes nothing: its writes are guarded by a key that is gone."""
    first = roles.leader(whole_lab)
    seen = run_fault(whole_lab, healthy, name, first, until=lambda: another_leads(whole_lab, first))
    assert (seen.lost, seen.states) == (0, ())
    assert seen.machine["epoch"] == healthy["epoch"]
    assert another_leads(whole_lab, first)


def test_handovers_of_the_leader_lose_no_packet_and_failover_works_after_them(
    whole_lab: Lab, healthy: dict[str, Any]
) -> None:
    hosts, prober = whole_lab.topology.orchestrators, quiet_prober(whole_lab)
    for successor in (*reversed(hosts), *hosts):
        whole_lab.run_on(hosts[0], whole_lab.programs.bgplb, "leader", "handover", "--to", successor, timeout_s=LONG_S)
        assert roles.leader(whole_lab) == successor
    prober.wait_until(prober.current_seq() + QUIET_PROBES)
    assert prober.stop().counts.lost == 0
    assert observe.states_since(observe.pool(whole_lab), observe.last_seq(healthy)) == ()
    assert run_fault(whole_lab, healthy, "power-cut", OWNER, ends_at=OTHER).states == UNPLANNED_STATES


@pytest.mark.benchmark
def test_terminated_leader_is_replaced_sooner_than_a_killed_one(whole_lab: Lab, healthy: dict[str, Any]) -> None:
    took_s = {}
    for name in ("orchestrator-kill", "orchestrator-term"):
        first = roles.leader(whole_lab)
        began = time.monotonic()
        faults.inject(whole_lab, name, first)

        def other(first: str = first) -> bool | None:
            return another_leads(whole_lab, first)

        control.wait_for("another leader", other, LONG_S, 0.005)
        took_s[name] = time.monotonic() - began
        faults.heal(whole_lab, name, first)
        observe.wait_settled(whole_lab, LONG_S, OWNER)
    print(f"another leads after {took_s}")
    assert took_s["orchestrator-term"] < took_s["orchestrator-kill"]


def test_losing_one_etcd_member_costs_no_packet(whole_lab: Lab, healthy: dict[str, Any]) -> None:
    """The worst one, which leads. Frozen, its connections stay open and silent: a hung watch that nobody closes."""
    seen = run_fault(whole_lab, healthy, "etcd-freeze", roles.etcd_leader(whole_lab), last_s=6.0)
    assert (seen.lost, seen.states) == (0, ())


@pytest.mark.timed
def test_edge_fails_over_by_plan_while_the_etcd_leader_is_frozen(whole_lab: Lab, healthy: dict[str, Any]) -> None:
    """A lease outlives its holder, and writes hang: what the edge sees itself must not wait for either."""
    watch = RouteWatch(whole_lab, EDGE)
    before = observe.wait_armed(whole_lab, LONG_S, OWNER)
    member = roles.etcd_leader(whole_lab)
    prober = quiet_prober(whole_lab)
    faults.inject(whole_lab, "etcd-freeze", member)
    t0_ns = faults.inject(whole_lab, "power-cut", OWNER)
    prober.wait_until(prober.current_seq() + 2 * QUIET_PROBES)  # queries would slow the failover
    control.wait_for("the edge to fail over", lambda: observe.steering(whole_lab).routes == (OTHER,) or None, LONG_S)
    counts = prober.stop().counts
    fell_ns = wait_for_baseline(watch, t0_ns)
    faults.heal(whole_lab, "etcd-freeze", member)
    after = observe.wait_settled(whole_lab, LONG_S, OTHER, with_standby=False)
    assert observe.states_since(after, observe.last_seq(before)) == UNPLANNED_STATES
    assert control_plane.count_edge_failovers(after, observe.last_seq(before)) == 1
    faults.heal(whole_lab, "power-cut", OWNER)
    observe.wait_settled(whole_lab, LONG_S, OTHER)
    watch.stop()
    outage_target(counts, (fell_ns - t0_ns) / 1e6, 1.3)


@pytest.mark.parametrize("part", list(Component))
@pytest.mark.timed
def test_failover_is_as_fast_without_part_of_the_control_plane(
    whole_lab: Lab, healthy: dict[str, Any], part: Component
) -> None:
    """The edge has only its plan. Whoever leads afterwards adopts what was done, once."""
    before = observe.wait_armed(whole_lab, LONG_S, OWNER)
    watch = RouteWatch(whole_lab, EDGE)
    cut = cut_and_return(whole_lab, watch, before, lambda: None, ControlPlaneOutage(part))
    watch.stop()
    assert cut.executed == 1
    assert observe.states_since(cut.after, observe.last_seq(before)) == UNPLANNED_STATES
    assert observe.states_since(cut.returned, observe.last_seq(cut.after)) == ()
    assert control_plane.count_edge_failovers(cut.returned, observe.last_seq(cut.after)) == 0
    assert cut.recovery.lost == 0
    outage_target(cut.outage, cut.baseline_ms, 1.3)


def back_after_s(lab: Lab, without_etcd: bool) -> float:
    """Reboot the edge under probes; answers the seconds from then to the last probe that was lost."""
    prober = quiet_prober(lab)
    if without_etcd:
        faults.inject(lab, "etcd-stop", "all")
    t0_ns = faults.inject(lab, "edge-reboot", EDGE)
    prober.wait_until(prober.current_seq() + int(2 * BOOT_S * 1e6 / INTERVAL_US))
    run = prober.stop()
    if without_etcd:
        faults.heal(lab, "etcd-stop", "all")
    assert any(at is not None and at > t0_ns + 1e9 for at in run.arrived_ns), "no probe was answered any more"
    lost_ns = [sent for sent, at in zip(run.sent_ns, run.arrived_ns, strict=True) if at is None]
    return (lost_ns[-1] - t0_ns) / 1e9


@pytest.mark.parametrize("without_etcd", [False, True], ids=["with the store", "without the store"])
@pytest.mark.timed
def test_rebooted_edge_serves_its_pools_again(whole_lab: Lab, healthy: dict[str, Any], without_etcd: bool) -> None:
    """Every tunnel is lost at once and every gateway is behind a NAT: the edge can't call, it must be called."""
    took_s = back_after_s(whole_lab, without_etcd)
    speed.target("seconds from the power cut to the last lost probe", took_s, BOOT_S)
    observe.wait_settled(whole_lab, LONG_S, OWNER)


def test_lab_sees_a_failover_while_the_first_orchestrator_is_cut_off(whole_lab: Lab, healthy: dict[str, Any]) -> None:
    """On real nodes, the demo's link cut also isolates orch-1 if Kubernetes has scheduled it on the owner."""
    faults.inject(whole_lab, "link-cut", whole_lab.topology.orchestrators[0])
    assert link_cut_and_return(whole_lab) == ()
