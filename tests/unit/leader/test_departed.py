"""What remains in the store of gateways and edges that no manifest names any more."""

from dataclasses import replace
from typing import Any

from fsm.records import NodePoolReport, TunnelConfig
from tests.support.leader.model import KEYS, WEB, World, group, settled

RECONCILE: dict[str, Any] = {"ticks": 15, "step_s": 0.75}
"""Long enough for a full reconcile, without any heartbeat expiring."""


def durable_keys_of(world: World, name: str) -> list[str]:
    """The agent's keys that have no lease."""
    leased = (KEYS.agents_prefix, KEYS.heartbeats_prefix, KEYS.observed_prefix("node", name))
    keys = (key for key in world.keys_under() if not key.startswith(leased))
    return [key for key in keys if name in key.replace(".", "/").split("/")]


async def test_removed_gateway_leaves_no_key_after_it_confirms_and_stops() -> None:
    world = World(("gw-a", "gw-b", "gw-c"))
    _, leader = await settled(group("gw-a", "gw-b", "gw-c"), WEB, world=world)
    world.submit("gateway-drain", "gw-c", reason="it goes")
    await world.round(leader, ticks=4)
    assert len(durable_keys_of(world, "gw-c")) == 4  # identity, drain, tunnel configuration and pool
    leader.offer(group("gw-a", "gw-b"), WEB)
    await world.round(leader, **RECONCILE)
    assert world.gateways["gw-c"].tunnels == 0
    identity = KEYS.spec("Identity", "node.gw-c")
    assert durable_keys_of(world, "gw-c") == [identity], "it lives, and may be named again"
    world.power_cut("gw-c")
    world.expire("node", "gw-c")
    await world.round(leader, ticks=2)
    assert durable_keys_of(world, "gw-c") == []
    assert durable_keys_of(world, "gw-a") != [], "and nobody else's keys went"


async def test_gateway_removed_while_offline_drops_its_tunnels_on_return() -> None:
    world = World(("gw-a", "gw-b", "gw-c"))
    _, leader = await settled(group("gw-a", "gw-b", "gw-c"), WEB, world=world)
    assert world.gateways["gw-c"].tunnels == 1
    tunnels = world.gateways["gw-c"].tunnels
    world.power_cut("gw-c")
    world.expire("node", "gw-c")
    leader.offer(group("gw-a", "gw-b"), WEB)
    await world.round(leader, **RECONCILE)
    base = KEYS.desired("node", "gw-c", "group", "group")
    assert durable_keys_of(world, "gw-c") == [base]
    assert world.read(base, TunnelConfig) == TunnelConfig()
    world.power_on("gw-c")
    world.gateways["gw-c"].tunnels = tunnels  # from its disk
    await world.round(leader, **RECONCILE)
    assert world.gateways["gw-c"].tunnels == 0
    assert base not in world.keys_under()


async def test_dead_group_member_keeps_its_identity_keys() -> None:
    world, leader = await settled()
    world.submit("gateway-drain", "gw-b", reason="new disks")
    await world.round(leader, ticks=2)
    before = durable_keys_of(world, "gw-b")
    world.power_cut("gw-b")
    world.expire("node", "gw-b")
    await world.round(leader, **RECONCILE)
    assert durable_keys_of(world, "gw-b") == before


async def test_adding_gateways_or_changing_the_leader_moves_no_pool() -> None:
    """A pool stays where it is, whoever would be placed first now, and whoever decides."""
    world = World(("gw-a", "gw-b"))
    pools = [replace(WEB, name=f"pool-{n:02}", addresses=(f"192.0.2.{n}/32",)) for n in range(40)]
    _, leader = await settled(group("gw-a", "gw-b"), *pools, world=world)
    before = {pool.name: world.state(pool.name) for pool in pools}
    assert {owner for _, owner in before.values()} == {"gw-a", "gw-b"}
    for name in ("gw-c", "gw-d"):
        world.power_on(name)
    leader.offer(group("gw-a", "gw-b", "gw-c", "gw-d"), *pools)
    await world.round(leader, ticks=20)
    heir = world.heir(group("gw-d", "gw-c", "gw-b", "gw-a"), *pools)
    await world.round(heir, ticks=20)
    assert {pool.name: world.state(pool.name) for pool in pools} == before
    assert {world.machine(pool.name).standby for pool in pools} & {"gw-c", "gw-d"}, "they do stand by"


async def test_a_pool_is_deleted_while_its_gateway_is_dead() -> None:
    """A dead gateway's stale announcement must not block the deletion once the edge has removed the pool."""
    world, leader = await settled(group(), WEB)
    owner = world.machine().owner or ""
    for name in ("gw-a", "gw-b"):
        world.power_cut(name)
    assert world.read(KEYS.observed("node", owner, "pool", "web"), NodePoolReport).announcing
    leader.offer(group())
    await world.round(leader, ticks=6, step_s=0.5)
    assert world.edges["edge-1"].routes["web"] is None
    assert [key for key in world.leftovers() if "/observed/" not in key] == []


async def test_gateway_gets_one_tunnel_config_per_current_group() -> None:
    world = World(("gw-a", "gw-b", "gw-c"))
    _, leader = await settled(group("gw-a", "gw-b", "gw-c"), WEB, world=world)
    north, south = (KEYS.desired("node", "gw-c", "group", name) for name in ("group", "south"))
    before = world.read(north, TunnelConfig)
    leader.offer(group("gw-a", "gw-b", "gw-c"), replace(group("gw-c"), name="south"), WEB)
    await world.round(leader, **RECONCILE)
    assert world.read(north, TunnelConfig) == before
    assert len(world.read(south, TunnelConfig).tunnels) == 1
    leader.offer(group("gw-a", "gw-b"), replace(group("gw-c"), name="south"), WEB)
    await world.round(leader, **RECONCILE)
    assert north not in world.keys_under(), "what the other group says is order enough"
    assert len(world.read(south, TunnelConfig).tunnels) == 1
