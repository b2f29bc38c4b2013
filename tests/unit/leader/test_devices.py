"""The leader tells every gateway which devices the user has confirmed as backends, and which others have refused."""

from dataclasses import replace

import pytest

from fsm.problems import FaultKind
from fsm.records import NodeReport
from fsm.records.backends import CONFIRM_VERB, DeviceRuling
from fsm.records.forwarding import Forward
from tests.support.leader.model import group, pool, settled

NAS, BACKUP, MAC = "192.168.1.20", "spare.lan", "00:00:5e:00:53:02"
WEB = pool(
    "web", "192.0.2.1/32", forwards=(Forward("192.0.2.1", "tcp", 443, 443, NAS, 443, backup=BACKUP, backup_port=443),)
)


def rulings(world, gateway="gw-b"):
    return world._tunnel_config("node", gateway).devices


def report_stranger(world, lan=""):
    fault = FaultKind.BACKEND_TAKEN.report("taken", ("192.0.2.1/32",), subject=f"{NAS}/{MAC}{lan}")
    world.lan["gw-a"] = NodeReport("i-gw-a", True, (), 1, 1, faults=(fault,))


async def test_a_stranger_stays_known_to_all_gateways_until_it_is_confirmed():
    world, replica = await settled(group(), WEB)
    report_stranger(world)
    await world.round(replica, ticks=4)
    assert rulings(world) == (DeviceRuling(NAS, MAC),)
    heir = world.heir(group(), WEB)
    await world.round(heir, ticks=2)
    request = world.submit(CONFIRM_VERB, NAS, MAC)
    await world.round(heir, ticks=4)
    assert world.answer(request).accepted
    assert rulings(world) == rulings(world, "gw-a") == (DeviceRuling(NAS, MAC, confirmed=True),)
    heir.offer(group(), pool("web", "192.0.2.1/32"))
    await world.round(heir, ticks=6)
    assert not rulings(world)


async def test_a_stranger_is_none_in_another_house_and_stays_one_if_its_lan_is_renamed():
    houses = replace(group(), declared_lans={"home": ("gw-a",), "cabin": ("gw-b",)})
    world, replica = await settled(houses, WEB)
    report_stranger(world, "/home")
    await world.round(replica, ticks=4)
    assert (rulings(world, "gw-a"), rulings(world)) == ((DeviceRuling(NAS, MAC, lan="home"),), ())
    replica.offer(replace(houses, declared_lans={"town": ("gw-a",), "cabin": ("gw-b",)}), WEB)
    await world.round(replica, ticks=6)
    assert rulings(world, "gw-a") == (DeviceRuling(NAS, MAC),)


async def test_confirmations_and_a_report_in_one_pass_all_count():
    world, replica = await settled(group(), WEB)
    report_stranger(world)
    world.run_agents()
    for host in (BACKUP, NAS):
        world.submit(CONFIRM_VERB, host, MAC)
    await world.round(replica, ticks=4)
    assert set(rulings(world)) == {DeviceRuling(host, MAC, confirmed=True) for host in (NAS, BACKUP)}
    assert not replica.loop.problems()


@pytest.mark.parametrize(
    ("host", "mac", "answer"),
    [("192.168.1.21", MAC, f"the backends are: {NAS}, {BACKUP}"), (NAS, "00:00:5e }", "is no MAC address")],
)
async def test_a_mistyped_confirmation_is_refused(host, mac, answer):
    world, replica = await settled(group(), WEB)
    request = world.submit(CONFIRM_VERB, host, mac)
    await world.round(replica, ticks=2)
    assert answer in world.answer(request).answer
    assert not (world.answer(request).accepted or rulings(world))
