"""Which gateways may hold a pool, what the others are told, and the hold-down before a failback."""

from dataclasses import replace

import pytest

from fsm.health.gateway import GatewayView
from fsm.hold_down import HoldDown
from fsm.pool.desired import NODE
from fsm.pool.homes import NO_HOME, allowed_gateways, home_of, is_misplaced, lan_hosts
from fsm.pool.placement import (
    ANYWHERE,
    UNTRACKED,
    FailureHistory,
    Placement,
    carriers_of,
    placement_of,
    restrict_desired,
)
from fsm.records import EdgeGatewaySpec, EdgePoolReport, NodePool, PoolRecord, PoolSpec
from fsm.records.forwarding import Forward
from fsm.records.lans import Home, Lan
from fsm.records.machine import Finishing
from fsm.types import Health, NotReady

IN_BOTH, IN_CABIN = "192.168.1.20", "192.168.2.20"
HOUSE = Lan("house", ("a", "b"), ("192.168.1.0/24",))
CABIN = Lan("cabin", ("c",), ("192.168.1.0/24", "192.168.2.0/24"))
SOLD = Lan("sold", (), ("192.168.2.0/24",))
ALL = ("a", "b", "c", "d")
SITE = EdgeGatewaySpec("site", (), ALL, 64513, lans=(HOUSE, CABIN, SOLD))
"""The LAN of d is undecided."""
WITH_OLDER = replace(SITE, lan_unknown=("d",))
AWAITING = replace(SITE, lans=(replace(HOUSE, awaited=("c",)),))


def pool(to=IN_BOTH, backup="", **fields):
    forward = Forward("10.79.0.1", "tcp", 80, 80, to, 80, backup=backup)
    return PoolSpec("web", "", ("10.79.0.1/32",), "site", **{"forwards": (forward,), **fields})


def on(owner, home=None, state="ActiveHealthy", **fields):
    return PoolRecord("web", state, owner, home=home, **fields)


def test_targets_backups_and_session_addresses_tie_a_pool_to_a_lan():
    assert lan_hosts(pool("")) == lan_hosts(pool(forwards=())) == ()
    assert lan_hosts(pool("nas.lan", IN_BOTH)) == ("nas.lan", IN_BOTH)
    assert lan_hosts(pool(forwards=(), session_addresses=(IN_BOTH,))) == (IN_BOTH,)


@pytest.mark.parametrize(
    ("spec", "group", "record", "home"),
    [
        (pool(""), SITE, on("a", Home("house")), NO_HOME),
        # A new pool
        (pool(), SITE, None, NO_HOME),
        (pool("nas.lan"), SITE, None, NO_HOME),
        (pool("nas.lan"), replace(SITE, lans=(HOUSE,)), None, Home("house")),
        (pool(IN_CABIN), SITE, None, Home("cabin")),
        (pool(IN_CABIN), WITH_OLDER, None, Home("cabin", ("d",))),
        (pool(), replace(WITH_OLDER, lans=()), None, Home("", ("d",))),
        (pool(), AWAITING, None, NO_HOME),
        (pool(IN_CABIN), SITE, on(None, Home("house")), Home("cabin")),
        (pool(IN_CABIN), SITE, on("a", NO_HOME), Home("cabin")),
        # The user's choice
        (pool(gateways=("c", "a")), SITE, None, Home("cabin")),
        (pool(gateways=("d", "a")), SITE, None, NO_HOME),
        (pool("", lan="cabin"), SITE, None, Home("cabin", named="cabin")),
        (pool(lan="b"), SITE, on("c"), Home("house", named="b")),
        (pool(lan="cabin"), SITE, on("a", Home("house")), Home("cabin", named="cabin")),
        (pool(lan="c"), SITE, on("a", Home("house", named="c")), Home("house", named="c")),
        (pool(lan="c"), SITE, on(None, Home("house", named="c")), Home("cabin", named="c")),
        (pool(lan="removed"), SITE, on("a", Home("house")), Home("house", named="removed")),
        (pool(lan="d"), SITE, on("a", Home("house")), Home(kept=("d",))),
        (pool(lan="sold"), SITE, None, Home(kept=("sold",))),
        # A placed pool
        (pool(), SITE, on("c", Home("house")), Home("house")),
        (pool(), SITE, on(None, Home("house"), target="a"), Home("house")),
        (pool(), SITE, on("a", Home("sold")), Home("sold")),
        (pool(), SITE, on("a", Home("merged")), Home("house")),
        (pool(), SITE, on("a", Home("house", ("b", "c", "removed"))), Home("house", ("c",))),
        (pool(), SITE, on("d", Home("merged")), Home(origin="d")),
        # An upgrade
        (pool(), SITE, on("a"), Home("house", ("c", "d"))),
        (pool(), WITH_OLDER, on("d", Home("house")), Home("house", ("d",))),
        (pool(), WITH_OLDER, on("d", Home(kept=("d",))), Home("", ALL, "d")),
        (pool(), WITH_OLDER, on("c", Home("", ALL, "d")), Home("cabin", ALL, "d")),
        (pool(), SITE, on("c", Home("cabin", ALL, "a")), Home("house", ("c", "d"))),
        (pool(), WITH_OLDER, on("d", Home("", ALL, "removed")), Home("", ALL)),
    ],
)
def test_home(spec, group, record, home):
    assert home_of(spec, group, record) == home


