"""The leader's notes in etcd: problems that only it knows, and departed orchestrators."""

from fsm.records import LeaderStatus
from orchestrator.config.problems import Problem
from orchestrator.leader.leader_status import ORCHESTRATOR_EXPIRY_MS
from orchestrator.manifests.loader import Intent
from orchestrator.store.session.election import ROLE
from tests.support.leader.model import settled
from tests.support.leader.registrations import KEY, register


async def test_leader_status_lists_a_rejected_manifest_until_it_is_fixed() -> None:
    world, leader = await settled()
    typo = Problem("web.yaml", "EIPPool/web", "spec.adresses", "", "unknown field")
    good = leader.loop.intent._intent
    leader.loop.intent.submit(Intent(problems=(typo,)))
    await leader.run_pass()
    assert world.read(KEY, LeaderStatus).problems == (str(typo),)
    revision = world.server.revision
    await leader.run_pass()
    assert world.server.revision == revision, "written once"
    assert good is not None
    leader.loop.intent.submit(good)
    await leader.run_pass()
    assert world.read(KEY, LeaderStatus).problems == ()


async def test_departed_orchestrator_is_listed_for_a_day_across_leader_changes() -> None:
    world, leader = await settled()
    register(world, "orch-1", "orch-2", "orch-3")
    await leader.run_pass()
    assert world.read(KEY, LeaderStatus).orchestrators == {"orch-1": 0, "orch-2": 0, "orch-3": 0}
    world.expire(ROLE, "orch-3")
    await leader.run_pass()
    gone_ms = world.read(KEY, LeaderStatus).orchestrators["orch-3"]
    assert gone_ms == int(world.clock.now() * 1000)
    leader.leading = False
    heir = world.leader("orch-2")
    await world.round(heir, ticks=2)
    assert world.read(KEY, LeaderStatus).orchestrators == {"orch-1": 0, "orch-2": 0, "orch-3": gone_ms}
    world.clock.seconds += ORCHESTRATOR_EXPIRY_MS / 1000
    await heir.run_pass()
    assert world.read(KEY, LeaderStatus).orchestrators == {"orch-1": 0, "orch-2": 0}
