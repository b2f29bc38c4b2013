"""Pure tests of probe counting and of the interpretation of results."""

from types import SimpleNamespace
from typing import Any, cast

import pytest
from bgplb_lab import control, observe, standard
from bgplb_lab.counting import answered_by_all, arrivals, count, longest_run, median, nearest_rank
from bgplb_lab.errors import Unreachable
from bgplb_lab.lab import Lab
from bgplb_lab.probes import ProbeRun

MS = 1_000_000

LAB = standard.topology()


def stamps(number: int, interval_ms: float = 1.0) -> list[int]:
    return [int(place * interval_ms * MS) for place in range(number)]


def answers_after(sent: list[int], delay_ms: float) -> list[int | None]:
    return [stamp + int(delay_ms * MS) for stamp in sent]


def test_probe_run_without_loss_reports_no_outage() -> None:
    sent = stamps(100)
    counts = count(sent, answers_after(sent, 0.4), 1.0)
    assert (counts.sent, counts.lost, counts.late, counts.outage_ms, counts.outage_first) == (100, 0, 0, 0.0, None)
    assert counts.sched_gap_ms == 0.0


def test_outage_is_the_longest_run_of_lost_probes() -> None:
    sent = stamps(100)
    arrived = answers_after(sent, 0.4)
    for number in (3, 4, *range(20, 60), 80):
        arrived[number] = None
    counts = count(sent, arrived, 1.0)
    assert (counts.lost, counts.outage_ms, counts.outage_first) == (43, 40.0, 20)


def test_outage_scales_with_the_probe_interval() -> None:
    sent = stamps(10, 5.0)
    arrived = answers_after(sent, 1.0)
    arrived[4] = arrived[5] = None
    assert count(sent, arrived, 5.0).outage_ms == 10.0


def test_late_probe_reply_counts_towards_the_outage_but_not_as_lost() -> None:
    sent = stamps(10)
    arrived = answers_after(sent, 1.0)
    arrived[4], arrived[5], arrived[6] = None, sent[5] + 21 * MS, sent[6] + 20 * MS
    counts = count(sent, arrived, 1.0)
    assert (counts.lost, counts.late, counts.outage_ms) == (1, 1, 2.0)


def test_losing_every_probe_is_one_outage() -> None:
    counts = count(stamps(7), [None] * 7, 1.0)
    assert (counts.lost, counts.outage_ms, counts.outage_first) == (7, 7.0, 0)


def test_prober_pauses_are_reported_and_their_probes_counted() -> None:
    sent = [0, MS, 2 * MS, 9 * MS, 9 * MS + 1, 10 * MS]
    counts = count(sent, answers_after(sent, 0.1), 1.0)
    assert [(gap.offset_ms, gap.gap_ms) for gap in counts.sched_gaps] == [(2.0, 7.0)]
    assert counts.sched_gap_ms == 7.0
    assert counts.sent == 6


def test_duplicate_probe_replies_count_once_and_unknown_ones_not_at_all() -> None:
    assert arrivals(3, [(1, 50), (1, 40), (7, 1), (-1, 1)]) == [None, 50, None]


def test_longest_run_prefers_the_earlier_of_equal_runs() -> None:
    assert longest_run([True, False, True, False, True]) == (1, 1)
    assert longest_run([]) == (None, 0)


def test_probe_count_rejects_lists_of_different_lengths() -> None:
    with pytest.raises(ValueError):
        count([1, 2], [None], 1.0)


@pytest.mark.parametrize(("percent", "expected"), [(1, 1.0), (50, 5.0), (90, 9.0), (99, 10.0), (100, 10.0)])
def test_percentiles_use_the_nearest_rank(percent: float, expected: float) -> None:
    assert nearest_rank([float(number) for number in range(10, 0, -1)], percent) == expected


def test_median_handles_even_and_odd_counts() -> None:
    assert median([3.0, 1.0, 2.0]) == 2.0
    assert median([4.0, 1.0, 2.0, 3.0]) == 2.5


def test_percentile_and_median_reject_an_empty_list() -> None:
    with pytest.raises(ValueError):
        nearest_rank([], 50)
    with pytest.raises(ValueError):
        median([])


def test_probe_counts_as_answered_only_if_both_families_answered() -> None:
    assert answered_by_all([[10, None, 12, None], [11, 9, None, None]]) == [11, None, None, None]
    assert answered_by_all([[10, None]]) == [10, None]
    with pytest.raises(ValueError, match="shorter"):
        answered_by_all([[1, 2], [1]])


