"""Two edges, each with its own way to the owner: what becomes of packets when a way, an edge or a gateway is lost."""

import json
import time
from collections.abc import Mapping
from typing import Any

import pytest
from bgplb_lab import configs, control, observe
from bgplb_lab.addresses import SITES, UDP_PORT
from bgplb_lab.checks import PLANNED_STATES, UNPLANNED_STATES
from bgplb_lab.demo import MOVE_TIMEOUT_S, OWNER, drain_back, move_pool, wait_for_move
from bgplb_lab.faults import catalog as faults
from bgplb_lab.faults import control_plane
from bgplb_lab.lab import Lab
from bgplb_lab.probes import ProbeRun, RouteWatch
from bgplb_lab.standard import Family

from tests.support.internals import LEADER_WAIT_S, saved_command
from tests.support.lab.held_connections import SESSION_ADDRESSES, held_by
from tests.support.lab.lifecycle import lab_options
from tests.support.lab.pools import set_failover_mode
from tests.support.lab.under_fault import (
    DETECTION_MS,
    LONG_S,
    OTHER,
    QUIET_PROBES,
    condition,
    outage_target,
    probe_index_at,
    quiet_prober,
    states_entered,
    wait_for_baseline,
)
from tests.support.waiting import until

pytestmark = [pytest.mark.alone, pytest.mark.chaos]

OPTIONS = lab_options(edges=2, family=Family.IPV4)
FIRST, SECOND = (site.name for site in SITES)
TUNNELS = {FIRST: "bgplb-e0", SECOND: "bgplb-e1"}
REQUESTS = 1_000
BACKGROUND = 300
"""More packets than BFD and probes send through an idle tunnel while `REQUESTS` questions are asked."""
OWN_ADDRESS, OWN_PORT = "192.0.2.50", 9
"""Of the pool's upper half, answered by the gateway itself."""

ASK = """
import socket, sys, time
address, port, count = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
asking = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM)
asking.settimeout(0.5)
got = 0
for number in range(count):
    asking.sendto(b"x" * 16, (address, port))
    time.sleep(0.001)
    try:
        asking.setblocking(False)
        while asking.recv(64):
            got += 1
    except BlockingIOError:
        pass
asking.settimeout(0.5)
try:
    while got < count and asking.recv(64):
        got += 1
except TimeoutError:
    pass
print(got)
"""


def ask(lab: Lab, address: str, port: int = UDP_PORT) -> int:
    """How many of `REQUESTS` questions are answered, one a millisecond."""
    numbers = (str(port), str(REQUESTS))
    text = lab.run_on("client", lab.programs.python, "-I", "-S", "-c", ASK, address, *numbers, timeout_s=30.0)
    return int(text)


def sent(lab: Lab, gateway: str) -> dict[str, int]:
    """Packets that a gateway has sent to each edge."""
    links = json.loads(lab.run_on(gateway, "ip", "-j", "-s", "link"))
    packets = {link["ifname"]: int(link["stats64"]["tx"]["packets"]) for link in links if "stats64" in link}
    return {edge: packets[device] for edge, device in TUNNELS.items()}


def answers_by(lab: Lab, address: str, port: int = UDP_PORT) -> Mapping[str, int]:
    """Packets that the owner sends to each edge while questions to that address are asked and all are answered."""
    before = sent(lab, OWNER)
    assert ask(lab, address, port) == REQUESTS
    return {edge: count - before[edge] for edge, count in sent(lab, OWNER).items()}


def assert_replies_only_via(edge: str, answers: Mapping[str, int]) -> None:
    assert answers[edge] >= REQUESTS, answers
    assert all(count < BACKGROUND for other, count in answers.items() if other != edge), answers


@pytest.mark.parametrize("version", ["4", "6"])
def test_replies_leave_by_the_edge_that_the_request_came_through(
    whole_lab: Lab, healthy: dict[str, Any], version: str
) -> None:
    services = Family.BOTH.services(OPTIONS.edges)
    assert_replies_only_via(FIRST, answers_by(whole_lab, services[version]))
    assert_replies_only_via(SECOND, answers_by(whole_lab, services[f"{version} by {SECOND}"]))


