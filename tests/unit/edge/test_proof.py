"""A standby is a target only once it has passed the probe that the owner fails."""

import pytest

from dataplane.probe.prober import ProbeState
from dataplane.probe.window import ProbeStats
from fsm.records import GatewayObservation
from orchestrator.edge.shared_outage import unproven_targets


def path(losses=0, recent_loss=0.0, **fields):
    stats = ProbeStats("passing", 0, 50, True, 11.0, 0.001, losses=losses, recent_loss=recent_loss)
    return ProbeState(stats, "passing", 0, **fields)


@pytest.mark.parametrize(("missed", "unproven"), [(3, ("old", "lossy")), (7, ("old",))])
def test_a_full_size_probe_must_have_been_sent_after_the_owners_first_loss(missed, unproven):
    probes = {
        "owner": path(full_size_lost_s=10.0, full_size_missed=missed),
        "old": path(full_size_passed_s=9.9),
        "new": path(full_size_passed_s=10.2),
        "lossy": path(1, full_size_passed_s=10.2),
    }
    assert unproven_targets("owner", GatewayObservation(full_size="failing"), probes, {}) == unproven


def test_the_standbys_latest_tcp_probe_must_have_passed():
    probes = {"owner": path(), "missing": path(), "passing": path(1, 0.02), "lossy": path(4, 0.3)}
    missed = {"owner": 4, "missing": 1, "passing": 0, "lossy": 0}
    observed = GatewayObservation(new_connections="failing")
    assert unproven_targets("owner", observed, probes, missed) == ("missing", "lossy")


@pytest.mark.parametrize(("owner", "standby", "helps"), [(13, 0, True), (13, 5, False), (23, 5, True), (7, 0, False)])
def test_the_standby_must_lose_clearly_less(owner, standby, helps):
    unproven = unproven_targets("a", GatewayObservation(lossy=True), {"a": path(owner), "b": path(standby)}, {})
    assert unproven == (() if helps else ("b",))
