"""A gateway that lets no new connection in is found, and one that never had to is left in peace."""

from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from orchestrator.agents.edge.tcp_probe import GRACE_MISSES, Newcomers
from tests.agents.edge_world import EdgeWorld, FakeConnectProbe, serving
from tests.agents.fakes import eventually

GW_A, GW_B = "10.78.0.1", "10.78.0.2"


@pytest.fixture
def world(tmp_path: Path) -> Iterator[EdgeWorld]:
    yield EdgeWorld(tmp_path)
    assert FakeConnectProbe.made == [], "all are closed with the agent"


def told(world: EdgeWorld) -> dict[str, str]:
    return {name: witness.new_connections for name, witness in world.seen().gateways.items()}


async def test_a_gateway_that_shuts_new_connections_out_is_told_of(world: EdgeWorld) -> None:
    async with serving(world):
        await eventually(lambda: told(world) == {"gw-a": "passing", "gw-b": "passing"}, "both pass")
        FakeConnectProbe.barred = {GW_A}
        FakeConnectProbe.made[0].on_change()
        assert told(world) == {"gw-a": "failing", "gw-b": "passing"}, "worse than the other one"
        FakeConnectProbe.barred = {GW_A, GW_B}
        FakeConnectProbe.made[0].on_change()
        assert told(world) == {"gw-a": "unknown", "gw-b": "unknown"}, "a firewall that lets in what clients need alone"


def test_answers_of_one_ip_version_condemn_nobody_for_the_other() -> None:
    """A firewall of the whole site drops the IPv6 ones: that is no gateway's fault."""
    never: Any = SimpleNamespace(word="unknown", answered=False, missed=GRACE_MISSES)
    good: Any = SimpleNamespace(word="passing", answered=True, missed=0)
    nobody: Any = None
    newcomers = Newcomers(nobody, nobody, lambda: None)
    ways = {name: (("dev", "", f"10.78.0.{n}"), ("dev", "", f"fd78::{n}")) for n, name in enumerate(("gw-a", "gw-b"))}
    newcomers._probes = {name: {ipv4: good, ipv6: never} for name, (ipv4, ipv6) in ways.items()}
    assert [newcomers.word(name) for name in ways] == ["unknown", "unknown"]
    newcomers._probes["gw-b"][ways["gw-b"][1]] = good
    assert [newcomers.word(name) for name in ways] == ["failing", "passing"]
