"""Which connections an edge prompts and names to a gateway, and which backends that gateway may reset."""

import asyncio
from dataclasses import replace
from ipaddress import ip_address
from types import SimpleNamespace

import pytest

from dataplane import resets
from dataplane.conntrack import query, wire
from dataplane.conntrack.wire import Connection
from dataplane.segments import reverse
from fsm.records import EdgePool, NodePool
from fsm.records.forwarding import Forward
from orchestrator.edge import resets as edge_resets
from orchestrator.edge.keeping import Hold, Keeping
from orchestrator.edge.shares import Loss, Share, ShareIndex
from orchestrator.gateway.resets import LostConnections, dead_end_test

CLIENT, PUBLIC, POOL, OTHER_POOL = "198.51.100.9", "203.0.113.1", "10.79.0.1", "10.79.0.2"
GATEWAY, SESSION, BACKEND, POD = "192.168.1.11", "192.168.1.240", "192.168.1.20", "10.42.0.5"
COMMAND = EdgePool((f"{POOL}/32",), "gw-a", 1)


def flow(target, answering, seen_as=CLIENT, port=40000, state=wire.ESTABLISHED, protocol=wire.TCP, source=CLIENT):
    source, target, answering, seen_as = (ip_address(x).packed for x in (source, target, answering, seen_as))
    client, service, status = port.to_bytes(2), (443).to_bytes(2), query.DESTINATION_NAT * (target != answering)
    return Connection(protocol, source, client, target, service, answering, service, seen_as, client, state, status, 9)


def pool(to=None, *, masquerade=True, session=()):
    forwards = () if to is None else (Forward(POOL, "tcp", 443, 443, to, 443, masquerade),)
    return NodePool((f"{POOL}/32",), False, 1, session_addresses=session, forwards=forwards)


@pytest.mark.parametrize(
    ("spec", "entry", "is_cluster_node", "is_reset"),
    [
        pytest.param(pool(BACKEND), flow(POOL, BACKEND, GATEWAY), False, True, id="hidden client"),
        pytest.param(pool(""), flow(POOL, GATEWAY), False, True, id="service on the gateways"),
        pytest.param(pool(), flow(POOL, POD, GATEWAY), True, True, id="Cluster Service"),
        pytest.param(pool(session=(SESSION,)), flow(POOL, POD), True, True, id="Local Service"),
        pytest.param(pool(session=(SESSION,)), flow(POOL, POD, SESSION), True, False, id="session address"),
        pytest.param(pool(BACKEND, masquerade=False), flow(POOL, BACKEND), True, False, id="kept client address"),
        pytest.param(pool(GATEWAY, masquerade=False), flow(POOL, GATEWAY), False, False, id="kept, on this host"),
        pytest.param(pool(), flow(POOL, POOL), True, False, id="only routed"),
        pytest.param(pool(), flow(POOL, BACKEND), False, False, id="the operator's own DNAT"),
    ],
)
def test_a_gateway_resets_only_backends_that_no_other_can_reach(spec, entry, is_cluster_node, is_reset):
    assert dead_end_test([spec], [GATEWAY, SESSION], is_cluster_node=is_cluster_node)(entry) == is_reset


@pytest.mark.parametrize(
    ("owned_in_turn", "stops"),
    [
        pytest.param([{"mail"}, {"mail", "web"}], True, id="a pool comes"),
        pytest.param([{"web"}, set(), {"web"}], True, id="it learns late that it had lost the pool"),
        pytest.param([{"mail"}, {"mail"}], False, id="it has another pool all along"),
        pytest.param([{"mail"}, set()], False, id="a pool leaves"),
    ],
)
def test_a_gateway_stops_resetting_backends_once_it_gets_a_pool(owned_in_turn, stops):
    """Otherwise it resets each new connection that has the ends of a lost one."""
    tunnels = SimpleNamespace(by_device=lambda: {"bgplb-e0": None})
    pools = SimpleNamespace(tunnels=tunnels, runtime=SimpleNamespace(clock=None), owned=lambda: owned_in_turn[0])
    gateway = LostConnections(None, pools, dict, lambda tunnel: PUBLIC)
    (request,) = resets.encode_requests([resets.public_ends(flow(POOL, BACKEND))])
    gateway._on_request(PUBLIC, request)
    for owned in owned_in_turn[1:]:
        pools.owned = owned.copy
        gateway.on_batch_end(None)
    assert len(gateway._queues["bgplb-e0"]._waiting) == (0 if stops else 1)


