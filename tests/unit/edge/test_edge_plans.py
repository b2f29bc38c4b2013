"""Plans: the edge moves by itself if, and only if, it sees the owner dead and the target alive."""

import asyncio
import errno
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from birdctl.errors import BirdUnreachable
from dataplane.diff import ReplaceRoute
from dataplane.errors import KernelRefused
from dataplane.probe.prober import ProbeState
from dataplane.probe.window import ProbeStats
from fsm.fence import AcceptedCommand
from fsm.records import EdgePool, GatewayObservation, Plan
from fsm.types import PROBE_UNFIT_AFTER
from orchestrator.edge import failover
from orchestrator.edge.health import as_reported
from orchestrator.edge.plans import choose_plan, due_plans, executed_plans
from orchestrator.edge.state import EdgeState
from orchestrator.process.state_file import StateFileError
from tests.support.agents.edge_pools import ARMED, DEAD, PREFIX, WELL, armed
from tests.support.agents.edge_world import EdgeWorld, FakeProber, command, die
from tests.support.agents.fakes import KEYS, MAIL, WEB, key_of, make_tunnel_config
from tests.support.waiting import eventually


async def test_edge_executes_its_plan_immediately_and_reports_it(world: EdgeWorld) -> None:
    async with armed(world) as agent:
        mark = len(world.operations)
        die(world)
        await eventually(lambda: world.kernel.routes_to(PREFIX) == ["bgplb-g1"], "the move")
        report = await world.confirmed(command("gw-b", 4))
        assert report.executed_plan == 4
        await eventually(lambda: world.since(mark, "save"), "the disk, which nobody waited for")
        kinds = [kind for kind, _ in world.since(mark)]
        assert kinds == ["wireguard", "wireguard", "kernel", "save"], (
            "expected: revoke the old owner, grant the new one, reroute, and only then save"
        )
        assert world.senders(PREFIX) == {"gw-b"}
        assert agent.state.fence.highest_epoch == 4


