"""A gateway drops packets that nothing serves, instead of looping them through the tunnel."""

import json
import socket
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, replace
from functools import partial

import pytest

from dataplane.host.namespace import in_namespace
from dataplane.kernel import LinuxKernel
from dataplane.model import LAST_RULES, KernelState
from dataplane.probe.responder import ProbeNamespace
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.gateway import state as node_state
from orchestrator.gateway.state import NodeState
from tests.support.agents.fakes import make_tunnel_config
from tests.support.agents.node_world import node_pool
from tests.support.kernel.namespaces import converge, inside, ip, need, socket_in
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

POOLS = ("192.0.2.0/26", "2001:db8:2::/64")
POD = {4: "10.244.1.10", 6: "fd10:244:1::10"}
USED = {4: "192.0.2.10", 6: "2001:db8:2::10"}
UNUSED = {4: "192.0.2.20", 6: "2001:db8:2::20"}
SERVED_PORT, CLOSED_PORT = 7, 8
MANY = 20
"""Far more than one, but fewer than a looping packet with a TTL of 64 produces."""

SERVICES = f"""
table inet service {{
  chain in {{
    type nat hook prerouting priority dstnat;
    ip daddr {USED[4]} udp dport {SERVED_PORT} dnat ip to {POD[4]}
    ip6 daddr {USED[6]} udp dport {SERVED_PORT} dnat ip6 to {POD[6]}
  }}
  chain own {{
    type nat hook output priority -100;
    ip daddr {USED[4]} udp dport {SERVED_PORT} dnat ip to {POD[4]}
    ip6 daddr {USED[6]} udp dport {SERVED_PORT} dnat ip6 to {POD[6]}
  }}
  chain count {{
    type filter hook prerouting priority raw;
    iifname "bgplb-e0" ip daddr {POOLS[0]} counter
    iifname "bgplb-e0" ip6 daddr {POOLS[1]} counter
  }}
}}
"""


@dataclass
class LoopTopology:
    """A client behind an edge, and a gateway whose default route leads back to that edge."""

    client: str
    gateway: str
    kernel: LinuxKernel
    wanted: KernelState
    counted: int = 0

    async def make(self, wanted: KernelState | None = None) -> None:
        await converge(self.kernel, wanted or self.wanted, [254, 10077, 10141])

    def tunnel_packets(self) -> int:
        """The number of packets for the pool since the last call."""
        listing = json.loads(inside(self.gateway, "nft", "-j", "list", "chain", "inet", "service", "count").stdout)
        rules = [item["rule"]["expr"] for item in listing["nftables"] if "rule" in item]
        before, self.counted = (
            self.counted,
            sum(p["counter"]["packets"] for rule in rules for p in rule if "counter" in p),
        )
        return self.counted - before

    def ask(self, address: str, port: int, where: str) -> bool:
        """Send one packet, and return whether the pod received it."""
        version = 6 if ":" in address else 4
        family = socket.AF_INET6 if version == 6 else socket.AF_INET
        with in_namespace(self.gateway):
            pod = socket.socket(family, socket.SOCK_DGRAM)
            pod.bind((POD[version], port))
        asking = socket_in(where, family, socket.SOCK_DGRAM)
        with pod, asking:
            pod.settimeout(0.5)
            asking.sendto(b"?", (address, port))
            try:
                return bool(pod.recv(64))
            except TimeoutError:
                return False


WIRES = (
    ("client", "eth0", "edge", "c0", 2),
    ("edge", "g0", "gateway", "bgplb-e0", 0),
    ("edge", "u0", "gateway", "u0", 1),
)
"""Between namespaces; the first end of wire N has 10.77.N.0 and fd77:N::2, the second 10.77.N.1 and fd77:N::3."""


