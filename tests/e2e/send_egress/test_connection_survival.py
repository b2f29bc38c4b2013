"""Tenants with equal addresses, on a kernel with SRv6: their connections outlive the gateway that lets them out.

The lab runs in the guest kernel, on virtual time, so that the machine's speed shows in no figure.
"""

import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from bgplb_lab import usermode

from tests.support.pinned import pinned

pytestmark = [pytest.mark.early, pytest.mark.root, pytest.mark.timeout(2600)]

RETRANSMITTED_MS = 450
"""TCP retransmits after at least 200 ms, and doubles that if the first retransmission fails (RFC 6298)."""
MANY, FEW = 1002, 120
"""Connections under each event."""
EVENTS = {
    "nothing": 12,
    "power cut": MANY,
    "power cut of the next": FEW,
    "return of both": FEW,
    "planned move": MANY,
    "upstream lost": FEW,
    "fabric lost": FEW,
    "agent frozen": FEW,
    "cut from etcd": FEW,
    "planned move back": FEW,
    "power cut without etcd": MANY,
    "upstream lost without etcd": FEW,
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The record and the picture of one run of the demonstration."""
    pinned(usermode.KERNEL)
    found = tmp_path_factory.mktemp("egress")
    command = [str(Path(sys.executable).parent / "bgplb"), "lab", "demo", "--egress"]
    command += ["--json", str(found / "egress.json"), "--picture", str(found / "egress.svg")]
    if usermode.has_srv6():  # the command would stay on this kernel, and on the wall clock
        usermode.run(command, found, print, 2500)
        return found
    done = subprocess.run(command, capture_output=True, text=True, timeout=2500, check=False)
    assert (found / "egress.json").exists(), done.stderr[-3000:]
    return found


@pytest.fixture(scope="module")
def demo_record(folder: Path) -> dict[str, Any]:
    found: dict[str, Any] = json.loads((folder / "egress.json").read_text())
    return found


def work(played: dict[str, Any], event: str) -> dict[str, Any]:
    found: list[dict[str, Any]] = [each for each in played["work"] if each["event"] == event]
    return found[0]


@pytest.mark.parametrize(("event", "connections"), EVENTS.items())
def test_no_tenant_connection_is_lost_in_any_egress_event(
    demo_record: dict[str, Any], event: str, connections: int
) -> None:
    done = work(demo_record, event)
    assert (done["connections"], done["reset"], done["hung"]) == (connections, 0, 0)
    assert done["alive"] == connections


@pytest.mark.parametrize("event", ["power cut", "power cut of the next", "upstream lost", "power cut without etcd"])
def test_in_flight_tenant_request_is_delayed_by_at_most_one_retransmission(
    demo_record: dict[str, Any], event: str
) -> None:
    assert 0 < work(demo_record, event)["longest_ms"] <= RETRANSMITTED_MS


@pytest.mark.parametrize("event", ["planned move", "agent frozen", "cut from etcd", "planned move back"])
def test_planned_egress_move_loses_no_datagram_despite_port_reuse(demo_record: dict[str, Any], event: str) -> None:
    moved = work(demo_record, event)
    assert moved["lost"] == 0
    assert moved["datagrams"] > 1000


def test_egress_fails_over_through_all_three_gateways(demo_record: dict[str, Any]) -> None:
    served = [work(demo_record, event)["owner"] for event in ("nothing", "power cut", "power cut of the next")]
    assert sorted(served) == ["gw-a", "gw-b", "gw-c"]


def test_egress_policy_passes_through_its_lifecycle_states_without_loss_for_other_tenants(
    demo_record: dict[str, Any],
) -> None:
    passed = {check["name"] for check in demo_record["checks"] if check["ok"]}
    assert passed >= {
        "policy created: ActiveHealthy",
        "VRF deleted: RouteFailed",
        "attachment removed: Unattached",
        "attachment added: ActiveHealthy",
        "node agent frozen: NodeSilent",
        "policy deleted: Terminating",
        "node agent resumed: deleted",
        "policies go through the failover states",
    }
    assert work(demo_record, "nothing")["lost"] == 0


def test_every_egress_demo_check_passes(demo_record: dict[str, Any]) -> None:
    assert [check for check in demo_record["checks"] if not check["ok"]] == []
    assert len(demo_record["checks"]) >= len(EVENTS)


def test_egress_chart_shows_the_outage_and_the_baseline(folder: Path, demo_record: dict[str, Any]) -> None:
    assert 0 < demo_record["floor_ms"] <= demo_record["outage_ms"] + 50
    text = (folder / "egress.svg").read_text()
    for label, key in (("outage", "outage_ms"), ("baseline", "floor_ms")):
        shown = re.search(rf"{label} (\d+) ms", text)
        assert int(shown[1]) == pytest.approx(demo_record[key], abs=0.55)  # both are rounded
