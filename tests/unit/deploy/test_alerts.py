"""Every alert uses existing metrics, fires at the right time, and has a documented remedy."""

import json
import re
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support.monitoring_files import ALERTS, DASHBOARD, RULES
from tests.support.pinned import pinned
from tests.support.repository.sources import REPOSITORY

CASES: dict[str, Any] = yaml.safe_load(Path(__file__).with_name("cases.yaml").read_text())


def metrics() -> dict[str, set[str]]:
    """Every metric that a daemon has, as Prometheus names it, with its labels, by the generated page."""
    rows = re.findall(
        r"^\| `(bgplb_\w+)` \| \w+ \| (.*?) \|", (REPOSITORY / "docs/reference/metrics.md").read_text(), re.M
    )
    return {name: set(re.findall(r"`(\w+)`", labels)) | {"instance", "job"} for name, labels in rows}


def panel_queries() -> dict[str, tuple[str, str]]:
    """The query and legend of each dashboard panel."""
    panels = json.loads(DASHBOARD.read_text())["panels"]
    return {f"{p['title']} {t['refId']}": (t["expr"], t["legendFormat"]) for p in panels for t in p["targets"]}


def test_alerts_and_dashboard_use_only_existing_metrics_and_labels() -> None:
    known, asked = metrics(), {alert: (rule["expr"], "") for alert, rule in RULES.items()} | panel_queries()
    assert len(known) > 40
    assert len(asked) > 25
    for place, (expression, legend) in asked.items():
        found = re.findall(r"\b(bgplb_(?!site\b)\w+)(?:\{(.*?)\})?", expression)
        assert found or "up{" in expression, place
        for name, selector in found:
            assert name in known, f"{place}: there is no {name}"
            assert set(re.findall(r"(\w+)=", selector)) <= known[name], f"{place}: {name} has {known[name]}"
        labels = set[str]().union(*(known[name] for name, _ in found))
        assert set(re.findall(r"\{\{(\w+)\}\}", legend)) <= labels, f"{place}: there are {labels}"


def test_each_prometheus_alert_has_a_test_case_and_a_section_in_the_monitoring_docs() -> None:
    assert CASES.keys() == RULES.keys()
    page = (REPOSITORY / "docs/reference/alerts.md").read_text()
    assert re.findall(r"^#+ (Bgplb\w+)$", page, re.M) == list(RULES), "in the same order"


@pytest.mark.slow
@pytest.mark.servers
def test_prometheus_fires_each_alert_when_it_should(tmp_path: Path) -> None:
    promtool = pinned("promtool")
    tests = [
        {
            "interval": "1m",
            "input_series": [{"series": name, "values": values} for name, values in series.items()],
            "alert_rule_test": [
                {"alertname": alert, "eval_time": case["at"], "exp_alerts": expected(alert, fires, series)}
            ],
        }
        for alert, case in CASES.items()
        for fires, series in ((True, case["fires"]), (False, case["quiet"]))
    ]
    assert len(tests) == 2 * len(RULES)
    (tmp_path / "tests.yaml").write_text(yaml.safe_dump({"rule_files": [str(ALERTS)], "tests": tests}))
    for command in (("check", "rules", str(ALERTS)), ("test", "rules", str(tmp_path / "tests.yaml"))):
        done = subprocess.run([promtool, *command], capture_output=True, text=True, timeout=60, check=False)
        assert done.returncode == 0, done.stdout + done.stderr


SERIES = {
    'bgplb_edge_pool_bytes_total{instance="e1",pool="web",family="ipv4",direction="in"}': "0+600x10",
    'bgplb_edge_pool_bytes_total{instance="e2",pool="web",family="ipv6",direction="in"}': "0+1200x10",
    'bgplb_edge_pool_packets_total{instance="e1",pool="web",family="ipv4",direction="in"}': "0+540x10",
    'bgplb_edge_pool_dropped_packets_total{instance="e1",pool="web",family="ipv4",direction="in"}': "0+60x10",
    'bgplb_gateway_pool_packets_total{instance="a",pool="web",family="ipv4",direction="in"}': "0+405x10",
    'bgplb_gateway_pool_dropped_packets_total{instance="a",pool="web",family="ipv4",direction="in"}': "0+135x10",
    'bgplb_tunnel_bgp_state{instance="e1",gateway="a",state="Established"}': "0x10",
    'bgplb_tunnel_bgp_state{instance="e1",gateway="a",state="Active"}': "1x10",
}
RESULTS = {
    "Pool traffic A": {'{pool="web",direction="in"}': 240},
    "Pool packets A": {'{pool="web",direction="in"}': 9},
    "Pool drops A": {'{pool="web",direction="in"}': 0.1},
    "Pool drops B": {'{pool="web"}': 0.25},
    "BGP and BFD sessions A": {'bgplb_tunnel_bgp_state{instance="e1",gateway="a",state="Established"}': 0},
}


@pytest.mark.slow
@pytest.mark.servers
def test_prometheus_accepts_every_dashboard_query_and_computes_the_expected_traffic(tmp_path: Path) -> None:
    queries = {
        panel: expression.replace("$__rate_interval", "4m") for panel, (expression, _) in panel_queries().items()
    }
    rules = [{"record": f"panel_{number}", "expr": query} for number, query in enumerate(queries.values())]
    (tmp_path / "rules.yaml").write_text(yaml.safe_dump({"groups": [{"name": "panels", "rules": rules}]}))
    test = {
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in SERIES.items()],
        "promql_expr_test": [
            {
                "expr": queries[panel],
                "eval_time": "8m",
                "exp_samples": [{"labels": labels, "value": value} for labels, value in samples.items()],
            }
            for panel, samples in RESULTS.items()
        ],
    }
    (tmp_path / "tests.yaml").write_text(yaml.safe_dump({"rule_files": ["rules.yaml"], "tests": [test]}))
    command = [pinned("promtool"), "test", "rules", str(tmp_path / "tests.yaml")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_dashboard_panels_do_not_overlap_and_stats_have_thresholds() -> None:
    panels = json.loads(DASHBOARD.read_text())["panels"]
    places = [panel["gridPos"] for panel in panels]
    cells = [(at["x"] + x, at["y"] + y) for at in places for x in range(at["w"]) for y in range(at["h"])]
    assert len(cells) == len(set(cells))
    assert len({panel["id"] for panel in panels}) == len(panels)
    assert all("thresholds" in panel["fieldConfig"]["defaults"] for panel in panels if panel["type"] == "stat")


def expected(alert: str, fires: bool, series: dict[str, str]) -> list[dict[str, Any]]:
    """The alert as Prometheus reports it, with the labels of the first series that the rule keeps."""
    if not fires:
        return []
    rule = RULES[alert]
    labels = dict(re.findall(r'(\w+)="(.*?)"', next(iter(series))))
    if "by (bgplb_site, pool)" in rule["expr"] and not rule["expr"].startswith(("bgplb", "min without")):
        labels = {"pool": labels["pool"]}
    elif "by (bgplb_site, gateway)" in rule["expr"]:
        labels = {"gateway": labels["gateway"]}
    elif "by (bgplb_site)" in rule["expr"]:
        labels = {}
    summary = re.sub(r"\{\{ \$labels\.(\w+) \}\}", lambda found: labels[found[1]], rule["annotations"]["summary"])
    summary = summary.replace("{{ $value | humanizeDuration }}", "4m 0s")
    return [{"exp_labels": labels | rule["labels"], "exp_annotations": {"summary": summary}}]
