"""The lab's description: names the kernel takes, addresses that are used once, files that BIRD accepts."""

import shutil
import socket
import struct
import subprocess
import threading
from collections import Counter
from ipaddress import ip_interface
from pathlib import Path

import pytest
from bgplb_lab import cluster, configs, standard
from bgplb_lab.addresses import BASELINE_PREFIX, SITES
from bgplb_lab.egress import demo as egress
from bgplb_lab.guest import route_monitor
from bgplb_lab.lab import TOPOLOGY_ADAPTER, port_name
from bgplb_lab.standard import Options
from bgplb_lab.topology import Auth, Host, Programs, Role
from pydantic import BaseModel

from orchestrator.config.cli import CliConfig
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.config.files import parse
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.config.orchestrator import OrchestratorConfig
from orchestrator.manifests.folder import read_folder

PROGRAMS = Programs("/opt/python", "/opt/bgplb", "/opt/scripts")
LAB = standard.topology(Options(edges=2), PROGRAMS)
TENANTS = egress.topology()
CLUSTER = standard.topology(Options(edges=2, kubernetes=True), PROGRAMS)
EVERY = list(CLUSTER.machines.values())


def test_lab_interface_names_fit_the_kernels_15_character_limit() -> None:
    names = [port_name(machine.name, port) for machine in EVERY for port in machine.ports]
    names += [port.name for machine in EVERY for port in machine.ports] + list(LAB.bridges)
    assert [name for name in names if len(name) > 15] == []


def test_every_lab_bridge_connects_at_least_two_ports() -> None:
    joined = Counter(port.bridge for machine in EVERY for port in machine.ports)
    assert set(joined) == set(LAB.bridges) and min(joined.values()) >= 2


def test_one_edge_lab_is_a_subset_of_the_two_edge_lab() -> None:
    alone = standard.topology(programs=PROGRAMS)
    assert set(LAB.machines) - set(alone.machines) == {"edge-2"}
    for name, machine in alone.machines.items():
        assert set(machine.ports) <= set(LAB.machines[name].ports), name
        assert machine.files == LAB.machines[name].files or machine.role is Role.TRANSIT


def test_only_the_tenant_lab_has_a_third_gateway_wired_like_the_others() -> None:
    assert (LAB.gateways, TENANTS.gateways) == (("gw-a", "gw-b"), ("gw-a", "gw-b", "gw-c"))
    wires = {name: [(port.name, port.mtu) for port in TENANTS.machines[name].ports] for name in TENANTS.gateways}
    assert wires["gw-a"] == wires["gw-b"] == wires["gw-c"]
    addresses = [
        text for m in TENANTS.machines.values() if m.role is not Role.TENANT for p in m.ports for text in p.addresses
    ]
    assert len(addresses) == len({*addresses})
    assert (
        max(len(port_name(machine.name, port)) for machine in TENANTS.machines.values() for port in machine.ports) < 16
    )


def test_kubernetes_lab_adds_only_a_control_plane_host() -> None:
    assert set(CLUSTER.machines) - set(LAB.machines) == {"kube-1"}
    intent = parse(CLUSTER.machines["orch-1"].files["bgplb/orchestrator.yaml"].encode(), OrchestratorConfig, "")
    assert intent.kubernetes is not None
    assert intent.manifests is None
    assert all(bool(machine.nft) == (machine.role is Role.NAT_BOX) for machine in CLUSTER.machines.values())


def test_lab_host_gets_only_its_own_kubernetes_credentials() -> None:
    issuer = cluster.ClusterIssuer()
    dealt = {machine.name: dict(issuer.files(machine)) for machine in EVERY}
    assert {name for name, files in dealt.items() if not files} == {
        *CLUSTER.with_role(Role.FABRIC, Role.ETCD, Role.EDGE,
        Role.NAT_BOX, Role.TRANSIT, Role.CLIENT)}  # fmt: skip
    users = {name: {path for path in files if path.endswith(".key")} for name, files in dealt.items()}
    assert users["gw-a"] == {"kube-proxy.key", "kubelet.key"}
    assert users["orch-1"] == {"orchestrator.key"}
    keys = [text for files in dealt.values() for path, text in files.items() if path.endswith(".key")]
    assert len(keys) == len({*keys})


@pytest.mark.parametrize("auth", list(Auth))
@pytest.mark.parametrize("kubernetes", [False, True])
def test_lab_topology_round_trips_through_json(auth: Auth, kubernetes: bool) -> None:
    """Every command but `up` knows the lab by that note alone."""
    lab = standard.topology(Options(edges=2, auth=auth, kubernetes=kubernetes))
    assert TOPOLOGY_ADAPTER.validate_json(TOPOLOGY_ADAPTER.dump_json(lab)) == lab


def test_no_address_is_given_twice_and_each_bridge_is_one_network() -> None:
    addresses = [(port.bridge, ip_interface(text)) for m in EVERY for port in m.ports for text in port.addresses]
    assert [ip for ip, times in Counter(address.ip for _, address in addresses).items() if times > 1] == []
    for bridge in LAB.bridges:
        networks = {address.network for at, address in addresses if at == bridge}
        assert len({network.version for network in networks}) == len(networks), bridge


@pytest.mark.parametrize("machine", [machine for machine in EVERY if machine.role is Role.GATEWAY])
def test_underlay_is_a_lab_gateways_first_port_so_a_power_cut_drops_it_first(machine: Host) -> None:
    assert machine.ports[0].bridge.startswith("nat-")


