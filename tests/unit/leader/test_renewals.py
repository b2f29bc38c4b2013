"""After a start or stall, stored heartbeats and reports prove nothing until they are renewed."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from fsm.records import EdgeReport, GatewayObservation
from orchestrator.status import view
from orchestrator.status.availability import confirmed_gateways
from orchestrator.status.verdict import displayed_states, verdict
from orchestrator.store.port import Change
from orchestrator.store.session.renewals import Renewals
from orchestrator.tasks.idle import Pace
from tests.support.leader.model import KEYS
from tests.support.leader.policy_site import ONE, WEB, active

OWN, GATEWAY = KEYS.heartbeat("orchestrator", "vps"), KEYS.heartbeat("node", "gw-a")


class Watch:
    """An orchestrator that has just read the heartbeats from before a reboot."""

    def __init__(self):
        self.own, self.now_s = SimpleNamespace(key=OWN, seq=0), 100.0
        self.renewals = Renewals(KEYS, self.own, 1.0, watch_pace=None)
        self.deliver(OWN, GATEWAY, seq=5000)

    def deliver(self, *keys, seq):
        self.renewals.on_changes([Change(key, b'{"seq": %d}' % seq, 1, 1, 1) for key in keys], self.now_s)

    def beat(self, times, *others):
        for _ in range(times):
            self.now_s += 0.25
            self.own.seq += 1
            self.deliver(OWN, *others, seq=self.own.seq)
        return self.pending()

    def pending(self):
        return self.renewals.pending(self.now_s)


def test_stored_heartbeat_is_awaited_until_it_has_been_renewed_twice():
    watch = Watch()
    assert [watch.pending(), watch.beat(1, GATEWAY), watch.beat(1, GATEWAY)] == [["gw-a", "vps"], ["gw-a"], []]


def test_silent_agent_is_awaited_until_it_is_stale_and_not_again_when_it_returns():
    watch = Watch()
    assert [watch.beat(8), watch.beat(1), watch.beat(1, GATEWAY)] == [["gw-a"], [], []]


def test_idle_agent_is_awaited_for_as_long_as_a_dead_ones_lease_could_last():
    watch = Watch()
    watch.renewals.on_changes([Change(GATEWAY, b'{"seq": 1, "idle": true}', 1, 2, 1)], watch.now_s)
    assert [watch.beat(20), watch.beat(1)] == [["gw-a"], []]


@pytest.mark.parametrize(("gap_s", "woken", "pending"), [(1.4, False, []), (1.5, False, ["vps"]), (1.0, True, ["vps"])])
def test_resting_watch_allows_for_the_longer_interval_of_the_lease(gap_s, woken, pending):
    watch, pace = Watch(), Pace()
    watch.renewals = Renewals(KEYS, watch.own, 1.0, watch_pace := Pace(pace))
    watch.beat(3)
    watch_pace.slow_down()
    if woken:
        pace.wake()
    watch.now_s += gap_s
    assert watch.pending() == pending


def test_idle_orchestrator_finds_a_stall_by_the_responses_of_its_watch():
    watch = Watch()
    watch.beat(3, GATEWAY)
    watch.own.pace = Pace()
    watch.own.pace.slow_down()
    for pause_s, pending in [(0.5, [])] * 9 + [(1.5, ["gw-a", "vps"])]:
        watch.now_s += pause_s
        watch.renewals.on_watch_progress(watch.now_s)
        assert watch.pending() == pending


def test_expired_agent_is_not_awaited():
    watch = Watch()
    watch.renewals.on_changes([Change(GATEWAY, None, 0, 2, 0)], watch.now_s)
    assert watch.beat(1) == []


def test_heartbeats_that_were_buffered_during_a_stall_are_no_renewals():
    watch = Watch()
    assert watch.beat(20, GATEWAY) == []
    watch.now_s, watch.own.seq = watch.now_s + 3, 32
    assert watch.pending() == ["gw-a", "vps"]
    for seq in range(21, 33):
        watch.deliver(OWN, GATEWAY, seq=seq)
    assert [watch.pending(), watch.beat(1), watch.beat(2, GATEWAY)] == [["gw-a", "vps"], ["gw-a"], []]


@pytest.mark.parametrize("value", [b"", b"[]", b'{"seq": "1"}', b"\xff"])
def test_unreadable_heartbeat_does_not_end_the_wait(value):
    watch = Watch()
    watch.own.seq = 1
    watch.renewals.on_changes([Change(OWN, value, 1, 2, 1)], watch.now_s)
    assert "vps" in watch.pending()


def status_of(items, earlier=(), **options):
    items = items | {KEYS.leader: replace(items[KEYS.leader], value=b'{"name": "vps"}')}
    cache = view.cache_from_snapshots({key: items[key] for key in earlier}, items, KEYS)
    status = view.status(items, KEYS, cache, revision=1, age_ms=0, **options)
    return status, verdict(status), confirmed_gateways(cache, 0.0)


async def test_status_is_unknown_and_blames_no_host_while_heartbeats_are_awaited():
    items = (await active(WEB)).server.items
    assert status_of(items)[1]["word"] == "OK"
    status, result, _ = status_of(items, [GATEWAY], unrenewed=["gw-a"])
    assert (result["word"], result["reason_codes"]) == ("UNKNOWN", ["NotRenewed"])
    assert displayed_states(status)[ONE.pool] == "Unconfirmed"


@pytest.mark.parametrize("old", [KEYS.host_report("edge", "edge-1"), KEYS.observed("edge", "edge-1", "pool", ONE.pool)])
async def test_heartbeat_of_a_restarted_agent_does_not_renew_its_reports(old):
    items = {key: replace(kv, lease=2) for key, kv in (await active(WEB)).server.items.items()}
    assert (status_of(items)[1]["word"], status_of(items, [GATEWAY])[2]) == ("OK", {"gw-a", "gw-b"})
    items[old] = replace(items[old], lease=1)
    assert (status_of(items)[1]["word"], status_of(items, [GATEWAY])[2]) == ("DEGRADED", {"gw-b"})


async def test_edge_without_probe_results_does_not_confirm_a_silent_owner():
    site, key = await active(WEB), KEYS.host_report("edge", "edge-1")
    site.put(key, replace(site.read(key, EdgeReport), gateways=dict.fromkeys(site.gateways, GatewayObservation())))
    _, result, confirmed = status_of(site.server.items, [KEYS.heartbeat("node", name) for name in site.gateways])
    assert (result["word"], confirmed) == ("UNKNOWN", set())
