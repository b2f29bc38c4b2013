"""The check that status reports lost client traffic: each way to miss it fails."""

import pytest
from bgplb_lab import scenario_runner, standard, status_check
from bgplb_lab.conditions import WAN
from bgplb_lab.status_check import Injection, Sample

S = 10**9
EDGE = Injection(("edge-1",), 0)


def samples(seconds: range, word: str = "OUTAGE", reason: str = "edge edge-1: silent") -> list[Sample]:
    return [Sample(t * S, word, (reason,)) if t in seconds else Sample(t * S, "OK") for t in range(-5, 40)]


def test_status_check_passes_a_timely_report_that_names_the_host() -> None:
    check = status_check.check([(0, 30 * S)], samples(range(10, 29)), [EDGE])
    assert (check.ok, check.detail) == (True, "after 10.0 s, at most 10 s")


MISSES = {
    "always OK": samples(range(0)),
    "late": samples(range(11, 30)),
    "only before": samples(range(-5, 0)),
    "OK again during the loss": samples(range(2, 6)),
    "named but OK": samples(range(30), word="OK"),
    "other host": samples(range(30), reason="gateway gw-a is dead"),
    "similar name": samples(range(30), reason="edge edge-10: silent"),
    "no samples": [],
}


@pytest.mark.parametrize("name", MISSES)
def test_status_check_fails_on_unreported_traffic_loss(name: str) -> None:
    check = status_check.check([(0, 30 * S)], MISSES[name], [EDGE])
    assert not check.ok
    assert "edge-1 not reported" in check.detail


def test_status_check_fails_on_unreported_traffic_loss_even_without_an_injected_fault() -> None:
    assert not status_check.check([(0, 30 * S)], samples(range(0)), []).ok


def test_status_check_does_not_attribute_traffic_loss_to_older_or_healed_faults() -> None:
    injections = [Injection(("gw-b",), -S), EDGE, Injection(("gw-a",), S, 2 * S)]
    assert status_check.suspect_hosts(injections, 3 * S, 9 * S) == ("edge-1",)


def test_status_check_counts_only_continuous_traffic_loss_longer_than_the_limit() -> None:
    attempts = [(t * S, t in (0, 12)) for t in reversed(range(25))]
    assert status_check.long_losses(attempts) == [(13 * S, 24 * S)]


def test_fault_on_a_lab_router_is_attributed_to_the_agents_behind_it() -> None:
    assert scenario_runner.suspect_hosts(standard.topology(), "nat-b") == ("gw-b",)
    assert scenario_runner.suspect_hosts(standard.topology(standard.Options(network=WAN)), "nat-a") == ("gw-a", "gw-b")
    assert scenario_runner.suspect_hosts(standard.topology(), "transit") == ("edge-1",)
    assert scenario_runner.suspect_hosts(standard.topology(), "etcd-1") == ()
