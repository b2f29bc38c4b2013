"""Large replies that the Cilium stand-in redirects into a tunnel whose interface has the LAN's MTU."""

import asyncio
import os
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

import pytest
from bgplb_lab.guest import ebpf_proxy

from dataplane.errors import KernelRefused
from dataplane.fragmenter import TABLE, Fragmenter, TunnelLimit
from dataplane.host.namespace import in_namespace
from dataplane.nft import inventory
from fsm.records.cluster import Replacement
from orchestrator.gateway.replacement import ETHERNET_HEADER
from tests.contract.cni.node import CLIENT, DEVICE, NODE, POD, PORT, SERVICE, Node, node, programs
from tests.support.kernel.namespaces import inside, ip, socket_in
from tests.support.kernel.tunnel_path import MARK, MTU, wait_for_handshake

__all__ = ["node", "programs"]

pytestmark = [pytest.mark.slow, pytest.mark.root]

IP_MTU_DISCOVER, PMTUDISC_DO, UDP_SEGMENT = 10, 2, 103
WIREGUARD = 60


class ReplyPath:
    def __init__(self, node: Node) -> None:
        self.node = node
        self.path = node.path
        self.fragmenter = Fragmenter(self.path.responder, self.path.gateway)
        self.limit = TunnelLimit(self.path.gateway_device, "10.77.0.0", MARK, MTU)

    async def set_mtus(self, pod: int, tunnel: int) -> None:
        ip("-n", self.node.pod, "link", "set", "eth0", "mtu", str(pod))
        ip("-n", self.path.gateway, "link", "set", DEVICE, "mtu", str(pod))
        ip("-n", self.path.gateway, "link", "set", self.path.gateway_device, "mtu", str(tunnel))
        await replace(self.path.responder, receive_mtu=tunnel).ensure(self.path.gateway_kernel.netlink)
        self.node.start(Replacement.CILIUM, redirect=True)

    def narrow_uplink(self, tunnel_mtu: int = MTU) -> None:
        """Drop fragments, and carry no more than the tunnel needs. WireGuard pads to a multiple of 16 bytes."""
        size = tunnel_mtu + -tunnel_mtu % 16 + WIREGUARD
        ip("-n", self.path.gateway, "link", "set", "u0", "mtu", str(size))
        chain = "type filter hook ingress device u0 priority 0; ip frag-off & 0x3fff != 0 drop;"
        inside(self.path.edge, "nft", f"table netdev uplink {{ chain c {{ {chain} }}; }}").check_returncode()

    @contextmanager
    def sockets(self, version: int, kind: int = socket.SOCK_DGRAM) -> Iterator[tuple[socket.socket, socket.socket]]:
        family = socket.AF_INET6 if version == 6 else socket.AF_INET
        client = socket_in(self.path.edge, family, kind)
        server = socket_in(self.node.pod, family, kind)
        with client, server:
            for each, local in ((server, (POD[version], PORT)), (client, (CLIENT[version], 0))):
                each.settimeout(10)
                each.bind(local)
            yield client, server

    def echoed(self, size: int, version: int = 4, *, wait_s: float = 10, strict: bool = False) -> int:
        """Return how many of five datagrams come back before one is lost. A `strict` server forbids fragments."""
        count = 0
        with self.sockets(version) as (client, server), suppress(TimeoutError):
            if strict:
                server.setsockopt(socket.IPPROTO_IP, IP_MTU_DISCOVER, PMTUDISC_DO)
            client.settimeout(wait_s)
            client.connect((SERVICE[version], PORT))
            for _ in range(5):
                client.send(sent := os.urandom(size))
                server.sendto(*server.recvfrom(65535))
                count += client.recv(65535) == sent
        return count

    def kernel_state(self) -> list[str]:
        found = [ip("-4", "-n", self.path.responder.name, *x.split()) for x in ("rule", "route show table all")]
        found += inventory.tables(self.path.responder.name)
        return [*found, *inventory.tables(self.path.gateway), inside(self.path.gateway, "tc", "qdisc").stdout]


@pytest.fixture
async def site(node: Node) -> ReplyPath:
    site = ReplyPath(node)
    await node.install(admit=Replacement.CILIUM, masquerade=Replacement.CILIUM)
    await site.set_mtus(pod=1450, tunnel=1500)
    inside(node.path.responder.name, "sysctl", "net.ipv4.ip_forward=0").check_returncode()  # it inherits the machine's
    return site


@pytest.mark.parametrize("remote", [True, False], ids=["remote pod", "local pod"])
async def test_large_replies_arrive_and_ipv4_needs_no_more_than_the_tunnel_mtu(site: ReplyPath, remote: bool) -> None:
    site.node.start(Replacement.CILIUM, redirect=remote)
    for address in NODE.values():
        ip("-n", site.node.pod, "route", "add", "default", "via", address)
    await site.fragmenter.ensure(site.limit)
    assert [site.echoed(size, version) for version in (4, 6) for size in (1400, 4000)] == [5] * 4
    site.narrow_uplink()
    assert [site.echoed(size) for size in (MTU - 28, MTU - 27, 1400, 4000, 20_000)] == [5] * 5
    await site.fragmenter.ensure(None)
    assert [site.echoed(size, wait_s=0.1) for size in (1400, 4000)] == [0, 0]


