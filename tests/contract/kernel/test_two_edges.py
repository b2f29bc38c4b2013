"""A gateway with two edges on a real kernel: each reply leaves through the edge that sent the request."""

import socket
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from dataplane.host.namespace import in_namespace
from dataplane.kernel import LinuxKernel
from dataplane.model import KernelState
from dataplane.probe.responder import ProbeNamespace
from fsm.numbers import RulePriority
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.gateway import marks
from orchestrator.gateway import state as node_state
from orchestrator.gateway.state import NodeState
from tests.support.agents.fakes import EDGES, make_tunnel_config
from tests.support.agents.node_world import node_pool
from tests.support.kernel.namespaces import converge, inside, ip, need, wire

POOL, SERVICE, CLIENT, PORT = "192.0.2.0/26", "192.0.2.10", "198.51.100.10", 7
TABLES = [254, 10077, 10078, 10141]


@dataclass
class Gateway:
    """A gateway namespace with a veth pair for each edge's tunnel. The client is behind both edges."""

    namespace: str
    edges: list[str]
    kernel: LinuxKernel
    config: NodeAgentConfig

    def desired(self, silent: tuple[str, ...] = ()) -> KernelState:
        """The agent's desired kernel state without the tunnels, which are veth pairs here."""
        tunnel_config = make_tunnel_config("node", "gw-a", (POOL,), edges=EDGES)
        state = NodeState(tunnel_config, {"web": node_pool(True, 1, (POOL,))})
        whole = node_state.kernel_state(self.config, state, ProbeNamespace(host_device="lo"), False, silent)
        rules = node_state.nft_table(self.config, node_state.NodeState(tunnel_config), ProbeNamespace(), ())
        return replace(whole, links=frozenset(), addresses=frozenset(), nft=rules)

    async def make(self, wanted: KernelState) -> None:
        await converge(self.kernel, wanted, TABLES)

    @contextmanager
    def service_and_clients(self) -> Iterator[tuple[socket.socket, list[socket.socket]]]:
        """The service on the gateway, and the client as it looks through each edge: the same address and port."""
        with in_namespace(self.namespace):
            service = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
            service.bind((SERVICE, PORT))
        clients = []
        for edge in self.edges:
            with in_namespace(edge):
                client = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
                client.bind((CLIENT, 4000))
                clients.append(client)
        for each in (service, *clients):
            each.settimeout(0.3)
        try:
            yield service, clients
        finally:
            for each in (service, *clients):
                each.close()


def reply_edges(service: socket.socket, clients: list[socket.socket], asking: int) -> list[int]:
    """The edges that receive the reply to a request sent through edge number `asking`."""
    clients[asking].sendto(b"?", (SERVICE, PORT))
    data, client = service.recvfrom(64)
    service.sendto(data, client)
    found = []
    for number, each in enumerate(clients):
        try:
            each.recv(64)
            found.append(number)
        except TimeoutError:
            pass
    return found


@pytest.fixture
async def gateway(make_namespace: Callable[[], str], tmp_path: Path) -> AsyncIterator[Gateway]:
    need("nft", "ip")
    namespace, edges = make_namespace(), [make_namespace(), make_namespace()]
    for number, edge in enumerate(edges):
        device = f"bgplb-e{number}"
        ip("-n", namespace, "link", "add", device, "type", "veth", "peer", "name", "g0", "netns", edge)
        ip("-n", namespace, "addr", "add", f"10.77.0.{2 * number + 1}/31", "dev", device)
        ip("-n", edge, "addr", "add", f"10.77.0.{2 * number}/31", "dev", "g0")
        ip("-n", edge, "addr", "add", f"{CLIENT}/32", "dev", "lo")
        for where, name in ((namespace, device), (edge, "g0")):
            ip("-n", where, "link", "set", name, "up")
            inside(where, "sysctl", "-qw", "net.ipv4.conf.all.rp_filter=0", f"net.ipv4.conf.{name}.rp_filter=0")
        ip("-n", edge, "route", "add", POOL, "via", f"10.77.0.{2 * number + 1}")
    ip("-n", namespace, "addr", "add", f"{SERVICE}/32", "dev", "lo")
    # Without a default route, the tunnels' loose reverse path filter would drop every request.
    ip("-n", namespace, "link", "add", "under0", "type", "bridge")
    ip("-n", namespace, "link", "set", "under0", "up")
    ip("-n", namespace, "route", "add", "default", "dev", "under0")
    config = NodeAgentConfig.model_validate(
        {"name": "gw-a", "etcd": {"endpoints": ["http://127.0.0.1:1"]}, "lan": {"address": "10.10.0.11"}}
    )
    kernel = LinuxKernel.of(namespace)
    try:
        yield Gateway(namespace, edges, kernel, config)
    finally:
        await kernel.close()


