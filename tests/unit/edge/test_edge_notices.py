"""An edge tells the gateways at once where it routes a pool with a session address."""

from dataclasses import replace

import pytest

from dataplane.owner_notices import Channel
from orchestrator.edge.owner_notices import OwnerNotices
from tests.support.agents.edge_pools import ARMED, armed
from tests.support.agents.edge_world import die

POOL = replace(ARMED, notify=True)


def move(world):
    world.deliver(("web", replace(POOL, owner="gw-b", epoch=5, planned=True)))


@pytest.mark.parametrize("cause", [move, die])
async def test_the_new_owner_is_told_between_the_switch_and_its_read_back(world, monkeypatch, cause):
    events = []

    def send(channel, notices):
        routed = {route.device for route in world.kernel.state.routes if route.prefix in POOL.prefixes}
        events.extend(("told", channel.ends[0], routed) for notice in notices if notice.owner)

    monkeypatch.setattr(Channel, "send", send)
    async with armed(world, POOL) as agent:
        OwnerNotices(world.config, agent)._send()
        steering = agent.keeper.steering
        read_back = steering.read_back

        async def recorded(*arguments):
            events.append("read back")
            return await read_back(*arguments)

        monkeypatch.setattr(steering, "read_back", recorded)
        events.clear()
        cause(world)
        await world.idle()
        assert events[:2] == [("told", "bgplb-g1", {"bgplb-g1"}), "read back"]
