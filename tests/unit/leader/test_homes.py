"""A pool with a LAN host stays on its LAN, although another house has the same addresses."""

from dataclasses import replace

import pytest

from orchestrator.leader.placement import LEARNING_S
from orchestrator.store.port import Delete
from tests.support.leader.model import KEYS, World, group, settled
from tests.unit.leader.houses import houses, site, upgrade
from tests.unit.leader.placement import THREE, conditions, failing, holders, moves, port, request, wait
from tests.unit.leader.status import status

__all__ = ["failing"]


async def test_a_gateway_that_joins_in_another_house_is_no_standby():
    pools = port(1), port(2, host="")
    world, leader = await houses(*pools, gateways=("gw-a",))
    leader.offer(site("gw-a", "gw-c"), *pools)
    await wait(world, leader, 5)
    assert (holders(world, "p1"), world.machine("p1").plan, status(world)["verdict"]["word"]) == (["gw-a"], (), "OK")
    world.power_cut("gw-a")
    await wait(world, leader, 20)
    assert (world.state("p1"), world.state("p2")) == (("Stranded", "gw-a"), ("ActiveHealthy", "gw-c"))
    leader.offer(site(*THREE), *pools)
    await wait(world, leader, 10)
    assert (world.state("p1"), holders(world, "p1").count("gw-c")) == (("ActiveHealthy", "gw-b"), 0)


async def test_a_new_pool_waits_until_it_is_told_which_house_is_meant():
    world, leader = await houses(port(1))
    verdict = status(world)["verdict"]
    assert (world.state("p1"), holders(world, "p1"), verdict["word"]) == (("Pending", None), [], "OUTAGE")
    assert "192.168.1.20 could be on any of these LANs: first, second" in verdict["reasons"][0]
    leader.offer(site(*THREE), port(1, lan="gw-b"), port(2, lan="second"), port(3, gateways=("gw-c", "gw-a")))
    await wait(world, leader, 5)
    assert [holders(world, name) for name in ("p1", "p2", "p3")] == [["gw-a", "gw-b"], ["gw-c"], ["gw-a", "gw-c"]]
    assert (status(world)["verdict"]["word"], world.machine("p3").owner) == ("OK", "gw-c")
    assert not any("different gateways" in note for note in status(world)["verdict"]["notes"])


async def test_distinct_ranges_tell_the_house():
    world, _ = await houses(port(1), port(2, "192.168.2.20"), second="192.168.2.0/24")
    assert (holders(world, "p1"), holders(world, "p2")) == (["gw-a", "gw-b"], ["gw-c"])


async def test_a_pool_keeps_its_house_when_etcd_loses_its_record():
    world, leader = await houses(port(1), gateways=("gw-c",))
    leader.offer(site(*THREE), port(1))
    await wait(world, leader, 5)
    world.server.commit([Delete(KEYS.machine("pool", "p1"))])
    await wait(world, leader, 10)
    assert (world.machine("p1").owner, holders(world, "p1")) == ("gw-c", ["gw-c"])


async def test_the_ports_of_one_house_follow_each_other_and_not_those_of_the_other():
    pools = port(1, lan="second"), port(2, lan="first"), port(3, lan="first")
    world, leader = await houses(*pools)
    for gateway in ("gw-a", "gw-b", "gw-a"):
        await request(world, leader, "move", "p2", gateway)
        await wait(world, leader, 5)
        assert [world.machine(each.name).owner for each in pools] == ["gw-c", gateway, gateway]


@pytest.mark.parametrize("gateways_first", [False, True])
async def test_an_upgrade_keeps_a_standby_in_another_house_and_warns(gateways_first):
    world, leader = await settled(group("gw-a", "gw-c"), port(1), world=World(THREE))
    await request(world, leader, "move", "p1", "gw-a")
    before = moves(world, "p1")
    for name in THREE:
        upgrade(world, name)
    if gateways_first:
        world.put(KEYS.machine("pool", "p1"), replace(world.machine("p1"), home=None))
    leader.offer(site("gw-a", "gw-c"), port(1))
    await wait(world, leader, 5)
    verdict = status(world)["verdict"]
    assert (world.machine("p1").standby, moves(world, "p1"), verdict["word"]) == ("gw-c", before, "OK")
    assert any("warning: standby gw-c is not on the LAN of first" in note for note in verdict["notes"])
    await request(world, leader, "move", "p1", "gw-c")
    assert status(world)["verdict"]["cause"] == "p1 has left its LAN"


