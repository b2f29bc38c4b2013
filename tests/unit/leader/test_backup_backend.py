"""What the leader and the status make of the gateways' choices of backend."""

from dataclasses import replace

import pytest

from fsm.records.backends import BackendReport
from fsm.records.forwarding import Forward, digest
from orchestrator.leader.metrics import ReplicaSnapshot, replica_metrics
from orchestrator.status.exposures import exposures
from orchestrator.status.history import summaries
from tests.support.fake_agents import FakeGateway
from tests.support.leader.model import WEB, group, settled
from tests.unit.leader.status import conditions, moves, status

FORWARD = Forward("192.0.2.10", "tcp", 80, 80, "10.10.0.20", 80, backup="10.10.0.21", backup_port=80)
POOL = replace(WEB, forwards=(FORWARD,), hiding_ports=(FORWARD.label,))
ON_PRIMARY = BackendReport("Primary", "passing", "", "passing")
ON_BACKUP = BackendReport("Backup", "failing", "refused", "passing")


@pytest.fixture
def site(monkeypatch):
    """Returns a world whose pool is on gw-a, and a function that sets the reports of gw-a and gw-b."""
    choices, plain = {}, FakeGateway.pool_report

    def pool_report(gateway, pool):
        if (report := plain(gateway, pool)) is None:
            return None
        choice = choices.get(gateway.name, ON_PRIMARY)
        return replace(report, forwarded=digest((FORWARD,)), service=choice.chosen[0], backends=choice)

    async def start(pool=POOL):
        world, leader = await settled(group(), pool)
        world.submit("move", "web", "gw-a")

        async def report(owner, standby):
            choices.update({"gw-a": owner, "gw-b": standby})
            await world.round(leader, ticks=8)
            return status(world)["verdict"]

        assert (await report(ON_PRIMARY, ON_PRIMARY))["word"] == "OK"
        return world, report

    monkeypatch.setattr(FakeGateway, "pool_report", pool_report)
    return start


async def test_traffic_on_the_backup_is_degraded_in_the_history_on_the_page_and_in_a_metric(site):
    world, report = await site()
    before = moves(world)
    verdict = await report(ON_BACKUP, ON_BACKUP)
    assert (verdict["word"], verdict["reason_codes"]) == ("DEGRADED", ["OnBackupBackend"])
    assert "go to the backup 10.10.0.21:80; 10.10.0.20:80 fails its check (refused)" in verdict["reasons"][0]
    assert world.gateways["gw-b"].commands["web"].backend_advice == "backup"
    assert exposures(status(world))[0]["backup"] == "10.10.0.21:80"
    metrics = replica_metrics(ReplicaSnapshot(pools={"web": world.machine("web")}))
    assert [x.value for each in metrics for x in each.samples if x.name == "bgplb_pool_on_backup_backend"] == [1]
    returning = replace(ON_PRIMARY, state="Returning", hold_down_s=20)
    assert "has passed its check for 20 s" in (await report(returning, ON_PRIMARY))["reasons"][0]
    assert (await report(ON_PRIMARY, ON_PRIMARY))["word"] == "OK"
    stories = summaries(world.dump(20)["machines"])
    assert [each["what"] for each in stories if "on_backup" in each] == ["backup backend", "primary backend"]
    assert moves(world) == before


async def test_a_dead_backup_is_reported_before_it_is_needed(site):
    _, report = await site()
    dead = replace(ON_PRIMARY, backup="failing")
    assert (await report(dead, dead))["reason_codes"] == ["BackupBackendDown"]
    verdict = await report(ON_PRIMARY, dead)
    assert verdict["word"] == "OK" and "fails its check on gw-b" in verdict["notes"][0]


async def test_an_optional_pool_on_its_backup_is_a_note(site):
    _, report = await site(replace(POOL, optional=True))
    verdict = await report(ON_BACKUP, ON_BACKUP)
    assert verdict["word"] == "OK" and "go to the backup" in verdict["notes"][0]


@pytest.mark.parametrize(
    ("owner", "standby", "ends_on"),
    [
        (ON_BACKUP, ON_PRIMARY, "gw-b"),
        (replace(ON_BACKUP, state="Waiting"), ON_PRIMARY, "gw-b"),
        (replace(ON_BACKUP, state="BothDown", backup="failing"), ON_BACKUP, "gw-b"),
        (replace(ON_BACKUP, state="Primary"), ON_BACKUP, "gw-a"),
        (replace(ON_BACKUP, state="BothDown", backup="doubtful"), ON_BACKUP, "gw-a"),
        (replace(ON_BACKUP, primary="doubtful"), ON_PRIMARY, "gw-a"),
        (replace(ON_BACKUP, backed_off=True), ON_PRIMARY, "gw-a"),
    ],
)
async def test_the_pool_moves_only_for_a_backend_that_the_owner_will_not_reach(site, owner, standby, ends_on):
    world, report = await site()
    await report(owner, standby)
    assert world.state() == ("ActiveHealthy", ends_on)


async def test_a_standby_that_reaches_only_the_backup_is_the_last_resort(site):
    world, report = await site()
    verdict = await report(ON_PRIMARY, ON_BACKUP)
    assert "the health check fails on gw-b (refused)" in verdict["reasons"][0]
    world.power_cut("gw-a")
    await report(ON_PRIMARY, ON_BACKUP)
    assert world.state() == ("ActiveHealthy", "gw-b") and "OnBackupBackend" in conditions(world)
