"""An agent that comes back without its disk, one that slept while its gateway died, and a tunnel that hangs."""

import json
import os
import shutil
import signal
import time
from pathlib import Path
from typing import Any

import pytest
from bgplb_lab import control, observe
from bgplb_lab.checks import UNPLANNED_STATES
from bgplb_lab.demo import EDGE, OWNER, wait_for_move
from bgplb_lab.faults import catalog as faults
from bgplb_lab.faults.services import processes_in
from bgplb_lab.lab import Lab

from tests.support import speed
from tests.support.freezing import freeze
from tests.support.lab.under_fault import LONG_S, OTHER, QUIET_PROBES, condition, moved, quiet_prober, states_entered

pytestmark = [pytest.mark.alone, pytest.mark.chaos]

BACK_S = 15.0
"""Until an installation without a past carries packets again: a lease, a handshake, and the tries in between."""


def lose_state(lab: Lab, node: str) -> Path:
    """Wipe the agent's state directory, including its keys."""
    folder = lab.disk_folder / node / "lib"
    assert any(folder.iterdir()), "there was something to lose"
    for entry in folder.iterdir():
        shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
    return folder


def reserved(machine: dict[str, Any]) -> int:
    """The highest number that was ever meant for the pool: its own, or that of its last plan."""
    return max(int(epoch) for epoch in (machine["epoch"], *(plan["epoch"] for plan in machine["plan"] or [])))


@pytest.mark.timed
def test_edge_that_lost_its_disk_is_commanded_with_a_higher_epoch(whole_lab: Lab, healthy: dict[str, Any]) -> None:
    before = observe.wait_armed(whole_lab, LONG_S, OWNER)
    prober = quiet_prober(whole_lab)
    faults.inject(whole_lab, "edge-agent-kill", EDGE)
    lose_state(whole_lab, EDGE)
    began = time.monotonic_ns()
    faults.heal(whole_lab, "edge-agent-kill", EDGE)

    def above() -> dict[str, Any] | None:
        machine = observe.pool(whole_lab)
        return machine if machine["epoch"] > reserved(before) else None

    control.wait_for("a number above all that were reserved", above, LONG_S, 0.1)
    after = observe.wait_settled(whole_lab, LONG_S, OWNER)
    prober.wait_until(prober.current_seq() + QUIET_PROBES)
    run = prober.stop()
    lost = [sent for sent, at in zip(run.sent_ns, run.arrived_ns, strict=True) if at is None]
    took_s = (lost[-1] - began) / 1e9 if lost else 0.0
    print(f"{len(lost)} packets lost, the last {took_s:.1f} s after the agent was started again")
    speed.target("seconds until traffic passes", took_s, BACK_S)
    assert run.arrived_ns[-1] is not None
    assert states_entered(whole_lab, before) == (), "nothing moved"
    assert after["edges"][EDGE]["epoch"] == after["epoch"], "and the edge obeys the new number"
    seen = observe.steering(whole_lab)
    assert (seen.routes, seen.allowed) == ((OWNER,), (OWNER,))


def test_replaced_gateway_with_a_new_key_becomes_a_clean_standby(whole_lab: Lab, healthy: dict[str, Any]) -> None:
    """A machine was replaced: it has the name of the dead one, and nothing else of it."""
    before = observe.pool(whole_lab)
    faults.inject(whole_lab, "power-cut", OWNER)
    wait_for_move(whole_lab, OWNER)
    folder = lose_state(whole_lab, OWNER)
    prober = quiet_prober(whole_lab)
    faults.heal(whole_lab, "power-cut", OWNER)
    observe.wait_settled(whole_lab, LONG_S, OTHER)
    prober.wait_until(prober.current_seq() + QUIET_PROBES)
    assert prober.stop().counts.lost == 0
    assert any(folder.iterdir()), "it has a past again"
    assert states_entered(whole_lab, before) == UNPLANNED_STATES
    assert observe.leftovers_on(whole_lab, OWNER, OTHER) == ()


def test_edge_frozen_while_the_owner_died_moves_the_pool_once_when_thawed(
    whole_lab: Lab, healthy: dict[str, Any]
) -> None:
    """Asleep it can't act and nobody can act for it. Awake it finds in one heap what happened, and asks first."""
    before = observe.wait_armed(whole_lab, LONG_S, OWNER)
    faults.inject(whole_lab, "agent-freeze", EDGE)
    control.wait_for("the edge to be missed", lambda: condition(whole_lab, "EdgeUnreachable"), LONG_S, 0.1)
    faults.inject(whole_lab, "power-cut", OWNER)
    time.sleep(4.0)  # longer than a lease
    assert states_entered(whole_lab, before) == (), "no move while the edge is unreachable"
    assert observe.steering(whole_lab).routes == (OWNER,)
    faults.heal(whole_lab, "agent-freeze", EDGE)
    control.wait_for("the move", lambda: moved(whole_lab), LONG_S, 0.1)
    assert states_entered(whole_lab, before) == UNPLANNED_STATES
    seen = observe.steering(whole_lab)
    assert (seen.routes, seen.allowed) == ((OTHER,), (OTHER,))
    faults.heal(whole_lab, "power-cut", OWNER)
    observe.wait_settled(whole_lab, LONG_S, OTHER)
    assert states_entered(whole_lab, before) == UNPLANNED_STATES


def tunnel_process(lab: Lab, node: str, gateway: str) -> int:
    """The process behind the tunnel to that gateway."""
    alias = f"bgplb:{gateway}"
    listed = json.loads(lab.run_on(node, "ip", "-j", "link", "show"))
    device = next(link["ifname"] for link in listed if link.get("ifalias") == alias)
    found = (pid for pid in processes_in(lab.pid(node), "wireguard-go") if device in command_line(pid))
    return next(found)


def command_line(pid: int) -> list[str]:
    return Path(f"/proc/{pid}/cmdline").read_bytes().decode().split("\0")


@pytest.mark.timed
def test_hung_tunnel_process_on_the_edge_does_not_block_failover(whole_lab: Lab, healthy: dict[str, Any]) -> None:
    """Its interface exists and its socket accepts commands, but none takes effect: no prefix can be removed from it."""
    before = observe.wait_armed(whole_lab, LONG_S, OWNER)
    pid = tunnel_process(whole_lab, EDGE, OWNER)
    prober = quiet_prober(whole_lab)
    freeze(pid)
    try:
        prober.wait_until(prober.current_seq() + 6 * QUIET_PROBES)
        run = prober.stop()
        outage_ms = run.counts.outage_ms
        print(f"outage {outage_ms:.0f} ms, {run.counts.lost} packets lost")
        assert outage_ms > 0
        speed.target("outage in ms", outage_ms, 1000)
        assert run.arrived_ns[-1] is not None
        assert observe.pool(whole_lab)["state"] != "ActiveHealthy", "nobody can confirm that the old one may not send"
    finally:
        os.kill(pid, signal.SIGCONT)
    observe.wait_settled(whole_lab, LONG_S, OTHER)
    seen = observe.steering(whole_lab)
    assert (seen.routes, seen.allowed) == ((OTHER,), (OTHER,))
    assert states_entered(whole_lab, before).count("ActiveHealthy") == 1
