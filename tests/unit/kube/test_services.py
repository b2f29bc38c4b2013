"""Address counts compared with a naive implementation, address assignment, and why a Service is pending."""

from dataclasses import replace
from ipaddress import ip_address, ip_network

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fsm.overlap import span
from fsm.records import PoolSpec, Reservation
from fsm.records.cluster import PortRange
from orchestrator.kube.api.resources import BasicMetadata
from orchestrator.kube.inputs.source import apply_usage, refuse_open_pools
from orchestrator.kube.metallb.address_ranges import (
    allocatable_ranges,
    capacity,
    free_count,
    free_text,
    reserved_addresses,
    reserved_prefixes,
)
from orchestrator.kube.services.in_use import AddressesInUse
from orchestrator.kube.services.retention import MAX_RELEASED, ReleasedAddresses
from orchestrator.kube.services.service import ADDRESSES_ANNOTATION, METALLB_ANNOTATION, Service
from orchestrator.kube.services.service_annotations import annotations, pending_reason
from orchestrator.kube.status import service_patches
from orchestrator.manifests.loader import Intent
from tests.support.kubernetes.services import using

ADDRESSES = ("192.0.2.0", "192.0.2.1", "192.0.2.63", "192.0.2.64", "2001:db8::1")
PREFIXES = ("192.0.2.0/26", "192.0.2.64/26", "2001:db8::/64")


@given(st.lists(st.tuples(st.sampled_from("abc"), st.frozensets(st.sampled_from(ADDRESSES)), st.booleans())))
def test_addresses_in_use_counts_shared_addresses_once(steps: list[tuple[str, frozenset[str], bool]]) -> None:
    used, have = AddressesInUse(), dict[str, frozenset[str]]()
    for name, addresses, there in steps:
        now = addresses if there else frozenset[str]()
        used.update(name, have.get(name, frozenset()), now)
        have[name] = now
        taken = {ip_address(address) for each in have.values() for address in each}
        for prefix in PREFIXES:
            assert used.count(span(prefix)) == sum(address in ip_network(prefix) for address in taken)


LAST = st.integers(0, 31).map(lambda n: f"192.0.2.{n}")
PARTS = st.sampled_from(("192.0.2.0/29", "192.0.2.16/30", "192.0.2.30/32", "192.0.2.9", "192.0.2.0"))


@given(st.lists(PARTS, max_size=3), st.sets(LAST, max_size=4), st.sets(LAST, max_size=6), st.booleans())
def test_metallb_pools_partition_free_and_reserved_addresses(
    excluded: list[str], reserved: set[str], held: set[str], odd: bool
) -> None:
    """Counted one by one: and no address is in both of its pools."""
    mine = tuple(Reservation(address, "shops", "own") for address in sorted(reserved))
    pool = PoolSpec("web", "192.0.2.0/24", ("192.0.2.0/27",), "group", excluded=tuple(excluded), reservations=mine)
    pool, used = replace(pool, avoid_buggy_ips=odd), using(other=" ".join(held))
    every = {str(each) for each in ip_network("192.0.2.0/27")}
    out = {str(each) for text in excluded for each in ip_network(text)} | reserved
    assert set(reserved_addresses(pool, used)) == reserved - held
    assert _listed(allocatable_ranges(pool, used)) == (every - out) | held
    assert _listed(reserved_prefixes(pool, used)) == reserved - held
    assert all("/" in each or "-" in each for each in (*allocatable_ranges(pool, used), *reserved_prefixes(pool, used)))
    countable = {each for each in every - out if not (odd and each.endswith((".0", ".255")))}
    assert capacity(pool, 4) == len(countable)
    assert free_count(pool, used, 4) == len(countable - held)


def _listed(texts: tuple[str, ...]) -> set[str]:
    found = set[str]()
    for text in texts:
        first, _, last = text.partition("-")
        ends = (ip_address(first), ip_address(last)) if last else (ip_network(first)[0], ip_network(first)[-1])
        numbers = range(int(ends[0]), int(ends[1]) + 1)
        assert not found & {str(ip_address(number)) for number in numbers}, "MetalLB takes no two that overlap"
        found |= {str(ip_address(number)) for number in numbers}
    return found


OWN = Reservation("192.0.2.5", "shops", "own")
POOL = PoolSpec("web", "192.0.2.0/24", ("192.0.2.0/29", "2001:db8::/64"), "group", namespaces=("shops",))
TIGHT = replace(POOL, excluded=("192.0.2.0/30", "192.0.2.4"), reservations=(OWN,), addresses=("192.0.2.0/29",))


