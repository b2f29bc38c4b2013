"""Limits and budgets on a real conntrack table, packet by packet. The guard is told that the table is small."""

import asyncio
from dataclasses import replace
from ipaddress import ip_address
from types import SimpleNamespace

import pytest

from dataplane.conntrack import query, wire
from dataplane.conntrack.census import PoolFlows
from dataplane.host import usage
from dataplane.host.namespace import in_namespace
from dataplane.host.sysctl import Sysctls
from dataplane.netlink.transport import NETLINK_NETFILTER, NetlinkSocket
from dataplane.nft import program
from dataplane.nft.client_limits import ClientLimits
from dataplane.nft.forwarding import forward_rules, mapping_rules
from fsm.budgets import OUTBOUND, reserve
from fsm.records.forwarding import Forward, PortMapping
from orchestrator.monitor.clients import controller
from orchestrator.monitor.clients.reporting import client_metrics
from tests.contract.kernel.router import Router, tcp, udp

pytestmark = [pytest.mark.slow, pytest.mark.root]
SIZE, TIME_WAIT = 2048, 7
ADDRESSES = {
    "public": ("192.0.2.1", "2001:db8::1"),
    "web": ("10.79.0.1", "fd79::1"),
    "mail": ("10.79.0.2", "fd79::2"),
    "probe": ("10.77.0.9", "fd77::9"),
    "busy": ("198.51.100.9", "2001:db8:a::9"),
    "same": ("198.51.100.9", "2001:db8:a:0:ffff::1"),
    "name": ("198.51.100.9", "2001:db8:a::/64"),
    "other": ("198.51.100.10", "2001:db8:a:1::9"),
}


class Host:
    def __init__(self, router, at):
        self.router, self.at, self.now = router, at, 0.0
        self.mappings = {"web": [PortMapping("", protocol, 80, 80, at.web) for protocol in ("tcp", "udp")]}
        self.mappings["mail"] = [PortMapping("", "tcp", 25, 25, at.mail)]
        router.load(mapping_rules([*self.mappings["web"], *self.mappings["mail"]], "t"))
        self.start()

    def start(self, role="edge"):
        clock = SimpleNamespace(now=lambda: self.now)
        self.guard = controller.ClientGuard(
            SimpleNamespace(role=role, clock=clock, store_session=None, log=lambda *_, **fields: print(fields)),
            ClientLimits("" if role == "edge" else "w*", self.router.namespace),
            lambda: [("web", [self.at.web]), ("mail", [self.at.mail])],
            lambda: round(self.now * 1000),
            mappings=lambda: self.mappings,
            exempt=lambda: [self.at.probe],
        )

    async def limit(self, pool="web", **fields):
        self.mappings[pool] = [replace(each, **fields) for each in self.mappings[pool]]
        await self.guard.prepare()
        assert not self.guard.warnings()

    async def tick(self, seconds=10):
        self.now += seconds
        await self.guard.tick()

    def admits(self, client, count=1, port=80, protocol=tcp, target=None):
        return sum(
            bool(self.router.send("wan", client, target or self.at.public, protocol(port))) for _ in range(count)
        )

    def flows(self):
        return list(query.entries(wire.CONFIRMED, wire.CONFIRMED, self.router.namespace))

    def set_state(self, state):
        """Let all connections complete their handshake, or close."""
        flows = self.flows()
        query.delete(flows, self.router.namespace)
        sock = NetlinkSocket(NETLINK_NETFILTER, self.router.namespace)
        for flow in flows:
            changed = flow._replace(state=state, status=wire.CONFIRMED | wire.SEEN_REPLY | wire.ASSURED)
            assert sock.batch([wire.create_request(changed)], wire.with_sequence) == [None]
        sock.close()

    def age(self):
        """Make the unanswered entries look older, by raising the timeout from which they count down."""
        for name in ("udp_timeout", "tcp_timeout_syn_sent"):
            Sysctls(self.router.namespace).write(f"net.netfilter.nf_conntrack_{name}", "200")

    def has_table(self):
        return "bgplb_clients" in self.router.run("nft", "list tables")


