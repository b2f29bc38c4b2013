"""Every outage is in the history with its start, end and cause, and counts once in the pool's availability."""

from dataclasses import replace

import pytest

from fsm.health.uptime import DAY_MS, MAX_GAPS, add_gap, add_period, totals
from fsm.records.outages import Outage, Uptime
from orchestrator.leader import deleted_pools
from orchestrator.store.identity.generation import Meta
from tests.support.leader.model import KEYS, WEB
from tests.unit.leader.recording_world import RecordingWorld
from tests.unit.leader.status import CHECKED


async def running(*gateways, **options):
    site = RecordingWorld(*gateways or ("gw-a",), **options)
    await site.run(4)
    await site.recorder.save()
    return site


@pytest.mark.parametrize(("gateways", "code"), [(["gw-a"], "GatewayDead"), (["gw-a", "gw-b"], "SharedFault")])
async def test_outage_without_a_move_has_a_start_an_end_and_a_cause(gateways, code):
    site = await running(*gateways)
    await site.cut(8)
    assert site.history_summaries()[-1]["until"] is None and site.down_and_unobserved_s() == (8, 0)
    await site.heal()
    assert site.outages() == [("web", code, 8)]
    (row,) = [each for each in site.history_summaries() if each["outage_ms"]]
    assert row["at"] < row["until"] and row["outage_ms"] == 8000 and not row["moved"]
    assert " line " in row["why"]
    assert site.dump()["availability"][0]["percent"] == 50


async def test_service_outage_lasts_from_the_first_missed_check_to_the_first_passed_one():
    site = await running(spec=CHECKED)
    for result, seconds in ("passing", 2), ("doubtful", 2), ("failing", 4), ("doubtful", 9), ("passing", 2):
        site.gateways["gw-a"].service = result
        await site.run(seconds)
    assert site.outages() == [("web", "ServiceDown", 6)] and site.down_and_unobserved_s() == (6, 0)
    assert [each["what"] for each in site.history_summaries()[1:]] == ["service down", "service up"]
    (down, up), (outage,) = site.history_summaries()[1:], site.dump()["outages"]
    assert (down["at"], down["until"], up["outage_ms"]) == (outage["start"], outage["end"], 6000)


async def test_service_that_failed_during_a_stall_is_listed_once():
    site = await running(spec=CHECKED)
    for result, live in ("passing", True), ("failing", False), ("failing", True), ("doubtful", True), ("passing", True):
        site.gateways["gw-a"].service, site.live = result, live
        await site.run(2)
    assert [(x["what"], x["outage_ms"]) for x in site.history_summaries()[1:]] == [
        ("service down", None),
        ("service up", 2000),
    ]


@pytest.mark.parametrize(("spec", "hung", "unobserved_s"), [(CHECKED, 2, 9), (CHECKED, 1, 0), (WEB, 2, 0)])
async def test_time_in_which_no_gateway_checks_a_service_is_unobserved(spec, hung, unobserved_s):
    site = await running("gw-a", "gw-b", spec=spec)
    for gateway in site.gateways.values():
        gateway.service = "passing"
    await site.run(4)
    before_ms = site.dump()["availability"][0]["unobserved_ms"]
    for name in (site.machine().owner, site.machine().standby)[:hung]:
        site.gateways[name].agent = False
    await site.run(10)
    assert site.down_and_unobserved_s() == (0, before_ms / 1000 + unobserved_s)


async def test_reader_keeps_the_served_time_while_the_leaders_clock_is_behind():
    site = await running()
    site.step_ms -= 3_600_000
    await site.run(40)
    site.step_ms += 3_600_000
    assert site.down_and_unobserved_s() == (0, 40) and site.dump()["availability"][0]["percent"] == 100


def edge_measures(site, monkeypatch, ms):
    report = type(site.edges["edge-1"]).pool_report.__get__(site.edges["edge-1"])
    monkeypatch.setattr(site.edges["edge-1"], "pool_report", lambda *a: replace(report(*a), outage_estimate_ms=ms))


