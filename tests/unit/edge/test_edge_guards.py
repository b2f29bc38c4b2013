"""What an edge leaves to other programs and to other servers, and how it reports that."""

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from dataplane.firewall.evaluation import Firewall
from dataplane.host.networks import HostNetwork
from dataplane.host.sockets import Listener
from dataplane.netlink.lookup import Hop
from fsm.health.availability import blocks
from fsm.health.features import Requirements, filter_snapshot
from fsm.health.gateway import HealthSnapshot, Liveness, assess_gateway
from fsm.records import EdgeGatewaySpec, EdgePool, EdgeReport, EdgeSpec, GatewayObservation, PathFault
from fsm.records.forwarding import PortMapping
from fsm.records.usage import PortUse
from fsm.types import Health, Heartbeat
from orchestrator.edge import ipv6, port_mappings, precedence, usage
from orchestrator.edge.reporting import _within_limit
from orchestrator.edge.state import EdgeState
from orchestrator.edge.usage import _merged
from orchestrator.monitor.path.served import served_layout
from orchestrator.store.schema.admission import admit_as
from orchestrator.store.schema.records import decode, encode
from tests.support.agents.edge_world import EdgeWorld, command, serving
from tests.support.agents.fakes import make_tunnel_config
from tests.support.fsm.fencing import accept
from tests.support.waiting import eventually

OWN = "198.51.100.2"
SERVERS = EdgeSpec("edge-1", OWN, 1), EdgeSpec("edge-2", "203.0.113.2", 1)
WEB = PortMapping("", "tcp", 442, 444, "10.79.0.1")
RULE = PortUse("tcp", 443, 443, OWN, "of Docker")


class Edge:
    """The port mappings of one of two servers, which has only IPv4. Each pass starts a new agent from its file."""

    def __init__(self, tmp_path):
        self.config = EdgeWorld(tmp_path).config
        self.state = EdgeState("key", replace(make_tunnel_config("edge", "edge-1"), independent_edges=SERVERS))
        self.uptime_s = precedence.BOOT_S
        self.runtime = AsyncMock(clock=SimpleNamespace(now=lambda: self.uptime_s))
        self.reporter = SimpleNamespace()
        self.tunnels = SimpleNamespace(links={})
        self.command_queue = SimpleNamespace(pending={})
        self.persisted = self
        self.host = port_mappings._HostNetwork({f"{OWN}/24": 2})

    def save_async(self, state):
        self.state = decode(encode(state), EdgeState)

    def receive(self, *mappings, released=False):
        pool = EdgePool(("fd79::1/128" if mappings and mappings[0].version == 6 else "10.79.0.1/32",), "gw-a", 1)
        pool = replace(pool, port_mappings=mappings)
        state = self.state if released else precedence.with_new_ports(self.state, "web", pool)
        self.save_async(replace(state, fence=accept(state.fence, "web", pool, 1)))

    async def mapped(self, *rules, readable=True):
        agent = self.agent = port_mappings.PortMappings(self.config, self)
        agent._lookup.read_rules = tuple
        agent._read_host = AsyncMock(return_value=self.host)
        agent._nat_rules = SimpleNamespace(read=AsyncMock(return_value=list(rules)), is_current=readable)
        await agent.prepare()
        await agent.close()
        return [port for each in agent._active for port in each.ports]

    def faults(self):
        assert all(each.fix for each in self.agent.faults())
        return [(each.kind, each.mapping, *each.prefixes) for each in self.agent.faults() if each.certain]


@pytest.fixture
def edge(tmp_path):
    return Edge(tmp_path)


async def test_an_older_nat_rule_has_its_port_whenever_it_exists(edge):
    edge.receive(WEB)
    for _ in range(2):
        assert await edge.mapped(RULE) == [442, 444]
        assert edge.faults() == [("in-use", "442-444/tcp", "10.79.0.1/32")]
        assert "remove that rule" in edge.agent.faults()[0].fix
        assert served_layout(edge.config, (edge.state, edge.agent.faults())).declined == {WEB}
        assert (await edge.mapped(), edge.faults()) == ([442, 443, 444], [])
    edge.receive(replace(WEB, end_port=442))
    await edge.mapped()
    assert edge.state.yielded_ports == ()


