"""The leader loop with several edges: slots, and edges that join or leave."""

from dataclasses import replace

from fsm.records import AgentRecord, EdgePool, EdgeReport, GatewayObservation, TunnelConfig
from tests.support.leader.model import KEYS, WEB, Replica, World, group, other, settled

TWO = ("edge-1", "edge-2")


async def two_edges() -> tuple[World, Replica]:
    return await settled(group(edges=TWO), WEB, world=World(edges=TWO))


def addresses(world: World, role: str, name: str) -> dict[str, str]:
    """This agent's own tunnel address towards each other end."""
    base = world.read(KEYS.desired(role, name, "group", "group"), TunnelConfig)
    return {t.name: t.gateway_ipv4 if role == "node" else t.edge_ipv4 for t in base.tunnels}


async def test_edge_keeps_its_index_when_other_edges_join_or_leave() -> None:
    world = World(edges=("edge-1", "edge-2", "edge-3"))
    _, leader = await settled(group(edges=TWO), WEB, world=world)
    assert leader.cache.groups()["group"].edge_numbers == {"edge-1": 0, "edge-2": 1}
    assert addresses(world, "edge", "edge-2") == {"gw-a": "10.77.0.2", "gw-b": "10.77.1.2"}
    assert addresses(world, "node", "gw-b") == {"edge-1": "10.77.1.1", "edge-2": "10.77.1.3"}
    leader.offer(group(edges=("edge-2",)), WEB)
    await world.round(leader, ticks=4)
    assert addresses(world, "edge", "edge-2") == {"gw-a": "10.77.0.2", "gw-b": "10.77.1.2"}, "as it was"
    assert KEYS.desired("edge", "edge-1", "group", "group") not in world.keys_under(), (
        "it was let go, and said that it went"
    )
    assert world.read(KEYS.host_report("edge", "edge-1"), EdgeReport).gateways == {}
    leader.offer(group(edges=("edge-3", "edge-2")), WEB)
    await world.round(leader, ticks=4)
    assert leader.cache.groups()["group"].edge_numbers == {"edge-3": 0, "edge-2": 1}


async def test_two_edge_failover_writes_both_edge_commands_in_one_transaction() -> None:
    world, leader = await two_edges()
    owner = world.machine().owner
    assert owner is not None
    world.power_cut(owner)
    await world.round(leader, ticks=2)
    assert world.state() == ("ActiveHealthy", other(owner))
    keys = [KEYS.desired("edge", edge, "pool", "web") for edge in TWO]
    (command,) = {world.read(key, EdgePool) for key in keys}
    assert command.detour.unfit == (owner,)
    assert command == EdgePool(WEB.addresses, other(owner), world.machine().epoch, detour=command.detour)
    assert world.server.items[keys[0]].mod_revision == world.server.items[keys[1]].mod_revision
    assert {edge.routes["web"] for edge in world.edges.values()} == {other(owner)}


async def test_failover_is_committed_on_the_last_edges_report_and_not_before() -> None:
    """A pass that waits for the next tick, or a write that is in flight by then, prolongs the outage."""
    world, leader = await two_edges()
    owner = world.machine().owner
    assert owner is not None
    leader.sync()
    await leader.loop.run_pass()

    async def report_health(edge: str, session: str, probe: str, missed: int) -> int:
        """So many transactions follow from that edge's word, in the turn that it begins."""
        key = KEYS.host_report("edge", edge)
        report: EdgeReport = world.read(key, EdgeReport)
        seen = GatewayObservation(session, probe, missed, full_size="passing")
        world.put(key, replace(report, gateways={**report.gateways, owner: seen}))
        before = world.server.revision
        leader.loop.pacer._wake.clear()
        leader.sync()
        assert leader.loop.pacer._wake.is_set(), "the next tick may be 200 ms away"
        await leader.loop.run_pass()
        world.clock.seconds += 0.02
        return world.server.revision - before

    for word in (("up", "doubtful", 1), ("up", "failing", 2), ("up", "failing", 3)):
        assert [await report_health(edge, *word) for edge in TWO] == [0, 0]
    assert await report_health("edge-2", "down", "failing", 3) == 0, "one edge does not speak for the other"
    assert await report_health("edge-1", "down", "failing", 3) == 1
    assert {world.read(KEYS.desired("edge", edge, "pool", "web"), EdgePool).owner for edge in TWO} == {other(owner)}


