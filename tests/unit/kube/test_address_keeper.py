"""The writes that give a Service its previous address. test_kept_addresses.py runs them against MetalLB."""

from dataclasses import replace
from types import SimpleNamespace

import msgspec
import pytest

from fsm.records import Reservation
from orchestrator.kube.metallb.address_ranges import listed_last
from orchestrator.kube.services.address_keeper import MAX_STATUS_WRITES, AddressKeeper
from orchestrator.kube.services.allocation import ANNOTATE, REWRITE_PAUSE_S, PoolLookup, Rewrites, ServiceController
from orchestrator.kube.services.in_use import AddressesInUse
from orchestrator.kube.services.retention import ReleasedAddresses
from orchestrator.kube.services.service import ADDRESSES_ANNOTATION, METALLB_ANNOTATION
from orchestrator.kube.services.service_annotations import pending_reason
from orchestrator.kube.status.service_patches import for_service
from tests.support.agents.fakes import RealClock
from tests.support.kubernetes.services import NEW, OLD, POOL, PREFER, TCP, UDP, service, using


def keeper_of(*services, pool=POOL, served=True):
    """A keeper that has loaded the record that `shop` had OLD and `returning` had NEW."""
    by_key = {each.key: each for each in services}
    used = AddressesInUse(by_key.get)
    for each in services:
        used.update(each.key, frozenset(), each.addresses)
    keeper = AddressKeeper(used, ReleasedAddresses(), by_key.get, lambda name: pool, lambda service: served)
    records = {"shops/shop": [OLD, "no address"], "shops/returning": [NEW]}
    keeper.load("web", {"assigned": [{"service": key, "addresses": had} for key, had in records.items()]})
    return keeper


def actions(keeper):
    found = []
    for write in keeper.writes(keeper.service("shops/shop"), "now", str):
        status = write.body.get("status", {})
        found += [f"status {each['ip']}" for each in status.get("loadBalancer", {}).get("ingress", ())]
        found += [each["reason"] for each in status.get("conditions", ())]
        if "metadata" in write.body:
            found.append(f"pin {write.body['metadata']['annotations'].get(ADDRESSES_ANNOTATION)}")
    return found


CASES = {
    "pending": ([service()], [f"pin {OLD}"]),
    "MetalLB was faster": ([service(has=NEW)], [f"pin {OLD}"]),
    "accepted by a leader": ([service(has=NEW, pin=NEW)], ["NotRestored"]),
    "chosen by the user": ([service(has=NEW, asked=(NEW,))], []),
    "partner": ([service(**UDP), service("other", OLD, **TCP)], [f"pin {OLD}"]),
    "same port": ([service(**UDP), service("other", OLD, **UDP)], []),
    "other key": ([service(**UDP), service("other", OLD, sharing=2)], []),
    "taken": ([service(has=NEW), service("other", OLD)], [f"pin {NEW}", "AddressTaken"]),
    "held in passing": ([service(has=NEW), service("returning", OLD)], [f"pin {OLD}"]),
    "one family": ([service(**PREFER)], [f"status {OLD}", f"pin {OLD}"]),
    "one family, restored": ([service(has=OLD, pin=OLD, **PREFER)], ["pin None"]),
    "one family, held in passing": ([service(**PREFER), service("returning", OLD)], [f"pin {OLD}"]),
    "one family, another allocator": ([service(has="10.0.0.1", **PREFER)], []),
    "a family more": ([service(versions=(4, 6))], []),
}


@pytest.mark.parametrize(("services", "expected"), CASES.values(), ids=CASES)
def test_writes_for_a_recreated_service(services, expected):
    assert actions(keeper_of(*services)) == expected


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"excluded": (OLD,)}, [f"pin {NEW}", "AddressExcluded"]),
        ({"avoid_buggy_ips": True}, [f"pin {NEW}", "AddressExcluded"]),
        ({"reservations": (Reservation(NEW, "shops", "shop"),)}, [f"pin {NEW}"]),
        ({"keep_addresses": False}, []),
    ],
)
def test_the_pool_outranks_the_previous_address(change, expected):
    assert actions(keeper_of(service(has=NEW), pool=replace(POOL, **change))) == expected


def test_no_address_is_written_to_a_status_that_metallb_would_not_check():
    assert actions(keeper_of(service(**PREFER), served=False)) == []


def test_an_address_that_metallb_keeps_revoking_is_given_up():
    keeper = keeper_of(service(has=NEW, **PREFER))
    keeper.status_writes["shop"] = MAX_STATUS_WRITES
    assert actions(keeper) == ["NotRestored"]


def test_a_revoked_address_is_written_again_only_after_metallb_has_assigned_another():
    keeper = keeper_of(shop := service(pin=OLD, **PREFER))
    keeper.status_writes["shop"] = 1
    keeper.on_change(service(has=OLD, pin=OLD, **PREFER), shop)
    assert actions(keeper) == ["pin None"]
    keeper.on_change(service(has=NEW, pin=OLD, **PREFER), shop)
    assert actions(keeper) == [f"status {OLD}"]


def test_a_reserved_address_stays_while_the_pool_is_not_accepted():
    shop = msgspec.structs.replace(service(has=OLD, pin=OLD), metallb_pool="")
    assert actions(keeper_of(shop, pool=None)) == []


def test_only_a_write_that_was_just_undone_is_delayed():
    (undone,) = for_service(service(), {METALLB_ANNOTATION: "mail"})
    (other,) = for_service(service(), {METALLB_ANNOTATION: "dns"})
    rewrites = Rewrites()
    for _ in range(20):
        rewrites.record(undone, 0.0)
    assert rewrites.delay_s(undone, 0.0) == REWRITE_PAUSE_S.longest
    assert rewrites.delay_s(undone, REWRITE_PAUSE_S.longest) == rewrites.delay_s(other, 0.0) == 0


def test_an_address_held_in_passing_does_not_replace_the_record():
    keeper = keeper_of(shop := service(has=NEW))
    keeper.on_change(shop, None)
    assert keeper.released.of("web", shop.key) == (OLD,)


def test_a_service_that_prefers_two_families_needs_only_one():
    assert pending_reason(service(**PREFER), POOL, using(), ("", ""), "") is None
    assert pending_reason(service(asked=(OLD,), **PREFER), POOL, using(), ("", ""), "")[0] == "FamilyMismatch"


def test_released_addresses_are_listed_last_except_in_large_clusters():
    ranges, released = ["192.0.2.0-192.0.2.6"], (OLD, NEW, "192.0.2.7")
    assert listed_last(ranges, released, using(other=NEW)) == ["192.0.2.1-192.0.2.6", "192.0.2.0/32"]
    crowd = using(other=" ".join(f"2001:db8::{number}" for number in range(257)))
    assert listed_last(ranges, released, crowd) == ranges


@pytest.mark.parametrize(("witnessed", "written"), [(NEW, True), ("10.0.0.1", False)])
async def test_only_an_address_from_our_pool_shows_that_a_class_is_served(witnessed, written):
    status = {"released": [{"service": "shops/shop", "addresses": [OLD]}]}
    pools = PoolLookup(lambda name: POOL, lambda name: True, lambda: ("", ""), "auto", lambda name: status)
    api = SimpleNamespace(in_group=str, group="networking.example.net")
    controller = ServiceController(api, RealClock(), lambda: 1, print, pools, list)
    services = service("witness", witnessed, allocated=True, balancer="x"), service(balancer="x", **PREFER)
    await controller.informer._replace_cache({("shops", each.metadata.name): each for each in services}, "1")
    assert any("status" in write.body for write in controller._plan((ANNOTATE, "shops/shop"))) == written