def test_the_edges_routes_decide_only_for_a_pool_that_has_lost_its_record():
    assert home_of(pool(), SITE, None, ["a", "b", "d"], lambda: True) == Home("house")
    assert home_of(pool(), AWAITING, None, ["a"]) == Home("house")
    assert home_of(pool(), SITE, None, ["a", "c"]) == home_of(pool(), SITE, on("a", NO_HOME), ["a"]) == NO_HOME
    assert home_of(pool(IN_CABIN), SITE, None, (), lambda: True) == NO_HOME


@pytest.mark.parametrize(
    ("spec", "home", "allowed", "misplaced"),
    [
        (pool(""), NO_HOME, "abcd", ""),
        (pool("", lan="a"), Home("house"), "ab", ""),
        (pool(), None, "abcd", ""),
        (pool(), NO_HOME, "", "abc"),
        (pool(IN_CABIN), NO_HOME, "", "ab"),
        (pool(), Home("house"), "ab", "c"),
        (pool(), Home("house", ("c",)), "abc", "c"),
        (pool(), Home("", ("a", "d")), "ad", ""),
        (pool(gateways=("b", "removed")), Home("house"), "b", "c"),
        (pool(gateways=("c", "a")), Home("cabin"), "ca", ""),
        (pool(gateways=("a", "d")), Home("house"), "ad", ""),
        (pool(gateways=("removed",)), NO_HOME, "", ""),
    ],
)
def test_allowed_and_misplaced_gateways(spec, home, allowed, misplaced):
    assert "".join(allowed_gateways(spec, SITE, home)) == allowed
    assert "".join(name for name in ALL if is_misplaced(spec, SITE, home, name)) == misplaced


@pytest.mark.parametrize(
    ("fields", "tiers"),
    [
        ({}, [0, 1, 0, 0, 0]),
        ({"gateways": ("removed", "b", "c", "a")}, [2, 0, 1, 0, 0]),
        ({"gateways": ("d", "b", "c", "a"), "spread": 2}, [2, 0, 1, 0, 0]),
    ],
)
def test_a_pools_order_overrides_the_backups(fields, tiers):
    placement = placement_of(pool("", **fields), replace(SITE, backups=("b",)), NO_HOME, ())
    assert [placement.tier(name) for name in (*ALL, None)] == tiers


def test_a_pool_that_may_be_anywhere_keeps_its_home():
    assert placement_of(pool(""), SITE, NO_HOME, ()) is ANYWHERE
    assert placement_of(pool(), SITE, Home("", ALL), ()) == Placement(Home("", ALL), set(), set(), set(), {}, set())
    assert placement_of(pool(), SITE, None, ()) == UNTRACKED


@pytest.mark.parametrize(("spread", "origin", "tiers"), [(1, "", {"c": 2}), (2, "", {}), (1, "d", {})])
def test_a_kept_standby_in_another_house_comes_last(spread, origin, tiers):
    assert placement_of(pool(spread=spread), SITE, Home("house", ("c", "d"), origin), ()).tiers == tiers


