"""The TCP stack of an edge or gateway stays silent on translated connections, and on no others."""

import errno
import socket
from contextlib import closing
from functools import partial

import pytest

from dataplane.host.namespace import in_namespace
from dataplane.host.sockets import PortReservations
from dataplane.model import UNMATCHABLE_PORT
from dataplane.nft.forwarding import forward_rules, mapping_rules
from dataplane.nft.table import Nft
from dataplane.probe.service import path_error
from fsm.records.forwarding import Forward, PortMapping
from orchestrator.edge.reset_guard import ResetGuard
from orchestrator.gateway.forwards import nat_ports, reset_guard_rules
from tests.contract.kernel.reset_guard import install
from tests.support.kernel.docker_gateway import DockerGateway
from tests.support.kernel.namespaces import inside, ip

EDGE = {4: "192.0.2.1", 6: "2001:db8::1"}
CLIENT = {4: "192.0.2.2", 6: "2001:db8::2"}
POOL = {4: "10.79.0.1", 6: "fd79::1"}


@pytest.fixture
def hosts(make_namespace):
    edge, client = make_namespace(), make_namespace()
    ip("-n", edge, "link", "add", "eth0", "type", "veth", "peer", "name", "eth0", "netns", client)
    for namespace, addresses in ((edge, EDGE), (client, CLIENT)):
        ip("-n", namespace, "address", "add", f"{addresses[4]}/24", "dev", "eth0")
        ip("-n", namespace, "address", "add", f"{addresses[6]}/64", "dev", "eth0", "nodad")
        ip("-n", namespace, "link", "set", "eth0", "up")
    return edge, client


def connect(namespace, address, port, timeout_s=3.0):
    """Return the local port of a new connection, or the type of its error."""
    with in_namespace(namespace):
        try:
            with socket.create_connection((address, port), timeout_s) as sock:
                return sock.getsockname()[1]
        except OSError as error:
            return type(error)


def listen(namespace, version, port):
    with in_namespace(namespace):
        return socket.create_server(("", port), family=socket.AF_INET if version == 4 else socket.AF_INET6)


@pytest.mark.parametrize("version", [4, 6])
@pytest.mark.parametrize("more", [0, 9], ids=["short list", "long list"])
async def test_edge_suppresses_tcp_resets_only_on_mapped_ports(hosts, version, more):
    edge, client = hosts
    spans = [("tcp", 443, 444), ("tcp", 65534, 65535), ("udp", 445, 445)]
    spans += (("tcp", 500 + 2 * n, 500 + 2 * n) for n in range(more))
    with closing(ResetGuard(PortReservations())) as guard:
        with in_namespace(edge):
            rules = guard.rules([PortMapping("", *span, POOL[version]) for span in spans], EDGE.values())
        assert any(rule.goto for rule in rules) == bool(more)
        await install(edge, rules)
        assert [connect(client, EDGE[version], port) for port in (442, 445)] == [ConnectionRefusedError] * 2
        assert [connect(client, EDGE[version], port, 0.2) for port in (443, 444, 65534)] == [TimeoutError] * 3
        assert connect(client, EDGE[10 - version], 443) is ConnectionRefusedError
        await install(edge, frozenset())
        assert connect(client, EDGE[version], 443) is ConnectionRefusedError


@pytest.mark.parametrize("version", [4, 6])
async def test_a_mapped_ephemeral_port_breaks_no_connection_of_the_edge_itself(hosts, version):
    edge, client = hosts
    assert inside(edge, "sysctl", "-w", "net.ipv4.ip_local_port_range=40000 40011").returncode == 0
    with listen(client, version, 80), closing(ResetGuard(PortReservations())) as guard:
        with in_namespace(edge):
            earlier = socket.create_connection((CLIENT[version], 80), 3)
            free = sorted(set(range(40000, 40012)) - {earlier.getsockname()[1]})
            ports = [*free[:8], earlier.getsockname()[1]]
            rules = guard.rules([PortMapping("", "tcp", port, port, POOL[version]) for port in ports], EDGE.values())
        await install(edge, rules)
        with earlier:
            guarded = {port for rule in rules if (span := rule.source_ports) for port in range(span[0], span[1] + 1)}
            assert guarded == set(free[:8])
            assert {connect(edge, CLIENT[version], 80) for _ in range(3)} == set(free[8:])
        listen(edge, version, free[0]).close()  # a program can still take the port


