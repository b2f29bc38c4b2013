"""Names of metrics follow the conventions of Prometheus, and each says something."""

import re

import pytest
from prometheus_client.core import Metric

from tests.support.repository.pages import REPOSITORY
from tests.support.repository.sources import load_script

UNITS_NOT_BASE = ("_ms", "_milliseconds", "_kb", "_mb", "_percent", "_minutes")


def families() -> list[tuple[str, Metric]]:
    module = load_script(REPOSITORY / "docs" / "generate_metrics.py")
    return [(daemon, metric) for daemon, found in module.families().items() for metric in found]


@pytest.mark.parametrize(("daemon", "metric"), families(), ids=lambda value: getattr(value, "name", value))
def test_metrics_follow_naming_conventions_and_have_help_text(daemon: str, metric: Metric) -> None:
    assert re.fullmatch(r"bgplb_[a-z][a-z0-9_]*[a-z0-9]", metric.name)
    assert not metric.name.endswith(UNITS_NOT_BASE), "base units: seconds, bytes"
    assert not metric.name.endswith("_total"), "the client adds that to counters"
    assert len(metric.documentation.split()) >= 4, f"{daemon}: {metric.name} says nothing"


def test_metric_name_has_one_definition_across_daemons() -> None:
    texts: dict[str, set[tuple[str, str]]] = {}
    for _daemon, metric in families():
        texts.setdefault(metric.name, set()).add((metric.type, str(getattr(metric, "_labelnames", ""))))
    assert {name: kinds for name, kinds in texts.items() if len(kinds) > 1} == {}
