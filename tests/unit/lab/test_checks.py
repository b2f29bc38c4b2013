"""Each check of the demo fails when its fault is injected, and the reports and the chart show the findings."""

import io
import json
import xml.etree.ElementTree as ElementTree
from collections.abc import Callable
from dataclasses import replace

import pytest
from bgplb_lab import checks, report
from bgplb_lab.checks import CHECKS, Measurements
from bgplb_lab.observe import Steering, last_seq, parse_allowed_ips, phases_since, states_since
from rich.console import Console

from orchestrator.verify import picture
from tests.unit.lab.measurements import CLEAN, GOOD

LOSSY = replace(CLEAN, lost=1, outage_ms=1.0, outage_first=9)

SABOTAGE: dict[str, list[Measurements]] = {
    "baseline_is_clean": [replace(GOOD, pre_cut=LOSSY), replace(GOOD, pre_cut=replace(CLEAN, sent=0))],
    "fault_was_felt": [replace(GOOD, outage=CLEAN)],
    "states_in_order": [
        replace(GOOD, states=checks.UNPLANNED_STATES[1:]),
        replace(GOOD, states=checks.UNPLANNED_STATES[::-1]),
        replace(GOOD, states=(*checks.UNPLANNED_STATES, "Stranded")),
        replace(GOOD, states=()),
    ],
    "epoch_is_higher": [replace(GOOD, epoch_after=7), replace(GOOD, epoch_after=6)],
    "edge_steers_to_target_only": [
        replace(GOOD, after_cut=Steering(("gw-a",), ("gw-b",), ())),
        replace(GOOD, after_cut=Steering(("gw-a", "gw-b"), ("gw-b",), ())),
        replace(GOOD, after_cut=Steering((), ("gw-b",), ())),
    ],
    "edge_believes_target_only": [
        replace(GOOD, after_cut=Steering(("gw-b",), ("gw-a", "gw-b"), ())),
        replace(GOOD, after_cut=Steering(("gw-b",), (), ())),
    ],
    "floor_is_bfd": [replace(GOOD, baseline_ms=value) for value in (3.0, 99.9, 200.1, 15_000.0, None)],
    "return_moves_nothing": [replace(GOOD, return_states=("Draining",))],
    "return_loses_nothing": [replace(GOOD, return_probe=LOSSY), replace(GOOD, return_probe=replace(CLEAN, sent=0))],
    "return_is_quick": [replace(GOOD, return_s=10.1)],
    "drain_moves_in_the_window": [
        replace(GOOD, moved_first=1999),
        replace(GOOD, moved_last=8001),
        replace(GOOD, moved_first=None),
        replace(GOOD, moved_last=None),
        replace(GOOD, moved_first=5000, moved_last=4000),
    ],
    "drain_loses_nothing": [
        replace(GOOD, drain=replace(GOOD.drain, lost=1)),
        replace(GOOD, drain=replace(GOOD.drain, sent=9_999)),
    ],
    "nothing_is_left": [replace(GOOD, leftovers=("gw-a's BIRD still has 192.0.2.0/26",))],
    "foreign_is_untouched": [
        replace(GOOD, foreign_after={"rule on gw-b": ""}),
        replace(GOOD, foreign_after={}),
        replace(GOOD, foreign_before={}),
        replace(GOOD, foreign_before={"rule on gw-b": ""}, foreign_after={"rule on gw-b": ""}),
    ],
    "services_keep_their_addresses": [
        replace(GOOD, service_ips_after={}),
        replace(GOOD, service_ips_after={"shop": "192.0.2.11"}),
    ],
}


def test_good_measurements_pass_every_demo_check() -> None:
    assert [check for check in checks.run_checks(GOOD) if not check.ok] == []


def test_demo_skips_the_service_check_without_a_cluster() -> None:
    names = [check.name for check in checks.run_checks(replace(GOOD, service_ips_before={}, service_ips_after={}))]
    assert len(names) == len(CHECKS) - 1
    assert "services keep their addresses" not in names


def test_every_demo_check_has_a_failing_case() -> None:
    assert set(SABOTAGE) == {check.__name__ for check in CHECKS}


@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__)
def test_each_failing_case_fails_only_its_own_demo_check(check: Callable[[Measurements], checks.CheckResult]) -> None:
    for facts in SABOTAGE[check.__name__]:
        failed = [verdict.name for verdict in checks.run_checks(facts) if not verdict.ok]
        assert failed == [check.__name__.replace("_", " ")]


def demo_document() -> dict[str, object]:
    return report.demo_json(GOOD, checks.run_checks(GOOD), {"detect": 120.5, "steered": 127.0}, 51.23)


def test_demo_json_has_the_documented_fields() -> None:
    document = json.loads(json.dumps(demo_document()))
    assert {"schema", "scenario", "from", "to", "probe", "floor_ms", "ratio", "phases_ms", "states", "drain"} <= set(
        document
    )
    assert set(document["probe"]) >= {"interval_ms", "sent", "lost", "late", "outage_ms", "sched_gap_ms"}
    assert (document["schema"], document["from"], document["to"]) == (1, "gw-a", "gw-b")
    assert document["ratio"] == round(131.0 / 126.25, 3)
    assert document["probe"]["sched_gap_ms"] == 2.5
    assert document["drain"]["sent"] == 10_000
    assert all(set(check) == {"name", "ok", "detail"} for check in document["checks"])


