"""The leader stores, expires and releases claims, and adopts remembered assignments."""

from dataclasses import replace
from itertools import count, islice

import pytest

from fsm.records import EgressPolicySpec, PoolSpec
from fsm.records.claims import CLAIMS_KIND, RELEASE_VERB, RETENTION_MS, Claim, ClaimBucket
from orchestrator.leader.claims import expire_claims
from orchestrator.manifests.loader import Intent
from orchestrator.store.claims import ClaimBook, bucket_of
from tests.support.leader.model import KEYS
from tests.support.leader.policy_site import KEY, MAIL, ONE, TWO, WEB, active

SHOP, LOST = "Service/shops/shop", Claim(("192.0.2.9",), "web", vanished_ms=2**50)
BUCKET = KEYS.spec(CLAIMS_KIND, bucket_of(SHOP))


@pytest.mark.parametrize("vanished", [True, False])
async def test_only_a_vanished_service_can_be_released(vanished):
    site, claim = await active(MAIL), LOST if vanished else replace(LOST, vanished_ms=0)
    site.replica.loop.claims.put(SHOP, claim)
    await site.round(site.replica)
    assert site.read(BUCKET, ClaimBucket).claims == {SHOP: claim}
    assert (await site.request(RELEASE_VERB, "shops.shop", "Service")).accepted == vanished
    assert (BUCKET in site.server.items) != vanished


@pytest.mark.parametrize("is_stored", [True, False])
async def test_each_release_is_stored_with_its_answer(is_stored):
    site = await active(MAIL)
    names = (f"shop-{number}" for number in count())
    *released, kept = islice((name for name in names if bucket_of(f"Service/shops/{name}") == bucket_of(SHOP)), 3)
    for name in (*released, kept):
        site.replica.loop.claims.put(f"Service/shops/{name}", LOST)
    if is_stored:
        await site.round(site.replica)
    requests = {name: site.submit(RELEASE_VERB, f"shops.{name}", "Service") for name in released}
    for _ in range(3):
        site.replica.sync()
        await site.replica.loop.run_pass()
        waiting = [name for name, request in requests.items() if not site.answer(request).accepted]
        assert set(site.read(BUCKET, ClaimBucket).claims) == {f"Service/shops/{name}" for name in (*waiting, kept)}
    assert list(site.replica.loop.claims.vanished) == [f"Service/shops/{kept}"]


async def test_a_release_deletes_one_pool_and_only_while_the_cluster_lacks_it():
    site = await active(MAIL)
    for owner in ("EIPPool/out-1", "EIPPool/out-2", "EdgeGateway/group"):
        site.replica.loop.claims.put(owner, LOST)
    assert "cannot confirm" in (await site.request(RELEASE_VERB, "out-2", "EIPPool")).answer
    site.replica.loop.intent.submit(Intent(deleting=frozenset()))
    assert "still has pools" in (await site.request(RELEASE_VERB, "group", "EdgeGateway")).answer
    assert (await site.request(RELEASE_VERB, "out-2", "EIPPool")).accepted
    await site.round(site.replica, ticks=8)
    kept, released = (site.read(KEYS.spec("EIPPool", name), PoolSpec) for name in ("out-1", "out-2"))
    assert (kept.deleted, released) == (False, None)


async def test_a_newer_versions_bucket_is_not_overwritten():
    site = await active(MAIL)
    site.put(BUCKET, {"schema": 2})
    await site.round(site.replica)
    site.replica.loop.claims.put(SHOP, LOST)
    await site.round(site.replica)
    assert site.server.items[BUCKET].value == b'{"schema":2}'


@pytest.mark.parametrize(("age_ms", "kept"), [(RETENTION_MS - 1, {SHOP}), (RETENTION_MS, set())])
def test_claims_expire_unless_their_owners_serve(age_ms, kept):
    book = ClaimBook()
    for owner, claim in ((SHOP, LOST), ("EIPPool/web", LOST), ("Service/shops/live", Claim())):
        book.put(owner, claim)
    expire_claims(book, LOST.vanished_ms + age_ms)
    assert dict(book.items()).keys() == {"EIPPool/web", "Service/shops/live", *kept}


@pytest.mark.parametrize(("later_ms", "expected"), [(1, TWO), (0, ONE)])
async def test_the_later_assignment_counts(later_ms, expected):
    site = await active(WEB)
    at_ms = site.read(KEY, EgressPolicySpec).assigned_ms + later_ms
    await site.apply((ONE, TWO), replace(WEB, gateway=TWO.name, assigned_ms=at_ms))
    assert site.route().locator == expected.locator


async def test_a_restored_policy_waits_for_its_gateway_until_an_operator_chooses_another():
    site = await active(MAIL)
    await site.apply((ONE,), replace(WEB, gateway=TWO.name, assigned_ms=2**50))
    assert site.status()[0] == "Orphaned"
    assert (await site.request("egress-reassign", WEB.name, ONE.name)).accepted
    await site.round(site.replica, ticks=2)
    assert site.read(KEY, EgressPolicySpec).gateway == ONE.name