@pytest.mark.parametrize("autonomous", [True, False])
async def test_failover_counts_as_the_edge_measured_it_and_writes_no_other_key(autonomous, monkeypatch):
    site = await running("gw-a", "gw-b")
    site.edges["edge-1"].autonomous = autonomous
    site.power_cut(site.machine().owner)
    await site.run(2)
    for ms in (700.0, 957.0):
        edge_measures(site, monkeypatch, ms)
        await site.run(1)
    assert site.dump()["availability"][0]["down_ms"] == 957
    assert site.keys_under("history/outage/") == []


async def test_outage_that_ends_with_a_move_counts_once(monkeypatch):
    site = await running("gw-a", "gw-b")
    standby = site.machine().standby
    await site.cut(8)
    site.power_on(standby)
    await site.run(6)
    edge_measures(site, monkeypatch, 9000.0)
    await site.run(1)
    assert site.machine().last_move["outage_estimate_ms"] == 9000
    ((_, _, seconds),) = site.outages()
    assert site.down_and_unobserved_s() == (seconds, 0)


@pytest.mark.parametrize(
    ("name", "boot_id", "code", "expected"),
    [
        ("edge-1", "second", "ServerDown", (540, 0)),
        ("edge-1", "first", "NotObserved", (0, 540)),
        ("edge-1", "", "NotObserved", (0, 540)),
        ("another", "second", "NotObserved", (0, 540)),
    ],
)
async def test_time_without_a_leader_is_downtime_only_if_the_edge_rebooted(name, boot_id, code, expected):
    site = await running()
    site.clock.seconds += 540
    assert site.down_and_unobserved_s() == (0, 540), "also while nobody records"
    site.start(boot_id, name)
    await site.run(2)
    assert site.outages() == [(None, code, 540)] and site.down_and_unobserved_s() == expected


@pytest.mark.parametrize("code", ["ServerDown", "Restored"])
@pytest.mark.parametrize("gateways", [["gw-a"], ["gw-a", "gw-b"]])
async def test_gateway_is_not_blamed_until_it_has_connected_to_a_new_server(code, gateways):
    site = await running(*gateways)
    site.clock.seconds += 60
    if code == "Restored":
        site.put(KEYS.meta, Meta("second", restored_ms=site.wall_ms()))
        site.put(KEYS.machine("pool", "web"), replace(site.machine(), uptime=None))  # as in an older backup
    site.start("second")
    site.live = False  # the reports are from before
    await site.run(1)
    site.live = True
    await site.cut(5)
    await site.heal()
    assert site.outages() == [(None, code, 60), ("web", code, 6)]
    assert all("the server" in each["why"] for each in site.history_summaries()[1:])
    await site.cut(2)
    assert site.outages()[-1][1] != code


async def test_outage_lasts_across_a_change_of_leader_and_the_gap_counts_apart():
    site = await running()
    await site.cut(4)
    await site.recorder.save()
    site.clock.seconds += 100
    site.start(name="another")
    await site.run(4)
    await site.heal()
    assert site.outages() == [("web", "GatewayDead", 108), (None, "NotObserved", 100)]
    assert site.down_and_unobserved_s() == (8, 100)


@pytest.mark.parametrize("beats", [True, False])
async def test_takeover_is_a_gap_only_if_the_follower_saw_no_leader_at_work(beats):
    site = await running()
    follower, recorder = site.new_replica("another", "its own")
    site.put(KEYS.leader, {"name": "edge-1"})
    for beat in range(8):
        site.put(KEYS.heartbeat("orchestrator", "edge-1"), {"seq": beat * beats})
        await recorder.tick()
        site.clock.seconds += 1
    site.replica, site.recorder = site.elect(follower), recorder
    await site.run(1)
    assert site.outages() == ([] if beats else [(None, "NotObserved", 8)])


@pytest.mark.parametrize("step_s", [-3600, 3600])
async def test_step_of_the_wall_clock_does_not_change_an_outages_duration(step_s):
    site = await running()
    await site.cut(4)
    site.step_ms += step_s * 1000
    await site.run(4)
    await site.heal()
    assert site.outages()[0] == ("web", "GatewayDead", 8)
    assert site.down_and_unobserved_s() == (8, max(step_s, 0))