@pytest.mark.parametrize(
    ("service", "held", "pool", "reason"),
    [
        (Service(), "", None, "NoSuchPool"),
        (Service(balancer="internal"), "", POOL, "OtherLoadBalancerClass"),
        (Service(balancer=""), "", POOL, "OtherLoadBalancerClass"),
        (Service(asked=("192.0.2.9",)), "", POOL, "OutsidePool"),
        (Service(BasicMetadata("shop", "mail")), "", POOL, "NamespaceNotAllowed"),
        (Service(asked=("2001:db8::1", "192.0.2.1")), "192.0.2.1", POOL, "AddressTaken"),
        (Service(asked=("192.0.2.5",)), "", TIGHT, "AddressReserved"),
        (Service(asked=("192.0.2.4",)), "", TIGHT, "AddressExcluded"),
        (Service(BasicMetadata("own", "shops")), "192.0.2.5", TIGHT, "AddressTaken"),
        (Service(), "192.0.2.6 192.0.2.7", TIGHT, "PoolFull"),
        (Service(versions=(6,)), "", TIGHT, "NoSuchFamily"),
        (Service(), "192.0.2.6", TIGHT, None),
        (Service(asked=("192.0.2.6",)), "192.0.2.7", TIGHT, None),
    ],
)
def test_service_without_an_address_gets_the_right_reason(
    service: Service, held: str, pool: PoolSpec | None, reason: str | None
) -> None:
    head = service.metadata if service.metadata.name else BasicMetadata("shop", "shops")
    balancer = service.balancer if reason == "OtherLoadBalancerClass" else "mine"
    waiting = msgspec.structs.replace(service, metadata=head, pool="web", balancer=balancer)
    why = pending_reason(waiting, pool, using(other=held), ("", ""), "mine")
    assert (why[0] if why is not None else None) == reason
    if pool is not None:
        assert pending_reason(waiting, pool, using(), ("MetalLBAbsent", "it is not there"), "mine") is not None


IPS = ADDRESSES_ANNOTATION


@pytest.mark.parametrize(
    ("what", "service", "before", "wanted"),
    [
        ("new", Service(), (), {METALLB_ANNOTATION: "web"}),
        ("given", Service(addresses=frozenset({"192.0.2.6"})), (), {METALLB_ANNOTATION: "web", IPS: "192.0.2.6"}),
        (
            "lost",
            Service(asked=("192.0.2.6",), ours=frozenset({IPS})),
            (),
            {METALLB_ANNOTATION: "web", IPS: "192.0.2.6"},
        ),
        ("taken", Service(asked=("192.0.2.7",), ours=frozenset({IPS})), (), {METALLB_ANNOTATION: "web"}),
        ("asks itself", Service(asked=("192.0.2.6",)), (), {METALLB_ANNOTATION: "web"}),
        ("made anew", Service(), ("192.0.2.6",), {METALLB_ANNOTATION: "web", IPS: "192.0.2.6"}),
        ("made anew too late", Service(), ("192.0.2.7",), {METALLB_ANNOTATION: "web"}),
        ("of another pool", Service(addresses=frozenset({"198.51.100.1"})), (), {METALLB_ANNOTATION: "web"}),
        ("one of two", Service(versions=(4, 6), addresses=frozenset({"192.0.2.6"})), (), {METALLB_ANNOTATION: "web"}),
        ("reserved", Service(BasicMetadata("own", "shops")), (), {METALLB_ANNOTATION: "", IPS: "192.0.2.5"}),
        ("reserved, asks", Service(BasicMetadata("own", "shops"), asked=("192.0.2.5",)), (), {METALLB_ANNOTATION: ""}),
    ],
)
def test_metallb_annotations_are_derived_from_the_service_and_its_pool(
    what: str, service: Service, before: tuple[str, ...], wanted: dict[str, str]
) -> None:
    named = msgspec.structs.replace(service, pool="web")
    assert annotations(named, TIGHT, using(other="192.0.2.7"), before) == wanted
    assert annotations(service, TIGHT, using(), before) == {}, "one that names no pool of ours is left alone"


