"""How a gateway keeps its tunnel filter in step with its pools, and reports forwards that it refuses."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

from dataplane.nft.rules import outline_of
from dataplane.probe.forwards import ForwardProbe
from dataplane.probe.service import CheckResult
from fsm.records.cluster import Backend
from fsm.records.forwarding import Forward
from orchestrator.agent.validation import validate_tunnel_config
from orchestrator.gateway.forwards import PortForwards
from orchestrator.gateway.return_routes import ReturnRoutes
from orchestrator.gateway.service_checks import ServiceChecks
from orchestrator.gateway.tunnel_filter import GatewayTunnelFilter
from tests.support.agents.node_world import NodeWorld, gateway, node_pool
from tests.support.etcd.clocks import VirtualClock
from tests.support.waiting import eventually


async def test_a_new_pool_is_announced_only_once_the_filter_admits_it(tmp_path, monkeypatch):
    world = NodeWorld(tmp_path)
    async with gateway(world) as agent:
        agent.runtime.controllers += (GatewayTunnelFilter(world.config, agent, tuple),)
        nft, released = agent.runtime.kernel.nft, asyncio.Event()
        ensure = nft.ensure

        async def slow(ruleset):
            await released.wait()
            return await ensure(ruleset)

        monkeypatch.setattr(nft, "ensure", slow)
        world.deliver(("mail", node_pool(True, 1, ("198.51.100.25/32",))), ("web", node_pool(False, 2)))
        await eventually(lambda: "web" not in world.announced(), "the move of the other pool")
        assert (world.announced(), world.report("mail")) == (set(), None)
        released.set()
        await eventually(lambda: world.announced() == {"mail"}, "the announcement")
        assert "198.51.100.25" in await nft.read()


async def test_the_filter_follows_the_marks_in_their_base_chain(tmp_path):
    world = NodeWorld(tmp_path)
    async with gateway(world) as agent:
        agent.runtime.controllers += (GatewayTunnelFilter(world.config, agent, tuple),)
        world.deliver(("mail", node_pool(True, 1, ("198.51.100.25/32",))))
        await eventually(lambda: "mail" in world.announced(), "the announcement")
        outline = outline_of(await agent.runtime.kernel.nft.read())
    assert sum("filter hook prerouting" in hook for hook in outline.hooks.values()) == 1
    *marks, last = outline.rules["prerouting"]
    assert any("mark set" in rule for rule in marks)
    assert last.endswith("goto tunnel_in")


async def test_allowed_targets_apply_without_the_filter_and_refused_forwards_are_faults(tmp_path):
    world = NodeWorld(tmp_path, allowed_targets=["gateway:80"], tunnel_filter={"enabled": False})
    local = Forward("192.0.2.1", "tcp", 80, 80, "10.10.0.11", 80)
    async with gateway(world) as agent:
        forwards = local, replace(local, address="192.0.2.2", to="10.10.0.20")
        controller = GatewayTunnelFilter(world.config, agent, lambda: forwards)
        await controller.prepare()
        (fault,) = controller.faults()
        assert (fault.kind, fault.prefixes, fault.certain) == ("target-refused", ("192.0.2.2/32",), True)
        assert "--allow-target 10.10.0.20:80/tcp" in fault.fix
        ruleset = controller.desired_state().kernel.nft
        assert "targets_forward" in ruleset
        assert "tunnel_in" not in ruleset


async def test_a_forward_outside_the_allowed_targets_fails_its_check_without_a_packet(tmp_path, monkeypatch):
    """A probe falls back to a ping from the gateway itself, whose result would let the server scan the LAN."""
    probed = set()

    async def attempt(probe, timeout_s, **_options):
        probed.add(probe._forward.to)
        return CheckResult("")

    monkeypatch.setattr(ForwardProbe, "run", attempt)
    world, clock = NodeWorld(tmp_path, allowed_targets=["10.10.0.20:53"]), VirtualClock()
    hosts = {"web": ("192.0.2.1", "10.10.0.20"), "scan": ("192.0.2.2", "10.10.0.21")}
    async with gateway(world) as agent:
        for name, (address, to) in hosts.items():
            forward = Forward(address, "udp", 53, 53, to, 53)
            world.deliver((name, replace(node_pool(True, 2, (f"{address}/32",)), forwards=(forward,))))
        await eventually(lambda: "scan" in agent.state.pools, "the pools")
        ports = PortForwards(world.config, agent)
        checks = ports._services = ServiceChecks(clock, None, lambda pool: None)
        await ports.setup()
        await ports.after_apply()
        await clock.advance(10)
        results = checks.result("web"), checks.result("scan")
        await checks.close()
    assert probed == {"10.10.0.20"}
    assert results == (("passing", ""), ("failing", "10.10.0.21:53/udp is not among the gateway's allowed targets"))


async def test_allowed_targets_limit_the_health_checks_of_a_gateway_without_tunnels(tmp_path):
    world = NodeWorld(tmp_path, allowed_targets=["gateway:80"])
    async with gateway(world) as agent:
        controller = GatewayTunnelFilter(world.config, agent, tuple)
        world.deliver(base=replace(agent.state.base, tunnels=()))
        await eventually(lambda: not agent.state.base.tunnels, "the tunnels to go")
        assert "targets_input" in (controller.desired_state().kernel.nft or "")


async def test_the_route_of_a_forward_outside_the_allowed_targets_is_not_checked(tmp_path):
    """That check falls back to sending the forward's UDP request from the gateway itself."""
    world = NodeWorld(tmp_path, allowed_targets=["10.10.0.20:53"])
    hosts = {53: "10.10.0.20", 54: "10.10.0.21"}
    forwards = tuple(Forward("192.0.2.1", "udp", n, n, to, 53, masquerade=False) for n, to in hosts.items())
    async with gateway(world) as agent:
        world.deliver(
            ("dns", replace(node_pool(True, 2, ("192.0.2.1/32",)), forwards=forwards, next_hops=("10.10.0.200",)))
        )
        await eventually(lambda: "dns" in agent.state.pools, "the pool")
        routes = ReturnRoutes(world.config, agent, SimpleNamespace(held=set))
        await routes.setup()
        assert [route.host for route in routes._routes] == ["10.10.0.20"]


async def test_valid_host_network_ports_are_opened_only_beside_an_ebpf_plugin(tmp_path):
    world, valid = NodeWorld(tmp_path), Backend("10.10.0.11", "tcp", 8443)
    backends = valid, replace(valid, protocol="ip"), replace(valid, port=0), replace(valid, address="0.0.0.0/0")
    async with gateway(world) as agent:
        base, errors = validate_tunnel_config(replace(agent.state.base, host_backends=backends), agent.state.base, str)
        assert (base.host_backends, list(errors)) == ((valid,), ["hostNetwork backend"])
        agent.on_batch_end(base)
        for plugin in ("", "cilium"):
            ruleset = GatewayTunnelFilter(world.config, agent, tuple, plugin.__str__).desired_state().kernel.nft
            assert ("8443" in ruleset) == bool(plugin)
