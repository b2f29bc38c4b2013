"""A gateway asks the leader whether it counts as a standby, and believes only an answer to its own question."""

from pathlib import Path

from fsm.records import StandbyAnswer
from orchestrator.gateway.standby import StandbyQuery
from tests.support.agents.fakes import KEYS, change, make_tunnel_config
from tests.support.agents.node_world import NodeWorld
from tests.support.waiting import eventually

KEY = KEYS.desired("node", "gw-a", "standby", "answer")


async def test_gateway_queries_its_standby_readiness_on_demand_until_the_leader_confirms_it(tmp_path: Path) -> None:
    world = NodeWorld(tmp_path)
    async with world.running() as agent:
        standby = StandbyQuery(agent.runtime, "new")
        agent.runtime.controllers += (standby,)
        world.deliver(base=make_tunnel_config("node", "gw-a"))

        def asks() -> str | None:
            return None if (report := world.agent_report()) is None else report.standby_query

        await eventually(lambda: asks() == "", "a report without a question")
        assert standby.pending_reason() == "the leader has not answered yet"
        await eventually(lambda: asks() == "new", "the question")
        agent.runtime.on_desired((change(KEY, StandbyAnswer("old"), 10),))
        assert standby.pending_reason() == "the leader has not answered yet"
        agent.runtime.on_desired((change(KEY, StandbyAnswer("new", "pool web: drained"), 11),))
        assert standby.pending_reason() == "pool web: drained"
        agent.runtime.on_desired((change(KEY, StandbyAnswer("new"), 12), change(KEY, None, 13)))
        assert standby.pending_reason() == ""
        await eventually(lambda: asks() == "", "the end of the question")
