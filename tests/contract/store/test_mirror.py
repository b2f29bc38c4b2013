"""The mirror matches the store, whatever happens to the watch."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager

import pytest

from orchestrator.process.clock import BootClock
from orchestrator.store import mirror as mirror_module
from orchestrator.store.mirror import Mirror
from orchestrator.store.port import Change, DeletePrefix, Put, Snapshot, StoreChanged
from orchestrator.store.schema.keys import Keys
from tests.contract.store.conftest import StoreHarness
from tests.support.etcd.clocks import VirtualClock
from tests.support.etcd.fake import FakeEtcd, FakeStore

P = "/m/"


class MirrorHarness:
    """A mirror of a fake store in virtual time, with a second client that writes."""

    def __init__(self) -> None:
        self.clock = VirtualClock()
        self.server = FakeEtcd(self.clock)
        self.watched: FakeStore = self.server.client()
        self.writer: FakeStore = self.server.client()
        self.delivered: list[Change] = []
        self.mirror = Mirror(self.watched, P, self.clock, repair_interval_s=10, on_changes=self.delivered.extend)

    def replayed(self) -> dict[str, bytes]:
        """The state obtained by replaying every change."""
        copy: dict[str, bytes] = {}
        for change in self.delivered:
            if change.value is None:
                del copy[change.key]  # a deletion of what is not there would be a fault of the mirror
            else:
                copy[change.key] = change.value
        return copy

    def stored(self) -> dict[str, bytes]:
        """What the store has."""
        return {key: kv.value for key, kv in self.server.items.items() if key.startswith(P)}

    def check(self) -> None:
        """Mirror, listener and store agree."""
        assert {kv.key: kv.value for kv in self.mirror.items()} == self.stored() == self.replayed()
        assert list(self.mirror.items()) == [kv for key, kv in sorted(self.server.items.items()) if key.startswith(P)]


@asynccontextmanager
async def running(harness: MirrorHarness) -> AsyncIterator[asyncio.Task[None]]:
    task = asyncio.create_task(harness.mirror.run())
    try:
        yield task
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        await harness.server.close()


async def test_etcd_mirror_delivers_a_large_initial_read_in_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mirror_module, "_KEYS_PER_SLICE", 4)
    harness, calls, first_part = MirrorHarness(), list[tuple[int, bool]](), asyncio.Event()

    def record_changes(changes: tuple[Change, ...]) -> None:
        calls.append((len(changes), harness.mirror.ready.is_set()))
        harness.delivered += changes
        first_part.set()

    harness.mirror = Mirror(harness.watched, P, harness.clock, 10, record_changes, sliced=True)
    await harness.writer.txn([], [Put(f"{P}{n}", b"") for n in range(10)])
    async with running(harness):
        await first_part.wait()
        assert calls == [(4, False)], "other tasks run now"
        await harness.writer.delete(f"{P}9")
        await harness.clock.advance(25)
        assert calls == [(4, False), (4, False), (2, False), (1, True)]
        assert harness.mirror.repairs == 0
        harness.check()


async def test_large_watch_response_is_delivered_in_whole_revisions_with_pauses() -> None:
    harness, sizes, first_part = MirrorHarness(), list[int](), asyncio.Event()

    class LaggingStore(FakeStore):
        async def watch(self, prefix: str, start_revision: int) -> AsyncGenerator[tuple[Change, ...]]:
            await harness.clock.sleep(5)
            yield tuple(change for _, changes in harness.server.since(start_revision - 1) for change in changes)
            await asyncio.Event().wait()

    def record_changes(changes: tuple[Change, ...]) -> None:
        sizes.append(len(changes))
        first_part.set()
        harness.delivered += changes

    harness.mirror = Mirror(LaggingStore(harness.server), P, harness.clock, 10, record_changes, sliced=True)
    async with running(harness):
        await harness.clock.settle()
        for revision in range(7):
            await harness.writer.txn([], [Put(f"{P}{revision}/{n}", b"") for n in range(100)])
        advancing = asyncio.create_task(harness.clock.advance(5))
        await first_part.wait()
        for _ in range(7):  # the turns that a heartbeat takes
            await asyncio.sleep(0)
        assert sizes == [300]
        assert harness.mirror.revision == harness.delivered[-1].mod_revision
        assert harness.mirror.age(harness.clock.now()) == pytest.approx(5), "the rest may hold agents' heartbeats"
        await advancing
        assert sizes == [300, 300, 100]
        assert harness.mirror.age(harness.clock.now()) == 0
        harness.check()


async def test_mirror_reports_every_change_once() -> None:
    harness = MirrorHarness()
    await harness.writer.put(P + "old", b"1")
    async with running(harness):
        await harness.clock.settle()
        assert harness.mirror.ready.is_set()
        await harness.writer.put(P + "new", b"2")
        await harness.writer.put("/other", b"")
        await harness.writer.txn([], [Put(P + "new", b"3"), Put(P + "x/1", b""), Put(P + "x/2", b"")])
        await harness.writer.delete(P + "old")
        await harness.clock.advance(25)  # two full reads find nothing to repair
        harness.check()
        assert [(change.key, change.value) for change in harness.delivered] == [
            (P + "old", b"1"),
            (P + "new", b"2"),
            (P + "new", b"3"),
            (P + "x/1", b""),
            (P + "x/2", b""),
            (P + "old", None),
        ]
        assert (harness.mirror.repairs, harness.mirror.reloads) == (0, 1)
        assert [kv.key for kv in harness.mirror.items(P + "x/")] == [P + "x/1", P + "x/2"]
        assert harness.mirror.revision == harness.server.revision


async def test_mirror_recovers_from_compaction_with_a_full_read() -> None:
    harness = MirrorHarness()
    await harness.writer.put(P + "stays", b"1")
    await harness.writer.put(P + "goes", b"1")
    async with running(harness):
        await harness.clock.settle()
        harness.watched.reachable = False
        await harness.writer.delete(P + "goes")
        await harness.writer.put(P + "stays", b"2")
        await harness.writer.put(P + "comes", b"1")
        harness.server.compact(harness.server.revision)
        await harness.clock.advance(3)
        assert P + "goes" in {kv.key for kv in harness.mirror.items()}
        harness.watched.reachable = True
        await harness.clock.advance(1)
        harness.check()
        assert [(c.key, c.value) for c in harness.delivered[2:]] == [
            (P + "goes", None),
            (P + "stays", b"2"),
            (P + "comes", b"1"),
        ]
        assert harness.mirror.reloads == 2


async def test_mirror_repairs_a_stalled_watch() -> None:
    harness = MirrorHarness()
    await harness.writer.put(P + "a", b"1")
    await harness.writer.put(P + "b", b"1")
    async with running(harness):
        await harness.clock.settle()
        harness.watched.drops_events = True
        await harness.writer.put(P + "a", b"2")
        await harness.writer.txn([], [DeletePrefix(P + "b"), Put(P + "c", b"1")])
        await harness.clock.advance(9)
        assert harness.mirror.get(P + "a") != harness.server.items[P + "a"]
        harness.watched.drops_events = False
        await harness.writer.put(P + "d", b"1")  # later events arrive; the lost ones never will
        await harness.clock.advance(3)
        harness.check()
        assert harness.mirror.repairs == 1
        await harness.writer.put(P + "e", b"1")
        await harness.clock.advance(30)
        harness.check()
        assert harness.mirror.repairs == 1


@pytest.mark.parametrize("lost", ["creation", "deletion"])
async def test_mirror_detects_a_single_lost_event_among_others(lost: str) -> None:
    harness = MirrorHarness()
    await harness.writer.put(P + "a", b"1")
    async with running(harness):
        await harness.clock.settle()
        harness.watched.drops_events = True
        if lost == "creation":
            await harness.writer.put(P + "b", b"1")
        else:
            await harness.writer.delete(P + "a")
        await harness.clock.settle()
        harness.watched.drops_events = False
        for _ in range(60):  # a busy prefix: something newer is always there
            await harness.writer.put(P + "busy", b"")
            await harness.clock.advance(0.2)
        harness.check()
        assert harness.mirror.repairs == 1


@pytest.mark.parametrize("was_deleted", [False, True])
async def test_mirror_detects_a_restored_store_whose_revision_caught_up(was_deleted: bool) -> None:
    """The store's revision no longer reveals the restore, but a key with an older revision does."""
    harness = MirrorHarness()
    await harness.writer.put(P + "a", b"1")
    backup = harness.server.items[P + "a"]
    async with running(harness):
        await harness.clock.settle()
        await (harness.writer.delete(P + "a") if was_deleted else harness.writer.put(P + "a", b"2"))
        await harness.clock.settle()
        harness.server.items[P + "a"] = backup
        await harness.writer.put(P + "b", b"1")
        await harness.clock.advance(12)
        harness.check()
        assert harness.mirror.repairs == 1


