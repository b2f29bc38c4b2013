"""Stores the claims of a cluster's objects, and ends them on expiry or on an operator's request."""

from fsm.keys import SpecKey
from fsm.pool.effects import Write
from fsm.records import Request
from fsm.records.claims import CLAIMS_KIND, SERVING_KINDS, expires_ms
from fsm.text import attributed, name_list
from orchestrator.leader.intent import IntentReconciler
from orchestrator.leader.requests import Decision, refuse
from orchestrator.leader.transactions import Batch
from orchestrator.store.cache import StoreCache
from orchestrator.store.claims import ClaimBook, bucket_of
from orchestrator.store.schema.keys import EDGE_GATEWAY_KIND, Keys


def claim_batches(book: ClaimBook, cache: StoreCache, keys: Keys) -> list[Batch]:
    """Return the writes of the edited claims. An unreadable bucket may be a newer version's, and is left alone."""
    writes = (Write(SpecKey(CLAIMS_KIND, name), bucket) for name, bucket in book.unsaved(cache.claim_buckets()))
    return [Batch((write,)) for write in writes if keys.path(write.key) not in cache.problems]


def expire_claims(book: ClaimBook, now_ms: int) -> None:
    for owner in [owner for owner, claim in book.vanished.items() if 0 < expires_ms(owner, claim) <= now_ms]:
        book.put(owner, None)


def end_released_claims(book: ClaimBook, cache: StoreCache) -> None:
    """Drop the claims whose release has been committed. Until then, its client may withdraw the request."""
    for request_id, owner in list(book.releases.items()):
        request = cache.requests.get(request_id)
        if request is None or request.answer:
            del book.releases[request_id]
        if request is not None and request.accepted and owner in book.vanished:
            book.put(owner, None)


def release_claim(
    request: Request, book: ClaimBook, cache: StoreCache, intent: IntentReconciler, keys: Keys
) -> Decision:
    """Decide a request whose target is the owner's kind, and whose subject is its NAME or NAMESPACE.NAME."""
    kind, name = request.target or "", request.subject
    owner = f"{kind}/{name.replace('.', '/', 1)}"
    if (claim := book.vanished.get(owner)) is None:
        return refuse(f"{owner} has not vanished from the cluster; those that have: {name_list(book.vanished)}")
    if kind not in SERVING_KINDS:
        write = Write(SpecKey(CLAIMS_KIND, bucket_of(owner)), book.bucket_without(owner))
        if problem := cache.problems.get(keys.path(write.key)):
            return refuse(f"the record of {owner} is unreadable: {problem}")
        book.releases[request.id] = owner
        answer = f"{owner} no longer claims {claim.gateway or name_list(claim.addresses)}"
        return Decision(True, answer, writes=(write,))
    pools = [pool.name for pool in cache.pool_specs().values() if pool.gateway_ref == name and not pool.deleted]
    if kind == EDGE_GATEWAY_KIND and pools:
        return refuse(f"{owner} still has pools; first delete or release {name_list(pools)}")
    cause = attributed("released", request.by or "unknown", request.reason)
    deletions = tuple(write for write in intent.prune(cache, cause=cause) if write.key == SpecKey(kind, name))
    if not deletions:
        return refuse(f"the leader cannot confirm that the cluster lacks {owner}; see 'bgplb status'")
    return Decision(True, f"{owner} is deleted from the edges", writes=deletions)
