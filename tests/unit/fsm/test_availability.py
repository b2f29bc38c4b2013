"""Whether a pool is served, and which forwarding faults cut off its clients."""

from dataclasses import replace
from itertools import pairwise

import pytest

from fsm.health.availability import blocks, health_for_pool, is_observed, kubernetes_conditions, path_conditions
from fsm.health.served import availability, availability_of, doubt_about, overall_state, placed_shards
from fsm.records import (
    Condition,
    EdgeGatewaySpec,
    EdgePoolReport,
    EdgeSpec,
    NodePoolReport,
    PathFault,
    PoolRecord,
)
from fsm.records.cluster import LocalService, PoolServices, PortClaim
from fsm.records.forwarding import Forward, PortMapping, digest
from fsm.records.lans import Lan
from fsm.records.outbound import Outbound, SourceNat
from fsm.records.reports import CheckBasis
from fsm.records.service_probes import ServiceProbeResult
from fsm.types import Health, NotReady
from tests.support.fsm.exposed_ports import SPEC, gateway

MAPPING = PortMapping("", "tcp", 443, 443, "192.0.2.1")
MAPPED = replace(SPEC, port_mappings=(MAPPING,))
FILTERED = replace(SPEC, port_mappings=(replace(MAPPING, sources=("198.51.100.0/24",)),))
LIMITED = replace(SPEC, port_mappings=(replace(MAPPING, client_rate=10),))
OUTBOUND = replace(SPEC, outbound=Outbound(edge=(SourceNat("192.0.2.0/26", ""),)))
CLAIMED = replace(MAPPED, services=PoolServices(claims=(PortClaim("ns/shop", MAPPING),)))
DROPS, ELSEWHERE = PathFault("dropped", "it drops"), PathFault("dropped", "it drops", ("198.51.100.0/24",))
DECLINED = PathFault("in-use", MAPPING.decline_message("in use"), ("192.0.2.1/32",), mapping=MAPPING.label)
REFUSED = PathFault("rules-refused", "the kernel refuses the rules", ("192.0.2.1/32",), certain=False)
EDGES = ("edge-1", "edge-2")


@pytest.mark.parametrize(
    ("state", "owner", "conditions", "health", "expected"),
    [
        ("ActiveHealthy", "gw-a", {"Damped": "x"}, "", (True, "ActiveHealthy", "gw-a carries it")),
        ("Terminating", "gw-a", {}, "", (False, "Terminating", "it is being deleted")),
        ("Held", None, {}, "", (False, "Held", "no gateway carries the pool")),
        ("Stranded", "gw-a", {}, "healthy", (False, "Stranded", "no gateway carries the pool: gw-a has failed")),
        ("Held", "gw-a", {"OwnerUnfit": "why"}, "", (False, "OwnerUnfit", "why")),
        ("Held", "gw-a", {"OwnerDown": "why"}, "", (False, "OwnerDown", "why")),
        ("Held", "gw-a", {"OwnerUnfit": "why"}, "healthy", (True, "Held", "gw-a carries it")),
        ("Held", "gw-a", {}, "unfit", (False, "OwnerDown", "gw-a has failed")),
        ("Held", "gw-a", {"Makeshift": ""}, "unfit", (True, "Held", "gw-a carries it")),
        ("Held", "gw-a", {"Makeshift": ""}, "dead", (False, "OwnerDown", "gw-a has failed")),
        ("Held", "gw-a", {"ServiceDown": "why"}, "", (False, "ServiceDown", "why")),
        ("Held", "gw-a", {"EdgeDown": ""}, "", (False, "EdgeDown", "EdgeDown")),
    ],
)
def test_pool_is_available_with_a_working_owner_and_no_outage_condition(state, owner, conditions, health, expected):
    assert availability(state, owner, conditions, health) == expected


def test_pool_availability_follows_its_conditions_except_an_ignored_one():
    record = PoolRecord("web", "ActiveHealthy", "gw-a", conditions=(Condition("OwnerDown", "", "why"),))
    assert availability_of(record) == (False, "OwnerDown", "why")
    assert availability_of(record, ignoring="OwnerDown") == (True, "ActiveHealthy", "gw-a carries it")
    assert availability_of(None) == (False, "Pending", "no gateway carries the pool")


@pytest.mark.parametrize(
    ("fault", "blocked"),
    [(DROPS, True), (DECLINED, True), (ELSEWHERE, False), (replace(DECLINED, certain=False), False)],
)
def test_only_a_confirmed_forwarding_fault_on_a_pools_addresses_blocks_the_pool(fault, blocked):
    assert blocks(fault, SPEC.addresses) == blocked