@pytest.mark.parametrize(
    ("spec", "home", "carriers", "forwarding", "bare"),
    [
        (pool(""), NO_HOME, "a", "abcd", ""),
        (pool(), Home("house"), "c", "ab", "c"),
        (pool(), Home("house"), "d", "abd", "c"),
        (pool(), NO_HOME, "a", "", "a"),
        (pool(gateways=("a",)), Home("house"), "bc", "ab", "cd"),
    ],
)
def test_an_excluded_gateway_forwards_only_while_it_hands_over_within_the_lan(spec, home, carriers, forwarding, bare):
    plain = NodePool(spec.addresses, True, 7, "fc00::/64", 2, 6)
    full, placement = replace(plain, forwards=spec.forwards), placement_of(spec, SITE, home, carriers)
    expected = {(NODE, name): full if name in forwarding else plain for name in forwarding + bare}
    assert restrict_desired({(NODE, name): full for name in ALL}, placement) == expected
    assert (restrict_desired({}, placement), placement.home) == ({}, home)


def test_an_excluded_former_owner_keeps_its_forwards():
    spec = pool(gateways=("a",))
    desired = {(NODE, "b"): NodePool(spec.addresses, False, 7, forwards=spec.forwards)}
    assert restrict_desired(desired, placement_of(spec, SITE, Home("house"), "a"), former=["b"]) == desired


def test_an_outgoing_gateway_is_visible_but_not_ready():
    views = {name: GatewayView(name, Health.HEALTHY, True) for name in ALL}
    assert ANYWHERE.narrow(views) == views
    assert placement_of(pool(gateways=("a",)), SITE, NO_HOME, "a").narrow(views) == {"a": views["a"]}
    outgoing = views["b"].not_ready_because(NotReady.NOT_ALLOWED, "the pool may not use it")
    assert placement_of(pool(gateways=("a",)), SITE, NO_HOME, "b").narrow(views) == {"a": views["a"], "b": outgoing}


@pytest.mark.parametrize(
    ("record", "report", "carriers"),
    [
        (None, EdgePoolReport(1, "d"), "d"),
        (on("a", target="b", previous="c"), EdgePoolReport(1, "d", removed=True), "ab"),
        (on("a", previous="c"), EdgePoolReport(1, "a", lingering=True), "ac"),
        (on("a", previous="c", finishing=(Finishing("c", 1, 60),)), EdgePoolReport(1, "a", lingering=True), "a"),
        (on("a", state="PeerUpdated", previous="c"), EdgePoolReport(1, "a"), "ac"),
    ],
)
def test_carriers(record, report, carriers):
    assert set(carriers_of(record, [report])) - {None} == set(carriers)


@pytest.fixture
def observe():
    """Return a function that reports a gateway's health at a time, and gives its hold-down for a base of 10 s."""
    history, usable = FailureHistory(), HoldDown()

    def update(now_s, health=Health.HEALTHY, **fields):
        usable.track(["a"] * (health is Health.HEALTHY), now_s)
        return history.update({"a": GatewayView("a", health, False, **fields)}, usable, 10, now_s)["a"]

    return update


@pytest.mark.parametrize("health", [Health.DEAD, Health.IMPAIRED])
def test_each_failure_counts_once_until_the_gateway_has_long_worked(observe, health):
    for start_s, delay_s in ((0, 10), (100, 40), (200, 100), (400, 100)):
        assert observe(start_s, health) == observe(start_s + 1, health) == observe(start_s + 2) == (delay_s, False)
        assert (observe(start_s + 1 + delay_s).is_due, observe(start_s + 2 + delay_s).is_due) == (False, True)
    assert [observe(now_s).delay_s for now_s in (601, 602, 603)] == [100, 10, 10]


@pytest.mark.parametrize("fields", [{"drained": True}, {"leaving": True}, {"health": Health.SUSPECT}])
def test_maintenance_and_lost_probes_are_no_failures(observe, fields):
    for now_s in (0, 2, 4):
        observe(now_s, **{"health": Health.DEAD, **fields})
        assert observe(now_s + 1).delay_s == 10
