"""With session addresses, connections survive planned moves and power cuts, wherever their backend runs."""

import json
import os
import time
from collections.abc import Iterator
from typing import Any

import pytest
import yaml
from bgplb_lab import demo, observe
from bgplb_lab.addresses import POOL, SERVICES
from bgplb_lab.faults import catalog as faults
from bgplb_lab.lab import Lab
from bgplb_lab.probes import RouteWatch

from tests.e2e.keep_connections import placements
from tests.e2e.keep_connections.placements import OVERLAY, PLACEMENTS, ROUTED
from tests.support.internals import SYNC_HUNG_AFTER_S, SYNC_LIFETIME_S
from tests.support.lab import flows
from tests.support.lab.held_connections import (
    AFTER_MS,
    CONNECTIONS,
    EVERY_MS,
    SESSION_ADDRESSES,
    held,
    held_by,
    run_workload,
    stop_control_plane,
)
from tests.support.lab.lifecycle import need_machine, running_lab
from tests.support.lab.status import wait_status, wait_verdict

pytestmark = [pytest.mark.alone, pytest.mark.root, pytest.mark.lab]
SERVING = ("echo-tcp",)
LOCAL_TABLE = 255


@pytest.fixture(scope="module")
def whole_lab() -> Iterator[Lab]:
    need_machine()
    with running_lab(Lab(f"conn{os.getpid()}", print, placements.topology())) as lab:
        yield lab


@pytest.fixture(scope="module")
def session_lab(whole_lab: Lab) -> Lab:
    """The lab, with session addresses on its pool."""
    name = f"{POOL}.yaml"
    manifest = yaml.safe_load(whole_lab.topology.manifests[name])
    manifest["spec"]["sessionAddresses"] = SESSION_ADDRESSES
    (whole_lab.disk_folder / "manifests" / name).write_text(yaml.safe_dump(manifest))
    return whole_lab


def wait_protected(lab: Lab) -> None:
    """Wait until status has no complaint but flap damping, which these tests' many moves trigger."""
    observe.wait_settled(lab, 60.0)
    wait_status(lab, "no other reason", lambda x: all(": Damped: " in r for r in x["verdict"]["reasons"]), 40)


@pytest.fixture
def pair(session_lab: Lab, healthy: dict[str, Any]) -> tuple[str, str]:
    """Owner and standby, once status promises that connections survive."""
    owner = healthy["owner"]
    held_by(session_lab, owner)
    wait_protected(session_lab)
    return owner, next(name for name in session_lab.topology.gateways if name != owner)


def min_survivors(event: str, survivors: dict[int, tuple[int, int]]) -> int:
    for port, (tcp, udp) in survivors.items():
        print(f"{event}: {PLACEMENTS[port].kind} on {PLACEMENTS[port].node}: {tcp} TCP and {udp} UDP survive")
    return min(map(min, survivors.values()))


@pytest.mark.smoke
def test_planned_moves_reset_no_connection_despite_client_port_reuse(session_lab: Lab, pair: tuple[str, str]) -> None:
    first, other = pair
    for target in (other, first):
        found = run_workload(session_lab, lambda target=target: demo.move_pool(session_lab, target, "a test"))  # type: ignore[misc]
        assert found["connections"] == 2 * CONNECTIONS
        assert (found["reset"], found["hung"]) == (0, 0), found
        assert found["gap_ms"] < AFTER_MS / 2, found
        held_by(session_lab, target)


@pytest.mark.parametrize(
    "leader",
    [pytest.param(True, marks=pytest.mark.chaos), False],
    ids=["with a leader", "without etcd and orchestrators"],
)
def test_connections_to_backends_of_every_placement_survive_pool_moves_and_power_cuts(
    session_lab: Lab, pair: tuple[str, str], leader: bool
) -> None:
    owner, standby = pair
    with flows.opened(session_lab.pid("client"), CONNECTIONS, PLACEMENTS, SERVICES) as survivors:
        for target in (standby, owner):
            demo.move_pool(session_lab, target, "a test")
            assert min_survivors(f"planned move to {target}", survivors()) == 2 * CONNECTIONS
            held_by(session_lab, target)
        wait_protected(session_lab)
        if not leader:
            stop_control_plane(session_lab)
        faults.inject(session_lab, "power-cut", owner)
        living = [port for port, placement in PLACEMENTS.items() if placement.node != owner]
        assert min_survivors(f"power cut of {owner}, {leader=}", survivors(living)) >= 0.99 * 2 * CONNECTIONS
    faults.heal_all(session_lab, print)
    assert observe.wait_settled(session_lab, 60.0)["owner"] == standby
    held_by(session_lab, standby)


@pytest.mark.chaos
def test_owner_cut_off_from_edge_and_etcd_releases_its_session_addresses(
    session_lab: Lab, pair: tuple[str, str]
) -> None:
    owner, standby = pair
    with flows.opened(session_lab.pid("client"), 5, PLACEMENTS, SERVICES) as survivors:
        faults.inject(session_lab, "partition", owner, "etcd")
        faults.inject(session_lab, "edge-link-cut", owner, "edge-1")
        held_by(session_lab, standby)
        session_lab.run_on("worker-1", "ip", "neighbour", "flush", "dev", "lan0")
        assert min_survivors("owner cut off", survivors()) == 10
        faults.heal(session_lab, "edge-link-cut", owner)  # its last assignment still says that it is the owner
        assert min_survivors("edge back", survivors()) == 10
        assert held(session_lab, owner) == []


