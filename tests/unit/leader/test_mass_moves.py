"""Many pools move at once. These tests count evaluations and transactions.

`tests.support.benchmarks.leader` measures time.
"""

import asyncio
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from fsm.keys import DesiredKey, MachineId
from fsm.overlap import PrefixIndex
from fsm.pool.effects import Write
from fsm.pool.events import PoolEvent
from fsm.records import NodePoolReport, PoolRecord, TunnelConfig
from orchestrator.leader import backlog, committer, housekeeping, pacing, views
from orchestrator.leader.backlog import LOW_PRIORITY_QUOTA, Backlog, Deadlines, Priority
from orchestrator.leader.transactions import Batch, chunks
from orchestrator.manifests.limits import MAX_GROUP_PREFIXES
from orchestrator.store import cache
from orchestrator.store.port import Guard, Op, Put, TxnResult
from orchestrator.store.schema.records import encode
from tests.support.etcd.fake import FakeEtcd, FakeStore
from tests.support.leader.model import KEYS, Replica, World, group, pool

POOLS = [pool(f"pool-{n:02d}", f"198.18.0.{n}/32") for n in range(48)]
ETCD_REQUEST_BYTES = 3 << 19


class SlowStore(FakeStore):
    """Delivers a transaction to the leader's watch before its reply, and records which ones overlap."""

    def __init__(self, server: FakeEtcd) -> None:
        super().__init__(server)
        self.leader: Replica | None = None
        self.in_flight: list[bool] = []
        self.seen: list[tuple[bool, ...]] = []
        """At the start of each transaction, whether each one in flight allocates epochs."""

    async def txn(self, guards: Sequence[Guard], ops: Sequence[Op]) -> TxnResult:
        allocates = any(isinstance(op, Put) and op.key == KEYS.epoch_counter for op in ops)
        self.in_flight.append(allocates)
        self.seen.append(tuple(self.in_flight))
        await asyncio.sleep(0)
        result = await super().txn(guards, ops)
        self.in_flight.remove(allocates)
        if self.leader is not None:
            self.leader.sync()
        return result


async def all_on_gw_a() -> tuple[World, Replica, SlowStore]:
    world = World()
    store = SlowStore(world.server)
    leader = world.leader(store=store)
    world.edges["edge-1"].autonomous = True
    world.gateways["gw-b"].passes_large_packets = False
    leader.offer(group(), *POOLS)
    await world.round(leader, ticks=2)
    world.gateways["gw-b"].passes_large_packets = True
    await world.round(leader)
    assert {(m.owner, len(m.plan)) for m in leader.cache.pools.values()} == {("gw-a", 1)}
    store.leader = leader
    store.seen.clear()
    return world, leader, store