@pytest.mark.parametrize("auth", list(Auth))
def test_daemon_configs_generated_for_the_lab_are_valid(auth: Auth) -> None:
    models: dict[str, type[BaseModel]] = {
        "edge-agent.yaml": EdgeAgentConfig,
        "node-agent.yaml": NodeAgentConfig,
        "orchestrator.yaml": OrchestratorConfig,
        "cli.yaml": CliConfig,
        "root.yaml": CliConfig,
    }
    seen = set()
    for machine in standard.topology(Options(edges=2, auth=auth)).machines.values():
        for path, text in machine.files.items():
            if path.endswith(".yaml"):
                seen.add(Path(path).name)
                config: BaseModel = parse(text.encode(), models[Path(path).name], path)
                assert getattr(config, "name", None) in (machine.name, None)
    assert seen == set(models)


@pytest.mark.parametrize("edges", [1, 2])
def test_lab_manifests_are_valid(edges: int, tmp_path: Path) -> None:
    lab = standard.topology(Options(edges))
    for name, text in lab.manifests.items():
        (tmp_path / name).write_text(text)
    intent = read_folder(tmp_path)
    assert list(intent.problems) == []
    assert [edge.name for edge in intent.edge_gateways[0].edges] == list(lab.edges)
    assert [pool.name for pool in intent.pools] == [lab.pool]


@pytest.mark.parametrize(
    "text",
    [
        *(configs.transit_bird(SITES[:n]) for n in (1, 2)),
        *(configs.edge_bird(site) for site in SITES),
    ],
    ids=["transit", "transit of two", *LAB.edges],
)
def test_bird_accepts_the_labs_transit_and_edge_router_configs(text: str, tmp_path: Path) -> None:
    if shutil.which("bird") is None:
        pytest.skip("needs bird")
    config = tmp_path / "bird.conf"
    config.write_text(text)
    done = subprocess.run(["bird", "-p", "-c", str(config)], capture_output=True, text=True, timeout=10, check=False)
    assert done.returncode == 0, done.stderr


def attribute(number: int, value: bytes) -> bytes:
    return struct.pack("=HH", 4 + len(value), number) + value + bytes(-len(value) % 4)


def route_message(kind: int, prefix: str, table: int) -> bytes:
    address, bits = prefix.split("/")
    body = struct.pack("=BBBBBBBBI", socket.AF_INET, int(bits), 0, 0, 252, 12, 0, 1, 0)
    body += attribute(15, struct.pack("=I", table)) + attribute(1, socket.inet_aton(address))
    body += attribute(4, struct.pack("=I", 9))
    return struct.pack("=IHHII", 16 + len(body), kind, 0, 0, 0) + body


def test_the_route_listener_reads_tables_above_255_and_skips_other_messages() -> None:
    data = route_message(25, BASELINE_PREFIX, 10177) + route_message(20, "10.0.0.0/8", 254)
    data += route_message(24, "192.0.2.0/26", 254)
    assert list(route_monitor.route_changes(data)) == [
        {"event": "del", "table": 10177, "prefix": BASELINE_PREFIX, "device": 9},
        {"event": "new", "table": 254, "prefix": "192.0.2.0/26", "device": 9},
    ]


def test_route_monitor_timestamps_a_whole_burst_before_writing(monkeypatch: pytest.MonkeyPatch) -> None:
    """Writing a thousand changes takes time that the move, whose end is measured, would miss."""
    monkeypatch.setattr(route_monitor, "QUIET_S", 0.3)
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
    with ours, theirs:
        theirs.send(b"first")
        later = threading.Timer(0.1, theirs.send, [b"second"])
        later.start()
        (first_ns, first), (second_ns, second) = route_monitor.read_burst(ours)
        later.join()
        assert (first, second) == (b"first", b"second")
        assert first_ns < second_ns
        monkeypatch.setattr(route_monitor, "MAX_BURST_NS", 0)
        theirs.send(b"third")
        theirs.send(b"fourth")
        assert len(route_monitor.read_burst(ours)) == 1, "what never ends is written all the same"


def test_route_monitor_stops_parsing_at_a_truncated_message() -> None:
    assert list(route_monitor.route_changes(bytes(40))) == []


def test_home_gateways_have_one_interface_behind_one_router() -> None:
    home = standard.topology(standard.HOME)
    (router,) = home.with_role(Role.NAT_BOX)
    inside = home.machines[router].ports[-1]
    for name in home.gateways:
        assert [port.bridge for port in home.machines[name].ports] == [inside.bridge]
        assert home.machines[name].routes == (f"default via {inside.addresses[0].partition('/')[0]}",)


@pytest.mark.parametrize("topology", [LAB, TENANTS, standard.topology(standard.HOME)], ids=["edges", "egress", "home"])
def test_no_sysctl_is_preset_for_bgplb(topology) -> None:
    names = topology.with_role(Role.EDGE, Role.GATEWAY, Role.COMPUTE, Role.TENANT, Role.WORKER, Role.ORCHESTRATOR)
    expected = dict.fromkeys(names, standard.DISTRIBUTION_SYSCTLS)
    if not topology.pool:  # the home lab's server is the provider's router too
        expected["edge-1"] = {**standard.DISTRIBUTION_SYSCTLS, "net.ipv4.ip_forward": "1"}
    assert {name: topology.machines[name].sysctls for name in names} == expected
