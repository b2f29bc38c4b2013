"""Runs the hardened units of deploy/systemd under a real systemd, on a server and a gateway."""

import json
import re
import subprocess
from collections.abc import Iterator
from typing import Any

import pytest
import yaml
from bgplb_lab import configs

from orchestrator.egress.state import EgressState
from orchestrator.store.schema.records import encode
from tests.support.config.egress_texts import FABRIC, HEAD, LAN
from tests.support.daemons.box import REPOSITORY, need
from tests.support.sites.systemd_machine import SystemdMachine

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.timeout(600)]

UNITS = REPOSITORY / "deploy" / "systemd"
ETCD = {"endpoints": ["http://10.99.0.1:2379"], "allow_plaintext": True}
ETCD_UNIT = """\
[Service]
Type=notify
User=etcd
StateDirectory=etcd
ExecStart=/usr/bin/etcd --data-dir=/var/lib/etcd --listen-client-urls=http://10.99.0.1:2379 \
--advertise-client-urls=http://10.99.0.1:2379
"""
NETWORK_UNIT = """\
[Unit]
After=network-pre.target
[Service]
Type=oneshot
ExecStart=ip route show table all
StandardOutput=truncate:/run/routes
"""
POOL = {
    "apiVersion": "networking.example.net/v1alpha1",
    "kind": "EIPPool",
    "metadata": {"name": "web"},
    "spec": {"aggregate": "192.0.2.0/24", "addresses": ["192.0.2.0/26"], "gatewayRef": "edge-gateway"},
}


def drop_in() -> str:
    """The orchestrator unit's drop-in for a host that also has another role."""
    text = (UNITS / "bgplb-orchestrator.service").read_text()
    return "\n".join(re.findall(r"^#   (.+)$", text, re.MULTILINE)) + "\n"


def wire(edge: SystemdMachine, gateway: SystemdMachine) -> None:
    pair = ("peer", "name", "eth0", "netns", str(gateway.pid))
    enter = ("nsenter", f"--target={edge.pid}", "--net")
    subprocess.run([*enter, "ip", "link", "add", "eth0", "type", "veth", *pair], check=True)
    for number, machine in enumerate((edge, gateway), 1):
        machine.run("ip", "address", "add", f"10.99.0.{number}/24", "dev", "eth0")
        machine.run("ip", "link", "set", "eth0", "up")
        machine.run("ip", "link", "set", "lo", "up")
        machine.run("ip", "route", "add", "default", "via", f"10.99.0.{3 - number}")


def enable(machine: SystemdMachine, *names: str) -> None:
    for name in names:
        machine.run("cp", f"/opt/bgplb/deploy/systemd/bgplb-{name}.service", "/etc/systemd/system/")
    machine.run("systemctl", "daemon-reload")
    machine.run("systemctl", "enable", "--now", *(f"bgplb-{name}" for name in names))


@pytest.fixture(scope="module")
def edge_and_gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[SystemdMachine, SystemdMachine]]:
    """Both with their units started, an etcd and an orchestrator on the edge."""
    need("adduser")
    folder = tmp_path_factory.mktemp("units")
    machines: list[SystemdMachine] = []
    try:
        machines += [SystemdMachine(folder, "edge-1")]
        machines += [SystemdMachine(folder, "gw-a")]
        edge, gateway = machines
        wire(edge, gateway)
        edge.write("/etc/systemd/system/test-etcd.service", ETCD_UNIT)
        edge.run("systemctl", "daemon-reload")
        edge.run("systemctl", "start", "test-etcd")
        group = {**configs.EDGE_GATEWAY, "spec": {**configs.EDGE_GATEWAY["spec"], "gateways": ["gw-a"]}}
        group["spec"]["edges"] = [{"name": "edge-1", "endpoint": "10.99.0.1", "asn": 64512}]
        edge.write("/etc/bgplb/manifests/all.yaml", yaml.safe_dump_all([group, POOL]))
        own = {"run_dir": "/run/bgplb-orchestrator", "state_dir": "/var/lib/bgplb-orchestrator"}
        decide = {"name": "orch-1", "etcd": ETCD, "manifests": "/etc/bgplb/manifests", "http": {"listen": None}, **own}
        edge.write("/etc/bgplb/orchestrator.yaml", yaml.safe_dump(decide))
        edge.write("/etc/systemd/system/bgplb-orchestrator.service.d/folders.conf", drop_in())
        edge.run("adduser", "--system", "--group", "bgplb")
        edge.write("/etc/bgplb/edge-agent.yaml", yaml.safe_dump({"name": "edge-1", "etcd": ETCD}))
        edge.write("/etc/bgplb/cli.yaml", yaml.safe_dump({"etcd": ETCD}))
        lan = {"address": "10.99.0.2", "targets": ["10.99.0.1"]}
        gateway.write(
            "/etc/bgplb/node-agent.yaml",
            yaml.safe_dump({"name": "gw-a", "etcd": ETCD, "lan": lan, "shutdown": "leave"}),
        )
        enable(edge, "orchestrator", "edge-agent", "bird")
        enable(gateway, "node-agent", "bird")
        yield edge, gateway
    finally:
        for machine in machines:
            machine.close()


