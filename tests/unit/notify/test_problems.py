"""Each problem's beginning, reminders and end, with real verdicts and on virtual time."""

import pytest

from fsm.problems import WarningKind
from orchestrator.notify.acknowledging import Request
from orchestrator.status.host_warnings import add_host_warnings
from orchestrator.status.mute import acknowledgements
from orchestrator.status.verdict import with_verdict
from orchestrator.store.schema.key_text import MAX_VALUE_BYTES
from orchestrator.store.schema.records import encode
from tests.support.cli import documents
from tests.support.leader.model import KEYS
from tests.unit.notify.notifying_site import NotifyingSite

DAY = 86_400
FULL, FILLING = (WarningKind.DISK.report("/var", urgent=urgent, state=urgent) for urgent in (True, False))
TABLE = WarningKind.CONNTRACK.report(urgent=True, state="nearly full", limit=1, size=4)
OLD = WarningKind.OUTDATED_PARTS.report(date="2026-01-01")
DISK, STANDBY = "disk/edge-1/var", "GatewayDown/gw-b"
SERVICE_OFF = documents.condition("ServiceDown", reason="PassingNowhere")


def pool(*conditions, **fields):
    return documents.pool(*conditions, last_move=None, **fields)


class UnevenSite(NotifyingSite):
    def show(self, _word):
        self.dead, self.warnings, self.pools, self.errors = set(), {}, [pool()], []
        self.compute, self.age_ms = [], 0

    @property
    def status(self):
        a, b = (
            documents.gateway(name, "dead", agent="expired")
            if name in self.dead
            else documents.gateway(name, agent="fresh")
            for name in ("gw-a", "gw-b")
        )
        acknowledged = acknowledgements(self.world.server.items.get(KEYS.notifications))
        status = documents.site(*self.pools, a=a, b=b, acknowledged=acknowledged, problems=self.errors)
        status["store"]["age_ms"] = self.age_ms
        status["agents"] = [{"name": name, "role": "node", "version": "1"} for name in self.compute]
        return with_verdict(add_host_warnings(status, (x for x in self.warnings.items() if x[0] not in self.dead)))

    async def news(self, seconds, step_s=5):
        """Run, and return for each new message the IDs that began (+), ended (-) or last (=)."""
        before = len(self.events())
        await self.run(seconds, step_s)
        signs = {"begun": "+", "ended": "-", "lasting": "="}
        return [
            " ".join(sign + id_ for key, sign in signs.items() for item in event[key] for id_ in item["ids"])
            for event in self.events()[before:]
        ]

    def acknowledge(self, name, seconds, on="orch-1"):
        return self.running[on].acknowledge(Request((name,), seconds, "known"))


@pytest.fixture
async def site(tmp_path):
    """Its standby is dead, and that was reported."""
    made = UnevenSite(tmp_path)
    await made.run(3)
    made.dead.add("gw-b")
    assert await made.news(60) == [f"+{STANDBY}"]
    yield made
    await made.world.server.close()


async def test_later_problems_are_announced_and_ended_one_by_one(site):
    site.warnings["edge-1"] = [FULL]
    assert await site.news(25) == [f"+{DISK}"]
    message = site.sent[-1].message
    assert message["title"] == f"bgplb DEGRADED: edge-1: {FULL.detail}" and FULL.fix in message["message"]
    site.warnings["gw-a"] = [TABLE]
    assert await site.news(25) == ["+conntrack/gw-a"]
    del site.warnings["edge-1"]
    assert await site.news(600) == [f"-{DISK}"]
    assert [event["kind"] for event in site.events()] == ["change", "problem", "problem", "problem"]


async def test_a_title_begins_with_the_news_and_not_with_a_worse_old_fault(site):
    site.dead.clear()
    site.pools = [pool(SERVICE_OFF)]
    await site.run(3600, 5)
    old = site.sent[-1].message["title"].removeprefix("bgplb OUTAGE: ")
    site.dead.add("gw-b")
    assert await site.news(60) == [f"+{STANDBY}"]
    assert site.sent[-1].message["title"] == f"bgplb OUTAGE: {site.events()[-1]['begun'][0]['text']}; still: {old}"


@pytest.mark.parametrize("lasts", [True, False])
async def test_a_receiver_that_was_unreachable_for_days_hears_only_of_a_problem_that_lasts(site, lasts):
    await site.acknowledge("gw-b", 30 * DAY)
    await site.run(60, 5)
    site.failing.add("phone")
    site.warnings["edge-1"] = [FILLING]
    await site.run(200, 5)
    site.warnings["edge-1"] *= lasts
    await site.run(3 * DAY, 3600)
    site.failing.clear()
    assert await site.news(700, 50) == [f"+{DISK}"] * lasts


