"""A saved rule set that is loaded again admits no new connection once the lists have changed."""

from ipaddress import ip_network
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dataplane.netlink.netlink import Netlink
from dataplane.nft.forwarding import mapping_rules
from dataplane.nft.rules import joined
from dataplane.nft.tunnel_match import tunnel_match
from fsm.numbers import DeviceGroup
from fsm.records.forwarding import PortMapping
from orchestrator.agent.problems import Problems
from orchestrator.edge.address_lists import ListGeneration
from tests.contract.kernel.listed_edge import at, edge
from tests.contract.kernel.router import tcp, udp

__all__ = ["at", "edge"]
pytestmark = pytest.mark.root


class Agent:
    """Runs the controller as a reconcile pass does. `in_kernel` is the last rule set that it could load."""

    def __init__(self, edge, at, netlink):
        self.edge, self.at, self.mappings, self.in_kernel, self.reconcile_soon = edge, at, [], None, False
        self.problems, self.kernel = Problems(Mock()), SimpleNamespace(nft=self, netlink=netlink)
        self.restart()

    def restart(self):
        self.controller = ListGeneration(self, "t", lambda: self.mappings, lambda: {"t0": self.group()})

    def group(self):
        return int(self.edge.run("ip", "-N", "link", "show", "t0").split(" group ")[1].split()[0])

    def desired_state(self):
        nft = joined(mapping_rules(self.mappings, "t"), self.controller.desired_state().kernel.nft)
        return SimpleNamespace(kernel=SimpleNamespace(nft=nft))

    async def read(self):
        return self.in_kernel

    async def expose(self, *, loads=True, **lists):
        """Returns who was served after each step."""
        self.mappings = [PortMapping("", protocol, 22, 22, self.at.pool, **lists) for protocol in ("tcp", "udp")]
        self.reconcile_soon, steps = True, []
        while self.reconcile_soon:
            self.reconcile_soon = False
            await self.controller.prepare()
            if loads:
                self.in_kernel = self.desired_state().kernel.nft
                self.edge.load(self.in_kernel)
            steps.append(self.served())
            await self.controller.after_apply()
            steps.append(self.served())
        assert not self.problems
        return steps

    def served(self):
        sent = ((name, protocol) for name in ("friend", "stranger") for protocol in (tcp, udp))
        return {x for x, protocol in sent if self.edge.send("wan", vars(self.at)[x], self.at.public, protocol(22))}

    def save(self):
        return "flush ruleset\n" + self.edge.run("nft", "list", "ruleset")

    def reload(self, saved):
        self.edge.run("nft", "-f", "-", text=saved)
        return self.served()


@pytest.fixture
async def agent(edge, at):
    edge.ip(f"link set t0 group {DeviceGroup.TUNNELS}")
    netlink = Netlink(edge.namespace)
    yield Agent(edge, at, netlink)
    await netlink.close()


def prefixes(*addresses):
    return tuple(str(ip_network(each)) for each in addresses)


async def test_only_a_copy_with_the_present_lists_serves(agent, at):
    await agent.expose()
    without_lists = agent.save()
    assert agent.reload(without_lists) == {"friend", "stranger"}
    assert await agent.expose(sources=prefixes(at.friend)) == [{"friend"}] * 4, "no step refuses a listed client"
    narrow = agent.save()
    await agent.expose(sources=prefixes(at.friend, at.stranger))
    wide = agent.save()
    await agent.expose(sources=prefixes(at.friend))
    assert [agent.reload(each) for each in (without_lists, wide, narrow)] == [set(), set(), {"friend"}]
    await agent.expose(deny=prefixes(at.stranger))
    assert agent.reload(without_lists) == set()
    await agent.expose()
    assert (agent.served(), agent.group()) == ({"friend", "stranger"}, DeviceGroup.TUNNELS)


async def test_a_restart_and_a_new_tunnel_refuse_no_client(agent, edge, at):
    await agent.expose(sources=prefixes(at.friend))
    group, ruleset = agent.group(), agent.in_kernel
    agent.restart()
    await agent.expose(sources=prefixes(at.friend))
    assert agent.in_kernel == ruleset
    edge.ip(f"link set t0 group {DeviceGroup.TUNNELS}")
    assert await agent.expose(sources=prefixes(at.friend)) == [{"friend"}] * 4
    assert agent.group() == group
    agent.restart()
    await agent.expose()
    assert agent.group() == DeviceGroup.TUNNELS


async def test_a_table_that_cannot_be_replaced_keeps_its_clients(agent, at):
    await agent.expose(sources=prefixes(at.friend))
    await agent.expose(loads=False, sources=prefixes(at.friend, at.second))
    assert agent.served() == {"friend"}


async def test_a_tunnel_with_a_generation_is_still_counted(agent, edge, at):
    await agent.expose(sources=prefixes(at.friend))
    edge.add_foreign_rule("filter hook forward priority 0", f"{tunnel_match('o', 't*', DeviceGroup.TUNNELS)} drop")
    assert agent.served() == agent.reload(agent.save()) == set()


async def test_other_pools_are_left_alone(agent, edge, at):
    await agent.expose()
    saved = agent.save()
    await agent.expose(sources=prefixes(at.friend))
    agent.reload(saved)
    assert edge.send("wan", at.stranger, at.other_pool, tcp(22))
    assert not edge.send("wan", at.stranger, at.pool, tcp(22))
