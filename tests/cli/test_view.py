"""The JSON of `fsm dump` and `status`: a golden of each, and the rules behind single fields."""

import json
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fsm.records import AgentRecord, GatewayDrain, HistoryEntry, NodeReport, PoolRecord
from fsm.types import Heartbeat
from orchestrator.daemon.clock import iso
from orchestrator.status import view
from orchestrator.status.records import Reader
from orchestrator.store.port import KeyValue
from orchestrator.store.records import encode
from tests.cli.stand_ins import KEYS, NOON_MS, POOL, Stage

GOLDEN = Path(__file__).parent / "golden"


def items(on_stage: Stage) -> Mapping[str, KeyValue]:
    """What the store on the stage holds."""
    return on_stage.server.items


def status(on_stage: Stage, **said: Any) -> dict[str, Any]:
    """The status of the stage, where all agents are alive that beat there."""
    found = items(on_stage)
    return view.status(found, KEYS, view.known_from({}, found, KEYS), **{"revision": 42, "age_ms": 3, **said})


def dump(on_stage: Stage, **options: Any) -> dict[str, Any]:
    """The dump of the stage."""
    return view.dump(items(on_stage), KEYS, revision=42, age_ms=3, **options)


def put_pool(on_stage: Stage, **changes: Any) -> None:
    """Change the pool's record."""
    record = Reader(items(on_stage), KEYS).one(KEYS.machine("pool", POOL), PoolRecord)
    assert record is not None
    on_stage.put(KEYS.machine("pool", POOL), replace(record, **changes))


@pytest.mark.parametrize("name", ["status", "dump"])
def test_golden(on_stage: Stage, name: str, request: pytest.FixtureRequest) -> None:
    """A change of the golden file is a change of a format that programs read: see `schema`."""
    found = status(on_stage) if name == "status" else dump(on_stage, history=1)
    assert found == json.loads((GOLDEN / f"{name}.json").read_text())


def test_the_fields_that_the_contract_names_are_there(on_stage: Stage) -> None:
    found = status(on_stage)
    assert {"schema", "store", "leader", "pools", "gateways", "edges"} <= set(found)
    fields = {"name", "state", "owner", "standby", "epoch", "since", "conditions", "last_move"}
    assert fields <= set(found["pools"][0])
    dumped = dump(on_stage, history=1)
    assert {"schema", "revision", "age_ms", "machines"} <= set(dumped)
    fields = {"type", "name", "state", "owner", "epoch", "plan", "since", "deadline", "evidence", "conditions", "edges"}
    assert fields | {"history"} <= set(dumped["machines"][0])
    fields = {"seq", "from", "to", "event", "cause", "evidence", "epoch", "revision", "phases_ms"}
    assert fields <= set(dumped["machines"][0]["history"][0])


def test_what_a_gateways_agent_can_t_do_is_shown(on_stage: Stage) -> None:
    full = NodeReport(instance="i", ready=True, problems=("store memory: store.json: can't be written",))
    on_stage.put(KEYS.observed_base("node", "gw-b"), full)
    assert status(on_stage)["problems"] == ["gateway gw-b: store memory: store.json: can't be written"]


def events(found: dict[str, Any]) -> list[str]:
    """Events of the first machine's history."""
    return [entry["event"] for entry in found["machines"][0]["history"]]


def test_history_shows_whole_moves_so_that_the_cause_is_there(on_stage: Stage) -> None:
    assert events(dump(on_stage)) == []
    last = events(dump(on_stage, history=1))
    assert (last[0], last[-2:]) == ("PlanExecuted", ["OutageMeasured", "PlanOutdated"])
    assert dump(on_stage, history=1)["machines"][0]["history"][0]["evidence"]["probe"] == "failing"
    for seq, (was, now, event) in enumerate(
        [("ActiveHealthy", "Held", "HoldRequested"), ("Held", "ActiveHealthy", "HoldReleased")], len(last) + 1
    ):
        entry = HistoryEntry(seq, was, now, event, "by operator", {}, 7, "gw-a", None, NOON_MS)
        on_stage.put(KEYS.history("pool", POOL, seq), entry)
        put_pool(on_stage, seq=seq)
    assert events(dump(on_stage, history=1)) == ["HoldReleased"]
    assert events(dump(on_stage, history=2)) == ["HoldRequested", "HoldReleased"]
    for more in (3, 200):
        assert events(dump(on_stage, history=more)) == [*last, "HoldRequested", "HoldReleased"]


def test_history_ends_where_the_ring_has_dropped_the_rest(on_stage: Stage) -> None:
    on_stage.server.items.pop(KEYS.history("pool", POOL, 2))
    assert [entry["seq"] for entry in dump(on_stage, history=200)["machines"][0]["history"]] == [3, 4, 5, 6, 7]