@pytest.mark.parametrize("error_s", [-50 * 86400, -3600, 3600])
@pytest.mark.parametrize("reboots", [0, 1, 2])
async def test_wrong_clock_that_is_corrected_leaves_earlier_and_later_time_intact(error_s, reboots):
    site = await running()
    await site.run(20)
    await site.recorder.save()
    site.step_ms += error_s * 1000
    for boot in range(reboots):
        site.start(f"boot {boot}")
        await site.run(1)
    await site.run(2)
    site.step_ms -= error_s * 1000
    await site.run(2)
    await site.cut(8)
    await site.heal()
    (row,) = site.dump()["availability"]
    assert row["served_ms"] >= 29_000 and 8000 <= row["down_ms"] <= 9000 and row["unobserved_ms"] <= 5000
    assert max(seconds for _, _, seconds in site.outages()) == 8


async def test_outage_that_began_under_a_slow_clock_does_not_grow_by_the_correction():
    site = await running()
    site.step_ms -= 3_600_000
    await site.cut(4)
    site.step_ms += 3_600_000
    await site.run(6)
    assert site.down_and_unobserved_s() == (6, 4)
    await site.heal()
    assert ("web", "GatewayDead", 10) in site.outages() and site.down_and_unobserved_s() == (6, 4)


async def test_paused_leader_and_silent_agents_are_unobserved_time():
    site = await running()
    site.clock.seconds += 20
    await site.run(1)
    site.edges["edge-1"].reachable = False
    await site.cut(9)
    site.edges["edge-1"].reachable = True
    await site.heal()
    assert [each[:2] for each in site.outages()] == [(None, "NotObserved"), ("web", "NotObserved")]
    assert site.down_and_unobserved_s() == (0, 28.5)


async def test_idle_leader_writes_only_a_checkpoint_every_ten_seconds():
    site = await running()
    revision = site.server.revision
    await site.run(21)
    written = [change.key for _, changes in site.server.since(revision) for change in changes]
    assert [key for key in written if not key.startswith(KEYS.heartbeats_prefix)] == [KEYS.checkpoint] * 2


async def test_overwritten_outages_still_count_and_the_rest_expires_with_a_deleted_pool(monkeypatch):
    monkeypatch.setattr("fsm.pool.outages.MAX_OUTAGES", 2)
    site = await running()
    for seconds in (1, 2, 3):
        await site.cut(seconds)
        await site.heal()
    assert [each[2] for each in site.outages()] == [2, 3] and site.down_and_unobserved_s() == (6, 0)
    site.replica.offer(site.specs[0])
    await site.run(4)
    assert site.dump()["machines"] == [] and len(site.outages()) == 2
    site.step_ms += deleted_pools.RETENTION_MS
    await site.run(1)
    assert site.keys_under("history/") == []


@pytest.mark.parametrize("value", ["text", {"at_ms": 2**62, "periods": [{"code": "", "cause": "", "start_ms": 2**62}]}])
async def test_corrupt_checkpoint_and_gaps_are_reported_and_replaced(value):
    site = await running()
    for key in (KEYS.checkpoint, KEYS.gaps):
        site.put(key, value)
    assert len(site.dump()["problems"]) == 2
    site.start()
    await site.run(1)
    assert "problems" not in site.dump()


def test_totals_cover_thirty_days():
    days = add_period({}, 100 * DAY_MS + 1000, 3000)
    assert days == {99: 2000, 100: 1000}
    assert [totals(Uptime(1, days), (), day * DAY_MS).down_ms for day in (128, 129, 130)] == [3000, 1000, 0]
    assert len(add_period(days, 200 * DAY_MS + 1, 90 * DAY_MS)) == 30


def test_gaps_are_bounded_and_keep_their_sums():
    gaps = ()
    for n in range(1, 301):
        gaps = add_gap(gaps, Outage(str(n % 3), "", n * 60_000, n * 60_000 + 7000, 7000, observed=n % 3 == 0))
    assert len(gaps) == MAX_GAPS
    assert totals(Uptime(1), gaps, DAY_MS)[2:] == (100 * 7000, 200 * 7000)
