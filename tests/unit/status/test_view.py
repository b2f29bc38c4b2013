"""The JSON of `fsm dump` and `status`: golden files, and the rules for individual fields."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fsm.records import AgentRecord, GatewayDrain, HistoryEntry, NodeReport, PoolRecord, PoolSpec
from fsm.records.forwarding import Forward
from fsm.types import Heartbeat
from orchestrator.process.clock import iso
from orchestrator.status import fsm_dump, view
from orchestrator.store.port import KeyValue
from orchestrator.store.schema.records import decode, encode
from tests.support.cli.fakes import KEYS, NOON_MS, POOL, FakeSite
from tests.support.cli.stored_site import items, put_pool, status

GOLDEN = Path(__file__).parent / "golden"


def dump(on_stage: FakeSite, **options: Any) -> dict[str, Any]:
    """The fake site's `fsm dump` document."""
    return fsm_dump.dump(items(on_stage), KEYS, revision=42, age_ms=3, **options)


@pytest.mark.parametrize("name", ["status", "dump"])
def test_status_and_dump_json_match_the_golden_files(
    cli_site: FakeSite, name: str, request: pytest.FixtureRequest
) -> None:
    """A change of the golden file is a change of a format that programs read: see `schema`."""
    found = status(cli_site) if name == "status" else dump(cli_site, history=1)
    assert found == json.loads((GOLDEN / f"{name}.json").read_text())


def test_status_and_dump_json_have_the_contract_fields(cli_site: FakeSite) -> None:
    found = status(cli_site)
    assert {"schema", "store", "leader", "pools", "gateways", "edges"} <= set(found)
    fields = {"name", "state", "owner", "standby", "epoch", "since", "conditions", "last_move"}
    assert fields <= set(found["pools"][0])
    dumped = dump(cli_site, history=1)
    assert {"schema", "revision", "age_ms", "machines"} <= set(dumped)
    fields = {"type", "name", "state", "owner", "epoch", "plan", "since", "deadline", "evidence", "conditions", "edges"}
    assert fields | {"history"} <= set(dumped["machines"][0])
    fields = {"seq", "from", "to", "event", "cause", "evidence", "epoch", "revision", "phases_ms"}
    assert fields <= set(dumped["machines"][0]["history"][0])


def test_status_for_some_pools_lacks_only_the_other_pools(cli_site: FakeSite) -> None:
    whole = status(cli_site)
    assert status(cli_site, only=[POOL]) == whole
    assert status(cli_site, only=["other"]) == whole | {"pools": []}
    spec = decode(items(cli_site)[KEYS.spec("EIPPool", POOL)].value, PoolSpec, POOL)
    named = Forward("10.79.0.1", "tcp", 443, 443, "nas.example.net", 443)
    cli_site.put(KEYS.spec("EIPPool", POOL), replace(spec, forwards=(named,)))
    assert [each["name"] for each in status(cli_site, only=["other"])["pools"]] == [POOL], "warnings need its addresses"


def test_status_shows_problems_reported_by_a_gateway_agent(cli_site: FakeSite) -> None:
    full = NodeReport(instance="i", ready=True, problems=("store memory: store.json: can't be written",))
    cli_site.put(KEYS.host_report("node", "gw-b"), full)
    assert status(cli_site)["problems"] == ["gateway gw-b: store memory: store.json: can't be written"]


def events(found: dict[str, Any]) -> list[str]:
    """Events of the first machine's history."""
    return [entry["event"] for entry in found["machines"][0]["history"]]


def test_history_limit_keeps_whole_moves_with_their_cause(cli_site: FakeSite) -> None:
    assert events(dump(cli_site)) == []
    last = events(dump(cli_site, history=1))
    assert (last[0], last[-2:]) == ("PlanExecuted", ["OutageMeasured", "PlanOutdated"])
    assert dump(cli_site, history=1)["machines"][0]["history"][0]["evidence"]["probe"] == "failing"
    for seq, (was, now, event) in enumerate(
        [("ActiveHealthy", "Held", "HoldRequested"), ("Held", "ActiveHealthy", "HoldReleased")], len(last) + 1
    ):
        entry = HistoryEntry(seq, was, now, event, "by operator", {}, 7, "gw-a", None, NOON_MS)
        cli_site.put(KEYS.history("pool", POOL, seq), entry)
        put_pool(cli_site, seq=seq)
    assert events(dump(cli_site, history=1)) == ["HoldReleased"]
    assert events(dump(cli_site, history=2)) == ["HoldRequested", "HoldReleased"]
    for more in (3, 200):
        assert events(dump(cli_site, history=more)) == [*last, "HoldRequested", "HoldReleased"]


def test_dump_history_stops_at_the_oldest_retained_entry(cli_site: FakeSite) -> None:
    cli_site.server.items.pop(KEYS.history("pool", POOL, 2))
    assert [entry["seq"] for entry in dump(cli_site, history=200)["machines"][0]["history"]] == [3, 4, 5, 6, 7]


