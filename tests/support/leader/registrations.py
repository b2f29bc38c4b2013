"""Registers an agent in the store."""

from fsm.records import AgentRecord
from orchestrator.store.session.election import ROLE
from tests.support.leader.model import KEYS, World

KEY = KEYS.spec("Notes", "leader")


def register(world: World, *names: str) -> None:
    for name in names:
        world.put(KEYS.agent(ROLE, name), AgentRecord(name, ROLE, f"i-{name}", "1"))