async def test_a_note_is_announced_and_again_each_time_it_becomes_urgent(site):
    for warning, expected in [(FILLING, [f"+{DISK}"]), (FULL, [f"+{DISK}"]), (FILLING, []), (FULL, [f"+{DISK}"])]:
        site.warnings["edge-1"] = [warning]
        assert await site.news(200) == expected


async def test_outdated_parts_of_a_healthy_site_give_one_warning_a_month(site):
    site.dead.clear()
    assert await site.news(30) == [f"-{STANDBY}"]
    site.warnings = {"gw-a": [OLD], "gw-b": [OLD]}
    assert await site.news(100) == ["+build/gw-a +build/gw-b"]
    assert (site.verdicts()[-1], site.sent[-1].message["type"]) == ("OK", "warning")
    assert len(await site.news(65 * DAY, DAY)) == 2


async def test_glitches_consequences_and_changing_texts_are_no_news(site):
    site.pools = [pool("ServiceDegraded", "FewStandbys")]
    site.warnings["edge-1"] = [FULL]
    await site.run(5)
    site.warnings.clear()
    assert await site.news(100) == []
    for attempt in range(4):
        site.errors = [f"gateway gw-a: bird: attempt {attempt} failed"]
        assert await site.news(30) == ([] if attempt else ["+Problem/gw-a/bird"])


async def test_a_problem_that_comes_and_goes_is_announced_once(site):
    for warnings in [[FULL], []] * 100:
        site.warnings["edge-1"] = warnings
        await site.run(10, 5)
    assert len(site.events()) == 2


async def test_a_site_that_never_settles_still_announces_a_warning(site):
    site.warnings["edge-1"] = [FULL]
    for owner in ["gw-c", "gw-d"] * 35:
        site.pools = [pool(owner=owner)]
        await site.run(2)
    assert [item["ids"] for event in site.events()[1:] for item in event["begun"]] == [(DISK,)]


async def test_ever_new_problems_give_few_messages_and_a_bounded_state(site):
    for minute in range(60):
        site.errors = [f"file-{minute}-{number}: {'x' * 390}" for number in range(50)]
        await site.run(60, 20)
    assert len(site.events()) < 15
    assert len(encode(site.running["orch-1"]._state.value)) < MAX_VALUE_BYTES


async def test_a_problem_of_many_pools_hides_neither_its_next_pool_nor_another_problem(site):
    site.pools = [pool(name=f"pool-{number}", state="Held") for number in range(30)]
    await site.run(60, 20)
    site.pools.append(pool(state="Held"))
    assert await site.news(60, 20) == ["+PoolHeld/web"]
    site.pools = [pool(name=f"pool-{number:050}", state="Held") for number in range(1500)]
    await site.run(80, 20)
    site.warnings["edge-1"] = [FULL]
    assert await site.news(80, 20) == [f"+{DISK}"]