def test_gateways_own_replies_leave_by_the_requests_edge(whole_lab: Lab, healthy: dict[str, Any]) -> None:
    """By source alone they would leave by the first edge: the mark of the connection comes before it."""
    own = whole_lab.programs.script("echo", "udp", str(OWN_PORT), OWN_ADDRESS)
    whole_lab.run_on(OWNER, "ip", "addr", "add", f"{OWN_ADDRESS}/32", "dev", "lo")
    whole_lab.command(OWNER, {"cmd": "add", "service": {"name": "own", "argv": own, "restart_after_s": 1.0}})
    try:
        until(lambda: ask(whole_lab, OWN_ADDRESS, OWN_PORT), "the gateway's own service to answer", 10.0)
        assert_replies_only_via(SECOND, answers_by(whole_lab, OWN_ADDRESS, OWN_PORT))
    finally:
        whole_lab.command(OWNER, {"cmd": "kill", "name": "own", "hold": True})
        whole_lab.run_on(OWNER, "ip", "addr", "del", f"{OWN_ADDRESS}/32", "dev", "lo")


def lost(run: ProbeRun, since_ns: int, until_ns: int) -> dict[str, int]:
    """Packets lost on each way among those sent between two stamps; the last were still under way and do not count."""
    part = run.subrange(probe_index_at(run, since_ns), probe_index_at(run, until_ns - 50_000_000))
    return {path: counts.lost for path, counts in part.counts.families.items()}


def test_losing_the_path_to_one_edge_moves_the_pool_without_loss_at_the_other(whole_lab, healthy):
    prober = quiet_prober(whole_lab)
    t0_ns = faults.inject(whole_lab, "edge-link-cut", OWNER, SECOND)
    wait_for_move(whole_lab, OWNER)
    moved_ns = time.monotonic_ns()
    prober.wait_until(prober.current_seq() + QUIET_PROBES)
    faults.heal(whole_lab, "edge-link-cut", OWNER, SECOND)
    observe.wait_settled(whole_lab, LONG_S, OTHER)
    run = prober.stop()
    whole = lost(run, run.start_ns, run.sent_ns[-1])
    print(f"lost {whole}; moved after {(moved_ns - t0_ns) / 1e9:.1f} s")
    assert whole["4"] == 0 and whole[f"4 by {SECOND}"] > 0
    assert set(lost(run, moved_ns, run.sent_ns[-1]).values()) == {0}
    assert states_entered(whole_lab, healthy) == PLANNED_STATES
    assert observe.steering(whole_lab).routes == observe.steering(whole_lab).allowed == (OTHER,)


def routes(lab):
    return tuple(observe.steering_at(lab, edge).routes for edge in (FIRST, SECOND))


def saved_commands(lab):
    return [saved_command(lab.disk_folder / edge / "lib" / "edge.json", lab.topology.pool) for edge in (FIRST, SECOND)]


def owners(lab):
    """Unlike the routes, these do not follow a detour."""
    return [command.owner for command in saved_commands(lab)]


def wait_for_commands(lab, is_expected):
    until(lambda: all(map(is_expected, saved_commands(lab))), "the edges' commands", LONG_S, 0.1)


@pytest.fixture
def session_addresses(whole_lab, healthy):
    path = whole_lab.disk_folder / "manifests" / f"{whole_lab.topology.pool}.yaml"
    draft = path.with_suffix(".new")
    spec = {**configs.POOL["spec"], "sessionAddresses": SESSION_ADDRESSES}
    draft.write_text(configs.to_yaml({**configs.POOL, "spec": spec}))
    draft.replace(path)
    wait_for_commands(whole_lab, lambda command: command.notify and command.fallback)
    held_by(whole_lab, OWNER)
    yield
    faults.heal_all(whole_lab, print)
    set_failover_mode(whole_lab, "Automatic")
    held_by(whole_lab, None)


@pytest.mark.parametrize("outage", ["etcd-stop", "orchestrators-stop"])
def test_both_edges_and_the_session_addresses_leave_a_dead_owner_without_a_leader(whole_lab, session_addresses, outage):
    before = observe.wait_armed(whole_lab, LONG_S, OWNER)
    prober = quiet_prober(whole_lab)
    faults.inject(whole_lab, outage, "all")
    t0_ns = faults.inject(whole_lab, "power-cut", OWNER)
    until(lambda: owners(whole_lab) == [OTHER, OTHER], "both edges to fail over", LONG_S, 0.1)
    assert routes(whole_lab) == ((OTHER,), (OTHER,))
    print(f"failed over after {(time.monotonic_ns() - t0_ns) / 1e9:.1f} s")
    held_by(whole_lab, OTHER)
    moved_ns = time.monotonic_ns()
    faults.heal(whole_lab, outage, "all")
    after = observe.wait_settled(whole_lab, LONG_S, OTHER, with_standby=False)
    prober.wait_until(prober.current_seq() + QUIET_PROBES)
    run = prober.stop()
    assert set(lost(run, moved_ns, run.sent_ns[-1]).values()) == {0}
    assert observe.states_since(after, observe.last_seq(before)) == UNPLANNED_STATES
    assert control_plane.count_edge_failovers(after, observe.last_seq(before)) == 1


