"""The lab's own mechanics on the real kernel: without our daemons, which have tests of their own."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from bgplb_lab import control
from bgplb_lab.addresses import SERVICE
from bgplb_lab.errors import InvalidState, LabError, NotFound
from bgplb_lab.etcdctl import etcdctl
from bgplb_lab.faults import catalog as faults
from bgplb_lab.lab import Lab, port_name
from bgplb_lab.probes import Prober, RouteWatch
from bgplb_lab.standard import FORWARDING_SYSCTLS
from bgplb_lab.topology import FABRIC, LOCAL_PROGRAMS, MANAGEMENT, Host, Port, Role, Service, Topology

from tests.support.internals import SIGNAL_TABLE
from tests.support.lab.lifecycle import need_prerequisites

pytestmark = pytest.mark.alone

LAB_ID = f"t{os.getpid()}"


def quiet(line: str) -> None:
    """The tests need no progress lines."""


def traces_in_own_namespace(lab: Lab) -> list[str]:
    """Names of the lab that show in the machine's own network namespace, where none may."""
    commands = (["ip", "link"], ["ip", "rule"], ["ip", "route", "show", "table", "all"], ["ip", "netns"])
    seen = "".join(subprocess.run(command, capture_output=True, text=True, check=True).stdout for command in commands)
    ports = {port_name(machine.name, port) for machine in lab.machines.values() for port in machine.ports}
    return sorted(mark for mark in {lab.lab_id, *ports, *lab.topology.bridges} if mark in seen)


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    need_prerequisites()
    lab = Lab(LAB_ID, quiet)
    try:
        lab.up(daemons=False)
        for name in (*lab.topology.edges, *lab.topology.gateways):  # in place of the agents
            lab.run_on(name, "sysctl", *(f"{key}={value}" for key, value in FORWARDING_SYSCTLS.items()))
        yield lab
    finally:
        lab.down()


def established(lab: Lab) -> bool | None:
    return True if "192.0.2.0/24" in lab.run_on("transit", "ip", "route") else None


def service(lab: Lab, machine: str, name: str) -> dict[str, Any]:
    states = lab.command(machine, {"cmd": "status"})["services"]
    return next(dict(state) for state in states if state["name"] == name)


def test_lab_edge_announces_the_aggregate_prefix_to_the_transit_router(lab: Lab) -> None:
    control.wait_for("the aggregate at the transit", lambda: established(lab), 20.0)
    assert "default via 203.0.113.2" in lab.run_on("edge-1", "ip", "route")


def test_interfaces_have_the_distributions_reverse_path_filter(lab: Lab) -> None:
    names = (f"net.ipv4.conf.{device}.rp_filter" for device in ("all", "default", "lo", "lan0"))
    assert lab.run_on("gw-a", "sysctl", "-n", *names).split() == ["0", "2", "2", "2"]


def test_gateways_reach_the_edge_through_their_nat(lab: Lab) -> None:
    # BGP's port is where the operator's BIRD listens: it closes a stranger's connection, but only after it was made.
    edge = lab.host("edge-1").endpoints[0]
    ask = f"import socket; print(socket.create_connection(('{edge}', 179), 3).getpeername()[0])"
    for gateway in lab.topology.gateways:
        assert lab.run_on(gateway, sys.executable, "-c", ask).strip() == edge
        masked = lab.run_on(f"nat-{gateway[-1]}", "conntrack", "-L", "-p", "tcp", "--dport", "179")
        assert f"dst={lab.host(f'nat-{gateway[-1]}').ports[0].addresses[0].split('/')[0]} " in masked


def test_labs_three_etcd_members_form_a_working_cluster(lab: Lab) -> None:
    def healthy() -> bool | None:
        try:
            etcdctl(lab, "put", "k", "v")
            text = etcdctl(lab, "get", "k")
        except LabError:
            return None
        return True if text.split() == ["k", "v"] else None

    control.wait_for("etcd to take a write", healthy, 20.0, 0.5)


