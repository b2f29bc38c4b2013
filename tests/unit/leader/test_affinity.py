"""The pools of one backend share a gateway, unless one of them works only elsewhere."""

from dataclasses import replace

import pytest

from fsm.placement import rank
from fsm.pool.affinity import REJOIN_AFTER_S
from fsm.records.forwarding import HOST, PortMapping
from tests.support.leader.model import World, group, other, settled
from tests.unit.leader.placement import NAS, THREE, TWO, failing, port, request, wait
from tests.unit.leader.status import status

__all__ = ["failing"]


def ports(host=NAS, **fields):
    return [port(number, host, **fields) for number in range(1, 9)]


def owners(world, pools=None):
    return [world.machine(each.name).owner for each in pools or ports()]


def moves(world):
    return sum(entry.event == "MoveWanted" for each in ports() for entry in world.history(each.name))


@pytest.mark.parametrize("host", [NAS, ""])
async def test_ports_start_on_one_gateway(host):
    world, _ = await settled(group(), *ports(host))
    assert (len(set(owners(world))), moves(world), status(world)["verdict"]["notes"]) == (1, 0, [])


@pytest.mark.parametrize("pools", [ports(backend_affinity=False), [port(n, f"192.168.1.{n}") for n in range(1, 9)]])
async def test_unrelated_pools_are_spread_by_name(pools):
    world, _ = await settled(group(), *pools)
    assert owners(world) == [rank(each.name, TWO)[0] for each in pools] and set(owners(world)) == set(TWO)


@pytest.mark.parametrize("gateway", TWO)
async def test_later_ports_start_where_the_first_is(gateway):
    world, leader = await settled(group(), port(8))
    await request(world, leader, "move", "p8", gateway)
    before = moves(world)
    leader.offer(group(), *ports())
    await world.round(leader, ticks=4)
    assert (set(owners(world)), moves(world)) == ({gateway}, before)


@pytest.mark.parametrize("by_edge", [False, True])
async def test_ports_fail_over_to_one_gateway_and_stay_there(by_edge):
    world, leader = await settled(group(*THREE), *ports(), world=World(THREE))
    world.edges["edge-1"].autonomous = by_edge
    world.power_cut(first := owners(world)[0])
    world.execute_plans()
    await world.round(leader, ticks=8)
    (second,) = set(owners(world))
    world.power_on(first)
    await wait(world, leader)
    assert second != first and (set(owners(world)), moves(world)) == ({second}, 0)


async def test_ports_follow_each_requested_move():
    world, leader = await settled(group(*THREE), *ports(), world=World(THREE))
    for name, target in zip(("p5", "p2"), sorted(set(THREE) - set(owners(world))), strict=True):
        assert "other pools of its backend" in (await request(world, leader, "move", name, target)).answer
        assert set(owners(world)) == {target}
    await wait(world, leader)
    assert moves(world) == 16


@pytest.mark.parametrize("verb", ["move", "drain"])
async def test_script_can_move_the_pools_one_by_one(verb):
    world, leader = await settled(group(), *ports())
    target = other(owners(world)[0])
    for each in ports():
        assert (await request(world, leader, verb, each.name, target if verb == "move" else None)).accepted
    assert (set(owners(world)), moves(world)) == ({target}, 8)


async def test_pool_that_is_moved_alone_stays_apart():
    world, leader = await settled(group(), *ports())
    first = owners(world)[0]
    await request(world, leader, "move", "p1", other(first), alone=True)
    await wait(world, leader)
    assert owners(world) == [other(first), *[first] * 7]


@pytest.mark.parametrize("setting", ["hold", "manual"])
async def test_pinned_pool_neither_follows_nor_calls_the_others_back(setting):
    world, leader = await settled(group(), *ports())
    leader.offer(group(), port(1, **{setting: True}), *ports()[1:])
    await world.round(leader, ticks=2)
    world.power_cut(first := owners(world)[0])
    await world.round(leader, ticks=8)
    world.power_on(first)
    await wait(world, leader, 45)
    assert owners(world) == [first, *[other(first)] * 7]


