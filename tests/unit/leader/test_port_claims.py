"""Which Kubernetes Service gets which port of the edges' own address."""

from dataclasses import replace

import pytest

from fsm.records import PoolSpec
from fsm.records.claims import Claim
from fsm.records.cluster import PoolServices, PortClaim, PortRange
from fsm.records.forwarding import PortMapping
from orchestrator.kube.api.resources import BasicMetadata
from orchestrator.kube.services.claims import KeptPorts
from orchestrator.kube.services.port_claims import PoolMember, assign, excess_port_reasons
from orchestrator.kube.services.service import Service

V4, V6 = "10.79.0.1", "fd00::1"
HTTPS = ("tcp", 443)
POOL = PoolSpec(
    "web", "", ("10.79.0.0/24",), "edges", shared_ports=(PortRange("tcp", 80, 999), PortRange("udp", 53, 443))
)


def member(name, *ports, year=2030, pool=POOL, addresses=(V4,)):
    return PoolMember(
        Service(BasicMetadata(name, "ns"), created=f"{year}-01-01T00:00:00Z", ports=ports), pool, addresses
    )


def claim(name, protocol, port, to=V4):
    return PortClaim(f"ns/{name}", PortMapping("", protocol, port, port, to))


def reasons(assignment):
    return {service: [reason for reason, _ in found] for (_, service), found in assignment.denied.items()}


def test_each_service_port_is_mapped_to_each_service_address_in_a_stable_order():
    result = assign([member("a", ("udp", 443), HTTPS, ("udp", 53), addresses=(V6, V4))], [], {})
    ports = [("udp", 53), HTTPS, ("udp", 443)]
    assert result.claims == {"web": [claim("a", *port, to) for port in ports for to in (V4, V6)]}
    assert result.denied == {}


def test_contested_port_goes_to_the_oldest_service_and_the_loser_keeps_its_other_ports():
    result = assign([member("a", HTTPS, ("tcp", 80), year=2031), member("b", HTTPS)], [], {})
    assert result.claims == {"web": [claim("a", "tcp", 80), claim("b", *HTTPS)]}
    assert result.denied == {("web", "ns/a"): [("PortTaken", "port 443/tcp belongs to the Service ns/b")]}


def test_port_conflict_between_services_of_the_same_age_is_decided_by_name():
    assert assign([member("b", HTTPS), member("a", HTTPS)], [], {}).claims == {"web": [claim("a", *HTTPS)]}


def test_service_keeps_its_assigned_port_when_an_older_service_claims_it():
    stored = {"plain": POOL, "web": replace(POOL, services=PoolServices(claims=(claim("new", *HTTPS),)))}
    result = assign([member("old", HTTPS), member("new", HTTPS, year=2031)], [], stored)
    assert (result.claims, reasons(result)) == ({"web": [claim("new", *HTTPS)]}, {"ns/old": ["PortTaken"]})


@pytest.mark.parametrize(("edges", "denied"), [("edges", {"ns/b": ["PortTaken"]}), ("other-edges", {})])
def test_pools_compete_for_a_port_only_on_the_same_edges(edges, denied):
    other = replace(POOL, name="mail", gateway_ref=edges)
    assert reasons(assign([member("a", HTTPS), member("b", HTTPS, pool=other)], [], {})) == denied


def test_a_vanished_services_port_is_kept_for_it_alone():
    kept = KeptPorts()
    kept.update({"Service/ns/lost": Claim(ports=(("edges", *HTTPS),))}, [])
    ((reason, message),) = assign([member("a", HTTPS, ("tcp", 80))], [], {}, kept).denied["web", "ns/a"]
    assert reason == "PortTaken" and "443/tcp" in message and "claim release Service/ns/lost" in message
    assert assign([member("a", HTTPS), member("lost", HTTPS)], [], {}, kept).claims == {"web": [claim("lost", *HTTPS)]}


def test_a_service_keeps_its_port_in_a_second_pool_for_the_other_ip_version():
    members = [member("a", HTTPS), member("a", HTTPS, pool=replace(POOL, name="web6"), addresses=(V6,))]
    assert assign(members, [], {}).claims == {"web": [claim("a", *HTTPS)], "web6": [claim("a", *HTTPS, V6)]}


@pytest.mark.parametrize(("protocol", "port"), [("tcp", 22), ("tcp", 53), ("tcp", 1000), ("udp", 444)])
def test_a_port_outside_shared_ports_is_denied_with_the_allowed_ranges(protocol, port):
    result = assign([member("a", (protocol, port))], [], {})
    ((reason, message),) = result.denied["web", "ns/a"]
    assert (result.claims, reason) == ({"web": []}, "PortNotAllowed")
    assert f"{port}/{protocol}" in message and "(53-443/udp, 80-999/tcp)" in message


@pytest.mark.parametrize(
    ("edges", "port", "denied"),
    [("edges", HTTPS, True), ("edges", ("udp", 443), False), ("edges", ("tcp", 446), False), ("other", HTTPS, False)],
)
def test_manifest_port_mapping_overrides_a_port_already_assigned_to_a_service(edges, port, denied):
    fixed = replace(POOL, name="admin", gateway_ref=edges, port_mappings=(PortMapping("", "tcp", 440, 445, V4),))
    stored = {"web": replace(POOL, services=PoolServices(claims=(claim("a", *port),)))}
    result = assign([member("a", port)], [fixed], stored)
    assert result.claims == {"web": [] if denied else [claim("a", *port)]}
    assert reasons(result) == ({"ns/a": ["PortTaken"]} if denied else {})


@pytest.mark.parametrize(
    ("used", "addresses", "fits"), [(255, (V4,), True), (256, (V4,), False), (255, (V4, V6), False)]
)
def test_pool_accepts_at_most_256_service_port_claims(used, addresses, fits):
    first = member("a", *(("tcp", 500 + number) for number in range(used)))
    result = assign([first, member("b", HTTPS, addresses=addresses)], [], {})
    assert (len(result.claims["web"]), reasons(result)) == (used + fits, {} if fits else {"ns/b": ["TooManyPorts"]})


def test_service_with_a_truncated_port_list_gets_the_reason_too_many_ports():
    assert [reason for reason, _ in excess_port_reasons(Service(more_ports=True))] == ["TooManyPorts"]
    assert excess_port_reasons(Service()) == []
