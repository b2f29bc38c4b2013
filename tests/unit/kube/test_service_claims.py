"""What a new leader makes of the Services' claims. test_claimed_addresses.py runs them against MetalLB."""

import json
from dataclasses import replace

import pytest
from msgspec.structs import replace as edited

from fsm.records import Reservation
from fsm.records.claims import Claim
from fsm.records.cluster import PoolServices, PortClaim
from fsm.records.forwarding import PortMapping
from orchestrator.kube.api.resources import BasicMetadata
from orchestrator.kube.services.allocation import ANNOTATE
from orchestrator.kube.services.handover import CONTEST_S, MAX_WAIT_S, QUIET_S
from orchestrator.kube.services.occupancy import occupancy
from orchestrator.kube.services.service import METALLB_ANNOTATION, PINNED_ANNOTATION, Served
from orchestrator.kube.status.service_patches import CHANGE_MANAGER
from tests.support.kubernetes.service_claims import SHOP, Leader
from tests.support.kubernetes.services import NEW, OLD, POOL, PREFER, TCP, UDP, service

LISTED = {"assigned": [{"service": "shops/shop", "addresses": [OLD]}]}


def shop(uid="new", version="200", **fields):
    return edited(service(**fields), metadata=BasicMetadata("shop", "shops", uid, version), created="2030")


CASES = {
    "rebuilt": ({}, [], True),
    "deleted while there was no leader": ({"pool_uid": "old", "status": LISTED}, [], False),
    "newer than the snapshot": ({"pool_uid": "old"}, [], True),
    "only the pool is restored, with its status": ({"status": LISTED}, [], True),
    "a newcomer has just got it": ({}, [service("other", OLD)], True),
    "two newcomers share it": ({}, [service("a", OLD, **TCP), service("b", OLD, **UDP)], True),
    "another is in service with it": ({}, [service("other", OLD, OLD)], False),
    "the same without a pin": ({"status": {"owner": "gw-a"}}, [service("other", OLD, **PREFER)], False),
    "reserved": ({"pool": replace(POOL, reservations=(Reservation(OLD, "a", "b"),))}, [], False),
    "keepAddresses is off": ({"pool": replace(POOL, keep_addresses=False)}, [], False),
    "it now requests another": ({}, [shop(asked=(NEW,))], False),
}


@pytest.mark.parametrize(("options", "services", "withheld"), CASES.values(), ids=CASES)
async def test_whether_the_address_is_withheld(options, services, withheld):
    assert (await Leader(**options).lists(*services)).withheld == ({OLD} if withheld else set())


@pytest.mark.parametrize(("uid", "version", "expected"), [("old", "50", OLD), ("old", "200", NEW), ("new", "5", NEW)])
async def test_a_pinned_service_moves_only_if_the_cluster_went_back(uid, version, expected):
    await (leader := Leader()).lists(shop(uid, version, has=NEW, pin=NEW))
    assert leader.book.get(SHOP).addresses == (expected,)
    assert leader.annotation("shop") == leader.annotation("shop", PINNED_ANNOTATION) == expected


async def test_a_stale_claim_does_not_block_the_service_that_has_had_the_address_since():
    await (leader := Leader()).lists(other := service("other", OLD, OLD))
    del leader.controller.informer.objects["shops", "other"]
    leader.controller._on_service(other, None)
    assert not (await leader.lists(service("other"))).withheld
    assert leader.annotation("other") == OLD


@pytest.mark.parametrize(("named", "now_s"), [("web.claimed", QUIET_S), ("web", MAX_WAIT_S)])
async def test_an_address_returns_once_its_owner_requests_it_and_newcomers_are_parked(named, now_s):
    leader = Leader(replace(POOL, addresses=(f"{OLD}/32",)))
    assert leader.controller.offer("web") is None
    assert not (await leader.lists(shop())).returning
    assert not (await leader.lists(shop(pin=OLD), service("other"))).returning
    assert leader.annotation("other", METALLB_ANNOTATION) == "web.claimed"
    offer = await leader.lists(shop(pin=OLD), edited(service("other"), metallb_pool=named), now_s=now_s)
    assert offer.apply(["192.0.2.0/30"]) == ["192.0.2.1-192.0.2.3", f"{OLD}/32"]
    await leader.lists(shop(has=OLD, pin=OLD))
    assert (leader.book.vanished, leader.book.get(SHOP).uid) == ({}, "new")