@pytest.mark.parametrize("sources", [(), ("192.0.2.0/24",)], ids=["open", "allow-list"])
async def test_mapping_a_port_keeps_the_edges_open_connection_on_it(hosts, sources):
    """The connection predates connection tracking, and the client speaks first."""
    edge, client = hosts
    mappings = [PortMapping("", "tcp", 22, 22, POOL[4], sources)]
    with listen(edge, 4, 22) as listener, in_namespace(client):
        near, far = socket.create_connection((EDGE[4], 22), 3), listener.accept()[0]
    with closing(ResetGuard(PortReservations())) as guard:
        with near, far:
            with in_namespace(edge):
                rules = guard.rules(mappings, [EDGE[4]])
            await install(edge, rules)
            table = mapping_rules(mappings, "bgplb-", (), [EDGE[4]], guard.connected)
            assert await Nft(edge).ensure(table)
            far.settimeout(3)
            for sender, receiver in ((near, far), (far, near)):
                sender.send(b"x")
                assert receiver.recv(9) == b"x"
            assert connect(client, EDGE[4], 22, 0.2) is not ConnectionRefusedError, "a new connection is translated"
        with in_namespace(edge):
            assert (22, 22) in {rule.source_ports for rule in guard.rules(mappings, [EDGE[4]])}


def test_gateway_snat_uses_ports_below_the_ephemeral_range_only_if_there_are_enough():
    assert nat_ports(range(32768, 61000)) == range(1024, 32768)
    assert not nat_ports(range(15000, 65536))
    assert not reset_guard_rules([(Forward(POOL[4], "tcp", 443, 443, CLIENT[4], 443), ())], range(0), lan_address="")


@pytest.fixture(params=[4, 6], ids=["ipv4", "ipv6"])
async def gateway(request, make_namespace):
    """A gateway with a guarded forward to the site's `container`. Its `lan` address acts as session address."""
    with DockerGateway(make_namespace, request.param) as site:
        site.forward, ports = Forward(site.pool, "tcp", 443, 443, site.inner, 8080), nat_ports(range(32768, 61000))
        site.rules = reset_guard_rules([(site.forward, [site.lan])], ports, lan_address="")
        site.nft = forward_rules([site.forward], (), {site.forward: ports})
        await install(site.gateway, site.rules)
        assert await Nft(site.gateway).ensure(site.nft)
        site.server = site.enter_context(listen(site.container, site.version, 8080))
        yield site


def accepted(site, namespace, address, port, source=("", 0)):
    """Return both ends of a new connection."""
    near = site.socket(namespace, socket.SOCK_STREAM)
    near.bind(source)
    near.connect((address, port))
    return near, site.enter_context(site.server.accept()[0])


@pytest.mark.parametrize("guarded", [True, False])
async def test_reset_guard_keeps_a_backend_connection_alive_during_an_nft_flush(gateway, guarded):
    client, backend = accepted(gateway, gateway.client, gateway.pool, 443)
    await install(gateway.gateway, gateway.rules if guarded else frozenset())
    inside(gateway.gateway, "nft", "flush ruleset").check_returncode()
    backend.send(b"x")
    await Nft(gateway.gateway).apply(gateway.nft)
    if guarded:
        assert client.recv(9) == b"x"
    else:
        with pytest.raises(ConnectionResetError):
            backend.recv(9)


async def test_reset_guard_spares_the_gateways_own_connections_and_privileged_client_ports(gateway):
    for source in (("", 0), ("", 8080), ("", 700)):
        accepted(gateway, gateway.gateway, gateway.inner, 8080, source)
    assert accepted(gateway, gateway.client, gateway.pool, 443, ("", 900))[1].getpeername()[1] == 900


async def test_gateway_blocks_local_connections_from_a_session_address_except_its_backend_probe(gateway):
    probe = partial(path_error, gateway.inner, 8080, gateway.lan, gateway.gateway, 3)
    assert await probe(UNMATCHABLE_PORT) == 0
    assert await probe(50000) == errno.EINVAL


async def test_session_address_equal_to_the_gateways_lan_address_does_not_block_local_connections(gateway):
    forwards = [(gateway.forward, [gateway.lan])]
    await install(gateway.gateway, reset_guard_rules(forwards, range(1024, 32768), lan_address=gateway.lan))
    assert await path_error(gateway.inner, 8080, gateway.lan, gateway.gateway, 3, 50000) == 0
