"""When stored objects, claims, DNS records and the translation log's files are deleted, and when they are not."""

import os
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from dataplane.sync.log_files import LogWriter, log_files
from fsm.keys import RequestKey, SpecKey
from fsm.pool.effects import Write
from fsm.records import Request
from fsm.records.claims import CLAIMS_KIND, RETENTION_MS, Claim
from orchestrator.dns.providers import DnsError
from orchestrator.dns.providers.hosted import HostedClient, Record
from orchestrator.leader.claims import end_released_claims, expire_claims, release_claim
from orchestrator.leader.housekeeping import PRUNE_BATCH_SIZE, Housekeeping
from orchestrator.store.claims import ClaimBook, bucket_of
from tests.support.leader.model import KEYS
from tests.unit.destructive.host import write

VANISHED = Claim(("192.0.2.1",), vanished_ms=1)


def deletion(kind, name):
    return Write(SpecKey(kind, name), None)


@pytest.mark.parametrize("by", ["admin", ""])
@pytest.mark.parametrize("count", [None, 0, 2, PRUNE_BATCH_SIZE, PRUNE_BATCH_SIZE + 1])
def test_a_prune_needs_readable_manifests_and_is_answered_with_its_last_deletions(count, by):
    def prune(cache, now_ms, *, cause):
        assert (cache, now_ms, cause) == ("cache", 5, f"pruned by {by or 'unknown'}: unused")
        return writes

    writes = tuple(deletion("EIPPool", str(each)) for each in range(count or 0))
    missing = {"cache": [("EIPPool", "a")] * bool(count)}.get
    intent = SimpleNamespace(is_loaded=count is not None, prune=prune, missing=missing)
    keeper = SimpleNamespace(_intent=intent, _cache="cache", _reconciler=SimpleNamespace(wall_ms=lambda: 5))
    batch, more = Housekeeping._prune(keeper, Request("1", "prune", "", reason="unused", by=by))
    assert batch.writes[: min(len(writes), PRUNE_BATCH_SIZE)] == writes[:PRUNE_BATCH_SIZE]
    assert more is (len(writes) > PRUNE_BATCH_SIZE)
    assert len(batch.writes) == (PRUNE_BATCH_SIZE if more else len(writes) + 1)
    if not more:
        reply = batch.writes[-1]
        assert (reply.key, reply.value.accepted) == (RequestKey("1"), count is not None)
        assert reply.value.answer.endswith({None: "status'", 0: "deletes nothing"}.get(count, "deletes EIPPool/a"))


def test_only_the_claim_of_a_vanished_object_that_serves_nothing_expires():
    book = ClaimBook()
    for owner, claim in {"Service/ns/a": VANISHED, "Service/ns/b": Claim(), "EIPPool/c": VANISHED}.items():
        book.put(owner, claim)
    for now_ms, count in ((RETENTION_MS, 3), (RETENTION_MS + 1, 2)):
        expire_claims(book, now_ms)
        assert len(book.items()) == count
    assert book.get("Service/ns/a") is None


def release(book, kind, name, *, pools=(), missing=(), by="admin", problems=()):
    def prune(given, *, cause):
        assert (given, cause) == (cache, f"released by {by or 'unknown'}: lost")
        return [deletion(*each) for each in missing]

    specs = {name: SimpleNamespace(name=name, gateway_ref=group, deleted=gone) for name, group, gone in pools}
    cache = SimpleNamespace(pool_specs=lambda: specs, problems=dict(problems))
    request = Request("1", "claim-release", name, kind, "lost", by)
    return release_claim(request, book, cache, SimpleNamespace(prune=prune), KEYS)


def test_a_release_keeps_the_other_claims_of_its_bucket():
    book, bucket = ClaimBook(), bucket_of("Service/ns/a")
    neighbour = next(owner for number in range(9999) if bucket_of(owner := f"Service/ns/{number}") == bucket)
    for owner in ("Service/ns/a", neighbour):
        book.put(owner, VANISHED)
    (stored,) = release(book, "Service", "ns.a").writes
    assert stored.value.claims == {neighbour: VANISHED}


def test_a_release_leaves_an_unreadable_bucket_alone():
    (book := ClaimBook()).put("Service/ns/a", VANISHED)
    decision = release(book, "Service", "ns.a", problems={KEYS.spec(CLAIMS_KIND, bucket_of("Service/ns/a")): "newer"})
    assert (decision.accepted, decision.writes, book.releases) == (False, (), {})
    assert decision.answer == "the record of Service/ns/a is unreadable: newer"


