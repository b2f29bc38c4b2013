"""Connections that IPVS has translated continue on another gateway, although its table is not replicated.

IPVS writes its choice of backend into the conntrack entry. The replica is an ordinary DNAT, which comes before IPVS.
"""

import asyncio
import shutil
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest

from dataplane.nft.sessions import SessionNat, SessionRules
from dataplane.nft.table import Nft
from tests.contract.kernel.conftest import inside, ip, socket_in
from tests.contract.kernel.sync_gateways import PORT, PUBLIC, PUBLIC_IPV6, SERVER, SERVER_IPV6, Gateways, two_gateways
from tests.contract.kernel.test_ipvs import ipvsadm
from tests.waiting import until

pytestmark = pytest.mark.root

SESSION_ADDRESSES = (PUBLIC, PUBLIC_IPV6)
POOL = ("192.0.2.0/26", "2001:db8:2::/64")
SERVICES = ("192.0.2.10", "2001:db8:2::10")
NODES = (("198.51.100.1", "2001:db8:51::1"), ("198.51.100.2", "2001:db8:51::2"))
BACKEND_PORT = 9001
KUBE_PROXY_SYSCTLS = ("conntrack=1", "conn_reuse_mode=0", "expire_nodest_conn=1", "expire_quiescent_template=1")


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


def endpoint(address: str, port: int) -> str:
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"


def serve_with_ipvs(gateways: Gateways, backends: tuple[str, str]) -> None:
    """Set up both gateways as kube-proxy and the agent do."""
    translations = tuple(map(SessionNat, POOL, SESSION_ADDRESSES, strict=False))
    for index, name in enumerate(gateways.names):
        inside(name, "nft", "delete table inet t").check_returncode()
        asyncio.run(Nft(name).apply(SessionRules("out0", translations, own_addresses=NODES[index]).ruleset()))
        ip("-n", name, "link", "set", "lo", "up")
        for service, backend in zip(SERVICES, backends, strict=True):
            ip("-n", name, "address", "add", service, "dev", "lo")
            for protocol in ("-t", "-u"):
                ipvsadm(name, "-A", protocol, endpoint(service, PORT), "-s", "rr")
                ipvsadm(name, "-a", protocol, endpoint(service, PORT), "-r", endpoint(backend, BACKEND_PORT), "-m")
        inside(name, "sysctl", "-w", *(f"net.ipv4.vs.{each}" for each in KUBE_PROXY_SYSCTLS)).check_returncode()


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


def ipvs_connections(name: str) -> int:
    return len(inside(name, "cat", "/proc/net/ip_vs_conn").stdout.splitlines()) - 1


@pytest.mark.parametrize("backend_first", [False, True])
@pytest.mark.parametrize("place", ["another node", "the owner", "the standby"])
def test_ipvs_connections_survive_a_move_and_the_move_back(gateways: Gateways, place: str, backend_first: bool) -> None:
    one, other = gateways.names
    host, backends = {
        "another node": (gateways.server, (SERVER, SERVER_IPV6)),
        "the owner": (one, NODES[0]),
        "the standby": (other, NODES[1]),
    }[place]
    serve_with_ipvs(gateways, backends)
    hand_to(gateways, one)
    with ExitStack() as stack:
        flows = open_flows(stack, gateways, host, backends)
        assert ipvs_connections(one) == 4
        for owner in (other, one, other):
            hand_to(gateways, owner)
            assert working(flows, backend_first=backend_first) == [True] * 4, f"on {gateways.names.index(owner)}"
        assert ipvs_connections(other) == 0


@pytest.mark.parametrize("replicated", [True, False])
def test_ipvs_connections_survive_a_power_cut_only_with_their_replicas(gateways: Gateways, replicated: bool) -> None:
    one, other = gateways.names
    serve_with_ipvs(gateways, (SERVER, SERVER_IPV6))
    hand_to(gateways, one)
    with ExitStack() as stack:
        flows = open_flows(stack, gateways, gateways.server, (SERVER, SERVER_IPV6))
        gateways.power_off(one)
        if not replicated:
            inside(other, "conntrack", "-F").check_returncode()
        hand_to(gateways, other)
        assert working(flows)[::2] == [replicated] * 2


def test_connections_outlast_the_expiry_of_the_former_owners_ipvs_entries(gateways: Gateways) -> None:
    """IPVS then deletes their conntrack entries, which must neither reach the owner nor leave the standby without."""
    one, other = gateways.names
    serve_with_ipvs(gateways, (SERVER, SERVER_IPV6))
    ipvsadm(one, "--set", "6", "6", "6")
    hand_to(gateways, one)
    with ExitStack() as stack:
        flows = open_flows(stack, gateways, gateways.server, (SERVER, SERVER_IPV6))
        hand_to(gateways, other)
        until(lambda: ipvs_connections(one) == 0, "the expiry", 30)
        assert working(flows) == [True] * 4
        until(gateways.tables_match, "new replicas", 30, explain=gateways.differences)
        hand_to(gateways, one)
        assert working(flows) == [True] * 4
