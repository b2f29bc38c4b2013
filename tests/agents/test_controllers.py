"""A further duty, of paper, beside a gateway's own: the shell needs to know nothing of it."""

from dataclasses import dataclass, field
from pathlib import Path

import pytest

from dataplane.errors import KernelError
from dataplane.model import KernelState, Route
from dataplane.nft.rules import EdgeRules, parts_of
from fsm.places import DesiredPlace
from fsm.records import NodePool, Precondition
from orchestrator.agents import runtime
from orchestrator.agents.controller import BirdPart, Duty, Wanted, together
from orchestrator.agents.runtime import Shell
from orchestrator.store.port import Change
from tests.agents.fakes import KEYS, change, eventually
from tests.agents.node_world import NodeWorld, gateway, node_pool

TABLE = 10200
ORDER = KEYS.desired("node", "gw-a", "paper", "one")


@dataclass
class Paper(Duty):
    """Sends a prefix into the gateway's tunnel once it is told to."""

    shell: Shell
    types = frozenset({"paper"})
    names: dict[str, str] = field(default_factory=dict)
    trouble: Exception | None = None

    def told(self, place: DesiredPlace, change: Change) -> None:
        if change.value is None:
            del self.names[place.name]
        else:
            self.names[place.name] = "198.51.100.0/24"
            self.shell.wake.set()

    async def prepare(self) -> None:
        if self.trouble is not None:
            raise self.trouble

    def wanted(self) -> Wanted:
        routes = frozenset(Route(prefix, TABLE, "bgplb-e0") for prefix in self.names.values())
        rules = EdgeRules(("paper0",), 1400).ruleset() if routes else None
        bird = (BirdPart("paper", "# of paper\n"),) if routes else ()
        return Wanted(KernelState(routes=routes, nft=rules), frozenset({TABLE}), bird)

    async def check(self, found: KernelState | None) -> tuple[Precondition, ...]:
        return (Precondition("paper", self.trouble is None),)

    def report(self) -> None:
        for name in self.names:
            self.shell.tell(NodePool((), True, 7), "paper", name)


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> NodeWorld:
    monkeypatch.setattr(runtime, "BEAT_S", 0.025)
    return NodeWorld(tmp_path)


def sent(world: NodeWorld) -> set[str]:
    """Prefixes that the paper has routes for."""
    return {route.prefix for route in world.kernel.state.routes if route.table == TABLE}


async def test_a_third_duty_needs_nothing_of_the_shell(world: NodeWorld) -> None:
    async with gateway(world) as answers:
        paper = Paper(answers.shell)
        answers.shell.duties += (paper,)
        before = world.kernel.state
        answers.shell.on_desired((change(ORDER, node_pool(True, 1), 300),))
        await eventually(lambda: sent(world) == {"198.51.100.0/24"}, "its route")
        await eventually(lambda: KEYS.observed("node", "gw-a", "paper", "one") in world.link.told, "its report")
        assert world.applier.text.endswith("# of paper\n") and "protocol bgp" in world.applier.text
        chains, rules = parts_of(world.kernel.ruleset or "")
        assert {"probe", "output"} <= chains.keys() and "paper0" in repr(rules) and "bgplb-e0" in repr(rules)
        assert before.routes <= world.kernel.state.routes, "all that pools need is as it was"
        assert (lack := world.precondition("paper")) is not None and lack.ok
        await eventually(lambda: (r := world.seen()) is not None and r.ready, f"ready; lacking {world.failed()}")
        answers.shell.on_desired((change(ORDER, None, 301),))
        answers.shell.wake.set()
        await eventually(lambda: not sent(world), "its route to go")


async def test_a_duty_that_fails_harms_only_itself(world: NodeWorld) -> None:
    async with gateway(world) as answers:
        answers.shell.duties += (Paper(answers.shell, trouble=KernelError("torn")),)
        world.tell(("mail", node_pool(True, 2, ("192.0.2.64/26",))))
        await eventually(lambda: (r := world.report("mail")) is not None and r.announcing and r.answers, "a new pool")
        await eventually(lambda: any("torn" in p for p in getattr(world.seen(), "problems", ())), "the problem")


def test_what_two_duties_want_differently_names_both() -> None:
    def wanting(device: str, **sysctls: str) -> Wanted:
        return Wanted(KernelState(routes=frozenset({Route("192.0.2.0/24", 254, device)}), sysctls=sysctls))

    joined, disputed = together({"First": wanting("a", one="1"), "Second": wanting("b", one="1", two="2")})
    ((place, text),) = disputed.items()
    assert place.startswith("route") and "192.0.2.0/24" in place
    assert text.startswith("First and Second conflict")
    assert joined.kernel == wanting("a", one="1", two="2").kernel, "the first has its way, and all else is there"


async def test_such_a_dispute_is_a_problem_that_is_told(world: NodeWorld) -> None:
    class Rival(Duty):
        def wanted(self) -> Wanted:
            return Wanted(KernelState(sysctls={"net.ipv4.ip_forward": "0"}))

    async with gateway(world) as answers:
        answers.shell.duties += (Rival(),)

        def told() -> list[str]:
            return [problem for problem in getattr(world.seen(), "problems", ()) if "ip_forward" in problem]

        await eventually(told, "the problem")
        assert "PoolAnswers" in told()[0] and "Rival" in told()[0]
        assert world.kernel.state.sysctls["net.ipv4.ip_forward"] == "1"
