"""What another hand takes from the kernel: back at once, once for a storm, and ever later in a fight."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import pytest

from dataplane.errors import KernelRefused
from dataplane.model import KernelState
from dataplane.rtnetlink.removals import Removal
from orchestrator.agents import drift_repair
from orchestrator.agents.drift_repair import DriftRepair
from orchestrator.agents.node import tunnels
from orchestrator.agents.problems import Problems
from tests.agents.edge_world import EdgeWorld, serving
from tests.agents.fakes import FakeRemovals, RealClock, eventually
from tests.agents.node_world import NodeWorld, gateway

BY_HAND = Removal("a route", "ip (process 7)")
SOON_S = 0.5
"""Far below the seconds between two looks of an agent."""


class DriftingHost:
    """A kernel from which something can be taken, and an upkeep of it."""

    def __init__(self) -> None:
        self.source, self.repairs, self.gone = FakeRemovals(), 0, False
        self.logged: list[str] = []
        self.problems = Problems(lambda event, **fields: None)
        self.repair = DriftRepair(self.source, self.restore, RealClock(), self.problems, self.log)

    def log(self, event: str, **fields: object) -> None:
        self.logged.append(f"{event}: {fields['what']} by {fields['taken_by']}")

    async def restore(self) -> bool:
        await asyncio.sleep(0)
        self.repairs += 1
        found, self.gone = self.gone, False
        return found

    def remove(self, removal: Removal = BY_HAND) -> None:
        self.gone = True
        self.source.notify(removal)


@pytest.fixture
async def host() -> AsyncIterator[DriftingHost]:
    made = DriftingHost()
    task = asyncio.create_task(made.repair.run())
    await asyncio.sleep(0)
    yield made
    task.cancel()
    with suppress(asyncio.CancelledError):
        await task


async def test_burst_of_kernel_removals_triggers_one_repair(host: DriftingHost) -> None:
    for _ in range(1000):
        host.remove()
        if host.repairs == 0:
            await asyncio.sleep(0)
    await eventually(lambda: host.repairs, "a look")
    await asyncio.sleep(3 * drift_repair.MIN_BACKOFF_S)
    assert host.repairs == 1
    assert host.logged == ["kernel state restored: a route by ip (process 7)"]


async def test_repeated_removals_are_repaired_with_backoff_and_name_the_program(
    host: DriftingHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(drift_repair, "MIN_BACKOFF_S", 0.01)
    monkeypatch.setattr(drift_repair, "BACKOFF_RESET_S", 0.4)
    loop, stamps = asyncio.get_running_loop(), [0.0]
    while len(stamps) <= drift_repair.BACKOFF_AFTER_REPAIRS + 4:
        host.remove()
        await eventually(lambda: not host.gone, "it is back")
        stamps.append(loop.time())
    assert "a route of bgplb is removed repeatedly, last by ip (process 7)" in host.problems.get(
        drift_repair.PROBLEM_KEY
    )
    waited = [after - before for before, after in pairwise(stamps[1:])]
    assert waited[-1] > 4 * drift_repair.MIN_BACKOFF_S
    await eventually(lambda: not host.problems, "no problem any more once it is calm")
    host.remove()
    began = loop.time()
    await eventually(lambda: not host.gone, "it is back")
    assert loop.time() - began < waited[-1]


async def test_drift_repair_backoff_does_not_overflow_after_days(host: DriftingHost) -> None:
    host.repair._consecutive_repairs = 5000
    host.repair._last_repair_s = -1e9
    host.remove()
    await eventually(lambda: host.repairs == 1, "the next look")


async def test_agents_own_removals_are_not_reported_as_drift(
    host: DriftingHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(drift_repair, "MIN_BACKOFF_S", 0.001)
    for looks in range(1, 2 * drift_repair.BACKOFF_AFTER_REPAIRS):
        host.source.notify(BY_HAND)
        await eventually(lambda wanted=looks: host.repairs == wanted, "a look")  # type: ignore[misc]
    assert (host.logged, bool(host.problems)) == ([], False)


async def test_failed_removal_subscription_is_reported_and_not_fatal() -> None:
    class Deaf(FakeRemovals):
        def start(self, on_removal: object) -> None:
            raise KernelRefused(93, "to subscribe to removals")

    machine = DriftingHost()
    machine.source = Deaf()
    await DriftRepair(machine.source, machine.restore, RealClock(), machine.problems, machine.log).run()
    assert "subscribe" in machine.problems.get(drift_repair.PROBLEM_KEY)


def without_routes_and_rules(state: KernelState) -> KernelState:
    return replace(state, routes=frozenset(), rules=frozenset())


async def test_edge_restores_removed_routes_immediately(tmp_path: Path) -> None:
    world = EdgeWorld(tmp_path)
    async with serving(world):
        await asyncio.sleep(0.1)
        before = world.kernel.state.routes
        world.kernel.kernel.state = without_routes_and_rules(world.kernel.state)
        world.removals.notify(BY_HAND)
        await eventually(lambda: world.kernel.state.routes == before, "all routes", SOON_S)


async def test_gateway_restores_removed_routes_rules_and_nft_table_immediately(tmp_path: Path) -> None:
    world = NodeWorld(tmp_path)
    async with gateway(world):
        before, table = world.kernel.state, world.kernel.ruleset
        assert before.rules and before.routes and table
        world.kernel.kernel.state, world.kernel.ruleset = without_routes_and_rules(before), None
        world.removals.notify(BY_HAND)
        await eventually(lambda: world.kernel.state == before and world.kernel.ruleset == table, "all", SOON_S)


async def test_deleted_tunnel_is_recreated_immediately(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tunnels, "POLL_INTERVAL_S", 60.0)  # who looks for silent tunnels would find it too
    world = NodeWorld(tmp_path)
    async with gateway(world):
        before = world.kernel.state
        world.wireguard.vanish("bgplb-e0")
        world.removals.notify(Removal("interface bgplb-e0"))
        await eventually(lambda: world.kernel.state == before, "the tunnel and all that was on it", SOON_S)