async def test_a_later_rule_gets_only_the_ports_that_are_mapped_after_it(edge):
    edge.receive(WEB)
    await edge.mapped()
    edge.receive(replace(WEB, end_port=445, sources=("192.0.2.0/24",)))
    assert await edge.mapped(replace(RULE, end_port=445)) == [442, 443, 444]


async def test_an_upgrade_drops_no_mapping(edge):
    edge.receive(WEB, released=True)
    edge.receive(WEB)
    assert await edge.mapped(RULE) == [442, 443, 444]


@pytest.mark.parametrize(("uptime_s", "readable"), [(20, True), (1000, False)])
async def test_a_rule_that_could_not_be_seen_at_first_is_still_older(edge, uptime_s, readable):
    edge.uptime_s = uptime_s
    edge.receive(WEB)
    assert await edge.mapped(readable=readable) == [442, 443, 444]
    assert await edge.mapped(RULE) == [442, 444]


async def test_no_saved_state_has_a_new_mapping_without_its_mark(tmp_path):
    world = EdgeWorld(tmp_path)
    async with serving(world):
        mapped = command("gw-a", 2, port_mappings=(replace(WEB, to="192.0.2.1"),))
        world.deliver(("web", mapped))
        await world.confirmed(mapped)
    saved = [state for _, state in world.since(0, "save") if state.fence.highest_epoch == 2]
    assert saved and all(state.new_ports for state in saved)


async def test_a_kept_port_is_not_mapped_while_its_program_restarts(edge):
    edge.config = edge.config.model_copy(update={"kept_ports": ("443/tcp",)})
    edge.receive(WEB)
    for rules in ([RULE], []):
        assert await edge.mapped(*rules) == [442, 444]
        assert edge.faults() == [("kept-port", "442-444/tcp", "10.79.0.1/32")]


async def test_a_kept_port_is_still_mapped_on_an_extra_address(edge):
    edge.config = edge.config.model_copy(update={"kept_ports": ("443/tcp",)})
    edge.receive(replace(WEB, address="192.0.2.9"))
    assert await edge.mapped() == [442, 443, 444]


@pytest.mark.parametrize(
    ("before", "now", "due"), [(22, 443, True), (443, 22, True), (22, 23, False), (443, 443, False)]
)
async def test_only_a_change_of_listeners_on_mapped_ports_starts_a_pass(edge, monkeypatch, before, now, due):
    edge.host = replace(edge.host, listening=[Listener("tcp", OWN, before)])
    edge.receive(WEB)
    await edge.mapped()
    monkeypatch.setattr(port_mappings, "listeners", lambda _: [Listener("tcp", OWN, now)])
    assert await edge.agent._has_port_changed() is due


async def test_a_server_without_an_ipv6_address_serves_only_a_routed_one(edge):
    edge.host = replace(edge.host, uplinks={6: Hop(2, 254, "fe80::1")})
    edge.receive(replace(WEB, to="fd79::1"))
    assert (await edge.mapped(), edge.faults()) == ([], [("no-family", "", "::/0")])
    assert not served_layout(edge.config, (edge.state, edge.agent.faults())).families
    edge.receive(replace(WEB, address="2001:db8::9", to="fd79::1"))
    assert (await edge.mapped(), edge.faults()) == ([442, 443, 444], [])


@pytest.mark.parametrize("prefixes", [("2001:db8:2::/64",), ("192.0.2.0/26", "2001:db8:2::/64")])
async def test_an_edge_with_ipv6_disabled_confirms_moves_and_catches_up_when_it_is_enabled(tmp_path, prefixes):
    world = EdgeWorld(tmp_path)

    def disable(value):
        sysctls = {f"net.ipv6.conf.bgplb-g{slot}.disable_ipv6": value for slot in (0, 1)}
        sysctls["net.ipv6.conf.all.forwarding"] = "1"
        world.kernel.kernel.state = replace(world.kernel.state, sysctls={**world.kernel.state.sysctls, **sysctls})

    def routed():
        return {each.prefix for each in world.kernel.state.routes if each.device == "bgplb-g1"}

    disable("1")
    async with world.running() as agent:
        for epoch, owner in enumerate(("gw-a", "gw-b"), 1):
            world.deliver(("web", command(owner, epoch, prefixes)), base=make_tunnel_config("edge", "edge-1", prefixes))
            report = await world.confirmed(command(owner, epoch, prefixes))
            assert (report.error, owner in report.announced_by) == ("", len(prefixes) == 1)
        await eventually(lambda: "bgp" in world.applier.text and world.agent_report().faults, "the fault")
        assert (world.agent_report().faults, world.agent_report().problems) == ((ipv6.DISABLED,), ())
        assert "::" not in f"{routed()} {world.kernel.state.addresses}" and routed() >= set(prefixes[:-1])
        assert "ipv6 { import filter" in world.applier.text and prefixes[-1] not in world.applier.text
        disable("0")
        agent.runtime.wake.set()
        await eventually(lambda: routed() >= set(prefixes) and not world.agent_report().faults, "IPv6")