def test_gateway_with_a_forwarding_fault_is_ineligible_unless_no_gateway_forwards():
    a, b = gateway(faults=(DROPS,)), gateway("gw-b", faults=(ELSEWHERE,))
    found = health_for_pool({"gw-a": a, "gw-b": b}, SPEC, {})
    unfit = a.not_ready_because(NotReady.NOT_FORWARDING, "it does not forward the pool's traffic")
    assert found == {"gw-a": replace(unfit, usable=False, blocked=True), "gw-b": b}
    assert health_for_pool({"gw-a": a}, SPEC, {}) == {"gw-a": a}


def test_gateway_with_a_failing_service_health_check_is_marked_blocked_for_the_pool():
    forwards = (Forward("192.0.2.1", "tcp", 443, 443, "", 443),)
    report = NodePoolReport(1, announcing=True, answers=True, service="failing", forwarded=digest(forwards))
    assert health_for_pool({"gw-a": gateway()}, replace(SPEC, forwards=forwards), {"gw-a": report})["gw-a"].blocked


@pytest.mark.parametrize(
    ("lans", "owner_health"),
    [
        ((Lan("home", ("gw-a", "gw-b")),), Health.HEALTHY),
        ((Lan("home", ("gw-a",)), Lan("cabin", ("gw-b",))), Health.IMPAIRED),
    ],
    ids=["one LAN", "two LANs"],
)
def test_a_failing_application_on_the_lan_counts_against_the_owner_only_if_another_lan_passes(lans, owner_health):
    forwards = (Forward("192.0.2.1", "tcp", 443, 443, "192.168.1.20", 443),)
    standby = NodePoolReport(1, announcing=False, answers=True, service="passing", forwarded=digest(forwards))
    basis = CheckBasis(shared=True, application=True)
    owner = replace(standby, announcing=True, service="failing", service_basis=basis)
    gateways = {"gw-a": gateway(), "gw-b": gateway("gw-b")}
    group = EdgeGatewaySpec("group", (), tuple(gateways), 2, lans=lans)
    found = health_for_pool(gateways, replace(SPEC, forwards=forwards), {"gw-a": owner, "gw-b": standby}, group)
    assert found["gw-a"].health == owner_health


def test_gateway_that_one_of_several_independent_edges_reaches_counts_as_reachable():
    group = EdgeGatewaySpec("group", tuple(EdgeSpec(x, "203.0.113.1", 1) for x in EDGES), (), 2, decided_by="edges")
    partial = {"gw-a": gateway(reachable=False, unreachable_from=EDGES[1:], by_edge={"edge-1": Health.HEALTHY})}
    assert health_for_pool(partial, SPEC, {}, group)["gw-a"].reachable
    assert not health_for_pool(partial, SPEC, {})["gw-a"].reachable


def reports(*mapped):
    return {edge: EdgePoolReport(1, "gw-a", mapped=each) for edge, each in zip(EDGES, mapped, strict=True)}


def on_edges(fault, *edges):
    return tuple((edge, fault) for edge in edges)


APPLIED, NOT_FORWARDED, NOT_MAPPED = (
    digest((MAPPING,)),
    ("PathBlocked", "NotForwarded"),
    ("PathBlocked", "PortsNotMapped"),
)
LACKS_LISTS = "edge-1, edge-2 has not applied portMappings with their lists and limits"


@pytest.mark.parametrize(
    ("spec", "owner", "reported", "expected", "text"),
    [
        (SPEC, gateway(), None, None, ""),
        (SPEC, gateway(dead_edges=EDGES), None, ("EdgeDown", "NoEdgeAlive"), "edge-1, edge-2: no heartbeat"),
        (SPEC, gateway(dead_edges=EDGES[:1]), None, None, ""),
        (SPEC, gateway(faults=(ELSEWHERE, DROPS)), None, NOT_FORWARDED, "gw-a: it drops"),
        (SPEC, gateway(faults=(ELSEWHERE,), edge_faults=on_edges(ELSEWHERE, *EDGES)), None, None, ""),
        (SPEC, gateway(edge_faults=on_edges(DROPS, *EDGES)), None, NOT_FORWARDED, "edge-1: it drops; edge-2: it drops"),
        (SPEC, gateway(edge_faults=on_edges(DROPS, "edge-1")), None, None, ""),
        (SPEC, gateway(edge_faults=on_edges(DROPS, "edge-1"), faults=(DROPS,)), None, NOT_FORWARDED, "gw-a: it drops"),
        (SPEC, gateway(edge_faults=on_edges(DROPS, "edge-1"), dead_edges=EDGES[1:]), None, NOT_FORWARDED, "edge-1"),
        (MAPPED, gateway(edge_faults=on_edges(DECLINED, *EDGES)), None, NOT_FORWARDED, "edge-1: 443/tcp"),
        (CLAIMED, gateway(edge_faults=on_edges(DECLINED, *EDGES)), None, None, ""),
        (MAPPED, gateway(), reports(APPLIED, APPLIED), None, ""),
        (MAPPED, gateway(), reports(APPLIED, ""), NOT_MAPPED, "edge-2 has not applied portMappings or proxy"),
        (replace(SPEC, proxy_neighbors=True), gateway(), reports("", ""), NOT_MAPPED, "edge-1, edge-2 has not"),
        (OUTBOUND, gateway(), reports("", ""), NOT_MAPPED, "edge-1, edge-2 has not applied the source NAT"),
        (FILTERED, gateway(), reports(APPLIED, APPLIED), NOT_MAPPED, LACKS_LISTS),
        (LIMITED, gateway(), reports(APPLIED, APPLIED), NOT_MAPPED, LACKS_LISTS),
        (replace(MAPPED, deleted=True), gateway(), reports("", ""), None, ""),
        (SPEC, gateway(), reports(APPLIED, APPLIED), None, ""),
        (SPEC, gateway(lost_family="IPv6"), None, ("FamilyDown", "NoGatewayServesIt"), "IPv6 is down on gw-a"),
    ],
)
def test_pool_gets_a_condition_if_no_traffic_path_through_its_owner_works(spec, owner, reported, expected, text):
    found = path_conditions(spec, owner, EDGES, reported)
    assert [(each.type, each.reason) for each in found] == ([expected] if expected else [])
    assert all(each.message.startswith(text) for each in found)