@pytest.mark.parametrize("lost", ["creation", "deletion"])
async def test_large_mirror_is_verified_one_prefix_at_a_time(monkeypatch, lost):
    async def listing(prefix):
        listed.append(prefix)
        return await real(prefix)

    harness, listed, parts = MirrorHarness(), [], [P + "a/", P + "b/"]
    real = harness.watched.list
    monkeypatch.setattr(mirror_module, "_KEYS_PER_SLICE", 1)
    monkeypatch.setattr(harness.watched, "list", listing)
    harness.mirror = Mirror(harness.watched, P, harness.clock, 10, harness.delivered.extend, parts=parts)
    for key in ("a/1", "b/1", "other"):
        await harness.writer.put(P + key, b"1")
    async with running(harness):
        await harness.clock.advance(25)
        assert (listed, harness.mirror.repairs) == ([P, *parts], 0)
        harness.watched.drops_events = True
        await (harness.writer.put(P + "b/2", b"1") if lost == "creation" else harness.writer.delete(P + "b/1"))
        await harness.clock.settle()
        harness.watched.drops_events = False
        await harness.clock.advance(20)
        assert harness.mirror.repairs == 1
        harness.check()


@pytest.mark.parametrize("key", ["meta", "leader", "counter/epoch"])
@pytest.mark.parametrize("lost", ["update", "deletion"])
async def test_every_check_of_a_large_mirror_covers_the_single_keys(monkeypatch, key, lost):
    harness, keys = MirrorHarness(), Keys(P)
    monkeypatch.setattr(mirror_module, "_KEYS_PER_SLICE", 1)
    checked = {"parts": keys.audit_prefixes, "always": keys.single_keys}
    harness.mirror = Mirror(harness.watched, P, harness.clock, 10, harness.delivered.extend, **checked)
    await harness.writer.put(P + key, b"1")
    await harness.writer.put(P + "other", b"1")
    async with running(harness):
        await harness.clock.advance(1)
        harness.watched.drops_events = True
        await (harness.writer.put(P + key, b"2") if lost == "update" else harness.writer.delete(P + key))
        await harness.clock.settle()
        harness.watched.drops_events = False
        await harness.clock.advance(12)
        assert harness.mirror.repairs == 1
        harness.check()


