"""The leader's writes are guarded and atomic, and a lost reply neither drops nor repeats them."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Literal

import pytest

from fsm.invariants import check_epoch_owners
from fsm.keys import DesiredKey, MachineId
from fsm.pool.effects import Write
from fsm.records import Request, TunnelConfig
from orchestrator.leader.transactions import Batch, chunks
from orchestrator.store.port import MAX_TXN_OPS, Delete, Indeterminate, Op, Put, TxnResult, Unavailable
from tests.support.leader.model import KEYS, MAIL, WEB, Replica, World, group, other, pool, settled

Fate = Literal["applied", "not applied"]


def transitions(replica: Replica) -> list[str]:
    return [f"{f['from']}->{f['to']}" for event, f in replica.logged if event == "transition"]


async def test_a_deposed_leader_changes_nothing() -> None:
    world, deposed = await settled()
    heir = world.heir(group(), WEB)
    await world.round(heir)
    owner = world.machine().owner
    assert owner is not None
    for name in ("gw-a", "gw-b"):
        world.submit("move", "web", name)
    world.power_cut(owner)
    deposed.offer(group("gw-b", "gw-a"), replace(WEB, hold=True), MAIL)
    world.run_agents()
    before = dict(world.server.items)
    for _ in range(5):
        assert not await deposed.run_pass(), "it has to find out that its writes fail"
    assert dict(world.server.items) == before
    await world.round(heir, ticks=2)
    assert world.state() == ("ActiveHealthy", other(owner))


async def test_reelected_leader_resumes_from_the_stored_state() -> None:
    world, first = await settled()
    heir = world.heir(group(), WEB)
    first.leading = False
    first.sync()
    first.loop._step_down()
    owner = world.machine().owner
    world.power_cut(owner or "")
    await world.round(heir, first, ticks=2)
    world.power_on(owner or "")
    await world.round(heir, first, ticks=16)
    world.elect(first)
    heir.leading = False
    await first.run_pass()
    request = world.submit("move", "web", owner)
    await world.round(first, heir, ticks=4)
    assert world.answer(request).accepted
    assert world.state() == ("ActiveHealthy", owner)
    assert world.issued_epochs() == sorted(set(world.issued_epochs()))


@pytest.mark.parametrize("fate", ["applied", "not applied"])
@pytest.mark.parametrize("nth", [1, 2, 3, 4])
async def test_lost_commit_reply_neither_drops_nor_repeats_a_transition(fate: Fate, nth: int) -> None:
    world, leader = await settled()
    owner = world.machine().owner
    assert owner is not None
    seq = world.machine().seq
    real, count = leader.store.txn, 0

    async def txn(guards: object, ops: object) -> TxnResult:
        nonlocal count
        count += 1
        if count == nth:
            leader.store.lose_answer = fate
        return await real(guards, ops)  # type: ignore[arg-type]

    leader.store.txn = txn  # type: ignore[method-assign]
    world.power_cut(owner)
    await world.round(leader, ticks=3)
    assert world.state() == ("ActiveHealthy", other(owner))
    entries = [entry for entry in world.history() if entry.seq > seq]
    assert [e.to_state for e in entries] == [
        "FailureDetected", "Withdrawn", "PeerUpdated", "StandbyAdvertising", "ActiveHealthy"
    ]  # fmt: skip
    assert [e.seq for e in entries] == list(range(seq + 1, seq + 6))
    assert len(transitions(leader)) == world.machine().seq, "one line a transition, also where an answer was lost"


@pytest.mark.parametrize("fate", ["applied", "not applied"])
async def test_request_is_applied_once_when_its_commit_reply_is_lost(fate: Fate) -> None:
    world, leader = await settled()
    owner = world.machine().owner
    request = world.submit("drain", "web", reason="maintenance")
    leader.store.lose_answer = fate
    await world.round(leader, ticks=3)
    assert world.answer(request).accepted
    assert world.state() == ("ActiveHealthy", other(owner))
    begun = [entry for entry in world.history() if (entry.from_state, entry.to_state) == ("ActiveHealthy", "Draining")]
    assert len(begun) == 1, "one move"


async def test_deposed_leader_does_not_treat_a_lost_reply_as_a_commit() -> None:
    """Its transaction failed, although the new leader has since written the same tunnel configuration."""
    world, deposed = await settled()
    heir = world.heir(group(), WEB)
    world.power_cut(world.machine().owner or "")
    world.run_agents()
    real = deposed.store.txn

    async def txn(guards: object, ops: object) -> TxnResult:
        result = await real(guards, ops)  # type: ignore[arg-type]
        assert not result.succeeded
        await heir.run_pass()
        deposed.store.txn = real  # type: ignore[method-assign]
        raise Indeterminate("answer lost")

    deposed.store.txn = txn  # type: ignore[method-assign]
    said = len(transitions(deposed))
    assert not await deposed.run_pass()
    assert len(transitions(deposed)) == said


async def test_late_commit_reply_does_not_hide_a_new_leaders_writes() -> None:
    world, deposed = await settled()
    heir = world.leader("orchestrator-2")
    world.elect(deposed)
    heir.leading = False
    real = deposed.store.txn

    async def txn(guards: object, ops: object) -> TxnResult:
        result = await real(guards, ops)  # type: ignore[arg-type]
        world.elect(heir)
        heir.offer(group(), replace(WEB, hold=True))
        await world.round(heir, ticks=2)
        deposed.sync()  # the watch is ahead of our own transaction's answer
        return result

    deposed.store.txn = txn  # type: ignore[method-assign]
    world.submit("hold", "web", reason="look")
    await deposed.run_pass()
    deposed.store.txn = real  # type: ignore[method-assign]
    deposed.sync()
    assert deposed.cache.records == heir.cache.records
    assert deposed.cache.specs == heir.cache.specs


@pytest.mark.parametrize("damaged", [b'{"schema": 99}', b'{"schema": 1, "name": "web", "state": "Resting"}'])
async def test_unreadable_pool_record_is_reported_and_does_not_block_other_pools(damaged: bytes) -> None:
    world, leader = await settled(group(), WEB, MAIL)
    owner = world.machine("mail").owner
    world.server.commit([Put(KEYS.machine("pool", "web"), damaged)])
    world.power_cut(owner or "")
    for name in world.gateways:
        world.gateways[name].healthy_since_s = 0.0
    await world.round(leader, ticks=4)
    assert world.state("mail") == ("ActiveHealthy", other(owner))
    assert world.server.items[KEYS.machine("pool", "web")].value == damaged, "never overwritten"
    assert any(KEYS.machine("pool", "web") in problem for problem in leader.loop.problems())


async def test_corrupt_epoch_counter_is_reported_and_blocks_epoch_allocation() -> None:
    world, leader = await settled()
    highest = max(world.issued_epochs())
    world.server.commit([Put(KEYS.epoch_counter, b"seven")])
    world.submit("move", "web", other(world.machine().owner))
    assert not await leader.run_pass()
    assert any(KEYS.epoch_counter in problem for problem in leader.loop.problems())
    assert world.state()[0] == "ActiveHealthy"
    assert world.server.items[KEYS.epoch_counter].value == b"seven", "never overwritten"
    world.server.commit([Delete(KEYS.epoch_counter)])
    await leader.run_pass()
    assert world.machine().epoch > highest


async def test_epochs_are_allocated_from_a_stored_counter_of_zero() -> None:
    """`store accept` writes that value if no edge knows an epoch."""
    world, leader = await settled()
    highest = max(world.issued_epochs())
    world.server.commit([Put(KEYS.epoch_counter, b"0")])
    world.submit("move", "web", other(world.machine().owner))
    assert await leader.run_pass()
    assert world.machine().epoch > highest


@pytest.mark.parametrize("follows", [False, True])
async def test_cache_does_not_grow_with_the_number_of_transitions(follows: bool) -> None:
    world, leader = await settled()
    replica = Replica(world, "orchestrator-2") if follows else leader

    def held() -> int:
        replica.sync()
        return len(replica.cache.revisions) + len(replica.cache._deferred)

    before = held()
    for _ in range(3):
        world.submit("move", "web", other(world.machine().owner))
        await world.round(leader, ticks=2)
    assert len(world.history()) > 10
    assert held() <= before + 3, "the requests"


async def test_write_conflict_on_one_pool_does_not_delay_the_failover_of_others() -> None:
    world, leader = await settled(group(), WEB, MAIL)
    for name in ("web", "mail"):
        world.submit("move", name, "gw-a")
    await world.round(leader, ticks=2)
    world.power_cut("gw-a")
    world.run_agents()
    leader.sync()
    # A change of its record that the watch has not brought yet: for that pool alone the guard can't hold.
    record = world.machine("web")
    world.put(KEYS.machine("pool", "web"), replace(record, cause="touched"))
    leader.loop.wake()
    await leader.loop.run_pass()
    assert world.state("mail")[0] == "FailureDetected"
    assert world.state("web")[0] == "ActiveHealthy"
    await world.round(leader, ticks=2)
    assert world.state("web") == world.state("mail") == ("ActiveHealthy", "gw-b")
    assert world.issued_epochs() == sorted(set(world.issued_epochs()))


async def test_many_pools_fail_over_in_several_bounded_transactions() -> None:
    pools = [pool(f"pool-{n}", f"192.0.2.{n}/32") for n in range(60)]
    world, leader = await settled(group(), *pools)
    for spec in pools:
        assert world.state(spec.name)[0] == "ActiveHealthy"
    sizes: list[int] = []
    real = leader.store.txn

    async def txn(guards: object, ops: Sequence[Op]) -> TxnResult:
        sizes.append(len(ops))
        return await real(guards, ops)  # type: ignore[arg-type]

    leader.store.txn = txn  # type: ignore[method-assign]
    owned = {spec.name for spec in pools if world.machine(spec.name).owner == "gw-a"}
    assert owned, "rendezvous hashing spreads sixty pools"
    world.power_cut("gw-a")
    await world.round(leader, ticks=4)
    assert {world.state(spec.name) for spec in pools} == {("ActiveHealthy", "gw-b")}
    assert max(sizes) <= MAX_TXN_OPS
    assert len(sizes) > 1


def test_write_batch_is_never_split_across_transactions() -> None:
    def batch(name: str, size: int) -> Batch:
        return Batch(
            tuple(Write(DesiredKey("edge", f"{name}-{n}", "group", "group"), TunnelConfig()) for n in range(size)),
            MachineId("pool", name),
        )

    parts = [batch("a", 60), batch("b", 60), batch("c", 60), batch("d", 100)]
    groups = chunks(parts)
    assert [b.machine.name for g in groups for b in g if b.machine] == ["a", "b", "c", "d"]
    assert all(sum(len(b.writes) for b in g) < MAX_TXN_OPS for g in groups)


@pytest.mark.many
async def test_pool_lifecycle_works_with_150_gateways() -> None:
    """Every gateway gets a command for the pool. If they do not fit in one transaction, it takes several."""
    names = tuple(f"gw-{n}" for n in range(150))
    world, leader = await settled(group(*names), WEB, world=World(names))
    assert world.state()[0] == "ActiveHealthy"
    assert len(world.keys_under("desired/node")) == 300
    owner = world.machine().owner
    world.power_cut(owner or "")
    await world.round(leader, ticks=2)
    assert world.state()[0] == "ActiveHealthy"
    assert world.machine().owner != owner
    leader.offer(group(*names))
    world.expire("node", owner or "")
    await world.round(leader, ticks=3)
    assert world.leftovers() == []


async def test_failed_store_writes_are_retried_and_logged_once() -> None:
    world, leader = await settled()
    owner = world.machine().owner
    real = leader.store.txn

    async def txn(guards: object, ops: object) -> TxnResult:
        raise Unavailable("nobody answers")

    leader.store.txn = txn  # type: ignore[method-assign]
    world.power_cut(owner or "")
    world.run_agents()
    for _ in range(5):
        assert not await leader.run_pass()
    messages = [event for event, _ in leader.logged if "write" in event]
    assert len(messages) == 1, f"one line for one trouble, not one a try: {leader.logged[-6:]}"
    leader.store.txn = real  # type: ignore[method-assign]
    await world.round(leader, ticks=2)
    assert world.state() == ("ActiveHealthy", other(owner))


async def test_deletion_completes_when_commit_replies_are_lost() -> None:
    world, leader = await settled()
    leader.offer(group())
    for _ in range(12):
        leader.store.lose_answer = "applied"
        world.run_agents()
        await leader.run_pass()
    await world.round(leader, ticks=2)
    assert world.leftovers() == []


async def test_late_applied_write_does_not_duplicate_an_epoch() -> None:
    """The write was missing when it was read back, and reached etcd just before the next one."""
    world, leader = await settled(group(), WEB, MAIL)
    for name in ("web", "mail"):
        world.submit("move", name, "gw-a")
    await world.round(leader, ticks=2)
    real = leader.store.txn
    late: list[tuple[Any, Any]] = []

    async def txn(guards: Any, ops: Any) -> TxnResult:
        if not late:
            late.append((guards, ops))
            raise Indeterminate("answer lost")
        leader.store.txn = real  # type: ignore[method-assign]
        assert (await real(*late[0])).succeeded
        return await real(guards, ops)

    leader.store.txn = txn  # type: ignore[method-assign]
    world.submit("move", "web", "gw-b")
    await leader.run_pass()
    first_in_line = Request("first-in-line", "move", "mail", "gw-b", at_ms=1)  # it would get the same epoch
    world.put(KEYS.request(first_in_line.id), first_in_line)
    leader.sync()
    await leader.loop.run_pass()
    await world.round(leader, ticks=4)
    assert world.state("web") == world.state("mail") == ("ActiveHealthy", "gw-b")
    assert not check_epoch_owners({name: world.history(name) for name in ("web", "mail")})
    assert world.issued_epochs() == sorted(set(world.issued_epochs()))


async def test_leader_sees_its_own_writes_before_the_watch_delivers_them() -> None:
    world, leader = await settled()
    world.power_cut(world.machine().owner or "")
    world.run_agents()
    await leader.run_pass()
    assert world.state()[0] == "FailureDetected"
    revision = world.server.revision
    for _ in range(3):
        leader.loop.wake()
        assert await leader.loop.run_pass()
    assert world.server.revision == revision, "nothing is decided twice, nor refused by its own write"
