"""The Prometheus metrics of the server state machines."""

from collections.abc import Iterator, Sequence

from prometheus_client.core import Metric

from fsm.records.servers import ServerRecord
from orchestrator.process.exposition import gauge


def server_metrics(records: Sequence[ServerRecord] = ()) -> Iterator[Metric]:
    states = [((each.name, each.state), 1) for each in records]
    yield gauge(
        "server_state", "1 for the state of each of several servers; needs no etcd", ("server", "state"), states
    )
    drains = [((each.name,), bool(each.drain)) for each in records]
    yield gauge("server_drained", "1 while a server is drained, even if it is down", ("server",), drains)
    closed = [((each.name,), len(each.closed)) for each in records]
    yield gauge("server_closed_ports", "Ports that answer only at other servers' addresses", ("server",), closed)
