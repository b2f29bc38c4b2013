"""Which failover plan an edge executes for what it observes. test_edge_plans.py runs the whole agent."""

from dataclasses import replace

import pytest

from fsm.fence import AcceptedCommand
from fsm.records import EdgePool, GatewayObservation, Plan
from fsm.types import family_of
from orchestrator.edge.plans import (
    choose_plan,
    dead_gateways,
    due_plans,
    executed_plans,
    failover_log_fields,
    next_plans,
)

V4, V6 = "192.0.2.0/26", "2001:db8::/64"
TO_B, TO_C = CHAIN = (Plan("gw-b", 4, 3), Plan("gw-c", 5, 4))
COMMAND = EdgePool((V4,), "gw-a", 3, plan=CHAIN)

HEALTHY, DEAD, UNKNOWN = (
    GatewayObservation("up", "passing"),
    GatewayObservation("down", "failing"),
    GatewayObservation(),
)
OVERDUE, NO_SESSION = GatewayObservation("up", "doubtful"), GatewayObservation("down", "passing")
LOSSY = replace(HEALTHY, lossy=True)


def pools(**changes):
    return {"web": AcceptedCommand(replace(COMMAND, **changes), 100)}


@pytest.mark.parametrize("change", [{"deleted": True}, {"owner": None}, {"epoch": 9}])
def test_edge_ignores_failover_plans_of_a_deleted_or_ownerless_pool_or_another_epoch(change):
    assert next_plans(COMMAND) == CHAIN
    assert next_plans(replace(COMMAND, **change)) == ()


def test_a_shard_fails_over_only_while_its_pool_gives_it_prefixes():
    assert next_plans(replace(COMMAND, shard=1)) == CHAIN
    assert next_plans(replace(COMMAND, shard=1, prefixes=())) == ()


@pytest.mark.parametrize(
    ("first", "second", "chosen"),
    [
        (HEALTHY, HEALTHY, TO_B),
        (DEAD, HEALTHY, TO_C),
        (LOSSY, HEALTHY, TO_C),
        (NO_SESSION, HEALTHY, TO_C),
        (OVERDUE, HEALTHY, TO_C),
        (LOSSY, NO_SESSION, TO_B),
        (GatewayObservation("up", "failing"), LOSSY, TO_C),
        (LOSSY, OVERDUE, None),
        (DEAD, UNKNOWN, None),
    ],
)
def test_edge_prefers_a_healthy_standby_to_one_that_only_answers_probes(first, second, chosen):
    assert choose_plan(CHAIN, {"gw-b": first, "gw-c": second}) == chosen


def test_edge_skips_a_failover_target_without_a_tunnel():
    assert choose_plan(CHAIN, {"gw-c": HEALTHY}) == TO_C


@pytest.mark.parametrize(
    "owner",
    [
        HEALTHY,
        UNKNOWN,
        NO_SESSION,
        GatewayObservation("up", "failing"),
        replace(DEAD, lossy=True),
        replace(DEAD, awaited=True),
    ],
    ids=["healthy", "unknown", "replies", "has a session", "lossy", "awaited after a shared outage"],
)
def test_edge_does_not_fail_a_pool_over_unless_its_owner_is_dead(owner):
    assert due_plans(pools(), {"gw-a": owner, "gw-b": HEALTHY, "gw-c": DEAD}) == {}


def test_only_pools_with_a_dead_owner_and_a_usable_standby_fail_over():
    others = {"mail": pools(owner="gw-c")["web"], "unarmed": pools(plan=())["web"]}
    assert due_plans(others | pools(), {"gw-a": DEAD, "gw-b": HEALTHY, "gw-c": HEALTHY}) == {"web": 4}
    assert due_plans(pools(), {"gw-a": DEAD, "gw-b": DEAD, "gw-c": DEAD}) == {}


@pytest.mark.parametrize(("prefixes", "due"), [((V4,), {}), ((V6,), {"web": 4}), ((V4, V6), {"web": 4})])
def test_a_pool_leaves_a_gateway_that_lost_one_of_its_address_families(prefixes, due):
    assert due_plans(pools(prefixes=prefixes), {"gw-a": replace(DEAD, ipv4=HEALTHY), "gw-b": HEALTHY}) == due


@pytest.mark.parametrize("family", ["ipv4", "ipv6"])
def test_a_dual_stack_pool_follows_the_only_family_that_works(family):
    partial = replace(DEAD, **{family: HEALTHY})
    assert due_plans(pools(prefixes=(V4, V6)), {"gw-a": partial, "gw-b": partial}) == {}
    assert due_plans(pools(prefixes=(V4, V6)), {"gw-a": DEAD, "gw-b": partial}) == {"web": 4}


def test_a_gateway_that_lost_one_family_is_dead_for_that_family_and_for_dual_stack_pools():
    dead = dead_gateways({"gw-a": replace(DEAD, ipv4=HEALTHY), "gw-b": HEALTHY})
    assert dead == {("gw-a", family_of(prefixes)) for prefixes in ((V6,), (V4, V6))}


def test_a_dual_stack_pool_stays_while_no_gateway_replies():
    assert due_plans(pools(prefixes=(V4, V6)), {"gw-a": DEAD, "gw-b": DEAD}) == {}


DEVICES = {"gw-a": "wg-a", "gw-b": "wg-b", "gw-c": "wg-c"}


@pytest.mark.parametrize(
    ("ipv4", "ipv6", "found"),
    [
        ("wg-a", "wg-a", {}),
        ("wg-b", "wg-b", {"web": 4}),
        ("wg-c", "wg-c", {"web": 5}),
        ("wg-a", "wg-b", {}),
        (None, None, {}),
    ],
)
def test_failover_plan_counts_as_executed_if_all_kernel_routes_lead_to_its_target(ipv4, ipv6, found):
    assert executed_plans(pools(prefixes=(V4, V6)), {V4: ipv4, V6: ipv6}, DEVICES) == found


def test_routes_to_the_current_owner_are_not_mistaken_for_an_executed_failback_plan():
    assert executed_plans(pools(plan=(TO_B, Plan("gw-a", 5, 4))), {V4: "wg-a"}, DEVICES) == {}


def test_a_missing_route_is_not_taken_for_a_failover_to_a_gateway_without_a_tunnel():
    assert executed_plans(pools(), {}, {"gw-a": "wg-a"}) == {}


@pytest.mark.parametrize(("health", "evidence"), [(DEAD, {"session": "down", "probe": "failing"}), (None, {})])
def test_a_failover_is_logged_with_the_health_of_the_old_owner_if_it_is_known(health, evidence):
    fields = failover_log_fields("web", AcceptedCommand(EdgePool((V4,), "gw-b", 4), 100, left=health))
    assert fields == {"pool": "web", "owner": "gw-b", "epoch": 4, "evidence": evidence}
