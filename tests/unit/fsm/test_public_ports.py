"""Which of an edge's mappings it reverses, and to which address."""

from fsm.records.forwarding import PortMapping
from fsm.records.outbound import SourceNat
from fsm.records.two_way import PublicPorts, public_ports

OWN, EXTRA, POOL, OTHER = "203.0.113.1", "203.0.113.9", "10.79.0.1", "10.79.0.2"


def test_a_service_does_not_send_from_a_port_that_another_mapping_overrides():
    mappings = [
        PortMapping(OWN, "udp", 5003, 5003, OTHER),
        PortMapping(EXTRA, "udp", 5006, 5006, OTHER),
        PortMapping("", "udp", 5000, 5009, POOL),
    ]
    assert public_ports(mappings, (), {4: OWN}) == [
        PublicPorts(OTHER, range(5003, 5004), OWN),
        PublicPorts(OTHER, range(5006, 5007), EXTRA),
        PublicPorts(POOL, range(5000, 5003), OWN),
        PublicPorts(POOL, range(5004, 5010), OWN),
    ]


def test_tcp_public_pools_outbound_pools_and_versions_without_an_address_are_left_alone():
    mappings = [PortMapping("", "udp", 53, 53, pool) for pool in ("198.51.100.1", OTHER, "fd79::1")]
    mappings.append(PortMapping("", "tcp", 53, 53, POOL))
    assert public_ports(mappings, [SourceNat(f"{OTHER}/32", OWN)], {4: OWN, 6: ""}) == []