@pytest.fixture(params=[4, 6])
def at(request):
    return SimpleNamespace(version=request.param, **{name: x[request.param == 6] for name, x in ADDRESSES.items()})


@pytest.fixture
def host(at, monkeypatch):
    def small_table(real=usage.conntrack):
        with in_namespace(router.namespace):
            return real()._replace(limit=SIZE)

    async def load(_table, script, *_, **__):  # `ip netns exec` needs a namespace with a name
        router.run("nft", "-f", "-", text=script)

    monkeypatch.setattr(program, "load", load)
    with Router(at.version, {"t0": [at.web, at.mail], "wan": ["default"]}, [at.public]) as router:
        monkeypatch.setattr(usage, "conntrack", small_table)
        monkeypatch.setattr(controller, "raise_limit", lambda: None)
        monkeypatch.setattr(controller, "PoolFlows", lambda *a, **k: PoolFlows(*a, **k, namespace=router.namespace))
        yield Host(router, at)


@pytest.mark.parametrize("protocol", [tcp, udp])
@pytest.mark.parametrize("limit", [{"client_connections": 5}, {"client_rate": 5, "client_rate_period_s": 3600}])
async def test_a_limit_holds_for_one_client_and_port_through_changes_and_a_restart(host, at, limit, protocol):
    await host.limit(**limit)
    flow = protocol(80)
    assert all(host.router.send("wan", at.busy, at.public, flow) for _ in range(10)), "one flow counts once"
    assert host.admits(at.same, 10, protocol=protocol) == 4
    assert host.router.send("wan", at.busy, at.public, flow)
    assert (host.admits(at.other, 5, protocol=protocol), host.admits(at.busy, 10, port=25)) == (5, 10)
    await host.tick()
    report = host.guard.reports.report()
    assert [(x.pool, x.reason, x.clients, x.refused) for x in report.overloads] == [("web", "limit", (at.name,), 6)]
    assert [(x.address, x.open) for x in report.pools["web"].busiest if x.limited] == [(at.name, 5)]
    host.start()
    await host.limit("mail", client_connections=2000)
    assert not host.admits(at.busy, protocol=protocol)
    for pool in ("web", "mail"):
        await host.limit(pool, client_connections=0, client_rate=0)
        assert host.admits(at.busy, protocol=protocol)
    assert not host.has_table()


async def test_closed_connections_free_a_limit_and_a_flushed_one_returns(host, at):
    await host.limit(client_connections=3)
    assert host.admits(at.busy, 5) == 3
    host.set_state(TIME_WAIT)
    await asyncio.sleep(0.05)  # the kernel collects closed ones once per jiffy
    assert host.admits(at.busy, 5) == 3
    for damage in ("flush", "delete"):
        host.router.run("nft", f"{damage} table inet bgplb_clients")
        await host.tick()
        assert host.admits(at.other, 5) == 3


async def test_a_budget_begins_with_the_pressure_and_ends_with_it(host, at):
    assert host.admits(at.busy, 1400) == 1400
    await host.tick()
    assert not host.has_table() and not host.guard.warnings()
    for _ in range(10):
        host.admits(at.same, 100)
        host.set_state(wire.ESTABLISHED)
        await host.tick()
    assert 1650 < len(host.flows()) < 1750
    assert not host.admits(at.busy)
    assert (host.admits(at.other, 10), host.admits(at.busy, 10, port=25), host.admits(at.busy, 10, 22)) == (10, 10, 10)
    (warning,) = host.guard.warnings()
    assert warning.urgent and f"{at.name} at web" in warning.detail
    refused, heavy, _ = client_metrics(host.guard.reports, on_edge=True)
    assert refused.samples[0].value > 600 and heavy.samples[0].value == 1
    host.admits(at.busy, 10, target=at.other)
    host.set_state(TIME_WAIT)
    await host.tick()
    assert len(host.flows()) == 10, "closed connections of no pool stay"
    assert host.admits(at.busy, 100) == 100
    await host.tick(200)
    assert not host.has_table() and not host.guard.warnings()


