"""What each event does to an egress policy in each state. tests/unit/leader/test_policy_*.py run the whole leader."""

from dataclasses import replace

import pytest

from fsm.egress.failover import follow
from fsm.egress.table import POLICY, SERVED, PolicyDraft, PolicyEvent, Trigger, event_for, latest_event
from fsm.egress.view import Attachments, PolicyView
from fsm.placement import rank
from fsm.records import Condition, EgressPolicySpec, NetworkGatewaySpec, PoolRecord, RetiredRoute, TenantSlot

# States and events are spelled out, because they are stored in etcd and shown in Kubernetes.
FOLLOWING = {
    "ActiveHealthy": "OwnerServing",
    "FailureDetected": "OwnerUnfit",
    "Withdrawn": "OldPathRemoved",
    "PeerUpdated": "NewPathInstalled",
    "StandbyAdvertising": "TargetPrepared",
    "Draining": "MoveWanted",
    "Stranded": "NoOwner",
}
UNCONFIRMED = {"Installing", "RouteFailed", "NodeSilent"}
ROUTED = {*UNCONFIRMED, *FOLLOWING}
ASSIGNED = {"Unattached", *ROUTED}
LIVE = {"Pending", "Orphaned", *ASSIGNED}
ALL = {"Terminating", *LIVE}

GATEWAYS = {name: NetworkGatewaySpec(name, f"{name}-pool", "2001:db8::/48", ("100.64.0.0/24",)) for name in ("a", "b")}
PLACES = {"node-1": TenantSlot(0, "2001:db8:1::"), "node-2": TenantSlot(1, "2001:db8:2::")}
OLD = RetiredRoute("node-2", "a", 7, "vpc", "lan")
WEB = EgressPolicySpec("team.web", "vpc", "lan", "a", PLACES, pool="old-pool", retired=(OLD,))
RETIRED = (OLD, RetiredRoute("node-1", "a", 0, "vpc", "lan"), RetiredRoute("node-2", "a", 1, "vpc", "lan"))
NO_ROUTES = {"places": {}, "retired": RETIRED}


def fire(state, event, policy=WEB, pool_state="ActiveHealthy", **arguments):
    """Return the state and the policy after the event, or None if it is ignored."""
    view = PolicyView(GATEWAYS, {"old-pool": PoolRecord("old-pool", pool_state, "gw-a")}, Attachments({}), {})
    draft = PolicyDraft(state, policy, Trigger(PolicyEvent(event), "cause", **arguments), view)
    return (draft.state, draft.policy) if POLICY.fire(draft, event) else None


def rule(sources, destination=None, **changes):
    """Map each source state to its outcome. Without a destination the state stays."""
    return {source: (destination or source, replace(WEB, **changes)) for source in sources}


