"""The leader and status say before a move that conntrack sync would not protect a pool's flows."""

from dataclasses import replace

import pytest

from fsm.records import NodeReport, SyncReport
from tests.support.leader.model import MAIL, WEB
from tests.unit.leader.status import conditions, settled_on_gw_a, status_verdict

SESSION_POOL = replace(WEB, session_addresses=("10.10.0.200",))


@pytest.mark.parametrize(
    ("reporter", "peers", "reason"),
    [
        ("gw-a", {"gw-b": "silent"}, "PeerSilent"),
        ("gw-a", {}, "PeerSilent"),
        ("gw-a", {"gw-b": "lagging"}, "PeerLagging"),
        ("gw-b", {"gw-a": "syncing"}, "PeerSyncing"),
        ("gw-b", {"gw-a": "failing"}, "ReplicasRejected"),
        ("gw-b", {"gw-a": "stopped"}, "SyncStopped"),
    ],
)
async def test_impaired_conntrack_sync_raises_a_condition_but_does_not_block_failover(reporter, peers, reason):
    world, leader = await settled_on_gw_a(SESSION_POOL, MAIL)
    world.lan[reporter] = NodeReport(f"i-{reporter}", True, sync=SyncReport(peers))
    await world.round(leader, ticks=4)
    assert [(each.type, each.reason) for each in world.machine().conditions] == [("FlowsUnprotected", reason)]
    assert conditions(world, "mail") == set()
    word, text = status_verdict(world)
    assert word == "DEGRADED" and "a move to gw-b would break connections" in text
    world.power_cut("gw-a")
    await world.round(leader, ticks=8)
    assert world.state() == ("ActiveHealthy", "gw-b") and conditions(world) == {"NoStandby"}


async def test_connections_that_ipvs_serves_outside_conntrack_are_unprotected_although_sync_works():
    world, leader = await settled_on_gw_a(SESSION_POOL)
    world.lan["gw-a"] = NodeReport("i-gw-a", True, sync=SyncReport({"gw-b": "ok"}, ipvs=("web",)))
    await world.round(leader, ticks=4)
    assert [(each.type, each.reason) for each in world.machine().conditions] == [
        ("FlowsUnprotected", "TranslatedByIpvs")
    ]
    word, text = status_verdict(world)
    assert word == "DEGRADED" and "net.ipv4.vs.conntrack=1" in text
    assert world.state() == ("ActiveHealthy", "gw-a")
