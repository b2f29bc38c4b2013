"""What the controller derives from Services and EndpointSlices: local endpoints and shared ports."""

import json
from dataclasses import replace
from math import inf

import pytest

from fsm.records.cluster import LocalService
from fsm.records.forwarding import PortMapping
from orchestrator.kube.inputs.endpoints import Endpoint, read_slice
from orchestrator.kube.inputs.pool_services import MAX_LOCAL_ADDRESSES, STARTING_S, ServiceTracker
from orchestrator.kube.services.port_claims import MAX_CLAIMS
from orchestrator.kube.services.service import MAX_PORTS
from orchestrator.manifests.loader import Intent
from tests.support.kubernetes.pool_services import SHARED, SHOP, WEB, Leader, service


def mapped(pool):
    return [f"{each.label} {each.to}" for each in pool.port_mappings]


@pytest.mark.parametrize(
    ("conditions", "ready"),
    [
        ({}, True),
        ({"ready": False, "serving": True, "terminating": True}, False),
        ({"ready": False, "serving": False, "terminating": True}, None),
        ({"ready": False}, None),
    ],
)
def test_endpoint_slice_parser_keeps_only_the_endpoints_that_kube_proxy_uses(conditions, ready):
    def packed(*endpoints):
        return read_slice(json.dumps({"addressType": "IPv4", "endpoints": endpoints}).encode()).packed

    pod = {"addresses": ["10.244.0.5"]}
    kinds = {packed(): None, packed(pod): True}
    assert kinds.get(packed(pod | {"conditions": conditions}), False) is ready


def test_new_local_endpoint_counts_as_ready_after_a_kube_proxy_delay_not_repeated_by_a_new_leader():
    leader, pods = Leader(WEB), [Endpoint("10.244.0.5", "gw-a", False), Endpoint("10.244.1.5", "gw-b")]
    pods.append(Endpoint("10.244.2.5", "worker"))
    (found,) = leader.observe(SHOP, endpoints=pods).services.local
    assert found == LocalService("ns/shop", "10.79.0.1", (), ("gw-b",), ("gw-a",))
    (found,) = leader.observe(SHOP, endpoints=pods, now_s=leader.tracker.due_s).services.local
    assert (found.ready, found.starting, leader.tracker.due_s) == (("gw-b",), (), inf)
    leader.tracker = ServiceTracker()
    assert leader.observe(SHOP, endpoints=pods).services.local == (found,), "a new leader does not start over"


def test_dual_stack_local_service_needs_an_endpoint_in_each_ip_family():
    leader, both = Leader(WEB), service("shop", "10.79.0.1 fd79::1", local=True)
    pool = leader.observe(both, service("plain", "10.79.0.2"), endpoints=[Endpoint("10.244.0.5", "gw-a")])
    assert {each.address: each.gateways for each in pool.services.local} == {"10.79.0.1": ("gw-a",), "fd79::1": ()}
    assert pool.services.mixed and not leader.observe(both).services.mixed


def test_unrelated_services_leave_the_pool_spec_unchanged():
    assert Leader(WEB).observe(service("plain", "10.79.0.2", "80/TCP"), service("far", "192.0.2.1", local=True)) == WEB


def test_unknown_endpoints_leave_the_stored_spec_unchanged():
    leader, shop = Leader(SHARED), service("shop", "10.79.0.1", "80/TCP", local=True)
    before = leader.observe(shop, endpoints=[Endpoint("10.244.0.5", "gw-a")], now_s=STARTING_S)
    leader.tracker = ServiceTracker()
    assert before.port_mappings and leader.apply(None) == before == leader.observe(shop, endpoints=None)
    assert leader.observe(endpoints=None) == SHARED, "a deleted Service is forgotten all the same"


def test_pool_with_a_rejected_edit_still_gets_port_mappings_for_new_services():
    leader = Leader(SHARED)
    leader.observe(service("old", "10.79.0.1", "80/TCP"))
    leader.intent = Intent(refused={("EIPPool", "web"): ()})
    assert mapped(leader.observe(service("new", "10.79.0.2", "53/UDP"))) == ["53/udp 10.79.0.2"]


def test_service_keeps_its_shared_port_even_against_an_older_service_of_another_pool():
    leader = Leader(SHARED, replace(SHARED, name="second", addresses=("10.79.8.0/24",)))
    first, older = service("first", "10.79.0.1", "80/TCP"), service("older", "10.79.8.1", "80/TCP", "53/UDP", age=9)
    leader.observe(first)
    leader.tracker = ServiceTracker()
    assert mapped(leader.observe(first, older)) == ["80/tcp 10.79.0.1"]
    assert (mapped(leader.stored["second"]), leader.reasons()) == (["53/udp 10.79.8.1"], {"ns/older": ["PortTaken"]})
    assert mapped(leader.observe(service("a-young-one", "10.79.0.3", "80/TCP"), older)) == []
    assert "80/tcp 10.79.8.1" in mapped(leader.stored["second"])


def test_service_is_denied_ports_that_the_pool_forbids_or_already_maps():
    leader = Leader(replace(SHARED, port_mappings=(PortMapping("", "tcp", 1000, 1010, "10.79.0.9"),)))
    pool = leader.observe(service("shop", "10.79.0.1 fd79::1", "22/TCP", "80/SCTP", "1005/TCP", "80/TCP"))
    assert mapped(pool) == ["1000-1010/tcp 10.79.0.9", "80/tcp 10.79.0.1", "80/tcp fd79::1"]
    assert leader.reasons() == {"ns/shop": ["PortNotAllowed", "PortNotAllowed", "PortTaken"]}
    assert pool.as_declared() == leader.intent.pools[0]


def test_port_mappings_and_local_addresses_that_services_add_to_a_pool_are_capped():
    leader = Leader(SHARED)
    wide = [service(f"w{n}", f"10.79.3.{n}", *(f"{1000 + 100 * n + p}/TCP" for p in range(100))) for n in range(6)]
    many = [service(f"s{n}", f"10.79.{n // 200}.{n % 200}", local=True) for n in range(MAX_LOCAL_ADDRESSES + 1)]
    pool = leader.observe(*wide, *many)
    assert (len(pool.port_mappings), len(pool.services.local)) == (MAX_CLAIMS, MAX_LOCAL_ADDRESSES)
    assert sum(claim.service == "ns/w0" for claim in pool.services.claims) == MAX_PORTS
    assert {reason for found in leader.reasons().values() for reason in found} == {"TooManyPorts", "TooManyServices"}


@pytest.mark.parametrize(
    ("mode", "local", "refused"), [("dsr", False, True), ("dsr", True, False), ("snat", False, False)]
)
def test_a_service_that_asks_cilium_for_dsr_from_other_nodes_gets_a_condition(mode, local, refused):
    leader = Leader(WEB)
    leader.observe(service("shop", "10.79.0.1", local=local, annotations={"service.cilium.io/forwarding-mode": mode}))
    assert leader.reasons() == ({"ns/shop": ["DirectServerReturn"]} if refused else {})
