"""What the leader notes down for whoever asks etcd: problems that only it knows, and orchestrators that are gone."""

from fsm.records import AgentRecord, Notes
from orchestrator.config.problems import Problem
from orchestrator.intent.loader import Intent
from orchestrator.leader.leader_status import FORGOTTEN_AFTER_MS
from orchestrator.store.election import ROLE
from tests.leader.model import KEYS, World, settled

KEY = KEYS.spec("Notes", "leader")


def register(world: World, *names: str) -> None:
    for name in names:
        world.put(KEYS.agent(ROLE, name), AgentRecord(name, ROLE, f"i-{name}", "1"))


async def test_a_refused_manifest_stands_in_the_notes_until_it_is_put_right() -> None:
    world, leader = await settled()
    typo = Problem("web.yaml", "EIPPool/web", "spec.adresses", "", "unknown field")
    good = leader.loop.intent._intent
    leader.loop.intent.offer(Intent(problems=(typo,)))
    await leader.turn()
    assert world.read(KEY, Notes).problems == (str(typo),)
    revision = world.server.revision
    await leader.turn()
    assert world.server.revision == revision, "written once"
    assert good is not None
    leader.loop.intent.offer(good)
    await leader.turn()
    assert world.read(KEY, Notes).problems == ()


async def test_an_orchestrator_that_is_gone_is_named_for_a_day_by_whoever_leads() -> None:
    world, leader = await settled()
    register(world, "orch-1", "orch-2", "orch-3")
    await leader.turn()
    assert world.read(KEY, Notes).orchestrators == {"orch-1": 0, "orch-2": 0, "orch-3": 0}
    world.expire(ROLE, "orch-3")
    await leader.turn()
    gone_ms = world.read(KEY, Notes).orchestrators["orch-3"]
    assert gone_ms == int(world.clock.now() * 1000)
    leader.leading = False
    heir = world.leader("orch-2")
    await world.round(heir, ticks=2)
    assert world.read(KEY, Notes).orchestrators == {"orch-1": 0, "orch-2": 0, "orch-3": gone_ms}
    world.clock.seconds += FORGOTTEN_AFTER_MS / 1000
    await heir.turn()
    assert world.read(KEY, Notes).orchestrators == {"orch-1": 0, "orch-2": 0}
