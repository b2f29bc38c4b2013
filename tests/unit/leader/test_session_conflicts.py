"""A session address that is in use is left out and reported. Its pool and all others stay in service."""

from dataclasses import replace

import pytest

from fsm.records import Identity, NodePool, PoolSpec
from fsm.records.forwarding import Forward
from fsm.records.lans import Lan
from orchestrator.manifests.session_addresses import conflicts
from tests.support.leader.model import KEYS, MAIL, WEB, World, group, settled

FREE, FREE_IPV6 = "10.10.0.200", "fd10::200"


def using(pool, *addresses):
    return replace(pool, session_addresses=addresses)


def sent_to_gateways(world):
    pools = {name: world.read(KEYS.desired("node", "gw-a", "pool", name), NodePool) for name in ("web", "mail")}
    assert {world.state(name)[0] for name in pools} == {"ActiveHealthy"}
    return {name: pool.session_addresses for name, pool in pools.items()}


async def test_session_address_stays_with_its_pool_until_released():
    world, leader = await settled(group(), using(WEB, FREE), MAIL)
    for web, expected in (
        ((FREE,), {"web": (FREE,), "mail": (FREE_IPV6,)}),
        ((), {"web": (), "mail": (FREE, FREE_IPV6)}),
    ):
        leader.offer(group(), using(MAIL, FREE, FREE_IPV6), using(WEB, *web))
        leader.loop.wake()
        await world.round(leader, ticks=8)
        assert sent_to_gateways(world) == expected
        assert ["session address of EIPPool/web" in each for each in leader.loop.problems()] == [True] * len(web)


async def test_stored_pools_with_the_same_session_address_both_stay_in_service():
    world = World()
    pools = using(WEB, FREE), using(MAIL, FREE)
    for pool in pools:
        world.put(KEYS.spec("EIPPool", pool.name), pool)
    _, leader = await settled(group(), *pools, world=world)
    assert sent_to_gateways(world) == {"web": (), "mail": (FREE,)}
    (problem,) = leader.loop.problems()
    assert problem.startswith(f"EIPPool/web: spec.sessionAddresses[0]: value '{FREE}'")


@pytest.mark.parametrize(
    ("address", "what"),
    [
        ("192.0.2.7", "within 192.0.2.0/26 of EIPPool/web"),
        ("192.0.2.127", "within 192.0.2.64/26 of EIPPool/mail"),
        ("10.10.0.25", "the target of a forward of EIPPool/mail"),
        ("10.10.0.1", "the LAN address of the gateway gw-a"),
        ("10.77.0.9", "within 10.77.0.0/16"),
        ("fd78::1", "within fd78::/64"),
    ],
)
async def test_session_address_with_another_use_is_omitted_and_reported(address, what):
    mail = replace(MAIL, forwards=(Forward("192.0.2.65", "tcp", 25, 25, "10.10.0.25", 25),))
    world, leader = await settled(group(), using(WEB, address), using(mail, FREE))
    assert sent_to_gateways(world) == {"web": (), "mail": (FREE,)}
    assert [what in each for each in leader.loop.problems()] == [True]


def test_separate_groups_may_use_the_same_session_address():
    far = PoolSpec("far", "", ("198.51.100.0/24",), "other", session_addresses=(FREE,))
    assert conflicts([using(WEB, FREE), far], [group()], {}, ()) == []


@pytest.mark.parametrize(
    ("lan", "address", "used_as"),
    [
        ("home", "10.10.0.1", "the LAN address of the gateway gw-a"),
        ("home", "10.10.0.2", ""),
        ("cabin", "10.10.0.2", "the LAN address of the gateway gw-b"),
        ("home", "10.10.0.3", ""),
        ("home", "10.10.0.25", ""),
        ("cabin", "10.10.0.25", "the target of a forward of EIPPool/mail"),
        ("home", FREE, ""),
        ("cabin", FREE, "the session address of EIPPool/mail, and each pool needs its own"),
    ],
)
def test_a_use_in_another_house_or_by_an_undecided_gateway_is_no_conflict(lan, address, used_as):
    gateways = "gw-a", "gw-b", "gw-c"
    houses = replace(group(), gateways=gateways, lans=(Lan("home", ("gw-a",)), Lan("cabin", ("gw-b",))))
    identities = [Identity("node", name, "", f"10.10.0.{number}") for number, name in enumerate(gateways, 1)]
    mail = replace(using(MAIL, FREE), lan="cabin", forwards=(Forward("192.0.2.65", "tcp", 25, 25, "10.10.0.25", 25),))
    found = conflicts([replace(using(WEB, address), lan=lan), mail], [houses], {}, identities)
    assert [each.used_as for each in found] == [used_as] * bool(used_as)
