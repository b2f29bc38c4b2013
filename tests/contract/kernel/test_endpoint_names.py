"""A host name as endpoint, with real handshakes between two namespaces, on both WireGuard backends."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest

from dataplane.errors import KernelRefused, KernelTimeout
from dataplane.netlink.netlink import Netlink
from dataplane.wireguard.kernel import KernelWireGuard, kernel_has_wireguard
from dataplane.wireguard.keys import ensure_private_key
from dataplane.wireguard.port import PeerState, PeerUpdate, WireGuard
from dataplane.wireguard.resolver import without_name
from dataplane.wireguard.userspace import UserspaceWireGuard
from orchestrator.gateway.tunnels import TunnelResetter
from tests.support.dns import Dns, private_dns
from tests.support.kernel.namespaces import ip, need, unique

pytestmark = pytest.mark.slow

NAME, PORT = "edge.example", 51820
EDGE, EDGE_IPV6, UNUSED = "203.0.113.1", "2001:db8::1", "203.0.113.9"


class Clock:
    now = staticmethod(time.monotonic)


@dataclass
class End:
    namespace: str
    wireguard: WireGuard
    device: str
    key: str


class Tunnel:
    """A gateway that knows its edge by name."""

    def __init__(self, gateway: End, edge: End, dns: Dns) -> None:
        self.gateway, self.edge, self.dns = gateway, edge, dns
        self.peer = PeerUpdate(edge.key, endpoint=f"{NAME}:{PORT}", keepalive_s=25)
        self.reviver = TunnelResetter(gateway.wireguard, Clock(), change_port=None)

    async def state(self) -> PeerState:
        return (await self.gateway.wireguard.read(self.gateway.device)).peers[self.edge.key]

    async def reboot_edge(self) -> None:
        for update in (PeerUpdate(self.gateway.key, remove=True), PeerUpdate(self.gateway.key)):
            await self.edge.wireguard.update(self.edge.device, [update])

    async def next_handshake(self) -> str | None:
        """Poll as the agent does until a new handshake completes. Returns the endpoint that answered."""
        before = (await self.state()).last_handshake_s
        async with asyncio.timeout(60):
            while (state := await self.state()).last_handshake_s in (None, before):
                await self.reviver.poll({self.gateway.device: [self.peer]})
                await asyncio.sleep(0.1)
        return state.endpoint


@pytest.fixture(params=[UserspaceWireGuard, KernelWireGuard], ids=["userspace", "kernel"])
async def tunnel(
    request: pytest.FixtureRequest, make_namespace: Callable[[], str], tmp_path: Path
) -> AsyncIterator[Tunnel]:
    async def end(stack: AsyncExitStack, port: int | None) -> End:
        namespace, device = make_namespace(), unique("wg")
        netlink = Netlink(namespace)
        stack.push_async_callback(netlink.close)
        if request.param is UserspaceWireGuard:
            need("wireguard-go")
        elif not await kernel_has_wireguard(netlink, device):
            pytest.skip("needs a kernel with WireGuard (CONFIG_WIREGUARD)")
        wireguard = request.param(netlink, namespace)
        stack.push_async_callback(wireguard.close)
        key = ensure_private_key(tmp_path / device)
        await wireguard.ensure_device(device, tmp_path / device, port, 1280, "bgplb:test")
        return End(namespace, wireguard, device, key.public)

    async with AsyncExitStack() as stack:
        gateway, edge = await end(stack, None), await end(stack, PORT)
        ip("-n", gateway.namespace, "link", "add", "wan", "type", "veth", "peer", "wan", "netns", edge.namespace)
        for each, ipv4, ipv6 in ((edge, EDGE, EDGE_IPV6), (gateway, "203.0.113.2", "2001:db8::2")):
            ip("-n", each.namespace, "address", "add", f"{ipv4}/24", "dev", "wan")
            ip("-n", each.namespace, "address", "add", f"{ipv6}/64", "dev", "wan", "nodad")
            ip("-n", each.namespace, "link", "set", "wan", "up")
        made = Tunnel(gateway, edge, stack.enter_context(private_dns()))
        await made.reboot_edge()
        await gateway.wireguard.update(gateway.device, [without_name(made.peer)])
        yield made


async def test_wireguard_backend_resolves_an_endpoint_name_or_reports_why_not(tunnel: Tunnel) -> None:
    wireguard, device = tunnel.gateway.wireguard, tunnel.gateway.device
    with pytest.raises(KernelRefused, match=f"{NAME}.*can't be resolved"):
        await wireguard.update(device, [tunnel.peer])
    tunnel.dns.records[NAME] = [EDGE]
    await wireguard.update(device, [tunnel.peer])
    tunnel.dns.hanging.add(NAME)
    with pytest.raises(KernelTimeout, match=f"resolving {NAME}"):
        await wireguard.update(device, [tunnel.peer])
    assert (await tunnel.state()).endpoint == f"{EDGE}:{PORT}"


async def test_wireguard_tunnel_follows_its_endpoints_dns_name_to_a_new_address(tunnel: Tunnel) -> None:
    tunnel.dns.records[NAME] = [EDGE]
    assert await tunnel.next_handshake() == f"{EDGE}:{PORT}"
    ip("-n", tunnel.edge.namespace, "address", "del", f"{EDGE}/24", "dev", "wan")
    tunnel.dns.records[NAME] = [EDGE_IPV6]
    assert await tunnel.next_handshake() == f"[{EDGE_IPV6}]:{PORT}"


async def test_unreachable_endpoint_addresses_are_skipped(tunnel: Tunnel) -> None:
    """The first has no route, and nobody answers at the second."""
    tunnel.dns.records[NAME] = ["2001:db8:9::9", UNUSED, EDGE]
    assert await tunnel.next_handshake() == f"{EDGE}:{PORT}"


@pytest.mark.parametrize("hanging", [set(), {NAME}], ids=["DNS fails", "DNS hangs"])
async def test_last_endpoint_address_survives_dns_failure_and_agent_restart(tunnel: Tunnel, hanging: set[str]) -> None:
    tunnel.dns.records[NAME] = [EDGE]
    await tunnel.next_handshake()
    tunnel.dns.records, tunnel.dns.hanging = {}, hanging
    for reviver in (tunnel.reviver, TunnelResetter(tunnel.gateway.wireguard, Clock(), change_port=None)):
        tunnel.reviver = reviver
        await tunnel.reboot_edge()
        assert await tunnel.next_handshake() == f"{EDGE}:{PORT}"