def test_dual_stack_outage_covers_loss_in_either_family() -> None:
    sent = [number * 1_000_000 for number in range(10)]
    ipv4: list[int | None] = [stamp + 100 for stamp in sent]
    ipv6 = list(ipv4)
    ipv4[2:5], ipv6[4:7] = [None] * 3, [None] * 3
    counts = ProbeRun(0, 1.0, sent, {"4": ipv4, "6": ipv6}).counts
    assert (counts.lost, counts.outage_ms, counts.outage_first) == (5, 5.0, 2)
    assert {version: (own.lost, own.outage_ms) for version, own in counts.families.items()} == {
        "4": (3, 3.0),
        "6": (3, 3.0),
    }
    assert counts.families == ProbeRun(0, 1.0, sent, {"4": ipv4, "6": ipv6}).subrange(0, 10).counts.families
    assert ProbeRun(0, 1.0, sent, {"6": ipv6}).counts.families == {}


def test_pool_has_one_observed_owner_only_if_its_prefixes_agree() -> None:
    ipv4, ipv6 = "192.0.2.0/26", "2001:db8:2::/64"
    assert observe.merge_gateways({ipv4: ("gw-b",), ipv6: ("gw-b",)}) == ("gw-b",)
    assert observe.merge_gateways({ipv4: ("gw-b",), ipv6: ("gw-a",)}) == ("gw-a", "gw-b")
    assert observe.merge_gateways({ipv4: (), ipv6: ()}) == ()
    assert observe.merge_gateways({ipv4: ("gw-b",), ipv6: ()}) == ("gw-b", "nobody for 2001:db8:2::/64")


@pytest.mark.parametrize(
    ("cmd", "empty"), [("dump", {"age_ms": -1, "machines": []}), ("status", {"store": {"age_ms": -1}})]
)
def test_lab_skips_an_orchestrator_that_has_no_data_yet(
    cmd: str, empty: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    known = {"age_ms": 3, "store": {"age_ms": 3}}
    answers = {11: empty, 12: known}
    monkeypatch.setattr(control, "query_socket", lambda path, _request: answers[int(path.split("/")[2])])
    lab = cast(Lab, SimpleNamespace(pids=lambda: {"orch-1": 11, "orch-2": 12}, topology=LAB))
    assert observe.query_orchestrator(lab, {"cmd": cmd}) == known
    answers[12] = empty
    with pytest.raises(Unreachable, match="orch-2 has just started"):
        observe.query_orchestrator(lab, {"cmd": cmd})


@pytest.mark.parametrize("cmd", ["dump", "status"])
@pytest.mark.parametrize(
    ("ages_ms", "chosen", "asked"),
    [
        pytest.param((500, 0, 0), 0, 1, id="all current"),
        pytest.param((3000, 500, 0), 1, 2, id="the first is cut off"),
        pytest.param((20_000, 3000, 9000), 1, 3, id="etcd is down"),
        pytest.param((-1, -1, 9000), 2, 3, id="two restarted without etcd"),
    ],
)
def test_lab_reads_a_stale_orchestrator_only_if_none_is_current(
    cmd: str, ages_ms: tuple[int, ...], chosen: int, asked: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers = [{"age_ms": age} if cmd == "dump" else {"store": {"age_ms": age}} for age in ages_ms]
    unread = dict(enumerate(answers))
    monkeypatch.setattr(control, "query_socket", lambda path, _request: unread.pop(int(path.split("/")[2])))
    lab = cast(Lab, SimpleNamespace(pids=lambda: dict(zip(LAB.orchestrators, range(3), strict=True)), topology=LAB))
    assert observe.query_orchestrator(lab, {"cmd": cmd}) is answers[chosen]
    assert len(answers) - len(unread) == asked


def test_lab_uses_the_first_answering_orchestrator_or_lists_all_errors(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    answers: dict[int, dict[str, Any]] = {11: {"error": "no such pool"}, 13: {"age_ms": 0, "machines": []}}

    def ask(path: str, _request: dict[str, Any]) -> dict[str, Any]:
        pid = int(path.split("/")[2])
        if pid not in answers:
            raise Unreachable(f"{pid} is silent")
        return answers[pid]

    monkeypatch.setattr(control, "query_socket", ask)
    lab = cast(Lab, SimpleNamespace(pids=lambda: dict(zip(LAB.orchestrators, (11, 12, 13), strict=True)), topology=LAB))
    assert observe.query_orchestrator(lab, {"cmd": "dump"}) == answers[13]
    lab = cast(Lab, SimpleNamespace(pids=lambda: {"orch-1": 11, "orch-2": 12}, topology=LAB))
    with pytest.raises(Unreachable, match="orch-1: no such pool; 12 is silent; orch-3 is off"):
        observe.query_orchestrator(lab, {"cmd": "dump"})