async def test_a_newcomer_is_parked_again_if_another_takes_the_last_free_address():
    leader = Leader(replace(POOL, addresses=(f"{OLD}/31",)))
    first = edited(service("first"), metallb_pool=None)
    await leader.lists(shop(pin=OLD), first)
    assert leader.annotation("first", METALLB_ANNOTATION) == "web"
    offer = await leader.lists(shop(pin=OLD), service("first"), service("quicker", "192.0.2.1"), now_s=QUIET_S)
    assert not offer.returning
    assert leader.annotation("first", METALLB_ANNOTATION) == "web.claimed"


async def test_no_address_returns_while_services_are_still_arriving():
    leader, both = Leader(), (shop(pin=OLD), service("mail", pin=NEW))
    assert not (await leader.lists(both[0])).returning
    assert not (await leader.lists(*both, now_s=QUIET_S)).returning
    assert (await leader.lists(*both, now_s=2 * QUIET_S)).returning == {OLD}


async def test_a_claimed_address_is_not_reported_as_free():
    await (leader := Leader()).lists()
    report = occupancy(POOL, leader.controller.used, leader.book.items())
    assert (report["claimed"], report["free"], report["of"]) == ([OLD], {"IPv4": 7}, {"IPv4": 8})


@pytest.mark.parametrize(("reason", "kept"), [("PortTaken", (("group", "tcp", 53),)), ("Served", ())])
async def test_a_shared_port_is_kept_unless_another_service_has_it_by_now(reason, kept):
    claim = PortClaim("shops/shop", PortMapping("", "tcp", 53, 53, OLD))
    leader = Leader(POOL.with_services(PoolServices(claims=(claim,))))
    await leader.lists(service("other", NEW, NEW, served=Served(reason, "", "203.0.113.1"), **TCP))
    assert leader.book.get(SHOP).ports == kept


async def test_newcomers_are_parked_while_a_restored_metallb_pool_has_a_claimed_address():
    """MetalLB's webhook is down with its controller, so the pool can be corrected only once that assigns again."""
    leader = Leader()
    for ranges, expected in ((["192.0.2.0/30"], "web.claimed"), (["192.0.2.1-192.0.2.3"], "web")):
        leader.ranges = ranges
        await leader.lists(edited(service("other"), metallb_pool=None))
        assert leader.annotation("other", METALLB_ANNOTATION) == expected


async def test_a_newcomer_stays_parked_when_an_address_of_the_other_family_returns_first():
    leader = Leader(replace(POOL, addresses=(f"{OLD}/32", "2001:db8::1/128")))
    leader.book.put("Service/shops/late", Claim(("2001:db8::1",), "web", uid="late"))
    await leader.lists(shop(pin=OLD), edited(service("other"), versions=(6,)))
    assert leader.annotation("other", METALLB_ANNOTATION) == "web.claimed"


async def test_a_service_that_lacks_a_family_is_frozen_until_that_familys_address_has_returned():
    six = "2001:db8::1"
    leader, half = Leader(replace(POOL, addresses=(f"{OLD}/32", f"{six}/128"))), service("half", six, **PREFER)
    for now_s in (0.0, QUIET_S):
        assert not (await leader.lists(shop(pin=OLD), half, now_s=now_s)).returning
    assert leader.annotation("half") == f"{six},{six}"
    frozen = edited(service("half", six, six, **PREFER), asked=(six, six))
    assert (await leader.lists(shop(pin=OLD), frozen, now_s=QUIET_S)).returning == {OLD}
    await leader.lists(shop(has=OLD, pin=OLD), frozen)
    assert (leader.annotation("half", METALLB_ANNOTATION), leader.annotation("half")) == ("web", None)


@pytest.mark.parametrize(("reason", "expected"), [("WriteFailed", ["a"]), ("PoolWritten", [])])
async def test_one_recreated_service_takes_its_address_while_metallb_is_down(reason, expected):
    released = [{"service": f"shops/{name}", "addresses": [NEW]} for name in "ab"]
    leader = Leader(status={"released": released, "conditions": [{"type": "Allocatable", "reason": reason}]})
    leader.ranges = [f"{NEW}/32"]
    await leader.lists(service("a", pin=NEW), service("b", pin=NEW))
    writes = (write for name in "ab" for write in leader.controller._plan((ANNOTATE, f"shops/{name}")))
    assert [write.name for write in writes if "status" in write.body] == expected


