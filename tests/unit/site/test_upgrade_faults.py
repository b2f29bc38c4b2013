"""`bgplb upgrade` on a site that has faults, on virtual time."""

import asyncio
from contextlib import nullcontext
from unittest.mock import AsyncMock

import pytest

from orchestrator.client.errors import BgplbError
from orchestrator.site.environment import SetupEnv
from orchestrator.site.upgrade import etcd_plan
from orchestrator.site.upgrade.baseline import Baseline
from orchestrator.site.upgrade.services import Step
from orchestrator.site.upgrade.workflow import Options, run_steps
from orchestrator.status.turns import Answer, SiteState, Unfinished, site_state
from orchestrator.status.verdict import with_verdict
from tests.support.cli.documents import edge, gateway, pool, site
from tests.support.cli.incidents import OFF, known
from tests.unit.site.upgrade_site import LeaderClock

GAME = pool(OFF, name="game")


def status(*pools, b="healthy", **fields):
    gateways = [gateway("gw-a", carries=["web"], agent="fresh"), gateway("gw-b", b, carries=[], agent="fresh")]
    return with_verdict(site(*pools, gateways=gateways, **fields))


@pytest.fixture
def leader():
    leader = LeaderClock()
    leader.site = status(pool(), GAME)
    leader.responder.status = lambda: asyncio.sleep(0, leader.site)
    return leader


async def test_an_old_outage_does_not_stop_it_and_agents_do_not_learn_which(leader):
    async with leader.turn("gw-a") as turn:
        await turn.wait(1, interrupts=True)
        turn.begin_step()
        await turn.wait(1)
        assert not turn.is_ok and not any(b"game" in each.value for each in leader.etcd.items.values())
    await leader.sleep(0)
    assert not leader.etcd.items


@pytest.mark.parametrize("worse", [status(pool(OFF)), status(pool(), GAME, b="unfit")], ids=["pool", "gateway"])
async def test_damage_stops_this_host_its_next_run_and_the_other_hosts(leader, worse):
    before = leader.site
    async with leader.turn("gw-b") as turn:
        await turn.wait(1)
        turn.begin_step()
        leader.site = worse
        with pytest.raises(BgplbError, match=r"worse than before.*run this again"):
            await turn.wait(30)
    for name in ("gw-b", "gw-a"):
        async with leader.turn(name) as turn:
            with pytest.raises(BgplbError, match=r"unfinished upgrade of gw-b.*nothing was restarted"):
                await turn.wait(30)
    leader.site = before
    for name in ("gw-a", "gw-b"):
        async with leader.turn(name) as turn:
            await turn.wait(1)
    await leader.sleep(0)
    assert not leader.etcd.items


async def test_a_fault_that_ends_during_the_first_wait_is_not_an_old_one(leader):
    leader.responder.status = lambda: asyncio.sleep(0, status(GAME, b="healthy" if 9 < leader.now() < 99 else "unfit"))
    async with leader.turn("gw-b") as turn:
        await turn.wait(1)
        leader.seconds = 100
        with pytest.raises(BgplbError, match="worse than before"):
            await turn.wait(5)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (status(pool(optional=True)), status(pool(OFF, optional=True))),
        (status(edges=[edge(problems=["list: a"])]), status(edges=[edge(problems=["list: a", "nft: b"])])),
        (status(b="unfit"), status(b="dead")),
    ],
    ids=["optional", "same-host", "dead"],
)
async def test_what_is_excused_or_old_hides_no_damage(leader, before, after):
    async with leader.turn("gw-b") as turn:
        leader.site = before
        await turn.wait(1)
        leader.site = after
        with pytest.raises(BgplbError, match="run this again"):
            await turn.wait(5)


async def test_an_acknowledgement_lets_it_go_on(leader):
    async with leader.turn("gw-a") as turn:
        await turn.wait(1)
        leader.site = status(pool(OFF), b="dead", acknowledged=known("ServiceDown/web", "GatewayDown/gw-b"))
        await turn.wait(1)
        assert not turn.is_ok


@pytest.mark.parametrize("acknowledged", [[], known("GatewayDown/gw-b")])
async def test_an_owner_without_its_standby_takes_only_the_lossless_steps(leader, acknowledged):
    leader.site = status(pool("NoStandby", standby=None), b="dead", acknowledged=acknowledged)
    async with leader.turn("gw-a") as turn:
        await turn.wait(1)
        with pytest.raises(BgplbError, match=r"no standby.*--allow-interruption"):
            await turn.wait(30, interrupts=True)


@pytest.mark.parametrize(
    "unsettled", [status(leader=None), status(age_ms=9000), status(GAME, pool(state="FailureDetected"))]
)
async def test_it_waits_for_a_current_status_a_leader_and_the_end_of_a_move(leader, unsettled):
    leader.site = unsettled
    async with leader.turn("gw-a") as turn:
        with pytest.raises(BgplbError, match="nothing was restarted"):
            await turn.wait(30)