@pytest.mark.chaos
def test_hung_owner_loses_its_session_addresses_when_the_pool_moves(session_lab: Lab, pair: tuple[str, str]) -> None:
    owner, standby = pair
    with flows.opened(session_lab.pid("client"), 5, PLACEMENTS, SERVICES) as survivors:
        watches = {name: RouteWatch(session_lab, name, (LOCAL_TABLE,)) for name in pair}
        frozen_ns = faults.inject(session_lab, "agent-freeze", owner)
        time.sleep(SYNC_HUNG_AFTER_S)
        demo.move_pool(session_lab, standby, "a test")
        held_by(session_lab, standby)
        session_lab.run_on("worker-1", "ip", "neighbour", "flush", "dev", "lan0")
        assert min_survivors("owner hung", survivors()) == 10
        status = json.loads(session_lab.run_on(owner, "cat", "/run/bgplb/sessions/status.json"))
        assert status["fenced"] == len(SESSION_ADDRESSES), "they were removed, and did not expire"
        faults.heal(session_lab, "agent-freeze", owner)
        assert min_survivors("former owner resumed", survivors()) == 10
    local_route = LOCAL_TABLE, f"{SESSION_ADDRESSES[0]}/32"
    taken_ns = watches[standby].first_after(frozen_ns, "new", *local_route)
    released_ns = watches[owner].first_after(frozen_ns, "del", *local_route)
    assert taken_ns and released_ns
    print(f"two holders for {(released_ns - taken_ns) / 1e6:.1f} ms")
    assert watches[owner].first_after(released_ns, "new", *local_route) is None
    for watch in watches.values():
        watch.stop()


def test_overlay_backend_with_strict_rp_filter_is_reachable_but_degrades_the_status(
    session_lab: Lab, pair: tuple[str, str]
) -> None:
    strict = (f"net.ipv4.conf.{device}.rp_filter=1" for device in ("all", "lan0", "vx0"))  # the higher value counts
    session_lab.run_on("worker-1", "sysctl", "-w", *strict)
    session_lab.run_on(pair[0], "ip", "neighbour", "flush", "dev", "vx0")  # as after a boot
    try:
        with flows.opened(session_lab.pid("client"), 5, (OVERLAY, ROUTED), SERVICES):
            found = wait_verdict(
                session_lab, "DEGRADED", f"backend {PLACEMENTS[OVERLAY].addresses[0]} will not survive", within_s=40
            )
            assert "rp_filter=2" in json.dumps(found)
    finally:
        session_lab.run_on("worker-1", "sysctl", "-w", "net.ipv4.conf.all.rp_filter=2")
    wait_protected(session_lab)


@pytest.mark.chaos
def test_connections_survive_agent_restarts_and_failover_without_etcd_behind_stateful_firewalls(
    session_lab: Lab, pair: tuple[str, str]
) -> None:
    owner, standby = pair
    stateful = "table inet wall { chain c { type filter hook input priority 0; udp dport 3779 ct state new drop; }; }"
    with flows.opened(session_lab.pid("client"), 5, (OVERLAY, ROUTED), SERVICES) as survivors:
        stop_control_plane(session_lab)
        for host in (*pair, "edge-1"):
            session_lab.run_on(host, "nft", stateful)
            faults.inject(session_lab, "agent-kill", host)
            faults.heal(session_lab, "agent-kill", host)
        time.sleep(SYNC_LIFETIME_S + 2)
        assert held(session_lab, owner) == SESSION_ADDRESSES
        faults.inject(session_lab, "power-cut", owner)
        assert min_survivors("power cut after restarts", survivors()) == 10
        held_by(session_lab, standby)


@pytest.mark.chaos
def test_connections_outlast_a_slow_restart_of_the_agent(session_lab: Lab, pair: tuple[str, str]) -> None:
    with flows.opened(session_lab.pid("client"), 5, PLACEMENTS, SERVICES) as survivors:
        stop_control_plane(session_lab)
        faults.inject(session_lab, "agent-kill", pair[0])
        time.sleep(SYNC_LIFETIME_S + 2)
        session_lab.run_on("worker-1", "ip", "neighbour", "flush", "dev", "lan0")
        assert held(session_lab, pair[0]) == SESSION_ADDRESSES
        assert min_survivors("agent away", survivors()) == 10
        faults.heal_all(session_lab, print)


def test_slow_reply_after_a_move_reaches_the_client(session_lab: Lab, pair: tuple[str, str]) -> None:
    """A client that waits for a slow service sends no packet from which the new owner could learn the return path."""
    _, other = pair

    def move_while_the_service_works() -> None:
        faults.freezer(SERVING)(session_lab, "worker-1", None)
        time.sleep(2 * EVERY_MS / 1000)  # until each has asked
        demo.move_pool(session_lab, other, "a test")
        held_by(session_lab, other)
        faults.thawer(SERVING)(session_lab, "worker-1", None)

    found = run_workload(session_lab, move_while_the_service_works)
    assert found["longest_ms"] > EVERY_MS, "nobody waited, so this test shows nothing"
    assert (found["connections"], found["reset"], found["hung"]) == (2 * CONNECTIONS, 0, 0), found
    assert found["gap_ms"] < AFTER_MS / 2, found
