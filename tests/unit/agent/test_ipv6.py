"""Dual-stack pools: both address families move together, and a gateway's worse probe result counts."""

from dataclasses import replace
from pathlib import Path

import pytest

from dataplane.diff import DeleteRoute
from dataplane.host.sysctl import IPV6_FORWARDING
from dataplane.model import TABLE_MAIN
from dataplane.probe.prober import ProbeState
from dataplane.probe.window import ProbeStats, ProbeStatus
from fsm.records import Plan, TunnelConfig
from fsm.types import Probe, Session
from orchestrator.agent import runtime
from orchestrator.agent.tunnel_ends import probe_source_ipv6
from orchestrator.edge.health import GRACE_MISSES, combine_families
from orchestrator.edge.state import permanent_allowed_ips
from orchestrator.gateway import preconditions
from orchestrator.gateway import state as node_state
from tests.support.agents.edge_world import EdgeWorld, FakeProber, command
from tests.support.agents.fakes import key_of, make_tunnel_config
from tests.support.agents.node_world import NodeWorld, node_pool
from tests.support.waiting import eventually

IPV4, IPV6 = "192.0.2.0/26", "2001:db8:2::/64"
BOTH = (IPV4, IPV6)


@pytest.fixture
def edge(tmp_path: Path) -> EdgeWorld:
    world = EdgeWorld(tmp_path)
    state = world.kernel.state
    world.kernel.kernel.state = replace(state, sysctls={**state.sysctls, IPV6_FORWARDING: "0"})
    return world


