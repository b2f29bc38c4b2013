"""What is sent and when, on a manual clock."""

import json

import pytest
from structlog.testing import capture_logs

from orchestrator.notify import changes
from orchestrator.status.mute import Mute, mute_notes
from tests.support.leader.model import KEYS
from tests.unit.notify.notifying_site import SECRET, NotifyingSite


@pytest.fixture
async def site(tmp_path):
    made = NotifyingSite(tmp_path)
    await made.run(3)
    yield made
    await made.world.server.close()


async def test_failover_and_recovery_send_one_notification_each(site):
    site.show("OUTAGE", dead=["gw-a"])
    await site.run(1)
    site.show("DEGRADED", "gw-b", dead=["gw-a"])
    await site.run(6)
    (event,) = site.events()
    assert (event["previous_verdict"], event["verdict"]) == ("OK", "DEGRADED")
    assert event["moves"] == ({"previous_owner": "gw-a", "owner": "gw-b", "cause": "bfd down", "pools": ("web",)},)
    await site.run(100)
    site.show("DEGRADED", "gw-b")
    await site.run(8)
    site.show("OK", "gw-b")
    await site.run(6)
    assert site.verdicts() == site.verdicts("mail") == ["DEGRADED", "OK"]
    assert site.sent[-1].message["title"] == "bgplb OK: gw-a is ready again"


async def test_health_checks_that_fail_one_after_another_are_one_outage(site):
    site.show("DEGRADED", "gw-b", condition="ServiceDegraded")
    await site.run(10)
    site.show("OUTAGE", "gw-b", condition="ServiceDown")
    await site.run(60)
    assert [job.message["title"] for job in site.sent] == ["bgplb OUTAGE: nobody serves web"] * 2


async def test_outage_of_a_second_pool_sends_another_notification(site):
    for pools in (["web"], ["web", "mail"]):
        site.show("OUTAGE", condition="ServiceDown", pools=pools)
        await site.run(6)
    assert [event["unserved_pools"] for event in site.events()] == [("web",), ("mail", "web")]


async def test_new_and_deleted_pools_and_glitches_send_no_notification(site):
    for word, pools in [("OK", ["web", "new"]), ("OUTAGE", ["web", "new"]), ("OK", ["new"])]:
        site.show(word, pools=pools)
        await site.run(2)
    await site.run(60)
    assert site.sent == []
    site.show("OK", "gw-b", pools=["new"])
    await site.run(6)
    assert site.sent[0].message["title"] == "bgplb OK: new moved to gw-b"


async def test_failover_of_a_thousand_pools_sends_one_short_notification(site):
    pools = [f"pool-{number}" for number in range(1000)]
    site.show("OK", pools=pools)
    await site.run(2)
    site.show("DEGRADED", "gw-b", dead=["gw-a"], pools=pools)
    await site.run(60)
    (event,) = site.events()
    assert len(event["moves"][0]["pools"]) == 1000
    assert site.sent[0].message["title"] == "bgplb DEGRADED: 1000 pools moved to gw-b"
    assert len(site.sent[0].message["message"]) < 400


