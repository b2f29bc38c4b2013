"""A fault that all gateways share is recognised by its code, however their agents' versions word it."""

from dataclasses import replace

import pytest

from fsm.records import NodeReport
from tests.support.leader.model import WEB
from tests.unit.leader.status import moves, settled_on_gw_a

RELEASED = "the fabric's router does not answer"
REWORDED = "no reply from the fabric router"


def impaired(gateway, text, feature):
    """A node agent's report with one impairment."""
    return NodeReport(f"i-{gateway}", True, lacking=(text,), lacking_features={text: feature})


@pytest.mark.parametrize(
    ("owner", "standby", "shared"),
    [
        ((RELEASED, "egress"), (REWORDED, "egress"), True),
        ((RELEASED, "egress"), (RELEASED, "conntrack-sync"), False),
    ],
    ids=["reworded", "same words for another feature"],
)
async def test_pool_owner_gets_a_grace_period_only_if_the_standby_had_the_same_feature_fault(owner, standby, shared):
    world, leader = await settled_on_gw_a(replace(WEB, locator="fc00:0:1::/48"))
    before = moves(world)
    world.lan["gw-a"], world.lan["gw-b"] = impaired("gw-a", *owner), impaired("gw-b", *standby)
    await world.round(leader, ticks=8)
    world.lan["gw-b"] = NodeReport("i-gw-b", True)
    await world.round(leader, ticks=6)
    assert moves(world) == (before if shared else [*before, "gw-a -> gw-b"])
    await world.round(leader, ticks=40)
    assert moves(world) == [*before, "gw-a -> gw-b"], "the grace period ends"


async def test_agent_message_worded_like_an_mtu_fault_gives_the_owner_no_grace_period():
    world, leader = await settled_on_gw_a(WEB)
    before = moves(world)
    world.gateways["gw-a"].passes_large_packets = False
    world.lan["gw-b"] = impaired("gw-b", "large packets are lost", "")
    await world.round(leader, ticks=8)
    assert moves(world) == before
    world.lan["gw-b"] = NodeReport("i-gw-b", True)
    await world.round(leader, ticks=6)
    assert moves(world) == [*before, "gw-a -> gw-b"]


async def test_a_fault_that_the_standby_reports_a_moment_later_moves_nothing():
    world, leader = await settled_on_gw_a(replace(WEB, locator="fc00:0:1::/48"))
    before = moves(world)
    for gateway in ("gw-a", "gw-b"):
        world.lan[gateway] = impaired(gateway, "the fabric is lost", "egress")
        await world.round(leader, ticks=1)
    await world.round(leader, ticks=40)
    assert moves(world) == before


async def test_the_leaders_stall_does_not_count_towards_a_hold_down():
    world, leader = await settled_on_gw_a(WEB)
    before = moves(world)
    world.gateways["gw-a"].bird = False
    await world.round(leader, ticks=2)
    world.clock.seconds += 1.9
    await world.round(leader, ticks=14)
    assert moves(world) == before
    await world.round(leader, ticks=12)
    assert moves(world) == [*before, "gw-a -> gw-b"]
