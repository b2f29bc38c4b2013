"""When a gateway fragments Cilium's replies, and which MTU its tunnel interfaces then have."""

from unittest.mock import AsyncMock

import pytest

from dataplane.errors import KernelRefused
from dataplane.fragmenter import TunnelLimit
from dataplane.model import Link
from orchestrator.gateway.replacement import RedirectedReplies
from tests.support.agents.node_world import NodeWorld, gateway
from tests.support.waiting import eventually


@pytest.mark.parametrize(
    ("plugin", "on_lan", "device_mtu"),
    [("cilium", True, 1514), ("cilium", False, 1500), ("cilium", None, 1500), ("calico", True, 1500), ("", True, 1500)],
)
async def test_only_cilium_gets_the_detour_and_headroom_never_reaches_the_pods(tmp_path, plugin, on_lan, device_mtu):
    world = NodeWorld(tmp_path)
    world.kernel.add(links=[Link("cilium_host", "veth", 1500)])
    fragmenter = AsyncMock()
    async with gateway(world) as agent:
        replies = RedirectedReplies(world.config, agent, fragmenter, lambda: plugin, {"lan0": on_lan}.get)
        agent.runtime.controllers += (replies,)
        await eventually(lambda: agent.runtime.wake.set() or fragmenter.ensure.await_count > 1, "two passes")
        assert [link.mtu for link in world.kernel.state.links if link.name == "bgplb-e0"] == [device_mtu]
        limit = TunnelLimit("bgplb-e0", agent.state.base.tunnels[0].edge_ipv4, 0x10, 1280)
        fragmenter.ensure.assert_awaited_with(limit if plugin == "cilium" else None)


async def test_a_kernel_that_refuses_the_detour_leaves_the_gateway_ready_and_is_asked_ever_less(tmp_path, monkeypatch):
    world = NodeWorld(tmp_path)
    world.kernel.add(links=[Link("cilium_host", "veth", 1500)])
    fragmenter = AsyncMock()
    fragmenter.ensure.side_effect = KernelRefused(0, "nft")
    async with gateway(world) as agent:
        replies = RedirectedReplies(world.config, agent, fragmenter, lambda: "cilium", lambda _: True)
        with monkeypatch.context() as patch:
            for now_s in range(30):
                patch.setattr(agent.runtime.clock, "now", lambda now_s=now_s: now_s)
                await replies.after_apply()
        assert fragmenter.ensure.await_count == 5
        assert agent.runtime.unready_reason() == ""
        assert [(each.kind, each.urgent) for each in replies.warnings] == [("reply-mtu", False)]