def test_an_outage_is_given_with_its_margin_and_left_out_when_unknown(on_stage: Stage) -> None:
    move = status(on_stage)["pools"][0]["last_move"]
    assert (move["outage_estimate_ms"], move["outage_estimate_plus_minus_ms"]) == (151.4, 50)
    put_pool(on_stage, last_move={"from": "", "to": "gw-a", "epoch": 1})
    assert "outage_estimate_plus_minus_ms" not in status(on_stage)["pools"][0]["last_move"]
    put_pool(on_stage, last_move={})
    assert status(on_stage)["pools"][0]["last_move"] is None


def test_a_gateway_that_is_drained_says_so_and_why_it_is_not_ready(on_stage: Stage) -> None:
    on_stage.put(KEYS.spec("GatewayDrain", "gw-b"), GatewayDrain("gw-b", "disks", "operator"))
    gw_b = status(on_stage)["gateways"][1]
    assert (gw_b["name"], gw_b["drained"], gw_b["ready"], gw_b["not_ready"]) == ("gw-b", True, False, ["drained"])


def test_a_gateway_with_a_silent_agent_is_suspect_and_not_ready(on_stage: Stage) -> None:
    found, beat = items(on_stage), KEYS.heartbeat("node", "gw-a")
    known = view.known_from({beat: found[beat]}, found, KEYS)
    gw_a = view.status(found, KEYS, known, revision=42, age_ms=3)["gateways"][0]
    assert (gw_a["agent"], gw_a["judgement"], gw_a["ready"]) == ("stale", "suspect", False)
    assert gw_a["carries"] == [POOL]


def test_without_a_fresh_edge_nothing_is_known_of_a_gateway(on_stage: Stage) -> None:
    on_stage.server.items.pop(KEYS.heartbeat("edge", "edge-1"))
    gw_a = status(on_stage)["gateways"][0]
    assert (gw_a["session"], gw_a["probe"], gw_a["judgement"]) == ("unseen", "unseen", "none")


def test_a_pool_that_no_leader_has_taken_up_is_named(on_stage: Stage) -> None:
    on_stage.server.items.pop(KEYS.machine("pool", POOL))
    found = status(on_stage)
    assert found["pools"] == []
    assert found["problems"] == [f"accepted, waiting for a leader: pool {POOL}"]


def test_what_only_the_leader_knows_is_told_with_the_rest(on_stage: Stage) -> None:
    on_stage.server.items.pop(KEYS.machine("pool", POOL))
    found = status(on_stage, problems=["a.yaml: bad"])
    assert found["problems"] == ["a.yaml: bad", f"accepted, waiting for a leader: pool {POOL}"]


def test_nobody_leads(on_stage: Stage) -> None:
    on_stage.server.items.pop(KEYS.leader)
    assert status(on_stage)["leader"] is None


def test_an_unreadable_record_hides_no_other(on_stage: Stage) -> None:
    on_stage.put(KEYS.observed_base("edge", "edge-1"), b"{")
    found = status(on_stage)
    assert [pool["name"] for pool in found["pools"]] == [POOL]
    assert found["edges"][0]["problems"] == ["no report from its agent"]
    assert found["problems"][0].startswith("/bgplb/v1/observed/edge/edge-1/base: not a EdgeReport: ")


def test_who_beats_between_two_looks_is_fresh() -> None:
    def agent(name: str) -> str:
        return KEYS.agent("node", name)

    def beat(name: str, revision: int) -> dict[str, KeyValue]:
        key = KEYS.heartbeat("node", name)
        return {key: KeyValue(key, b"{}", 1, revision, 0)}

    names = ("a", "b", "c", "d", "gone")
    agents = {key: KeyValue(key, encode(AgentRecord(key[-1], "node", "i", "1")), 1, 1, 0) for key in map(agent, "abcd")}
    earlier = {**beat("a", 5), **beat("b", 5), **beat("gone", 5)}
    known = view.known_from(earlier, {**beat("a", 6), **beat("b", 5), **beat("c", 7), **agents}, KEYS)
    fresh, stale, expired = Heartbeat.FRESH, Heartbeat.STALE, Heartbeat.EXPIRED
    assert [known.sight("node", name, 0.0).heartbeat for name in names] == [fresh, stale, fresh, expired, expired]


def test_times_for_people() -> None:
    assert iso(NOON_MS) == "2030-03-17T17:46:40.000Z"
    assert iso(0) is None


def test_a_thousand_machines_are_read_from_one_pass(on_stage: Stage) -> None:
    for number in range(1000):
        record = PoolRecord(name=f"p-{number:03}", state="ActiveHealthy", owner="gw-a", seq=0)
        on_stage.put(KEYS.machine("pool", record.name), encode(record))
    assert len(status(on_stage)["pools"]) == 1001
    assert len(status(on_stage)["gateways"][0]["carries"]) == 1001
