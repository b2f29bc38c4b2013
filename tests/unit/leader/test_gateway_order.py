"""A pool uses only the gateways that it names, in their order, and returns from a backup after a hold-down."""

from dataclasses import replace

import pytest

from fsm.placement import rank
from fsm.records import NodePool
from fsm.records.forwarding import Forward
from tests.support.leader.model import KEYS, World, group, pool, settled
from tests.unit.leader.placement import THREE, TWO, conditions, failing, holders, moves, port, request, wait
from tests.unit.leader.status import status

__all__ = ["failing"]

DELAY_S = 10
FIRST, SECOND = reversed(rank("web", TWO))
"""The opposite of what the hash would choose."""


def web(*gateways, **fields):
    forward = Forward("192.0.2.1", "tcp", 80, 80, "", 80)
    return pool("web", "192.0.2.0/26", gateways=gateways, forwards=(forward,), **fields)


def site(*gateways, **fields):
    return group(*gateways, failback_delay_s=DELAY_S, **fields)


async def outage(world, leader, gateway):
    world.power_cut(gateway)
    await world.round(leader, ticks=6)
    world.power_on(gateway)


ORDERS = [(site(), web(FIRST, SECOND)), (site(backups=(SECOND,)), web()), (site(backups=(FIRST,)), web(FIRST, SECOND))]


@pytest.mark.parametrize("preempt", [False, True])
@pytest.mark.parametrize(("spec", "ordered"), ORDERS)
async def test_a_pool_starts_on_its_first_choice_and_fails_back_once(spec, ordered, preempt):
    world, leader = await settled(replace(spec, preempt=preempt, preempt_delay_s=0), ordered)
    assert (world.state(), [plan.target for plan in world.machine().plan]) == (("ActiveHealthy", FIRST), [SECOND])
    await outage(world, leader, FIRST)
    await wait(world, leader, DELAY_S - 5)
    verdict = status(world)["verdict"]
    assert (world.machine().owner, verdict["word"], verdict["cause"]) == (
        SECOND,
        "DEGRADED",
        "a backup gateway carries web",
    )
    assert f"returns to {FIRST} once that has worked for {DELAY_S} s" in verdict["reasons"][0]
    await wait(world, leader, 2 * DELAY_S)
    assert (world.machine().owner, moves(world), status(world)["verdict"]["word"]) == (
        FIRST,
        ["OwnerUnfit", "Failback"],
        "OK",
    )


@pytest.mark.slow
async def test_the_hold_down_grows_with_each_failure_and_is_forgotten():
    world, leader = await settled(site(), web(FIRST, SECOND))
    for factor in (1, 4, 10, 10):
        await outage(world, leader, FIRST)
        await wait(world, leader, factor * DELAY_S - 5)
        assert (world.machine().owner, f" {factor * DELAY_S} s" in conditions(world)["OnBackup"]) == (SECOND, True)
        await wait(world, leader, 15)
        assert world.machine().owner == FIRST
    await wait(world, leader, 20 * DELAY_S)
    await outage(world, leader, FIRST)
    assert f" {DELAY_S} s" in conditions(world)["OnBackup"]


@pytest.mark.slow
async def test_a_drain_uses_the_backup_and_does_not_lengthen_the_hold_down():
    world, leader = await settled(site(*THREE), web("gw-c", "gw-b", "gw-a"), world=World(THREE))
    for _ in range(2):
        await request(world, leader, "gateway-drain", "gw-c")
        await outage(world, leader, "gw-c")
        await wait(world, leader, 2 * DELAY_S)
        assert world.machine().owner == "gw-b"
        await request(world, leader, "gateway-undrain", "gw-c")
        await wait(world, leader, DELAY_S + 5)
        assert world.machine().owner == "gw-c"


async def test_a_pool_without_an_order_stays_where_it_failed_over():
    world, leader = await settled(site(), web())
    await outage(world, leader, SECOND)
    await wait(world, leader, 3 * DELAY_S)
    assert (world.machine().owner, moves(world), conditions(world)) == (FIRST, ["OwnerUnfit"], {})


async def test_marking_the_owner_as_a_backup_moves_its_pools_but_marking_all_gateways_does_not():
    world, leader = await settled(site(), web())
    await wait(world, leader, 2 * DELAY_S)
    for backups, owner in ((TWO, SECOND), ((SECOND,), FIRST)):
        leader.offer(site(backups=backups), web())
        await world.round(leader, ticks=4)
        assert (world.machine().owner, conditions(world)) == (owner, {})


@pytest.mark.parametrize("hold", [False, True])
async def test_an_operators_move_to_a_backup_lasts_only_with_a_hold(hold):
    world, leader = await settled(site(), web(FIRST, SECOND))
    await wait(world, leader, 2 * DELAY_S)
    answer = await request(world, leader, "move", "web", SECOND)
    assert (world.machine().owner, f"a backup, and returns after {DELAY_S} s" in answer.answer) == (SECOND, True)
    if hold:
        await request(world, leader, "hold", "web")
    await wait(world, leader, 2 * DELAY_S)
    assert world.machine().owner == (SECOND if hold else FIRST)
    assert ("does not return" in conditions(world).get("OnBackup", "")) == hold


