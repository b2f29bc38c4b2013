"""The status document matches its types, and no reader decides on the wording of its messages."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from hashlib import sha256
from typing import Any

import msgspec
import pytest

from fsm.health.gateway import assess_gateway
from fsm.records import (
    AgentRecord,
    Condition,
    EdgeReport,
    GatewayDrain,
    NodePoolReport,
    NodeReport,
    PathFault,
    PoolSpec,
    Precondition,
)
from fsm.records.forwarding import Forward, PortMapping
from fsm.records.host import HostWarning
from fsm.records.servers import CAPABILITY, STATE_KIND, ServerRecord
from fsm.records.specs import HealthCheck
from fsm.records.sync import SyncReport
from fsm.records.telemetry import FlowStats, PoolTraffic, TrafficReport, TunnelsReport, TunnelTelemetry
from fsm.types import NotReady
from orchestrator.client.errors import BgplbError
from orchestrator.client.status import fetch_status
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.doctor.daemons import FIXES, check_daemon
from orchestrator.doctor.members import check_all_hosts
from orchestrator.expose.progress import outcome
from orchestrator.kube.status.pools import tunnel_peer
from orchestrator.migrations.releases import WAYS_OUT
from orchestrator.monitor import local_status
from orchestrator.notify.changes import Snapshot, observe
from orchestrator.process.process import VERSION
from orchestrator.status.document import RawStatus, Status
from orchestrator.status.host_warnings import add_host_warnings
from orchestrator.status.telemetry import add_local_telemetry
from orchestrator.status.verdict import displayed_states, with_verdict
from orchestrator.status.view import cache_from_snapshots
from orchestrator.verify.readiness import find_obstacle
from tests.support.cli.admin_sockets import edge, replying, serving
from tests.support.cli.documents import assert_conforms, pool_spec
from tests.support.cli.fakes import KEYS, NOON_MS, POOL, FakeSite
from tests.support.cli.stored_site import put_pool, status
from tests.support.cli.verdicts import DEAD, UP, set_observations

MESSAGES = {"not_ready", "problems", "notes", "unproven", "detail", "message", "cause", "refuses"}
TRAFFIC = PoolTraffic(FlowStats(1, 2, 3, 4, 5.0, 6.0), FlowStats(1, 2, None, 4, 5.0, None))
DISK_FULL = HostWarning("disk", "the disk is full", "delete something", urgent=True)
FAULT = PathFault("dropped", "chain x drops", ("192.0.2.0/26",), fix="ufw allow")


def reworded(value: Any, key: str = "") -> Any:
    """Replace every message in a document by an unrelated text."""
    if isinstance(value, dict):
        return {name: reworded(inner, name) for name, inner in value.items()}
    if isinstance(value, list | tuple):
        return [reworded(inner, key) for inner in value]
    return sha256(value.encode()).hexdigest()[:12] if key in MESSAGES and isinstance(value, str) and value else value


def without_codes(value: Any) -> Any:
    """Return the document as a daemon of 0.3.0 sends it."""
    if isinstance(value, dict):
        return {name: without_codes(inner) for name, inner in value.items() if not name.endswith("_codes")}
    return [without_codes(inner) for inner in value] if isinstance(value, list) else value


def settling(fake_site: FakeSite) -> None:
    set_observations(fake_site, gw_a=UP, gw_b=replace(UP, settled=False))
    put_pool(fake_site, standby=None)


def dead_standby(fake_site: FakeSite) -> None:
    set_observations(fake_site, gw_a=UP, gw_b=DEAD)
    put_pool(fake_site, standby=None, conditions=(Condition("NoStandby", "NobodyReady", "gw-b: probes not settled"),))


def held(fake_site: FakeSite) -> None:
    put_pool(fake_site, state="Held", cause="hold by root: fibre work")


def blocked(fake_site: FakeSite) -> None:
    fake_site.put(KEYS.host_report("edge", "edge-1"), EdgeReport("i", {"gw-a": UP, "gw-b": UP}, faults=(FAULT,)))


def warned(fake_site: FakeSite) -> None:
    warnings = DISK_FULL, HostWarning("conntrack", "the table is 80 % full", "enlarge it")
    fake_site.put(KEYS.agent("node", "gw-b"), AgentRecord("gw-b", "node", "i", "0.8.0", warnings=warnings))
    fake_site.put(KEYS.host_report("node", "gw-b"), NodeReport("i", ready=True, problems=("bird: no answer",)))


def unproven(fake_site: FakeSite) -> None:
    set_observations(fake_site, gw_a=replace(UP, new_connections="unknown"), gw_b=UP)


SITUATIONS: dict[Callable[[FakeSite], None], list[str]] = {
    settling: ["GatewayNotReady"],
    dead_standby: ["GatewayDead"],
    held: ["PoolHeld"],
    blocked: ["PathFault"],
    warned: ["Problem", "HostWarning"],
    unproven: ["TcpProbeFailing", "PathUnproven"],
}
"""With the reason codes of the verdict."""


def decisions(raw: RawStatus, spec: PoolSpec) -> dict[str, object]:
    """What each reader concludes from a status, without the texts that it passes on."""
    found = with_verdict(raw)
    forward, why = outcome(found, spec), find_obstacle(found["pools"][0], found["gateways"])
    findings = list(check_all_hosts(found, NOON_MS))
    return {
        "verdict": (found["verdict"]["word"], found["verdict"]["reason_codes"], displayed_states(found)),
        "expose": (forward.state, forward.settling, forward.service_failing),
        "verify": why and why.kind,
        "doctor": [(each.part, each.word, each.cure) for each in findings],
        "notify": observe(found, Snapshot(), NOON_MS).snapshot,
    }


@pytest.mark.parametrize(("situation", "codes"), SITUATIONS.items())
def test_each_reason_in_the_status_verdict_has_a_reason_code(
    cli_site: FakeSite, situation: Callable[[FakeSite], None], codes: list[str]
) -> None:
    situation(cli_site)
    found = fetch_status(cli_site.environment, None, None, None)
    assert found["verdict"]["reason_codes"] == codes
    assert len(found["verdict"]["reasons"]) == len(codes)
    assert_conforms(found, Status)


@pytest.mark.parametrize("situation", SITUATIONS)
def test_decisions_based_on_the_status_do_not_depend_on_its_message_texts(
    cli_site: FakeSite, situation: Callable[[FakeSite], None]
) -> None:
    situation(cli_site)
    original, spec = status(cli_site), pool_spec(cli_site)
    assert reworded(original) != original
    assert decisions(reworded(original), spec) == decisions(original, spec)


@pytest.mark.parametrize(("situation", "waits"), [(settling, True), (dead_standby, False)])
def test_expose_waits_for_a_gateway_with_pending_probe_results_but_not_for_a_dead_one(
    cli_site: FakeSite, situation: Callable[[FakeSite], None], waits: bool
) -> None:
    situation(cli_site)
    sent, socket = reworded(status(cli_site)), cli_site.folder / "orch-1.sock"
    with serving(socket, replying(sent)):
        assert outcome(fetch_status(cli_site.environment, None, None, socket), pool_spec(cli_site)).settling == waits


def test_expose_waits_for_a_changed_list_although_the_pool_is_served(cli_site: FakeSite) -> None:
    raw = status(cli_site)
    assert outcome(with_verdict(raw), pool_spec(cli_site)).state == "served"
    raw["pools"][0]["conditions"].append({"type": "FiltersPending", "reason": "NotApplied", "message": "not yet"})
    found = with_verdict(raw)
    assert (found["verdict"]["word"], outcome(found, pool_spec(cli_site)).state) == ("DEGRADED", "pending")


def test_a_status_without_codes_is_refused_with_the_ways_out(cli_site: FakeSite) -> None:
    sent, socket = without_codes(status(cli_site)), cli_site.folder / "orch-1.sock"
    with serving(socket, replying(sent)), pytest.raises(BgplbError, match=r"too old.*--all-at-once"):
        fetch_status(cli_site.environment, POOL, None, socket)


def test_doctor_lists_a_host_warning_once(cli_site: FakeSite) -> None:
    warned(cli_site)
    texts = [each.text for each in check_all_hosts(with_verdict(status(cli_site)), NOON_MS)]
    assert [sum(part in text for text in texts) for part in ("disk is full", "80 % full", "bird: no")] == [1, 1, 1]


def local_gateway() -> RawStatus:
    report = NodeReport("i", False, (Precondition("bird", False, "no answer"),), faults=(FAULT,), silent_edges=("e",))
    pools = {POOL: NodePoolReport(7, announcing=True, answers=True, error="refused")}
    return add_local_telemetry(local_status.gateway_status("gw-a", report, pools, []), {POOL: TRAFFIC}, TRAFFIC, {})


@pytest.mark.parametrize(
    ("running", "fixes"), [(VERSION, ["", FIXES["bird"], FAULT.fix]), ("0.6.0.dev0", [WAYS_OUT])], ids=["ours", "old"]
)
def test_doctor_finds_the_fix_for_a_failed_precondition_or_an_old_daemon(
    cli_site: FakeSite, running: str, fixes: list[str]
) -> None:
    settings = {"name": "gw-a", "etcd": {"endpoints": ["http://127.0.0.1:1"]}, "lan": {"address": "10.10.0.11"}}
    config = NodeAgentConfig.model_validate(settings | {"run_dir": str(cli_site.folder)})
    warned_gateway = add_host_warnings(local_gateway(), [("gw-a", [DISK_FULL])])
    sent = reworded(warned_gateway)

    async def version(_request: object) -> object:
        return {"version": running}

    with serving(config.agent_socket, replying(sent) | {"version": version}):
        findings = asyncio.run(check_daemon("node-agent", config))
    assert [each.cure for each in findings] == fixes


def test_gateway_drain_is_recognised_by_its_reason_code_and_not_its_message(cli_site: FakeSite) -> None:
    cli_site.put(KEYS.spec("GatewayDrain", "gw-b"), GatewayDrain("gw-b", "new disks", "root"))

    def drained_gateway():
        known = cache_from_snapshots({}, cli_site.server.items, KEYS)
        (group,) = known.groups().values()
        view = assess_gateway("gw-b", group, known.health_snapshot(0.0))
        return known, group, replace(view, not_ready=tuple(f"<{code}>" for code in view.not_ready_codes))

    assert drained_gateway()[2].only_drained
    settling(cli_site)
    known, group, view = drained_gateway()
    assert view.not_ready_codes == (NotReady.PROBES_SETTLING, NotReady.DRAINED)
    assert not view.only_drained
    (ready,) = (each for each in tunnel_peer(known, group, view)[1]["conditions"] if each["type"] == "Ready")
    assert ready["message"] == "<Drained> by root: new disks"


def test_status_document_with_optional_sections_matches_its_declared_type(cli_site: FakeSite) -> None:
    rule = "tcp", 443, 443
    spec = replace(
        pool_spec(cli_site),
        port_mappings=(PortMapping("", *rule, "192.0.2.1"),),
        forwards=(Forward("192.0.2.1", *rule, "10.10.0.20", 8443),),
        health_check=HealthCheck("192.0.2.1", 443, "/"),
        session_addresses=("10.10.7.9",),
    )
    cli_site.put(KEYS.spec("EIPPool", POOL), spec)
    cli_site.put(KEYS.machine("pool", "unreadable"), b"{")
    cli_site.put(KEYS.host_report("node", "gw-a"), NodeReport("i", True, sync=SyncReport({"gw-b": "ok"})))
    cli_site.put(
        KEYS.tunnels("edge-1"), TunnelsReport({"gw-a": TunnelTelemetry(1.0, 2.0, 3.0, 4, "Established", "Up")})
    )
    for role, name in (("edge", "edge-1"), ("node", "gw-a")):
        cli_site.put(KEYS.traffic(role, name), TrafficReport(TRAFFIC, {POOL: TRAFFIC}))
    set_observations(cli_site, gw_a=replace(UP, ipv6=DEAD), gw_b=UP)
    warned(cli_site)
    leader = AgentRecord("orch-1", "orchestrator", "i", "1", capabilities=(CAPABILITY,))
    cli_site.put(KEYS.agent("orchestrator", "orch-1"), leader)
    cli_site.put(KEYS.spec(STATE_KIND, "edge-1"), ServerRecord("edge-1", "edge-gateway"))
    found = fetch_status(cli_site.environment, None, None, None)
    assert Status.__optional_keys__ - found.keys() == {
        "acknowledged",
        "lans",
        "unrenewed",
        "machine",
        "instead",
        "without_etcd",
    }
    assert found["pools"][0]["traffic"]["owner"]
    assert found["gateways"][0]["conntrack_sync"]
    assert_conforms(found, Status)


def test_an_agents_own_status_matches_its_type() -> None:
    on_edge = add_local_telemetry(edge(standby=DEAD), {POOL: TRAFFIC}, TRAFFIC, {"gw-a": TunnelTelemetry()})
    assert on_edge["gateways"][0]["not_ready_codes"] == [NotReady.SESSION_DOWN, NotReady.PROBES_FAILING]
    assert_conforms(on_edge, RawStatus)
    assert_conforms(add_host_warnings(local_gateway(), [("gw-a", [DISK_FULL])]), RawStatus)


@pytest.mark.parametrize("change", [{"undeclared": 1}, {"epoch": "7"}])
def test_status_type_check_rejects_an_undeclared_or_mistyped_pool_field(
    cli_site: FakeSite, change: dict[str, object]
) -> None:
    found = status(cli_site)
    found["pools"][0] |= change
    with pytest.raises((AssertionError, msgspec.ValidationError)):
        assert_conforms(found, RawStatus)