@pytest.mark.parametrize(
    ("family", "session", "health"),
    [("ipv6", "up", Health.UNFIT), ("ipv4", "up", Health.NONE), ("ipv6", "down", Health.HEALTHY)],
)
def test_a_server_does_not_vouch_for_a_family_that_it_lacks_unless_the_others_are_cut_off(family, session, health):
    reports = {
        "edge-1": EdgeReport("", {"gw": GatewayObservation(session, "failing", 100)}),
        "edge-2": EdgeReport("", {"gw": GatewayObservation("up", "passing")}, faults=(ipv6.DISABLED,)),
    }
    alive = dict.fromkeys((*reports, "gw"), Liveness(Heartbeat.FRESH))
    snapshot = filter_snapshot(HealthSnapshot(alive, alive, reports), Requirements(family))
    assert assess_gateway("gw", EdgeGatewaySpec("group", SERVERS, ("gw",), 2), snapshot).health is health


@pytest.mark.parametrize("count", [16, 40, 200])
def test_a_full_report_still_names_every_unserved_pool(count):
    faults = [PathFault("in-use", "", (f"10.79.0.{n}/32",), mapping=f"{n}/tcp") for n in range(count)]
    report = admit_as(EdgeReport, "", encode(EdgeReport("", faults=_within_limit([*faults, ipv6.DISABLED]))))
    assert ipv6.DISABLED in report.faults
    assert all(any(blocks(shown, each.prefixes) for shown in report.faults) for each in faults)


@pytest.mark.parametrize(
    ("match", "found"),
    [
        ("tcp dport { 80, 500-510 }", ["0.0.0.0 80/tcp", "0.0.0.0 500-510/tcp"]),
        ("udp dport != 53", ["0.0.0.0 1-52/udp", "0.0.0.0 54-65535/udp"]),
        (f"ip daddr {OWN} tcp dport 80", [f"{OWN} 80/tcp"]),
        ("ip daddr 127.0.0.1 tcp dport 80", []),
        ("tcp dport @ports", []),
    ],
)
def test_the_ports_of_a_nat_rule(match, found):
    firewall = Firewall(f"table ip nat {{\n\tchain DOCKER {{\n\t\t{match} dnat to 172.17.0.2 # handle 3\n\t}}\n}}\n")
    addresses = [OWN, "172.17.0.1", "2001:db8::2"]
    uses = _merged([use for each in addresses for use in firewall.redirected_ranges(each)], addresses)
    assert [f"{use.address} {use.label}" for use in uses] == found


@pytest.mark.parametrize(("read_s", "expected_reads"), [(0.001, 40), (0.1, 6), (2.0, 2)])
def test_a_large_routing_table_is_read_rarely_and_new_addresses_still_show_at_once(monkeypatch, read_s, expected_reads):
    now_s, reads = 0.0, 0
    route = HostNetwork("10.9.0.0/16", "eth1")

    def host_networks(*, routes=True, learned=True):
        nonlocal now_s, reads
        now_s += read_s * routes
        reads += routes
        return [subnet, route] if routes else [subnet]

    monkeypatch.setattr(usage, "host_networks", host_networks)
    networks = usage.Networks(SimpleNamespace(now=lambda: now_s))
    for poll in range(40):
        now_s = 3.0 * poll
        subnet = HostNetwork(f"10.1.{poll}.0/24", "eth1", f"10.1.{poll}.1")
        assert networks.read() == [subnet, route]
    assert reads == expected_reads
