"""Session and heartbeat: a lease reflects the liveness of the process that holds it."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from orchestrator.store.port import Unavailable
from orchestrator.store.session.heartbeat import HeartbeatWriter
from orchestrator.store.session.lease import LeaseSession
from tests.support.etcd.clocks import VirtualClock
from tests.support.etcd.fake import FakeEtcd, FakeStore

KEY = "/h/beat"


class SessionHarness:
    """A session of 3 s, renewed every second, in virtual time."""

    def __init__(self) -> None:
        self.clock = VirtualClock()
        self.server = FakeEtcd(self.clock)
        self.store: FakeStore = self.server.client()
        self.works = True
        self._progress = 0
        self.renewed: list[float] = []
        self.session = LeaseSession(self.store, self.clock, 3000, 1000, self.progress, self.renewed.append)
        self.committed: list[int] = []
        self.heartbeat = HeartbeatWriter(
            self.store, KEY, self.clock, 250, self.session, lambda: self._progress, self.committed.append
        )

    def progress(self) -> int:
        """A loop counter, which stands still once the loop hangs."""
        self._progress += self.works
        return self._progress

    @property
    def left_s(self) -> float:
        """Seconds until the deadline."""
        return self.session.remaining_s(self.clock.now())


@asynccontextmanager
async def running() -> AsyncIterator[SessionHarness]:
    harness = SessionHarness()
    assert harness.left_s == float("-inf")
    await harness.session.open()
    tasks = [asyncio.create_task(harness.session.run()), asyncio.create_task(harness.heartbeat.run())]
    try:
        yield harness
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await harness.server.close()


async def test_responsive_daemon_keeps_renewing_its_etcd_lease() -> None:
    async with running() as harness:
        lease_id = harness.session.lease_id
        for _ in range(200):
            await harness.clock.advance(0.1)
            assert 2.0 <= harness.left_s <= 3.0
            # The local deadline is never later than the server's.
            assert harness.clock.now() + harness.left_s <= harness.server.leases[lease_id][1]
        assert harness.session.renewals == 20
        assert harness.renewed == [3.0] * 21
        assert not harness.session.lost.is_set()


async def test_lease_deadline_counts_from_when_the_renewal_was_sent() -> None:
    harness = SessionHarness()
    await harness.session.open()
    answer = harness.store.keepalive

    async def slow(lease_id: int) -> int:
        ttl_s = await answer(lease_id)
        await harness.clock.sleep(0.8)
        return ttl_s

    harness.store.keepalive = slow  # type: ignore[method-assign]
    renewal = asyncio.create_task(harness.session.renew())
    await harness.clock.advance(0.8)
    assert await renewal
    assert harness.left_s == pytest.approx(2.2)
    await harness.server.close()


async def test_daemon_with_a_hung_main_loop_lets_its_etcd_lease_expire() -> None:
    async with running() as harness:
        await harness.clock.advance(5)
        harness.works = False
        took = await harness.clock.advance_until(lambda: harness.server.leases == {}, limit_s=5)
        assert took <= 3.0 + 1.0
        assert harness.left_s <= 0
        assert harness.session.withheld > 0
        harness.works = True
        await harness.clock.advance(1)
        assert harness.session.lost.is_set()
        assert harness.session.lease_id == 0
        await harness.session.open()
        assert not harness.session.lost.is_set()
        await harness.clock.advance(10)
        assert 2.0 <= harness.left_s <= 3.0


async def test_short_etcd_outage_does_not_end_the_lease_session() -> None:
    async with running() as harness:
        lease_id = harness.session.lease_id
        await harness.clock.advance(2)
        harness.store.reachable = False
        harness.server.leases[lease_id] = (3, harness.clock.now() + 60)  # as a new leader of etcd extends all leases
        await harness.clock.advance(10)
        assert harness.left_s < 0
        assert not harness.session.lost.is_set()
        harness.store.reachable = True
        await harness.clock.advance(0.5)
        assert harness.session.lease_id == lease_id
        assert harness.left_s > 2


async def test_closing_the_etcd_lease_session_deletes_its_keys_at_once() -> None:
    async with running() as harness:
        await harness.clock.advance(1)
        assert KEY in harness.server.items
        await harness.session.close()
        assert KEY not in harness.server.items
        assert harness.left_s == float("-inf")
        await harness.clock.advance(5)
        assert harness.server.items == {}


async def test_opening_a_session_without_etcd_raises_unavailable() -> None:
    harness = SessionHarness()
    harness.store.reachable = False
    with pytest.raises(Unavailable):
        await harness.session.open()


@pytest.mark.parametrize(("ttl_ms", "renew_every_ms"), [(3000, 1001), (3000, 0), (0, 0)])
async def test_renewal_interval_above_a_third_of_the_ttl_is_rejected(ttl_ms: int, renew_every_ms: int) -> None:
    harness = SessionHarness()
    with pytest.raises(ValueError, match="third"):
        LeaseSession(harness.store, harness.clock, ttl_ms, renew_every_ms, harness.progress)


async def test_heartbeats_are_written_at_their_interval_under_the_lease() -> None:
    async with running() as harness:
        await harness.clock.advance(10)
        assert harness.heartbeat.seq == 41
        kv = harness.server.items[KEY]
        assert kv.lease == harness.session.lease_id
        assert json.loads(kv.value) == {"schema": 1, "seq": 41, "progress": harness._progress}
        assert harness.committed[-1] == kv.mod_revision
        assert harness.heartbeat.committed_since(harness.committed[-4]) == 3
        assert harness.heartbeat.committed_since(kv.mod_revision) == 0


async def test_unconfirmed_heartbeat_is_not_counted() -> None:
    async with running() as harness:
        await harness.clock.advance(1)
        before = harness.committed[-1]
        for fate in ("applied", "not applied"):
            harness.store.lose_answer = fate
            await harness.clock.advance(0.25)
        harness.store.reachable = False
        await harness.clock.advance(2)
        assert harness.heartbeat.committed_since(before) == 0
        assert harness.heartbeat.failures == 10
        harness.store.reachable = True
        await harness.clock.advance(0.25)
        assert harness.heartbeat.committed_since(before) == 1


@pytest.mark.parametrize(("outage_s", "is_cut_off"), [(2, False), (8, True)])
async def test_a_daemon_knows_what_was_written_while_it_was_cut_off(outage_s, is_cut_off):
    async with running() as harness:
        await harness.clock.advance(1)
        harness.store.reachable = False
        meanwhile = harness.server.revision
        await harness.clock.advance(outage_s)
        assert harness.heartbeat.was_cut_off_since(meanwhile) == is_cut_off
        harness.store.reachable = True
        await harness.session.open()
        await harness.clock.advance(1)
        assert harness.heartbeat.was_cut_off_since(meanwhile) == is_cut_off
        assert not harness.heartbeat.was_cut_off_since(harness.server.revision)


async def test_slow_store_causes_no_heartbeat_burst() -> None:
    async with running() as harness:
        put = harness.store.put
        under_way = 0

        async def slow(key: str, value: bytes, lease: int = 0) -> int:
            nonlocal under_way
            under_way += 1
            assert under_way == 1
            await harness.clock.sleep(0.6)
            revision = await put(key, value, lease)
            under_way -= 1
            return revision

        await harness.clock.advance(1)
        sent = harness.heartbeat.seq
        harness.store.put = slow  # type: ignore[method-assign]
        await harness.clock.advance(6)
        assert harness.heartbeat.seq - sent in (10, 11)
        harness.store.put = put  # type: ignore[method-assign]
        sent = harness.heartbeat.seq
        await harness.clock.advance(1.6)
        assert harness.heartbeat.seq - sent <= 1 + 1.6 / 0.25  # missed heartbeats are not sent later


async def test_heartbeat_detects_a_lost_lease() -> None:
    async with running() as harness:
        await harness.clock.advance(1)
        harness.server.end_lease(harness.session.lease_id)
        await harness.clock.advance(0.25)
        assert harness.session.lost.is_set()
        sent = harness.heartbeat.seq
        await harness.clock.advance(2)
        assert harness.heartbeat.seq == sent
