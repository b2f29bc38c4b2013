"""The real daemons under each fault, with every packet counted. One lab for all; each test leaves it healthy."""

import json
import os
import re
import signal
import socket
import time
from pathlib import Path
from typing import Any

import pytest
from bgplb_lab import observe, verify
from bgplb_lab.addresses import AGGREGATE, SITES, TCP_PORT
from bgplb_lab.checks import UNPLANNED_STATES
from bgplb_lab.demo import (
    EDGE,
    MOVE_TIMEOUT_S,
    OWNER,
    cut_and_return,
    drain_back,
    move_pool,
    wait_for_move,
)
from bgplb_lab.errors import LabError
from bgplb_lab.faults import catalog as faults
from bgplb_lab.faults.services import processes_in
from bgplb_lab.lab import Lab
from bgplb_lab.probes import RouteWatch
from bgplb_lab.standard import FAILOVER_NICE, Family
from bgplb_lab.topology import Auth

from tests.support import speed
from tests.support.lab.leak_scanner import COMMAND
from tests.support.lab.lifecycle import lab_options
from tests.support.lab.login_lab import assert_access_is_enforced
from tests.support.lab.pools import nothing_lost
from tests.support.lab.prometheus import Prometheus
from tests.support.lab.under_fault import OTHER, QUIET_PROBES, outage_target, quiet_prober, states_entered
from tests.support.waiting import until

pytestmark = pytest.mark.alone

OPTIONS = lab_options(auth=Auth.CERTIFICATE)
FIRST_ORCHESTRATOR = "orch-1"
WAITING_PROBES = 350
NO_FRAGMENTS = """table inet drill {
  chain c { type filter hook prerouting priority -440; ip frag-off & 0x3fff != 0 drop; }
}
"""


@pytest.fixture(scope="module")
def lab(whole_lab: Lab) -> Lab:
    return whole_lab


@pytest.fixture
def before(healthy: dict[str, Any]) -> dict[str, Any]:
    return healthy


def test_lab_etcd_rejects_clients_without_valid_credentials(lab: Lab, before: dict[str, Any]) -> None:
    assert_access_is_enforced(lab)


@pytest.mark.parametrize("machine", [FIRST_ORCHESTRATOR, EDGE, OWNER])
def test_doctor_passes_on_every_host_of_a_healthy_lab(lab: Lab, before: dict[str, Any], machine: str) -> None:
    everywhere = ("--all",) if machine == FIRST_ORCHESTRATOR else ()
    found = json.loads(lab.run_on(machine, COMMAND, "doctor", "-o", "json", *everywhere))
    assert found["failed"] == 0
    well = {finding["part"] for finding in found["findings"] if finding["word"] == "ok"}
    assert {"configuration", "etcd", "disk"} <= well
    assert ("tunnel" in well) == (machine == OWNER)
    assert well & {"orchestrator", "edge-agent", "node-agent"}


def test_data_path_processes_run_at_high_cpu_priority(lab: Lab, before: dict[str, Any]) -> None:
    """BIRD, the agent, and the tunnel's process that the agent has detached from itself; as a unit would have it."""
    pids = {name: processes_in(lab.pid(OWNER), name) for name in ("bird", "wireguard-go", "bgplb")}
    for name, found in pids.items():
        assert found, f"no {name} on {OWNER}"
        for pid in found:
            assert os.getpriority(os.PRIO_PROCESS, pid) == FAILOVER_NICE, name
            group = Path(f"/proc/{pid}/autogroup")
            if group.exists():
                assert group.read_text().split()[-1] == str(FAILOVER_NICE), f"{name}'s session"


