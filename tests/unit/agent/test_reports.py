"""Reports of a thousand pools are batched without loss, and an urgent one gets its own transaction."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

import pytest

from fsm.records import EdgePoolReport, EdgeReport
from orchestrator.agent.reports import RETRY_S, ReportWriter
from orchestrator.store.port import (
    MAX_TXN_OPS,
    Delete,
    Guard,
    Indeterminate,
    ModifiedAt,
    Op,
    Snapshot,
    TxnResult,
    Unavailable,
)
from orchestrator.store.schema.records import decode
from orchestrator.store.session.lease import LeaseSession
from tests.support.agents.fakes import KEYS
from tests.support.etcd.clocks import VirtualClock
from tests.support.etcd.fake import FakeEtcd, FakeStore

BASE = KEYS.host_report("edge", "edge-1")
POOLS = [KEYS.observed("edge", "edge-1", "pool", f"pool-{n:04d}") for n in range(1000)]


class CountingStore(FakeStore):
    """Records each transaction's writes, and can delay transactions."""

    def __init__(self, server: FakeEtcd) -> None:
        super().__init__(server)
        self.written: list[list[str]] = []
        self.open = asyncio.Event()
        self.open.set()
        self.silent = 0
        """The number of transactions to apply without replying."""
        self.down = False

    async def txn(self, guards: Sequence[Guard], ops: Sequence[Op]) -> TxnResult:
        if self.down:
            raise Unavailable("not connected")
        keys = [getattr(op, "key", "") for op in ops]
        self.written.append(keys)
        if BASE not in keys:
            await self.open.wait()
        result = await super().txn(guards, ops)
        if self.silent:
            self.silent -= 1
            raise Indeterminate("no answer")
        return result


@dataclass
class WriterHarness:
    clock: VirtualClock
    server: FakeEtcd
    store: CountingStore
    session: LeaseSession
    reports: ReportWriter
    tasks: list[asyncio.Task[None]] = field(default_factory=list)

    def epochs(self) -> dict[str, int]:
        kept = {key: kv for key, kv in self.server.items.items() if key in set(POOLS)}
        return {key: decode(kv.value, EdgePoolReport, key).epoch for key, kv in kept.items()}

    def pools(self) -> list[list[str]]:
        return [keys for keys in self.store.written if BASE not in keys]


@pytest.fixture
async def harness() -> AsyncIterator[WriterHarness]:
    clock = VirtualClock()
    server = FakeEtcd(clock)
    store = CountingStore(server)
    session = LeaseSession(store, clock, 3000, 1000, lambda: 1)
    await session.open()
    made = WriterHarness(clock, server, store, session, ReportWriter(store, session, clock, urgent_key=BASE))
    made.tasks.append(asyncio.create_task(made.reports.run()))
    yield made
    for task in made.tasks:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task
    await server.close()


def set_reports(writer_harness: WriterHarness, epoch: int, keys: Sequence[str] = POOLS) -> None:
    for key in keys:
        writer_harness.reports.set(key, EdgePoolReport(epoch, "gw-a"))