async def test_mirror_does_not_resync_for_a_merely_late_watch() -> None:
    harness = MirrorHarness()
    async with running(harness):
        await harness.clock.advance(9.9)
        harness.watched.late = True
        await harness.writer.put(P + "a", b"1")
        await harness.clock.advance(0.3)  # a full read at 10 s sees the key, the watch has not brought it
        assert harness.mirror.get(P + "a") is None
        await harness.writer.delete(P + "a")
        harness.watched.late = False
        await harness.clock.advance(5)
        harness.check()
        assert [change.value for change in harness.delivered] == [b"1", None]
        assert (harness.mirror.repairs, harness.mirror.reloads) == (0, 1)


async def test_mirror_age_is_the_time_since_it_was_last_current() -> None:
    harness = MirrorHarness()
    assert harness.mirror.age(harness.clock.now()) == float("inf")
    async with running(harness):
        await harness.clock.advance(5)
        assert harness.mirror.age(harness.clock.now()) <= 0.5
        harness.watched.reachable = False
        await harness.clock.advance(4)
        assert 3.5 <= harness.mirror.age(harness.clock.now()) <= 4.5
        harness.watched.reachable = True
        await harness.clock.advance(2)
        assert harness.mirror.age(harness.clock.now()) <= 0.5


async def test_mirror_waits_for_an_unreachable_store() -> None:
    harness = MirrorHarness()
    harness.watched.reachable = False
    await harness.writer.put(P + "a", b"1")
    async with running(harness):
        await harness.clock.advance(5)
        assert not harness.mirror.ready.is_set()
        harness.watched.reachable = True
        await harness.clock.advance(1)
        harness.check()