class Edge:
    """`LostFlows` on an edge whose pool `web` has just moved from gw-a to gw-b, with a clock that never waits."""

    def __init__(self, monkeypatch, flows):
        self.now_s, self.prompted, self.told, self.is_back = 0.0, [], [], False
        self.state = SimpleNamespace(
            fence=SimpleNamespace(pools={"web": SimpleNamespace(command=replace(COMMAND, owner="gw-b"))}),
            keeping={},
            base=SimpleNamespace(tunnels=[SimpleNamespace(name="gw-a", probe_ipv4="")]),
        )
        self.keeper = SimpleNamespace(index=lambda shares: ShareIndex(shares, {"gw-b": 2}, 0xFF, ()))
        pools = SimpleNamespace(
            runtime=SimpleNamespace(
                clock=SimpleNamespace(now=lambda: self.now_s, sleep=self.sleep), log=lambda *_, **__: None
            ),
            keeper=self.keeper,
            state=self.state,
            health=SimpleNamespace(passes=lambda _: self.is_back),
            tunnels=SimpleNamespace(links={"gw-a": SimpleNamespace(device="")}),
            moves=SimpleNamespace(entry_for=lambda _: SimpleNamespace(forwarding=SimpleNamespace(installed=True))),
        )
        monkeypatch.setattr(query, "entries", lambda *_: flows)
        monkeypatch.setattr(resets, "look_up", lambda connections: [None] * len(connections))
        monkeypatch.setattr(resets.SegmentSender, "send", lambda _, x, __: self.prompted.append((self.now_s, x)))
        monkeypatch.setattr(edge_resets, "probe_source", lambda _: "")
        monkeypatch.setattr(
            edge_resets, "send_request", lambda *words: self.told.extend(resets.decode_request(words[3]))
        )
        monkeypatch.setattr(edge_resets, "wait_for_event", lambda *_: asyncio.sleep(0))
        self.controller = edge_resets.LostFlows(pools, "bgplb-", lambda: True, None)

    async def sleep(self, seconds):
        self.now_s += seconds
        await asyncio.sleep(0)

    async def lose(self, share, then=lambda: None):
        task = asyncio.create_task(self.controller.run())
        self.keeper.on_lost([Loss(share, "gw-a")])
        for step in (then, lambda: None):
            for _ in range(2000):
                await asyncio.sleep(0)
            step()
        assert not task.done()
        task.cancel()

    def prompts_of(self, entry):
        return [at_s for at_s, ends in self.prompted if reverse(ends) == resets.public_ends(entry)]


async def test_an_edge_prompts_only_the_open_connections_of_the_gateway_that_lost_them(monkeypatch):
    lost = flow(PUBLIC, POOL)
    others = [
        flow(PUBLIC, POOL, port=1)._replace(mark=2),  # began on the new owner
        flow(PUBLIC, OTHER_POOL, port=2),
        flow(PUBLIC, POOL, port=3, state=wire.CLOSED),
        flow(PUBLIC, POOL, port=4, state=0, protocol=wire.UDP),
        flow(CLIENT, CLIENT, PUBLIC, source=POOL),  # outbound
    ]
    edge = Edge(monkeypatch, [*others, lost])
    edge.is_back = True
    await edge.lose(Share("web", replace(COMMAND, owner="gw-b"), keeping=Keeping("gw-a", (Hold("gw-a", 2, 0, 9),))))
    assert len(edge.prompted) == len(edge.prompts_of(lost)) == len(resets.CLIENT_PROMPTS)
    assert edge.told == [resets.translated_ends(lost)] * edge_resets.TELLINGS


async def test_a_pool_with_a_session_address_gets_few_prompts_and_none_before_the_address_has_moved(monkeypatch):
    edge = Edge(monkeypatch, [entry := flow(PUBLIC, POOL)])
    await edge.lose(Share("web", replace(COMMAND, notify=True)))
    first_s, second_s = edge.prompts_of(entry)
    assert edge_resets.HEAD_START_S + edge_resets.TAKEOVER_S <= first_s < second_s < 1


@pytest.mark.parametrize("has_pool_again", [False, True])
async def test_a_gateway_is_told_when_it_returns_unless_it_has_the_pool_again(monkeypatch, has_pool_again):
    edge = Edge(monkeypatch, [flow(PUBLIC, POOL)])

    def comes_back():
        assert not edge.told
        edge.is_back = True
        if has_pool_again:
            edge.state.fence.pools["web"].command = COMMAND

    await edge.lose(Share("web", COMMAND), comes_back)
    assert bool(edge.told) != has_pool_again


async def test_prompts_are_bounded_in_rate_and_number(monkeypatch):
    monkeypatch.setattr(resets, "MAX_WAITING", 900)
    edge = Edge(monkeypatch, [])
    queue = resets.ClientPrompts(SimpleNamespace(now=lambda: edge.now_s, sleep=edge.sleep), list)
    for first in range(0, 1200, 30):
        queue.add([resets.public_ends(flow(PUBLIC, POOL, port=first + n)) for n in range(30)], prompts=1)
    await queue.send()
    assert len(edge.prompted) == 900
    assert 900 / edge.now_s == pytest.approx(2000)
