"""Orchestrators with their own copies of the manifests: a new leader does not undo what its copy has missed."""

import pytest

from fsm.records import LeaderStatus
from orchestrator.manifests.loader import Intent
from tests.support.leader.model import group, pool, settled
from tests.support.leader.registrations import KEY, register

WEB, MAIL, NEWS = pool("web", "192.0.2.1/32"), pool("mail", "192.0.2.2/32"), pool("news", "192.0.2.3/32")


async def load(world, replica, *pools):
    intent = Intent(pools=pools, edge_gateways=(group(),))
    replica.loop.intent.folder.digest = intent.digest()
    replica.loop.intent.submit(intent)
    replica.loop.wake()
    await world.round(replica, ticks=20)
    return set(replica.cache.pool_specs())


async def after_removal_of_mail():
    world, leader = await settled(group(), WEB, MAIL)
    register(world, "orchestrator-1", "orchestrator-2")
    await load(world, leader, WEB, MAIL)
    assert await load(world, leader, WEB) == {"web"}
    return world, leader


async def stale_heir():
    world, leader = await after_removal_of_mail()
    leader.leading = False
    heir = world.leader("orchestrator-2")
    assert await load(world, heir, WEB, MAIL) == {"web"}
    [problem] = world.read(KEY, LeaderStatus).problems
    assert "orchestrator-2 leads with manifests that orchestrator-1 has since changed" in problem
    return world, heir


@pytest.mark.parametrize("pools", [(WEB,), (WEB, NEWS)], ids=["the current copy", "a newer one"])
async def test_a_removed_pool_stays_removed_and_the_next_copy_applies(pools):
    world, heir = await stale_heir()
    assert await load(world, heir, *pools) == {each.name for each in pools}
    assert world.read(KEY, LeaderStatus).problems == ()


async def test_prune_returns_to_the_old_copy():
    world, heir = await stale_heir()
    world.submit("prune", "intent", reason="wanted")
    await world.round(heir, ticks=20)
    assert set(heir.cache.pool_specs()) == {"web", "mail"}
    assert world.read(KEY, LeaderStatus).problems == ()


async def test_a_leader_may_go_back_on_its_own_change():
    world, leader = await after_removal_of_mail()
    assert await load(world, leader, WEB, MAIL) == {"web", "mail"}


async def test_a_single_orchestrator_writes_no_list():
    world, leader = await settled(group(), WEB)
    register(world, "orchestrator-1")
    await load(world, leader, WEB, MAIL)
    assert world.read(KEY, LeaderStatus).applied_manifests == ()
