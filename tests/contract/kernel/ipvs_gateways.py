"""Gateways with IPVS that hand a session address to each other."""

import shutil
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.contract.kernel.sync_gateways import PORT, PUBLIC, PUBLIC_IPV6, Gateways, two_gateways
from tests.support.kernel.namespaces import inside, ip, socket_in
from tests.support.waiting import until

SESSION_ADDRESSES = (PUBLIC, PUBLIC_IPV6)
POOL = ("192.0.2.0/26", "2001:db8:2::/64")
SERVICES = ("192.0.2.10", "2001:db8:2::10")
NODES = (("198.51.100.1", "2001:db8:51::1"), ("198.51.100.2", "2001:db8:51::2"))
BACKEND_PORT = 9001


@dataclass
class Flow:
    """Both ends of a TCP connection or a UDP flow."""

    client: socket.socket
    backend: socket.socket

    def works(self, *, backend_first: bool = False) -> bool:
        ends = (self.backend, self.client) if backend_first else (self.client, self.backend)
        try:
            for sender, receiver in (ends, ends[::-1]):
                sender.send(b"ping")
                if receiver.recv(4) != b"ping":
                    return False
        except OSError:
            return False
        return True


def configure(gateways: Gateways, name: str, active: tuple[str, ...] = ()) -> None:
    gateways.configure(name, blocks=(), session_addresses=SESSION_ADDRESSES, active=active)


@pytest.fixture
def gateways(make_namespace: Callable[[], str], tmp_path: Path) -> Iterator[Gateways]:
    if shutil.which("ipvsadm") is None or not Path("/proc/net/ip_vs").exists():
        pytest.skip("needs ipvsadm and a kernel with IPVS (CONFIG_IP_VS)")
    yield from two_gateways(make_namespace, tmp_path, configure)


def hand_to(gateways: Gateways, owner: str) -> None:
    gateways.serve(owner)
    for name in gateways.names:
        configure(gateways, name, SESSION_ADDRESSES if name == owner else ())
        for address, via in zip(SESSION_ADDRESSES, NODES[gateways.names.index(owner)], strict=True):
            if name == owner:
                inside(name, "ip", "route", "del", address)
                ip("-n", name, "address", "replace", address, "dev", "lo")
                until(lambda name=name, address=address: "local" in ip("-n", name, "route", "get", address))
            else:
                inside(name, "ip", "address", "del", f"{address}/{128 if ':' in address else 32}", "dev", "lo")
                ip("-n", name, "route", "replace", address, "via", via)


def open_flows(stack: ExitStack, gateways: Gateways, host: str, backends: tuple[str, str]) -> list[Flow]:
    """Open a TCP connection and a UDP flow of each IP version, and wait for their replicas."""

    def new_socket(namespace: str, address: str, kind: socket.SocketKind) -> socket.socket:
        made = socket_in(namespace, socket.AF_INET6 if ":" in address else socket.AF_INET, kind)
        made.settimeout(3)
        return stack.enter_context(made)

    flows = []
    for service, backend, session in zip(SERVICES, backends, SESSION_ADDRESSES, strict=True):
        for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
            server, client = new_socket(host, backend, kind), new_socket(gateways.client, service, kind)
            server.bind((backend, BACKEND_PORT))
            if kind == socket.SOCK_STREAM:
                server.listen()
                client.connect((service, PORT))
                server = stack.enter_context(server.accept()[0])
                server.settimeout(3)
            else:
                client.connect((service, PORT))
                client.send(b"hello")
                server.connect(server.recvfrom(8)[1])
            assert server.getpeername()[0] == session
            flows.append(Flow(client, server))
    assert working(flows) == [True] * 4
    until(gateways.tables_match, explain=gateways.differences)
    return flows


def working(flows: list[Flow], *, backend_first: bool = False) -> list[bool]:
    return [flow.works(backend_first=backend_first) for flow in flows]


def ipvsadm(namespace: str, *arguments: str) -> None:
    done = inside(namespace, "ipvsadm", *arguments)
    if "Can't initialize ipvs" in done.stderr:
        pytest.skip("needs a kernel with IPVS (CONFIG_IP_VS)")
    assert done.returncode == 0, done.stderr
