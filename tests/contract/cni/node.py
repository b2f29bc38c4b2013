"""A node whose eBPF programs stand in for a replacement of kube-proxy."""

import asyncio
import socket
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
from bgplb_lab.guest import ebpf_proxy
from bgplb_lab.pods import ebpf

from dataplane.host.namespace import in_namespace
from dataplane.nft.replacement import host_requests, masquerading, translated_requests
from dataplane.nft.rules import joined
from dataplane.nft.tunnel_filter import TunnelEnds, gateway_filter
from tests.support.kernel.namespaces import converge, ip, socket_in
from tests.support.kernel.tunnel_path import FROM_TO, POOL_6, TunnelPath, tunnel_path, wait_for_handshake
from tests.support.lab.lifecycle import or_skip

PORT, DEVICE = 8080, "cilium_host"
SERVICE = {4: "192.0.2.10", 6: "2001:db8:2::10"}
NODE, POD = ({4: f"10.244.0.{host}", 6: f"fd10:244::{host}"} for host in (1, 2))
CLIENT = {version: ends[0] for version, ends in FROM_TO.items()}


@pytest.fixture(scope="module")
def programs(tmp_path_factory: pytest.TempPathFactory) -> str:
    with or_skip():
        return str(ebpf.compile_programs(tmp_path_factory.mktemp("ebpf")))


@dataclass
class Node:
    """A gateway and a pod that, like one on another node, has no route to clients through it."""

    path: TunnelPath
    pod: str
    proxy: ebpf_proxy.Proxy

    def start(self, plugin: str, *, redirect: bool = False) -> None:
        with in_namespace(self.path.gateway):
            services = {}
            for version, address in SERVICE.items():
                remote = (NODE[version], socket.if_nametoindex(DEVICE)) if redirect else ()
                pod = ebpf_proxy.end(POD[version], PORT, "UDP")
                services[ebpf_proxy.end(address, PORT, "UDP")] = ebpf_proxy.backend(pod, *remote)
            self.proxy.set_services(services)
            self.proxy.attach(ebpf_proxy.hooks_of(plugin, self.path.gateway_device, [DEVICE]), tcx=True)

    async def install(self, *, admit: str = "", masquerade: str = "", backends=()) -> None:
        path, state = self.path, self.path.gateway_state()
        ends = TunnelEnds([path.gateway_device], ["10.77.0.1"], 1179, [3784])
        nat = masquerading(masquerade, ends.devices, path.responder.host_device) if masquerade else None
        admitted = translated_requests(admit) + host_requests(backends)
        nft = joined(state.nft, nat, gateway_filter(ends, [f"{SERVICE[4]}/32", POOL_6], admitted))
        await converge(path.gateway_kernel, replace(state, nft=nft), [254, 10077])

    async def ask(self, address: str, *, server_in: str = "", bound: str = "", wait_s: float = 10) -> tuple[str, bool]:
        """Return the source that the server saw of a datagram, if it came, and whether its reply arrived."""
        version, family = (6, socket.AF_INET6) if ":" in address else (4, socket.AF_INET)
        client = socket_in(self.path.edge, family, socket.SOCK_DGRAM)
        server = socket_in(server_in or self.pod, family, socket.SOCK_DGRAM)
        with client, server:
            for each, local in ((server, (bound, PORT)), (client, (CLIENT[version], 0))):
                each.settimeout(wait_s)
                each.bind(local)
            client.connect((address, PORT))
            client.send(b"?")
            source = ("",)
            try:
                _, source = await asyncio.to_thread(server.recvfrom, 9)
                server.sendto(b"!", source)
                return source[0], await asyncio.to_thread(client.recv, 9) == b"!"
            except OSError:
                return source[0], False


@pytest.fixture
async def node(make_namespace: Callable[[], str], tmp_path: Path, programs: str) -> AsyncIterator[Node]:
    async with tunnel_path(make_namespace, tmp_path) as path:
        pod = make_namespace()
        ip("-n", path.gateway, "link", "add", DEVICE, "type", "veth", "peer", "name", "eth0", "netns", pod)
        for namespace, device, own in ((path.gateway, DEVICE, NODE), (pod, "eth0", POD)):
            ip("-n", namespace, "link", "set", device, "up")
            for address in (f"{own[4]}/24", f"{own[6]}/64", f"fe80::{own[4][-1]}/64"):
                ip("-n", namespace, "addr", "add", address, "dev", device)
        await wait_for_handshake(path, 6)
        proxy = ebpf_proxy.Proxy(programs)
        yield Node(path, pod, proxy)
        with in_namespace(path.gateway):
            proxy.close()
