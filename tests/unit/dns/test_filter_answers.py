"""A gateway without etcd learns through the tunnel that it need no longer filter a server's clients."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dataplane.edge_views import ViewChannel
from fsm.keys import DesiredKey
from fsm.records.gateway_filters import GatewayFilter
from orchestrator.dns.evidence import Evidence, Layout
from orchestrator.gateway.edge_views import EdgeViews

ENDS = {"edge-1": ("10.77.0.0", "10.77.0.1"), "edge-2": ("10.77.0.2", "10.77.0.3")}


def store(*edges, gateway="gw-a"):
    filters = {DesiredKey("node", gateway, "filter", "web"): GatewayFilter(edges, ())}
    return SimpleNamespace(gateway_filters=filters, reports={})


@pytest.mark.parametrize(
    ("cache", "doubts", "released"),
    [
        (store("edge-1"), True, ["edge-2"]),
        (store("edge-2", gateway="gw-b"), True, ["edge-2"]),
        (store("edge-2"), True, []),
        (None, True, []),
        (store(), False, []),
    ],
    ids=["another edge's", "another gateway's", "still needed", "the server has no etcd", "not asked"],
)
def test_only_a_server_with_etcd_ends_the_filters_for_its_own_edge(monkeypatch, cache, doubts, released):
    def send(sender, datagrams):
        channels = *server._channels.values(), *gateway._channels.values()
        for data in datagrams:
            for each in (x for x in channels if x.ends[1:] == sender.ends[:0:-1]):
                each._receive(data)

    monkeypatch.setattr(ViewChannel, "_send", send)
    clock, filters = SimpleNamespace(now=lambda: 0.0), Mock(doubts=lambda _: doubts)
    devices = {x: SimpleNamespace(name=x, edge_ipv4=edge, gateway_ipv4=own) for x, (edge, own) in ENDS.items()}
    gateway = EdgeViews(
        clock, SimpleNamespace(by_device=lambda: devices, silent=frozenset()), Mock(), filters=filters, pace=None
    )
    layout = Layout((), {}, {"gw-a": ("bgplb-g0", *ENDS["edge-2"])})
    server = Evidence(layout, lambda: SimpleNamespace(name="edge-2"), clock, None)
    server.read_layout = lambda _: layout
    server.heard(cache)
    gateway._update(0.0)
    for _ in range(2):
        server.heard(cache)
    assert [each.args[0] for each in filters.release.call_args_list] == released