@pytest.mark.parametrize("cluster_id", [None, 0xBEEF], ids=["went backwards", "another cluster"])
async def test_mirror_stops_when_the_store_is_replaced(cluster_id: int | None) -> None:
    harness = MirrorHarness()
    for _ in range(3):
        await harness.writer.put(P + "a", b"1")
    async with running(harness) as task:
        await harness.clock.settle()
        harness.watched.reachable = False
        harness.server.wipe(cluster_id)
        for _ in range(9 if cluster_id else 1):
            await harness.writer.put(P + "a", b"2")
        harness.watched.reachable = True
        await harness.clock.advance(11)
        with pytest.raises(StoreChanged):
            await asyncio.wait_for(task, 20)
        kv = harness.mirror.get(P + "a")
        assert kv is not None
        assert kv.value == b"1"


@pytest.mark.parametrize("cluster_id", [None, 0xBEEF], ids=["went backwards", "another cluster"])
async def test_mirror_detects_a_replaced_store_by_a_full_read_alone(cluster_id: int | None) -> None:
    harness = MirrorHarness()

    async def oblivious(prefix: str, start_revision: int) -> AsyncGenerator[tuple[Change, ...]]:
        assert (prefix, start_revision) == (P, 5)
        while True:
            await harness.clock.sleep(0.5)
            yield ()

    harness.watched.watch = oblivious  # type: ignore[method-assign]
    for _ in range(3):
        await harness.writer.put(P + "a", b"1")
    async with running(harness) as task:
        await harness.clock.settle()
        if cluster_id is not None:
            harness.server.cluster_id = cluster_id
        else:
            harness.server.revision = 2
        await harness.clock.advance(11)
        with pytest.raises(StoreChanged):
            await asyncio.wait_for(task, 20)


async def test_full_read_overtaken_by_the_watch_is_not_a_store_change(monkeypatch: pytest.MonkeyPatch) -> None:
    """The watch delivers newer changes while the reply to the full read is in flight."""
    harness = MirrorHarness()
    async with running(harness) as task:
        await harness.clock.settle()
        read = harness.watched.list

        async def slow(prefix: str) -> Snapshot:
            snapshot = await read(prefix)
            await harness.writer.put(f"{P}later", b"1")
            await harness.clock.sleep(0.5)
            return snapshot

        monkeypatch.setattr(harness.watched, "list", slow)
        await harness.clock.advance(11)
        assert not task.done()
        assert harness.mirror.get(f"{P}later") is not None


async def test_mirror_follows_a_real_etcd(backend: StoreHarness) -> None:
    notified = asyncio.Event()
    mirror = Mirror(
        backend.store, backend.prefix, BootClock(), repair_interval_s=0.3, on_changes=lambda _: notified.set()
    )
    writer = backend.client()
    await writer.put(backend.prefix + "before", b"")
    task = asyncio.create_task(mirror.run())
    try:
        async with asyncio.timeout(20):
            await mirror.ready.wait()
            for number in range(100):
                last = await writer.put(f"{backend.prefix}{number % 10}", b"%d" % number)
                if number % 7 == 0:
                    last = await writer.delete(f"{backend.prefix}{number % 10}")
            while mirror.revision < last:
                notified.clear()
                await notified.wait()
        assert mirror.items() == (await writer.list(backend.prefix)).items
        assert mirror.repairs == 0
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