HASHED = rank(WEB.name, GATEWAYS)[0]
OTHER = rank(WEB.name, GATEWAYS)[1]
NEW_NETWORK = {"vpc": "other", "attachment": "dmz"}
MOVED = {"node-1": TenantSlot(0, "2001:db8:9::"), "node-2": TenantSlot(5, "2001:db8:2::")}
CASES = [
    (
        "GatewayAvailable",
        {},
        rule(["Pending"], "Unattached", gateway=HASHED, pool=f"{HASHED}-pool")
        | rule(["Orphaned"], "Unattached", pool="a-pool"),
    ),
    ("Adopted", {"slots": PLACES}, rule(["Pending"], "Installing", pool="a-pool")),
    ("Adopted", {}, rule(["Pending"], "Unattached", pool="a-pool")),
    ("Reassigned", {"target": OTHER}, rule(LIVE, "Unattached", gateway=OTHER, pool=f"{OTHER}-pool", **NO_ROUTES)),
    ("Reassigned", {"target": "gone"}, rule(LIVE, "Unattached", gateway="gone", pool="", **NO_ROUTES)),
    ("GatewayDeleted", {}, rule(ASSIGNED, "Orphaned", **NO_ROUTES)),
    (
        "SpecChanged",
        {"network": ("other", "dmz")},
        rule(ASSIGNED, "Unattached", **NEW_NETWORK, **NO_ROUTES) | rule(["Pending", "Orphaned"], **NEW_NETWORK),
    ),
    (
        "AttachmentsChanged",
        {"slots": MOVED},
        rule(ASSIGNED, "Installing", pool="a-pool", places=MOVED, retired=(OLD, RETIRED[2])),
    ),
    ("AttachmentsChanged", {}, rule(ROUTED, "Unattached", **NO_ROUTES)),
    ("RouteOutdated", {}, rule(ROUTED, "Installing", pool="a-pool")),
    ("RouteError", {}, rule(ROUTED - {"RouteFailed"}, "RouteFailed")),
    ("NodeLost", {}, rule(ROUTED - {"NodeSilent"}, "NodeSilent")),
    *(("RouteConfirmed", {"pool_state": state}, rule(UNCONFIRMED, state)) for state in FOLLOWING),
    ("DeleteRequested", {}, rule(LIVE, "Terminating", **NO_ROUTES)),
    ("Recreated", {}, rule(["Terminating"], "Pending", gateway="", pool="")),
    ("RouteRemoved", {"removed": (OLD,)}, rule(ALL, retired=())),
    ("RouteRemoved", {}, rule(ALL)),
    ("NodeForgotten", {"target": "node-1"}, rule(ALL, places={"node-2": PLACES["node-2"]})),
    ("NodeForgotten", {"target": "node-2"}, rule(ALL, places={"node-1": PLACES["node-1"]}, retired=())),
    ("OwnerUnfit", {}, rule(FOLLOWING.keys() - {"FailureDetected"}, "FailureDetected")),
    ("OldPathRemoved", {}, rule(["FailureDetected", "Stranded"], "Withdrawn")),
    ("NewPathInstalled", {}, rule(["Withdrawn", "Draining"], "PeerUpdated")),
    ("TargetPrepared", {}, rule(["PeerUpdated", "ActiveHealthy", "Stranded"], "StandbyAdvertising")),
    ("OwnerServing", {}, rule(["StandbyAdvertising", "Draining", "Stranded"], "ActiveHealthy")),
    ("MoveWanted", {}, rule(["ActiveHealthy", "Stranded"], "Draining")),
    ("NoOwner", {}, rule(FOLLOWING.keys() - {"Stranded"}, "Stranded")),
]


@pytest.mark.parametrize(("event", "arguments", "outcomes"), CASES, ids=[event for event, _, _ in CASES])
def test_egress_policy_event_fires_in_the_expected_states_and_no_others(event, arguments, outcomes):
    assert {state: found for state in ALL if (found := fire(state, event, **arguments))} == outcomes


def test_new_policies_are_spread_over_the_network_gateways():
    policies = (replace(WEB, name=f"team.policy-{number}") for number in range(20))
    assert {fire("Pending", "GatewayAvailable", each)[1].gateway for each in policies} == set(GATEWAYS)


def test_every_egress_policy_event_has_a_test_case():
    assert (POLICY.name, POLICY.initial, set(POLICY.states)) == ("egress-policy", "Pending", ALL)
    assert set(POLICY.events) == {event for event, _, _ in CASES}


def test_egress_route_confirmation_guards_are_named_after_pool_states():
    names = {row.guard.__name__ for row in POLICY.rows if row.event == "RouteConfirmed"}
    assert names == {f"pool_is_{state}" for state in FOLLOWING}


def test_a_tenant_reaches_the_internet_only_while_the_edges_route_to_a_working_gateway():
    assert set(SERVED) == {"ActiveHealthy", "Draining", "PeerUpdated", "StandbyAdvertising"}


@pytest.mark.parametrize("state", ["ActiveHealthy", "Held", "Draining", "PeerUpdated", "StandbyAdvertising"])
def test_unserved_pool_gives_its_egress_policies_the_no_owner_event(state):
    assert event_for(state, served=True) == FOLLOWING.get(state, "OwnerServing")
    assert latest_event(PoolRecord("pool", state, "gw-a", conditions=(Condition("OwnerDown", "", ""),))) == "NoOwner"


def test_missing_pool_record_gives_egress_policies_the_no_owner_event():
    assert latest_event(None) == "NoOwner"


@pytest.mark.parametrize(
    ("state", "event", "path"),
    [
        ("ActiveHealthy", "OwnerServing", []),
        ("Installing", "OwnerServing", []),
        ("ActiveHealthy", "OwnerUnfit", ["FailureDetected"]),
        ("ActiveHealthy", "NewPathInstalled", ["FailureDetected", "Withdrawn", "PeerUpdated"]),
        ("Withdrawn", "MoveWanted", ["PeerUpdated", "StandbyAdvertising", "ActiveHealthy", "Draining"]),
    ],
)
def test_egress_policy_replays_the_pool_transitions_that_it_missed(state, event, path):
    steps = tuple((FOLLOWING[after], before, after) for before, after in zip([state, *path], path, strict=False))
    assert follow(state, PolicyEvent(event)) == steps
