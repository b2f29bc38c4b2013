"""A lab on a kernel with WireGuard: every agent selects that back end, and the pool fails over. For guests only.

Emulation is slower by an unknown factor, so BFD and leases get longer timeouts, and timings are printed, not checked.
"""

import json
import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import yaml
from bgplb_lab import control, evidence, minimal, observe, standard
from bgplb_lab.checks import PLANNED_STATES, UNPLANNED_STATES
from bgplb_lab.demo import EDGE, other_gateway
from bgplb_lab.faults import catalog as faults
from bgplb_lab.faults.services import processes_in
from bgplb_lab.lab import Lab
from bgplb_lab.probes import Prober, RouteWatch
from bgplb_lab.standard import Options
from bgplb_lab.topology import Profile, Topology

from birdctl.render import SIGNAL_TABLE
from tests.contract.vm.inside import RESULTS
from tests.support.vm.machine import LEASE

SETTLE_TIMEOUT_S = 240.0
PROBE_INTERVAL_US = 20_000
DAEMONS = ("edge-agent", "node-agent", "orchestrator")


def slow() -> Topology:
    """The lab with one orchestrator, the profile `wan` (BFD 3 x 300 ms) and long leases."""
    found = minimal.single_replica(standard.topology(Options(profile=Profile.WAN)))
    machines = {
        name: replace(machine, files=with_long_lease(machine.files)) for name, machine in found.machines.items()
    }
    return replace(found, machines=machines)


def with_long_lease(files: dict[str, str]) -> dict[str, str]:
    """A host's files, with a long lease in the daemon's configuration."""
    return {
        path: yaml.safe_dump({**yaml.safe_load(text), "lease": LEASE}) if Path(path).stem in DAEMONS else text
        for path, text in files.items()
    }


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    lab = Lab(f"v{os.getpid()}", print, slow())
    try:
        lab.up()
        yield lab
    finally:
        if lab.exists():
            evidence.save(lab, RESULTS / "logs")
            lab.down()


@pytest.fixture
def before(lab: Lab) -> Iterator[dict[str, Any]]:
    """The pool settled somewhere, with a ready standby."""
    yield observe.wait_settled(lab, SETTLE_TIMEOUT_S)
    faults.heal_all(lab, print)


def tunnels(lab: Lab, machine: str) -> list[dict[str, Any]]:
    """Our tunnel interfaces that the kernel's own WireGuard made."""
    links = json.loads(lab.run_on(machine, "ip", "-d", "-j", "link", "show", "type", "wireguard") or "[]")
    return [link for link in links if str(link.get("ifalias", "")).startswith("bgplb:")]


def moved(lab: Lab, before: dict[str, Any], target: str, *ways: tuple[str, ...]) -> None:
    """Check that the pool reached the target through one of `ways`, and that the edge accepts only the target."""
    after = observe.wait_settled(lab, SETTLE_TIMEOUT_S, target, with_standby=False)
    assert observe.states_since(after, observe.last_seq(before)) in ways
    assert after["epoch"] > before["epoch"]
    assert observe.steering(lab).routes == (target,)
    # After a planned move the former owner's packets are let through a little longer.
    control.wait_for(
        f"the edge to believe {target} alone", lambda: allowed_gateways(lab) == (target,) or None, SETTLE_TIMEOUT_S
    )


def allowed_gateways(lab: Lab) -> tuple[str, ...]:
    """The gateways whose packets from the pool's addresses the edge takes."""
    return observe.steering(lab).allowed


def test_every_agent_uses_kernel_wireguard(lab: Lab, before: dict[str, Any]) -> None:
    for machine in (EDGE, *lab.topology.gateways):
        assert len(tunnels(lab, machine)) == (2 if machine == EDGE else 1)
        assert processes_in(lab.pid(machine), "wireguard-go") == []


def test_a_power_cut_moves_the_pool_once_and_its_return_moves_nothing(
    lab: Lab, before: dict[str, Any], capsys: pytest.CaptureFixture[str]
) -> None:
    owner, target = before["owner"], other_gateway(lab, before["owner"])
    probed = lab.topology.probed[owner]
    prober, watch = Prober(lab, interval_us=PROBE_INTERVAL_US), RouteWatch(lab, EDGE)
    prober.wait_until(100)
    cut_ns = faults.inject(lab, "power-cut", owner)
    moved(lab, before, target, UNPLANNED_STATES)
    prober.wait_until(prober.current_seq() + 100)
    run = prober.stop()
    assert run.arrived_ns[-50] is not None, "the service answers through the new owner"
    session_ns = watch.first_after(cut_ns, "del", SIGNAL_TABLE, probed)
    steered_ns = watch.first_after(cut_ns, "new", 254, lab.topology.prefixes[0])
    assert session_ns is not None and steered_ns is not None
    floor_ms, steered_ms = (session_ns - cut_ns) / 1e6, (steered_ns - cut_ns) / 1e6
    with capsys.disabled():
        print(f"\nsession down after {floor_ms:.0f} ms; steered x {steered_ms / floor_ms:.3f}, ", end="")
        print(f"outage x {run.counts.outage_ms / floor_ms:.3f} of that, in this machine's time")
    after = observe.pool(lab)
    faults.heal(lab, "power-cut", owner)
    returned = observe.wait_settled(lab, SETTLE_TIMEOUT_S, target)
    assert observe.states_since(returned, observe.last_seq(after)) == ()
    assert observe.leftovers_on(lab, owner, target) == ()


def test_deleted_wireguard_device_is_recreated_and_traffic_resumes(lab: Lab, before: dict[str, Any]) -> None:
    owner = before["owner"]
    index = tunnels(lab, owner)[0]["ifindex"]
    prober = Prober(lab, interval_us=PROBE_INTERVAL_US)
    faults.inject(lab, "wireguard-down", owner)
    control.wait_for(
        "a new tunnel", lambda: [t for t in tunnels(lab, owner) if t["ifindex"] != index] or None, SETTLE_TIMEOUT_S
    )
    prober.wait_until(prober.current_seq() + 250)
    assert None not in prober.stop().arrived_ns[-50:]
    # The agent races the failure detection: the pool stays if the tunnel is back first, and otherwise moves once.
    after = observe.wait_settled(lab, SETTLE_TIMEOUT_S)
    states = observe.states_since(after, observe.last_seq(before))
    print(f"states since the deletion: {states}")
    assert states in ((), UNPLANNED_STATES, PLANNED_STATES)
    assert observe.steering(lab).routes == (after["owner"],)