def test_an_unfinished_upgrade_is_forgotten_in_time():
    answer = Answer("", "DEGRADED", site=SiteState(frozenset("a")), unfinished=(Unfinished(10, frozenset()),))
    assert Baseline().obstacle(answer, 0, 9) and not Baseline().obstacle(answer, 0, 10)


ENV = SetupEnv(report=print, progress=print)
OPTIONS = Options(timeout_s=5, dry_run=False, force=False, keep_etcd=False, revert_etcd=False)


async def test_etcd_does_not_restart_while_a_member_is_down_but_the_agent_does(leader, monkeypatch):
    monkeypatch.setattr(etcd_plan, "_members", AsyncMock(return_value={"a": (3, 5, 0), "b": (3, 5, 0), "c": ()}))
    steps = [etcd_plan._step(ENV, "etcd", (3, 5, 1), etcd := AsyncMock()), Step("agent", agent := AsyncMock())]
    async with leader.turn("edge-1", "edge") as turn:
        with pytest.raises(BgplbError, match="quorum: first repair or remove c"):
            await run_steps(ENV, OPTIONS, steps, turn)
    await leader.sleep(0)
    assert (etcd.called, agent.called, leader.etcd.items) == (False, True, {})


async def test_no_step_follows_one_that_did_damage(leader):
    async def damage():
        leader.site = status(pool(OFF), GAME)

    async with leader.turn("gw-a") as turn:
        with pytest.raises(BgplbError, match="worse than before"):
            await run_steps(ENV, OPTIONS, [Step("", damage), Step("", later := AsyncMock())], turn)
    assert not later.called


async def test_losing_the_last_standby_beside_a_dead_gateway_is_worse(leader):
    def beside_dead(*conditions):
        gateways = [*status()["gateways"], gateway("gw-c", "dead", carries=[])]
        return with_verdict(site(pool("ServiceDegraded", *conditions), gateways=gateways))

    async with leader.turn("gw-b") as turn:
        leader.site = beside_dead()
        await turn.wait(1)
        leader.site = beside_dead("NoStandby")
        with pytest.raises(BgplbError, match="worse than before"):
            await turn.wait(5)


@pytest.mark.parametrize(
    ("fault", "host", "step", "refusal"),
    [
        ("EdgesSplit", "gw-b", {"interrupts": True}, "only through this gateway"),
        ("EdgesSplit", "gw-b", {"hands_over": True}, ""),
        ("EdgeUnreachable", "gw-b", {"interrupts": True}, ""),
        ("FlowsUnprotected", "gw-a", {"hands_over": True}, "break connections"),
        ("FlowsUnprotected", "gw-b", {"hands_over": True}, ""),
    ],
)
async def test_a_step_is_refused_if_a_fault_makes_it_harmful(leader, fault, host, step, refusal):
    leader.site = status(pool(fault, edges={"edge-1": {"owner": "gw-a"}, "edge-2": {"owner": "gw-b"}}))
    async with leader.turn(host) as turn:
        with pytest.raises(BgplbError, match=f"{refusal}.*--allow-interruption") if refusal else nullcontext():
            await turn.wait(1, **step)


async def test_a_gateway_is_in_use_while_it_has_a_pool_that_could_fail_over_or_remaining_connections(leader):
    former = [{"gateway": "gw-b", "connections": 3, "until": "2030-03-18T17:46:40Z"}]
    for host, fields, is_unused in (
        ("gw-a", {}, False),
        ("gw-a", {"standby": None}, True),
        ("gw-b", {}, True),
        ("gw-b", {"former_owners": former}, False),
    ):
        leader.site = status(pool() | fields)
        async with leader.turn(host) as turn:
            assert await turn.wait_until_unused(1) is is_unused


@pytest.mark.parametrize("has_moved", [False, True])
async def test_only_a_member_that_has_moved_gets_the_alias(monkeypatch, tmp_path, has_moved):
    monkeypatch.setattr(etcd_plan, "etcd_service", lambda: etcd_plan.BUNDLED if has_moved else etcd_plan.HOST)
    monkeypatch.setattr(etcd_plan, "_members", AsyncMock(return_value={"server": (3, 5, 0)}))
    monkeypatch.setattr(etcd_plan.etcd_name, "DEBIAN", tmp_path)
    monkeypatch.setattr(etcd_plan.etcd_move, "add_alias", add_alias := AsyncMock())
    (step,) = etcd_plan._alias_steps(SetupEnv(report=print, progress=print, etc=tmp_path), after_move=True)
    await step.run()
    assert add_alias.called == has_moved


def test_a_handover_to_a_backup_gateway_is_no_damage_but_the_loss_of_the_preferred_one_is():
    """The failback may be an hour away, or manual."""
    assert site_state(status(pool("OnBackup")), "node", "gw-b").faults == set()
    assert site_state(status(pool("OnBackup"), b="unfit"), "node", "gw-b").faults
    assert site_state(status(pool("OnOtherLan")), "node", "gw-b").faults