@pytest.mark.parametrize(("half_period_s", "most"), [(2, 1), (20, 7)])
async def test_flapping_status_sends_rate_limited_notifications(site, half_period_s, most):
    for _ in range(600 // half_period_s):
        for word in ("OUTAGE", "OK"):
            site.show(word)
            await site.run(half_period_s, 2)
    assert len(site.verdicts()) <= most and site.verdicts()[-1] == "OUTAGE"
    await site.run(round(changes.HOLD_DOWN_S.longest), 10)
    assert site.verdicts()[-1] == "OK"
    site.show("OUTAGE")
    await site.run(6)
    assert site.verdicts()[-1] == "OUTAGE", "worse news is never held down"


@pytest.mark.parametrize(("held", "glitch"), [("OK", "OUTAGE"), ("OK", "DEGRADED"), ("DEGRADED", "OUTAGE")])
async def test_a_glitch_is_not_reported_while_other_news_is_held_down(site, held, glitch):
    site.show(held)
    await site.run(10)
    for owner in ("gw-b", "gw-a") * 3:
        site.show(held, owner)
        await site.run(10)
    site.show(held, "gw-a" if site.events()[-1]["moves"][0]["owner"] == "gw-b" else "gw-b")
    before, waiting = site.events(), site.status
    await site.run(round(changes.MAX_UNSETTLED_S) + 1)
    site.show(glitch)
    await site.run(1)
    site.status = waiting
    await site.run(10)
    assert site.events() == before
    await site.run(round(changes.HOLD_DOWN_S.longest), 10)
    assert site.verdicts()[len(before) :] == [held]


async def test_notifications_are_sent_once_across_restarts_and_leader_changes(site):
    site.failing.add("mail")
    site.show("OUTAGE")
    await site.run(6)
    site.start("orch-1")
    site.start("orch-2")
    await site.run(60)
    assert (site.verdicts(), site.verdicts("mail")) == (["OUTAGE"], [])
    del site.running["orch-1"]
    site.leader, site.failing = "orch-2", set()
    await site.run(60)
    assert site.events() == site.events("mail") and site.verdicts() == ["OUTAGE"]


async def test_reboot_sends_no_notification_unless_the_site_stays_down(site):
    for down_s, expected in [(30, []), (60, ["OUTAGE", "OK"])]:
        site.start("orch-1")
        site.show("OUTAGE")
        await site.run(down_s)
        site.show("OK")
        await site.run(10)
        assert site.verdicts() == expected


async def test_last_active_notifier_reports_an_etcd_outage_and_the_next_leader_its_recovery(site):
    site.start("orch-2")
    await site.run(2)
    site.etcd_up = False
    await site.run(30)
    site.start("orch-1")
    await site.run(60)
    (event,) = site.events()
    assert event["verdict"] == "UNKNOWN" and "etcd does not answer" in event["reasons"][0]
    site.etcd_up, site.leader = True, "orch-2"
    await site.run(10)
    assert [(each["verdict"], each["orchestrator"]) for each in site.events()[1:]] == [("OK", "orch-2")]


async def test_hanging_notification_receiver_delays_no_other_and_later_gets_messages_in_order(site):
    site.hanging.add("mail")
    for word in ("OUTAGE", "OK"):
        site.show(word)
        await site.run(6)
    assert (site.verdicts(), site.attempts.count("mail")) == (["OUTAGE", "OK"], 1)
    site.hanging.clear()
    await site.run(3)
    assert site.verdicts("mail") == ["OUTAGE", "OK"]


async def test_notification_retries_are_bounded_and_reported_without_exposing_the_url(site):
    site.failing.add("mail")
    site.show("OUTAGE")
    with capture_logs() as logs:
        await site.run(3600, 10)
    assert site.attempts.count("mail") < 15
    assert site.report("mail").items() >= {"queued": 1, "dropped": 0, "error": "HTTP status 500"}.items()
    assert [(each["event"], each["log_level"]) for each in logs] == [
        ("status changed", "error"),
        ("notification delivered", "info"),
        ("notification failed; retrying", "warning"),
    ]
    stored = site.world.server.items[KEYS.notifications].value, (site.folder / "orch-1.json").read_bytes()
    assert SECRET not in repr([logs, stored, site.running["orch-1"].report(), site.sent])
    await site.run(24 * 3600, 3600)
    attempts = len(site.attempts)
    await site.run(7200, 3600)
    assert len(site.attempts) == attempts
    assert site.report("mail").items() >= {"queued": 0, "dropped": 1}.items()


async def test_rejected_notification_does_not_block_later_ones(site):
    site.rejected_type = "warning"
    site.show("DEGRADED", dead=["gw-b"])
    await site.run(600, 10)
    assert site.report("phone").items() >= {"queued": 0, "dropped": 1, "error": "HTTP status 400"}.items()
    site.show("OUTAGE")
    await site.run(6)
    assert site.verdicts() == ["OUTAGE"]


async def test_heartbeat_pings_are_sent_only_while_status_is_ok(site):
    site.configure("monitor", heartbeat_s=10)
    site.start("orch-2")
    await site.run(25)
    assert [job.action for job in site.sent] == ["ping"] * 3
    site.show("DEGRADED")
    await site.run(30)
    assert len(site.sent) == 3
    site.show("OK")
    await site.run(1)
    assert len(site.sent) == 4


async def test_invalid_receivers_file_keeps_the_previous_receivers(site):
    site.configure("phone", **{f"http://{SECRET}": 1})
    site.show("OUTAGE")
    await site.run(6)
    assert site.verdicts("mail") == ["OUTAGE"]
    problem = site.running["orch-1"].report()["problem"]
    assert "receivers[0]" in problem and SECRET not in problem


async def test_a_site_without_receivers_logs_changes_and_stores_nothing(tmp_path):
    site = NotifyingSite(tmp_path)
    (tmp_path / "notifications.yaml").unlink()
    await site.run(2)
    site.show("DEGRADED", dead=["gw-b"])
    with capture_logs() as logs:
        await site.run(20)
    assert [(each["log_level"], each["reasons"]) for each in logs] == [("warning", ("gateway gw-b is dead",))]
    assert KEYS.notifications not in site.world.server.items and not list(tmp_path.iterdir())


async def test_new_message_skips_the_retry_delay_and_no_older_one_follows_it(site):
    site.failing.add("mail")
    site.show("DEGRADED", "gw-b", dead=["gw-a"])
    await site.run(700, 10)
    site.failing.clear()
    site.show("OUTAGE", "gw-b", dead=["gw-a"], condition="ServiceDown")
    await site.run(6)
    (event,), missed = site.events("mail"), site.sent[0].message
    assert (event["verdict"], event["missed"]) == ("OUTAGE", [missed["event"]])
    assert [move["owner"] for move in event["moves"]] == ["gw-b"]
    assert site.sent[-1].message["message"].endswith(missed["title"])
    await site.run(1200, 60)
    assert site.verdicts("mail") == ["OUTAGE"] and site.report("mail")["queued"] == 0


async def test_rejected_backlog_is_dropped_and_the_newest_message_is_tried_alone(site):
    site.failing.add("mail")
    site.show("DEGRADED", dead=["gw-b"])
    await site.run(60, 5)
    site.rejected_type = "failure"
    site.show("OUTAGE")
    await site.run(5)
    assert site.report("mail").items() >= {"queued": 1, "dropped": 1}.items()
    site.rejected_type, site.failing = "", set()
    await site.run(1)
    assert [(each["verdict"], each.get("missed")) for each in site.events("mail")] == [("OUTAGE", None)]


async def test_first_receiver_is_notified_of_an_etcd_outage_after_a_reboot(tmp_path):
    site = NotifyingSite(tmp_path)
    site.configure()
    await site.run(3)
    site.configure("phone")
    await site.run(2)
    site.etcd_up = False
    site.start("orch-1")
    await site.run(60)
    assert site.verdicts() == ["UNKNOWN"]


async def test_heartbeat_is_early(site):
    site.configure("monitor", heartbeat_s=60)
    await site.run(56)
    assert len(site.sent) == 2


async def test_queue_that_was_stored_without_recipients_is_delivered(tmp_path):
    event = dict.fromkeys(("id", "kind", "time", "orchestrator", "previous_verdict", "summary"), "")
    queue = [{"event": event | {"verdict": "OUTAGE"}, "at_ms": 0, "receivers": ["mail"]}]
    stored = {"version": 3, "sender": "orch-1", "queue": queue, "deliveries": {"mail": {"error": "x"}}, "schema": 1}
    (tmp_path / "orch-1.json").write_text(json.dumps(stored))
    site = NotifyingSite(tmp_path)
    await site.run(3)
    assert (site.verdicts(), site.verdicts("mail")) == ([], ["OUTAGE"])


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [("OK", "OK", []), ("OK", "OUTAGE", ["OUTAGE"]), ("OUTAGE", "OK", ["OK"]), ("OUTAGE", "OUTAGE", ["OUTAGE"])],
)
async def test_mute_only_logs_and_its_end_reports_what_is_wrong_or_new(site, before, after, expected):
    site.show(before)
    await site.run(6)
    site.sent.clear()
    await site.running["orch-1"].mute(300)
    with capture_logs() as logs:
        for word in (*("UNKNOWN", "OK") * 4, "UNKNOWN", after):
            site.show(word)
            await site.run(25, 5)
    assert site.sent == [] and len(logs) == 10
    assert mute_notes(site.world.server.items[KEYS.notifications])
    await site.run(100, 5)
    assert site.verdicts() == expected
    assert all((each["previous_verdict"], each["hold_down_s"]) == (before, 0) for each in site.events())
    assert not mute_notes(site.world.server.items[KEYS.notifications])


