"""A gateway follows the address that DHCP gives it, and keeps pools off its LAN."""

from dataclasses import replace

import pytest

from dataplane.model import Address, KernelState, Link
from orchestrator.config.node_agent import Lan
from orchestrator.gateway.lan_tracker import LanAddress, find_lan_address
from tests.support.agents.node_world import NodeWorld, gateway, node_pool
from tests.support.waiting import eventually

CONFIGURED = "192.168.1.11"


@pytest.mark.parametrize(
    ("present", "last_device", "expected"),
    [
        (["eth0 192.168.1.5/24", "eth0 192.168.1.11/24"], "", CONFIGURED),
        (["eth0 192.168.1.31/24", "docker0 172.17.0.1/16"], "", "192.168.1.31"),
        (["eth0 192.168.0.31/24", "docker0 172.17.0.1/16"], "eth0", "192.168.0.31"),
        (["eth0 192.168.0.31/24", "wlan0 192.168.1.40/24"], "eth0", "192.168.1.40"),
        (["uplink0 10.0.1.11/24"], "eth0", None),
        (["eth0 192.168.1.200/32", "eth0 169.254.9.9/16", "eth0 fd10::11/64"], "eth0", None),
        (["bgplb-e0 192.168.1.10/31"], "", None),
    ],
)
def test_new_lan_address_is_found_in_the_same_subnet_or_on_the_same_interface(present, last_device, expected):
    tunnel = Link("bgplb-e0", "wireguard", 1280, "bgplb:edge-1")
    host = KernelState(frozenset({tunnel}), frozenset(Address(*each.split()) for each in present))
    found = find_lan_address(Lan(address=CONFIGURED), host, LanAddress(CONFIGURED, last_device))
    assert (found and found.address) == expected


def renumber(world, *cidrs):
    state = world.kernel.state
    kept = {each for each in state.addresses if each.device != "lan0"}
    world.kernel.kernel.state = replace(state, addresses=frozenset(kept | {Address("lan0", each) for each in cidrs}))


async def test_gateway_follows_a_new_lan_subnet_also_after_a_reboot(tmp_path):
    world = NodeWorld(tmp_path)
    async with gateway(world) as agent:
        renumber(world)
        agent.runtime.wake.set()
        await eventually(lambda: "lan-address" in world.failed(), "the agent's reaction")
        assert not agent.lan.has_address()
        renumber(world, "10.20.0.31/24")
        agent.runtime.wake.set()
        await eventually(lambda: not world.failed(), "the agent's reaction")
        assert agent.lan.address == world.lan_probe.source == "10.20.0.31"
    renumber(world, "10.30.0.7/24")
    async with world.running() as agent:
        await eventually(lambda: agent.lan.address == "10.30.0.7", "the agent's reaction")


@pytest.mark.parametrize(("prefix", "host"), [("10.10.0.8/29", "10.10.0.11"), ("10.10.0.1/32", "10.10.0.1")])
async def test_gateway_refuses_a_pool_containing_its_own_or_its_routers_address(tmp_path, prefix, host):
    world = NodeWorld(tmp_path, lan={"address": "10.10.0.11", "targets": ["10.10.0.1"]})

    def sources():
        return {rule.source for rule in world.kernel.state.rules}

    async with gateway(world) as agent:
        world.deliver(("lan", node_pool(True, 2, (prefix,))), ("other", node_pool(True, 3, ("10.10.0.64/26",))))
        await eventually(lambda: "10.10.0.64/26" in sources(), "the harmless pool")
        assert sources() == {None, "192.0.2.0/26", "10.10.0.64/26"}
        assert [problem for problem in agent.runtime.problems.messages() if f"contains {host}," in problem]
