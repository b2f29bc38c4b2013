"""Every verdict but OK has a cause, and a fault's consequences are folded under it."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fsm.problems import REASONS, Level
from fsm.types import INFORMATIONAL_CONDITIONS, UNSERVED_CONDITIONS, Health, Heartbeat, PoolState, Probe, Session
from orchestrator.doctor.members import check_all_hosts
from orchestrator.doctor.network import path_faults
from orchestrator.status.host_reasons import gateway_problems
from orchestrator.status.verdict import incidents, verdict, with_verdict
from tests.support.cli.documents import DEAD_B, ON_EDGE, ON_GATEWAY, STRANDED, V6, edge, fault, gateway, pool, site
from tests.support.cli.incidents import CLOSED_PORT, NAMES, SILENT, UP, both

LEVELS = list(Level)
CONDITIONS = sorted({*UNSERVED_CONDITIONS, *INFORMATIONAL_CONDITIONS, "NoStandby", "OwnerDown", "ServiceDegraded"})
CHANGES = {
    "site": {
        "store": [{"age_ms": -1}, {"age_ms": 9000}, {"age_ms": 0, "refusal": "full"}],
        "leader": [None],
        "machine": [ON_EDGE, ON_GATEWAY],
        "unreadable_pools": [["x"]],
        "unrenewed": [["gw-a"]],
        "etcd": [{"silent": ["m"]}],
    },
    "pool": {
        "state": PoolState,
        "owner": [None, "gw-b", "removed"],
        "observed": [False],
        "owner_judgement": Health,
        "conditions": [pool(each)["conditions"] for each in CONDITIONS],
    },
    "edge": {"agent": Heartbeat, "faults": [[CLOSED_PORT]]},
    "path": {"session": Session, "probe": Probe, "new_connections": Probe, "lossy": [True], "awaited": [True]},
} | {
    name: {
        "judgement": Health,
        "drained": [True],
        "leaving": [True],
        "shutdown": ["stopped"],
        "faults": [[CLOSED_PORT]],
    }
    for name in NAMES
}
EDITS = [(part, key, value) for part, keys in CHANGES.items() for key, values in keys.items() for value in values]


def assert_has_cause(edits):
    parts = {"pool": pool(), "path": dict(UP)} | {name: gateway(name, agent="fresh") for name in NAMES}
    parts["edge"] = edge(gateways=dict.fromkeys(NAMES, parts["path"]))
    parts["site"] = site(parts["pool"], a=parts["gw-a"], b=parts["gw-b"], edges=[parts["edge"]], leader={"name": "o"})
    for part, key, value in edits:
        parts[part][key] = value
    for each in parts["site"]["gateways"]:
        each["ready"] = each["judgement"] == "healthy" and not (each["drained"] or each["leaving"])
    status = with_verdict(parts["site"])
    found = status["verdict"]
    assert (found["word"] != "OK") == bool(found["cause"]) == bool(found["incidents"]), edits
    assert [text for x in found["incidents"] for text in (x["text"], *x["consequences"])] == found["reasons"]
    fixes = [each.cure for each in check_all_hosts(status, 0) if each.word == "FAIL"]
    assert len(fixes) == len(found["incidents"]) and all(fixes)
    for code in REASONS.keys() & found["reason_codes"] if status.get("machine") != ON_GATEWAY else ():
        declared = {problem.severity for key, problem in REASONS.items() if key.partition("/")[0] == code}
        assert declared.intersection(LEVELS[: LEVELS.index(found["word"]) + 1]), edits


def test_every_single_change_that_ends_ok_has_a_cause_and_a_fix():
    for edit in EDITS:
        assert_has_cause([edit])


@settings(max_examples=300, deadline=None)
@given(st.lists(st.sampled_from(EDITS), min_size=2, max_size=8))
def test_every_verdict_other_than_ok_has_a_cause_and_a_fix(edits):
    assert_has_cause(edits)


def causes(status):
    return [each["code"] for each in verdict(status)["incidents"]]


@pytest.mark.parametrize(
    ("status", "text"),
    [
        (both(SILENT, "dead", "expired", pool("ServiceDegraded", state="Stranded")), "their line or power"),
        (both(SILENT, "dead"), "although the gateways are running"),
        (both(UP | {"probe": "failing"}, "unfit"), "pass through no gateway"),
        (both(UP | {"probe": "failing", "family": "IPv6"}, "unfit"), "over IPv6"),
        (both(SILENT | {"lossy": True}, "impaired", "fresh", pool("Impaired")), "loses packets"),
        (both(UP | {"lossy": True, "congested": True}, "none"), "is congested"),
        (both(UP | {"full_size": "failing"}, "impaired"), "loses large packets"),
        (both(UP | {"new_connections": "failing"}, "impaired"), "are blocked"),
        (both(UP | {"session": "down"}, "flap"), "no BGP session"),
        (both(UP, "suspect", "expired", pool("Suspect")), "reports to etcd"),
        (both(UP | {"settled": False}, "none"), "only just come up"),
        (both(SILENT, "dead", faults=[fault("uplink")]), "it drops"),
        (both(UP | {"session": "unknown"}, "none", bird="down", problems=["bird: refused"]), "bird: refused"),
        (site(b=DEAD_B, edges=[edge(gateways={"gw-a": UP, "gw-b": SILENT | {"awaited": True}})]), "are recovering"),
    ],
)
def test_fault_that_all_gateways_share_is_one_incident_that_names_no_gateway(status, text):
    found = verdict(status)
    assert len(found["incidents"]) == 1 and text in found["cause"]
    assert "edge-1" in found["cause"] and "gw-" not in found["cause"]
    assert "dead" not in f"{found['reasons']} {gateway_problems(status)}"


@pytest.mark.parametrize("other", [UP, UP | {"session": "down"}, UP | {"full_size": "failing"}])
def test_gateway_that_fails_alone_is_named(other):
    status = site(b=DEAD_B, edges=[edge(gateways={"gw-a": other, "gw-b": SILENT | {"full_size": "failing"}})])
    assert verdict(status)["cause"] == "gateway gw-b is dead"


def test_gateway_that_was_shut_down_is_no_evidence_of_a_shared_fault():
    status = both(SILENT, "dead", "expired", STRANDED)
    status["gateways"][1]["shutdown"] = "stopped"
    assert causes(status) == ["GatewayDead", "GatewayShutDown"]
    assert verdict(status)["cause"] == "gateway gw-a is dead, or its line is down"


def test_awaited_gateway_that_works_leaves_the_verdict_ok():
    assert verdict(both(UP | {"awaited": True}, "healthy"))["word"] == "OK"


def test_known_rules_on_the_gateways_outrank_a_shared_symptom():
    status = both(UP | {"new_connections": "failing"}, "impaired")
    for each in status["gateways"]:
        each["faults"] = [fault()]
    assert causes(status) == ["PathFault", "PathFault"]


def test_service_fault_on_a_live_gateway_is_not_folded_under_a_dead_one():
    assert causes(site(pool("ServiceDegraded"), b=DEAD_B)) == ["GatewayDead"]
    for own in ({"service_lost_on": ["gw-c"]}, {"health_check": "doubtful"}):
        assert causes(site(pool("ServiceDegraded", **own), b=DEAD_B)) == ["GatewayDead", "ServiceDegraded"]


def test_drained_gateway_is_the_cause_if_a_pool_needs_it():
    waiting = site(pool(owner=None, state="Pending"), gateways=[gateway("gw-a", ready=False, drained=True)])
    assert causes(waiting) == ["GatewayDrained"] and "undrain gw-a" in verdict(waiting)["reasons"][0]
    dead = site(pool("ServiceDegraded", state="Stranded"), gateways=[gateway("gw-a", "dead", drained=True)])
    assert causes(dead) == ["GatewayDead"]


def test_closed_port_is_only_a_note_where_its_service_is_not_set_up():
    absent, closed = pool("ServiceAbsent", service_expected_on=["gw-a"]), gateway("gw-b", faults=[CLOSED_PORT])
    status = site(absent, pool(name="mail", prefixes=[V6]), b=closed)
    assert causes(status) == list(path_faults(status)) == [] and "ufw allow 80" in verdict(status)["notes"][0]
    assert causes(site(absent, pool(name="mail"), b=closed)) == ["PathFault"]
    assert causes(site(absent | {"service_expected_on": NAMES}, b=closed)) == ["PathFault"]


def test_label_names_a_pool_in_the_cause():
    found = verdict(site(*(pool("ServiceDown", name=name, label="cloud {}") for name in "ab")))
    assert found["text"] == "the service of cloud {} is down; 0 of 2 pools served, nobody serves cloud {}."
    assert found["reasons"] == ["cloud {} (a), cloud {} (b): ServiceDown: why"]


def test_silent_daemons_are_consequences_of_a_full_etcd():
    status = site() | {"store": {"age_ms": 0, "refusal": "full"}, "leader": None}
    status["edges"] = [edge() | {"agent": "expired"}]
    (incident,) = verdict(status)["incidents"]
    assert incident["text"] == "etcd refuses the orchestrator: full"
    assert len(incident["consequences"]) == 2


def test_the_cut_of_one_house_is_one_incident_although_the_other_is_well():
    home = [gateway(name, "dead", agent="expired", lan="home") for name in NAMES]
    seen = dict.fromkeys(NAMES, SILENT) | {"gw-c": UP}
    status = site(gateways=[*home, gateway("gw-c", lan="cabin")], edges=[edge(gateways=seen)])
    (incident,) = incidents(status)
    assert incident.cause.text.startswith("on the LAN home, ")
    assert [each.host for each in incident.consequences] == list(NAMES)
