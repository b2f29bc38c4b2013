"""An edge that spreads its clients over several tunnels."""

from contextlib import ExitStack
from dataclasses import replace
from itertools import count
from select import select
from socket import AF_INET, AF_INET6, SOCK_DGRAM
from types import SimpleNamespace

import pytest

from dataplane.kernel import LinuxKernel
from fsm.fence import FenceState, spread_pools
from fsm.records import EdgePool, Tunnel, TunnelConfig
from fsm.shards import shard_name
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.edge.spread import spread_state
from orchestrator.edge.state import EdgeState, steering_route
from orchestrator.monitor.path.inspector import Inspector
from orchestrator.monitor.path.layout import edge_layout
from tests.contract.kernel.forward_path import POOLS, SERVICES, SYSCTLS
from tests.support.fsm.fencing import accept
from tests.support.kernel.namespaces import converge, need, shell, socket_in
from tests.support.waiting import eventually

CONFIG = EdgeAgentConfig.model_construct(name="edge")
TUNNELS = tuple(
    Tunnel(f"g{n}", n, "", "", 51820 + n, *(f"10.77.{n}.{x}" for x in range(3)), 64512, 64513) for n in range(3)
)
GATEWAYS = {tunnel.name for tunnel in TUNNELS}
CLIENTS = [f"{network}{n}" for network in ("198.51.100.", "2001:db8:100::") for n in range(1, 13)]


class SpreadingEdge(ExitStack):
    """Clients, an edge and a gateway for each shard. Veth pairs without ARP stand in for the tunnels."""

    def __init__(self, make_namespace):
        super().__init__()
        self.hosts = {name: make_namespace() for name in ("edge", "client", *GATEWAYS)}
        self.run(SYSCTLS.format(1))
        self._attach("client", "eth0", CLIENTS)
        self.run("ip route add default dev eth0; ip route add ::/0 dev eth0")
        for name in GATEWAYS:
            self._attach(name, f"bgplb-{name}", SERVICES)
        self.servers = {self._bind(name, address): name for name in GATEWAYS for address in SERVICES}
        self.clients = {address: self._bind("client", address) for address in CLIENTS}
        fence = FenceState()
        for n, tunnel in enumerate(TUNNELS):
            fence = accept(fence, shard_name("web", n), EdgePool(POOLS, tunnel.name, n + 1, spread=3, shard=n), n + 1)
        self.state = EdgeState("", TunnelConfig(tunnels=TUNNELS), fence)
        self.inspector = Inspector(SimpleNamespace(now=count().__next__), edge=True, namespace=self.hosts["edge"])

    def run(self, script, host="edge"):
        shell(self.hosts[host], script)

    def _attach(self, host, device, addresses):
        up = "address 02:00:00:00:00:01 arp off up"
        self.run(f"ip link add {device} {up} type veth peer name eth0 netns {self.hosts[host]}")
        self.run(f"ip addr add 203.0.113.1 dev {device}")
        added = "; ".join(f"ip addr add {each} dev eth0 nodad" for each in addresses)
        self.run(f"ip link set eth0 {up}; {added}; ip route add default dev eth0; ip route add ::/0 dev eth0", host)

    def _bind(self, host, address):
        sock = self.enter_context(socket_in(self.hosts[host], AF_INET6 if ":" in address else AF_INET, SOCK_DGRAM))
        sock.bind((address, 9000))
        return sock

    def filter(self, hook, rule):
        self.run(f"nft 'table inet fw {{ chain c {{ type filter hook {hook}; {rule}; }}; }}'")

    def ask(self):
        """Return the gateway of each client that gets a reply. A veth pair delivers a packet within the call."""
        answers = {}
        for address, client in self.clients.items():
            client.sendto(b"?", (SERVICES[":" in address], 9000))
            for server in select(list(self.servers), [], [], 0.05)[0]:
                server.sendto(self.servers[server].encode(), server.recvfrom(9)[1])
            if select([client], [], [], 0.05)[0]:
                answers[address] = client.recv(9).decode()
        return answers

    async def faults(self, **fields):
        layout = replace(edge_layout(CONFIG, self.state), **fields)
        await self.inspector.inspect(layout)
        return await self.inspector.inspect(layout)


@pytest.fixture
async def site(make_namespace):
    need("nft")
    with SpreadingEdge(make_namespace) as made:
        tunnels = [replace(tunnel, edge_ipv6="fd77::") for tunnel in TUNNELS]
        desired, kernel = (
            spread_state(CONFIG, spread_pools(made.state.fence), tunnels),
            LinuxKernel.of(made.hosts["edge"]),
        )
        routes = {steering_route(CONFIG, prefix, each, 1400, each.slot) for prefix in POOLS for each in TUNNELS}
        try:
            await converge(kernel, replace(desired, routes=desired.routes | routes), {each.table for each in routes})
            await eventually(lambda: len(made.ask()) == len(CLIENTS), "all clients are served", 30)
            assert set(made.ask().values()) == GATEWAYS and not await made.faults()
            yield made
        finally:
            await kernel.close()
            await made.inspector.close()
