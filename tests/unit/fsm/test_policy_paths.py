"""An egress policy's path probes, connection limits and reserved addresses.

tests/unit/leader runs them in the leader.
"""

from dataclasses import replace

import pytest

from fsm.egress.core import current_state, is_finished
from fsm.egress.view import InnerAddressAllocator
from fsm.keys import DesiredKey
from fsm.records import EgressRoute, GatewayEgress, TenantSlot
from fsm.records.egress import PathProbe, PathResult, ProbedGateway
from tests.unit.fsm.policies import (
    ACTIVE,
    GATEWAY,
    MANIFEST,
    POOL,
    RETIRED,
    ROUTE,
    SID,
    TERMINATING,
    node,
    settled,
    view,
)

V4, BOTH = [False], [False, True]
ROOMY = replace(GATEWAY, inner=("100.64.0.0/28", "fd64::/64"))
PROBE = PathProbe(("100.64.0.8/32",), (ProbedGateway("gw-a", "2001:db8:b1::/48", ()),))
PROBE_ROUTE = EgressRoute("", "", GATEWAY.locator, ("100.64.0.9/32",), probe=PROBE)
INSTALLING = replace(ACTIVE, state="Installing")
SNAT, SNAT_KEY = GatewayEgress(GATEWAY.locator, (), GATEWAY.inner), DesiredKey("node", "gw-a", "egress", "net")


def probed(result, pool=POOL, route=PROBE_ROUTE, **fields):
    seen = view(node(paths=result and (PathResult("net", "", "ipv4", result),), **fields), pool=pool)
    seen.desired[DesiredKey("node", "node-1", "tenant", "net")] = route
    return seen


@pytest.mark.parametrize(
    ("policy", "seen", "state", "text"),
    [
        (INSTALLING, probed("passing"), "ActiveHealthy", "served by gw-a"),
        (INSTALLING, probed("unknown"), "Installing", "waiting for node-1"),
        (INSTALLING, probed(None), "ActiveHealthy", "served by gw-a"),
        (ACTIVE, probed("unknown"), "ActiveHealthy", "served by gw-a"),
        (ACTIVE, probed("failing"), "RouteFailed", "IPv4 probes from node-1 through gw-a get no reply"),
        (ACTIVE, probed("failing", replace(POOL, owner="gw-b")), "ActiveHealthy", "served by gw-b"),
        (ACTIVE, probed("failing", replace(POOL, state="Stranded")), "Stranded", "gw-a has failed"),
        (ACTIVE, probed("passing", unanswered=("100.64.0.1",)), "RouteFailed", "node's own: check gw-a's firewall"),
        (ACTIVE, probed("passing", unanswered=("100.64.0.2",)), "ActiveHealthy", "served by gw-a"),
    ],
)
def test_probes_through_a_serving_owner_decide_a_policys_state(policy, seen, state, text):
    found, explanation = current_state(settled(policy, seen), seen)
    assert found == state and text in explanation


def test_a_tenants_route_is_not_taken_for_a_probe():
    assert probed("passing", route=ROUTE).probe("node-1", "net") is None


@pytest.mark.parametrize(
    ("configured", "nodes", "limit", "ports"),
    [
        (None, 1, 8192, 32_256),
        (None, 5, 6451, 8192),
        (None, 40, 1024, 8192),
        (0, 1, 0, 0),
        (1, 2, 1, 16_128),
        (32_256, 2, 32_256, 32_256),
        (32_257, 2, 32_257, 0),
    ],
)
def test_a_tenants_nodes_share_half_of_the_ports_unless_a_limit_is_set(configured, nodes, limit, ports):
    policy = replace(ACTIVE, places={f"node-{n + 1}": TenantSlot(n, SID) for n in range(nodes)})
    route = view(gateway=replace(GATEWAY, max_connections=configured, default_enforced=True)).route(policy, "node-1")
    assert (route.connection_limit, route.ports) == (limit, ports)


def test_a_removed_route_keeps_its_addresses_until_the_node_has_flushed_their_connections():
    moved = settled(ACTIVE, view(node()), replace(MANIFEST, attachment="dmz"))
    assert [each.inner for each in moved.retired] == [ROUTE.inner]
    assert not is_finished(settled(TERMINATING, view(node("", flushing=True), published=None), None))


@pytest.mark.parametrize(
    ("policies", "stored"),
    [
        ([replace(TERMINATING, retired=(replace(RETIRED, gateway="other", inner=ROUTE.inner),))], None),
        ([], replace(SNAT, tenants={ROUTE.inner[0]: SID})),
        ([], replace(SNAT, released=ROUTE.inner)),
        ([], ROUTE),
        ([], replace(PROBE_ROUTE, probe=replace(PROBE, direct=ROUTE.inner))),
    ],
    ids=["retired", "translated", "released", "routed", "probing"],
)
def test_an_address_that_any_record_lists_goes_to_no_other_tenant(policies, stored):
    allocator = InnerAddressAllocator(policies, {SNAT_KEY: stored}, None)
    assert allocator.allocate_slots(replace(MANIFEST, gateway="net"), view(node(""))) == {"node-1": TenantSlot(1, SID)}


def test_a_shortage_of_addresses_names_the_silent_gateway_that_keeps_some():
    seen = view(node(), node(""))
    seen.desired[SNAT_KEY] = replace(SNAT, released=("100.64.0.2/32",))
    _, explanation = current_state(ACTIVE, seen)
    assert explanation.startswith("node-2: no inner address yet") and "start the agent on gw-a" in explanation


def pair(first, second):
    return (f"100.64.0.{first}/32",), (f"100.64.0.{second}/32",)


def test_probes_take_at_most_the_upper_half_of_the_addresses():
    allocator = InnerAddressAllocator([], {}, None)
    assert allocator.allocate_probe(ROOMY, None, []) is None
    found = [allocator.allocate_probe(ROOMY, None, V4) for _ in range(4)]
    assert found == [pair(14, 13), pair(12, 11), pair(10, 9), None]


def test_probes_skip_a_tenants_address():
    allocator = InnerAddressAllocator([replace(ACTIVE, places={"node-1": TenantSlot(12, SID)})], {}, None)
    assert allocator.allocate_probe(ROOMY, None, V4) == pair(14, 12)


def test_a_small_prefix_is_left_to_tenants():
    assert InnerAddressAllocator([], {}, None).allocate_probe(GATEWAY, None, V4) is None


@pytest.mark.parametrize(
    ("before", "families", "expected"),
    [
        (PROBE_ROUTE, V4, pair(9, 8)),
        (replace(PROBE_ROUTE, probe=None), V4, pair(14, 13)),
        (replace(PROBE_ROUTE, inner=("100.64.1.9/32",)), V4, pair(14, 13)),
        (PROBE_ROUTE, BOTH, (("100.64.0.14/32", "fd64::e/128"), ("100.64.0.13/32", "fd64::d/128"))),
    ],
)
def test_probes_keep_their_addresses_while_prefixes_and_families_stay(before, families, expected):
    assert InnerAddressAllocator([], {}, None).allocate_probe(ROOMY, before, families) == expected
