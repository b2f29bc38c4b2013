"""What a pool's and a gateway's status say about open connections."""

from dataclasses import replace

import pytest

from fsm.keys import MachineKey, ObservedKey, ReportKey, SpecKey
from fsm.problems import FaultKind
from fsm.records import Condition, EdgePoolReport, NodeReport
from fsm.records.cluster import LocalService, PoolServices, Replacement, ReplacementReport
from fsm.records.finishing import Finishing, Remaining
from orchestrator.kube.api.resources import POOLS
from orchestrator.kube.inputs.source import FINALIZER
from orchestrator.kube.status import connections, patches, pools
from tests.unit.kube.status_patches import GROUP, NOW, RECORD, WEB, Api, commit, settled

POOL, MACHINE, EDGES = SpecKey("EIPPool", "web"), MachineKey("pool", "web"), SpecKey("EdgeGateway", "group")
PROTECTED = WEB.with_assigned(("10.10.0.200",))
FORMER = replace(RECORD, finishing=(Finishing("gw-b", 7, 86_400, ends_ms=1_900_000_000_000),))
UNTIL = "2030-03-17T17:46:40.000Z"


def counted(connections_left):
    report = EdgePoolReport(7, "gw-a", remaining=(Remaining("gw-b", 7, connections_left),))
    return ObservedKey("edge", "edge-1", "pool", "web"), report


def publish(cache, api):
    """Return the pool's conditions by type, and the notes of its new events."""
    if "web" not in api.objects_of(POOLS):
        api.make(POOLS, "web", finalizers=(FINALIZER,))
    writes = list(patches.for_pool("web", cache, api.present(), patches.StatusContext(NOW)))
    for write in writes:
        api.apply_write(write)
    conditions = api.objects_of(POOLS)["web"].status["conditions"]
    return {each["type"]: each for each in conditions}, [each["note"] for write in writes for each in write.events]


def owner_reports(**fields):
    return ReportKey("node", "gw-a"), NodeReport("i", True, **fields)


@pytest.mark.parametrize(
    ("changes", "reason", "text"),
    [
        (
            [],
            "NoRange",
            "the chart's value sessionAddressRanges",
        ),
        ([(EDGES, replace(GROUP, session_ranges=("10.10.0.200",)))], "NoFreeAddress", "has no free IPv4 address"),
        ([(POOL, replace(WEB, keep_connections=False))], "OptedOut", "spec.keepConnections"),
        ([(POOL, replace(WEB, per_edge=True))], "SeveralGateways", "PerEdge"),
        ([(POOL, replace(PROTECTED, addresses=(*WEB.addresses, "2001:db8::/64")))], "NoRange", "its IPv6 connections"),
        ([(POOL, PROTECTED), (MACHINE, replace(RECORD, standby=None))], "NoStandby", "no other gateway"),
        (
            [(POOL, replace(PROTECTED, services=PoolServices((LocalService("shops/mail", "192.0.2.1", ("gw-a",)),))))],
            "LocalServices",
            "the connections of shops/mail",
        ),
        ([owner_reports(replacement=ReplacementReport(Replacement.CILIUM))], "TranslatedInBpf", "Cilium"),
        (
            [(POOL, PROTECTED), owner_reports(faults=(FaultKind.SESSION_ADDRESS_REFUSED.report("a pod ignores it"),))],
            "SessionAddressUnused",
            "a pod ignores it",
        ),
    ],
)
def test_a_pool_says_what_a_power_cut_would_reset_without_being_degraded(changes, reason, text):
    commit(cache := settled(), *changes)
    found, events = publish(cache, Api())
    assert (found["SurvivesPowerCut"]["status"], found["SurvivesPowerCut"]["reason"]) == ("False", reason)
    assert text in found["SurvivesPowerCut"]["message"]
    assert (found["Degraded"]["status"], events) == ("False", [])


def test_a_pool_with_a_session_address_survives_a_power_cut_while_sync_works():
    commit(cache := settled(), (POOL, PROTECTED))
    assert publish(cache, api := Api())[0]["SurvivesPowerCut"]["status"] == "True"
    assert api.objects_of(POOLS)["web"].status["sessionAddresses"] == ["10.10.0.200"]
    commit(cache, (MACHINE, replace(RECORD, conditions=(Condition("FlowsUnprotected", "PeerSilent", "a port"),))))
    assert publish(cache, api)[0]["SurvivesPowerCut"]["reason"] == "PeerSilent"


def test_status_and_events_follow_the_connections_on_a_former_owner():
    cache, api, seen = settled(), Api(), []
    for changes in ([], [(MACHINE, FORMER)], [counted(1200)], [counted(1)], [(MACHINE, RECORD)]):
        commit(cache, *changes)
        found, events = publish(cache, api)
        finishing = found["FinishingConnections"]
        seen.append((finishing["status"], finishing["message"].partition(" on ")[0], events))
        if changes == [counted(1)]:
            entry = {"gateway": "gw-b", "connections": 1, "until": UNTIL}
            assert api.objects_of(POOLS)["web"].status["formerOwners"] == [entry]
            assert finishing["message"].endswith("label eippool web networking.example.net/end-connections=true")
    assert seen == [
        ("False", "no connection remains", []),
        ("True", "open connections remain", []),
        ("True", "1,200 connections remain", [f"1,200 connections remain on gw-b, until {UNTIL} at the latest"]),
        ("True", "1 connection remains", []),
        ("False", "no connection remains", ["no connection remains on gw-b"]),
    ]


@pytest.mark.parametrize(
    ("drained", "record", "reason"),
    [
        (False, RECORD, "InService"),
        (True, replace(RECORD, owner="gw-b"), "CarriesPools"),
        (True, replace(RECORD, state="Draining", previous="gw-b"), "CarriesPools"),
        (True, FORMER, "FinishingConnections"),
        (True, RECORD, "NoConnections"),
    ],
)
def test_a_gateway_is_drained_only_without_pools_and_connections(drained, record, reason):
    commit(cache := settled(), (MACHINE, record), counted(3))
    view = replace(pools.gateway_views(cache, 0.0)["gw-b"], drained=drained)
    found = connections.drained_condition(cache, GROUP, view)
    assert (found["status"], found["reason"]) == (str(reason == "NoConnections"), reason)