@pytest.fixture
def gateway(tmp_path: Path) -> NodeWorld:
    world = NodeWorld(tmp_path)
    world.sysctl(IPV6_FORWARDING, "0")
    return world


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the check interval."""
    monkeypatch.setattr(runtime, "TICK_S", 0.025)


def edge_base() -> TunnelConfig:
    return make_tunnel_config("edge", "edge-1", BOTH)


# ---- edge --------------------------------------------------------------------------------------------------------


async def test_edge_configures_both_address_families_on_a_tunnel(edge: EdgeWorld) -> None:
    async with edge.running():
        edge.deliver(("web", command("gw-a", 1, BOTH)), base=edge_base())
        await edge.confirmed(command("gw-a", 1, BOTH))
        await eventually(lambda: "fd78::1/128" in edge.applier.text, "BIRD's configuration")
        state = edge.kernel.state
        on_tunnel = {address.cidr for address in state.addresses if address.device == "bgplb-g0"}
        assert on_tunnel == {"10.77.0.0/31", "10.77.255.0/32", "fd77::/127", "fd77:0:0:ff::1/128"}
        routes = {(r.prefix, r.device, r.mtu_lock) for r in state.routes if r.table == TABLE_MAIN}
        assert {(IPV4, "bgplb-g0", 1280), (IPV6, "bgplb-g0", 1280), ("fd78::1/128", "bgplb-g0", None)} <= routes
        assert state.sysctls[IPV6_FORWARDING] == "1"
        own = {"10.77.0.1/32", "10.78.0.1/32", "fd77::1/128", "fd78::1/128"}
        assert edge.wireguard.allowed("bgplb-g0", key_of("gw-a")) == {*own, *BOTH}
        assert permanent_allowed_ips(edge_base().tunnels[0]) == own


async def test_edge_configures_no_ipv6_without_ipv6_pools(edge: EdgeWorld) -> None:
    async with edge.running():
        edge.deliver(("web", command("gw-a", 1)), base=make_tunnel_config("edge", "edge-1", (IPV4,)))
        await edge.confirmed(command("gw-a", 1))
        await eventually(lambda: "fd78" not in edge.applier.text and edge.applier.text, "BIRD's configuration")
        assert not [a for a in edge.kernel.state.addresses if ":" in a.cidr]
        assert not [r for r in edge.kernel.state.routes if r.family == "ipv6"]
        assert edge.kernel.state.sysctls[IPV6_FORWARDING] == "0"
        assert "ipv6 {" not in edge.applier.text


@pytest.mark.parametrize("planned", [False, True])
async def test_one_edge_command_moves_both_ipv4_and_ipv6_prefixes_of_a_pool(edge: EdgeWorld, planned: bool) -> None:
    async with edge.running():
        edge.deliver(("web", command("gw-a", 1, BOTH)), base=edge_base())
        await edge.confirmed(command("gw-a", 1, BOTH))
        edge.deliver(("web", command("gw-b", 2, BOTH, planned=planned)))
        await edge.confirmed(command("gw-b", 2, BOTH, planned=planned))
        for prefix in BOTH:
            assert edge.kernel.routes_to(prefix) == ["bgplb-g1"]
        await eventually(lambda: all(edge.senders(prefix) == {"gw-b"} for prefix in BOTH), "only gw-b may send")


@pytest.mark.parametrize("strayed", BOTH)
async def test_edge_restores_a_deleted_route_of_either_family(edge: EdgeWorld, strayed: str) -> None:
    async with edge.running() as agent:
        edge.deliver(("web", command("gw-a", 1, BOTH)), base=edge_base())
        await edge.confirmed(command("gw-a", 1, BOTH))
        route = next(r for r in edge.kernel.state.routes if r.prefix == strayed)
        await edge.kernel.change_routes([DeleteRoute(route)])
        agent.runtime.wake.set()
        await eventually(lambda: edge.kernel.routes_to(strayed) == ["bgplb-g0"], "the route again")


@pytest.mark.parametrize("silent", ["10.78.0.1", "fd78::1"])
async def test_probe_failure_in_either_family_marks_the_gateway_failing(edge: EdgeWorld, silent: str) -> None:
    async with edge.running() as agent:
        edge.deliver(("web", command("gw-a", 1, BOTH)), base=edge_base())
        await edge.confirmed(command("gw-a", 1, BOTH))
        assert agent.health.observation("gw-a").probe == Probe.PASSING
        FakeProber.silent = {silent}
        assert agent.health.observation("gw-a").probe == Probe.FAILING
        assert not agent.health.observation("gw-a").settled
        assert agent.health.observation("gw-a").family == ("IPv6" if ":" in silent else "IPv4")
        assert (agent.health.observation("gw-b").probe, agent.health.observation("gw-b").family) == (Probe.PASSING, "")


async def test_failover_plan_moves_both_ipv4_and_ipv6_prefixes_of_a_pool(edge: EdgeWorld) -> None:
    async with edge.running():
        armed = command("gw-a", 1, BOTH, plan=(Plan("gw-b", 2, 1),))
        edge.deliver(("web", armed), base=edge_base())
        await edge.confirmed(armed)
        for gateway in ("gw-a", "gw-b"):
            edge.session(gateway, up=True)
        await eventually(lambda: edge.agent_report().gateways["gw-b"].session == Session.UP, "both sessions up", 5.0)
        FakeProber.silent = {"fd78::1"}  # one family is enough, if the session falls
        edge.session("gw-a", up=False)
        await eventually(lambda: all(edge.kernel.routes_to(p) == ["bgplb-g1"] for p in BOTH), "the plan")


async def test_enabling_ipv6_keeps_the_running_ipv4_probes(edge: EdgeWorld) -> None:
    async with edge.running() as agent:
        edge.deliver(("web", command("gw-a", 1)), base=make_tunnel_config("edge", "edge-1", (IPV4,)))
        await eventually(lambda: agent.health.probe("gw-a"), "a probe")
        before = dict(agent.health._probers["gw-a"])
        edge.deliver(base=edge_base())
        await eventually(lambda: len(agent.health._probers["gw-a"]) == 2, "the second probe")
        after = agent.health._probers["gw-a"]
        assert {question: after[question] for question in before} == before
        edge.deliver(base=make_tunnel_config("edge", "edge-1", (IPV4,)))
        await eventually(lambda: len(agent.health._probers["gw-a"]) == 1, "the second probe to go")
        assert agent.health._probers["gw-a"] == before


# ---- gateway -----------------------------------------------------------------------------------------------------


async def test_gateway_configures_and_announces_both_address_families(gateway: NodeWorld) -> None:
    async with gateway.running():
        gateway.deliver(("web", node_pool(True, 1, BOTH)), base=make_tunnel_config("node", "gw-a", BOTH))
        await eventually(
            lambda: (r := gateway.agent_report()) is not None and r.ready, f"ready; lacking {gateway.failed()}"
        )
        state = gateway.kernel.state
        assert {a.cidr for a in state.addresses if a.device == "bgplb-e0"} == {"10.77.0.1/31", "fd77::1/127"}
        assert {(r.prefix, r.table, r.device, r.mtu_lock) for r in state.routes if r.kind == "unicast"} == {
            ("0.0.0.0/0", 10077, "bgplb-e0", 1280),
            ("::/0", 10077, "bgplb-e0", 1280),
            ("10.77.0.0/32", 254, "bgplb-e0", None),
            ("fd77::/128", 254, "bgplb-e0", None),
        }
        assert {(r.family, r.priority, r.source, r.table) for r in state.rules if r.table and not r.iif} == {
            ("ipv4", 10077, None, 10077),
            ("ipv6", 10077, None, 10077),
            ("ipv4", 10078, IPV4, 254),
            ("ipv4", 10079, IPV4, 10077),
            ("ipv6", 10078, IPV6, 254),
            ("ipv6", 10079, IPV6, 10077),
        }
        assert gateway.wireguard.allowed("bgplb-e0", key_of("edge-1")) == {"0.0.0.0/0", "::/0"}
        assert gateway.kernel.ruleset is not None and " fd78::1 " in gateway.kernel.ruleset
        assert "fd78::1/128" in gateway.applier.text
        await eventually(lambda: gateway.applier.announced is not None, "the pool is announced")
        announced = gateway.applier.announced
        assert announced is not None and {str(prefix) for prefix in announced.pools[0].prefixes} == set(BOTH)


@pytest.mark.parametrize(
    ("ipv4", "ipv6", "in_use", "ok"),
    [
        ("1", "1", True, True),
        ("1", "0", True, False),
        ("0", "1", True, False),
        ("1", "?", True, False),
        ("1", "0", False, True),
    ],
)
def test_gateway_requires_the_forwarding_sysctl_of_each_ip_version_in_use(
    ipv4: str, ipv6: str, in_use: bool, ok: bool
) -> None:
    found = preconditions.check_forwarding({"net.ipv4.ip_forward": ipv4, IPV6_FORWARDING: ipv6}, in_use)
    assert found.ok is ok
    assert (f"{IPV6_FORWARDING} = {ipv6}" in found.detail) is in_use


async def test_gateway_configures_no_ipv6_without_ipv6_pools(gateway: NodeWorld) -> None:
    async with gateway.running():
        gateway.deliver(("web", node_pool(True, 1)), base=make_tunnel_config("node", "gw-a", (IPV4,)))
        await eventually(
            lambda: (r := gateway.agent_report()) is not None and r.ready, f"ready; lacking {gateway.failed()}"
        )
        assert not [a for a in gateway.kernel.state.addresses if ":" in a.cidr]
        assert gateway.kernel.state.sysctls[IPV6_FORWARDING] == "0"
        assert gateway.wireguard.allowed("bgplb-e0", key_of("edge-1")) == {"0.0.0.0/0"}
        assert "ipv6 {" not in gateway.applier.text


def test_ipv6_edge_endpoint_is_bracketed() -> None:
    tunnel = make_tunnel_config("node", "gw-a", BOTH).tunnels[0]
    assert node_state.endpoint(tunnel) == "203.0.113.1:51820"
    assert node_state.endpoint(replace(tunnel, endpoint="2001:db8::1")) == "[2001:db8::1]:51820"


def test_ipv6_probe_source_is_outside_all_tunnel_subnets() -> None:
    sources = {probe_source_ipv6(tunnel) for tunnel in edge_base().tunnels}
    assert sources == {"fd77:0:0:ff::1"}


# ---- combining two probe results ---------------------------------------------------------------------------------


def state(word: ProbeStatus, missed: int = 0, good: int = 60, answered_s: float | None = 5.0) -> ProbeState:
    full_size = "passing" if word in ("passing", "doubtful") else "failing"
    return ProbeState(ProbeStats(word, missed, good, good >= 50, answered_s, 0.001), full_size, 0)  # type: ignore[arg-type]


PASSING, DOUBTFUL = state("passing"), state("doubtful", missed=1)
FAILING = state("failing", missed=5, good=0, answered_s=3.0)
NEW = state("failing", missed=7, good=0, answered_s=None)
NEVER = state("failing", missed=GRACE_MISSES, good=0, answered_s=None)


@pytest.mark.parametrize("one", [PASSING, DOUBTFUL, FAILING, NEW])
def test_combining_the_probe_state_of_a_single_address_family_leaves_it_unchanged(one: ProbeState) -> None:
    assert combine_families([one]) == one


@pytest.mark.parametrize(("better", "worse"), [(PASSING, DOUBTFUL), (PASSING, FAILING), (DOUBTFUL, FAILING)])
def test_worst_probe_status_of_both_families_wins(better: ProbeState, worse: ProbeState) -> None:
    for both in ([better, worse], [worse, better]):
        found = combine_families(both)
        assert (found.status, found.stats.missed) == (worse.status, worse.stats.missed)
        assert found.full_size == worse.full_size


def test_dual_stack_probe_state_takes_its_last_reply_time_from_the_failing_family() -> None:
    assert combine_families([PASSING, FAILING]).stats.last_reply_s == 3.0


def test_gateway_with_a_new_ipv6_probe_is_passing_but_not_yet_stable() -> None:
    found = combine_families([PASSING, NEW])
    assert (found.status, found.stats.missed, found.full_size) == ("passing", 0, "passing")
    assert not found.stats.settled


def test_ipv6_probe_that_never_answers_fails_after_its_grace_period() -> None:
    assert combine_families([PASSING, NEVER]).status == "failing"


def test_new_ipv4_probe_has_no_grace_period() -> None:
    assert combine_families([NEW, PASSING]).status == "failing"


async def test_the_ipv6_return_path_exists_before_the_tunnels_admit_clients(
    gateway: NodeWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with gateway.running() as agent:
        gateway.deliver(("web", node_pool(True, 1)), base=make_tunnel_config("node", "gw-a", (IPV4,)))
        await eventually(lambda: (r := gateway.agent_report()) is not None and r.ready, "ready")
        ensure = agent.tunnels.ensure
        had_return_path = []

        async def record(config: TunnelConfig) -> None:
            if node_state.has_ipv6(config):
                had_return_path.append(any(x.family == "ipv6" and x.fwmark for x in gateway.kernel.state.rules))
            await ensure(config)

        monkeypatch.setattr(agent.tunnels, "ensure", record)
        gateway.deliver(("web", node_pool(True, 1, BOTH)), base=make_tunnel_config("node", "gw-a", BOTH))
        await eventually(lambda: had_return_path, "the tunnels' update")
        assert all(had_return_path)
