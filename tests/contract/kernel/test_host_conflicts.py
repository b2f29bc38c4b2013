"""The resources that bgplb claims are checked against a real kernel's addresses, routes, sockets and tables."""

import socket
from contextlib import ExitStack
from dataclasses import replace

import pytest
import yaml

from dataplane.host.namespace import in_namespace
from dataplane.host.networks import host_networks
from fsm.records import Tunnel, TunnelConfig
from orchestrator.agent import host_conflicts
from orchestrator.agent.tunnel_guard import TunnelGuard
from orchestrator.manifests.manifests import GROUP
from orchestrator.site import address_plan, install
from orchestrator.site.gateway_lists import set_tunnel, valid_manifests
from orchestrator.site.host_bundle import File
from orchestrator.site.local_settings import with_local_settings
from tests.support.kernel.namespaces import ip, wire

TUNNEL = Tunnel("edge", 0, "", "192.0.2.1", 51820, "10.77.0.0", "10.77.0.1", "10.78.0.1", 64512, 64513)
MANIFEST = f"""apiVersion: {GROUP}/v1alpha1  # mine
kind: EdgeGateway
metadata: {{name: default}}
spec:
  edges: [{{name: edge, endpoint: 192.0.2.1, asn: 64512}}]
  gateways: []
  gatewayASN: 64513
"""


@pytest.fixture
def host(namespace, monkeypatch):
    """Runs `ip` commands in a namespace with the interface `lan`. This process counts as another program."""
    wire(namespace, "lan", "peer")
    command_on = host_conflicts.ports.command_on
    monkeypatch.setattr(host_conflicts.ports, "command_on", lambda *port: ["/bin/other"] if command_on(*port) else [])
    return lambda *commands: [ip("-n", namespace, *command.split()) for command in commands]


def bound(stack, kind, port, address="", reuse=False):
    sock = stack.enter_context(socket.socket(type=kind))
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, reuse)
    sock.bind((address, port))
    if kind == socket.SOCK_STREAM:
        sock.listen()


def test_server_chooses_tunnel_ranges_that_avoid_its_networks(host, namespace):
    assert address_plan.free_ranges(host_networks(namespace)) == address_plan.DEFAULTS
    host("address add 10.77.5.2/24 dev lan", "address add fd78::2/64 dev lan nodad")
    moved = address_plan.changed_ranges(address_plan.free_ranges(host_networks(namespace)))
    assert moved == {"ipv4": "10.177.0.0/16", "probe.ipv6": "fd62:6770:78::/64"}
    host("route add 10.0.0.0/8 via 10.77.5.1")
    ranges = address_plan.free_ranges(host_networks(namespace))
    assert (ranges["ipv4"], ranges["probe.ipv4"]) == ("172.29.0.0/16", "172.28.78.0/24")


def test_summary_route_is_no_conflict_with_tunnel_ranges(host, namespace):
    host("address add 192.168.1.2/24 dev lan", "route add 10.0.0.0/8 via 192.168.1.1")
    assert list(address_plan.overlaps(address_plan.DEFAULTS, host_networks(namespace))) == []
    host("route add 10.78.0.0/25 via 192.168.1.1")
    assert list(address_plan.overlaps(address_plan.DEFAULTS, host_networks(namespace))) == [
        "the range 10.78.0.0/24 (tunnel.probe.ipv4) overlaps the route to 10.78.0.0/25 via 192.168.1.1"
    ]


def test_custom_tunnel_range_is_kept_even_if_it_overlaps_a_host_network():
    ranges = address_plan.DEFAULTS | {"ipv4": "10.50.0.0/16"}
    assert address_plan.changed_ranges(address_plan.avoid_overlaps(ranges, ["10.0.0.0/8"]), ranges).keys() == {
        "probe.ipv4"
    }


@pytest.mark.parametrize(
    "tunnel",
    [
        "",
        "  tunnel: {}\n",
        "  tunnel: {mtu: 1400}\n",
        "  tunnel:\n    ipv4: 10.77.0.0/16  # x\n    probe:\n      ipv6: fd01::/64\n",
    ],
)
def test_new_tunnel_ranges_are_merged_into_the_edge_gateway_manifest(tmp_path, tunnel):
    (tmp_path / "g.yaml").write_text(MANIFEST + tunnel)
    (before,) = valid_manifests(tmp_path).edge_gateways
    set_tunnel(tmp_path, "default", address_plan.as_manifest({"ipv4": "10.177.0.0/16", "probe.ipv4": "10.178.0.0/24"}))
    (after,) = valid_manifests(tmp_path).edge_gateways
    assert after == replace(before, tunnel_ipv4="10.177.0.0/16", probe_ipv4="10.178.0.0/24")
    assert "# mine" in (tmp_path / "g.yaml").read_text()