@pytest.mark.parametrize("claim", [None, Claim(("192.0.2.1",)), VANISHED])
@pytest.mark.parametrize("fate", ["pending", "withdrawn", "refused", "committed"])
def test_only_a_vanished_objects_claim_is_released_and_only_once_that_is_committed(claim, fate):
    book, owner = ClaimBook(), "Service/ns/a.b.c"
    book.put("Service/ns/other", VANISHED)
    book.put(owner, claim)
    decision = release(book, "Service", "ns.a.b.c")
    assert decision.accepted == (claim is VANISHED)
    assert decision.writes == (Write(SpecKey(CLAIMS_KIND, bucket_of(owner)), None),) * decision.accepted
    assert decision.answer.endswith("claims 192.0.2.1" if decision.accepted else "Service/ns/other")
    request = SimpleNamespace(answer="text" * (fate != "pending"), accepted=fate == "committed")
    end_released_claims(book, SimpleNamespace(requests={} if fate == "withdrawn" else {"1": request}))
    assert book.get(owner) == (None if decision.accepted and fate == "committed" else claim)
    assert bool(book.releases) == (decision.accepted and fate == "pending")


@pytest.mark.parametrize(
    ("kind", "pools", "is_missing", "by", "answer"),
    [
        ("EIPPool", [("a", "a", False)], True, "", "is deleted"),
        ("EIPPool", [], False, "admin", "cannot confirm"),
        ("EdgeGateway", [("web", "a", False)], True, "admin", "first delete or release web"),
        ("EdgeGateway", [("web", "a", True), ("mail", "b", False)], True, "admin", "is deleted"),
    ],
)
def test_a_release_deletes_only_its_own_unused_object_that_the_cluster_lacks(kind, pools, is_missing, by, answer):
    (book := ClaimBook()).put(f"{kind}/a", VANISHED)
    decision = release(book, kind, "a", pools=pools, missing=[(kind, "b"), *[(kind, "a")] * is_missing], by=by)
    assert answer in decision.answer and decision.accepted is (answer == "is deleted")
    assert decision.writes == (deletion(kind, "a"),) * decision.accepted


class Provider(HostedClient):
    """Addresses are letters. After each change it lists the next of `listings`, and at last fails with `error`."""

    def __init__(self, *listings, error=None):
        super().__init__(SimpleNamespace(hook=None, provider="test"), None)
        self.listings, self.error, self.changes = [*listings], error, []

    async def read(self):
        return {Record(each, "", 60 if each == "a" else 30) for each in self.listings.pop(0)}

    async def _add(self, addresses):
        self.changes.append(f"add {''.join(sorted(addresses))}")
        if self.error:
            raise DnsError(self.error)

    async def _delete(self, records, kept):
        self.changes.append(f"delete {letters(records)} beside {letters(kept)}")

    async def _repair(self, records):
        self.changes.append(f"repair {letters(records)}")

    async def converge_on(self, wanted):
        return await self.converge(lambda present: {*wanted} | (present & {"f"}), {*"abc"})


def letters(records):
    return "".join(sorted(each.address for each in records))


@pytest.mark.parametrize("error", [None, "the answer was lost"])
async def test_a_dns_record_is_deleted_only_once_its_successor_is_listed(error):
    provider = Provider("af", "abf", "bf", error=error)
    assert await provider.converge_on("b") == ({*"af"}, {*"bf"})
    assert (provider.changes, provider.seen_ttls_s) == (["add b", "delete a beside b", "repair b"], {30, 60})


@pytest.mark.parametrize(
    ("listings", "error", "text", "changes"),
    [
        (("a", "a"), None, "does not list it", ["add b"]),
        (("a", "a"), "no right", "no right", ["add b"]),
        (("ab", "c", "bc"), None, "keep changing", ["delete a beside b", "add b"]),
    ],
)
async def test_no_dns_record_is_deleted_after_a_failed_addition_or_twice(listings, error, text, changes):
    with pytest.raises(DnsError, match=text):
        await (provider := Provider(*listings, error=error)).converge_on("b")
    assert provider.changes == changes


@pytest.mark.parametrize(
    ("needed", "now_ms", "has_current", "kept", "evicted"),
    [
        (10, 11_000, True, [1, 2, 3], 0),
        (10, 11_001, True, [2, 3], 0),
        (11, 11_000, True, [2, 3], 1),
        (20, 11_000, True, [2, 3], 1),
        (30, 11_000, True, [3], 2),
        (31, 99_000, True, [1, 2, 3], 0),
        (0, 99_000, True, [3], 0),
        (0, 99_000, False, [], 0),
    ],
)
def test_the_log_loses_expired_files_then_its_oldest_and_never_the_current_one(
    tmp_path, needed, now_ms, has_current, kept, evicted
):
    writer = LogWriter(tmp_path, 40, 10)
    for number in (1, 2, 3):
        os.utime(file := write(tmp_path / f"{number:08}-{number}.jsonl.gz", "x" * 10), (number, number))
    writer._file = file if has_current else None
    with pytest.raises(OSError, match="too small") if needed > 30 else nullcontext():
        writer._make_room(needed, now_ms)
        assert writer.oldest_ms == min(kept, default=0)
    assert ([each.number for each in log_files(tmp_path)], writer.evicted) == (kept, evicted)