async def test_an_owner_in_the_wrong_house_stops_forwarding_at_once():
    world, leader = await houses(port(1, lan="second"))
    world.power_cut("gw-a")
    world.power_cut("gw-b")
    leader.offer(site(*THREE), port(1, lan="first"))
    await wait(world, leader, 5)
    assert (world.gateways["gw-c"].commands["p1"].forwards, "WrongLan" in conditions(world, "p1")) == ((), True)
    assert status(world)["verdict"]["word"] == "OUTAGE"
    world.power_on("gw-a")
    upgrade(world, "gw-a")
    await wait(world, leader, 10)
    assert (world.state("p1"), holders(world, "p1").count("gw-c")) == (("ActiveHealthy", "gw-a"), 0)


async def test_an_upgrade_that_hands_the_pool_to_the_other_house_does_not_make_that_its_home():
    world, leader = await settled(group("gw-a", "gw-c"), port(1), world=World(THREE))
    owner, other = world.machine("p1").owner, world.machine("p1").standby
    for name in (other, owner):
        upgrade(world, name)
        known = {each: (each,) for each in (other, name)}
        leader.offer(group("gw-a", "gw-c", declared_lans=known), port(1))
        await wait(world, leader, 5)
        await request(world, leader, "move", "p1", other)
    assert (world.machine("p1").home.lan, status(world)["verdict"]["cause"]) == (owner, "p1 has left its LAN")


async def test_a_pool_stays_behind_when_the_gateway_that_it_names_is_carried_away():
    world, leader = await houses(port(1, lan="gw-b"))
    leader.offer(group(*THREE, declared_lans={"first": ("gw-a",), "second": ("gw-b", "gw-c")}), port(1, lan="gw-b"))
    await wait(world, leader, 10)
    assert (world.state("p1"), holders(world, "p1")) == (("ActiveHealthy", "gw-a"), ["gw-a"])


async def test_a_new_pool_waits_a_limited_time_for_a_gateway_whose_lan_is_undecided():
    world = World(THREE)
    for name in THREE:
        upgrade(world, name)
    world, leader = await settled(group("gw-a", "gw-c", declared_lans={"first": ("gw-a",)}), port(1), world=world)
    assert (world.state("p1"), world.keys_under("desired/node/gw-a/pool")) == (("Pending", None), [])
    await wait(world, leader, LEARNING_S)
    assert (world.state("p1"), holders(world, "p1")) == (("ActiveHealthy", "gw-a"), ["gw-a"])


@pytest.mark.parametrize(("second", "served_by"), [("192.168.2.0/24", {"gw-a", "gw-b"}), ("192.168.1.0/24", set())])
async def test_a_pool_that_gets_its_first_lan_target_does_not_assume_its_owners_house(second, served_by):
    world, leader = await houses(port(1, host=""), second=second)
    await request(world, leader, "move", "p1", "gw-c")
    leader.offer(site(*THREE), port(1))
    await wait(world, leader, 10)
    assert set(holders(world, "p1")) == served_by
    assert status(world)["verdict"]["word"] == ("OK" if served_by else "OUTAGE")


async def test_a_pool_whose_list_of_gateways_is_removed_belongs_to_the_house_of_the_first():
    world, leader = await houses(port(1, gateways=("gw-c", "gw-a")))
    leader.offer(site(*THREE), port(1))
    await wait(world, leader, 5)
    assert (holders(world, "p1"), moves(world, "p1")) == (["gw-c"], [])


async def test_a_standby_that_is_kept_in_another_house_comes_last_and_is_left_again():
    world, leader = await settled(group(*THREE), port(1), world=World(THREE))
    await request(world, leader, "move", "p1", "gw-a")
    for gateway in THREE:
        upgrade(world, gateway)
    leader.offer(replace(site(*THREE), failback_delay_s=10, backups=("gw-b",)), port(1))
    await wait(world, leader, 5)
    assert [plan.target for plan in world.machine("p1").plan] == ["gw-b", "gw-c"]
    await request(world, leader, "move", "p1", "gw-c")
    assert list(conditions(world, "p1")) == ["OnOtherLan"]
    await wait(world, leader, 15)
    assert (world.machine("p1").owner, status(world)["verdict"]["word"]) == ("gw-a", "OK")