async def test_reply_leaves_by_the_requests_edge_even_after_an_edge_change(
    gateway: Gateway,
) -> None:
    await gateway.make(gateway.desired())
    with gateway.service_and_clients() as (service, clients):
        assert [reply_edges(service, clients, asking) for asking in (0, 1, 1, 0)] == [[0], [1], [1], [0]]


async def test_source_rule_before_mark_rule_sends_all_replies_to_the_first_edge(gateway: Gateway) -> None:
    """Why the rule by mark comes first."""
    wanted = gateway.desired()
    turned = {RulePriority.BY_MARK: RulePriority.SOURCE_INDEX[-1]}
    lookups = {rule for rule in wanted.rules if rule.table}
    rules = wanted.rules - lookups | {replace(x, priority=turned.get(x.priority, x.priority)) for x in lookups}
    await gateway.make(replace(wanted, rules=rules))
    with gateway.service_and_clients() as (service, clients):
        assert reply_edges(service, clients, 1) == [0]


async def test_unmarked_traffic_leaves_by_the_first_live_edge(gateway: Gateway) -> None:
    for silent, edge in ((), 0), (("edge-1",), 1), (("edge-1", "edge-2"), 0):
        await gateway.make(gateway.desired(silent))
        route = inside(gateway.namespace, "ip", "route", "get", CLIENT, "from", SERVICE).stdout
        assert f"dev bgplb-e{edge}" in route, (silent, route)


CNI_MARKS = {
    "Calico's eBPF, seen": 0x0100_0000,
    "Calico's eBPF, bypass": 0x0300_0000,
    "Calico's iptables, an endpoint": 0x0201_0000,
    "Cilium, identity 300": 300 << 16 | 0xF00,
    "Cilium, identity 600 of cluster 15 from a proxy": 600 << 16 | 0xA00 | 15,
    "kube-proxy, masquerade": 0x4000,
}


async def test_cni_marks_do_not_route_into_a_tunnel_but_replies_do(gateway: Gateway) -> None:
    def captured() -> set[str]:
        lookup = "-n", gateway.namespace, "route", "get", "10.244.1.5", "mark"
        return {name for name, mark in CNI_MARKS.items() if "bgplb-e" in ip(*lookup, hex(mark))}

    await gateway.make(gateway.desired())
    assert captured() == CNI_MARKS.keys() - {"Calico's eBPF, bypass", "kube-proxy, masquerade"}
    wire(gateway.namespace, "cilium_host", "cilium_net")
    links = (await gateway.kernel.netlink.read(())).links
    assert marks.plugin_forcing_change(gateway.config, make_tunnel_config("node", "gw-a", edges=EDGES), links)
    gateway.config = marks.with_mask(gateway.config, marks.CNI_SAFE_MARKS.mask)
    await gateway.make(gateway.desired())
    assert captured() == set()
    with gateway.service_and_clients() as (service, clients):
        assert reply_edges(service, clients, 1) == [1]