def test_a_pool_keeps_a_prefix_until_its_last_service_has_gone() -> None:
    before = PoolSpec("web", "192.0.2.0/24", ("192.0.2.0/26", "192.0.2.128/26"), "group")
    wanted = replace(before, addresses=("192.0.2.0/27",))
    heir = PoolSpec("mail", "192.0.2.0/24", ("192.0.2.32/27",), "group")
    intent, accepted = Intent((heir, wanted)), {"web": before}
    used = using(shop="192.0.2.40")
    (web,) = (shrinking := apply_usage(intent, used, accepted)).pools
    assert (web.addresses, web.leaving) == (("192.0.2.0/26",), ("192.0.2.32/27",))
    assert "which EIPPool/web has until no Service uses it" in str(shrinking.refused["EIPPool", "mail"][0])
    assert _listed(allocatable_ranges(web, used)) == _listed(("192.0.2.0/27", "192.0.2.40/32")), "nobody new gets one"
    assert apply_usage(intent, used, {"web": web}).pools == (web,), "it comes to rest"
    assert apply_usage(intent, using(), {"web": web}).pools == (heir, wanted)
    assert apply_usage(intent, None, accepted).pools[0].addresses == before.addresses, "nobody knows yet"


def test_released_addresses_are_capped_without_evicting_other_namespaces() -> None:
    memory = ReleasedAddresses()
    memory.remember("web", "shops/one", {"192.0.2.1"})
    for number in range(2 * MAX_RELEASED):
        memory.remember("web", f"crowd/{number}", {"192.0.2.2"})
    assert memory.of("web", "shops/one") == ("192.0.2.1",)
    assert len(memory.to_status("web")) == MAX_RELEASED
    heir = ReleasedAddresses()
    heir.load_status("web", memory.to_status("web"))
    assert heir.to_status("web") == memory.to_status("web")


def test_pending_reason_emits_one_event_and_is_cleared_later() -> None:
    """Each new reason emits an event, but a new message for the same reason does not."""
    new, now = Service(BasicMetadata("shop", "web"), "web"), "2030-03-17T10:00:00Z"
    full = ("PoolFull", "all 2")
    (first,) = service_patches.for_waiting(new, full, now)
    assert [(service["reason"], service["regarding"]["namespace"]) for service in first.events] == [("PoolFull", "web")]
    service = Service(new.metadata, "web", waits=full)
    assert not list(service_patches.for_waiting(service, full, now))
    assert [write.events for write in service_patches.for_waiting(service, ("PoolFull", "all 4"), now)] == [()]
    assert [write.body for write in service_patches.for_waiting(service, None, now)] == [{}]


def test_pending_service_reason_is_still_reported_when_the_metallb_class_is_unknown() -> None:
    service = Service(BasicMetadata("shop", "shops"), "web")
    full, free = (
        pending_reason(service, TIGHT, using(other=held), ("", ""), None) for held in ("192.0.2.6 192.0.2.7", "")
    )
    assert full is not None and full[0] == "PoolFull"
    assert free == ("NotAssigned", "check that MetalLB's controller runs and serves Services with no loadBalancerClass")


@pytest.mark.parametrize(
    ("prefixes", "text"),
    [
        ("192.0.2.0/26", ""),
        ("2001:db8::/64 192.0.2.0/26", "63+2^64"),
        ("192.0.2.1/32 2001:db8::/120", "0+255"),
        ("2001:db8::/48", "2^80"),
    ],
)
def test_free_addresses_are_shown_per_family(prefixes: str, text: str) -> None:
    assert free_text(replace(POOL, addresses=tuple(prefixes.split())), using(shop="192.0.2.1 2001:db8::1")) == text


def test_only_a_pool_that_the_site_has_had_may_share_its_ports_with_every_namespace() -> None:
    opened = PoolSpec("web", "", "default", ("10.80.0.0/24",), shared_ports=(PortRange("tcp", 443, 443),))
    scoped, rebuilt = replace(opened, namespaces=("shop",)), Intent(pools=(opened,))
    assert refuse_open_pools(rebuilt, {"web": opened}) == rebuilt
    assert refuse_open_pools(Intent(pools=(scoped,)), {}).pools == (scoped,)
    for stored in ({}, {"web": scoped}, {"web": replace(opened, deleted=True)}):
        intent = refuse_open_pools(rebuilt, stored)
        assert (intent.pools, [each.field for each in intent.refused["EIPPool", "web"]]) == (
            (),
            ["spec.serviceAllocation"],
        )