def wired(names: dict[str, str]) -> None:
    """Connect these namespaces as routers, with links and routes."""
    for namespace in names.values():
        settings = ("net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1", "net.ipv4.conf.all.rp_filter=0")
        inside(namespace, "sysctl", "-qw", *settings, "net.ipv6.conf.default.accept_dad=0")
    for one, here, other, there, number in WIRES:
        ip("-n", names[one], "link", "add", here, "type", "veth", "peer", "name", there, "netns", names[other])
        for namespace, device, end in ((names[one], here, 0), (names[other], there, 1)):
            ip("-n", namespace, "addr", "add", f"10.77.{number}.{end}/31", "dev", device)
            ip("-n", namespace, "addr", "add", f"fd77:{number}::{end + 2}/64", "dev", device, "nodad")
            ip("-n", namespace, "link", "set", device, "up")
    for place, prefix, via in (
        ("client", "default", ("10.77.2.1", "fd77:2::3")),
        ("edge", POOLS, ("10.77.0.1", "fd77:0::3")),
        ("gateway", "default", ("10.77.1.0", "fd77:1::2")),
    ):
        for number in (0, 1):
            to = prefix if isinstance(prefix, str) else prefix[number]
            ip("-n", names[place], "route", "add", to, "via", via[number])


@pytest.fixture
async def topology(make_namespace: Callable[[], str]) -> AsyncIterator[LoopTopology]:
    need("nft", "ip")
    names = {name: make_namespace() for name in ("client", "edge", "gateway")}
    wired(names)
    gateway = names["gateway"]
    for address in POD.values():
        ip("-n", gateway, "addr", "add", address, "dev", "lo")
    assert inside(gateway, "nft", SERVICES).returncode == 0
    config = NodeAgentConfig.model_validate(
        {"name": "gw-a", "etcd": {"endpoints": ["http://127.0.0.1:1"]}, "lan": {"address": "10.10.0.11"}}
    )
    state = NodeState(make_tunnel_config("node", "gw-a", POOLS), {"web": node_pool(True, 1, POOLS)})
    wanted = node_state.kernel_state(config, state, ProbeNamespace(host_device="lo"), False)
    kernel = LinuxKernel.of(gateway)
    made = LoopTopology(names["client"], gateway, kernel, replace(wanted, links=frozenset(), addresses=frozenset()))
    for address in USED.values():  # neighbour resolution comes first
        await eventually(partial(made.ask, address, SERVED_PORT, made.client), f"the service at {address}", 30)
    made.tunnel_packets()
    yield made
    await kernel.close()


@pytest.mark.parametrize("version", [4, 6])
async def test_unserved_packet_does_not_loop_through_the_tunnel(topology: LoopTopology, version: int) -> None:
    without = frozenset(rule for rule in topology.wanted.rules if rule.priority not in LAST_RULES)
    await topology.make(replace(topology.wanted, rules=without))
    topology.ask(UNUSED[version], SERVED_PORT, topology.client)
    assert topology.tunnel_packets() > MANY, "without these rules it goes round and round"
    await topology.make()
    for address, port in ((UNUSED[version], SERVED_PORT), (USED[version], CLOSED_PORT)):
        assert not topology.ask(address, port, topology.client)
        assert topology.tunnel_packets() == 1
    assert topology.ask(USED[version], SERVED_PORT, topology.client)


@pytest.mark.parametrize("version", [4, 6])
async def test_gateways_local_processes_can_reach_a_service_at_its_pool_address(
    topology: LoopTopology, version: int
) -> None:
    """Local packets are routed before NAT, so a route in the main table would reject them too early."""
    await topology.make()
    assert topology.ask(USED[version], SERVED_PORT, topology.gateway)


async def test_routed_service_without_nat_is_reachable(topology: LoopTopology) -> None:
    """Any route but a default route counts, even one that is wider than the pool's prefix."""
    await topology.make()
    ip("-n", topology.gateway, "link", "add", "lan0", "type", "veth", "peer", "name", "lan1")
    ip("-n", topology.gateway, "link", "set", "lan0", "up")
    ip("-n", topology.gateway, "link", "set", "lan1", "up")
    ip("-n", topology.gateway, "route", "add", "192.0.2.0/24", "dev", "lan0")
    found = inside(topology.gateway, "ip", "route", "get", UNUSED[4], "from", "198.51.100.10", "iif", "bgplb-e0")
    assert "dev lan0" in found.stdout