def test_prober_measures_exactly_the_injected_outage(lab: Lab) -> None:
    # From the NAT box straight to the gateway: the service's DNAT, the LAN and the pod, without tunnel and edge.
    lab.run_on("nat-a", "ip", "route", "replace", SERVICE, "via", "10.0.1.11")
    prober = Prober(lab, count=1600, host="nat-a", services={"4": SERVICE})
    prober.wait_until(500)
    before_ns = time.monotonic_ns()
    cut_ns = faults.inject(lab, "link-cut", "worker-1")
    prober.wait_until(800)
    healing_ns = time.monotonic_ns()
    faults.heal(lab, "link-cut", "worker-1")
    run = prober.result()
    counts = run.counts
    assert before_ns <= cut_ns <= healing_ns
    assert counts.sent == 1600
    assert counts.outage_first is not None
    first_ns = run.sent_ns[counts.outage_first]
    # An echo that was under way when the link went is lost too; what was sent in the cut must be.
    in_the_cut = [n for n, at in enumerate(run.sent_ns) if cut_ns + 5_000_000 < at < healing_ns]
    assert in_the_cut and all(run.arrived_ns[n] is None for n in in_the_cut)
    assert cut_ns - 50_000_000 < first_ns < healing_ns
    assert counts.outage_ms >= len(in_the_cut) * counts.interval_ms
    assert run.arrived_ns[-1] is not None and run.arrived_ns[0] is not None


def test_route_monitor_timestamps_a_deletion_accurately(lab: Lab) -> None:
    watch = RouteWatch(lab, "edge-1")
    prefix, table = lab.topology.unmanaged, str(SIGNAL_TABLE)
    lab.run_on("edge-1", "ip", "route", "add", "unreachable", prefix, "table", table)
    before_ns = time.monotonic_ns()
    lab.run_on("edge-1", "ip", "route", "del", "unreachable", prefix, "table", table)
    after_ns = time.monotonic_ns()
    stamp = control.wait_for("the deletion", lambda: watch.baseline_after(before_ns), 5.0)
    assert before_ns < stamp < after_ns + 50_000_000
    assert watch.first_after(before_ns, "del", 254, prefix) is None
    watch.stop()


def test_lab_power_cut_keeps_the_hosts_disk_and_leaves_other_hosts_running(lab: Lab) -> None:
    (lab.path_in("gw-b", "/run") / "in-memory").write_text("gone with the power")
    (lab.path_in("gw-b", "/var/lib/bgplb") / "on-disk").write_text("kept")
    before = lab.pids()
    stamp_ns = faults.inject(lab, "power-cut", "gw-b")
    assert stamp_ns < time.monotonic_ns()
    after = lab.pids()
    assert {name: pid for name, pid in before.items() if name != "gw-b"} == after
    assert "LOWER_UP" in lab.run_on("nat-b", "ip", "link", "show", "in0")
    with pytest.raises(InvalidState, match="gw-b"):
        lab.run_on("gw-b", "true")
    with pytest.raises(InvalidState, match="is already active"):
        faults.inject(lab, "power-cut", "gw-b")
    faults.heal(lab, "power-cut", "gw-b")
    assert not (lab.path_in("gw-b", "/run") / "in-memory").exists()
    assert (lab.path_in("gw-b", "/var/lib/bgplb") / "on-disk").read_text() == "kept"
    assert "10.0.2.12/24" in lab.run_on("gw-b", "ip", "addr", "show", "under0")


def test_lab_link_cut_drops_the_carrier_but_keeps_addresses_and_processes(lab: Lab) -> None:
    routes, pid = lab.run_on("worker-1", "ip", "-j", "addr"), service(lab, "worker-1", "echo-udp")["pid"]
    addresses = [(link["ifname"], [a["local"] for a in link["addr_info"]]) for link in json.loads(routes)]
    faults.inject(lab, "link-cut", "worker-1")
    seen = json.loads(lab.run_on("worker-1", "ip", "-j", "addr"))
    assert [(link["ifname"], [a["local"] for a in link["addr_info"]]) for link in seen] == addresses
    assert "NO-CARRIER" in next(link["flags"] for link in seen if link["ifname"] == "lan0")
    faults.heal(lab, "link-cut", "worker-1")
    assert service(lab, "worker-1", "echo-udp")["pid"] == pid


def test_lab_supervisor_restarts_a_service_unless_it_is_held(lab: Lab) -> None:
    first = service(lab, "worker-1", "echo-tcp")
    lab.command("worker-1", {"cmd": "kill", "name": "echo-tcp", "hold": False})

    def again() -> int | None:
        state = service(lab, "worker-1", "echo-tcp")
        return state["pid"] if state["starts"] > first["starts"] else None

    assert control.wait_for("echo-tcp to start again", again, 10.0) != first["pid"]
    lab.command("worker-1", {"cmd": "kill", "name": "echo-tcp", "hold": True})
    time.sleep(1.5)
    held = service(lab, "worker-1", "echo-tcp")
    assert (held["pid"], held["held"], held["exit_status"]) == (None, True, -signal.SIGKILL)
    lab.command("worker-1", {"cmd": "start", "name": "echo-tcp"})
    assert service(lab, "worker-1", "echo-tcp")["pid"] is not None