async def test_a_thousand_agent_reports_are_batched_into_few_transactions(harness: WriterHarness) -> None:
    set_reports(harness, 1)
    await harness.clock.settle()
    assert harness.epochs() == dict.fromkeys(POOLS, 1)
    assert len(harness.store.written) == -(-len(POOLS) // MAX_TXN_OPS)
    assert all(harness.server.items[key].lease == harness.session.lease_id for key in POOLS)


async def test_report_writer_skips_values_that_the_store_already_has(harness: WriterHarness) -> None:
    set_reports(harness, 1)
    await harness.clock.settle()
    before = len(harness.store.written)
    set_reports(harness, 1)
    set_reports(harness, 2, POOLS[7:9])
    await harness.clock.settle()
    assert harness.store.written[before:] == [POOLS[7:9]]


async def test_urgent_report_bypasses_queued_reports(harness: WriterHarness) -> None:
    harness.store.open.clear()
    set_reports(harness, 1)
    await harness.clock.settle()
    harness.reports.set(BASE, EdgeReport("i-1"))
    await harness.clock.settle()
    assert BASE in harness.server.items
    assert len(harness.epochs()) == MAX_TXN_OPS - 1, "it takes along what there is room for"
    harness.store.open.set()
    await harness.clock.settle()
    assert len(harness.epochs()) == len(POOLS)


async def test_health_and_pool_reports_are_written_in_one_transaction(harness: WriterHarness) -> None:
    """Otherwise the leader would act on the health report before it learns that the edge has acted already."""
    harness.reports.set(BASE, EdgeReport("i-1"))
    set_reports(harness, 7, POOLS[:3])
    await harness.clock.settle()
    assert sorted(harness.store.written[0]) == sorted([BASE, *POOLS[:3]])


@pytest.mark.parametrize("lead_s", [0.05, 0.1, 0.15])
async def test_pool_reports_do_not_overtake_the_urgent_report_after_an_outage(
    harness: WriterHarness, lead_s: float
) -> None:
    """The pool reports began to retry `lead_s` earlier, so their turn comes first when the store is back."""
    harness.store.down = True
    set_reports(harness, 7)
    await harness.clock.advance(lead_s)
    harness.reports.set(BASE, EdgeReport("i-1"))
    await harness.clock.advance(0.01)
    harness.store.down = False
    await harness.clock.advance(2 * RETRY_S)
    assert harness.epochs() == dict.fromkeys(POOLS, 7)
    assert harness.server.items[BASE].mod_revision == min(harness.server.items[key].mod_revision for key in POOLS)


async def test_report_changed_during_a_write_is_written_again(harness: WriterHarness) -> None:
    harness.store.open.clear()
    set_reports(harness, 1, POOLS[:3])
    await harness.clock.settle()
    set_reports(harness, 2, POOLS[:1])
    set_reports(harness, 1, POOLS[3:5])
    harness.store.open.set()
    await harness.clock.settle()
    assert harness.epochs() == {POOLS[0]: 2, **dict.fromkeys(POOLS[1:5], 1)}
    assert harness.pools()[1] == [*POOLS[3:5], POOLS[0]], "behind those that were not written yet"


async def overtake(writer_harness: WriterHarness) -> None:
    """Send a newer report with the urgent one while an older report is still in flight."""
    writer_harness.store.open.clear()
    set_reports(writer_harness, 1, POOLS[:1])
    await writer_harness.clock.settle()
    set_reports(writer_harness, 2, POOLS[:1])
    writer_harness.reports.set(BASE, EdgeReport("i-1"))
    await writer_harness.clock.settle()


async def test_old_report_that_lands_after_a_newer_one_is_overwritten(harness: WriterHarness) -> None:
    await overtake(harness)
    assert harness.epochs() == {POOLS[0]: 2}
    harness.store.open.set()
    await harness.clock.settle()
    assert harness.epochs() == {POOLS[0]: 2}


async def test_out_of_order_write_replies_do_not_leave_a_stale_report(harness: WriterHarness) -> None:
    """The store applies the older report last, although its reply arrives first."""
    through, answer = harness.store.txn, asyncio.Event()

    async def slow(guards: Sequence[Guard], ops: Sequence[Op]) -> TxnResult:
        result = await through(guards, ops)
        if BASE in [getattr(op, "key", "") for op in ops]:
            await answer.wait()
        return result

    harness.store.txn = slow  # type: ignore[method-assign]
    await overtake(harness)
    harness.store.open.set()
    await harness.clock.settle()
    answer.set()
    await harness.clock.settle()
    assert harness.epochs() == {POOLS[0]: 2}


async def test_report_write_without_a_reply_is_retried(harness: WriterHarness) -> None:
    harness.store.silent = 1
    set_reports(harness, 1, POOLS[:2])
    await harness.clock.advance(1.0)
    assert harness.pools() == [POOLS[:2], POOLS[:2]]
    assert harness.epochs() == dict.fromkeys(POOLS[:2], 1)


async def test_delayed_report_write_cannot_overwrite_a_newer_one() -> None:
    """The first write times out and reaches the store after the second, where its guard fails."""
    clock = VirtualClock()
    server = FakeEtcd(clock)
    store, key, beat = server.client(), POOLS[0], KEYS.agent("edge", "edge-1")
    revision = await store.put(beat, b"registered")
    late: list[tuple[Sequence[Guard], Sequence[Op]]] = []
    through = store.txn

    async def swallow(guards: Sequence[Guard], ops: Sequence[Op]) -> TxnResult:
        if not late:
            late.append((guards, ops))
            raise Indeterminate("no answer")
        return await through(guards, ops)

    store.txn = swallow  # type: ignore[method-assign]
    current = [revision]

    async def renew() -> None:
        current[0] = await store.put(beat, b"registered anew")

    session = LeaseSession(store, clock, 3000, 1000, lambda: 1)
    await session.open()
    reports = ReportWriter(
        store, session, clock, guard=lambda: (ModifiedAt(beat, current[0]),), renew=renew, urgent_key=""
    )
    task = asyncio.create_task(reports.run())
    reports.set(key, EdgePoolReport(1, "gw-a"))
    await clock.settle()
    reports.set(key, EdgePoolReport(2, "gw-b"))
    await clock.advance(1.0)
    assert decode(server.items[key].value, EdgePoolReport, key).epoch == 2
    assert not (await through(*late[0])).succeeded
    assert decode(server.items[key].value, EdgePoolReport, key).epoch == 2
    task.cancel()
    with suppress(asyncio.CancelledError):
        await task
    await server.close()


async def test_report_deletions_are_batched_with_writes(harness: WriterHarness) -> None:
    set_reports(harness, 1, POOLS[:4])
    await harness.clock.settle()
    harness.reports.set(POOLS[1], None)
    set_reports(harness, 2, POOLS[2:3])
    await harness.clock.settle()
    assert harness.epochs() == {POOLS[0]: 1, POOLS[2]: 2, POOLS[3]: 1}
    assert len(harness.store.written) == 2


async def test_all_reports_are_rewritten_under_a_new_lease(harness: WriterHarness) -> None:
    set_reports(harness, 1)
    await harness.clock.settle()
    harness.server.end_lease(harness.session.lease_id)
    harness.session.report_lost(harness.session.lease_id)
    await harness.session.open()
    harness.reports.requeue_all()
    await harness.clock.settle()
    assert harness.epochs() == dict.fromkeys(POOLS, 1)


async def test_report_verification_covers_only_the_given_prefix(harness: WriterHarness) -> None:
    harness.reports.set(BASE, EdgeReport("i-1"))
    set_reports(harness, 1, POOLS[:3])
    await harness.clock.settle()
    below = f"{KEYS.observed_prefix('edge', 'edge-1')}pool/"
    assert await harness.reports.verify(below) == 0
    harness.server.commit([Delete(POOLS[0]), Delete(BASE)])
    assert await harness.reports.verify(below) == 1
    await harness.clock.settle()
    assert POOLS[0] in harness.server.items and BASE not in harness.server.items


async def test_report_written_during_verification_is_not_taken_for_drift(harness: WriterHarness) -> None:
    set_reports(harness, 1, POOLS[:2])
    await harness.clock.settle()
    through = harness.store.list

    async def slow(prefix: str) -> Snapshot:
        set_reports(harness, 2, POOLS[:1])
        await harness.clock.settle()
        return await through(prefix)

    harness.store.list = slow  # type: ignore[method-assign]
    assert await harness.reports.verify(KEYS.observed_prefix("edge", "edge-1")) == 0


async def test_a_committed_write_that_awaits_its_reply_is_not_taken_for_drift(harness):
    set_reports(harness, 1, POOLS[:1])
    await harness.clock.settle()
    through = harness.store.txn

    async def never_replies(*arguments):
        await through(*arguments)
        await asyncio.Event().wait()

    harness.store.txn = never_replies
    set_reports(harness, 2, POOLS[:1])
    await harness.clock.settle()
    assert harness.epochs() == {POOLS[0]: 2}
    assert await harness.reports.verify(KEYS.observed_prefix("edge", "edge-1")) == 0


async def test_a_report_that_changes_back_during_verification_is_not_taken_for_drift(harness):
    set_reports(harness, 1, POOLS[:1])
    await harness.clock.settle()
    through = harness.store.list

    async def between_two_writes(prefix):
        set_reports(harness, 2, POOLS[:1])
        await harness.clock.settle()
        snapshot = await through(prefix)
        set_reports(harness, 1, POOLS[:1])
        await harness.clock.settle()
        return snapshot

    harness.store.list = between_two_writes
    assert await harness.reports.verify(KEYS.observed_prefix("edge", "edge-1")) == 0


@pytest.mark.parametrize("refused", [True, False], ids=["refused", "unanswered"])
async def test_refused_or_unanswered_report_writes_renew_the_registration_once(refused: bool) -> None:
    clock = VirtualClock()
    server = FakeEtcd(clock)
    store, agent = CountingStore(server), KEYS.agent("edge", "edge-1")
    current = [await store.put(agent, b"registered")]
    if refused:
        await store.put(agent, b"another hand's")
    store.silent = 0 if refused else 2
    renewed: list[int] = []

    async def renew() -> None:
        current[0] = await store.put(agent, b"registered anew")
        renewed.append(current[0])

    session = LeaseSession(store, clock, 3000, 1000, lambda: 1)
    await session.open()
    reports = ReportWriter(store, session, clock, BASE, lambda: (ModifiedAt(agent, current[0]),), renew)
    reports.set(POOLS[0], EdgePoolReport(1, "gw-a"))
    store.open.clear()
    task = asyncio.create_task(reports.run())
    await clock.settle()
    reports.set(BASE, EdgeReport("i-1"))
    await clock.settle()
    assert len(renewed) == 1
    store.open.set()
    await clock.advance(1.0)
    assert len(renewed) == 1, "the other write was under the old guard"
    assert {BASE, POOLS[0]} <= server.items.keys()
    task.cancel()
    with suppress(asyncio.CancelledError):
        await task
    await server.close()