def test_ports_used_by_other_programs_are_avoided_or_reported(host, namespace):
    with in_namespace(namespace), ExitStack() as stack:
        assert address_plan.free_port_base("", []) == 51820
        bound(stack, socket.SOCK_DGRAM, 3784, reuse=True)  # another BIRD, which can share the port
        assert list(host_conflicts.routing_port_conflicts(edge=True)) == []
        bound(stack, socket.SOCK_DGRAM, 51825)
        bound(stack, socket.SOCK_STREAM, 1179, reuse=True)
        bound(stack, socket.SOCK_STREAM, 3780)
        assert address_plan.free_port_base("", []) == 51920
        assert list(host_conflicts.routing_port_conflicts(edge=False)) == []
        (bgp,), (sync,) = host_conflicts.routing_port_conflicts(edge=True), host_conflicts.session_port_conflicts()
    assert bgp.startswith("other has TCP port 1179")
    assert sync.startswith("other has TCP port 3780")


def test_a_containers_published_wireguard_port_is_avoided(namespace):
    ruleset = "table ip nat {\n\tchain DOCKER {\n\t\tudp dport 51820 dnat to 172.17.0.2:51820\n\t}\n}\n"
    with in_namespace(namespace):
        assert address_plan.free_port_base(ruleset, ["192.0.2.1"]) == 51920


def test_overlap_with_the_probe_responders_addresses_is_reported(host, namespace):
    host("address add 169.254.3.4/16 dev lan")
    with in_namespace(namespace):
        assert list(host_conflicts.responder_conflicts()) == []
        host("address add 169.254.77.9/24 dev lan")
        (found,) = host_conflicts.responder_conflicts()
    assert found.startswith("169.254.77.9/24 on lan overlaps 169.254.77.0/30")


def test_taken_http_port_and_routing_table_get_persistent_replacements(host, namespace, tmp_path):
    files = {"node-agent.yaml": File("name: a\n")}
    with in_namespace(namespace), ExitStack() as stack:
        assert with_local_settings(tmp_path, files) == (files, [])
        bound(stack, socket.SOCK_STREAM, 9179, "127.0.0.1")
        host("route add 192.0.2.0/24 dev lan table 10080")
        chosen, messages = with_local_settings(tmp_path, files)
    settings = yaml.safe_load(chosen["node-agent.yaml"].text)
    assert settings == {"name": "a", "http": {"listen": "127.0.0.1:9189"}, "tables": {"first": 11077}}
    assert len(messages) == 2
    install.apply_change(tmp_path, install.plan_change(tmp_path, "a", chosen))
    assert with_local_settings(tmp_path, files) == (chosen, [])


@pytest.mark.parametrize(
    ("commands", "new", "installed"),
    [
        (["address add 10.77.9.5/24 dev lan"], "", ""),
        (["address add 10.0.0.5/8 dev lan"], "", ""),
        (["address add 10.77.0.5/24 dev lan"], "10.77.0.0/24 on lan", ""),
        (["address add 10.77.0.1/24 dev lan"], "10.77.0.0/24 on lan", "10.77.0.0/24 on lan"),
        (["address add 10.0.0.5/8 dev lan", "route add default via 10.77.0.1"], "router", "router"),
        (["route add 10.77.0.0/24 dev lan"], "the route to 10.77.0.0/24", ""),
    ],
)
def test_an_agent_refuses_a_tunnel_that_would_cut_off_a_network(host, namespace, commands, new, installed):
    host(*commands)
    other = replace(TUNNEL, name="other", edge_ipv4="10.50.0.0", gateway_ipv4="10.50.0.1")
    for before, expected in (((), new), ((TUNNEL,), installed)):
        base, refused = TunnelGuard(before, edge=False, namespace=namespace)(TunnelConfig((TUNNEL, other)))
        assert base.tunnels == ((other,) if expected else (TUNNEL, other))
        assert expected in refused["tunnel edge"] if expected else not refused


def test_probe_address_overlapping_a_host_network_is_a_conflict_only_on_an_edge(host, namespace):
    host("address add 10.78.0.5/24 dev lan")
    assert not TunnelGuard((), edge=False, namespace=namespace)(TunnelConfig((TUNNEL,)))[1]
    assert "10.78.0.1" in TunnelGuard((), edge=True, namespace=namespace)(TunnelConfig((TUNNEL,)))[1]["tunnel edge"]
