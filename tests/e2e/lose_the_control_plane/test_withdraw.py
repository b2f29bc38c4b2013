"""`onStoreLoss: withdraw`: a gateway that loses the store gives its sessions up in time, whatever its agent does.

Its packets pass all the while; so the leader moves its pools gently, and nothing is lost.
"""

import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from bgplb_lab import control
from bgplb_lab.demo import EDGE, OWNER, READY_TIMEOUT_S, settle_at_owner
from bgplb_lab.errors import MissingPrerequisite
from bgplb_lab.faults import catalog as faults
from bgplb_lab.lab import Lab
from bgplb_lab.probes import RouteWatch

from tests.support.internals import FENCE_MARGIN_S
from tests.support.lab.under_fault import DETECTION_MS, OTHER, moved, run_fault, states_entered
from tests.support.pinned import unavailable

pytestmark = [pytest.mark.alone, pytest.mark.chaos]

TTL_MS = 8000
"""Long enough for an agent to be started anew on a busy machine while what it lent before is still there."""
DEVICE = "bgplb-e0"


def rewrite(path: Path, **sections: dict[str, Any]) -> None:
    """Put sections into a YAML file, as an operator would, in one step."""
    document = yaml.safe_load(path.read_text(encoding="utf-8"))
    document = {**document, **sections}
    draft = path.with_name(".draft")
    draft.write_text(yaml.safe_dump(document, sort_keys=False), encoding="utf-8")
    draft.replace(path)


def address_lifetime_s(lab: Lab, gateway: str) -> int | None:
    """Seconds that the gateway's end of the tunnel is still valid; None while it has none, or has it for good."""
    links = json.loads(lab.run_on(gateway, "ip", "-4", "-j", "address", "show", "dev", DEVICE))
    infos = [info for link in links for info in link.get("addr_info", []) if info["prefixlen"] == 31]
    return next((i["valid_life_time"] for i in infos if i["valid_life_time"] <= TTL_MS / 1000), None)


@pytest.fixture(scope="module")
def withdrawing_lab(whole_lab: Lab) -> Lab:
    """The lab with `onStoreLoss: withdraw` and leases that are long enough for it."""
    settle_at_owner(whole_lab, "a test begins")
    for gateway in whole_lab.topology.gateways:
        lease = {"ttl_ms": TTL_MS}
        rewrite(whole_lab.path_in(gateway, "/etc/bgplb/node-agent.yaml"), lease=lease)
        whole_lab.command(gateway, {"cmd": "kill", "name": "node-agent", "hold": False})
    manifest = whole_lab.disk_folder / "manifests" / "edge-gateway.yaml"
    spec = yaml.safe_load(manifest.read_text(encoding="utf-8"))["spec"]
    rewrite(manifest, spec={**spec, "failover": {**spec.get("failover", {}), "onStoreLoss": "withdraw"}})
    for gateway in whole_lab.topology.gateways:
        what = f"{gateway} to hold its end of the tunnel on loan"
        control.wait_for(what, lambda gateway=gateway: address_lifetime_s(whole_lab, gateway), READY_TIMEOUT_S)  # type: ignore[misc]
    return whole_lab


@pytest.fixture
def healthy(withdrawing_lab: Lab) -> Iterator[dict[str, Any]]:
    def renewed() -> bool | None:
        return (address_lifetime_s(withdrawing_lab, OWNER) or 0) >= TTL_MS // 1000 - FENCE_MARGIN_S - 1 or None

    pool = settle_at_owner(withdrawing_lab, "a test begins")
    # Healing may have just restarted the agent, and one lifetime of its address does not cover two restarts.
    control.wait_for("a full lifetime of the owner's tunnel address", renewed, READY_TIMEOUT_S)
    yield pool
    faults.heal_all(withdrawing_lab, print)


@pytest.mark.parametrize(
    ("name", "value"),
    [("partition", "etcd"), ("agent-freeze", None), ("agent-kill", None)],
    ids=["cut off from the store", "its agent frozen", "its agent dead"],
)
def test_gateway_withdraws_before_its_lease_expires_without_packet_loss(
    withdrawing_lab: Lab, healthy: dict[str, Any], name: str, value: str | None
) -> None:
    seen = run_fault(withdrawing_lab, healthy, name, OWNER, value, until=lambda: moved(withdrawing_lab), ends_at=OTHER)
    assert seen.floor_ms is not None and seen.floor_ms < TTL_MS, "what it announces is gone at the edge"
    assert (seen.states[0], seen.states[-1]) == ("Draining", "ActiveHealthy")
    assert seen.lost == 0
    assert address_lifetime_s(withdrawing_lab, OWNER) is not None, "lent again"


def assert_unmoved(lab: Lab, before: dict[str, Any], watch: RouteWatch, since_ns: int) -> None:
    """Assert that since then its session was there all the while, and nothing moved."""
    time.sleep(TTL_MS / 1000 + 1)  # by then all that was lent before has gone
    assert address_lifetime_s(lab, OWNER) is not None, "lent again"
    assert watch.baseline_after(since_ns) is None
    assert states_entered(lab, before) == ()


def test_quick_agent_restart_in_withdraw_mode_keeps_the_bgp_session(
    withdrawing_lab: Lab, healthy: dict[str, Any]
) -> None:
    """It has no lease at first, and leaves alone what its former life lent."""
    watch = RouteWatch(withdrawing_lab, EDGE)
    began_ns = time.monotonic_ns()
    withdrawing_lab.command(OWNER, {"cmd": "kill", "name": "node-agent", "hold": False})
    assert_unmoved(withdrawing_lab, healthy, watch, began_ns)
    watch.stop()


@pytest.mark.parametrize("way", ["+1h", "-1h"])
def test_clock_jump_in_withdraw_mode_keeps_the_bgp_session(
    withdrawing_lab: Lab, healthy: dict[str, Any], way: str
) -> None:
    """A lease is counted by a clock that never jumps, and so are the kernel's addresses."""
    watch = RouteWatch(withdrawing_lab, EDGE)
    began_ns = time.monotonic_ns()
    try:
        faults.inject(withdrawing_lab, "clock-jump", OWNER, way)
    except MissingPrerequisite as missing:
        unavailable(f"needs {missing}")
    assert_unmoved(withdrawing_lab, healthy, watch, began_ns)
    watch.stop()


def test_traffic_continues_in_withdraw_mode_when_etcd_is_down(withdrawing_lab: Lab, healthy: dict[str, Any]) -> None:
    """All gateways give their sessions up. The edge, which sees that their probes pass, leaves its routes alone."""
    seen = run_fault(withdrawing_lab, healthy, "etcd-stop", "all", last_s=TTL_MS / 1000 + 4, ends_at=None)
    assert seen.floor_ms is not None and seen.floor_ms < TTL_MS + DETECTION_MS
    assert seen.during.lost == 0
    control.wait_for(
        f"{OWNER} to have it on loan again", lambda: address_lifetime_s(withdrawing_lab, OWNER), READY_TIMEOUT_S
    )
    settle_at_owner(withdrawing_lab, "a test ends")
