"""Hundreds of pools: transactions are counted, nothing else waits, and a follower reads only what it needs."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import pytest

from fsm.keys import Key, MachineId
from fsm.pool.events import PoolEvent
from fsm.records import EdgePoolReport, EdgeReport, NodePoolReport, NodeReport
from orchestrator.leader.committer import POOLS_PER_COMMIT
from orchestrator.leader.loop import POOLS_PER_YIELD
from orchestrator.leader.pacing import DECODED_PER_YIELD
from orchestrator.store import cache
from orchestrator.store.port import MAX_TXN_OPS, Guard, Op, Put, TxnResult
from orchestrator.store.schema.admission import admit
from orchestrator.tasks.tasks import TURNS_PER_REQUEST
from tests.support.etcd.fake import FakeEtcd, FakeStore
from tests.support.leader.model import KEYS, Replica, World, group, pool

pytestmark = pytest.mark.many

MANY = 200
POOLS = [pool(f"pool-{n:04d}", f"198.18.{n // 256}.{n % 256}/32") for n in range(MANY)]


class CountingStore(FakeStore):
    """Records the keys of each transaction, and runs a hook between transactions."""

    def __init__(self, server: FakeEtcd) -> None:
        super().__init__(server)
        self.written: list[list[str]] = []
        self.between: Any = None

    async def txn(self, guards: Sequence[Guard], ops: Sequence[Op]) -> TxnResult:
        self.written.append([op.key for op in ops if isinstance(op, Put)])
        result = await super().txn(guards, ops)
        if self.between is not None:
            self.between()
        return result

    def transactions_touching(self, what: str) -> list[list[str]]:
        return [keys for keys in self.written if any(what in key for key in keys)]


async def accepted(autonomous: bool = False) -> tuple[World, Replica, CountingStore]:
    """All pools converged, each with a plan."""
    world = World()
    store = CountingStore(world.server)
    leader = world.leader(store=store)
    leader.offer(group(), *POOLS)
    for edge in world.edges.values():
        edge.autonomous = autonomous
    await world.round(leader, ticks=4)
    assert {m.state for m in leader.cache.pools.values()} == {"ActiveHealthy"}
    assert all(m.plan for m in leader.cache.pools.values())
    return world, leader, store


async def test_creating_many_pools_takes_a_bounded_number_of_transactions() -> None:
    _, leader, store = await accepted()
    keys = sum(len(written) for written in store.written)
    assert len(store.written) <= 2 * keys / MAX_TXN_OPS + 4 * MANY / POOLS_PER_COMMIT + 10
    bases = store.transactions_touching("desired/edge/edge-1/group/group")
    assert len(bases) <= 3, "the base names all prefixes: it is not written once a pool"
    assert len(leader.cache.pools) == MANY


async def test_leader_adopts_each_failover_of_a_dead_gateways_pools_once_in_few_transactions() -> None:
    world, leader, store = await accepted(autonomous=True)
    owned = [m.name for m in leader.cache.pools.values() if m.owner == "gw-a"]
    assert len(owned) > MANY / 4
    store.written.clear()
    world.power_cut("gw-a")
    await world.round(leader, ticks=4)
    assert {m.owner for m in leader.cache.pools.values()} == {"gw-b"}
    assert {m.state for m in leader.cache.pools.values()} == {"ActiveHealthy"}
    moves = [entry for name in owned for entry in world.history(name) if entry.event == PoolEvent.PLAN_EXECUTED]
    assert len(moves) == len(owned), "adopted exactly once"
    assert len(store.written) < len(owned)


async def test_leader_applies_heartbeats_between_the_commits_of_one_reconcile_pass() -> None:
    world, leader, store = await accepted()
    seen: list[int] = []
    store.written.clear()
    world.power_cut("gw-a")
    world.run_agents()
    leader.sync()

    def beat() -> None:
        world.put(KEYS.heartbeat("node", "gw-b"), {"seq": 10_000 + len(seen)})
        leader.sync()
        seen.append(leader.cache.revisions[KEYS.heartbeat("node", "gw-b")])

    store.between = beat
    await leader.loop.run_pass()
    assert len(store.written) > 2
    assert seen == sorted(set(seen)), "each beat is known before the next commit"


async def test_change_to_one_pool_reconciles_only_that_pool(monkeypatch: pytest.MonkeyPatch) -> None:
    world, leader, _ = await accepted()
    leader.sync()
    await leader.loop.run_pass()
    settled: list[str] = []
    real = leader.loop._reconciler.reconcile

    def counted(machine: MachineId, *arguments: Any, **named: Any) -> Any:
        settled.append(machine.name)
        return real(machine, *arguments, **named)

    monkeypatch.setattr(leader.loop._reconciler, "reconcile", counted)
    name = POOLS[7].name
    world.put(KEYS.observed("node", "gw-a", "pool", name), NodePoolReport(99, False, False, "changed"))
    leader.sync()
    await leader.loop.run_pass()
    assert settled == [name]
    settled.clear()
    report = NodeReport("i-gw-a", True, (), 1, 1, problems=("bird: a word",))
    world.put(KEYS.host_report("node", "gw-a"), report)
    leader.sync()
    await leader.loop.run_pass()
    assert settled == [], "what an agent says of itself concerns no pool unless it changes the judgement"


async def test_heartbeat_does_not_wake_the_leader_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    world, leader, store = await accepted()
    leader.sync()
    await leader.loop.run_pass()
    store.written.clear()
    settled: list[str] = []
    monkeypatch.setattr(leader.loop._reconciler, "reconcile", lambda machine, *_, **__: settled.append(machine.name))
    leader.loop.pacer._wake.clear()
    for beat in range(10_000, 10_010):
        for role, name in (("edge", "edge-1"), ("node", "gw-a"), ("node", "gw-b")):
            world.put(KEYS.heartbeat(role, name), {"seq": beat})
        leader.sync()
        assert not leader.loop.pacer._wake.is_set()
        await leader.loop.run_pass()
    assert settled == []
    assert store.written == []


async def settled_with_spy(monkeypatch: pytest.MonkeyPatch) -> tuple[World, Replica, list[str]]:
    """A converged world, and a list that records the name of each pool evaluated from now on."""
    world, leader, _ = await accepted()
    leader.sync()
    await leader.loop.run_pass()
    settled: list[str] = []

    def noted(machine: MachineId, *_: Any, **__: Any) -> tuple[None, int]:
        settled.append(machine.name)
        return None, 0

    monkeypatch.setattr(leader.loop._reconciler, "reconcile", noted)
    return world, leader, settled


async def test_single_late_probe_reconciles_no_stable_pool(monkeypatch: pytest.MonkeyPatch) -> None:
    world, leader, settled = await settled_with_spy(monkeypatch)
    key = KEYS.host_report("edge", "edge-1")
    report: EdgeReport = world.read(key, EdgeReport)

    async def tell(**fields: Any) -> list[str]:
        settled.clear()
        witness = replace(report.gateways["gw-b"], **fields)
        world.put(key, replace(report, gateways={**report.gateways, "gw-b": witness}))
        leader.sync()
        await leader.loop.run_pass()
        return sorted(settled)

    assert await tell(probe="doubtful", missed=1) == []
    waiting = replace(leader.cache.pools[POOLS[7].name], state="StandbyAdvertising", deadline_s=1e9)
    world.put(KEYS.machine("pool", waiting.name), waiting)
    leader.sync()
    await leader.loop.run_pass()
    assert await tell() == [waiting.name], "its move ends when packets pass"
    assert len(await tell(settled=False)) == MANY, "a gateway that is no longer ready concerns all"


async def test_request_or_prefix_change_reconciles_only_its_pool(monkeypatch: pytest.MonkeyPatch) -> None:
    """How long that takes with a thousand: `python -m tests.support.benchmarks.leader`."""
    world, leader, settled = await settled_with_spy(monkeypatch)
    world.submit("hold", POOLS[3].name)
    leader.sync()
    await leader.loop.run_pass()
    assert settled == [POOLS[3].name]
    leader.offer(group(), *POOLS[:5], replace(POOLS[5], addresses=("203.0.113.0/32",)), *POOLS[6:])
    leader.loop.wake()
    for _ in range(3):
        leader.sync()
        await leader.loop.run_pass()
    assert set(settled) == {POOLS[3].name, POOLS[5].name}


async def test_suspect_gateway_triggers_reconciles_only_at_its_thresholds(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world, leader, settled = await settled_with_spy(monkeypatch)

    async def silent_for(seconds: float) -> int:
        """Only the agent of gw-a is; so many pools are looked at in the turn after that."""
        settled.clear()
        world.clock.seconds = began_s + seconds
        for role, name in (("edge", "edge-1"), ("node", "gw-b")):
            world.put(KEYS.heartbeat(role, name), {"seq": world.clock.seconds})
        leader.sync()
        await leader.loop.run_pass()
        return len(settled)

    began_s = world.clock.seconds
    looked_at = [await silent_for(seconds) for seconds in (0.5, 1.25, 2.0, 2.75, 3.5, 4.25, 4.9, 5.1, 6.0)]
    assert looked_at == [0, MANY, 0, 0, 0, 0, 0, MANY, 0], "as it becomes suspect, and when one may move for that"


async def test_leader_pass_that_fails_midway_is_finished_by_the_next() -> None:
    world, leader, store = await accepted()
    world.power_cut("gw-a")
    world.run_agents()
    leader.sync()
    store.between = lambda: setattr(store, "reachable", len(store.written) < 3)
    store.written.clear()
    assert not await leader.loop.run_pass()
    store.between, store.reachable = None, True
    await world.round(leader, ticks=4)
    assert {m.owner for m in leader.cache.pools.values()} == {"gw-b"}
    assert {m.state for m in leader.cache.pools.values()} == {"ActiveHealthy"}


async def test_leader_deposed_mid_pass_stops_writing() -> None:
    world, leader, store = await accepted()
    world.power_cut("gw-a")
    world.run_agents()
    leader.sync()
    store.written.clear()
    store.between = lambda: setattr(leader, "leading", False)
    await leader.loop.run_pass()
    decided = {key for keys in store.written for key in keys if key.startswith(KEYS.machines_prefix)}
    assert len(decided) <= POOLS_PER_COMMIT


async def test_follower_decodes_each_key_once_however_often_it_changed(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World()
    leader, follower = world.leader(), Replica(world, "orchestrator-2")
    leader.offer(group(), *POOLS[:20])
    read: list[str] = []
    real = admit

    def counted(place: Key, where: str, data: bytes) -> object | None:
        read.append(where)
        return real(place, where, data)

    await world.round(leader, follower, ticks=1)
    monkeypatch.setattr(cache, "admit", counted)
    follower.cache._deferred.clear()
    report = KEYS.observed("edge", "edge-1", "pool", "pool-0003")
    for epoch in range(1, 50):
        world.put(report, EdgePoolReport(epoch, "gw-a"))
        follower.sync()
    assert read == []
    follower.loop.catch_up()
    assert read == [report]
    found = follower.cache.pool_reports["edge", "edge-1", MachineId("pool", "pool-0003")]
    assert isinstance(found, EdgePoolReport) and found.epoch == 49


async def test_promoted_follower_knows_all_pools_and_fails_them_over() -> None:
    world = World()
    leader, follower = world.leader(), Replica(world, "orchestrator-2")
    leader.offer(group(), *POOLS[:20])
    await world.round(leader, follower, ticks=4)
    leader.leading = False
    world.elect(follower)
    follower.offer(group(), *POOLS[:20])
    world.power_cut("gw-a")
    await world.round(follower, ticks=4)
    assert {m.owner for m in follower.cache.pools.values()} == {"gw-b"}
    assert follower.cache.pools.keys() == {p.name for p in POOLS[:20]}


def pauses(world: World, monkeypatch: pytest.MonkeyPatch, *happens: Callable[[], None]) -> list[float]:
    """Record each time the leader yields to the event loop, and run these actions there."""
    made: list[float] = []

    async def pause(seconds: float) -> None:
        made.append(seconds)
        for each in happens:
            each()

    monkeypatch.setattr(world.clock, "sleep", pause)
    return made


async def test_leader_pass_without_commits_yields_to_the_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    world, leader, store = await accepted()
    leader.sync()
    await leader.loop.run_pass()
    store.written.clear()
    made, before = pauses(world, monkeypatch), leader.loop.pacer.progress
    leader.reconcile_all()
    assert await leader.loop.run_pass()
    assert store.written == []
    assert made == [0.0] * TURNS_PER_REQUEST * (yields := MANY // POOLS_PER_YIELD)
    assert leader.loop.pacer.progress - before == yields, "a long turn must not look like a loop that hangs"


async def test_new_leader_decodes_its_backlog_in_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    world, leader, _ = await accepted()
    follower = Replica(world, "orchestrator-2")
    follower.sync()
    waiting = len(follower.cache._deferred)
    assert waiting > 2 * DECODED_PER_YIELD
    leader.leading = False
    world.elect(follower)
    name = POOLS[7].name
    changed = NodePoolReport(99, False, False, "changed meanwhile")

    def meanwhile() -> None:
        world.put(KEYS.observed("node", "gw-a", "pool", name), changed)
        follower.sync()

    made = pauses(world, monkeypatch, meanwhile)
    follower.offer(group(), *POOLS)
    await follower.loop.run_pass()
    assert len(made) // TURNS_PER_REQUEST >= waiting // DECODED_PER_YIELD
    assert follower.cache.pools.keys() == {p.name for p in POOLS}
    assert follower.cache.pool_reports["node", "gw-a", MachineId("pool", name)] == changed, (
        "no older word replaced what came meanwhile"
    )
