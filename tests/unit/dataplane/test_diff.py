"""Property tests of the kernel diff: it is idempotent and complete, and ignores foreign objects."""

import asyncio
from dataclasses import replace

import pytest
from hypothesis import strategies as st

from dataplane.diff import (
    AddAddress,
    AddRoute,
    AddRule,
    DeleteAddress,
    DeleteLink,
    DeleteRoute,
    DeleteRule,
    Op,
    ReplaceNft,
    ReplaceRoute,
    SetLink,
    SetSysctl,
    diff,
    restore_ops,
)
from dataplane.errors import Conflict
from dataplane.model import Address, KernelState, Link, Route, Rule
from tests.support.kernel.fakes import FakeKernel
from tests.support.shares import given_in_shares

OURS = ("bgplb-g0", "bgplb-g1", "bgplb-e0")
FOREIGN = ("eth0", "eth1")
PREFIXES = ("192.0.2.0/26", "192.0.2.64/26", "2001:db8:2::/64", "0.0.0.0/0")
TABLES = [254, 10077]


def our_links() -> st.SearchStrategy[frozenset[Link]]:
    link = st.builds(
        Link, st.sampled_from(OURS), st.just("wireguard"), st.integers(1280, 1420), st.just("bgplb:x"), st.just(True)
    )
    return st.lists(link, unique_by=lambda link: link.name, max_size=3).map(frozenset)


@st.composite
def desired_states(draw: st.DrawFn) -> KernelState:
    """A valid desired state, whose addresses and routes use only its own interfaces."""
    links = draw(our_links())
    names = sorted(link.name for link in links)
    addresses: list[Address] = []
    routes: list[Route] = []
    if names:
        device = st.sampled_from(names)
        addresses = draw(st.lists(st.builds(Address, device, st.sampled_from(("10.77.0.0/31", "fd77::/127")))))
        route = st.builds(Route, st.sampled_from(PREFIXES), st.sampled_from(TABLES), device, mtu_lock=st.just(1280))
        routes = draw(st.lists(route, unique_by=lambda route: route.key))
    rule = st.builds(
        Rule,
        st.just("ipv4"),
        st.integers(10077, 10099),
        st.just(10077),
        st.sampled_from((None, "192.0.2.0/26")),
        st.sampled_from((None, 0x1000)),
    )
    return KernelState(
        links=links,
        addresses=frozenset(addresses),
        routes=frozenset(routes),
        rules=frozenset(draw(st.lists(rule, max_size=4))),
        sysctls=draw(st.dictionaries(st.just("net.ipv4.ip_forward"), st.sampled_from("01"))),
        nft=draw(st.sampled_from((None, "a", "b"))),
    )


@st.composite
def foreign_states(draw: st.DrawFn) -> KernelState:
    """Foreign kernel objects that resemble ours but do not conflict with them."""
    links = frozenset(Link(name, "veth", 1500) for name in FOREIGN)
    addresses = frozenset(draw(st.sets(st.sampled_from([Address(name, "10.77.0.0/31") for name in FOREIGN]))))
    route = st.builds(
        Route,
        st.sampled_from(("198.51.100.0/24", "192.0.2.128/26")),
        st.just(10077),
        st.sampled_from(FOREIGN),
        protocol=st.sampled_from((4, 12, 78)),
    )
    rule = st.one_of(
        st.builds(Rule, st.just("ipv4"), st.integers(10077, 10099), st.just(10077), protocol=st.just(4)),
        st.builds(Rule, st.just("ipv4"), st.sampled_from((10076, 10109, 5)), st.just(10077), protocol=st.just(77)),
    )
    return KernelState(
        links=links,
        addresses=addresses,
        routes=frozenset(draw(st.lists(route, unique_by=lambda route: route.key))),
        rules=frozenset(draw(st.lists(rule, max_size=3))),
        sysctls={"net.ipv4.ip_forward": "0"},
    )


def merged(one: KernelState, other: KernelState) -> KernelState:
    return KernelState(
        links=one.links | other.links,
        addresses=one.addresses | other.addresses,
        routes=one.routes | other.routes,
        rules=one.rules | other.rules,
        sysctls={**one.sysctls, **other.sysctls},
        nft=other.nft,
    )


def applied(state: KernelState, ops: tuple[Op, ...]) -> KernelState:
    kernel = FakeKernel(state)
    asyncio.run(kernel.apply(ops))
    return kernel.state


@given_in_shares(desired_states())
def test_diff_of_identical_kernel_states_is_empty(state: KernelState) -> None:
    assert diff(state, state) == ()


@given_in_shares(desired_states(), desired_states(), foreign_states())
def test_applying_a_diff_converges_and_keeps_foreign_objects(
    before: KernelState, wanted: KernelState, around: KernelState
) -> None:
    start = merged(around, before)
    end = applied(start, diff(start, wanted))
    assert diff(end, wanted) == ()
    assert around.links <= end.links
    assert around.addresses <= end.addresses
    assert around.routes <= end.routes
    assert around.rules <= end.rules
    assert {link for link in end.links if link.ours} == wanted.links
    assert {route for route in end.routes if route.ours} == wanted.routes
    assert {rule for rule in end.rules if rule.ours} == wanted.rules
    assert {a for a in end.addresses if a.device in OURS} == wanted.addresses
    assert end.nft == wanted.nft


