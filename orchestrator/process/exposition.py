"""Builds the Prometheus metrics that daemons compute at scrape time, renders them in small batches, and caches them.

With a thousand pools the text is half a megabyte, and rendering it at once would block the event loop for longer than a
failover may take. The cache bounds the cost of frequent scrapes.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence

from prometheus_client import CollectorRegistry
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.exposition import generate_latest
from prometheus_client.samples import Sample

from fsm.ports import Clock
from orchestrator.process.response_cache import ResponseCache

Labels = tuple[str, ...]
Samples = Iterable[tuple[Labels, float]]


class CallbackCollector:
    """A collector that calls `callback` on each scrape."""

    def __init__(self, callback: Callable[[], Iterable[Metric]]) -> None:
        self._callback = callback

    def collect(self) -> Iterable[Metric]:
        return self._callback()


class Series[T]:
    """Builds gauges with a sample for each of `items`, such as pools. An item's name is the value of `label`."""

    def __init__(self, label: str, items: Iterable[tuple[str, T]]) -> None:
        self._label, self._items = label, list(items)

    def gauge(self, name: str, text: str, value: Callable[[T], float | None]) -> Metric:
        """Build a gauge, without the items whose `value` is None."""
        samples = (((key,), number) for key, item in self._items if (number := value(item)) is not None)
        return gauge(name, text, (self._label,), samples)


def in_batches[T](items: Sequence[T], size: int) -> Iterator[Sequence[T]]:
    """Split `items` into batches. Without items there is an empty one, so that its families are still exposed."""
    return (items[start : start + size] for start in range(0, max(len(items), 1), size))


def gauge(name: str, help_text: str, labels: Labels = (), samples: Samples = (), value: float | None = None) -> Metric:
    """Build the gauge `bgplb_NAME` from `samples` or, without labels, from a `value`."""
    return _filled(GaugeMetricFamily(f"bgplb_{name}", help_text, labels=labels), samples, value)


def counter(
    name: str, help_text: str, labels: Labels = (), samples: Samples = (), value: float | None = None
) -> Metric:
    """Build the counter `bgplb_NAME_total` in the same way."""
    return _filled(CounterMetricFamily(f"bgplb_{name}", help_text, labels=labels), samples, value)


def _filled(family: GaugeMetricFamily | CounterMetricFamily, samples: Samples, value: float | None) -> Metric:
    for labels, number in samples if value is None else [((), value)]:
        family.add_metric(labels, float(number))
    return family


SAMPLE_BATCH_SIZE = 50
"""Samples per batch: less than a millisecond of work."""
PAUSE_S = 0.002
"""Pause between batches, in which the daemon's other tasks run."""


class Exposition:
    """Renders a registry in Prometheus text format. A collector may yield one gauge family in several parts."""

    def __init__(self, registry: CollectorRegistry, clock: Clock) -> None:
        self._registry, self._clock = registry, clock
        self._cache = ResponseCache(self._render, clock)

    async def text(self) -> bytes:
        """Return all metrics in Prometheus text format, from a cache that is at most a second old."""
        return await self._cache.body()

    async def _render(self) -> bytes:
        families: dict[str, list[bytes]] = {}
        for metric in self._registry.collect():
            family = families.setdefault(metric.name, [])
            for samples in _batches(metric):
                text = _render_batch(metric, samples)
                # Only a family's first batch keeps the HELP and TYPE lines.
                family.append(text.split(b"\n", 2)[2] if family else text)
                await self._clock.sleep(PAUSE_S)
        # With thousands of pools this copies megabytes, which `join` does without the GIL.
        return await asyncio.to_thread(b"".join, [batch for family in families.values() for batch in family])


def _batches(metric: Metric) -> Iterable[Sequence[Sample]]:
    """Split a gauge's samples into batches. Other types stay whole: their samples are few and interdependent."""
    return in_batches(metric.samples, SAMPLE_BATCH_SIZE) if metric.type == "gauge" else (metric.samples,)


def _render_batch(metric: Metric, samples: Sequence[Sample]) -> bytes:
    batch = Metric(metric.name, metric.documentation, metric.type)
    batch.samples = list(samples)
    return generate_latest(CallbackCollector(lambda: [batch]))