async def test_reminders_slow_down_and_survive_restarts_and_a_new_leader(site):
    days = []
    for day in range(1, 100):
        site.running.clear()
        site.leader = f"orch-{day % 2}"
        site.start(site.leader)
        if news := await site.news(DAY, DAY // 4):
            assert news == [f"={STANDBY}"]
            days.append(day)
    assert days == [1, 3, 7, 15, 31, 61, 91]
    assert site.sent[-1].message["title"] == "bgplb DEGRADED: reminder: gateway gw-b is dead"


async def test_a_problem_does_not_end_because_its_host_or_etcd_is_down(site):
    site.dead, site.warnings = set(), {"gw-b": [TABLE]}
    assert await site.news(60) == [f"+conntrack/gw-b -{STANDBY}"]
    site.dead = {"gw-b"}
    assert await site.news(600) == [f"+{STANDBY}"]
    site.etcd_up = False
    assert await site.news(600) == [""]


async def test_what_began_during_a_mute_is_announced_at_its_end(site):
    await site.running["orch-1"].mute(300)
    site.warnings["edge-1"] = [FULL]
    assert await site.news(290) == []
    assert await site.news(100) == [f"+{DISK}"]


async def test_an_acknowledged_problem_is_silent_until_its_time_is_up_and_hides_no_other(site):
    site.start("orch-2")
    assert await site.acknowledge("gw-b", 10 * DAY, on="orch-2") == [STANDBY]
    assert await site.news(60) == [""]
    (event,) = site.events()[-1:]
    assert (event["verdict"], event["failed_gateways"], event["recovered_gateways"]) == ("OK", ("gw-b",), ())
    await site.running["orch-1"].mute(10)
    assert await site.news(9 * DAY, DAY) == []
    site.warnings["edge-1"] = [FULL]
    assert await site.news(60) == [f"+{DISK}"]
    site.warnings.clear()
    assert await site.news(60) == [f"-{DISK}"]
    assert await site.news(DAY + 3600, 600) == [f"={STANDBY}"]
    assert site.verdicts() == ["DEGRADED", "OK", "DEGRADED", "OK", "DEGRADED"]


async def test_an_acknowledgement_ends_with_its_problem(site):
    await site.acknowledge(STANDBY, DAY)
    for well_s, verdict in [(60, "OK"), (400, "DEGRADED")]:
        site.dead.clear()
        await site.run(well_s, 10)
        site.dead.add("gw-b")
        assert await site.news(30) == [f"+{STANDBY}"]
        assert site.verdicts()[-1] == verdict


async def test_acknowledging_a_note_does_not_cover_its_escalation(site):
    site.dead, site.warnings = set(), {"edge-1": [FILLING]}
    await site.acknowledge("disk", 9 * DAY)
    await site.run(100, 5)
    site.warnings["edge-1"] = [FULL]
    assert await site.news(30) == [f"+{DISK}"] and site.verdicts()[-1] == "DEGRADED"
    assert await site.news(DAY, DAY) == [f"={DISK}"]


async def test_an_acknowledged_outage_stays_one_without_reminders(site):
    site.dead, site.pools = set(), [pool(SERVICE_OFF)]
    await site.run(30, 5)
    await site.acknowledge("web", 9 * DAY)
    assert await site.news(8 * DAY, DAY) == []
    assert site.status["verdict"]["reason_codes"] == ["ServiceDown"]
    assert await site.acknowledge("web", 0) == ["ServiceDown/web"]
    assert await site.news(10) == ["=ServiceDown/web"]


@pytest.mark.parametrize(("name", "seconds"), [("gw-a", 1), ("Gateway", 1), ("", 1), ("gw-b", 0)])
async def test_only_a_present_problem_can_be_acknowledged(site, name, seconds):
    with pytest.raises(LookupError, match="bgplb problem list"):
        await site.acknowledge(name, seconds)


async def test_an_optional_service_comes_and_goes_without_a_message(site):
    for conditions in ([SERVICE_OFF], [], [SERVICE_OFF]):
        site.pools = [pool(*conditions, optional=True)]
        assert await site.news(100) == []


async def test_making_a_dead_service_optional_is_no_recovery(site):
    for optional in (False, True):
        site.pools = [pool(SERVICE_OFF, optional=optional)]
        await site.run(60, 5)
    assert site.verdicts()[1:] == ["OUTAGE", "DEGRADED"] and not site.events()[-1]["recovered_pools"]


@pytest.mark.parametrize("alive", [True, False])
async def test_only_a_heartbeat_for_liveness_goes_on_during_faults(tmp_path, alive):
    site = UnevenSite(tmp_path)
    site.configure("monitor", heartbeat_s=10, alive=alive)
    site.dead.add("gw-b")
    await site.run(25)
    assert len(site.sent) == 3 * alive
    site.etcd_up = False
    site.start("orch-1")
    await site.run(25)
    assert len(site.sent) == 6 * alive


@pytest.mark.parametrize("is_acknowledged", [False, True])
async def test_a_note_that_keeps_returning_ends_only_after_a_day_without_it(site, is_acknowledged):
    news = []
    for turn in range(12):
        site.warnings["edge-1"] = [FILLING]
        news += await site.news(180, 20)
        if is_acknowledged and not turn:
            await site.acknowledge(DISK, 30 * DAY)
        site.warnings.clear()
        news += await site.news(1020, 20)
    assert news == [f"+{DISK}", f"-{DISK}", f"+{DISK}"]
    assert site.running["orch-1"]._state.value.mute.covers(DISK, urgent=False) == is_acknowledged
    assert f"-{DISK}" in " ".join(await site.news(DAY, 3600))


async def test_a_consequence_is_no_news_while_etcd_is_down(site):
    site.pools = [pool("ServiceDegraded")]
    assert await site.news(60) == []
    site.age_ms = 9000
    assert await site.news(600) == ["+StoreStale"]


async def test_a_compute_nodes_problem_outlasts_a_shutdown_but_not_its_removal(site):
    await site.acknowledge("gw-b", 365 * DAY)
    site.compute, site.warnings = ["n1"], {"n1": [FULL]}
    assert "+disk/n1/var" in await site.news(60)
    site.compute, site.warnings = [], {}
    assert "-disk/n1/var" not in await site.news(29 * DAY, DAY)
    assert "-disk/n1/var" in await site.news(3 * DAY, DAY)


@pytest.mark.parametrize("is_corrected", [True, False])
async def test_clock_that_is_set_back_neither_ends_nor_extends_an_acknowledgement(site, is_corrected):
    notifier = site.running["orch-1"]
    await site.acknowledge("gw-b", 300)
    wall_ms = notifier._wall_ms
    notifier._wall_ms = lambda: wall_ms() - DAY * 1000
    await site.run(30, 5)
    if is_corrected:
        notifier._wall_ms = wall_ms
    await site.run(240, 5)
    assert site.status["acknowledged"]
    await site.run(60, 5)
    assert not site.status.get("acknowledged")