@given_in_shares(desired_states(), desired_states())
def test_kernel_diff_adds_routes_before_policy_rules_and_deletes_them_after(
    before: KernelState, wanted: KernelState
) -> None:
    kinds = [type(op) for op in diff(before, wanted)]
    order = [SetLink, AddAddress, ReplaceNft, (AddRoute, ReplaceRoute), AddRule, DeleteRule, DeleteRoute,
             DeleteAddress, DeleteLink]  # fmt: skip
    flat = [kind for entry in order for kind in (entry if isinstance(entry, tuple) else (entry,))]
    ranks = [flat.index(kind) for kind in kinds if kind in flat and kind is not ReplaceRoute]
    assert ranks == sorted(ranks)


@pytest.mark.parametrize(
    "guard",
    [
        (Rule("ipv4", 32764, 254, fwmark=0x10), Rule("ipv4", 32765, 10077, source=PREFIXES[0])),
        (Rule("ipv6", 32764, 254, min_prefix_length=1), Rule("ipv6", 32765, 0, blackhole=True)),
        (Rule("ipv4", 10103, 0), Rule("ipv4", 10100, 0, to="10.0.0.0/8", goto=10103), Rule("ipv4", 10101, 10077)),
    ],
)
def test_a_guards_last_rule_never_acts_without_its_exemption(guard):
    guarded = KernelState(rules=frozenset(guard))
    assert diff(KernelState(), guarded) == tuple(map(AddRule, guard))
    assert diff(guarded, KernelState()) == tuple(map(DeleteRule, reversed(guard)))


def test_kernel_diff_moves_a_route_with_a_single_replace_operation() -> None:
    links = frozenset(Link(name, "wireguard", 1280, "bgplb:x") for name in OURS)
    old = Route("192.0.2.0/26", 254, "bgplb-g0", mtu_lock=1280)
    new = replace(old, device="bgplb-g1")
    before = KernelState(links=links, routes=frozenset({old}))
    assert diff(before, replace(before, routes=frozenset({new}))) == (ReplaceRoute(new),)


def test_a_new_route_is_added_so_that_it_cannot_replace_a_foreign_one_that_has_just_appeared() -> None:
    route = Route("192.0.2.0/26", 254, kind="blackhole")
    assert diff(KernelState(), KernelState(routes=frozenset({route}))) == (AddRoute(route),)


def test_route_is_moved_before_its_old_interface_is_deleted() -> None:
    stays, goes = Link("bgplb-g0", "wireguard", 1280, "bgplb:a"), Link("bgplb-g1", "wireguard", 1280, "bgplb:b")
    old = Route("192.0.2.0/26", 254, "bgplb-g1")
    new = replace(old, device="bgplb-g0")
    before = KernelState(links=frozenset({stays, goes}), routes=frozenset({old}))
    wanted = KernelState(links=frozenset({stays}), routes=frozenset({new}))
    assert diff(before, wanted) == (ReplaceRoute(new), DeleteLink("bgplb-g1"))


@pytest.mark.parametrize(("source", "prefix", "again"), [("fd77::1", "::/0", True), ("10.77.0.1", "0.0.0.0/0", False)])
def test_a_route_is_written_again_after_its_ipv6_source_has_left_its_interface(source, prefix, again):
    links = frozenset(Link(name, "wireguard", 1420, "bgplb:x", True) for name in OURS)
    old, new = (Address(name, f"{source}/31") for name in OURS[:2])
    route = Route(prefix, 10077, old.device, source=source)
    routes = frozenset({route, replace(route, table=10078, source=None), replace(route, table=254, device=new.device)})
    actual, desired = (KernelState(links=links, addresses=frozenset({each}), routes=routes) for each in (old, new))
    assert diff(actual, desired) == (AddAddress(new), DeleteAddress(old), *[ReplaceRoute(route)] * again)


def test_kernel_diff_reports_all_conflicts_with_foreign_objects_at_once() -> None:
    actual = KernelState(
        links=frozenset({Link("bgplb-g0", "veth", 1500, "somebody")}),
        routes=frozenset({Route("192.0.2.0/26", 10077, "eth0", protocol=4)}),
    )
    wanted = KernelState(
        links=frozenset({Link("bgplb-g0", "wireguard", 1280, "bgplb:gw-a")}),
        routes=frozenset({Route("192.0.2.0/26", 10077, "bgplb-g0")}),
    )
    with pytest.raises(Conflict) as caught:
        diff(actual, wanted)
    assert len(caught.value.problems) == 2
    assert "bgplb-g0" in caught.value.problems[0] and "192.0.2.0/26" in caught.value.problems[1]


def test_route_prefix_with_host_bits_is_rejected() -> None:
    with pytest.raises(ValueError, match="host bits"):
        Route("192.0.2.1/26", 254, "bgplb-g0")


def test_drift_repair_skips_an_interface_that_is_being_created() -> None:
    """It has no alias and no parameters of its own yet: neither is a conflict, nor something to put back."""
    link, rule = Link("bgplb-e0", "wireguard", 1280, "bgplb:edge-1"), Rule("ipv4", 10077, 10077, fwmark=1)
    wanted = KernelState(
        links=frozenset({link}),
        addresses=frozenset({Address(link.name, "10.77.0.1/31")}),
        routes=frozenset({Route("0.0.0.0/0", 10077, link.name)}),
        rules=frozenset({rule}),
        sysctls={"net.ipv4.conf.bgplb-e0.rp_filter": "2", "net.ipv4.ip_forward": "1"},
    )
    born = KernelState(links=frozenset({replace(link, alias="", up=False)}), sysctls={"net.ipv4.ip_forward": "0"})
    assert restore_ops(born, wanted) == (SetSysctl("net.ipv4.ip_forward", "1"), AddRule(rule))