@pytest.mark.parametrize(
    ("edge", "fault", "text"),
    [
        ("edge-2", REFUSED, "edge-2: the kernel refuses the rules"),
        ("edge-1", REFUSED, "edge-2 has not applied"),
        ("edge-2", replace(REFUSED, prefixes=ELSEWHERE.prefixes), "edge-2 has not applied"),
        ("edge-2", replace(DROPS, certain=False), "edge-2 has not applied"),
    ],
)
def test_an_unmapped_port_is_blamed_only_on_that_edges_refusal_of_the_pools_rules(edge, fault, text):
    (found,) = path_conditions(MAPPED, gateway(edge_faults=on_edges(fault, edge)), EDGES, reports(APPLIED, ""))
    assert (found.type, found.reason) == NOT_MAPPED
    assert found.message.startswith(text)


def test_an_edge_that_lacks_only_the_new_filters_does_not_block_the_pool():
    behind = {"edge-1": EdgePoolReport(1, "gw-a", mapped="earlier", unfiltered=APPLIED)}
    assert path_conditions(FILTERED, gateway(), EDGES, behind) == [
        Condition("FiltersPending", "NotApplied", "the new lists and limits are not in force on edge-1")
    ]


def test_pool_conditions_report_kubernetes_services_without_a_local_endpoint_or_port():
    local = (LocalService("ns/here", "192.0.2.2", ("gw-a",)), LocalService("ns/there", "192.0.2.3", ("gw-b",)))
    spec = replace(CLAIMED, services=replace(CLAIMED.services, local=local))
    found = kubernetes_conditions(spec, gateway(edge_faults=on_edges(DECLINED, "edge-1")), probes=())
    assert [each.type for each in found] == ["LocalEndpointsMissing", "ServiceRefused"]
    answers = ServiceProbeResult("passing", answering=("ns/there at 192.0.2.3",))
    assert not kubernetes_conditions(spec, gateway(), [answers])


@pytest.mark.parametrize(
    ("fields", "observed"),
    [
        ({}, False),
        ({"heartbeat_fresh": True}, True),
        ({"reachable": True}, True),
        ({"by_edge": {"edge-1": Health.DEAD}}, True),
    ],
)
def test_an_owner_is_observed_if_it_reports_or_an_edge_has_a_result(fields, observed):
    unseen = gateway(heartbeat_fresh=False, reachable=False, by_edge={"edge-1": Health.NONE})
    assert is_observed(replace(unseen, **fields)) == observed


def test_a_pool_is_in_doubt_if_its_owner_is_unconfirmed_or_its_services_do_not_answer():
    record = PoolRecord("web", "ActiveHealthy", "gw-a")
    assert doubt_about(record, True) == ""
    assert "gw-a" in doubt_about(record, False)
    assert doubt_about(replace(record, conditions=(Condition("ServiceUnreachable", "NoAnswer", "why"),)), True) == "why"


def test_only_a_new_further_shard_need_not_be_served():
    needed = [PoolRecord("web", "Pending"), PoolRecord("web.2", "Stranded"), PoolRecord("web.3", "Held", "gw-a")]
    assert placed_shards([*needed, PoolRecord("web.1", "Pending")]) == needed


def test_a_pool_has_the_worst_state_of_its_shards():
    for better, worse in pairwise(("ActiveHealthy", "Held", "Draining", "Withdrawn", "Stranded")):
        assert overall_state([better, worse]) == overall_state([worse, better]) == worse