async def test_executed_plan_is_reported_before_the_owners_failure(
    world: EdgeWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A leader that heard of the death alone would decide the same once more, and take time from who is doing it."""
    monkeypatch.setattr(failover, "REPORT_DELAY_S", 3600.0)
    async with armed(world):
        messages: list[str] = []

        async def meanwhile() -> None:
            world.agent.observe()
            messages.append(world.agent_report().gateways["gw-a"].session)

        world.kernel.before_write = meanwhile
        mark = len(world.link.writes)
        die(world)
        await world.confirmed(command("gw-b", 4))
        assert set(messages) == {"up"}
        await eventually(lambda: world.agent_report().gateways["gw-a"].session == "down", "then it is reported")
        keys = [key for key, _ in world.link.writes[mark:]]
        base_key, pool_key = KEYS.host_report("edge", "edge-1"), KEYS.observed("edge", "edge-1", "pool", "web")
        assert keys.index(pool_key) < keys.index(base_key)


async def test_hung_plan_does_not_block_the_health_report(world: EdgeWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failover, "REPORT_DELAY_S", 3600.0)
    async with armed(world):
        go = asyncio.Event()

        async def hang() -> None:
            await go.wait()

        world.kernel.before_write = hang
        die(world)
        await asyncio.sleep(0.1)
        assert world.agent_report().gateways["gw-a"].session == "up"
        monkeypatch.setattr(failover, "REPORT_DELAY_S", 0.05)  # has passed by now
        world.agent.observe()  # as with each further probe that is not answered
        assert world.agent_report().gateways["gw-a"].session == "down"
        go.set()
        await world.confirmed(command("gw-b", 4))


async def test_a_failover_that_waited_for_the_kernel_lock_looks_at_the_gateways_again(world: EdgeWorld) -> None:
    async with armed(world) as agent:
        async with agent.runtime.kernel_lock:
            die(world)
            assert agent.failovers.running
            await asyncio.sleep(2 * failover.MAX_OBSERVATION_AGE_S)
            agent.failovers.start_due = lambda observations: None  # as if the reply still waited in its socket
            world.reply("gw-a", passes=True)
        await eventually(lambda: not agent.failovers.running, "the decision")
        assert world.kernel.routes_to(PREFIX) == ["bgplb-g0"]


async def test_edge_executes_its_plan_without_the_store(world: EdgeWorld) -> None:
    async with armed(world):
        pass
    async with world.running(link=False) as agent:
        await eventually(lambda: set(agent.tunnels.links) == {"gw-a", "gw-b"}, "the tunnels")
        await world.idle()
        for gateway in ("gw-a", "gw-b"):
            world.session(gateway, up=True)
        await eventually(lambda: agent.health.observation("gw-a").session == "up", "the session")
        die(world)
        await eventually(lambda: world.kernel.routes_to(PREFIX) == ["bgplb-g1"], "the move")


async def test_executed_plan_survives_an_edge_restart(world: EdgeWorld) -> None:
    async with armed(world):
        die(world)
        await world.confirmed(command("gw-b", 4))
    world.link.published.clear()
    async with world.running():
        report = await world.confirmed(command("gw-b", 4))
        assert report.executed_plan == 4
        world.deliver(("web", ARMED))
        await world.idle()
        assert world.kernel.routes_to(PREFIX) == ["bgplb-g1"], "the old command is below what it did"


async def test_plan_executed_but_not_saved_is_recovered_from_the_kernel(world: EdgeWorld) -> None:
    async with armed(world) as agent:
        agent.persisted.save = lambda _state: None
        die(world)
        await eventually(lambda: world.kernel.routes_to(PREFIX) == ["bgplb-g1"], "the plan")
    assert world.kernel.routes_to(PREFIX) == ["bgplb-g1"]
    world.link.published.clear()
    mark = len(world.operations)
    async with world.running():
        report = await world.confirmed(command("gw-b", 4))
        assert report.executed_plan == 4
        assert world.kernel.routes_to(PREFIX) == ["bgplb-g1"]
        assert world.since(mark, "kernel", "wireguard") == []


async def test_full_disk_does_not_block_plan_execution(world: EdgeWorld) -> None:
    """The plan is on disk since it was armed, and what was done by it the kernel knows."""

    def full(state: EdgeState) -> None:
        raise StateFileError("edge.json: can't be written: is the disk full?")

    async with armed(world) as agent:
        agent.persisted.save = full
        die(world)
        report = await world.confirmed(command("gw-b", 4))
        assert report.executed_plan == 4
        await eventually(lambda: any("disk full" in p for p in world.agent_report().problems), "the problem", 5.0)
    world.link.published.clear()
    async with world.running() as again:
        await world.confirmed(command("gw-b", 4))
        assert again.state.fence.highest_epoch == 4


async def test_leaders_next_command_clears_the_executed_plan(world: EdgeWorld) -> None:
    async with armed(world):
        die(world)
        await world.confirmed(command("gw-b", 4))
        world.deliver(("web", command("gw-b", 4)))
        await eventually(lambda: (r := world.report()) is not None and r.executed_plan is None, "adopted")
        world.deliver(("web", command("gw-a", 9)))
        report = await world.confirmed(command("gw-a", 9))
        assert report.carried_out == ARMED.plan[:1], "it still says what it did, for a leader that looks late"
    world.link.published.clear()
    async with world.running():
        report = await world.confirmed(command("gw-a", 9))
        assert report.carried_out == ARMED.plan[:1], "over a restart, too"


async def test_edge_fails_over_every_pool_of_a_dead_gateway(world: EdgeWorld) -> None:
    async with armed(world):
        world.deliver(("mail", command("gw-a", 5, MAIL, plan=(Plan("gw-b", 6, 5),))))
        await world.confirmed(command("gw-a", 5), "mail")
        die(world)
        await world.confirmed(command("gw-b", 4))
        await world.confirmed(command("gw-b", 6), "mail")
        assert world.kernel.routes_to(MAIL[0]) == world.kernel.routes_to(PREFIX) == ["bgplb-g1"]


def session_only(world: EdgeWorld) -> None:
    world.session("gw-a", up=False)


def probe_only(world: EdgeWorld) -> None:
    world.reply("gw-a", passes=False)


def fail_owner_and_target(world: EdgeWorld) -> None:
    world.reply("gw-b", passes=False)
    die(world)


def bird_is_silent(world: EdgeWorld) -> None:
    world.monitor.silent = BirdUnreachable(Path("/run/bird.ctl"), "no such file")
    world.agent.sessions._mark_bird_unreachable()
    die(world)


@pytest.mark.parametrize("happens", [session_only, probe_only, fail_owner_and_target, bird_is_silent])
async def test_plan_is_executed_only_with_a_dead_owner_and_a_live_target(
    world: EdgeWorld, happens: Callable[[EdgeWorld], None]
) -> None:
    async with armed(world):
        mark = len(world.operations)
        happens(world)
        world.agent.observe()
        await asyncio.sleep(0.3)
        assert world.since(mark, "kernel", "wireguard") == []
        assert world.kernel.routes_to(PREFIX) == ["bgplb-g0"]


@pytest.mark.parametrize(
    "edge_command",
    [replace(ARMED, plan=()), replace(ARMED, plan=(Plan("gw-b", 4, 2),))],
    ids=["no plan", "another base"],
)
async def test_edge_without_a_plan_for_its_epoch_waits_for_the_leader(world: EdgeWorld, edge_command: EdgePool) -> None:
    async with armed(world, edge_command):
        mark = len(world.operations)
        die(world)
        await asyncio.sleep(0.2)
        assert world.since(mark, "kernel", "wireguard") == []


async def test_edge_fails_over_to_a_target_without_a_bgp_session(world: EdgeWorld) -> None:
    async with armed(world):
        world.session("gw-b", up=False)
        die(world)
        await world.confirmed(command("gw-b", 4))


LATE = replace(WELL, probe="doubtful", missed=1)
LOSSY = GatewayObservation("down", "failing", 3, lossy=True)
NARROW = replace(WELL, full_size="failing")


@pytest.mark.parametrize(
    ("first", "second", "chosen"),
    [
        (WELL, WELL, "gw-b"),
        (DEAD, WELL, "gw-c"),
        (LOSSY, WELL, "gw-c"),
        (NARROW, WELL, "gw-c"),
        (LOSSY, LATE, None),
        (LATE, LOSSY, None),
        (LOSSY, DEAD, "gw-b"),
        (DEAD, LOSSY, "gw-c"),
        (NARROW, LOSSY, "gw-b"),
        (replace(WELL, session="unknown"), DEAD, "gw-b"),
        (DEAD, DEAD, None),
        (GatewayObservation(), GatewayObservation(), None),
    ],
)
def test_edge_chooses_the_healthiest_reachable_plan_target(
    first: GatewayObservation, second: GatewayObservation, chosen: str | None
) -> None:
    chain = (Plan("gw-b", 4, 3), Plan("gw-c", 5, 4))
    plan = choose_plan(chain, {"gw-b": first, "gw-c": second})
    assert (plan.target if plan else None) == chosen


@pytest.mark.parametrize(
    ("seen", "expected_report"),
    [
        (replace(LATE, family="IPv6"), WELL),
        (replace(DEAD, missed=3), replace(DEAD, missed=0)),
        (DEAD, DEAD),
        (replace(LATE, session="down"), replace(LATE, session="down", missed=0)),
    ],
    ids=["a doubt beside a session", "on the way down", "down", "a doubt that decides"],
)
def test_edge_reports_only_health_details_that_affect_decisions(
    seen: GatewayObservation, expected_report: GatewayObservation
) -> None:
    assert as_reported(seen) == expected_report


def test_edge_does_not_treat_a_lossy_gateway_as_dead_after_three_missed_probes() -> None:
    held = {"web": AcceptedCommand(replace(ARMED, plan=(Plan("gw-b", 4, 3),)), 101)}
    assert due_plans(held, {"gw-a": LOSSY, "gw-b": WELL}) == {}
    assert due_plans(held, {"gw-a": DEAD, "gw-b": LOSSY}) == {"web": 4}


def test_edge_gives_the_owner_time_to_return_after_an_outage_of_all_gateways() -> None:
    assert due_plans({"web": AcceptedCommand(ARMED, 101)}, {"gw-a": replace(DEAD, awaited=True), "gw-b": WELL}) == {}


def test_a_deleted_pool_does_not_fail_over() -> None:
    assert due_plans({"web": AcceptedCommand(replace(ARMED, deleted=True), 101)}, {"gw-a": DEAD, "gw-b": WELL}) == {}


async def test_edge_does_not_execute_a_revoked_failover_plan(world: EdgeWorld) -> None:
    async with armed(world):
        world.deliver(("web", replace(ARMED, plan=())))
        await eventually(lambda: (r := world.report()) is not None and r.armed_plan is None, "revoked")
        die(world)
        await asyncio.sleep(0.2)
        assert world.kernel.routes_to(PREFIX) == ["bgplb-g0"]


async def test_edge_reconcile_during_a_failover_does_not_restore_the_dead_owner(world: EdgeWorld) -> None:
    async with armed(world) as agent:
        auditing = asyncio.create_task(agent.runtime.reconcile())
        die(world)
        await world.confirmed(command("gw-b", 4))
        await auditing
        await agent.runtime.reconcile()
        assert world.kernel.routes_to(PREFIX) == ["bgplb-g1"]
        assert world.senders(PREFIX) == {"gw-b"}


async def test_plan_is_refused_harmlessly_after_another_pool_took_its_prefix(world: EdgeWorld) -> None:
    async with armed(world):
        world.deliver(("mail", command("gw-b", 7)))
        await world.confirmed(command("gw-b", 7), "mail")
        die(world)
        await eventually(lambda: world.agent.moves.entry_for("web").error, "the refusal")
        await world.idle()  # the refusal must not trigger one reconcile pass after another
        assert world.kernel.routes_to(PREFIX) == ["bgplb-g1"], "as the other pool has it"
        world.deliver(("mail", command("gw-b", 8)))
        await world.confirmed(command("gw-b", 8), "mail")
        assert not any(event == "plan carried out" for event, _ in world.logged)


async def test_plan_refused_by_the_kernel_is_confirmed_only_after_a_retry_succeeds(world: EdgeWorld) -> None:
    async with armed(world):
        world.kernel.failing = KernelRefused(errno.EBUSY, "replace route")
        die(world)
        await eventually(lambda: (r := world.report()) is not None and "EBUSY" in r.error, "the error")
        report = world.report()
        assert report is not None
        assert (report.epoch, report.installed, report.withdrawn) == (4, False, False)
        world.kernel.failing = None
        await world.confirmed(command("gw-b", 4))


async def test_unsaved_chain_of_executed_plans_is_recovered_from_the_kernel(world: EdgeWorld) -> None:
    chain = replace(ARMED, plan=(Plan("gw-b", 4, 3), Plan("gw-c", 5, 4)))
    three = make_tunnel_config("edge", "edge-1", WEB, MAIL)
    third = replace(
        three.tunnels[1], name="gw-c", public_key=key_of("gw-c"), slot=2, port=51822,
        edge_ipv4="10.255.0.9", gateway_ipv4="10.255.0.10", probe_ipv4="10.255.64.3",
    )  # fmt: skip
    async with world.running():
        world.deliver(("web", chain), base=replace(three, tunnels=(*three.tunnels, third)))
        await world.confirmed(chain)
    (route,) = (r for r in world.kernel.state.routes if r.prefix == PREFIX)
    await world.kernel.netlink.change_routes([ReplaceRoute(replace(route, device="bgplb-g2"))])
    world.link.published.clear()
    async with world.running():
        report = await world.confirmed(command("gw-c", 5))
        assert report.executed_plan == 5
        assert world.kernel.routes_to(PREFIX) == ["bgplb-g2"]


@pytest.mark.parametrize("plan", [(Plan("gw-b", 3, 3),), (Plan("gw-b", 4, 3), Plan("gw-a", 3, 4))])
def test_plan_recovery_terminates_on_a_cyclic_chain(plan: tuple[Plan, ...]) -> None:
    held = {"web": AcceptedCommand(replace(ARMED, plan=plan), 101)}
    devices = {"gw-a": "bgplb-g0", "gw-b": "bgplb-g1"}
    assert executed_plans(held, dict.fromkeys(WEB, "bgplb-g2"), devices) == {}
    assert executed_plans(held, dict.fromkeys(WEB, "bgplb-g1"), devices) == {"web": plan[0].epoch}


async def test_failed_plan_is_not_logged_as_executed(world: EdgeWorld) -> None:
    async with armed(world):
        world.kernel.failing = KernelRefused(errno.ENOSPC, "route")
        die(world)
        await eventually(lambda: (r := world.report()) is not None and r.error, "the error")
        assert "plan carried out" not in [event for event, _ in world.logged]
        assert world.agent.moves._in_outage == set(), "nothing to wait for an answer to"


async def test_edge_reports_failover_evidence_and_later_the_outage_duration(world: EdgeWorld) -> None:
    async with armed(world):
        world.reply("gw-a", passes=False)
        await asyncio.sleep(0.02)
        die(world)
        report = await world.confirmed(command("gw-b", 4))
        assert report.left == GatewayObservation("down", "failing", PROBE_UNFIT_AFTER, full_size="failing")
        await eventually(lambda: (r := world.report()) is not None and r.outage_estimate_ms, "the outage's length")
        (plan,) = (fields for event, fields in world.logged if event == "plan carried out")
        assert plan["evidence"] == {"session": "down", "probe": "failing"}
        (outage,) = (fields for event, fields in world.logged if event == "pool reachable again")
        assert 20 <= outage["outage_estimate_ms"] < 60_000
    world.link.published.clear()
    async with world.running():
        again = await world.confirmed(command("gw-b", 4))
        assert again.left == report.left, "a leader may ask only after the edge was started again"


async def test_outage_ends_when_a_retried_plan_succeeds(world: EdgeWorld) -> None:
    """And not with the next command, which may come hours afterwards."""
    async with armed(world):
        world.kernel.failing = KernelRefused(errno.ENOSPC, "route")
        die(world)
        await eventually(lambda: (r := world.report()) is not None and r.error, "the error")
        await asyncio.sleep(0.02)
        world.kernel.failing = None
        await world.confirmed(command("gw-b", 4))
        await eventually(lambda: (r := world.report()) is not None and r.outage_estimate_ms, "the outage's end")


async def test_invalid_bird_settings_are_reported_and_do_not_block_failover(world: EdgeWorld) -> None:
    async with armed(world):
        world.deliver(base=replace(make_tunnel_config("edge", "edge-1", WEB, MAIL), hold_time_s=1))
        await eventually(
            lambda: any("hold" in problem for problem in world.agent_report().problems), "the problem", 5.0
        )
        die(world)
        await world.confirmed(command("gw-b", 4))


async def test_a_gateway_that_never_replied_is_not_reported_as_passing(world, monkeypatch):
    async with armed(world) as agent:
        first_miss = ProbeState(ProbeStats("doubtful", 1, 0, False, None, None), "unknown", 0)
        monkeypatch.setattr(FakeProber, "evaluate", lambda _self: first_miss)
        agent.observe()
        assert {each.probe for each in world.agent_report().gateways.values()} == {"unknown"}
