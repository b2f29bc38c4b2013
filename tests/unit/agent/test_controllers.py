"""A stub controller beside a gateway's own: the runtime needs no knowledge of it."""

from dataclasses import dataclass, field
from pathlib import Path

import pytest

from dataplane.errors import KernelError
from dataplane.model import KernelState, Route
from dataplane.nft.rules import EdgeRules, outline_of
from fsm.keys import DesiredKey
from fsm.records import NodePool, Precondition
from orchestrator.agent import runtime
from orchestrator.agent.controller import BirdFragment, Controller, DesiredState, merge_desired
from orchestrator.agent.runtime import AgentRuntime
from orchestrator.store.port import Change
from tests.support.agents.fakes import KEYS, change
from tests.support.agents.node_world import NodeWorld, gateway, node_pool
from tests.support.waiting import eventually

TABLE = 10200
DESIRED_KEY = KEYS.desired("node", "gw-a", "stub", "one")


@dataclass
class StubController(Controller):
    """Routes a prefix into the gateway's tunnel on command."""

    shell: AgentRuntime
    types = frozenset({"stub"})
    names: dict[str, str] = field(default_factory=dict)
    error: Exception | None = None

    def on_update(self, key: DesiredKey, change: Change) -> None:
        if change.value is None:
            del self.names[key.name]
        else:
            self.names[key.name] = "198.51.100.0/24"
            self.shell.wake.set()

    async def prepare(self) -> None:
        if self.error is not None:
            raise self.error

    def desired_state(self) -> DesiredState:
        routes = frozenset(Route(prefix, TABLE, "bgplb-e0") for prefix in self.names.values())
        rules = EdgeRules(("stub0",), 1400).ruleset() if routes else None
        bird = (BirdFragment("stub", "# stub\n"),) if routes else ()
        return DesiredState(KernelState(routes=routes, nft=rules), frozenset({TABLE}), bird)

    async def check(self, observed: KernelState | None) -> tuple[Precondition, ...]:
        return (Precondition("stub", self.error is None),)

    def report(self) -> None:
        for name in self.names:
            self.shell.publish(NodePool((), True, 7), "stub", name)


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> NodeWorld:
    monkeypatch.setattr(runtime, "TICK_S", 0.025)
    return NodeWorld(tmp_path)


def stub_routes(world: NodeWorld) -> set[str]:
    """Prefixes that the stub has routes for."""
    return {route.prefix for route in world.kernel.state.routes if route.table == TABLE}


async def test_extra_controller_plugs_into_the_runtime_unchanged(world: NodeWorld) -> None:
    async with gateway(world) as answers:
        stub = StubController(answers.runtime)
        answers.runtime.controllers += (stub,)
        before = world.kernel.state
        answers.runtime.on_desired((change(DESIRED_KEY, node_pool(True, 1), 300),))
        await eventually(lambda: stub_routes(world) == {"198.51.100.0/24"}, "its route")
        await eventually(lambda: KEYS.observed("node", "gw-a", "stub", "one") in world.link.published, "its report")
        # A pass that was already running can publish that report, and the next one writes routes before BIRD's file.
        await eventually(lambda: world.applier.text.endswith("# stub\n"), "its BIRD fragment")
        assert "protocol bgp" in world.applier.text
        rules = outline_of(world.kernel.ruleset or "").rules
        assert {"probe", "output"} <= rules.keys() and "stub0" in repr(rules) and "bgplb-e0" in repr(rules)
        assert before.routes <= world.kernel.state.routes, "all that pools need is as it was"
        assert (lack := world.precondition("stub")) is not None and lack.ok
        await eventually(
            lambda: (r := world.agent_report()) is not None and r.ready, f"ready; lacking {world.failed()}"
        )
        answers.runtime.on_desired((change(DESIRED_KEY, None, 301),))
        answers.runtime.wake.set()
        await eventually(lambda: not stub_routes(world), "its route to go")


async def test_failing_controller_does_not_affect_other_controllers(world: NodeWorld) -> None:
    async with gateway(world) as answers:
        answers.runtime.controllers += (StubController(answers.runtime, error=KernelError("torn")),)
        world.deliver(("mail", node_pool(True, 2, ("192.0.2.64/26",))))
        await eventually(lambda: (r := world.report("mail")) is not None and r.announcing and r.answers, "a new pool")
        await eventually(lambda: any("torn" in p for p in getattr(world.agent_report(), "problems", ())), "the problem")


def test_desired_state_conflict_names_both_controllers() -> None:
    def wanting(device: str, **sysctls: str) -> DesiredState:
        return DesiredState(KernelState(routes=frozenset({Route("192.0.2.0/24", 254, device)}), sysctls=sysctls))

    joined, disputed = merge_desired({"First": wanting("a", one="1"), "Second": wanting("b", one="1", two="2")})
    ((place, text),) = disputed.items()
    assert place.startswith("route") and "192.0.2.0/24" in place
    assert text.startswith("First and Second conflict")
    assert joined.kernel == wanting("a", one="1", two="2").kernel, "the first has its way, and all else is there"


async def test_controller_conflict_is_reported_as_a_problem(world: NodeWorld) -> None:
    class Rival(Controller):
        def desired_state(self) -> DesiredState:
            return DesiredState(KernelState(sysctls={"net.ipv4.ip_forward": "0"}))

    async with gateway(world) as answers:
        answers.runtime.controllers += (Rival(),)

        def matching_problems() -> list[str]:
            return [problem for problem in getattr(world.agent_report(), "problems", ()) if "ip_forward" in problem]

        await eventually(matching_problems, "the problem")
        assert "GatewayPoolController" in matching_problems()[0] and "Rival" in matching_problems()[0]
        assert world.kernel.state.sysctls["net.ipv4.ip_forward"] == "1"
