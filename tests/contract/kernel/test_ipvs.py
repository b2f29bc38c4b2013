"""Replies of an IPVS service on a pool address reach the tunnel through the source rule."""

import asyncio
import shutil
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace

import pytest

from dataplane.host.ipvs import untracked_addresses
from dataplane.host.namespace import in_namespace
from dataplane.host.sysctl import IPVS_REROUTE
from dataplane.model import KernelState
from tests.contract.kernel.ipvs_gateways import ipvsadm
from tests.support.kernel.namespaces import converge, ip
from tests.support.kernel.tunnel_path import FROM_TO, TunnelPath, wait_for_handshake
from tests.support.kernel.tunnel_path import path as path

SERVICE = {4: "192.0.2.10", 6: "2001:db8:2::10"}
PORT = 7
REQUESTS = 10
FAMILY = {4: socket.AF_INET, 6: socket.AF_INET6}


@dataclass
class UdpClient:
    """A client behind the edge that receives only through the tunnel, and an echo server in a pod."""

    client: socket.socket
    pod: socket.socket
    service: str

    async def answered(self) -> int:
        """How many of REQUESTS datagrams to the service are answered; every one has to reach the pod."""
        heard, reached = set(), 0
        for number in range(REQUESTS):
            self.client.sendto(bytes([number]), (self.service, PORT))
            for _ in range(50):
                await asyncio.sleep(0.01)
                reached += self._echo()
                if reached > number:
                    break
        assert reached == REQUESTS, "IPVS has to bring the questions to the pod, or nothing is shown"
        for _ in range(50):
            await asyncio.sleep(0.01)
            heard |= self._receive()
        return len(heard)

    def _echo(self) -> int:
        try:
            data, source = self.pod.recvfrom(64)
        except BlockingIOError:
            return 0
        self.pod.sendto(data, source)
        return 1

    def _receive(self) -> set[bytes]:
        try:
            data, source = self.client.recvfrom(64)
        except BlockingIOError:
            return set()
        assert source[:2] == (self.service, PORT)
        return {data}


@asynccontextmanager
async def ipvs_service(path: TunnelPath, version: int) -> AsyncIterator[UdpClient]:
    """The service: its address on the gateway, IPVS with masquerading in front of a pod that answers by its gateway."""
    if shutil.which("ipvsadm") is None:
        pytest.skip("needs ipvsadm")
    service, pod = SERVICE[version], path.responder.inside_address(version)
    brackets = "[{}]:7" if version == 6 else "{}:7"
    ipvsadm(path.gateway, "-A", "-u", brackets.format(service), "-s", "rr")
    ipvsadm(path.gateway, "-a", "-u", brackets.format(service), "-r", brackets.format(pod), "-m")
    if version == 6:
        # IPVS sees an answer only once the pod's own address was routed somewhere, as the default route of IPv4 does.
        ip("-n", path.gateway, "-6", "route", "add", "default", "dev", "u0")
    ip("-n", path.gateway, "addr", "add", f"{service}/{32 if version == 4 else 128}", "dev", "lo")
    with in_namespace(path.responder.name):
        server = socket.socket(FAMILY[version], socket.SOCK_DGRAM)
        server.bind((pod, PORT))
    with in_namespace(path.edge):
        client = socket.socket(FAMILY[version], socket.SOCK_DGRAM)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, path.edge_device.encode())
        client.bind((FROM_TO[version][0], 0))
    with server, client:
        for sock in (server, client):
            sock.setblocking(False)
        yield UdpClient(client, server, service)


def without_source_rule(wanted: KernelState) -> KernelState:
    return replace(wanted, rules=frozenset(rule for rule in wanted.rules if rule.source is None))


@pytest.mark.root
@pytest.mark.parametrize("version", [4, 6])
async def test_ipvs_replies_reach_the_client_only_with_the_source_rule_and_the_reroute_sysctl(
    path: TunnelPath, version: int
) -> None:
    kernel, tables = path.gateway_kernel, [254, 10077]
    async with ipvs_service(path, version) as questions:
        await wait_for_handshake(path, version)
        kernel.sysctls.write(IPVS_REROUTE, "0")
        assert await questions.answered() == 0
        kernel.sysctls.write(IPVS_REROUTE, "1")
        assert await questions.answered() == REQUESTS
        await converge(kernel, without_source_rule(path.gateway_state()), tables)
        assert await questions.answered() == 0
        await converge(kernel, path.gateway_state(), tables)
        assert await questions.answered() == REQUESTS


@pytest.mark.root
@pytest.mark.parametrize("version", [4, 6])
async def test_ipvs_replies_leave_by_the_tunnel_with_ipvs_conntrack_enabled(path: TunnelPath, version: int) -> None:
    """As kube-proxy sets IPVS up: requests are tracked, and so marked, and must not turn back into the tunnel."""
    async with ipvs_service(path, version) as questions:
        await wait_for_handshake(path, version)
        for namespace, served in ((path.gateway, {SERVICE[version]}), (path.edge, set())):
            with in_namespace(namespace):
                assert untracked_addresses() == served
        path.gateway_kernel.sysctls.write("net.ipv4.vs.conntrack", "1")
        with in_namespace(path.gateway):
            assert untracked_addresses() == set()
        path.gateway_kernel.sysctls.write(IPVS_REROUTE, "1")
        assert await questions.answered() == REQUESTS
