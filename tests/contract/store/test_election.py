"""The election replaces a dead leader quickly, and never a live one."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

import pytest

from orchestrator.store.port import Guard, Op, Put, TxnResult, Unavailable
from orchestrator.store.session.election import BadLeaderRecord
from tests.contract.store.replica import KEYS, Replica
from tests.support.etcd.clocks import VirtualClock
from tests.support.etcd.fake import FakeEtcd, FakeStore


class ElectionCluster:
    """Replicas a, b, c on one fake store, in virtual time; a leads."""

    def __init__(self) -> None:
        self.clock = VirtualClock()
        self.server = FakeEtcd(self.clock)
        self.replicas: dict[str, Replica] = {}
        self.clients: dict[str, FakeStore] = {}

    async def add(self, name: str, instance: str | None = None) -> Replica:
        """Start another replica."""
        self.clients[name] = self.server.client()
        replica = Replica(self.clients[name], self.clock, name, instance=instance)
        self.replicas[name] = replica
        await replica.start()
        await self.clock.settle()
        return replica

    def leaders(self) -> list[str]:
        """The replicas that consider themselves leader."""
        return [name for name, replica in self.replicas.items() if replica.leads and replica.running]

    async def until_other_leads(self, than: str, limit_s: float) -> float:
        """Seconds until another replica leads."""
        return await self.clock.advance_until(lambda: any(name != than for name in self.leaders()), limit_s)

    async def may_write(self, name: str) -> bool:
        """Whether the store takes a guarded write from this replica."""
        replica = self.replicas[name]
        return (await replica.store.txn([replica.election.guard()], [Put("/written", name.encode())])).succeeded


@asynccontextmanager
async def cluster_of(*names: str) -> AsyncIterator[ElectionCluster]:
    harness = ElectionCluster()
    try:
        for name in names:
            await harness.add(name)
        await harness.clock.advance(2)
        yield harness
    finally:
        for replica in harness.replicas.values():
            await replica.kill()
        await harness.server.close()


async def test_one_orchestrator_is_elected_leader_and_all_replicas_agree() -> None:
    async with cluster_of("a", "b", "c") as harness:
        assert harness.leaders() == ["a"]
        for replica in harness.replicas.values():
            leader = replica.election.leader
            assert leader is not None
            assert (leader.name, leader.instance, leader.schema) == ("a", "instance-a", 1)
        kv = harness.server.items[KEYS.leader]
        assert harness.replicas["a"].election.term == kv.create_revision
        assert harness.replicas["a"].seen == [kv.create_revision]
        assert harness.replicas["b"].seen == []
        assert [await harness.may_write(name) for name in "abc"] == [True, False, False]


async def test_healthy_leader_is_not_replaced() -> None:
    async with cluster_of("a", "b", "c") as harness:
        create_revision = harness.server.items[KEYS.leader].create_revision
        await harness.clock.advance(120)
        assert harness.server.items[KEYS.leader].create_revision == create_revision
        assert [replica.election.takeovers for replica in harness.replicas.values()] == [0, 0, 0]


@pytest.mark.parametrize("after_s", [0.0, 0.05, 0.1, 0.2, 0.24])
async def test_a_killed_leader_is_replaced_within_a_second(after_s: float) -> None:
    async with cluster_of("a", "b", "c") as harness:
        await harness.clock.advance(after_s)
        dead_lease = harness.replicas["a"].session.lease_id
        await harness.replicas["a"].kill()
        assert await harness.until_other_leads("a", limit_s=5) < 1.0
        await harness.clock.settle()
        assert len(harness.leaders()) == 1
        assert dead_lease not in harness.server.leases
        assert KEYS.heartbeat("orchestrator", "a") not in harness.server.items
        assert sum(replica.election.takeovers for replica in harness.replicas.values()) == 1
        assert await harness.may_write(harness.leaders()[0])


async def test_leader_of_many_pools_may_miss_more_heartbeats() -> None:
    async with cluster_of("a", "b") as harness:
        harness.replicas["b"].election._extra_beats = lambda: 4
        await harness.replicas["a"].kill()
        assert 1.5 <= await harness.until_other_leads("a", limit_s=5) < 2.0


async def test_one_late_heartbeat_does_not_depose_the_leader() -> None:
    async with cluster_of("a", "b", "c") as harness:
        create_revision = harness.server.items[KEYS.leader].create_revision
        put = harness.clients["a"].put
        for _ in range(20):

            async def late(key: str, value: bytes, lease: int = 0) -> int:
                await harness.clock.sleep(0.25)
                return await put(key, value, lease)

            harness.clients["a"].put = late  # type: ignore[method-assign]
            await harness.clock.advance(0.3)
            harness.clients["a"].put = put  # type: ignore[method-assign]
            await harness.clock.advance(1)
        assert harness.server.items[KEYS.leader].create_revision == create_revision


async def test_follower_with_a_stalled_watch_cannot_depose_the_leader() -> None:
    """The follower misses the leader's heartbeats while its own succeed. The transaction's guard stops it."""
    async with cluster_of("a", "b") as harness:
        create_revision = harness.server.items[KEYS.leader].create_revision
        harness.clients["b"].drops_events = True
        attempts = 0
        txn = harness.clients["b"].txn

        async def counted(guards: Sequence[Guard], ops: Sequence[Op]) -> TxnResult:
            nonlocal attempts
            attempts += 1
            return await txn(guards, ops)

        harness.clients["b"].txn = counted  # type: ignore[method-assign]
        await harness.clock.advance(8)
        assert attempts > 0
        assert harness.server.items[KEYS.leader].create_revision == create_revision
        assert harness.replicas["b"].election.takeovers == 0
        assert harness.leaders() == ["a"]


async def test_follower_that_cannot_write_attempts_no_takeover() -> None:
    async with cluster_of("a", "b") as harness:

        async def fails(key: str, value: bytes, lease: int = 0) -> int:
            raise Unavailable(f"no: {key} {value!r} {lease}")

        harness.clients["b"].put = fails  # type: ignore[method-assign]
        await harness.clock.advance(0.25)
        await harness.replicas["a"].kill()
        await harness.clock.advance(1.5)
        assert KEYS.leader in harness.server.items
        assert harness.leaders() == []
        # A new leader is possible only once the dead leader's lease expires.
        await harness.until_other_leads("a", limit_s=3)
        assert harness.replicas["b"].election.takeovers == 0


async def test_takeover_needs_three_follower_heartbeats() -> None:
    async with cluster_of("a", "b") as harness:
        await harness.replicas["a"].kill()
        last = harness.server.items[KEYS.heartbeat("orchestrator", "a")].mod_revision
        follower = harness.replicas["b"]
        await harness.clock.advance_until(lambda: follower.heartbeat.committed_since(last) == 2, 2, step_s=0.001)
        await harness.clock.settle()
        assert KEYS.leader in harness.server.items
        assert follower.election.takeovers == 0
        await harness.clock.advance_until(lambda: follower.heartbeat.committed_since(last) == 3, 2, step_s=0.001)
        await harness.clock.settle()
        assert harness.leaders() == ["b"]


async def test_resigning_leader_is_replaced_at_once() -> None:
    async with cluster_of("a", "b", "c") as harness:
        await harness.replicas["a"].election.resign()
        assert not harness.replicas["a"].leads
        assert await harness.until_other_leads("a", limit_s=1) <= 0.02
        await harness.clock.advance(5)
        assert len(harness.leaders()) == 1
        for name in ("b", "c"):
            await harness.replicas[name].kill()
        await harness.clock.advance_until(lambda: KEYS.leader not in harness.server.items, 5)
        gone = harness.server.revision
        await harness.clock.advance(10)
        assert harness.leaders() == []  # for good, and without a try
        assert KEYS.leader not in {
            c.key for revision, changes in harness.server.log if revision > gone for c in changes
        }
        assert harness.replicas["a"].seen[-1] == 0


async def test_resignation_with_a_lost_reply_still_ends_leadership() -> None:
    async with cluster_of("a", "b") as harness:
        harness.clients["a"].lose_answer = "not applied"
        await harness.replicas["a"].election.resign()
        assert harness.leaders() == []
        await harness.replicas["a"].session.close()
        assert await harness.until_other_leads("a", limit_s=1) <= 0.02


async def test_resignation_with_a_lost_reply_is_retried() -> None:
    async with cluster_of("a", "b") as harness:
        harness.clients["a"].lose_answer = "not applied"
        await harness.replicas["a"].election.resign()
        assert await harness.until_other_leads("a", limit_s=1) < 0.5
        assert harness.replicas["b"].election.takeovers == 0


async def test_resignation_during_a_leadership_claim_withdraws_the_claim() -> None:
    async with cluster_of() as harness:
        replica = Replica(harness.server.client(), harness.clock, "a")
        txn = replica.store.txn

        async def slow(guards: Sequence[Guard], ops: Sequence[Op]) -> TxnResult:
            result = await txn(guards, ops)
            await harness.clock.sleep(0.1)
            return result

        replica.store.txn = slow  # type: ignore[method-assign]
        await replica.session.open()
        election = asyncio.create_task(replica.campaign())
        await harness.clock.advance(0.05)
        assert KEYS.leader in harness.server.items
        await replica.election.resign()
        await harness.clock.advance(1)
        assert KEYS.leader not in harness.server.items
        assert replica.seen == []
        election.cancel()
        await asyncio.gather(election, return_exceptions=True)


async def test_a_cut_off_leader_stops_and_comes_back_as_a_follower() -> None:
    async with cluster_of("a", "b") as harness:
        harness.clients["a"].reachable = False
        await harness.until_other_leads("a", limit_s=1)
        # Its writes are rejected, and it steps down when its lease expires.
        harness.clients["a"].reachable = True
        assert not await harness.may_write("a")
        harness.clients["a"].reachable = False
        await harness.clock.advance(3)
        assert harness.leaders() == ["b"]
        assert harness.replicas["a"].election.term == 0
        assert harness.replicas["a"].seen[-1] == 0
        harness.clients["a"].reachable = True
        await harness.clock.advance(1)
        assert harness.replicas["a"].session.lost.is_set()
        await harness.replicas["a"].session.open()
        await harness.clock.advance(5)
        assert harness.leaders() == ["b"]
        await harness.replicas["b"].kill()
        assert await harness.until_other_leads("b", limit_s=5) < 1.0


async def test_etcd_outage_for_all_replicas_keeps_the_leader() -> None:
    async with cluster_of("a", "b") as harness:
        create_revision = harness.server.items[KEYS.leader].create_revision
        for lease_id, (ttl_s, _) in list(harness.server.leases.items()):
            harness.server.leases[lease_id] = (ttl_s, harness.clock.now() + 60)
        for store in harness.clients.values():
            store.reachable = False
        await harness.clock.advance(20)
        assert harness.leaders() == []
        for store in harness.clients.values():
            store.reachable = True
        await harness.clock.advance(1)
        assert harness.leaders() == ["a"]
        assert harness.replicas["a"].election.term == create_revision
        assert harness.replicas["a"].seen == [create_revision, 0, create_revision]


@pytest.mark.parametrize("fate", ["applied", "not applied"])
async def test_leadership_claim_with_a_lost_reply_is_resolved(fate: str) -> None:
    async with cluster_of() as harness:
        store = harness.server.client()
        replica = Replica(store, harness.clock, "a")
        harness.replicas["a"], harness.clients["a"] = replica, store
        await replica.session.open()
        store.lose_answer = fate  # type: ignore[assignment]
        election = asyncio.create_task(replica.campaign())
        await harness.clock.advance(1)
        assert replica.leads
        kv = harness.server.items[KEYS.leader]
        assert replica.election.term == kv.create_revision
        assert store.lose_answer == "no"
        election.cancel()
        await asyncio.gather(election, return_exceptions=True)


async def test_restarted_leader_is_replaced_without_waiting_for_its_old_lease() -> None:
    async with cluster_of("a", "b") as harness:
        old = harness.server.items[KEYS.leader]
        await harness.replicas["a"].kill()
        await harness.add("a")
        assert await harness.clock.advance_until(lambda: bool(harness.leaders()), limit_s=5) < 0.25
        assert harness.server.items[KEYS.leader].create_revision > old.create_revision


async def test_lost_etcd_lease_ends_leadership_and_a_new_lease_regains_it() -> None:
    async with cluster_of("a") as harness:
        replica = harness.replicas["a"]
        harness.server.end_lease(replica.session.lease_id)
        await harness.clock.advance(0.5)
        assert harness.leaders() == []
        assert replica.seen[-1] == 0
        await replica.session.open()
        await harness.clock.advance(0.5)
        assert harness.leaders() == ["a"]
        assert replica.seen[-1] == harness.server.items[KEYS.leader].create_revision


async def test_leader_that_never_sent_a_heartbeat_is_replaced() -> None:
    async with cluster_of() as harness:
        stranger = Replica(harness.server.client(), harness.clock, "stranger")
        await stranger.session.open()
        alone = asyncio.create_task(stranger.campaign())
        await harness.clock.settle()
        alone.cancel()
        assert KEYS.leader in harness.server.items
        await harness.add("b")
        assert await harness.until_other_leads("stranger", limit_s=5) < 1.0


async def test_unreadable_leader_key_stops_the_election() -> None:
    harness = ElectionCluster()
    await harness.server.client().put(KEYS.leader, b"{")
    replica = Replica(harness.server.client(), harness.clock, "a")
    await replica.session.open()
    task = asyncio.create_task(replica.campaign())
    await harness.clock.advance(1)
    with pytest.raises(BadLeaderRecord, match="etcdctl"):
        await asyncio.wait_for(task, 20)
    await harness.server.close()


async def test_a_handover_skips_other_candidates_and_fences_the_old_leader() -> None:
    async with cluster_of("a", "b", "c") as cluster:
        old, new = cluster.replicas["a"], cluster.replicas["c"]
        guard, term = old.election.guard(), old.election.term
        assert await old.election.hand_over("c", "instance-c", new.session.lease_id, [], [])
        assert not old.leads
        await cluster.clock.advance(10)
        assert (cluster.leaders(), cluster.replicas["b"].seen) == (["c"], [])
        assert new.election.term > term
        assert await new.election.hand_over("a", "instance-a", old.session.lease_id, [], [])
        await cluster.clock.advance(10)
        assert await cluster.may_write("a") and not await cluster.may_write("c")
        assert not (await old.store.txn([guard], [Put("/late", b"")])).succeeded


async def test_a_successor_that_dies_during_the_handover_is_replaced() -> None:
    async with cluster_of("a", "b") as cluster:
        old, new = cluster.replicas["a"], cluster.replicas["b"]
        await new.kill()
        assert await old.election.hand_over("b", "instance-b", new.session.lease_id, [], [])
        assert await cluster.until_other_leads("b", 5) < 1.5
