"""Client, edge, gateway and pod in four namespaces, with veth pairs for tunnels, and the path checks of both hosts."""

import select
import socket
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import ExitStack, asynccontextmanager
from itertools import count
from types import SimpleNamespace

import pytest

from dataplane.host.namespace import in_namespace
from dataplane.nft.rules import GatewayRules, MarkedTunnel
from dataplane.nft.table import Nft
from fsm.records import PathFault
from orchestrator.monitor.path.inspector import Inspector
from orchestrator.monitor.path.layout import Layout
from tests.support.kernel.namespaces import need, shell
from tests.support.waiting import eventually

POOLS = ("192.0.2.0/26", "2001:db8:2::/64")
SERVICES = ("192.0.2.10", "2001:db8:2::10")
MARK, MASK = 0x0100_0000, 0xFF00_0000
CABLES = (
    ("client", "eth0", "edge", "eth0", "203.0.113.", "2001:db8:113::"),
    ("edge", "bgplb-g0", "gateway", "bgplb-e0", "10.77.0.", "fd77::"),
    ("gateway", "lan0", "pod", "eth0", "10.10.0.", "fd10::"),
    ("gateway", "bgplb-p0", "probe", "p0", "169.254.77.", "fd62:6770:6c62::"),
)
SETUP = {
    "client": """ip addr add 198.51.100.2/32 dev lo; ip addr add 2001:db8:100::2/128 dev lo nodad
        ip route add default via 203.0.113.2 src 198.51.100.2
        ip route add ::/0 via 2001:db8:113::2 src 2001:db8:100::2""",
    "edge": f"""ip route add default via 203.0.113.1; ip route add ::/0 via 2001:db8:113::1
        ip route add {POOLS[0]} via 10.77.0.2; ip route add {POOLS[1]} via fd77::2""",
    "gateway": f"""ip route add default via 10.77.0.1 table 10077; ip route add ::/0 via fd77::1 table 10077
        ip route add unreachable {POOLS[0]}; ip route add unreachable {POOLS[1]}
        for v in 4 6; do ip -$v rule add priority 10077 fwmark {MARK}/{MASK} lookup 10077 protocol 77; done
        nft 'table inet service {{ chain c {{ type nat hook prerouting priority dstnat;
            ip daddr {SERVICES[0]} tcp dport 443 dnat ip to 10.10.0.2
            ip6 daddr {SERVICES[1]} tcp dport 443 dnat ip6 to fd10::2; }}; }}'""",
    "pod": "ip route add default via 10.10.0.1; ip route add ::/0 via fd10::1",
    "probe": "ip route add default via 169.254.77.1; ip route add ::/0 via fd62:6770:6c62::1",
}
SYSCTLS = (
    "sysctl -q net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.default.rp_filter=0 net.ipv6.conf.default.accept_dad=0"
    " net.ipv4.ip_forward={0} net.ipv6.conf.all.forwarding={0}"
)


class ForwardPath:
    """The hosts by role. A test runs the rounds of the checks itself, so no result depends on timing."""

    def __init__(self, make_namespace: Callable[[], str], stack: ExitStack) -> None:
        self.hosts, self._stack = {name: make_namespace() for name in SETUP}, stack
        self.layouts = {
            "edge": Layout("bgplb-", {"bgplb-g0": 0}, dict.fromkeys(POOLS, "bgplb-g0")),
            "gateway": Layout("bgplb-", {"bgplb-e0": MARK}, dict.fromkeys(POOLS, ""), mask=MASK),
        }
        clock = SimpleNamespace(now=count().__next__)
        self.inspectors = {h: Inspector(clock, edge=h == "edge", namespace=self.hosts[h]) for h in self.layouts}

    def run(self, host: str, script: str) -> str:
        return shell(self.hosts[host], script)

    def filter(self, host: str, rules: str, hook: str = "forward") -> None:
        self.run(host, f"nft 'table inet fw {{ chain {hook} {{ type filter hook {hook} priority 0; {rules}; }}; }}'")

    def listen(self, host: str, port: int) -> None:
        with in_namespace(self.hosts[host]):
            server = socket.create_server(("::", port), family=socket.AF_INET6, dualstack_ipv6=True, backlog=1024)
        self._stack.enter_context(server)

    def connect(
        self, addresses: Iterable[str] = SERVICES, ports: Iterable[int] = (443,), ttl: int = 64, host: str = "client"
    ) -> int:
        """The number of connections that succeed. Over veth pairs a handshake completes within the call."""
        with ExitStack() as stack, in_namespace(self.hosts[host]):
            sockets = []
            for address, port in ((address, port) for address in addresses for port in ports):
                sock = stack.enter_context(socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET))
                sock.setsockopt(socket.IPPROTO_IP, socket.IP_TTL, ttl)
                if ":" in address:
                    sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS, ttl)
                sock.setblocking(False)
                sock.connect_ex((address, port))
                sockets.append(sock)
            select.select([], [], [], 0.02)
            return sum(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) == b"\x01" for sock in sockets)

    async def served(self) -> None:
        await eventually(lambda: self.connect() == 2, "clients of both families are served", 30)

    async def faults(self, host: str, traffic: Callable[[], object] = int, rounds: int = 4) -> tuple[PathFault, ...]:
        """The faults after some rounds, with `traffic` before each."""
        for _ in range(rounds):
            traffic()
            found = await self.inspectors[host].inspect(self.layouts[host])
        return found


@asynccontextmanager
async def forward_path(make_namespace: Callable[[], str]) -> AsyncIterator[ForwardPath]:
    """A site that has served a client of each family and has no fault."""
    need("ip", "nft")
    with ExitStack() as stack:
        site = ForwardPath(make_namespace, stack)
        for host in site.hosts:
            site.run(host, SYSCTLS.format(int(host in site.layouts)))
        for one, near, other, far, ipv4, ipv6 in CABLES:
            site.run(one, f"ip link add {near} type veth peer name {far} netns {site.hosts[other]}")
            for host, device, n in ((one, near, 1), (other, far, 2)):
                addresses = f"ip addr add {ipv4}{n}/24 dev {device}; ip addr add {ipv6}{n}/64 dev {device} nodad"
                site.run(host, f"{addresses}; ip link set {device} up")
        for host, script in SETUP.items():
            site.run(host, script)
        await Nft(site.hosts["gateway"]).apply(GatewayRules((MarkedTunnel("bgplb-e0", MARK),), MASK, 1280).ruleset())
        site.listen("pod", 443)
        try:
            await site.served()
            for host in site.layouts:
                assert await site.faults(host, site.connect, 2) == ()
            assert await site.faults("edge", rounds=1) == ()
            yield site
        finally:
            for inspector in site.inspectors.values():
                await inspector.close()


@pytest.fixture
async def site(make_namespace):
    async with forward_path(make_namespace) as made:
        yield made