def test_lab_init_reaps_orphan_processes(lab: Lab) -> None:
    detached = {"name": "parent", "argv": ["sh", "-c", "sleep 0.2 & exit 0"], "restart_after_s": None}
    lab.command("client", {"cmd": "add", "service": detached})

    def no_sleepers() -> bool | None:
        return True if "sleep" not in lab.run_on("client", "ps", "-eo", "comm=") else None

    control.wait_for("the orphan to end and be reaped", no_sleepers, 5.0)


def test_lab_logs_a_missing_service_program(lab: Lab) -> None:
    absent = {"name": "absent", "argv": ["no-such-program"], "restart_after_s": None}
    lab.command("client", {"cmd": "add", "service": absent})
    assert control.wait_for("the service to end", lambda: service(lab, "client", "absent")["exit_status"], 10.0) == 127
    assert "no-such-program: No such file or directory" in (lab.log_folder("client") / "absent.log").read_text()


def test_lab_rejects_unknown_commands_hosts_and_fault_targets(lab: Lab) -> None:
    with pytest.raises(LabError, match="dance"):
        lab.command("client", {"cmd": "dance", "name": "absent"})
    with pytest.raises(NotFound, match="gw-z"):
        lab.pid("gw-z")
    with pytest.raises(NotFound, match="bird-kill"):
        faults.inject(lab, "bird-kill", "client")


def test_two_labs_run_side_by_side(lab: Lab) -> None:
    own = lab.pids()
    other = Lab(f"{LAB_ID}b", quiet)
    try:
        other.up(daemons=False)
        with pytest.raises(InvalidState, match="already exists"):
            other.up(daemons=False)
        assert set(other.pids()) == set(own)
        assert not set(other.pids().values()) & set(own.values())
        assert traces_in_own_namespace(other) == []
    finally:
        other.down()
    assert lab.pids() == own
    assert not other.exists()
    with pytest.raises(NotFound):
        other.down()


def test_lab_whose_creator_was_killed_can_be_removed_by_id(lab: Lab) -> None:
    crashed = Lab(f"{LAB_ID}c", quiet)
    program = "import sys; from bgplb_lab.lab import Lab; Lab(sys.argv[1], print).up(daemons=False)"
    maker = subprocess.Popen([sys.executable, "-c", program, crashed.lab_id], stdout=subprocess.DEVNULL)
    try:
        control.wait_for("a first machine", lambda: crashed.pids() or None, 10.0, 0.01)
    finally:
        maker.kill()
        maker.wait()
        crashed.down()
    assert not crashed.exists()
    assert control.processes_of(crashed.specs_folder) == {}
    marker = crashed.lab_id.encode() + b"/"
    assert [entry for entry in Path("/proc").glob("[0-9]*/cmdline") if marker in read(entry)] == []


def read(path: Path) -> bytes:
    """A file of /proc whose process may have gone."""
    try:
        return path.read_bytes()
    except FileNotFoundError, ProcessLookupError:
        return b""


def test_lab_runs_a_custom_topology_and_reloads_it_by_id(lab: Lab) -> None:
    """Two machines and a wire, beside the standard lab; who comes later knows them by the lab's id."""
    echo = Service("echo", LOCAL_PROGRAMS.script("echo", "tcp", "80", "10.99.0.1"))
    machines = (
        Host(FABRIC, Role.FABRIC),
        Host("server", Role.WORKER, (Port("mgmt0", MANAGEMENT, ("10.99.0.1/24",)),), services=(echo,)),
        Host("asker", Role.CLIENT, (Port("mgmt0", MANAGEMENT, ("10.99.0.2/24",)),)),
    )
    Lab(f"{LAB_ID}v", quiet, Topology({machine.name: machine for machine in machines})).up()
    found = Lab(f"{LAB_ID}v", quiet)
    try:
        assert set(found.pids()) == {FABRIC, "server", "asker"}
        ask = "import socket; print(socket.create_connection(('10.99.0.1', 80), 3).getpeername()[0])"

        def answered() -> str | None:
            try:
                return found.run_on("asker", sys.executable, "-c", ask).strip()
            except LabError:
                return None

        assert control.wait_for("the server to answer", answered, 10.0) == "10.99.0.1"
        faults.inject(found, "link-cut", "server")
        assert answered() is None
        with pytest.raises(NotFound, match="valid targets: asker, server"):
            faults.inject(found, "link-cut", "gw-a")
    finally:
        found.down()
    assert lab.pids()
