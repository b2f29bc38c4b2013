"""Line probes and the change of port, with real NAT and both WireGuard backends.

gateway -- router (two outer addresses) -- edge
"""

import asyncio
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from dataplane.wireguard import line_probes
from dataplane.wireguard.kernel import KernelWireGuard
from dataplane.wireguard.line_probes import LineProbe
from dataplane.wireguard.port import PeerUpdate
from dataplane.wireguard.relay import messages
from dataplane.wireguard.userspace import UserspaceWireGuard
from fsm.health.lines import FLOWS, address_of
from orchestrator.agent.tunnel_ends import probe_source
from orchestrator.gateway.lines import LineChanges
from tests.contract.kernel.tunnel_hosts import Host, configure, nft
from tests.support.agents.fakes import make_tunnel_config
from tests.support.kernel.namespaces import inside, need
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

TUNNEL = make_tunnel_config("edge", "edge-1").tunnels[0]
MOVED = "tunnel moved to the line of new flows"
ADDRESSES = {  # the edge, the main line, the backup line, the router's LAN, the gateway, the prefix length
    "ip": ("203.0.113.1", "203.0.113.2", "203.0.113.3", "192.168.1.1", "192.168.1.11", 24),
    "ip6": ("2001:db8::1", "2001:db8:1::2", "2001:db8:2::2", "fd00::1", "fd00::11", 32),
}
STATEFUL = """table inet host {
  chain in { type filter hook input priority 0; policy drop; ct state established,related accept; iif lo accept;
    iifname "wg*" accept; meta l4proto icmpv6 accept; udp dport PORT accept; }
}""".replace("PORT", str(TUNNEL.port))