def test_leader_keeps_edges_together_that_reach_different_gateways(whole_lab, healthy):
    wait_for_commands(whole_lab, lambda command: command.fallback)
    faults.inject(whole_lab, "edge-link-cut", OTHER, FIRST)
    faults.inject(whole_lab, "edge-link-cut", OWNER, SECOND)
    control.wait_for("PartialPath", lambda: condition(whole_lab, "PartialPath"), LONG_S, 0.1)
    time.sleep(2 * LEADER_WAIT_S)
    assert owners(whole_lab) == [OWNER, OWNER]
    assert routes(whole_lab) == ((OWNER,), (OTHER,)), "a detour serves edge-2's clients"
    faults.inject(whole_lab, "orchestrators-stop", "all")
    until(lambda: owners(whole_lab) == [OWNER, OTHER], "edge-2 to fail over", LONG_S, 0.1)
    faults.heal_all(whole_lab, print)
    until(lambda: len(set(routes(whole_lab))) == 1, "the edges to converge", LONG_S, 0.1)


@pytest.fixture
def per_edge(whole_lab, healthy):
    set_failover_mode(whole_lab, "PerEdge")
    wait_for_commands(whole_lab, lambda command: command.plan)
    yield
    faults.heal_all(whole_lab, print)
    set_failover_mode(whole_lab, "Automatic")
    wait_for_commands(whole_lab, lambda command: command.fallback)


def test_edges_that_reach_different_gateways_both_serve_the_pool_and_reconverge_after_repair(whole_lab, per_edge):
    """Each edge reaches a different gateway, first without a leader and then with one."""
    prober = quiet_prober(whole_lab)
    faults.inject(whole_lab, "orchestrators-stop", "all")
    faults.inject(whole_lab, "edge-link-cut", OTHER, FIRST)
    faults.inject(whole_lab, "edge-link-cut", OWNER, SECOND)
    until(lambda: routes(whole_lab) == ((OWNER,), (OTHER,)), "edge-2 to fail over", LONG_S, 0.1)
    split_ns = time.monotonic_ns()
    faults.heal(whole_lab, "orchestrators-stop", "all")
    observe.wait_settled(whole_lab, LONG_S, OWNER, with_standby=False)
    control.wait_for("EdgesSplit", lambda: condition(whole_lab, "EdgesSplit"), LONG_S, 0.1)
    prober.wait_until(prober.current_seq() + 3 * QUIET_PROBES)
    assert routes(whole_lab) == ((OWNER,), (OTHER,))
    faults.heal(whole_lab, "edge-link-cut", OWNER, SECOND)
    until(lambda: routes(whole_lab) == ((OWNER,), (OWNER,)), "edge-2 to rejoin", LONG_S, 0.1)
    faults.heal(whole_lab, "edge-link-cut", OTHER, FIRST)
    observe.wait_settled(whole_lab, LONG_S, OWNER)
    run = prober.stop()
    whole = lost(run, run.start_ns, run.sent_ns[-1])
    print(f"lost {whole}")
    assert whole["4"] == 0 and whole[f"4 by {SECOND}"] > 0
    assert set(lost(run, split_ns, run.sent_ns[-1]).values()) == {0}
    assert not condition(whole_lab, "EdgesSplit")


def test_planned_pool_move_loses_no_packet_through_either_edge(whole_lab: Lab, healthy: dict[str, Any]) -> None:
    move_pool(whole_lab, OTHER, "a test")
    observe.wait_settled(whole_lab, MOVE_TIMEOUT_S, OTHER)
    drain = drain_back(whole_lab, 4_000, QUIET_PROBES)
    assert drain.counts.sent == 4_000
    assert {path: counts.lost for path, counts in drain.counts.families.items()} == {"4": 0, f"4 by {SECOND}": 0}
    assert observe.steering(whole_lab).routes == observe.steering(whole_lab).allowed == (OWNER,)
    assert observe.leftovers_on(whole_lab, OTHER, OWNER) == ()


