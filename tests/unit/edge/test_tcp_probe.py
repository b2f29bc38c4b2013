"""The TCP probe detects a gateway that blocks new connections, without false alarms."""

from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from orchestrator.edge.health import TCP_GRACE_MISSES, TcpProbes
from tests.support.agents.edge_world import EdgeWorld, FakeConnectProbe, serving
from tests.support.waiting import eventually

GW_A, GW_B = "10.78.0.1", "10.78.0.2"


@pytest.fixture
def world(tmp_path: Path) -> Iterator[EdgeWorld]:
    yield EdgeWorld(tmp_path)
    assert FakeConnectProbe.instances == [], "all are closed with the agent"


def reported_statuses(world: EdgeWorld) -> dict[str, str]:
    return {name: witness.new_connections for name, witness in world.agent_report().gateways.items()}


async def test_gateway_that_blocks_new_connections_is_reported(world: EdgeWorld) -> None:
    async with serving(world):
        await eventually(lambda: reported_statuses(world) == {"gw-a": "passing", "gw-b": "passing"}, "both pass")
        FakeConnectProbe.blocked = {GW_A}
        FakeConnectProbe.instances[0].on_change()
        assert reported_statuses(world) == {"gw-a": "failing", "gw-b": "passing"}, "worse than the other one"
        FakeConnectProbe.blocked = {GW_A, GW_B}
        FakeConnectProbe.instances[0].on_change()
        assert reported_statuses(world) == {"gw-a": "unknown", "gw-b": "unknown"}, (
            "a firewall that lets in what clients need alone"
        )


def test_tcp_probes_are_compared_per_address_family() -> None:
    """A firewall of the whole site drops the IPv6 ones: that is no gateway's fault."""
    never: Any = SimpleNamespace(status="unknown", has_replied=False, missed=TCP_GRACE_MISSES)
    good: Any = SimpleNamespace(status="passing", has_replied=True, missed=0)
    nobody: Any = None
    newcomers = TcpProbes(nobody, nobody, lambda: None)
    ways = {name: (("dev", "", f"10.78.0.{n}"), ("dev", "", f"fd78::{n}")) for n, name in enumerate(("gw-a", "gw-b"))}
    newcomers._probes = {name: {ipv4: good, ipv6: never} for name, (ipv4, ipv6) in ways.items()}
    assert [newcomers.status(name) for name in ways] == ["unknown", "unknown"]
    newcomers._probes["gw-b"][ways["gw-b"][1]] = good
    assert [newcomers.status(name) for name in ways] == ["failing", "passing"]