def healthy(edge: SystemdMachine) -> bool:
    return "ActiveHealthy" in edge.ask("bgplb", "status").stdout


def test_daemons_bring_a_pool_up_under_their_hardened_systemd_units(
    edge_and_gateway: tuple[SystemdMachine, SystemdMachine],
) -> None:
    """This covers all that the hardening could break: registration, tunnel, BGP session, probe and route."""
    edge, gateway = edge_and_gateway
    edge.wait(lambda: healthy(edge), "a healthy pool", 60)
    for machine, units in ((edge, ("orchestrator", "edge-agent", "bird")), (gateway, ("node-agent", "bird"))):
        for unit in units:
            assert machine.property(f"bgplb-{unit}", "SubState") == "running"
            assert '"level": "error"' not in machine.journal(f"bgplb-{unit}")
    assert "bgplb-probe" in gateway.run("ip", "netns")
    owner = edge.run("stat", "-c", "%U", "/var/lib/bgplb", "/run/bgplb", "/run/bgplb-orchestrator").split()
    assert owner == ["root", "root", "bgplb"]


def test_agents_count_traffic_under_their_hardened_systemd_units(
    edge_and_gateway: tuple[SystemdMachine, SystemdMachine],
) -> None:
    edge = edge_and_gateway[0]

    def status() -> Any:
        return json.loads(edge.ask("bgplb", "status", "-o", "json").stdout)

    def counted() -> tuple[int, int] | None:
        traffic = status()["pools"][0]["traffic"] or {}
        known = traffic.get("inbound") and traffic["owner"]
        return (traffic["inbound"]["packets"], traffic["owner"]["inbound"]["drops"]) if known else None

    edge.wait(lambda: healthy(edge) and counted() == (0, 0), "the first traffic reports", 60)
    edge.run("bash", "-c", "for n in 1 2 3; do echo > /dev/udp/192.0.2.11/9; done")
    edge.wait(lambda: counted() == (3, 3), "three packets that no service takes", 60)

    def sessions():
        tunnel = status()["edges"][0]["tunnels"].get("gw-a") or {}
        return tunnel.get("bgp"), tunnel.get("bfd")

    edge.wait(lambda: sessions() == ("Established", "Up"), "the tunnel's report of its sessions", 60)


def test_doctor_names_a_closed_forward_chain_and_its_rule_ends_the_outage(edge_and_gateway) -> None:
    edge = edge_and_gateway[0]

    def cures(machine):
        findings = json.loads(machine.ask("bgplb", "doctor", "-o", "json").stdout)["findings"]
        return [one["cure"] for one in findings if "chain f in table inet host" in one["text"]]

    def outage():
        return edge.ask("bgplb", "status").stdout.startswith("OUTAGE")

    for machine in edge_and_gateway:
        edge.wait(lambda: healthy(edge) and not outage(), "a served pool", 60)
        machine.run("nft", "table inet host { chain f { type filter hook forward priority 0; policy drop; }; }")
        machine.wait(lambda m=machine: cures(m), "the doctor's finding")
        edge.wait(outage, "the outage in status")
        machine.type(cures(machine)[0])
        machine.wait(lambda m=machine: not cures(m) and not outage(), "the end of the fault", 60)