@pytest.mark.parametrize("lan", [1500, 9000])
async def test_pods_may_have_the_full_mtu_of_the_lan(site: ReplyPath, lan: int) -> None:
    await site.set_mtus(pod=lan, tunnel=lan + ETHERNET_HEADER)
    await site.fragmenter.ensure(site.limit)
    site.narrow_uplink()
    assert [site.echoed(size) for size in (lan - 28, 20_000)] == [5, 5]
    await site.set_mtus(pod=lan, tunnel=lan)
    assert site.echoed(lan - 28, wait_s=0.1) == 0, "the headroom is needed"


async def test_a_server_that_probes_the_path_finds_its_true_size(site: ReplyPath) -> None:
    await site.fragmenter.ensure(site.limit)
    assert site.echoed(1400, strict=True) == 5
    site.narrow_uplink()
    assert site.echoed(1400, strict=True, wait_s=0.1) == 0
    assert site.echoed(MTU - 28, strict=True) == 5


async def test_batched_datagrams_take_the_detour_only_once(site: ReplyPath) -> None:
    await site.fragmenter.ensure(site.limit)
    site.narrow_uplink()
    with site.sockets(4) as (client, server):
        client.sendto(b"?", (SERVICE[4], PORT))
        _, peer = server.recvfrom(1)
        for size in (1000, 1400):
            server.setsockopt(socket.IPPROTO_UDP, UDP_SEGMENT, size)
            server.sendto(bytes(3 * size), peer)
            assert [len(client.recv(65535)) for _ in range(3)] == [size] * 3


async def test_tcp_and_the_probes_are_not_affected(site: ReplyPath) -> None:
    await site.fragmenter.ensure(site.limit)
    site.narrow_uplink()
    await site.path.gateway_kernel.nft.ensure(site.path.gateway_rules().ruleset())  # the filter lacks the probes
    data = os.urandom(200_000)
    for version, address in SERVICE.items():
        await wait_for_handshake(site.path, version)
        with in_namespace(site.path.gateway):
            pod = ebpf_proxy.end(POD[version], PORT, "TCP")
            backend = ebpf_proxy.backend(pod, NODE[version], socket.if_nametoindex(DEVICE))
            site.node.proxy.set_services({ebpf_proxy.end(address, PORT, "TCP"): backend})
            site.node.proxy.attach(ebpf_proxy.hooks_of("cilium", site.path.gateway_device, [DEVICE]), tcx=True)
        with site.sockets(version, socket.SOCK_STREAM) as (client, server), client.makefile("rb") as stream:
            server.listen()
            client.connect((address, PORT))
            with server.accept()[0] as accepted:
                accepted.settimeout(10)
                transfer = asyncio.to_thread(accepted.sendall, data), asyncio.to_thread(stream.read, len(data))
                assert (await asyncio.gather(*transfer))[1] == data
    assert "mtu" not in ip("-n", site.path.responder.name, "route", "get", site.limit.edge)


async def test_the_detour_follows_the_mtu_is_repaired_and_needs_no_firewall_rule(site: ReplyPath) -> None:
    gateway = site.path.gateway
    firewall = "table inet f { chain c { type filter hook forward priority 0; policy drop; }; }"
    inside(gateway, "nft", firewall).check_returncode()
    await site.fragmenter.ensure(replace(site.limit, mtu=1380))
    site.narrow_uplink()
    assert site.echoed(4000, wait_s=0.1) == 0
    for namespace, damage in (
        (gateway, "true"),
        (gateway, f"tc qdisc delete dev {site.limit.device} root"),
        (gateway, f"nft flush table {TABLE}"),
        (gateway, f"nft delete table {TABLE}"),
        (gateway, f"ip link delete {site.path.responder.host_device}"),
        (site.path.responder.name, "ip link set p0 down"),
    ):
        inside(namespace, *damage.split()).check_returncode()
        await site.path.responder.ensure(site.path.gateway_kernel.netlink)
        await site.fragmenter.ensure(site.limit)
        assert site.echoed(4000) == 5, damage
    before = inside(gateway, "nft", "--handle", "list ruleset").stdout
    await site.path.responder.ensure(site.path.gateway_kernel.netlink)
    assert site.echoed(4000) == 5
    await site.fragmenter.ensure(site.limit)
    assert inside(gateway, "nft", "--handle", "list ruleset").stdout == before


async def test_the_capabilities_of_a_gateway_pod_suffice(site: ReplyPath) -> None:
    script = (
        "import uvloop; from dataplane.fragmenter import *;"
        f"uvloop.run(Fragmenter({site.path.responder!r}).ensure({site.limit!r}))"
    )
    confined = ("setpriv", "--bounding-set=-all,+net_admin,+net_raw,+sys_admin", "--inh-caps=-all", "--no-new-privs")
    done = inside(site.path.gateway, *confined, sys.executable, "-c", script)
    assert done.returncode == 0, done.stderr
    site.narrow_uplink()
    assert site.echoed(1400) == 5


async def test_nothing_stays_after_a_restart_without_cilium_or_beside_a_foreign_qdisc(site: ReplyPath) -> None:
    gateway = site.path.gateway
    before = site.kernel_state()
    await site.fragmenter.ensure(replace(site.limit, device="lo"))
    await site.fragmenter.ensure(site.limit)
    assert site.kernel_state()[-1].count("htb") == 1, "only the current tunnel has the qdisc"
    await Fragmenter(site.path.responder, gateway).ensure(None)
    assert site.kernel_state() == before

    shaper = f"tc qdisc add dev {site.limit.device} root tbf rate 1gbit burst 1m limit 1m"
    inside(gateway, *shaper.split()).check_returncode()
    before = site.kernel_state()
    with pytest.raises(KernelRefused, match="another program's"):
        await site.fragmenter.ensure(site.limit)
    assert site.kernel_state() == before
    assert site.echoed(4000) == 5
