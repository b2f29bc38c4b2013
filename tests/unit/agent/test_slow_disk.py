"""With a slow or hung disk, plans execute at once, commands wait until they are saved, and fencing holds."""

import asyncio
import os
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from fsm.records import Plan
from orchestrator.agent import persistence, reconciler
from orchestrator.agent.persistence import PersistedState
from orchestrator.agent.problems import Problems
from orchestrator.edge.controller import EdgePoolController
from tests.support.agents.edge_pools import save_to_full_disk
from tests.support.agents.edge_world import EdgeWorld, command, die, serving
from tests.support.agents.fakes import MAIL, WEB, make_tunnel_config
from tests.support.waiting import eventually

ARMED = command("gw-a", 3, plan=(Plan("gw-b", 4, 3),))
(PREFIX,) = WEB


class Disk:
    """A disk on which every fsync blocks until the test releases it."""

    def __init__(self) -> None:
        self.free, self.syncs, self._real = threading.Event(), 0, os.fsync
        self.free.set()

    def fsync(self, descriptor: int) -> None:
        self.syncs += 1
        if not self.free.wait(30):
            raise AssertionError("the disk was never let go")
        self._real(descriptor)


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Iterator[Disk]:
    monkeypatch.setattr(persistence, "DISK_TIMEOUT_S", 0.2)
    monkeypatch.setattr(reconciler, "DISK_TIMEOUT_S", 0.05)
    made = Disk()
    monkeypatch.setattr(os, "fsync", made.fsync)
    yield made
    made.free.set()


@asynccontextmanager
async def armed(world: EdgeWorld) -> AsyncIterator[EdgePoolController]:
    async with serving(world, epoch=2) as agent:
        for gateway in ("gw-a", "gw-b"):
            world.session(gateway, up=True)
        world.deliver(("web", ARMED))
        await world.confirmed(ARMED)
        await eventually(
            lambda: all(w.session == "up" for w in world.agent_report().gateways.values()), "both sessions"
        )
        yield agent


def moved(world: EdgeWorld) -> bool:
    return world.kernel.routes_to(PREFIX) == ["bgplb-g1"]


@pytest.mark.parametrize("writing", ["endpoints", "base", "command"])
async def test_plan_execution_does_not_wait_for_the_disk(world: EdgeWorld, disk: Disk, writing: str) -> None:
    """No pending write completes before the plan is executed and reported."""
    async with armed(world) as agent:
        disk.free.clear()
        before = disk.syncs
        if writing == "endpoints":
            agent.persisted.save_async(replace(agent.state, endpoints={"gw-a": "203.0.113.9:4242"}))
        elif writing == "base":
            world.deliver(base=replace(make_tunnel_config("edge", "edge-1", WEB, MAIL), mtu=1400))
        else:
            world.deliver(("mail", command("gw-a", 5, MAIL)))
        await eventually(lambda: disk.syncs > before, "the disk to be at it")
        turns = agent.progress
        die(world)
        await eventually(lambda: moved(world), "the plan")
        assert not disk.free.is_set()
        await eventually(lambda: (r := world.report()) is not None and r.executed_plan == 4, "the report")
        await eventually(lambda: agent.progress > turns + 2, "the agent to be as alive as it is")
        disk.free.set()
        if writing == "command":
            await world.confirmed(command("gw-a", 5, MAIL), "mail")
    async with world.running() as again:
        assert again.state.fence.pools["web"].command == command("gw-b", 4)
        assert moved(world)


async def test_command_is_applied_only_after_it_is_on_disk(world: EdgeWorld, disk: Disk) -> None:
    async with armed(world):
        disk.free.clear()
        before = disk.syncs
        world.deliver(("web", command("gw-b", 5)))
        await eventually(lambda: disk.syncs > before, "the disk to be at it")
        await asyncio.sleep(0.3)
        report = world.report()
        assert report is not None and report.epoch == 3 and not moved(world), "neither obeyed nor acknowledged"
        disk.free.set()
        await world.confirmed(command("gw-b", 5))


async def test_failover_executed_during_a_slow_disk_write_overrides_the_command_being_saved(
    world: EdgeWorld, disk: Disk
) -> None:
    """The command revokes the plan, as for a hold. It was valid on arrival, but is stale once it is saved."""
    async with armed(world):
        disk.free.clear()
        before = disk.syncs
        world.deliver(("web", replace(ARMED, plan=())))
        await eventually(lambda: disk.syncs > before, "the disk to be at it")
        die(world)
        await eventually(lambda: moved(world), "the plan")
        disk.free.set()
        await world.idle()
        assert moved(world)
        report = world.report()
        assert report is not None and (report.epoch, report.executed_plan) == (4, 4)
    async with world.running() as again:
        assert again.state.fence.pools["web"].command == command("gw-b", 4)