def test_stalled_echo_pod_answers_late_but_loses_no_probe(lab: Lab, before: dict[str, Any]) -> None:
    """Else a machine that is busy for a moment would look like a network that loses packets.

    A socket as it comes has room for some 270 probes: the pod's, and that of wireguard-go on the answers' way.
    """
    prober = quiet_prober(lab, services=Family.IPV4.services())
    for number in (signal.SIGSTOP, signal.SIGCONT):
        lab.command("worker-1", {"cmd": "signal", "name": "echo-udp", "number": int(number)})
        prober.wait_until(prober.current_seq() + WAITING_PROBES)
    run = prober.stop()
    nothing_lost(run)
    assert run.counts.late > WAITING_PROBES / 2


@pytest.mark.quick
@pytest.mark.early
@pytest.mark.timed
def test_a_power_cut_moves_the_pool_once_and_its_return_moves_nothing(lab: Lab, before: dict[str, Any]) -> None:
    watch = RouteWatch(lab, EDGE)
    cut = cut_and_return(lab, watch, before, lambda: None)
    watch.stop()
    assert observe.states_since(cut.after, observe.last_seq(before)) == UNPLANNED_STATES
    assert cut.after["epoch"] > before["epoch"]
    assert cut.steering.routes == cut.steering.allowed == (OTHER,), "the edge must revoke the old owner"
    assert cut.outage.lost > 0, "the probes must have used the gateway that died"
    outage_target(cut.outage, cut.baseline_ms, 1.3)
    speed.target("baseline over outage", cut.baseline_ms / cut.outage.outage_ms, 2.0)  # else it is no baseline
    assert observe.states_since(cut.returned, observe.last_seq(cut.after)) == ()
    assert cut.recovery.lost == 0


def test_planned_drain_in_the_lab_loses_no_probe(lab: Lab) -> None:
    machine = observe.wait_settled(lab, MOVE_TIMEOUT_S)
    if machine["owner"] == OWNER:
        move_pool(lab, OTHER, "a test")
    drain = drain_back(lab, 2_000, QUIET_PROBES)
    assert drain.counts.sent == 2_000
    assert drain.counts.lost == 0
    assert observe.leftovers_on(lab, OTHER, OWNER) == ()


def test_leftover_check_finds_a_pools_routes_on_its_owner(lab: Lab, before: dict[str, Any]) -> None:
    # The owner has everything of its pool; the same look at it after it lost the pool must find nothing.
    left = " ".join(observe.leftovers_on(lab, OWNER, OTHER))
    assert "BIRD still has" in left
    for what in ("a route", "AllowedIPs", "an announcement"):
        assert f"the edge still has {what} for {lab.topology.pool} via {OWNER}" in left
    assert observe.leftovers_on(lab, OTHER, OWNER) == ()


def test_owner_link_cut_moves_the_pool_and_leaves_no_stale_state_on_the_old_owner(
    lab: Lab, before: dict[str, Any]
) -> None:
    faults.inject(lab, "link-cut", OWNER)
    wait_for_move(lab, OWNER)
    assert states_entered(lab, before) == UNPLANNED_STATES
    faults.heal(lab, "link-cut", OWNER)
    observe.wait_settled(lab, MOVE_TIMEOUT_S, OTHER)
    assert states_entered(lab, before) == UNPLANNED_STATES
    assert observe.leftovers_on(lab, OWNER, OTHER) == ()


def test_datapath_verification_passes_and_detects_dropped_fragments(lab: Lab, before: dict[str, Any]) -> None:
    """And the table says so when it does not: here the gateway drops every fragment."""
    assert [row for row in verify.run_traffic_tests(lab) if not row.ok] == []
    lab.run_on(OWNER, "nft", "-f", "-", stdin=NO_FRAGMENTS)
    try:
        broken = verify.run_traffic_tests(lab)
    finally:
        lab.run_on(OWNER, "nft", "delete", "table", "inet", "drill")
    assert [row.test for row in broken if not row.ok] == ["IPv4 fragments"]


