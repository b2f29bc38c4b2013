"""An edge's shards and its leak guard share the packet mark, under any mask, and across an upgrade and a rollback."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from dataplane.kernel import LinuxKernel
from dataplane.model import KernelState
from dataplane.netlink.lookup import RouteLookup
from dataplane.nft.rules import joined
from dataplane.nft.spread import spread_rules
from fsm.fence import spread_pools
from orchestrator.config.sections import Marks
from orchestrator.edge.leak_guard import leak_guard
from orchestrator.edge.port_mappings import PortMappings
from orchestrator.edge.spread import spread_state
from orchestrator.edge.state import steering_route
from orchestrator.monitor.path.layout import edge_layout
from tests.contract.kernel.forward_path import POOLS
from tests.contract.kernel.spreading_edge import CLIENTS, CONFIG, TUNNELS, site
from tests.support.kernel.namespaces import converge

__all__ = ["site"]
pytestmark = [pytest.mark.root, pytest.mark.slow]
DEVICES = [f"bgplb-{tunnel.name}" for tunnel in TUNNELS]


class Edge:
    """The agent's controller of the leak guard on the site's edge. Its table and its rules are applied separately."""

    def __init__(self, site, mask):
        self.config = CONFIG.model_copy(update={"marks": Marks(mask=mask)})
        self.kernel = LinuxKernel.of(site.hosts["edge"])
        self.shards = spread_state(self.config, spread_pools(site.state.fence), TUNNELS)
        runtime = SimpleNamespace(clock=None, kernel=self.kernel, reconciler=self)
        tunnels = SimpleNamespace(links={device: SimpleNamespace(device=device) for device in DEVICES})
        self.agent = PortMappings(self.config, SimpleNamespace(runtime=runtime, state=site.state, tunnels=tunnels))
        self.agent._lookup = RouteLookup(site.hosts["edge"])
        self.agent._host = replace(self.agent._host, tunnel_addresses={"fd77::"})
        self.agent._can_guard_ipv4 = lambda: True

    async def ensure_rules(self):
        await self.kernel.nft.ensure(joined(self.agent.desired_state().kernel.nft, self.shards.nft))

    async def converge(self, guard, shards):
        routes = guard.routes | {steering_route(CONFIG, pool, x, 1400, x.slot) for pool in POOLS for x in TUNNELS}
        state = KernelState(routes=routes, rules=guard.rules | shards.rules, nft=joined(guard.nft, shards.nft))
        await converge(self.kernel, state, {route.table for route in routes})


@pytest.fixture(params=[0x70, 0xF0, 0x1E, 0x1F, 0xFF, 0xFF00_0000], ids=hex)
async def edge(site, request):
    made = Edge(site, request.param)
    yield made
    await made.agent.close()
    await made.kernel.close()


async def test_clients_are_divided_alike_under_every_mask_and_served_throughout_an_upgrade(site, edge):
    expected = site.ask()
    mask, old_guard = edge.config.marks.mask, leak_guard(POOLS, DEVICES, CONFIG.tables.first)
    old_shards = KernelState(
        rules=frozenset(replace(rule, fwmask=mask) for rule in edge.shards.rules),
        nft=spread_rules(spread_pools(site.state.fence), mask, DEVICES),
    )
    await edge.converge(old_guard, old_shards)
    assert (site.ask() == expected) == (not mask & 0x10), "in 0.5.0, the guard changed the shard"

    guard = edge.agent._leak_guard(())
    await edge.agent._install(KernelState(), guard)
    assert len(site.ask()) == len(CLIENTS), "with the new table, before the reconciler has added any rule"
    await edge.converge(guard, edge.shards)
    site.filter("forward priority filter", "fib saddr . mark . iif oif missing drop")
    assert site.ask() == expected
    site.run("nft delete table inet fw")

    layout = edge_layout(edge.config, site.state)
    marks = {"shards": layout.shards, "guard_mark": layout.guard_mark}
    assert not await site.faults(**marks)
    foreign = f"priority 50 fwmark {layout.guard_mark}/{layout.guard_mark} lookup main"
    site.run(f"ip rule add {foreign}")
    assert site.ask() != expected and [fault.kind for fault in await site.faults(**marks)] == ["misrouted"]
    site.run(f"ip rule del {foreign}")

    await edge.kernel.nft.ensure(joined(old_guard.nft, old_shards.nft))
    assert len(site.ask()) == len(CLIENTS), "after a rollback, with the old table and the new rules"
    site.run("nft flush ruleset")
    site.clients = {address: site.clients[address] for address in (CLIENTS[0], CLIENTS[-1])}
    assert not site.ask(), "the guard still holds replies back"
