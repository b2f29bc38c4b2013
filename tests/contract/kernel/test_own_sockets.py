"""bgplb's sockets in its tunnels neither block an exposed range nor lose their packets to it."""

import asyncio
import socket
from dataclasses import replace
from ipaddress import ip_network

import pytest

from dataplane.host.namespace import in_namespace
from dataplane.model import ALIAS_PREFIX
from dataplane.nft.forwarding import mapping_rules
from fsm.records.forwarding import PortMapping
from orchestrator.client.errors import BgplbError
from orchestrator.edge.usage import NatRules, Networks, read_usage
from orchestrator.expose import server
from orchestrator.site import local_network
from tests.contract.kernel.listed_edge import at
from tests.contract.kernel.router import Router, tcp, udp
from tests.support.cli.fakes import InstantClock

__all__ = ["at"]

pytestmark = pytest.mark.root
INSIDE = {4: "10.77.0.1", 6: "fd77::1"}
PORT = 60562


@pytest.fixture
def edge(at):
    with Router(at.version, {"t0": [at.pool, at.peer], "wan": ["default"]}, [at.public]) as router:
        inside = INSIDE[at.version]
        router.ip(
            f'link set t0 alias "{ALIAS_PREFIX}tunnel"',
            f"address add {inside} dev t0 {'nodad' * (at.version == 6)}",
            f"route replace local {inside} dev t0",
        )
        yield router


@pytest.fixture(params=["udp", "tcp"])
def mapping(request, at):
    return PortMapping("", request.param, 51900, 61000, at.pool)


def listen(edge, protocol, address):
    kind = socket.SOCK_DGRAM if protocol == "udp" else socket.SOCK_STREAM
    sock = edge.enter_context(socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind))
    sock.bind((address, PORT))
    if protocol == "tcp":
        sock.listen()


def reported_to_other_servers(mapping):
    usage = asyncio.run(read_usage(NatRules(InstantClock()), Networks(InstantClock())))
    return [use.port for use in usage.conflicts(mapping)]


def test_only_a_socket_outside_the_tunnels_blocks_a_range(edge, at, mapping):
    with in_namespace(edge.namespace):
        listen(edge, mapping.protocol, INSIDE[at.version])
        server.LocalPorts(local_network.addresses()).require_free(mapping)
        assert reported_to_other_servers(mapping) == []

        listen(edge, mapping.protocol, at.public)
        with pytest.raises(BgplbError, match=f"port {PORT}/{mapping.protocol} is in use"):
            server.LocalPorts(local_network.addresses()).require_free(mapping)
        assert reported_to_other_servers(mapping) == [PORT]


def test_a_gateway_reaches_the_edges_socket_in_a_restricted_range_and_a_client_the_service(edge, at, mapping):
    segment = udp if mapping.protocol == "udp" else tcp
    edge.load(mapping_rules([replace(mapping, sources=(str(ip_network(at.friend)),))], "t"))
    assert edge.send("t0", at.peer, INSIDE[at.version], segment(PORT)) == "local"
    assert edge.send("wan", at.friend, at.public, segment(PORT)) == ("t0", at.friend)