@pytest.mark.parametrize("edges", [("edge-1",), ("edge-1", "edge-2")])
async def test_an_excluded_gateway_gets_neither_the_pool_nor_a_plan(edges):
    spec = site(*THREE, edges=edges, decided_by="edges")
    world, leader = await settled(spec, web("gw-c", "gw-a"), world=World(THREE, edges))
    record = world.machine()
    assert ({plan.target for plan in (*record.plan, *record.reserve)} - {"gw-c"}, holders(world)) == (
        {"gw-a"},
        ["gw-a", "gw-c"],
    )
    answer = await request(world, leader, "move", "web", "gw-b")
    assert (answer.accepted, "may not use gw-b, only gw-a, gw-c" in answer.answer) == (False, True)
    world.power_cut("gw-a")
    world.power_cut("gw-c")
    await wait(world, leader, 15)
    assert (world.machine().state, holders(world).count("gw-b"), status(world)["verdict"]["word"]) == (
        "Stranded",
        0,
        "OUTAGE",
    )


async def test_a_pool_with_one_gateway_is_ok_and_that_gateway_cannot_be_drained():
    world, leader = await settled(site(), web(FIRST))
    verdict = status(world)["verdict"]
    assert (verdict["word"], verdict["notes"]) == (
        "OK",
        [f"{FIRST} is the only gateway that may hold web, so there is no standby"],
    )
    assert "only gateway that its pools may use" in (await request(world, leader, "gateway-drain", FIRST)).answer


async def test_an_owner_that_is_no_longer_named_serves_until_another_is_ready():
    world, leader = await settled(site(), web())
    world.power_cut(FIRST)
    await world.round(leader, ticks=6)
    leader.offer(site(), web(FIRST))
    await wait(world, leader, 10)
    assert (world.state(), "GatewayNotAllowed" in conditions(world)) == (("ActiveHealthy", SECOND), True)
    world.power_on(FIRST)
    await wait(world, leader, 10)
    assert (world.state(), moves(world), holders(world)) == (("ActiveHealthy", FIRST), ["NotAllowed"], [FIRST])


async def test_a_gateway_that_is_off_while_it_is_excluded_finds_that_out():
    """An agent keeps a pool whose key has vanished in its absence, because that also happens in a restore."""
    world, leader = await settled(site(), web(FIRST, SECOND))
    world.power_cut(FIRST)
    leader.offer(site(), web(SECOND))
    await wait(world, leader, 10)
    told = world.read(KEYS.desired("node", FIRST, "pool", "web"), NodePool)
    assert told == NodePool(("192.0.2.0/26",), False, world.machine().epoch)


@pytest.mark.parametrize(
    ("names", "word", "kind"), [(("gone", FIRST), "OK", "UnknownGateway"), (("gone",), "OUTAGE", "NoGatewayAllowed")]
)
async def test_a_name_that_the_group_lacks_is_reported(names, word, kind):
    world, leader = await settled(site(), web(FIRST))
    leader.offer(site(), replace(web(*names), name="mail", addresses=("192.0.2.64/26",), forwards=()), web(FIRST))
    await wait(world, leader, 10)
    assert (status(world)["verdict"]["word"], "gone" in conditions(world, "mail")[kind]) == (word, True)


@pytest.mark.parametrize(
    ("spec", "ordered"), [(site(*THREE), web("gw-c", "gw-b", "gw-a")), (site(*THREE, backups=("gw-a",)), web())]
)
@pytest.mark.slow
async def test_shards_use_a_backup_only_while_no_other_gateway_is_left(spec, ordered):
    world = World(THREE)
    world, leader = await settled(spec, replace(ordered, spread=2), world=world)

    def owners():
        return sorted(each.owner for each in leader.cache.shard_records("web"))

    await wait(world, leader, 40)
    assert owners() == ["gw-b", "gw-c"]
    world.power_cut("gw-b")
    await wait(world, leader, 40)
    assert owners() == ["gw-c", "gw-c"]
    await outage(world, leader, "gw-c")
    assert owners() == ["gw-a", "gw-a"]
    world.power_on("gw-b")
    await wait(world, leader, 90)
    assert owners() == ["gw-b", "gw-c"]


async def test_an_excluded_gateway_keeps_the_pool_while_any_shard_is_on_it():
    world = World(THREE)
    world, leader = await settled(site(*THREE), web(spread=2), world=world)
    await request(world, leader, "hold", "web")
    first, second = (each.owner for each in leader.cache.shard_records("web"))
    leader.offer(site(*THREE), web(first, spread=2))
    await wait(world, leader, 5)
    assert holders(world) == sorted((first, second))


async def test_a_port_with_an_order_that_fails_only_its_own_check_takes_no_other_along(failing):
    world, leader = await settled(site(), port(1, gateways=TWO), port(2))
    await wait(world, leader, 40)
    failing.add(("p1", "gw-a"))
    await wait(world, leader, 45)
    assert (world.machine("p1").owner, world.machine("p2").owner) == ("gw-b", "gw-a")


@pytest.mark.parametrize("preempt", [False, True])
@pytest.mark.parametrize("order", [TWO, TWO[::-1]])
@pytest.mark.slow
async def test_the_other_ports_of_a_backend_follow_the_one_with_an_order(order, preempt):
    ports = [port(1), port(2), port(3)]
    world, leader = await settled(site(preempt=preempt), *ports)
    await wait(world, leader, 15)
    leader.offer(site(preempt=preempt), *ports[:2], replace(ports[2], gateways=order))
    for _ in range(2):
        await wait(world, leader, 60)
        assert {world.machine(each.name).owner for each in ports} == {order[0]}
        await request(world, leader, "move", "p1", order[1])
        assert preempt or {world.machine(each.name).owner for each in ports} == {order[1]}


async def test_a_misspelt_gateway_in_the_group_is_noted():
    world, _ = await settled(site(backups=("gw-a", "gwb"), declared_lans={"home": ("gwa", *TWO)}), web())
    assert status(world)["verdict"]["notes"] == [
        "EdgeGateway group: backupGateways names gwb, which is not among its gateways",
        "EdgeGateway group: lans names gwa, which is not among its gateways",
    ]
