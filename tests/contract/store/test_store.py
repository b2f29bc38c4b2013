"""The `Store` contract, tested against both the fake and real etcd."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing

import pytest

from orchestrator.store.port import (
    MAX_TXN_OPS,
    Change,
    Compacted,
    CreatedAt,
    Delete,
    DeletePrefix,
    Guard,
    LeaseLost,
    ModifiedAt,
    Put,
)
from orchestrator.store.schema.key_text import TOO_LARGE
from tests.contract.store.conftest import StoreHarness

pytestmark = pytest.mark.early

LIMIT_S = 20.0


async def take(stream: AsyncGenerator[tuple[Change, ...]], count: int) -> list[tuple[Change, ...]]:
    """The next items that are not empty, until they hold that many changes."""
    items: list[tuple[Change, ...]] = []
    async with asyncio.timeout(LIMIT_S):
        while sum(len(item) for item in items) < count:
            if item := await anext(stream):
                items.append(item)
    return items


async def test_store_key_has_create_and_mod_revisions(backend: StoreHarness) -> None:
    key = backend.prefix + "a"
    assert await backend.store.get(key) is None
    created = await backend.store.put(key, b"one")
    changed = await backend.store.put(key, b"two")
    kv = await backend.store.get(key)
    assert kv is not None
    assert (kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.lease) == (key, b"two", created, changed, 0)
    assert changed > created


async def test_a_key_created_again_has_a_new_create_revision(backend: StoreHarness) -> None:
    key = backend.prefix + "a"
    first = await backend.store.put(key, b"")
    deleted = await backend.store.delete(key)
    second = await backend.store.put(key, b"")
    kv = await backend.store.get(key)
    assert kv is not None
    assert first < deleted < second == kv.create_revision


async def test_deleting_a_missing_key_keeps_the_revision(backend: StoreHarness) -> None:
    revision = await backend.store.put(backend.prefix + "a", b"")
    assert await backend.store.delete(backend.prefix + "absent") == revision


async def test_list_returns_only_keys_under_the_prefix(backend: StoreHarness) -> None:
    for name in ("b/2", "b/1", "b", "b0", "a/9"):
        last = await backend.store.put(backend.prefix + name, name.encode())
    snapshot = await backend.store.list(backend.prefix + "b/")
    assert [kv.key for kv in snapshot.items] == [backend.prefix + "b/1", backend.prefix + "b/2"]
    assert snapshot.revision >= last
    assert snapshot.cluster_id == (await backend.store.status()).cluster_id != 0


async def test_a_transaction_is_one_revision(backend: StoreHarness) -> None:
    p = backend.prefix
    old = await backend.store.put(p + "old", b"x")
    for name in ("gone/1", "gone/2"):
        await backend.store.put(p + name, b"")
    result = await backend.store.txn(
        [CreatedAt(p + "new", 0), ModifiedAt(p + "old", old), CreatedAt(p + "old", old), ModifiedAt(p + "new", 0)],
        [Put(p + "new", b"n"), Put(p + "old", b"y"), DeletePrefix(p + "gone/"), Delete(p + "absent")],
    )
    assert result.succeeded
    items = (await backend.store.list(p)).items
    assert [(kv.key, kv.value, kv.mod_revision) for kv in items] == [
        (p + "new", b"n", result.revision),
        (p + "old", b"y", result.revision),
    ]


@pytest.mark.parametrize("which", ["created 0", "modified 0", "wrong create", "old mod", "absent", "never"])
async def test_failed_guard_aborts_the_whole_transaction(backend: StoreHarness, which: str) -> None:
    p = backend.prefix
    created = await backend.store.put(p + "a", b"1")
    modified = await backend.store.put(p + "a", b"2")
    guards: dict[str, Guard] = {
        "created 0": CreatedAt(p + "a", 0),
        "modified 0": ModifiedAt(p + "a", 0),
        "wrong create": CreatedAt(p + "a", modified),
        "old mod": ModifiedAt(p + "a", created),
        "absent": CreatedAt(p + "b", created),
        "never": CreatedAt(p + "b", -1),
    }
    result = await backend.store.txn(
        [CreatedAt(p + "a", created), guards[which]], [Put(p + "a", b"3"), Put(p + "c", b"")]
    )
    assert not result.succeeded
    assert [(kv.key, kv.value) for kv in (await backend.store.list(p)).items] == [(p + "a", b"2")]


async def test_transaction_with_too_many_operations_is_rejected(backend: StoreHarness) -> None:
    ops = [Put(f"{backend.prefix}{n:03}", b"") for n in range(MAX_TXN_OPS + 1)]
    with pytest.raises(ValueError, match="at most 128"):
        await backend.store.txn([], ops)
    assert (await backend.store.txn([], ops[:-1])).succeeded
    assert len((await backend.store.list(backend.prefix)).items) == MAX_TXN_OPS


async def test_store_transaction_that_writes_a_key_twice_is_rejected(backend: StoreHarness) -> None:
    key = backend.prefix + "a"
    for twin in (Put(key, b"2"), Delete(key), DeletePrefix(backend.prefix)):
        with pytest.raises(ValueError, match="transaction writes"):
            await backend.store.txn([], [Put(key, b"1"), twin])


async def test_watch_replays_history_and_then_streams_new_changes(backend: StoreHarness) -> None:
    p = backend.prefix
    first = await backend.store.put(p + "a", b"1")
    await backend.store.put("/elsewhere" + p, b"")
    second = await backend.store.delete(p + "a")
    async with aclosing(backend.store.watch(p, first)) as stream:
        past = [change for item in await take(stream, 2) for change in item]
        assert past == [Change(p + "a", b"1", first, first, 0), Change(p + "a", None, 0, second, 0)]
        third = await backend.client().put(p + "b", b"3")
        assert await take(stream, 1) == [(Change(p + "b", b"3", third, third, 0),)]


async def test_watch_from_now_delivers_only_new_changes(backend: StoreHarness) -> None:
    p = backend.prefix
    await backend.store.put(p + "before", b"")
    async with aclosing(backend.store.watch(p, 0)) as stream:
        # The first item is a progress notification, which shows that the watch is established.
        async with asyncio.timeout(LIMIT_S):
            assert await anext(stream) == ()
        await backend.store.put(p + "after", b"")
        assert [change.key for item in await take(stream, 1) for change in item] == [p + "after"]


async def test_watch_delivers_a_transaction_as_one_batch(backend: StoreHarness) -> None:
    p = backend.prefix
    start = await backend.store.put(p + "start", b"")
    async with aclosing(backend.store.watch(p, start + 1)) as stream:
        await backend.store.txn([], [Put(f"{p}{n}", b"") for n in range(50)])
        items = await take(stream, 1)
    assert [len(item) for item in items] == [50]


async def test_idle_watch_sends_progress_notifications(backend: StoreHarness) -> None:
    async with aclosing(backend.store.watch(backend.prefix, 0)) as stream, asyncio.timeout(LIMIT_S):
        assert [await anext(stream), await anext(stream)] == [(), ()]


async def test_watch_from_a_compacted_revision_fails(backend: StoreHarness) -> None:
    p = backend.prefix
    first = await backend.store.put(p + "a", b"1")
    last = await backend.store.put(p + "a", b"2")
    backend.compact(last)
    async with aclosing(backend.store.watch(p, first)) as stream:
        with pytest.raises(Compacted) as caught:
            await take(stream, 1)
    assert caught.value.revision == last
    async with aclosing(backend.store.watch(p, last)) as stream:
        assert [change.value for item in await take(stream, 1) for change in item] == [b"2"]


async def test_a_compaction_drops_only_earlier_revisions_and_may_be_repeated(backend: StoreHarness) -> None:
    store, key = backend.store, backend.prefix + "a"
    first, second, third = [await store.put(key, value) for value in (b"1", b"2", b"3")]
    assert await store.has_revision(key, first)
    for revision in (second, second, first):
        await store.compact(revision)
    assert [await store.has_revision(key, each) for each in (first, second, third)] == [False, True, True]


async def test_revoking_a_store_lease_deletes_its_keys(backend: StoreHarness) -> None:
    p = backend.prefix
    grant = await backend.store.grant(60)
    assert grant.ttl_s >= 60
    revision = await backend.store.put(p + "a", b"", grant.lease_id)
    kv = await backend.store.get(p + "a")
    assert kv is not None
    assert kv.lease == grant.lease_id
    assert 0 < await backend.store.time_to_live(grant.lease_id) <= 60
    async with aclosing(backend.store.watch(p, revision + 1)) as stream:
        await backend.store.revoke(grant.lease_id)
        changes = [change for item in await take(stream, 1) for change in item]
    assert [(change.key, change.value) for change in changes] == [(p + "a", None)]
    await backend.store.revoke(grant.lease_id)


async def test_store_operations_on_a_revoked_lease_raise_lease_lost(backend: StoreHarness) -> None:
    key = backend.prefix + "a"
    lease_id = (await backend.store.grant(60)).lease_id
    await backend.store.revoke(lease_id)
    with pytest.raises(LeaseLost):
        await backend.store.keepalive(lease_id)
    with pytest.raises(LeaseLost):
        await backend.store.put(key, b"", lease_id)
    with pytest.raises(LeaseLost):
        await backend.store.txn([], [Put(key + "1", b""), Put(key, b"", lease_id)])
    with pytest.raises(LeaseLost):
        await backend.store.time_to_live(lease_id)
    assert (await backend.store.list(backend.prefix)).items == ()


async def test_a_lease_lives_while_it_is_renewed_and_not_longer(backend: StoreHarness) -> None:
    key = backend.prefix + "a"
    grant = await backend.store.grant(1)
    revision = await backend.store.put(key, b"", grant.lease_id)
    renewals = 4 * grant.ttl_s
    for _ in range(renewals):  # well over the time to live in all
        await asyncio.sleep(0.4)
        assert await backend.store.keepalive(grant.lease_id) == grant.ttl_s
    assert await backend.store.get(key) is not None
    async with aclosing(backend.store.watch(key, revision + 1)) as stream:
        changes = [change for item in await take(stream, 1) for change in item]
    assert [change.value for change in changes] == [None]
    with pytest.raises(LeaseLost):
        await backend.store.keepalive(grant.lease_id)


async def test_many_leases_are_renewed_at_once(backend: StoreHarness) -> None:
    grants = [await backend.store.grant(60) for _ in range(30)]
    answers = await asyncio.gather(*(backend.store.keepalive(grant.lease_id) for grant in grants for _ in range(2)))
    assert answers == [60] * 60
    for grant in grants:
        await backend.store.revoke(grant.lease_id)


async def test_thousands_of_keys_are_listed_as_of_one_revision(backend: StoreHarness) -> None:
    """This holds across pages, and despite concurrent writes and compaction."""
    keys = [f"{backend.prefix}{n:05d}" for n in range(2500)]
    for start in range(0, len(keys), MAX_TXN_OPS):
        await backend.store.txn([], [Put(key, b"x" * 50) for key in keys[start : start + MAX_TXN_OPS]])

    async def write() -> None:
        number = 0
        while True:
            number += 1
            await backend.store.txn([], [Put(keys[0], b"%d" % number), Put(keys[-1], b"%d" % number)])

    await backend.store.txn([], [Put(keys[0], b"0"), Put(keys[-1], b"0")])
    writer = asyncio.create_task(write())
    try:
        for _ in range(5):
            snapshot = await backend.store.list(backend.prefix)
            assert [kv.key for kv in snapshot.items] == keys
            first, last = snapshot.items[0], snapshot.items[-1]
            assert first.mod_revision == last.mod_revision <= snapshot.revision
            assert first.value == last.value
    finally:
        writer.cancel()


async def test_store_returns_oversized_values_only_for_desired_state_keys(backend: StoreHarness) -> None:
    ours, forged = f"{backend.prefix}desired/edge/e/group/g", f"{backend.prefix}observed/edge/e/desired/edge/e/group/g"
    large = b"x" * 600_000
    before = await backend.store.put(backend.prefix, b"")
    for key in (ours, forged):
        await backend.store.put(key, large)
    expected = {backend.prefix: b"", ours: large, forged: TOO_LARGE}
    async with aclosing(backend.store.watch(backend.prefix, before)) as stream:
        assert {change.key: change.value for item in await take(stream, 3) for change in item} == expected
    assert {kv.key: kv.value for kv in (await backend.store.list(backend.prefix)).items} == expected


async def test_list_and_watch_skip_oversized_values(backend: StoreHarness) -> None:
    """Other users can write more of them than fit in one response. That must break neither list nor watch."""
    keys = [f"{backend.prefix}{number:02d}" for number in range(12)]
    before = await backend.store.put(f"{backend.prefix}", b"first")
    for key in keys:
        await backend.store.put(key, b"x" * 1_400_000)
    await backend.store.put(f"{backend.prefix}z", b"last")
    found = {kv.key: kv.value for kv in (await backend.store.list(backend.prefix)).items}
    assert found == {backend.prefix: b"first", **dict.fromkeys(keys, TOO_LARGE), f"{backend.prefix}z": b"last"}
    async with aclosing(backend.store.watch(backend.prefix, before)) as stream:
        assert {change.key: change.value for item in await take(stream, len(found)) for change in item} == found
