"""A gateway asks the leader whether it counts as a standby, and believes only an answer to its own question."""

from pathlib import Path

from fsm.records import StandbyAnswer
from orchestrator.agents.node.standby import StandbyQuery
from tests.agents.fakes import KEYS, base, change, eventually
from tests.agents.node_world import NodeWorld

KEY = KEYS.desired("node", "gw-a", "standby", "answer")


async def test_it_asks_on_demand_and_until_it_is_confirmed(tmp_path: Path) -> None:
    world = NodeWorld(tmp_path)
    async with world.running() as agent:
        standby = StandbyQuery(agent.shell, "new")
        agent.shell.duties += (standby,)
        world.tell(base=base("node", "gw-a"))

        def asks() -> str | None:
            return None if (report := world.seen()) is None else report.standby_query

        await eventually(lambda: asks() == "", "a report without a question")
        assert standby.missing() == "the leader has not answered yet"
        await eventually(lambda: asks() == "new", "the question")
        agent.shell.on_desired((change(KEY, StandbyAnswer("old"), 10),))
        assert standby.missing() == "the leader has not answered yet"
        agent.shell.on_desired((change(KEY, StandbyAnswer("new", "pool web: drained"), 11),))
        assert standby.missing() == "pool web: drained"
        agent.shell.on_desired((change(KEY, StandbyAnswer("new"), 12), change(KEY, None, 13)))
        assert standby.missing() == ""
        await eventually(lambda: asks() == "", "the end of the question")
