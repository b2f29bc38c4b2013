"""The live page's list of exposed ports."""

from dataclasses import asdict

from fsm.records.forwarding import Forward, PortMapping
from orchestrator.status.exposures import exposures


def test_status_page_lists_each_port_range_with_its_target():
    mappings = [
        PortMapping("", "tcp", 80, 80, "10.79.0.1"),
        PortMapping("2001:db8::1", "udp", 5001, 5002, "fd00::1"),
        PortMapping("", "udp", 80, 80, "10.79.0.1"),
    ]
    forwards = [
        Forward("10.79.0.1", "tcp", 80, 80, "", 8080),
        Forward("fd00::1", "udp", 5000, 5010, "fd00:1::20", 6000),
        Forward("192.0.2.7", "tcp", 22, 22, "192.168.1.20", 22),
    ]
    pool = {"name": "web", "port_mappings": list(map(asdict, mappings)), "forwards": list(map(asdict, forwards))}
    assert [(each["public"], each["target"]) for each in exposures({"pools": [pool, {"name": "plain"}]})] == [
        ("edge:80/tcp", "gateway:8080"),
        ("[2001:db8::1]:5001-5002/udp", "[fd00:1::20]:6001-6002"),
        ("edge:80/udp", "10.79.0.1:80"),
        ("192.0.2.7:22/tcp", "192.168.1.20:22"),
    ]


def test_status_page_shows_the_public_address_of_the_only_edge():
    mappings = [asdict(PortMapping("", "tcp", 80, 80, to)) for to in ("10.79.0.1", "fd79::1")]
    pools, edge = [{"name": "web", "group": "g", "port_mappings": mappings}], {"group": "g", "endpoint": "203.0.113.1"}
    shown = [[each["public"] for each in exposures({"pools": pools, "edges": [edge] * n})] for n in (1, 2)]
    assert shown == [["203.0.113.1:80/tcp", "edge:80/tcp"], ["edge:80/tcp"] * 2]