def test_verify_datapath_works_from_an_outside_host(lab: Lab, before: dict[str, Any]) -> None:
    command = (lab.programs.bgplb, "verify", "datapath", lab.topology.services["4"], "--tcp-port")
    assert "150 / 150" in lab.run_on("client", *command, "8080")
    with pytest.raises(LabError, match="exited with 1: "):
        lab.run_on("client", *command, "8081")


UNSERVED = {"192.0.2.20": 7, "192.0.2.10": 9, "2001:db8:2::20": 7, "2001:db8:2::10": 9}
"""An unused address of the pool, and a closed port of a used one, of each family."""
ASK = "import socket, sys; socket.socket(int(sys.argv[1]), 2).sendto(b'?', (sys.argv[2], int(sys.argv[3])))"
COUNT = """table inet drill {
  chain c {
    type filter hook prerouting priority raw;
    iifname "bgplb-e0" udp dport { 7, 9 } ip daddr 192.0.2.0/26 counter
    iifname "bgplb-e0" udp dport { 7, 9 } ip6 daddr 2001:db8:2::/64 counter
  }
}
"""


def test_unserved_packet_crosses_the_lab_tunnel_only_once(lab: Lab, before: dict[str, Any]) -> None:
    """And not 32 times: by the gateway's default route it would reach the edge again, until its TTL ends."""

    def counted() -> list[int]:
        listing = lab.run_on(OWNER, "nft", "list", "table", "inet", "drill")
        return [int(number) for number in re.findall(r"counter packets (\d+)", listing)]

    lab.run_on(OWNER, "nft", "-f", "-", stdin=COUNT)
    try:
        for address, port in UNSERVED.items():
            family = socket.AF_INET6 if ":" in address else socket.AF_INET
            lab.run_on("client", "python3", "-c", ASK, str(int(family)), address, str(port))
        until(lambda: min(counted()) >= 2, "the packets to arrive", MOVE_TIMEOUT_S)
        time.sleep(1.0)  # a looping packet would return meanwhile
        assert counted() == [2, 2]
    finally:
        lab.run_on(OWNER, "nft", "delete", "table", "inet", "drill")


# The last ones: a pool that moved so often lately does not leave a gateway that is only lame.


@pytest.mark.chaos
def test_prometheus_sees_a_failover_and_no_outage(lab: Lab, before: dict[str, Any], tmp_path: Path) -> None:
    prometheus, owners = Prometheus(lab, EDGE, tmp_path), "bgplb_edge_pool_owner == 1"
    assert prometheus.wait(owners) == {OWNER: 1}
    watch = RouteWatch(lab, EDGE)
    cut_and_return(lab, watch, before, lambda: None)
    watch.stop()
    prometheus.wait('ALERTS{alertname="BgplbFailedOver", alertstate="firing"}')
    assert prometheus.found(owners) == {OTHER: 1}
    assert prometheus.found('max_over_time(ALERTS{alertname="BgplbOutage", alertstate="firing"}[5m])') is None
    prometheus.stop()


def test_failover_drill_measures_client_loss_and_restores_the_owner(
    lab: Lab, before: dict[str, Any], tmp_path: Path
) -> None:
    service, report = f"{lab.topology.services['4']}:{TCP_PORT}", tmp_path / "drill.xml"
    lab.run_on(FIRST_ORCHESTRATOR, "ip", "route", "replace", AGGREGATE, "via", SITES[0].management)
    options = ("--connect", service, "--unplanned", "--yes", "--junit", str(report))
    drill = ("verify", "failover", lab.topology.pool, *options)
    done = lab.run_on(FIRST_ORCHESTRATOR, COMMAND, *drill, timeout_s=120.0)
    assert f"planned    {OWNER} -> {OTHER}: 0 of " in done
    assert re.search(rf"unplanned  {OTHER} -> {OWNER}: clients waited [1-9]\d* ms", done)
    assert 'failures="0"' in report.read_text()
    assert states_entered(lab, before)[-1] == "ActiveHealthy"
    assert observe.pool(lab)["owner"] == OWNER