def test_killed_daemons_restart_and_their_tunnels_survive(
    edge_and_gateway: tuple[SystemdMachine, SystemdMachine],
) -> None:
    edge, gateway = edge_and_gateway
    edge.wait(lambda: healthy(edge), "a healthy pool", 60)
    services = [(edge, "orchestrator"), (edge, "edge-agent"), (edge, "bird"), (gateway, "node-agent")]
    before = [machine.main_pid(f"bgplb-{unit}") for machine, unit in services]
    tunnels = [machine.run("pgrep", "-x", "wireguard-go") for machine in (edge, gateway)]
    for machine, unit in services:
        machine.run("systemctl", "kill", "--kill-whom=main", "--signal=KILL", f"bgplb-{unit}")
    for (machine, unit), pid in zip(services, before, strict=True):
        machine.wait(lambda m=machine, u=unit, p=pid: m.main_pid(f"bgplb-{u}") not in (0, p), f"the next {unit}")  # type: ignore[misc]
    assert "192.0.2.0/26" in edge.run("ip", "route"), "what was made stays"
    edge.wait(lambda: healthy(edge) and registered_since(edge, before[1]), "the pool after that", 60)
    assert [machine.run("pgrep", "-x", "wireguard-go") for machine in (edge, gateway)] == tunnels


def registered_since(edge: SystemdMachine, pid: int) -> bool:
    """Whether an edge agent after the one with this process id has registered."""
    now = edge.main_pid("bgplb-edge-agent")
    said = edge.run("journalctl", "-u", "bgplb-edge-agent", "-o", "cat", "--no-pager", f"_PID={now}")
    return now != pid and '"registered"' in said


def test_the_node_agents_unit_isolates_tenants_before_the_network_starts(tmp_path) -> None:
    def boot(config: str, state: str = "{}") -> tuple[str, bool]:
        """Return the unit's state and whether the network found the routes."""
        node.write("/etc/bgplb/node-agent.yaml", config)
        node.write("/var/lib/bgplb/egress.json", state)
        node.run("systemctl", "stop", "bgplb-node-agent", "test-network", "network-pre.target")
        for family in ("-4", "-6"):
            node.ask("ip", family, "route", "flush", "table", "1001")
        node.run("systemctl", "start", "bgplb-node-agent", "test-network")
        return node.property("bgplb-isolation", "ActiveState"), "unreachable default" in node.read("/run/routes")

    node = SystemdMachine(tmp_path, "node-1")
    try:
        node.run("cp", "/opt/bgplb/deploy/systemd/bgplb-isolation.service", "/etc/systemd/system/")
        agent = (UNITS / "bgplb-node-agent.service").read_text().replace("=bgplb node-agent", "=sleep infinity")
        node.write("/etc/systemd/system/bgplb-node-agent.service", agent)
        node.write("/etc/systemd/system/test-network.service", NETWORK_UNIT)
        node.run("systemctl", "daemon-reload")
        gateway = yaml.safe_dump(HEAD | {"egress": FABRIC}) + "# tenants: [{vrf: vrf1}]\n"
        assert boot(gateway, encode(EgressState()).decode()) == ("inactive", False)
        assert node.property("bgplb-isolation", "ExecMainStartTimestampMonotonic") == "0", "Python did not start"
        assert boot(yaml.safe_dump(HEAD | {"egress": FABRIC | {"tenants": [LAN]}})) == ("inactive", True)
        assert boot("name: [", encode(EgressState(tables=(1001,))).decode()) == ("failed", True)
        assert node.property("bgplb-node-agent", "ActiveState") == "active"
    finally:
        node.close()


def test_stopped_units_exit_cleanly_and_the_edge_keeps_its_routes(
    edge_and_gateway: tuple[SystemdMachine, SystemdMachine],
) -> None:
    """This test must run last. An edge's kernel state remains after its agent stops."""
    edge, gateway = edge_and_gateway
    for machine, unit in ((edge, "edge-agent"), (gateway, "node-agent"), (edge, "orchestrator"), (edge, "bird")):
        machine.run("systemctl", "stop", f"bgplb-{unit}")
        assert machine.property(f"bgplb-{unit}", "Result") == "success", unit
    assert edge.run("pgrep", "-x", "wireguard-go")
    assert "192.0.2.0/26" in edge.run("ip", "route")