async def test_mute_survives_a_reboot_without_etcd_and_can_be_ended_early(site):
    site.etcd_up = False
    await site.running["orch-1"].mute(3600)
    site.start("orch-1")
    await site.run(100, 5)
    assert site.sent == []
    await site.running["orch-1"].mute(0)
    await site.run(1)
    assert site.verdicts() == ["UNKNOWN"]


async def test_mute_from_a_follower_with_an_old_state_reaches_the_leader_and_repeats_nothing(site):
    site.start("orch-2")
    follower = site.running.pop("orch-2")
    site.show("OUTAGE")
    await site.run(6)
    site.etcd_up = False
    await follower.mute(3600)
    site.etcd_up, site.running["orch-2"] = True, follower
    site.show("OK")
    await site.run(60, 5)
    assert site.verdicts() == ["OUTAGE"]
    await follower.mute(0)
    await site.run(10)
    assert site.verdicts() == ["OUTAGE", "OK"]


def test_clock_that_is_set_back_a_day_does_not_extend_a_mute():
    mute = Mute(1, since_ms=90_000_000, until_ms=90_060_000)
    assert mute.is_active(89_990_000) and not mute.is_active(3_600_000)


async def test_hourly_limit_does_not_hold_back_the_outage_of_another_pool(site):
    for word in ("DEGRADED", "OK") * 3:
        site.show(word)
        await site.run(6)
    for pool in ("web", "mail"):
        site.show("OUTAGE", condition="ServiceDown", pools=[pool])
        await site.run(6)
        assert site.events()[-1]["unserved_pools"] == (pool,) and site.events()[-1]["hold_down_s"]
