"""A Prometheus registry that computes metrics at scrape time, and the metrics common to all daemons."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress

from prometheus_client import CollectorRegistry
from prometheus_client.core import Metric

from dataplane.host import usage
from orchestrator.config.sections import Etcd
from orchestrator.process.exposition import CallbackCollector, gauge
from orchestrator.process.process import VERSION
from orchestrator.store.validity import expiry_s


def registry_of(callback: Callable[[], Iterable[Metric]]) -> CollectorRegistry:
    """Return a Prometheus registry that exposes only the metrics that `callback` produces on each scrape."""
    registry = CollectorRegistry()
    registry.register(CallbackCollector(callback))
    return registry


def common_metrics(etcd: Etcd | None = None) -> Iterator[Metric]:
    """Yield the build version and the expiry times of the daemon's etcd certificates."""
    yield gauge("build_info", "Always 1; the label has the running version", ("version",), [((VERSION,), 1)])
    expiry = []
    for path in (etcd.ca, etcd.cert) if etcd is not None else ():
        with suppress(OSError, ValueError):  # an unreadable file is reported elsewhere
            if etcd and path:
                expiry.append(((str(path),), expiry_s(path, etcd)))
    text = "Unix time at which a certificate for etcd expires, by its file"
    yield gauge("certificate_expires_timestamp_seconds", text, ("file",), expiry)


def conntrack_metrics() -> Iterator[Metric]:
    """Yield the size and the limit of the host's conntrack table, without samples if it has none."""
    entries, limit = (table.entries, table.limit) if (table := usage.conntrack()) is not None else (None, None)
    yield gauge("host_conntrack_entries", "Entries in the kernel's connection tracking table", value=entries)
    yield gauge("host_conntrack_limit", "nf_conntrack_max: new connections are dropped at this size", value=limit)
