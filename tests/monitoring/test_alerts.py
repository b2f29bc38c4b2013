"""Alerts: on metrics that exist, each fires when it should and not before, and the docs say what to do about it."""

import json
import re
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.pinned import pinned
from tests.style.sources import REPOSITORY

ALERTS, DASHBOARD = (REPOSITORY / "deploy" / "monitoring" / name for name in ("alerts.yaml", "dashboard.json"))
RULES: dict[str, Any] = {rule["alert"]: rule for rule in yaml.safe_load(ALERTS.read_text())["groups"][0]["rules"]}
CASES: dict[str, Any] = yaml.safe_load(Path(__file__).with_name("cases.yaml").read_text())


def metrics() -> dict[str, set[str]]:
    """Every metric that a daemon has, as Prometheus names it, with its labels, by the generated page."""
    rows = re.findall(
        r"^\| `(bgplb_\w+)` \| \w+ \| (.*?) \|", (REPOSITORY / "docs/reference/metrics.md").read_text(), re.M
    )
    return {name: set(re.findall(r"`(\w+)`", labels)) | {"instance", "job"} for name, labels in rows}


def shown() -> dict[str, tuple[str, str]]:
    """Each panel of the dashboard: what it asks for, and how it names that."""
    panels = json.loads(DASHBOARD.read_text())["panels"]
    return {f"{p['title']} {t['refId']}": (t["expr"], t["legendFormat"]) for p in panels for t in p["targets"]}


def test_every_metric_exists_with_its_labels() -> None:
    known, asked = metrics(), {alert: (rule["expr"], "") for alert, rule in RULES.items()} | shown()
    assert len(known) > 40
    assert len(asked) > 25
    for place, (expression, legend) in asked.items():
        found = re.findall(r"\b(bgplb_\w+)(?:\{(.*?)\})?", expression)
        assert found or "up{" in expression, place
        for name, selector in found:
            assert name in known, f"{place}: there is no {name}"
            assert set(re.findall(r"(\w+)=", selector)) <= known[name], f"{place}: {name} has {known[name]}"
        labels = set[str]().union(*(known[name] for name, _ in found))
        assert set(re.findall(r"\{\{(\w+)\}\}", legend)) <= labels, f"{place}: there are {labels}"


def test_each_alert_has_a_case_and_a_page_that_says_what_to_do() -> None:
    assert CASES.keys() == RULES.keys()
    page = (REPOSITORY / "docs" / "operations.md").read_text()
    assert re.findall(r"^#+ (Bgplb\w+)$", page, re.M) == list(RULES), "in the same order"


@pytest.mark.servers
def test_prometheus_fires_each_when_it_should(tmp_path: Path) -> None:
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


def expected(alert: str, fires: bool, series: dict[str, str]) -> list[dict[str, Any]]:
    """The alert as Prometheus tells it: labels of the first series, as far as the rule keeps them."""
    if not fires:
        return []
    rule = RULES[alert]
    labels = dict(re.findall(r'(\w+)="(.*?)"', next(iter(series))))
    if "by (pool)" in rule["expr"] and not rule["expr"].startswith("bgplb"):
        labels = {"pool": labels["pool"]}
    elif "sum(" in rule["expr"] or rule["expr"].startswith("max("):
        labels = {}
    summary = re.sub(r"\{\{ \$labels\.(\w+) \}\}", lambda found: labels[found[1]], rule["annotations"]["summary"])
    summary = summary.replace("{{ $value | humanizeDuration }}", "4m 0s")
    return [{"exp_labels": labels | rule["labels"], "exp_annotations": {"summary": summary}}]
