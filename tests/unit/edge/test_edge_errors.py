"""An error in one of an edge's judgements is reported, and stops neither the agent nor a failover."""

import pytest

from dataplane.probe.prober import ProbeState
from fsm.records import Plan
from orchestrator.agent.controller import Controller
from orchestrator.edge import health, plans
from orchestrator.edge.failover import CohortIndex
from orchestrator.edge.health import TcpProbes
from orchestrator.edge.shared_outage import SiteOutages
from tests.support.agents.edge_pools import PREFIX, armed
from tests.support.agents.edge_world import FakeProber, command, die
from tests.support.agents.fakes import KEYS, MAIL
from tests.support.waiting import eventually


def fail(*_arguments):
    raise KeyError("planted")


async def reported(world, component):
    """Wait until the edge's report and its log have the planted error."""

    def is_reported():
        return any(each.startswith(f"{component}: KeyError in fail") for each in world.agent_report().problems)

    await eventually(is_reported, f"a problem with {component}")
    assert [fields["where"] for event, fields in world.logged if event == "problem"].count(component) == 1


@pytest.mark.parametrize(
    ("owner", "name", "component"),
    [
        (SiteOutages, "update", "shared outages"),
        (TcpProbes, "status", "impairments"),
        (health, "unproven_targets", "impairments"),
    ],
)
async def test_pool_fails_over_although_an_auxiliary_judgement_fails(world, monkeypatch, owner, name, component):
    async with armed(world) as agent:
        with monkeypatch.context() as patch:
            patch.setattr(owner, name, fail)
            die(world)
            await world.confirmed(command("gw-b", 4))
            await reported(world, component)
        agent.observe()
        assert world.agent_report().problems == ()


async def test_error_in_one_gateways_probes_leaves_the_others_judged(world, monkeypatch):
    async with armed(world) as agent:
        evaluate, broken = FakeProber.evaluate, agent.state.base.tunnels[0].probe_ipv4

        def evaluate_others(prober) -> ProbeState:
            return fail() if prober.destination == broken else evaluate(prober)

        monkeypatch.setattr(FakeProber, "evaluate", evaluate_others)
        agent.observe()
        await reported(world, "probes of gw-a")
        probes = {name: each.probe for name, each in world.agent_report().gateways.items()}
        assert probes == {"gw-a": "unknown", "gw-b": "passing"}
        assert world.kernel.routes_to(PREFIX) == ["bgplb-g0"]


async def test_pool_that_cannot_be_judged_holds_up_no_other(world, monkeypatch):
    mail = command("gw-a", 5, MAIL, plan=(Plan("gw-x", 6, 5),))
    async with armed(world):
        world.deliver(("mail", mail))
        await world.confirmed(mail, "mail")
        choose = plans.choose_plan
        monkeypatch.setattr(
            plans, "choose_plan", lambda each, seen: (fail if each == mail.plan else choose)(each, seen)
        )
        die(world)
        await world.confirmed(command("gw-b", 4))
        await reported(world, "failover of mail")


async def test_leader_learns_of_a_dead_owner_although_no_plan_can_be_judged(world, monkeypatch):
    async with armed(world):
        monkeypatch.setattr(CohortIndex, "due", fail)
        die(world)
        await reported(world, "failovers")
        assert world.agent_report().gateways["gw-a"].session == "down"
        world.deliver(("web", command("gw-b", 7)))
        await world.confirmed(command("gw-b", 7))


async def test_failover_is_reported_although_the_pools_service_probe_fails(world):
    async with armed(world) as agent:
        agent.reporter.service_probe = fail
        die(world)
        await world.confirmed(command("gw-b", 4))
        await reported(world, "Service probe of web")


async def test_session_polls_resume_after_an_error(world, monkeypatch):
    async with armed(world) as agent:
        with monkeypatch.context() as patch:
            patch.setattr(world.monitor, "bfd_sessions", fail)
            await eventually(lambda: "sessions" in agent.runtime.problems, "the error")
        world.monitor.up.clear()
        await eventually(lambda: agent.health.observation("gw-a").reason == "BFD is not up", "another poll")


@pytest.mark.parametrize(
    ("method", "component"),
    [
        ("run", "Controller"),
        ("observe", "Controller observation"),
        ("report", "Controller report"),
        ("faults", "Controller faults"),
        ("on_batch_end", "Controller update"),
        ("on_update", KEYS.desired("edge", "edge-1", "pool", "web")),
    ],
)
async def test_pool_fails_over_beside_a_failing_controller(world, method, component):
    broken = Controller()
    broken.types = frozenset({"pool"})
    setattr(broken, method, fail)
    world.auxiliary = (broken,)
    async with armed(world):
        await reported(world, component)
        die(world)
        await world.confirmed(command("gw-b", 4))
