"""A Prometheus registry that computes metrics at scrape time, and the metrics common to all daemons."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress

from prometheus_client import CollectorRegistry
from prometheus_client.core import GaugeMetricFamily, Metric

from dataplane.host import usage
from orchestrator.config.sections import Etcd
from orchestrator.daemon.process import VERSION


class Collected:
    """A collector that calls `make` on each scrape."""

    def __init__(self, make: Callable[[], Iterable[Metric]]) -> None:
        self._make = make

    def collect(self) -> Iterable[Metric]:
        """Compute the current metrics."""
        return self._make()


def registry_of(make: Callable[[], Iterable[Metric]]) -> CollectorRegistry:
    """Return a Prometheus registry that exposes only the metrics that `make` produces on each scrape."""
    registry = CollectorRegistry()
    registry.register(Collected(make))
    return registry


def common_metrics(etcd: Etcd | None = None) -> Iterator[Metric]:
    """Yield the build version and the expiry times of the daemon's etcd certificates."""
    build = GaugeMetricFamily("bgplb_build_info", "Always 1; the label has the running version", labels=["version"])
    build.add_metric([VERSION], 1)
    yield build
    ends = GaugeMetricFamily(
        "bgplb_certificate_expires_timestamp_seconds",
        "Unix time at which a certificate for etcd expires, by its file",
        labels=["file"],
    )
    for path in (etcd.ca, etcd.cert) if etcd is not None else ():
        from orchestrator.store.certificates import first_end  # import cryptography only on a scrape

        with suppress(OSError, ValueError):  # an unreadable file is reported elsewhere
            if path is not None:
                ends.add_metric([str(path)], first_end(path).timestamp())
    yield ends


def conntrack_metrics() -> Iterator[Metric]:
    """Yield the size and the limit of the host's conntrack table, without samples if it has none."""
    entries = GaugeMetricFamily("bgplb_host_conntrack_entries", "Entries in the kernel's connection tracking table")
    limit = GaugeMetricFamily(
        "bgplb_host_conntrack_limit", "nf_conntrack_max: new connections are dropped at this size"
    )
    if (table := usage.conntrack()) is not None:
        entries.add_metric([], table.entries)
        limit.add_metric([], table.limit)
    yield from (entries, limit)