def evaluations(leader: Replica, monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    counted, real = Counter[str](), leader.loop._reconciler.reconcile

    def settle(machine: MachineId, *arguments: Any, **named: Any) -> Any:
        counted[machine.name] += 1
        return real(machine, *arguments, **named)

    monkeypatch.setattr(leader.loop._reconciler, "reconcile", settle)
    return counted


async def test_mass_failover_evaluates_each_pool_once_in_few_parallel_transactions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world, leader, store = await all_on_gw_a()
    counted = evaluations(leader, monkeypatch)
    world.power_cut("gw-a")
    world.run_agents()
    leader.sync()
    for _ in range(2):
        await leader.loop.run_pass()
    assert {world.machine(spec.name).owner for spec in POOLS} == {"gw-b"}
    assert set(counted.values()) == {1}, "the echo of a commit is no reason for another evaluation"
    assert [len(in_flight) for in_flight in store.seen] == [1, 2, 3]


@pytest.mark.parametrize("successor", [False, True], ids=["same leader", "new leader"])
async def test_backlogged_leader_records_pool_moves_before_writing_gateway_commands(monkeypatch, successor):
    def announcing():
        desired = (leader.cache.desired(MachineId("pool", spec.name)) for spec in POOLS)
        return sum(each["node", "gw-b"].announce for each in desired)

    world, leader, store = await all_on_gw_a()
    monkeypatch.setattr(views, "POOLS_PER_PASS", 16)
    world.power_cut("gw-a")
    world.run_agents()
    leader.sync()
    await leader.loop.run_pass()
    assert sum(world.machine(spec.name).owner == "gw-b" for spec in POOLS) == 16
    await leader.loop.run_pass()
    assert sum(world.machine(spec.name).owner == "gw-b" for spec in POOLS) == 32
    assert announcing() == 0
    if successor:
        store.leader, leader = None, world.leader("orch-2")
    await world.round(leader, ticks=4)
    assert announcing() == len(POOLS)
    assert {(m.state, m.owner) for m in leader.cache.pools.values()} == {("ActiveHealthy", "gw-b")}


async def test_agent_report_that_arrives_during_a_leader_commit_is_not_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    world, leader, store = await all_on_gw_a()
    name, real = POOLS[0].name, store.txn

    async def txn(guards: Sequence[Guard], ops: Sequence[Op]) -> TxnResult:
        world.put(KEYS.observed("node", "gw-b", "pool", name), NodePoolReport(1, False, False, "meanwhile"))
        return await real(guards, ops)

    monkeypatch.setattr(store, "txn", txn)
    world.submit("hold", name)
    leader.sync()
    for _ in range(2):
        await leader.loop.run_pass()
    assert "gw-b: meanwhile" in [condition.message for condition in world.machine(name).conditions]


@pytest.mark.parametrize("fails", [False, True])
async def test_leader_evaluates_the_next_batch_of_pools_while_the_previous_one_commits(
    monkeypatch: pytest.MonkeyPatch, fails: bool
) -> None:
    world, leader, store = await all_on_gw_a()
    monkeypatch.setattr(committer, "POOLS_PER_COMMIT", 16)
    counted, real, ahead = evaluations(leader, monkeypatch), store.txn, list[int]()

    async def txn(guards: Sequence[Guard], ops: Sequence[Op]) -> TxnResult:
        if any(isinstance(op, Put) and op.key.startswith(KEYS.machines_prefix) for op in ops):
            for _ in range(100):  # etcd is slower than the next batch
                await asyncio.sleep(0)
            ahead.append(len(counted))
            store.reachable = not fails
        return await real(guards, ops)

    monkeypatch.setattr(store, "txn", txn)
    world.power_cut("gw-a")
    world.run_agents()
    leader.sync()
    assert await leader.loop.run_pass() != fails
    assert ahead == ([32] if fails else [32, 48, 48])
    monkeypatch.setattr(store, "txn", real)
    store.reachable = True
    await leader.loop.run_pass()
    assert {world.machine(spec.name).owner for spec in POOLS} == {"gw-b"}


async def test_transactions_that_allocate_epochs_are_sent_alone() -> None:
    world, leader, store = await all_on_gw_a()
    world.submit("gateway-drain", "gw-a")
    await world.round(leader, ticks=2)
    assert {world.state(spec.name) for spec in POOLS} == {("ActiveHealthy", "gw-b")}
    allocating = [in_flight for in_flight in store.seen if any(in_flight)]
    assert len(allocating) > 1
    assert set(allocating) == {(True,)}


async def test_mass_move_records_all_owners_before_any_follow_up_work(monkeypatch: pytest.MonkeyPatch) -> None:
    world, leader, _ = await all_on_gw_a()
    monkeypatch.setattr(views, "POOLS_PER_PASS", 16)
    monkeypatch.setattr("orchestrator.leader.backlog.LOW_PRIORITY_QUOTA", 0)
    leader.reconcile_all()
    await leader.loop.run_pass()  # the others now wait in an order of their own
    late = {spec.name for spec in POOLS[:16]}
    edge, real = world.edges["edge-1"], world.put
    world.power_cut("gw-a")
    monkeypatch.setattr(world, "put", lambda key, value: key.rpartition("/")[2] in late and real(key, value))
    world.run_agents()
    assert set(edge.routes.values()) == {"gw-b"}
    leader.sync()
    await leader.loop.run_pass()
    assert {spec.name for spec in POOLS if world.machine(spec.name).owner == "gw-b"} == late


@pytest.mark.parametrize(("waited_s", "aborted"), [(20.0, False), (40.0, True)])
async def test_deadlines_allow_for_the_queue_of_a_mass_move(
    monkeypatch: pytest.MonkeyPatch, waited_s: float, aborted: bool
) -> None:
    world, leader, _ = await all_on_gw_a()
    monkeypatch.setattr(backlog, "MOVES_WITHOUT_GRACE", 8)
    monkeypatch.setattr(backlog, "GRACE_PER_MOVE_S", 0.5)  # 20 s on top of a drain's 10 s
    world.gateways["gw-b"].applies_commands = False
    world.submit("gateway-drain", "gw-a")
    await world.round(leader, ticks=2)
    world.clock.seconds += waited_s
    await world.round(leader, ticks=4, step_s=0.5)
    assert (PoolEvent.DEADLINE_PASSED in {entry.event for entry in world.history(POOLS[0].name)}) == aborted


def test_extended_deadlines_outlast_a_mass_move_and_then_return_to_normal() -> None:
    timed = {MachineId("pool", str(n)): PoolRecord(str(n), "Draining", deadline_s=11.0) for n in range(1100)}
    scanner, last = Deadlines(timed, pools=()), MachineId("pool", "0")
    assert (scanner.due(1.0), scanner.grace_s) == (set(), 5.0)
    for machine in timed.keys() - {last}:
        del timed[machine]
    assert scanner.due(15.0) == set()
    assert (scanner.due(16.5), scanner.grace_s) == ({last}, 0.0)


def test_move_deadlines_are_longer_in_a_large_installation() -> None:
    scanner = Deadlines({MachineId("pool", "a"): PoolRecord("a", "Withdrawn", deadline_s=1.0)}, range(5000))
    assert [len(scanner.due(now)) for now in (4.9, 5.1)] == [0, 1]


async def test_new_pools_do_not_rebuild_the_prefix_index(monkeypatch: pytest.MonkeyPatch) -> None:
    built: list[int] = []

    def counted(holders: Any) -> PrefixIndex[MachineId]:
        built.append(len(holders))
        return PrefixIndex(holders)

    monkeypatch.setattr(cache, "PrefixIndex", counted)
    monkeypatch.setattr(committer, "POOLS_PER_COMMIT", 4)
    _, leader, _ = await all_on_gw_a()
    assert built == [0]
    assert leader.cache.prefix_index().holders("198.18.0.0/31") == {MachineId("pool", p.name) for p in POOLS[:2]}


async def test_follower_decodes_a_bounded_number_of_pending_etcd_changes_per_query(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world, _, _ = await all_on_gw_a()
    monkeypatch.setattr(pacing, "MAX_SYNC_DECODES", 20)
    follower = Replica(world, "orchestrator-2")
    follower.sync()
    waiting = follower.cache.deferred
    follower.loop.catch_up()
    assert follower.cache.deferred == waiting - 20
    await follower.loop.pacer.decode_after_burst()
    assert follower.cache.has_deferred, "changes may still be arriving"
    await follower.loop.pacer.decode_after_burst()
    assert len(follower.cache.pools) == len(POOLS)
    assert not follower.cache.has_deferred


def test_the_largest_tunnel_configurations_fit_into_etcds_requests() -> None:
    longest = tuple(f"2001:db8a:ffff:ffff:ffff:ffff:ffff:{0x1000 + n:x}/128" for n in range(MAX_GROUP_PREFIXES))
    for accept in (longest, longest[:12_000], longest[:199]):
        base = TunnelConfig(accept=accept)
        writes = (Write(DesiredKey("node", f"gw-{n}", "group", "group"), base) for n in range(255))
        most = max(map(len, chunks(Batch((write,)) for write in writes)))
        assert most * len(encode(base)) < ETCD_REQUEST_BYTES - 128 * 1024, "with room for the tunnels"


def test_reconcile_queue_serves_by_priority_without_starving_low_priority_pools() -> None:
    backlog, pools = Backlog(), [MachineId("pool", str(n)) for n in range(60)]
    for machine in pools:
        backlog.add(machine, "group", Priority.PERIODIC)
    for machine in pools[30:]:
        backlog.add(machine, "group", Priority.MOVED)
        backlog.add(machine, "group", Priority.CHANGED)
    assert backlog.take(10 + LOW_PRIORITY_QUOTA) == [*pools[30:40], *pools[:LOW_PRIORITY_QUOTA]]
    assert backlog.take(99) == [*pools[40:], *pools[LOW_PRIORITY_QUOTA:30]]
    assert not backlog


def test_recorded_pools_wait_only_while_moves_of_their_group_fill_a_pass():
    backlog, (recorded, changed, foreign, *moved) = Backlog(), (MachineId("pool", str(n)) for n in range(13))
    backlog.add(recorded, "a", Priority.RECORDED)
    backlog.add(changed, "a", Priority.CHANGED)
    backlog.add(foreign, "b", Priority.RECORDED)
    for machine in moved:
        backlog.add(machine, "a", Priority.MOVED)
    assert backlog.take(16) == [*moved[:7], changed, foreign]
    assert backlog.take(8) == [*moved[7:], recorded]
    assert not backlog


async def test_tunnel_configs_are_rebuilt_only_for_a_pool_change_that_concerns_them(monkeypatch):
    async def builds(**fields):
        build.reset_mock()
        specs[0] = replace(specs[0], **fields)
        leader.offer(group(), *specs)
        leader.loop.wake()
        for _ in range(3):
            await leader.loop.run_pass()
        assert leader.cache.pool_specs()[specs[0].name] == specs[0]
        return build.call_count

    (_, leader, _), specs = await all_on_gw_a(), list(POOLS)
    monkeypatch.setattr(housekeeping, "tunnel_configs", build := Mock(wraps=housekeeping.tunnel_configs))
    assert await builds(priority=7) == 0
    assert await builds(session_addresses=("10.10.0.200",)) == 1
    assert await builds(addresses=("198.18.1.0/32",)) == 1
    assert all("198.18.1.0/32" in config.accept for config in leader.cache.tunnel_configs.values())
