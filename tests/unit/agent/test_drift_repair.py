"""Repair of externally removed kernel objects: immediate, once per burst, and with backoff if removals persist."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from dataplane.errors import KernelRefused
from dataplane.model import KernelState
from dataplane.netlink.removals import Removal
from orchestrator.agent import reconciler, runtime
from orchestrator.agent.problems import Problems
from orchestrator.agent.reconciler import DriftRepair
from orchestrator.gateway import tunnels
from tests.support.agents.edge_world import EdgeWorld, serving
from tests.support.agents.fakes import FakeRemovals
from tests.support.agents.node_world import NodeWorld, gateway
from tests.support.etcd.clocks import VirtualClock
from tests.support.waiting import eventually

BY_HAND = Removal("a route", "ip (process 7)")


class DriftingHost:
    """A fake kernel from which the test removes objects, and the loop that repairs it."""

    def __init__(self) -> None:
        self.source, self.repairs, self.gone = FakeRemovals(), 0, False
        self.logged: list[str] = []
        self.problems = Problems(lambda event, **fields: None)
        self.clock = VirtualClock()
        self.repair = DriftRepair(self.source, self.restore, self.clock, self.problems, self.log)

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

    async def next_repair(self) -> float:
        """Advance the clock to the next repair, and return the virtual seconds that passed."""
        before = self.repairs
        return await self.clock.advance_until(lambda: self.repairs > before, limit_s=1)


@pytest.fixture
async def host() -> AsyncIterator[DriftingHost]:
    made = DriftingHost()
    task = asyncio.create_task(made.repair.run())
    await asyncio.sleep(0)
    yield made
    task.cancel()
    with suppress(asyncio.CancelledError):
        await task


async def test_the_agents_own_removals_are_not_blamed_on_another_program(host: DriftingHost) -> None:
    own = Removal("a route", is_own=True)
    for _ in range(12):
        host.remove(own)
        await host.next_repair()
    await host.clock.advance(1)
    assert not host.logged
    host.remove()
    host.remove(own)
    await host.clock.advance(1)
    assert host.logged == ["kernel state restored: a route by ip (process 7)"]


async def test_burst_of_kernel_removals_triggers_one_repair(host: DriftingHost) -> None:
    for _ in range(50):
        for _ in range(20):
            host.remove()
        await host.clock.advance(0.001)
    await host.clock.advance(1)
    assert host.repairs == 1
    assert host.logged == ["kernel state restored: a route by ip (process 7)"]


async def test_repeated_removals_are_repaired_with_backoff_and_name_the_program(
    host: DriftingHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    waited = []
    for _ in range(reconciler.BACKOFF_AFTER_REPAIRS + 4):
        host.remove()
        waited.append(await host.next_repair())
    assert "a route of bgplb is removed repeatedly, last by ip (process 7)" in host.problems.get(reconciler.PROBLEM_KEY)
    assert waited[-1] > 4 * reconciler.BACKOFF_S.first
    monkeypatch.setattr(reconciler, "BACKOFF_RESET_S", 0.01)  # real time, counted from the next repair
    host.remove()
    await host.next_repair()
    await eventually(lambda: not host.problems, "no problem any more once it is calm")
    host.remove()
    assert await host.next_repair() < 2 * reconciler.BACKOFF_S.first


async def test_drift_repair_backoff_does_not_overflow_after_days(host: DriftingHost) -> None:
    host.repair._consecutive_repairs = 5000
    host.repair._last_repair_s = -1e9
    host.remove()
    await host.next_repair()
    assert host.repairs == 1


async def test_agents_own_removals_are_not_reported_as_drift(host: DriftingHost) -> None:
    for _ in range(2 * reconciler.BACKOFF_AFTER_REPAIRS):
        host.source.notify(BY_HAND)
        await host.next_repair()
    assert (host.logged, bool(host.problems)) == ([], False)


async def test_failed_removal_subscription_is_reported_and_not_fatal() -> None:
    class Deaf(FakeRemovals):
        def start(self, on_removal: object) -> None:
            raise KernelRefused(93, "to subscribe to removals")

    machine = DriftingHost()
    machine.source = Deaf()
    await DriftRepair(machine.source, machine.restore, machine.clock, machine.problems, machine.log).run()
    assert "subscribe" in machine.problems.get(reconciler.PROBLEM_KEY)


def without_routes_and_rules(state: KernelState) -> KernelState:
    return replace(state, routes=frozenset(), rules=frozenset())


async def stop_periodic_passes(world: EdgeWorld | NodeWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    """From now on, only a removal event can cause a repair."""
    monkeypatch.setattr(runtime, "TICK_S", 3600.0)
    world.agent.runtime.wake.set()
    await world.idle()


async def test_edge_restores_removed_routes_immediately(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    world = EdgeWorld(tmp_path)
    async with serving(world):
        await stop_periodic_passes(world, monkeypatch)
        before = world.kernel.state.routes
        world.kernel.kernel.state = without_routes_and_rules(world.kernel.state)
        world.removals.notify(BY_HAND)
        await eventually(lambda: world.kernel.state.routes == before, "all routes")


async def test_gateway_restores_removed_routes_rules_and_nft_table_immediately(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tunnels, "POLL_INTERVAL_S", 3600.0)  # a silent tunnel would start a pass too
    world = NodeWorld(tmp_path)
    async with gateway(world):
        await stop_periodic_passes(world, monkeypatch)
        before, table = world.kernel.state, world.kernel.ruleset
        assert before.rules and before.routes and table
        world.kernel.kernel.state, world.kernel.ruleset = without_routes_and_rules(before), None
        world.removals.notify(BY_HAND)
        await eventually(lambda: world.kernel.state == before and world.kernel.ruleset == table, "all")


async def test_deleted_tunnel_is_recreated_immediately(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tunnels, "POLL_INTERVAL_S", 3600.0)  # a silent tunnel would start a pass too
    world = NodeWorld(tmp_path)
    async with gateway(world):
        await stop_periodic_passes(world, monkeypatch)
        before = world.kernel.state
        world.wireguard.vanish("bgplb-e0")
        world.removals.notify(Removal("interface bgplb-e0"))
        await eventually(lambda: world.kernel.state == before, "the tunnel and all that was on it")