async def test_partial_path_condition_appears_only_when_edges_keep_disagreeing() -> None:
    """After a power cut, edges disagree until the last one notices. A write at that time would delay the move."""
    world, leader = await two_edges()
    owner = world.machine().owner
    assert owner is not None
    world.edges["edge-2"].cut_off.add(owner)
    await world.round(leader, ticks=1)
    before = world.server.items[KEYS.machine("pool", "web")].mod_revision
    world.clock.seconds += 0.4
    await world.round(leader, ticks=1)
    assert world.server.items[KEYS.machine("pool", "web")].mod_revision == before
    assert "PartialPath" not in {c.type for c in world.machine().conditions}
    world.clock.seconds += 0.2
    await world.round(leader, ticks=1)
    assert {"PartialPath"} <= {c.type for c in world.machine().conditions}
    assert world.state() == ("ActiveHealthy", owner)
    world.edges["edge-2"].cut_off.clear()
    await world.round(leader, ticks=1)
    assert "PartialPath" not in {c.type for c in world.machine().conditions}


async def test_a_partial_path_moves_the_pool_after_an_uninterrupted_hold_down_time():
    world, leader = await two_edges()
    owner = world.machine().owner
    for _ in range(2):
        world.edges["edge-2"].cut_off.add(owner)
        await world.round(leader, ticks=6, step_s=0.25)
        world.edges["edge-2"].cut_off.clear()
        await world.round(leader, ticks=1, step_s=0.25)
    assert world.state() == ("ActiveHealthy", owner)
    world.edges["edge-2"].cut_off.add(owner)
    await world.round(leader, ticks=12, step_s=0.25)
    assert world.state() == ("ActiveHealthy", other(owner))


async def test_joining_edge_turns_the_plans_into_a_fallback_and_gets_the_pool_command() -> None:
    """From then on, while there is a leader, no edge may act on what it alone sees."""
    world = World(edges=TWO)
    _, leader = await settled(group(), WEB, world=world)
    command = world.read(KEYS.desired("edge", "edge-1", "pool", "web"), EdgePool)
    assert command.plan
    leader.offer(group(edges=TWO), WEB)
    await world.round(leader, ticks=4)
    commands = [world.read(KEYS.desired("edge", edge, "pool", "web"), EdgePool) for edge in TWO]
    assert [t.plan for t in commands] == [(), ()] and {t.owner for t in commands} == {command.owner}
    assert world.machine().plan and {t.fallback[:-1] for t in commands} == {world.machine().plan}
    assert {t.fallback[-1].target for t in commands} == {command.owner}, "the way back"
    assert world.state() == ("ActiveHealthy", command.owner)
    leader.offer(group(), WEB)
    await world.round(leader, ticks=4)
    assert world.read(KEYS.desired("edge", "edge-1", "pool", "web"), EdgePool).plan, "alone again"


async def test_deletion_waits_for_a_dead_edge_until_it_is_removed() -> None:
    world, leader = await two_edges()
    world.edges["edge-2"].reachable = False
    world.expire("edge", "edge-2")
    leader.offer(group(edges=TWO))
    await world.round(leader, ticks=40, step_s=0.5)
    assert world.state()[0] == "Terminating"
    leader.offer(group())
    await world.round(leader, ticks=4)
    assert "web" not in leader.cache.pools


async def test_dead_edge_suspends_deadlines_until_it_is_removed() -> None:
    world, leader = await two_edges()
    owner = world.machine().owner
    assert owner is not None
    world.edges["edge-2"].reachable = False
    world.expire("edge", "edge-2")
    world.gateways[other(owner)].applies_commands = False
    world.submit("move", "web", other(owner))
    await world.round(leader, ticks=40, step_s=0.5)
    assert world.state() == ("Draining", owner)
    leader.offer(group(), WEB)
    await world.round(leader, ticks=4, step_s=0.5)
    assert world.state() == ("ActiveHealthy", owner), "given up after its deadline, nothing had moved"


async def test_new_pool_takes_a_second_epoch_only_if_the_edge_loses_its_state_afterwards():
    async def renewals(incarnation):
        key = KEYS.agent("edge", "edge-1")
        world.put(key, replace(world.read(key, AgentRecord), incarnation=incarnation))
        for _ in range(8):
            await world.round(leader)
        assert world.machine().state == "ActiveHealthy"
        return [entry.event for entry in world.history()].count("EdgeRenewed")

    world = World()
    leader = world.leader()
    leader.offer(group(), WEB)
    assert await renewals("first@2") == 0
    assert await renewals("second@90") == 1