def test_status_gives_the_last_moves_outage_estimate_an_error_margin_only_if_known(cli_site: FakeSite) -> None:
    move = status(cli_site)["pools"][0]["last_move"]
    assert (move["outage_estimate_ms"], move["outage_estimate_plus_minus_ms"]) == (151.4, 50)
    put_pool(cli_site, last_move={"from": "", "to": "gw-a", "epoch": 1})
    assert "outage_estimate_plus_minus_ms" not in status(cli_site)["pools"][0]["last_move"]
    put_pool(cli_site, last_move={})
    assert status(cli_site)["pools"][0]["last_move"] is None


def test_status_shows_a_drained_gateway_as_not_ready(cli_site: FakeSite) -> None:
    cli_site.put(KEYS.spec("GatewayDrain", "gw-b"), GatewayDrain("gw-b", "disks", "operator"))
    gw_b = status(cli_site)["gateways"][1]
    assert (gw_b["name"], gw_b["drained"], gw_b["ready"], gw_b["not_ready"]) == ("gw-b", True, False, ["drained"])


def test_a_gateway_with_a_silent_agent_is_suspect_and_not_ready(cli_site: FakeSite) -> None:
    found, beat = items(cli_site), KEYS.heartbeat("node", "gw-a")
    known = view.cache_from_snapshots({beat: found[beat]}, found, KEYS)
    gw_a = view.status(found, KEYS, known, revision=42, age_ms=3)["gateways"][0]
    assert (gw_a["agent"], gw_a["judgement"], gw_a["ready"]) == ("stale", "suspect", False)
    assert gw_a["carries"] == [POOL]


def test_status_shows_gateway_health_as_unseen_when_the_edge_has_no_heartbeat(cli_site: FakeSite) -> None:
    cli_site.server.items.pop(KEYS.heartbeat("edge", "edge-1"))
    gw_a = status(cli_site)["gateways"][0]
    assert (gw_a["session"], gw_a["probe"], gw_a["judgement"]) == ("unseen", "unseen", "none")


def test_status_reports_a_pool_that_is_waiting_for_a_leader(cli_site: FakeSite) -> None:
    cli_site.server.items.pop(KEYS.machine("pool", POOL))
    found = status(cli_site)
    assert found["pools"] == []
    assert found["problems"] == [f"accepted, waiting for a leader: pool {POOL}"]


def test_status_includes_the_leaders_own_problems(cli_site: FakeSite) -> None:
    cli_site.server.items.pop(KEYS.machine("pool", POOL))
    found = status(cli_site, problems=["a.yaml: bad"])
    assert found["problems"] == ["a.yaml: bad", f"accepted, waiting for a leader: pool {POOL}"]


def test_status_shows_no_leader_when_the_leader_key_is_absent(cli_site: FakeSite) -> None:
    cli_site.server.items.pop(KEYS.leader)
    assert status(cli_site)["leader"] is None


def test_status_reports_a_corrupt_edge_report_and_still_lists_the_pools(cli_site: FakeSite) -> None:
    cli_site.put(KEYS.host_report("edge", "edge-1"), b"{")
    found = status(cli_site)
    assert [pool["name"] for pool in found["pools"]] == [POOL]
    assert found["edges"][0]["problems"] == ["no report from its agent"]
    assert found["problems"][0].startswith("/bgplb/v1/observed/edge/edge-1/base: not a EdgeReport: ")


def test_agent_is_fresh_if_its_heartbeat_advances_between_two_reads() -> None:
    def agent(name: str) -> str:
        return KEYS.agent("node", name)

    def beat(name: str, revision: int) -> dict[str, KeyValue]:
        key = KEYS.heartbeat("node", name)
        return {key: KeyValue(key, b"{}", 1, revision, 0)}

    names = ("a", "b", "c", "d", "gone")
    agents = {key: KeyValue(key, encode(AgentRecord(key[-1], "node", "i", "1")), 1, 1, 0) for key in map(agent, "abcd")}
    earlier = {**beat("a", 5), **beat("b", 5), **beat("gone", 5)}
    known = view.cache_from_snapshots(earlier, {**beat("a", 6), **beat("b", 5), **beat("c", 7), **agents}, KEYS)
    fresh, stale, expired = Heartbeat.FRESH, Heartbeat.STALE, Heartbeat.EXPIRED
    assert [known.liveness("node", name, 0.0).heartbeat for name in names] == [fresh, stale, fresh, expired, expired]


def test_timestamps_are_formatted_as_iso_8601() -> None:
    assert iso(NOON_MS) == "2030-03-17T17:46:40.000Z"
    assert iso(0) is None


def test_status_handles_a_thousand_pools(cli_site: FakeSite) -> None:
    for number in range(1000):
        record = PoolRecord(name=f"p-{number:03}", state="ActiveHealthy", owner="gw-a", seq=0)
        cli_site.put(KEYS.machine("pool", record.name), encode(record))
    assert len(status(cli_site)["pools"]) == 1001
    assert len(status(cli_site)["gateways"][0]["carries"]) == 1001
