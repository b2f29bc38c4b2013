"""What the agents let through their tunnels, and to which backends. The rules themselves are tested with packets."""

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dataplane.nft.replacement import host_requests, translated_requests
from dataplane.nft.rules import joined
from dataplane.nft.tunnel_filter import closed_filter, edge_filter, gateway_filter, target_filter
from dataplane.probe.responder import ProbeNamespace
from fsm.fence import AcceptedCommand, FenceState
from fsm.records import EdgePool
from fsm.records.cluster import Backend, Replacement
from fsm.records.forwarding import Forward
from fsm.targets import Target
from orchestrator.agent.controller import DesiredState
from orchestrator.agent.tunnel_ends import tunnel_ends
from orchestrator.edge import state as edge_state
from orchestrator.edge.closed import ClosedPrefixes
from orchestrator.edge.tunnel_filter import EdgeTunnelFilter
from orchestrator.gateway import state as node_state
from orchestrator.gateway.backend_names import AddressGuard, target_refusal
from orchestrator.gateway.backends import ALIASES
from orchestrator.gateway.tunnel_filter import GatewayTunnelFilter
from tests.support.agents.edge_world import EdgeWorld
from tests.support.agents.fakes import make_tunnel_config
from tests.support.agents.node_world import NodeWorld, node_pool

POOLS, ALLOWED = ("192.0.2.0/26", "2001:db8:2::/64"), ("10.20.0.0/24",)
TUNNELS = make_tunnel_config("node", "gw-a", POOLS)
(TUNNEL,) = TUNNELS.tunnels


@pytest.mark.parametrize("lans", [(), ("lan",)])
def test_an_edge_filters_its_tunnels_unless_that_is_turned_off(tmp_path, lans):
    config = EdgeWorld(tmp_path).config
    pools = SimpleNamespace(state=SimpleNamespace(base=replace(TUNNELS, tunnels=())))
    settings = config.tunnel_filter.model_copy(update={"allow": ALLOWED})
    on, off = (
        EdgeTunnelFilter(config.model_copy(update={"tunnel_filter": each}), pools)
        for each in (settings, settings.model_copy(update={"enabled": False}))
    )
    assert on.desired_state().kernel.nft is None
    pools.state.base = replace(TUNNELS, lans=lans)
    own, peers = zip(*edge_state.probe_pairs(TUNNEL), strict=True)
    ends = tunnel_ends([edge_state.device_name(config, TUNNEL)], [TUNNEL.edge_ipv4, TUNNEL.edge_ipv6, *own])
    peers = TUNNEL.gateway_ipv4, TUNNEL.gateway_ipv6, *peers
    assert on.desired_state().kernel.nft == edge_filter(ends, peers, POOLS, ALLOWED, isolated=bool(lans))
    assert off.desired_state().kernel.nft is None


def test_an_address_stays_closed_until_its_command_opens_it():
    pools = SimpleNamespace(state=SimpleNamespace())
    controller, waiting = ClosedPrefixes(pools), EdgePool(POOLS, "gw-a", 1, closed=("192.0.2.7/32", "10.0.0.1/32"))
    for command, closed in (
        (waiting, ["192.0.2.7/32"]),
        (replace(waiting, deleted=True), []),
        (replace(waiting, owner=None), ["192.0.2.7/32"]),
        (replace(waiting, closed=()), []),
    ):
        pools.state.fence = FenceState({"web": AcceptedCommand(command, 1)})
        assert controller.desired_state().kernel.nft == closed_filter(closed)