def test_demo_reports_no_ratio_without_a_baseline() -> None:
    facts = replace(GOOD, baseline_ms=None)
    document = report.demo_json(facts, checks.run_checks(facts), {}, 1.0)
    assert document["ratio"] is None
    assert [check["name"] for check in document["checks"] if not check["ok"]] == ["floor is bfd"]


def printed(renderable: object) -> str:
    console = Console(width=140, record=True, force_terminal=False, file=io.StringIO())
    console.print(renderable)
    return console.export_text()


def test_demo_table_shows_the_figures_and_the_failed_check() -> None:
    facts = replace(GOOD, epoch_after=7)
    text = printed(report.demo_tables(report.demo_json(facts, checks.run_checks(facts), {"detect": 120.5}, 51.23)))
    assert "131 ms" in text and "126.2 ms" in text and "120.5 ms" in text
    assert text.count("FAILED") == 1
    assert "epoch is higher" in next(line for line in text.splitlines() if "FAILED" in line)


def cut(floor_ms: float, outage_ms: float) -> report.CutResult:
    return report.CutResult(floor_ms, outage_ms, int(outage_ms), 0, 1.0, 4.0, 0, 0, 0, {"detect": floor_ms})


def test_failover_benchmark_reports_median_p99_and_worst_outage_to_baseline_ratio() -> None:
    document = report.bench_json([cut(100.0, 110.0), cut(200.0, 204.0), cut(100.0, 130.0)], None, "lan")
    assert document["profile"] == "lan" and document["flaps"] == [0, 0, 0]
    assert document["ratio"] == [1.1, 1.02, 1.3]
    assert (document["ratio_median"], document["ratio_p99"], document["ratio_worst"]) == (1.1, 1.3, 1.3)
    assert (document["floor_ms"], document["outage_ms"]) == ([100.0, 200.0, 100.0], [110.0, 204.0, 130.0])
    table = printed(report.bench_table(document))
    assert "outage / baseline" in table and "phase: detect (ms)" in table
    with pytest.raises(ValueError):
        report.bench_json([])


def sample_chart(lost: range = range(150, 281)) -> picture.Chart:
    points = [picture.Point(float(n - 150), None if n in lost else 0.6) for n in range(500)]
    return picture.Chart(
        "gw-a & gw-b", "one < two", points, float(len(lost)), 126.0, [("BFD", 0.0, 126.0)], {"moved": 128.0}
    )


def test_demo_chart_is_an_svg_with_a_tick_per_lost_probe() -> None:
    root = ElementTree.fromstring(picture.draw(sample_chart()))
    space = "{http://www.w3.org/2000/svg}"
    assert root.tag == f"{space}svg"
    red = [line for line in root.iter(f"{space}line") if line.get("stroke") == picture.RED]
    green = [dot for dot in root.iter(f"{space}circle") if dot.get("fill") == picture.GREEN]
    assert (len(red), len(green)) == (131, 369)
    words = [element.text or "" for element in root.iter(f"{space}text")]
    assert "gw-a & gw-b" in words and "outage 131 ms" in words and "baseline 126 ms" in words
    for element in root.iter():
        for name in ("x", "x1", "x2", "cx"):
            assert 0 <= float(element.get(name, "0")) <= picture.WIDTH


def test_demo_chart_without_loss_has_no_outage_band() -> None:
    assert "outage" not in picture.draw(sample_chart(range(0)))
    with pytest.raises(ValueError):
        picture.draw(replace(sample_chart(), points=[]))


MACHINE = {
    "history": [
        {"seq": 4, "from": "StandbyAdvertising", "to": "ActiveHealthy", "phases_ms": {"detect": 1.0}},
        {"seq": 5, "from": "ActiveHealthy", "to": "ActiveHealthy", "phases_ms": {}},
        {"seq": 6, "from": "ActiveHealthy", "to": "FailureDetected", "phases_ms": {"detect": 120.0}},
        {"seq": 7, "from": "FailureDetected", "to": "Withdrawn", "phases_ms": {"withdraw": 0.5}},
    ]
}


def test_demo_reports_only_transitions_after_the_cut() -> None:
    assert states_since(MACHINE, 4) == ("FailureDetected", "Withdrawn")
    assert phases_since(MACHINE, 4) == {"detect": 120.0, "withdraw": 0.5}
    assert last_seq(MACHINE) == 7
    assert last_seq({"history": []}) == -1


def test_parking_peer_is_excluded_from_observed_allowed_ips() -> None:
    dump = "private\tpublic\t51820\toff\n"
    dump += "live\t(none)\t203.0.113.6:4000\t10.77.0.1/32,192.0.2.0/26\t1700000000\t1\t2\t25\n"
    dump += "parking\t(none)\t(none)\t192.0.2.64/26\t0\t0\t0\toff\n"
    assert parse_allowed_ips(dump) == [["10.77.0.1/32", "192.0.2.0/26"]]