@pytest.mark.timed
def test_dead_edge_loses_only_its_own_traffic_and_blocks_no_failover(whole_lab: Lab, healthy: dict[str, Any]) -> None:
    """All comes in by the other until it is back; meanwhile the owner dies, and the edge finds the higher command."""
    assert transit_routes(whole_lab)
    prober = quiet_prober(whole_lab)
    faults.inject(whole_lab, "power-cut", SECOND)
    control.wait_for("EdgeUnreachable", lambda: condition(whole_lab, "EdgeUnreachable"), LONG_S, 0.1)
    until(lambda: not transit_routes(whole_lab), "the transit provider to notice", LONG_S, 0.1)
    rerouted_ns = time.monotonic_ns()
    watch = RouteWatch(whole_lab, FIRST)
    prober.wait_until(prober.current_seq() + QUIET_PROBES)
    t0_ns = faults.inject(whole_lab, "power-cut", OWNER)
    prober.wait_until(prober.current_seq() + QUIET_PROBES)
    after = wait_for_move(whole_lab, OWNER)
    moved_ns = time.monotonic_ns()
    assert observe.states_since(after, observe.last_seq(healthy)) == UNPLANNED_STATES
    fell_ns = wait_for_baseline(watch, t0_ns)
    watch.stop()
    faults.heal(whole_lab, "power-cut", SECOND)
    control.wait_for("edge-2 to switch", lambda: second_edge_moved(whole_lab), LONG_S, 0.1)
    faults.heal(whole_lab, "power-cut", OWNER)
    observe.wait_settled(whole_lab, LONG_S, OTHER)
    prober.wait_until(prober.current_seq() + QUIET_PROBES)
    run = prober.stop()
    assert lost(run, run.start_ns, t0_ns)["4"] == 0, "the other edge's packets did not notice"
    assert set(lost(run, rerouted_ns, t0_ns).values()) == {0}, "all came in by the other edge"
    outage = run.subrange(probe_index_at(run, t0_ns - 30_000_000), probe_index_at(run, moved_ns)).counts
    outage_target(outage, floor_ms(fell_ns, t0_ns), 1.3)
    assert states_entered(whole_lab, healthy) == UNPLANNED_STATES
    assert observe.steering(whole_lab).routes == observe.steering(whole_lab).allowed == (OTHER,)


def transit_routes(lab: Lab) -> list[str]:
    """The transit provider's IPv4 routes through the second edge."""
    return [line for line in lab.run_on("transit", "ip", "route").splitlines() if f"via {SITES[1].address} " in line]


def floor_ms(fell_ns: int, t0_ns: int) -> float:
    """The detection time: BFD as measured, and up to three probe intervals, which BFD may have undercut."""
    return max((fell_ns - t0_ns) / 1e6, DETECTION_MS)


def second_edge_moved(lab: Lab) -> bool | None:
    """True once edge-2 routes only to the new owner."""
    return True if observe.steering_at(lab, SECOND).routes == (OTHER,) else None


@pytest.mark.timed
def test_an_edge_that_no_gateway_reaches_holds_up_no_failover(whole_lab: Lab, healthy: dict[str, Any]) -> None:
    """Its agent lives and is heard; its word on the gateways counts for nothing."""
    faults.inject(whole_lab, "one-way-cut", SECOND, "in")
    control.wait_for("PartialPath", lambda: condition(whole_lab, "PartialPath"), LONG_S, 0.1)
    time.sleep(2)
    assert states_entered(whole_lab, healthy) == ()
    watch = RouteWatch(whole_lab, FIRST)
    prober = quiet_prober(whole_lab)
    t0_ns = faults.inject(whole_lab, "power-cut", OWNER)
    prober.wait_until(prober.current_seq() + QUIET_PROBES)
    wait_for_move(whole_lab, OWNER)
    run = prober.stop()
    fell_ns = wait_for_baseline(watch, t0_ns)
    watch.stop()
    faults.heal(whole_lab, "one-way-cut", SECOND, "in")
    faults.heal(whole_lab, "power-cut", OWNER)
    observe.wait_settled(whole_lab, LONG_S, OTHER)
    assert states_entered(whole_lab, healthy) == UNPLANNED_STATES
    outage_target(run.counts.families["4"], floor_ms(fell_ns, t0_ns), 1.3)
    assert observe.steering(whole_lab).routes == (OTHER,)
