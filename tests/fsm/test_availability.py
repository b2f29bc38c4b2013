"""Whether a pool is served, and which forwarding faults cut off its clients."""

from dataclasses import replace

import pytest

from fsm.health.availability import blocks, health_for_pool, kubernetes_conditions, path_conditions
from fsm.health.gateway import GatewayView
from fsm.health.served import availability, availability_of
from fsm.records import Condition, EdgePoolReport, NodePoolReport, PathFault, PoolRecord, PoolSpec
from fsm.records.forwarding import Forward, PortMapping, digest
from fsm.records.services import LocalService, PoolServices, PortClaim
from fsm.types import Health, NotReady

SPEC = PoolSpec("web", "", ("192.0.2.0/26",), "group")
MAPPING = PortMapping("", "tcp", 443, 443, "192.0.2.1")
MAPPED = replace(SPEC, port_mappings=(MAPPING,))
CLAIMED = replace(MAPPED, services=PoolServices(claims=(PortClaim("ns/shop", MAPPING),)))
DROPS, ELSEWHERE = PathFault("dropped", "it drops"), PathFault("dropped", "it drops", ("198.51.100.0/24",))
DECLINED = PathFault("in-use", MAPPING.decline_message("in use"), ("192.0.2.1/32",))
EDGES = ("edge-1", "edge-2")


def gateway(name="gw-a", **fields):
    return replace(
        GatewayView(name, Health.HEALTHY, ready=True, usable=True, reachable=True, heartbeat_fresh=True), **fields
    )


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


def reports(*mapped):
    return {edge: EdgePoolReport(1, "gw-a", mapped=each) for edge, each in zip(EDGES, mapped, strict=True)}


def on_edges(fault, *edges):
    return tuple((edge, fault) for edge in edges)


APPLIED, NOT_FORWARDED, NOT_MAPPED = (
    digest((MAPPING,)),
    ("PathBlocked", "NotForwarded"),
    ("PathBlocked", "PortsNotMapped"),
)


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
        (MAPPED, gateway(), reports(APPLIED, ""), NOT_MAPPED, "edge-2 has not applied"),
        (replace(SPEC, proxy_neighbors=True), gateway(), reports("", ""), NOT_MAPPED, "edge-1, edge-2 has not"),
        (replace(MAPPED, deleted=True), gateway(), reports("", ""), None, ""),
        (SPEC, gateway(), reports(APPLIED, APPLIED), None, ""),
        (SPEC, gateway(lost_family="IPv6"), None, ("FamilyDown", "NoGatewayServesIt"), "IPv6 is down on gw-a"),
    ],
)
def test_pool_gets_a_condition_if_no_traffic_path_through_its_owner_works(spec, owner, reported, expected, text):
    found = path_conditions(spec, owner, EDGES, reported)
    assert [(each.type, each.reason) for each in found] == ([expected] if expected else [])
    assert all(each.message.startswith(text) for each in found)


def test_pool_conditions_report_kubernetes_services_without_a_local_endpoint_or_port():
    local = (LocalService("ns/here", "192.0.2.2", ("gw-a",)), LocalService("ns/there", "192.0.2.3", ("gw-b",)))
    spec = replace(CLAIMED, services=replace(CLAIMED.services, local=local))
    found = kubernetes_conditions(spec, gateway(edge_faults=on_edges(DECLINED, "edge-1")))
    assert [each.type for each in found] == ["LocalEndpointsMissing", "ServiceRefused"]
