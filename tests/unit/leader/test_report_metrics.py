"""What an orchestrator relays of the agents' reports."""

from dataclasses import replace

import pytest

from fsm.records import AgentRecord, EdgePoolReport, EdgeReport, GatewayObservation
from fsm.records.cluster import PoolServices
from fsm.records.service_probes import ServiceProbeResult, ServiceTarget
from orchestrator.leader.metrics import report_metrics
from tests.support.leader.model import KEYS, other, settled

SHOP = ServiceTarget("team/shop", "192.0.2.1", 80)


def samples(world, replica, name):
    replica.sync()
    found = (x for each in report_metrics(replica.cache, world.clock.now()) for x in each.samples)
    return {tuple(x.labels.values()): x.value for x in found if x.name == f"bgplb_{name}"}


async def test_a_dead_owner_shows_without_a_leader_until_the_pool_has_moved():
    world, replica = await settled()
    owner = world.machine().owner
    assert samples(world, replica, "pool_unreachable") == {}
    world.power_cut(owner)
    await world.round(ticks=8)
    assert samples(world, replica, "pool_unreachable") == {("web", "edge-1", owner): 1}
    await world.round(replica, ticks=8)
    assert samples(world, replica, "pool_unreachable") == {}
    assert samples(world, replica, "gateway_health") == {(owner, "dead"): 1, (other(owner), "healthy"): 1}


@pytest.mark.parametrize(("lost", "kept", "pools"), [("ipv4", "ipv6", 1), ("ipv6", "ipv4", 0)])
async def test_only_the_pools_own_address_family_counts(lost, kept, pools):
    world, replica = await settled()
    seen = GatewayObservation("up", "failing", family=lost, **{kept: GatewayObservation("up", "passing")})
    world.put(KEYS.host_report("edge", "edge-1"), EdgeReport("i", {world.machine().owner: seen}))
    assert len(samples(world, replica, "pool_unreachable")) == pools


async def test_a_silent_edge_is_not_heard_and_accuses_no_gateway():
    world, replica = await settled()
    world.power_cut(world.machine().owner)
    await world.round(ticks=8)
    assert samples(world, replica, "edges_heard") == {(): 1}
    world.expire("edge", "edge-1")
    assert samples(world, replica, "edges_heard") == {(): 0}
    assert samples(world, replica, "pool_unreachable") == {}


async def test_an_agent_that_refuses_the_store_is_named():
    world, replica = await settled()
    key = KEYS.agent("edge", "edge-1")
    world.put(key, replace(world.read(key, AgentRecord), refuses="it was restored"))
    assert samples(world, replica, "agent_refuses_store") == {("edge", "edge-1"): 1}


@pytest.mark.parametrize(
    ("doubt", "result", "optional", "reason"),
    [
        ("no-endpoints", {}, False, "NoEndpoints"),
        ("no-endpoints", {}, True, None),
        ("no-endpoints", {"answering": (SHOP.label,)}, False, None),
        ("terminating", {}, False, None),
        ("blocked", {}, False, None),
        ("blocked", {"silent": (SHOP.label,)}, False, "NoAnswer"),
    ],
)
async def test_a_service_is_down_if_it_has_no_endpoint_or_is_silent(doubt, result, optional, reason):
    world, replica = await settled()
    services = PoolServices(watched=(replace(SHOP, doubt=doubt),))
    world.put(
        KEYS.spec("EIPPool", "web"), replace(replica.cache.pool_specs()["web"], services=services, optional=optional)
    )
    key = KEYS.observed("edge", "edge-1", "pool", "web")
    world.put(key, replace(world.read(key, EdgePoolReport), service_probe=ServiceProbeResult("passing", **result)))
    assert samples(world, replica, "service_down") == ({("web", "team/shop", reason): 1} if reason else {})
