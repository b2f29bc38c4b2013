"""The election on real etcd: the same rules, in real time."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from orchestrator.process.clock import BootClock
from orchestrator.store.etcd.client import EtcdStore
from orchestrator.store.port import Put
from orchestrator.store.schema.keys import Keys
from tests.contract.store.replica import Replica
from tests.support.etcd.cluster import EtcdCluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.smoke]


@asynccontextmanager
async def real_replicas(cluster: EtcdCluster, prefix: str, ttl_ms: int) -> AsyncIterator[list[Replica]]:
    async with AsyncExitStack() as stack:
        replicas = []
        for name in ("a", "b", "c"):
            store = EtcdStore(cluster.endpoints, BootClock())
            stack.push_async_callback(store.close)
            replica = Replica(store, BootClock(), name, Keys(prefix), ttl_ms)
            stack.push_async_callback(replica.kill)
            await replica.start()
            replicas.append(replica)
        await eventually(lambda: sum(replica.leads for replica in replicas) == 1)
        beats = [Keys(prefix).heartbeat("orchestrator", replica.name) for replica in replicas]
        await eventually(lambda: all(each.election.leader and all(map(each.beats.get, beats)) for each in replicas))
        yield replicas


def split_by_role(replicas: list[Replica]) -> tuple[Replica, list[Replica]]:
    """Split the replicas into the leader and its followers."""
    (leader,) = (replica for replica in replicas if replica.leads)
    return leader, [replica for replica in replicas if replica is not leader]


async def test_takeover_on_real_etcd_does_not_wait_for_the_lease(one_member: EtcdCluster, prefix: str) -> None:
    async with real_replicas(one_member, prefix, ttl_ms=30_000) as replicas:
        leader, followers = split_by_role(replicas)
        lease_id = leader.session.lease_id
        await leader.kill()
        began_s = time.monotonic()
        await eventually(lambda: any(follower.leads for follower in followers), "a follower leads", 25)
        took_s = time.monotonic() - began_s
        print(f"takeover after a kill: {took_s * 1000:.0f} ms, lease {leader.session.granted_ttl_s} s")
        await eventually(lambda: sum(follower.election.takeovers for follower in followers) == 1, within_s=5)
        new, _ = split_by_role(followers)
        kv = await new.store.get(Keys(prefix).leader)
        assert kv is not None
        assert kv.lease == new.session.lease_id != lease_id
        assert kv.create_revision == new.election.term


async def test_resignation_on_real_etcd_hands_over_without_a_takeover(one_member: EtcdCluster, prefix: str) -> None:
    async with real_replicas(one_member, prefix, ttl_ms=30_000) as replicas:
        leader, followers = split_by_role(replicas)
        await leader.election.resign()
        began_s = time.monotonic()
        await eventually(lambda: any(follower.leads for follower in followers), "a follower leads", 25)
        took_s = time.monotonic() - began_s
        print(f"handover after a resignation: {took_s * 1000:.0f} ms")
        assert sum(follower.election.takeovers for follower in followers) == 0


async def test_the_leader_survives_the_loss_of_an_etcd_member(fault_cluster: EtcdCluster, prefix: str) -> None:
    async with real_replicas(fault_cluster, prefix, ttl_ms=10_000) as replicas:
        fault_cluster.kill(fault_cluster.leader())
        await asyncio.sleep(3)
        await eventually(lambda: sum(replica.leads for replica in replicas) == 1)
        leader, _ = split_by_role(replicas)
        print(f"takeovers when etcd lost its leader: {sum(replica.election.takeovers for replica in replicas)}")
        guarded = await leader.store.txn([leader.election.guard()], [Put(prefix + "written", b"")])
        assert guarded.succeeded
        for replica in replicas:
            replica.check()