async def test_addresses_return_one_by_one_to_owners_whose_annotations_are_removed():
    leader = Leader()
    leader.book.put("Service/shops/mail", Claim((NEW,), "web", uid="old"))
    for now_s, count in ((0.0, 0), (MAX_WAIT_S, 1)):
        assert len((await leader.lists(shop(), service("mail"), now_s=now_s)).returning) == count


@pytest.mark.parametrize(("second", "stays"), [("2001:db8::50", True), ("2001:db8::5", False)])
async def test_a_reported_change_outlasts_a_second_address_unless_that_is_the_lost_one(second, stays):
    why = "because its previous address 2001:db8::5 is reserved"
    told = service("other", NEW, address_changed=("AddressExcluded", f"it has {NEW} {why}"), **PREFER)
    await (leader := Leader()).lists(edited(told, addresses=frozenset((NEW, second))))
    *_, write = leader.controller._plan((ANNOTATE, "shops/other"))
    assert (f"it has {NEW} and {second} {why}" in str(write.body), bool(write.body)) == (stays, stays)


async def test_a_service_that_cannot_be_read_has_not_vanished():
    async def call(*_, **__):
        head = {"name": "shop", "namespace": "shops", "annotations": "malformed"}
        return json.dumps({"metadata": {"resourceVersion": "300"}, "items": [{"metadata": head}]}).encode()

    await (leader := Leader()).lists(shop("old", has=OLD, pin=OLD))
    leader.controller.informer._api.call = call
    await leader.controller.informer.relist()
    assert not leader.controller.offer("web").withheld


async def test_a_service_that_wins_the_race_for_a_returning_address_by_requesting_it_is_evicted():
    leader = Leader()
    for now_s in (0, QUIET_S):
        await leader.lists(shop(pin=OLD), now_s=now_s)
    leader.watches(edited(service("other", OLD), asked=(OLD,)))
    leader.controller.claim_sync.tick([POOL], QUIET_S)
    assert leader.controller.offer("web").withheld == {OLD}
    assert leader.annotation("other", METALLB_ANNOTATION) == "web.claimed"


async def test_an_overdue_address_stays_on_offer_while_its_intruder_is_being_evicted():
    leader = Leader()
    for now_s in (0, MAX_WAIT_S):
        await leader.lists(shop(), now_s=now_s)
    leader.watches(service("other", OLD))
    for after_s, returning in ((1, {OLD}), (CONTEST_S, set())):
        leader.controller.claim_sync.tick([POOL], MAX_WAIT_S + after_s)
        assert leader.controller.offer("web").returning == returning


async def test_a_service_that_names_no_pool_follows_its_address_into_a_renamed_one():
    leader = Leader(replace(POOL, auto_assign=True))
    leader.book.put(SHOP, replace(leader.book.get(SHOP), pool="before"))
    await leader.lists(edited(shop(), pool="", metallb_pool=None, ours=frozenset()))
    assert leader.annotation("shop") == OLD


@pytest.mark.parametrize(
    ("pool_uid", "created", "version", "evicted"),
    [
        ("old", "2031", "50", True),
        ("old", "2029", "50", False),
        ("old", "2031", "150", False),
        ("new", "2031", "50", False),
    ],
    ids=["after a snapshot", "in the snapshot", "after the server's backup", "after that and a rebuild"],
)
async def test_a_holder_that_names_no_pool_is_evicted_only_on_evidence(pool_uid, created, version, evicted):
    leader = Leader(replace(POOL, auto_assign=True), pool_uid, {"owner": "gw-a"})
    head = BasicMetadata("admin", "shops", "admin", version)
    offer = await leader.lists(
        edited(service("admin", OLD), metadata=head, created=created, pool="", allocated_from="web")
    )
    assert bool(offer.withheld) == evicted


async def test_a_reported_change_outlasts_a_brief_loss_of_the_new_address():
    told = service("other", NEW, NEW, address_changed=("AddressClaimed", f"it has {NEW} because {OLD} is kept"))
    await (leader := Leader()).lists(told)
    for version in (edited(told, addresses=frozenset()), told):
        leader.watches(version)
        assert CHANGE_MANAGER not in {write.manager for write in leader.controller._plan((ANNOTATE, "shops/other"))}
