"""The edge's TCP stack stays silent on mapped ports, and on no others."""

import socket
from contextlib import closing

import pytest

from dataplane.host.namespace import entered
from dataplane.host.sockets import PortReservations
from dataplane.kernel import LinuxKernel
from dataplane.model import TABLE_MAIN, KernelState
from fsm.records.forwarding import PortMapping
from orchestrator.agents.edge.reset_guard import ResetGuard
from tests.contract.kernel.conftest import converge, inside, ip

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
    with entered(namespace):
        try:
            with socket.create_connection((address, port), timeout_s) as sock:
                return sock.getsockname()[1]
        except OSError as error:
            return type(error)


def listen(namespace, version, port):
    with entered(namespace):
        return socket.create_server(("", port), family=socket.AF_INET if version == 4 else socket.AF_INET6)


async def install(edge, rules):
    kernel = LinuxKernel.of(edge)
    try:
        await converge(kernel, KernelState(rules=rules), [TABLE_MAIN])
        assert await converge(kernel, KernelState(rules=rules), [TABLE_MAIN]) == (), "the rules read back as written"
    finally:
        await kernel.close()


@pytest.mark.parametrize("version", [4, 6])
async def test_only_mapped_ports_get_no_reset(hosts, version):
    edge, client = hosts
    spans = (("tcp", 443, 444), ("tcp", 65534, 65535), ("udp", 445, 445))
    with closing(ResetGuard(PortReservations())) as guard:
        with entered(edge):
            rules = guard.rules([PortMapping("", *span, POOL[version]) for span in spans], EDGE.values())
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
        with entered(edge):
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