async def test_route_is_not_removed_as_an_orphan_while_its_command_is_being_saved(world: EdgeWorld, disk: Disk) -> None:
    """An edge that lost its state receives its commands again, while its old routes still carry traffic."""
    async with serving(world):
        pass
    world.journal.path.unlink()
    async with world.running() as agent:
        disk.free.clear()
        world.deliver(("web", command("gw-a", 9)), base=make_tunnel_config("edge", "edge-1", WEB, MAIL))
        for _ in range(3):
            await agent.prepare()
            await agent.runtime.reconciler.converge()
        assert world.kernel.routes_to(PREFIX) == ["bgplb-g0"]
        disk.free.set()
        await world.confirmed(command("gw-a", 9))


async def test_hung_disk_is_reported_until_it_recovers(world: EdgeWorld, disk: Disk) -> None:
    async with armed(world) as agent:
        disk.free.clear()
        agent.persisted.save_async(replace(agent.state, endpoints={"gw-a": "203.0.113.9:4242"}))
        await eventually(
            lambda: any("disk: a write has not" in p for p in world.agent_report().problems), "the problem"
        )
        disk.free.set()
        await eventually(lambda: not world.agent_report().problems, "no problem", 10.0)


async def test_slow_disk_writes_only_the_newest_pending_state(disk: Disk, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(persistence, "DISK_TIMEOUT_S", 20.0)
    written: list[int] = []
    writing = threading.Event()

    def save(state: int) -> None:
        writing.set()
        assert disk.free.wait(10)
        written.append(state)

    kept = PersistedState(0, save, Problems(lambda *_args, **_fields: None))
    disk.free.clear()
    kept.save_async(1)
    await eventually(writing.is_set, "the first write")
    for state in range(2, 100):
        kept.save_async(state)
    assert kept.state == 99
    disk.free.set()
    await kept.flush()
    assert written == [1, 99]


async def test_edge_reports_a_refused_command_after_its_full_disk_recovers(world: EdgeWorld) -> None:
    async with serving(world, epoch=7) as agent:
        agent.persisted.save = save_to_full_disk
        world.deliver(("mail", command("gw-b", 8, MAIL)), ("new", command("gw-b", 5)))
        await eventually(lambda: any("disk full" in p for p in world.agent_report().problems), "the problem", 5.0)
        agent.persisted.save = world._save
        await eventually(lambda: (r := world.report("new")) is not None and r.needs_above == 7, "the refusal", 5.0)


async def test_hung_disk_delays_only_the_sysctls_of_a_new_tunnel(
    world: EdgeWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Their old values have to be on disk first. The tunnel, its routes and all else need not wait for that."""
    monkeypatch.setattr(reconciler, "DISK_TIMEOUT_S", 0.05)
    free, name = threading.Event(), "net.ipv4.conf.bgplb-g1.rp_filter"
    tunnel_config = make_tunnel_config("edge", "edge-1", WEB, MAIL)

    def hang(_values: dict[str, str]) -> None:
        assert free.wait(30), "the disk was never let go"

    async with world.running():
        world.deliver(("web", command("gw-a", 1)), base=replace(tunnel_config, tunnels=tunnel_config.tunnels[:1]))
        await world.confirmed(command("gw-a", 1))
        await eventually(lambda: world.kernel.state.sysctls["net.ipv4.ip_forward"] == "1", "the first look")
        monkeypatch.setattr(world.kernel.sysctls, "save_originals", hang)
        world.deliver(("web", command("gw-b", 2)), base=tunnel_config)
        await world.confirmed(command("gw-b", 2))
        probed = f"{tunnel_config.tunnels[1].probe_ipv4}/32"
        await eventually(lambda: world.kernel.routes_to(probed) == ["bgplb-g1"], "the new tunnel's own route", 5.0)
        await eventually(lambda: any(name in problem for problem in world.agent_report().problems), "the problem", 5.0)
        assert world.kernel.state.sysctls[name] == "0", "nobody could ever undo it"
        free.set()
        await eventually(lambda: world.kernel.state.sysctls[name] == "2", "the parameter", 5.0)
        await eventually(lambda: not world.agent_report().problems, "no problem", 5.0)
