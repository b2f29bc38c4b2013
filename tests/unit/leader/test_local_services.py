"""Pools with Local Services, as the leader stores them and as status and operators' requests treat them."""

from dataclasses import replace

from fsm.health.local_traffic import MAX_ENDPOINT_BACKOFF_MS
from fsm.records import NodePool
from orchestrator.manifests.loader import Intent
from tests.support.leader.model import KEYS, MAIL, WEB, group, other, settled
from tests.unit.leader.placement import with_shop
from tests.unit.leader.status import conditions, status_verdict


async def test_local_service_without_endpoints_is_reported_and_affects_no_other_pool():
    world, leader = await settled(group(), with_shop("gw-b"), MAIL)
    assert status_verdict(world)[0] == "OK", "a standby without an endpoint is healthy"
    for mixed, word in ((True, "DEGRADED"), (False, "OUTAGE")):
        leader.offer(group(), with_shop(mixed=mixed), MAIL)
        await world.round(leader, ticks=4)
        found, text = status_verdict(world)
        assert found == word and text.count("no gateway has a ready endpoint of shops/shop") == 1
        assert (world.state(), conditions(world, "mail")) == (("ActiveHealthy", "gw-b"), set())


async def test_move_request_to_a_gateway_without_endpoints_is_refused_unless_the_owner_is_drained():
    world, leader = await settled(group(), with_shop("gw-b"))
    request = world.submit("move", "web", "gw-a")
    await world.round(leader, ticks=2)
    assert not world.answer(request).accepted
    assert world.answer(request).answer.startswith("gw-a has no ready endpoint of shops/shop")
    world.submit("gateway-drain", "gw-b")
    await world.round(leader, ticks=4)
    assert (
        "gw-b is drained, but keeps the pool until a ready gateway has an endpoint of shops/shop"
        in status_verdict(world)[1]
    )
    request = world.submit("move", "web", "gw-a")
    await world.round(leader, ticks=4)
    assert "warning: gw-a has no ready endpoint of shops/shop" in world.answer(request).answer
    assert (world.state(), status_verdict(world)[0]) == (("ActiveHealthy", "gw-a"), "OUTAGE")


async def test_pool_moves_that_follow_service_endpoints_have_a_capped_backoff():
    world, leader = await settled(group(), with_shop("gw-a"))
    for _ in range(8):
        target = other(world.machine().owner)
        leader.offer(group(), with_shop(target))
        await world.round(leader)
        assert world.state() == ("ActiveHealthy", target), "at once"
        await world.round(leader, ticks=6, step_s=0.9)
    assert world.machine().backoff_ms == MAX_ENDPOINT_BACKOFF_MS


async def test_backoff_from_operator_moves_does_not_delay_a_pool_following_its_endpoints():
    world, leader = await settled()
    for _ in range(8):
        world.submit("move", "web", other(world.machine().owner))
        await world.round(leader)
    worded_alike = world.machine().last_move | {"cause": "following the endpoints of shops/shop"}
    world.put(KEYS.machine("pool", "web"), replace(world.machine(), last_move=worded_alike))
    target = other(world.machine().owner)
    assert world.machine().backoff_ms > 10_000
    leader.offer(group(), with_shop(target))
    await world.round(leader)
    assert world.state() == ("ActiveHealthy", target)


async def test_local_service_addresses_are_sent_to_gateways_as_exempt_from_session_snat():
    world, _ = await settled(group(), with_shop("gw-a", pool=replace(WEB, session_addresses=("10.10.0.200",))))
    for gateway in ("gw-a", "gw-b"):
        assert world.read(KEYS.desired("node", gateway, "pool", "web"), NodePool).direct == ("192.0.2.10",)


async def test_pool_with_a_rejected_edit_follows_endpoints_and_keeps_its_prefixes():
    world, leader = await settled(group(), with_shop("gw-a"), MAIL)
    pools = with_shop("gw-b"), replace(MAIL, addresses=WEB.addresses)
    leader.loop.intent.submit(Intent(pools, (group(),), refused={("EIPPool", "web"): ()}))
    await world.round(leader, ticks=4)
    assert (world.state(), world.machine("mail").addresses) == (("ActiveHealthy", "gw-b"), MAIL.addresses)