@pytest.mark.parametrize("role", ["edge", "node"])
async def test_a_flood_between_two_ticks_is_cut_back_only_on_an_edge(host, at, role):
    host.start(role)
    host.admits(at.other, 100, target=at.web)
    await host.tick()
    host.admits(at.busy, SIZE - 100, target=at.web)
    host.set_state(wire.ESTABLISHED)
    await host.tick()
    assert len(host.flows()) < 0.9 * SIZE if role == "edge" else len(host.flows()) == SIZE
    assert sum(flow.source == ip_address(at.other).packed for flow in host.flows()) == 100
    assert host.admits(at.busy, 10, target=at.web) < 2
    await host.guard.close()
    assert not host.has_table()


async def test_a_restart_costs_a_client_above_its_budget_no_connection(host, at):
    host.admits(at.busy, 1900)
    host.set_state(wire.ESTABLISHED)
    host.start()
    for _ in range(2):
        await host.tick()
    assert len(host.flows()) == 1900 and not host.admits(at.busy)


async def test_a_gateway_that_refuses_a_crowd_admits_the_edge_s_probes(host, at):
    host.start("node")
    for number in range(90):
        host.admits(f"203.0.113.{number}" if at.version == 4 else f"2001:db8:c:{number}::1", 20, target=at.web)
    host.set_state(wire.ESTABLISHED)
    await host.tick()
    assert not host.admits(at.other, target=at.web)
    assert host.admits(at.probe, target=at.web) and host.admits(at.other, target=at.mail)


async def test_outbound_connections_have_a_budget(host, at):
    for _ in range(1800):
        host.router.send("t0", at.web, at.busy, tcp(6881))
    host.set_state(wire.ESTABLISHED)
    await host.tick()
    assert not host.router.send("t0", at.web, at.busy, udp(6881)) and host.admits(at.other)
    assert host.guard.reports.heavy() == [("web", OUTBOUND)] and "--deny" not in host.guard.warnings()[0].fix


async def test_failed_attempts_do_not_lock_a_client_out(host, at):
    await host.limit(client_connections=3)
    assert host.admits(at.busy, 4) == 3
    host.age()
    await host.tick()
    await asyncio.sleep(0.05)
    assert host.admits(at.busy, 4) == 3


async def test_single_datagrams_that_fill_the_table_are_discarded_and_cost_no_connection(host, at):
    host.admits(at.busy, 200)
    host.set_state(wire.ESTABLISHED)
    host.admits(at.busy, SIZE - 205, protocol=udp)
    host.admits(at.other, 5, protocol=udp)
    host.age()
    await host.tick()
    assert [flow.protocol for flow in sorted(host.flows())] == [wire.TCP] * 200 + [wire.UDP] * 5
    assert host.admits(at.busy, 10, protocol=udp) == 10


async def test_the_pause_after_a_slow_count_ends_before_the_reserve_is_used(host, at, monkeypatch):
    def slow_count(*arguments, real=PoolFlows.count, **options):
        host.now += 2
        return real(*arguments, **options)

    monkeypatch.setattr(PoolFlows, "count", slow_count)
    host.admits(at.other)
    await host.tick()
    for _ in range(9):
        host.admits(at.busy, 250)
        host.set_state(wire.ESTABLISHED)
        assert len(host.flows()) < SIZE - reserve(SIZE)
        await host.tick(0.75)


def test_a_gateway_scatters_a_busy_client_s_consecutive_ports(host, at):
    forward = Forward(at.public, "tcp", 80, 80, at.web, 80)
    rules = forward_rules([forward], nat_ports={forward: range(1024, 32768)})
    host.router.ip(f"address add {at.probe} dev t0 {'nodad' * (at.version == 6)}")
    host.router.load(rules)
    assert host.admits(at.busy, 200) == 200
    ports = {int.from_bytes(flow.answered_port) for flow in host.flows()}
    assert sum(port + 1 in ports for port in ports) < 50 and max(ports) < 32768