@pytest.mark.parametrize("targets", [[], ["gateway:80"]])
def test_a_gateway_admits_only_its_pools_probes_and_allowed_targets(tmp_path, targets):
    def expected(prefixes, translated=()):
        ends = tunnel_ends([node_state.device_name(config, TUNNEL)], [TUNNEL.gateway_ipv4, TUNNEL.gateway_ipv6])
        probes = filter(None, (TUNNEL.probe_ipv4, TUNNEL.probe_ipv6))
        limits = [target_filter(ends, ProbeNamespace().host_device, [Target.parse(x)]) for x in targets]
        return joined(gateway_filter(ends, [*prefixes, *probes, *ALLOWED], translated), *limits)

    config = NodeWorld(tmp_path, allowed_targets=targets, tunnel_filter={"allow": list(ALLOWED)}).config
    pools, plugin = Mock(desired_state=DesiredState), Mock(return_value="")
    controller = GatewayTunnelFilter(config, pools, tuple, plugin)
    pools.state = node_state.NodeState(replace(TUNNELS, tunnels=()), {})
    assert controller.desired_state() == DesiredState(), "without a state, the table is left alone"
    base = replace(TUNNELS, host_backends=(Backend("10.10.0.11", "tcp", 8080),))
    for prefixes in (["192.0.2.1/32"], ["192.0.2.2/32"]):
        pools.state = node_state.NodeState(base, {"web": node_pool(True, 1, tuple(prefixes))})
        assert controller.desired_state().kernel.nft == expected(prefixes)
    plugin.return_value = Replacement.CILIUM
    translated = translated_requests(Replacement.CILIUM) + host_requests(base.host_backends)
    assert controller.desired_state().kernel.nft == expected(prefixes, translated)
    off = config.model_copy(update={"tunnel_filter": config.tunnel_filter.model_copy(update={"enabled": False})})
    rules = GatewayTunnelFilter(off, pools, tuple).desired_state().kernel.nft or ""
    assert ("tunnel_in" in rules, "targets_forward" in rules) == (False, bool(targets))


BACKEND, FORWARD = "10.10.0.20", Forward("192.0.2.65", "tcp", 443, 443, "nas.lan", 443)


@pytest.mark.parametrize(
    ("address", "reason"),
    [
        *((each, "loopback") for each in ("127.0.1.1", "::1")),
        *((each, "link-local") for each in ("169.254.77.2", "fe80::1", "fe80::1%eth0")),
        *((each, "metadata") for each in ("169.254.169.254", "100.100.100.200", "fd00:ec2::254")),
        *((each, "no unicast") for each in ("0.0.0.0", "0.1.2.3", "224.0.0.1", "240.0.0.1", "255.255.255.255")),
        *((each, "no unicast") for each in ("::", "ff02::1", "::ffff:a0a:14", "64:ff9b::a0a:14")),
        *((each, "tunnels") for each in (TUNNEL.edge_ipv4, TUNNEL.gateway_ipv4, TUNNEL.probe_ipv4, TUNNEL.edge_ipv6)),
        *((each, "server's public") for each in (TUNNEL.endpoint, "203.0.113.98", "203.0.113.99")),
        *((each, "the pool nas") for each in ("192.0.2.65", "2001:db8:2::65")),
        *((each, "probes") for each in ("fd62:6770:6c62::2", str(ALIASES[6][1]))),
        ("10.10.0.99", "session address"),
        ("nonsense", "no IP address"),
    ],
)
def test_guard_refuses_what_cannot_be_a_backend(address, reason):
    pool = node_pool(True, 2, ("192.0.2.65/32", "2001:db8:2::65/128"))
    pool = replace(pool, public_addresses=("203.0.113.98", "name"), session_addresses=("10.10.0.99", "name"))
    guard = AddressGuard(node_state.NodeState(TUNNELS, {"nas": pool}), ["203.0.113.99"])
    assert reason in guard.refusal(address, 6 if ":" in address else 4)
    assert not guard.refusal(BACKEND, 4) and not guard.refusal("fd00::20", 6) and guard.refusal(BACKEND, 6)


@pytest.mark.parametrize(
    ("public", "near"), [("192.31.196.1", "192.31.196.2"), ("2620:4f:8000::1", "2620:4f:8000:7::2")]
)
def test_a_public_address_must_be_the_sites_or_an_allowed_target(public, near):
    """These are AS112's, because documentation ranges do not count as public."""
    assert "public" in target_refusal(public, [FORWARD], (), {"", "name", "10.10.0.11", "fd00::11"})
    assert not target_refusal(public, [FORWARD], (), {near})
    assert not target_refusal(public, [FORWARD], [Target.parse(public)], ())


def test_with_allowed_targets_a_name_leads_only_to_one_of_them():
    forwards, targets = [replace(FORWARD, to_port=22), FORWARD], [Target.parse("gateway:443")]
    assert not target_refusal(BACKEND, forwards, targets, {BACKEND})
    assert target_refusal(BACKEND, forwards, targets, ()) and target_refusal(BACKEND, forwards[:1], targets, {BACKEND})
    assert not target_refusal(BACKEND, forwards, (), ())