class TwoLineRouter:
    """A tunnel that began on the backup line, with the gateway's real controller."""

    def __init__(self, family: str, make_namespace: Callable[[], str], stack: AsyncExitStack) -> None:
        self.family, self.stack, self.logged = family, stack, []
        self.server, self.main, self.backup, lan, own, length = ADDRESSES[family]
        self.router, self.responder = make_namespace(), make_namespace()
        self.edge, self.gateway = Host(make_namespace(), stack), Host(make_namespace(), stack)
        for near, far, name, ours, theirs in (
            (self.router, self.edge.namespace, "wan", f"{self.main}/{length}", f"{self.server}/{length}"),
            (self.router, self.gateway.namespace, "lan", f"{lan}/{length}", f"{own}/{length}"),
            (self.gateway.namespace, self.responder, "p0", "169.254.77.1/30", "169.254.77.2/30"),
        ):
            configure(near, f"link add {name} up type veth peer {name} netns {far}", f"address add {ours} dev {name}")
            configure(far, f"link set {name} up", f"address add {theirs} dev {name}")
            inside(near, "sysctl", "-w", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
        configure(self.router, f"address add {self.backup}/{length} dev wan")
        configure(self.gateway.namespace, f"route add default via {lan}")
        configure(self.responder, "route add default via 169.254.77.1")
        chain = "chain in { type nat hook prerouting priority 0; ip daddr %s dnat to 169.254.77.2; }"
        nft(self.gateway.namespace, f"table ip probe {{ {chain % TUNNEL.probe_ipv4}; }}\n{STATEFUL}")
        nft(self.edge.namespace, STATEFUL)
        self.prefer(self.backup)

    def prefer(self, source: str) -> None:
        """Have the router put new flows on this line."""
        chain = f"{self.family} lines out"
        add = f"add table {self.family} lines; add chain {chain} {{ type nat hook postrouting priority 100; }}"
        nft(self.router, f"{add}; flush chain {chain}; add rule {chain} oifname wan snat to {source}")

    async def start(self, backend: Any, folder: Path) -> None:
        edge, gateway, everything = self.edge, self.gateway, frozenset({"0.0.0.0/0"})
        await edge.start_wireguard(backend, folder / "edge", TUNNEL.port, self.stack)
        await gateway.start_wireguard(backend, folder / "gateway", None, self.stack)
        endpoint = f"[{self.server}]:{TUNNEL.port}" if ":" in self.server else f"{self.server}:{TUNNEL.port}"
        await edge.run(edge.wireguard.update(edge.device, [PeerUpdate(gateway.key, everything)]))
        peer = PeerUpdate(edge.key, everything, endpoint=endpoint)
        await gateway.run(gateway.wireguard.update(gateway.device, [peer]))
        for host, own, others in (
            (edge, (TUNNEL.edge_ipv4, probe_source(TUNNEL)), (TUNNEL.gateway_ipv4, TUNNEL.probe_ipv4)),
            (gateway, (TUNNEL.gateway_ipv4,), (TUNNEL.edge_ipv4, probe_source(TUNNEL))),
        ):
            configure(host.namespace, *(f"address add {each}/32 dev {host.device}" for each in own))
            configure(host.namespace, *(f"route add {each} dev {host.device}" for each in others))
        self.at_edge = edge.udp(TUNNEL.edge_ipv4, self.stack)
        self.at_gateway = gateway.udp(TUNNEL.gateway_ipv4, self.stack)
        assert await self.source() == self.backup
        await self._start_controller()

    async def _start_controller(self) -> None:
        gateway, tunnel = self.gateway, replace(TUNNEL, public_key=self.edge.key)
        tunnels: Any = SimpleNamespace(by_device=lambda: {gateway.device: tunnel}, change_port=gateway.change_port)
        runtime: Any = SimpleNamespace(
            clock=SimpleNamespace(sleep=lambda _: asyncio.sleep(600)),  # a slow machine must not outlast the relay
            log=lambda event, **fields: self.logged.append((event, fields)),
        )
        self.controller = LineChanges(
            runtime, tunnels, gateway.wireguard, self.responder, probe_source, lambda: asyncio.sleep(0)
        )

        async def begin() -> asyncio.Task[None]:
            await self.controller.after_apply()
            return asyncio.create_task(self.controller.run())

        async def end(task: asyncio.Task[None]) -> None:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task
            await self.controller.close()

        task = await gateway.run(begin())
        self.stack.push_async_callback(lambda: gateway.run(end(task)))

    async def source(self) -> str:
        """Send a packet from the gateway, and return the address from which it reaches the edge."""
        self.at_gateway.sendto(b"hello", (TUNNEL.edge_ipv4, 9000))
        async with asyncio.timeout(30):
            await asyncio.get_running_loop().sock_recv(self.at_edge, 100)
        return address_of((await self.edge.state()).peers[self.gateway.key].endpoint)

    async def probe(self, flows: int = FLOWS, consent: bool = False) -> list[str]:
        async def work() -> list[str]:
            probe = LineProbe(TUNNEL.port, self.backup, flows)
            sources = await probe.sources(self.edge.device, probe_source(TUNNEL), TUNNEL.probe_ipv4)
            if consent:
                probe.consent()
            return sources

        return await self.edge.run(work())

    async def stream(self, until: Callable[[], object]) -> int:
        """Send from the edge until 200 packets after the condition holds, and return how many were lost."""
        sent, left, received = 0, 200, set()

        def all_arrived() -> bool:
            with suppress(BlockingIOError):
                while number := self.at_gateway.recv(1200):
                    assert number not in received
                    received.add(number)
            return len(received) == sent

        async with asyncio.timeout(60):
            while left := left - bool(until()):
                self.at_edge.sendto(str(sent).encode().ljust(1001), (TUNNEL.gateway_ipv4, 9000))
                sent += 1
                all_arrived()
                await asyncio.sleep(0.001)
        with suppress(TimeoutError):
            async with asyncio.timeout(3):
                while not all_arrived():
                    await asyncio.sleep(0.01)
        return sent - len(received)


@pytest.fixture(params=[UserspaceWireGuard, KernelWireGuard], ids=["userspace", "kernel"])
async def site(
    request: pytest.FixtureRequest, family: str, make_namespace: Callable[[], str], tmp_path: Path
) -> AsyncIterator[TwoLineRouter]:
    need("nft")
    async with AsyncExitStack() as stack:
        made = TwoLineRouter(family, make_namespace, stack)
        await made.start(request.param, tmp_path)
        yield made


@pytest.fixture
def family() -> str:
    return "ip"


@pytest.mark.parametrize("family", ADDRESSES)
async def test_a_tunnel_moves_only_with_consent_and_loses_nothing(site: TwoLineRouter) -> None:
    port = (await site.gateway.state()).listen_port
    assert await site.probe(1) == [site.backup]
    site.prefer(site.main)
    assert await site.probe() == [site.main] * FLOWS
    assert (await site.source(), (await site.gateway.state()).listen_port) == (site.backup, port)
    # The gateway sends nothing meanwhile, so the edge keeps to the old port, as it does for a round trip.
    lost, _ = await asyncio.gather(site.stream(until=lambda: site.logged), site.probe(consent=True))
    assert (lost, site.logged) == (0, [(MOVED, {"edge": TUNNEL.name, "relayed": True})])
    assert await site.source() == site.main
    assert await site.stream(until=lambda: True) == 0


async def test_a_gateway_with_two_uplinks_of_its_own_leaves_the_old_one(site: TwoLineRouter) -> None:
    """WireGuard keeps sending from the address at which it last received, so the relay must use the new one."""
    gateway = site.gateway.namespace
    configure(site.router, f"link add two up type veth peer two netns {gateway}", "address add 192.168.2.1/24 dev two")
    configure(
        gateway, "link set two up", "address add 192.168.2.11/24 dev two", "route replace default via 192.168.2.1"
    )
    for setting in ("all", "lan"):
        inside(gateway, "sysctl", "-w", f"net.ipv4.conf.{setting}.rp_filter=0")
    configure(gateway, "route add default via 192.168.1.1 metric 9")
    nft(site.router, f"insert rule ip lines out ip saddr 192.168.2.11 snat to {site.main}")
    lost, _ = await asyncio.gather(site.stream(until=lambda: site.logged), site.probe(consent=True))
    assert (lost, site.logged) == (0, [(MOVED, {"edge": TUNNEL.name, "relayed": True})])
    assert await site.source() == site.main


async def test_a_tunnel_does_not_move_to_a_line_that_only_sends(
    site: TwoLineRouter, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(line_probes, "TIMEOUT_S", 1.0)
    site.prefer(site.main)
    chain = f"chain in {{ type filter hook prerouting priority -400; ip daddr {site.main} drop; }}"
    nft(site.router, f"table ip dead {{ {chain}; }}")
    assert await site.probe(consent=True) == [site.main] * FLOWS
    await eventually(lambda: not site.controller._running.total(), "the gateway gives up", 30)
    assert (await site.source(), site.logged) == (site.backup, [])


async def test_a_port_that_was_set_by_hand_stays(site: TwoLineRouter, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(line_probes, "TIMEOUT_S", 0.2)
    await site.gateway.run(site.gateway.change_port(site.gateway.device, 5000))
    assert await site.source() == site.backup
    site.prefer(site.main)
    assert await site.probe(consent=True) == []
    await eventually(lambda: site.logged, "the reason is logged", 30)
    assert "5000" in site.logged[0][1]["reason"] and await site.source() == site.backup


async def test_a_gateway_that_translates_its_own_ports_moves_without_the_relay(site: TwoLineRouter) -> None:
    chain = "chain out { type nat hook postrouting priority 100; oifname lan meta l4proto udp masquerade random; }"
    nft(site.gateway.namespace, f"table ip own {{ {chain}; }}")
    site.prefer(site.main)
    lost, _ = await asyncio.gather(site.stream(until=lambda: site.logged), site.probe(consent=True))
    assert lost and site.logged == [(MOVED, {"edge": TUNNEL.name, "relayed": False})]
    assert await site.source() == site.main
    assert await site.stream(until=lambda: True) == 0


async def test_a_tunnel_keeps_its_port_if_the_new_one_is_taken(site: TwoLineRouter) -> None:
    port, gateway = (await site.gateway.state()).listen_port, site.gateway

    async def change_port(device: str, wanted: int) -> None:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
            if wanted != port:
                other.bind(("", wanted))
            await gateway.change_port(device, wanted)

    site.controller._tunnels.change_port = change_port  # type: ignore[method-assign]
    site.prefer(site.main)
    await site.probe(consent=True)
    await eventually(lambda: site.logged, "the failure is logged", 30)
    assert "is taken" in site.logged[0][1]["reason"]
    assert (await site.source(), (await gateway.state()).listen_port) == (site.backup, port)


@pytest.mark.quick
def test_merged_datagrams_are_relayed_one_by_one() -> None:
    parts = [b"\4\0\0\0abcd" + bytes([n]) * size for n, size in enumerate((100, 100, 24))]
    assert list(messages(b"".join(parts))) == parts
    assert (list(messages(parts[0])), list(messages(b""))) == (parts[:1], [])