async def test_port_that_works_only_elsewhere_leaves_alone_and_returns_once_it_is_stable(failing):
    world, leader = await settled(group(), *ports())
    first = owners(world)[0]
    for _ in range(3):
        failing.add(("p1", first))
        await wait(world, leader, 5)
        failing.clear()
        await wait(world, leader, REJOIN_AFTER_S - 10)
    assert (owners(world), moves(world)) == ([other(first), *[first] * 7], 1)
    found = status(world)["verdict"]
    assert found["word"] == "OK" and f"bgplb pool move p1 --to {first}" in found["notes"][0]
    await wait(world, leader, 15)
    assert (set(owners(world)), moves(world), status(world)["verdict"]["notes"]) == ({first}, 2, [])


async def test_dead_service_moves_nothing(failing):
    world, leader = await settled(group(), *ports())
    failing.update(("p1", gateway) for gateway in TWO)
    await wait(world, leader)
    assert moves(world) == 0 and "7 of 8 pools served" in status(world)["verdict"]["text"]


@pytest.mark.parametrize("preempt", [False, True])
async def test_upgrade_moves_nothing_and_notes_the_split(preempt):
    edges = group(preempt=preempt, preempt_delay_s=0)
    world, _ = await settled(edges, *ports(backend_affinity=False))  # the records of an earlier release
    leader = world.leader("orchestrator-2")
    leader.offer(edges, *ports())
    await wait(world, leader)
    assert moves(world) == 0 and "different gateways" in status(world)["verdict"]["notes"][0]


async def test_preemption_returns_all_ports_and_does_not_fight_the_affinity(failing):
    world, leader = await settled(group(preempt=True, preempt_delay_s=1), *ports())
    world.power_cut(first := owners(world)[0])
    await world.round(leader, ticks=8)
    failing.add(("p1", first))
    world.power_on(first)
    await wait(world, leader, 45)
    assert (owners(world), moves(world)) == ([other(first), *[first] * 7], 7)


async def test_status_notes_a_passive_range_with_a_session_address_of_its_own():
    passive = port(2, session_addresses=("192.168.1.241",))
    passive = replace(passive, forwards=(replace(passive.forwards[0], end_port=9, check=HOST),))
    world, _ = await settled(group(), port(1, session_addresses=("192.168.1.240",)), passive)
    assert any(note.startswith("p2: ") and "--share-pool" in note for note in status(world)["notes"])


async def test_retargeted_port_joins_the_others_and_leaves_them_in_place():
    world, leader = await settled(group(), port(1, "192.168.1.21"), *ports()[1:])
    first = owners(world)[1]
    await request(world, leader, "move", "p1", other(first))
    leader.offer(group(), *ports())
    await wait(world, leader)
    assert set(owners(world)) == {first}


async def test_the_open_ports_of_a_restricted_service_are_one_problem_with_its_command():
    def exposure(number, sources):
        forward = replace(port(number).forwards[0], to_port=22)
        mapping = PortMapping("", "tcp", forward.port, forward.port, forward.address, sources)
        return replace(port(number), port_mappings=(mapping,), forwards=(forward,))

    restricted, second, third = exposure(1, ("198.51.100.7/32",)), exposure(2, ()), exposure(3, ())
    world, leader = await settled(group(), restricted, second, third)
    (problem,) = (each for each in status(world)["problems"] if "lists" in each)
    assert problem == (
        "site: 2/tcp leads around the lists of 1/tcp; 3/tcp leads around the lists of 1/tcp; for each such port, run "
        "either 'bgplb expose 2/tcp --allow inherit' or 'bgplb expose 2/tcp --allow any'"
    )
    leader.offer(group(), restricted, replace(second, open_ports=("2/tcp",)), exposure(3, ("0.0.0.0/0",)))
    await wait(world, leader)
    assert "warnings" not in status(world)
