"""A key deleted externally while all daemons run is rewritten, and no epoch is issued twice."""

import pytest

from orchestrator.store.port import Delete
from tests.support.leader.model import KEYS, MAIL, WEB, group, other, settled
from tests.support.shares import first_in_check

DELETED = {
    "counter": KEYS.epoch_counter,
    "record": KEYS.machine("pool", "web"),
    "spec of the pool": KEYS.spec("EIPPool", "web"),
    "spec of the group": KEYS.spec("EdgeGateway", "group"),
    "identity": KEYS.spec("Identity", "node.gw-a"),
    "base of the edge": KEYS.desired("edge", "edge-1", "group", "group"),
    "base of a gateway": KEYS.desired("node", "gw-a", "group", "group"),
    "order to the edge": KEYS.desired("edge", "edge-1", "pool", "web"),
    "order to a gateway": KEYS.desired("node", "gw-a", "pool", "web"),
}


@pytest.mark.parametrize("new_leader", first_in_check(1, [True, False]), ids=["new leader", "same leader"])
@pytest.mark.parametrize("key", DELETED.values(), ids=DELETED.keys())
async def test_externally_deleted_key_causes_no_move_and_no_reused_epoch(key: str, new_leader: bool) -> None:
    world, leader = await settled(group(), WEB, MAIL)
    before = world.state("web"), world.state("mail")
    owner = before[0][1]
    assert owner is not None
    reserved = {plan.epoch for name in ("web", "mail") for plan in world.machine(name).plan}
    world.server.commit([Delete(key)])
    if new_leader:
        leader = world.leader("orchestrator-2")
        leader.offer(group(), WEB, MAIL)
    await world.round(leader, ticks=8)
    assert (world.state("web"), world.state("mail")) == before
    request = world.submit("move", "mail", other(before[1][1]), reason="a number is taken")
    await world.round(leader, ticks=8)
    assert world.answer(request).accepted
    assert world.state("mail") == ("ActiveHealthy", other(before[1][1]))
    assert world.machine("mail").epoch not in reserved
    assert key in world.keys_under()
    world.power_cut(owner)
    await world.round(leader, ticks=8)
    assert {world.state("web")[1], world.state("mail")[1]} == {other(owner)}
    assert {world.edges["edge-1"].routes[name] for name in ("web", "mail")} == {other(owner)}
    assert world.edges["edge-1"].refusals == []
    given = world.issued_epochs()
    assert given == sorted(set(given))
