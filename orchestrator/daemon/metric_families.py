"""Builds the Prometheus metric families that the daemons compute at scrape time."""

from collections.abc import Iterable

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

Labels = tuple[str, ...]
Samples = Iterable[tuple[Labels, float]]


def gauge(name: str, text: str, labels: Labels = (), samples: Samples = (), value: float | None = None) -> Metric:
    """Build the gauge `bgplb_NAME` with the help text `text`, from `samples` or, without labels, from a `value`."""
    return _filled(GaugeMetricFamily(f"bgplb_{name}", text, labels=labels), samples, value)


def counter(name: str, text: str, labels: Labels = (), samples: Samples = (), value: float | None = None) -> Metric:
    """Build the counter `bgplb_NAME_total` in the same way."""
    return _filled(CounterMetricFamily(f"bgplb_{name}", text, labels=labels), samples, value)


def _filled(family: GaugeMetricFamily | CounterMetricFamily, samples: Samples, value: float | None) -> Metric:
    for labels, number in samples if value is None else [((), value)]:
        family.add_metric(labels, float(number))
    return family
