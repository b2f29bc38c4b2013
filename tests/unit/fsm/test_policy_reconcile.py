"""Which events an egress policy derives from manifests and node reports, and how its state is explained."""

from dataclasses import replace

import pytest

from fsm.egress.core import current_state, handle, is_finished
from fsm.egress.recovery import tenant_id
from fsm.egress.table import PolicyEvent, Trigger
from fsm.egress.view import InnerAddressAllocator, belongs_to, display_name, route_id
from fsm.keys import DesiredKey
from fsm.records import (
    EgressReport,
    GatewayEgress,
    PolicyTransition,
    PoolRecord,
    TenantSlot,
)
from fsm.records.egress import EgressRecovery, InnerClaim
from tests.unit.fsm.policies import (
    ACTIVE,
    GATEWAY,
    MANIFEST,
    NOW,
    OUTDATED,
    POOL,
    RETIRED,
    ROUTE,
    SID,
    TERMINATING,
    node,
    settled,
    view,
)

FOREIGN = route_id("team.mail", ROUTE)


def events(policy, seen, manifest=MANIFEST):
    history = settled(policy, seen, manifest).history
    assert all(entry.at_ms == NOW and entry.cause for entry in history)
    return [entry.event for entry in history]


def test_egress_policy_transition_records_the_sequence_numbers_of_its_old_and_new_pool():
    seen = view(node())
    seen.pools["old"] = PoolRecord("old", "Draining", "gw-a", seq=4)
    after = handle(replace(ACTIVE, pool="old"), Trigger(PolicyEvent.ROUTE_OUTDATED, "why"), seen, NOW)
    assert after.history == (
        PolicyTransition(1, "Draining", "Installing", "RouteOutdated", "why", NOW, "net", "out", 9, 4),
    )
    (entry,) = handle(MANIFEST, Trigger(PolicyEvent.DELETE_REQUESTED, "why"), seen, NOW).history
    assert (entry.pool_seq, entry.previous_pool_seq) == (0, 0)


def test_egress_policy_history_keeps_the_last_16_transitions():
    policy = ACTIVE
    for _ in range(18):
        policy = handle(policy, Trigger(PolicyEvent.ROUTE_OUTDATED, "why"), view(), NOW)
    assert [entry.seq for entry in policy.history] == list(range(3, 19))


UNATTACHED = replace(ACTIVE, state="Unattached", places={})
ORPHANED = replace(UNATTACHED, state="Orphaned")


@pytest.mark.parametrize(
    ("policy", "seen", "expected"),
    [
        (ACTIVE, view(node()), []),
        (MANIFEST, view(node(), gateway=None), []),
        (MANIFEST, view(), ["GatewayAvailable"]),
        (MANIFEST, view(node("")), ["GatewayAvailable", "AttachmentsChanged"]),
        (replace(ACTIVE, state="Pending", pool=""), view(node()), ["Adopted", "RouteConfirmed"]),
        (ACTIVE, view(node(), gateway=replace(GATEWAY, name="other")), ["GatewayDeleted"]),
        (ORPHANED, view(gateway=replace(GATEWAY, name="other")), []),
        (ORPHANED, view(), ["GatewayAvailable"]),
        (ACTIVE, view(node(), gateway=replace(GATEWAY, pool="new")), ["RouteOutdated", "RouteConfirmed"]),
        (ACTIVE, view(EgressReport()), ["AttachmentsChanged"]),
        (replace(ACTIVE, places={}), view(), ["AttachmentsChanged"]),
        (ACTIVE, view(node(OUTDATED)), ["RouteOutdated"]),
        (ACTIVE, view(node(error="no VRF")), ["RouteError"]),
        (ACTIVE, view(), ["NodeLost"]),
        (replace(ACTIVE, retired=(RETIRED,)), view(node()), ["RouteRemoved"]),
        (TERMINATING, view(), ["Recreated", "GatewayAvailable"]),
    ],
)
def test_egress_policy_events_follow_from_gateways_and_node_reports(policy, seen, expected):
    assert events(policy, seen) == expected


def test_egress_policy_moves_to_the_attachment_named_in_its_changed_manifest():
    manifest = replace(MANIFEST, attachment="dmz")
    assert events(ACTIVE, view(node()), manifest) == ["SpecChanged"]
    after = settled(ACTIVE, view(node()), manifest)
    assert (after.vpc, after.attachment, after.places) == ("vpc", "dmz", {})


@pytest.mark.parametrize(
    ("seen", "removed"),
    [
        (view(node(""), published=None), True),
        (view(node(FOREIGN), published=None), True),
        (view(EgressReport(), published=None), True),
        (view(node(), published=None), False),
        (view(node("")), False),
        (view(published=None), False),
    ],
    ids=["no route", "another policy's", "detached", "still there", "still desired", "silent node"],
)
def test_egress_policy_deletion_completes_once_the_node_has_removed_its_route(seen, removed):
    assert is_finished(settled(TERMINATING, seen, None)) == removed


def test_active_egress_policy_does_not_count_as_fully_deleted():
    assert not is_finished(ACTIVE)


def test_egress_policys_old_inner_address_stays_reserved_until_the_node_has_the_new_route():
    assert settled(replace(ACTIVE, retired=(RETIRED,)), view(node(OUTDATED))).retired == (RETIRED,)


TWO_NODES = replace(ACTIVE, places={"node-1": TenantSlot(0, SID), "node-2": TenantSlot(1, SID)})


@pytest.mark.parametrize(
    ("policy", "seen", "state", "text"),
    [
        (ACTIVE, view(node()), "ActiveHealthy", "served by gw-a"),
        (ACTIVE, view(node(), pool=replace(POOL, state="Draining", target="gw-b")), "Draining", "moving to gw-b"),
        (ACTIVE, view(node(), pool=replace(POOL, state="Stranded")), "Stranded", "gw-a has failed"),
        (ACTIVE, view(node(), pool=None), "Stranded", "no gateway carries the pool"),
        (replace(ACTIVE, state="Pending"), view(node()), "ActiveHealthy", "served by gw-a"),
        (MANIFEST, view(), "Pending", "waiting for the leader"),
        (MANIFEST, view(gateway=None), "Pending", "no NetworkGateway offers egress"),
        (ACTIVE, view(node(), gateway=None), "Orphaned", "bgplb egress reassign team/web"),
        (TERMINATING, view(node()), "Terminating", "waiting for node-1 to remove the route"),
        (TERMINATING, view(), "Terminating", "no report from node-1"),
        (UNATTACHED, view(), "Unattached", "no node has the attachment lan of VPC vpc"),
        (UNATTACHED, view(node("")), "Unattached", "node-1: no inner address yet"),
        (replace(UNATTACHED, state="RouteFailed"), view(), "Installing", "no node has the attachment"),
        (ACTIVE, view(node("")), "Installing", "waiting for node-1 to confirm"),
        (ACTIVE, view(EgressReport()), "Installing", "waiting for node-1 to confirm"),
        (ACTIVE, view(node(error="no VRF")), "RouteFailed", "node-1: no VRF"),
        (ACTIVE, view(replace(node(), error="no SRv6")), "RouteFailed", "node-1: no SRv6"),
        (ACTIVE, view(node(FOREIGN)), "RouteFailed", "another policy already routes"),
        (ACTIVE, view(node(), node("")), "RouteFailed", "node-2: no inner address yet"),
        (TWO_NODES, view(None, node("")), "NodeSilent", "no report from node-1"),
        (TWO_NODES, view(None, node(error="no VRF")), "RouteFailed", "node-2: no VRF"),
    ],
)
def test_egress_policy_state_includes_the_latest_reports_and_is_explained(policy, seen, state, text):
    found, explanation = current_state(policy, seen)
    assert found == state and text in explanation


@pytest.mark.parametrize(
    ("seen", "confirmation"),
    [
        (view(node()), (True, "")),
        (view(node(OUTDATED)), (False, "")),
        (view(node(error="no VRF")), (False, "no VRF")),
        (view(node(), gateway=None), (False, "")),
    ],
)
def test_node_confirms_an_egress_route_by_hash(seen, confirmation):
    assert seen.confirmation(ACTIVE, "node-1") == confirmation


def test_egress_route_is_not_confirmed_by_a_report_of_another_policys_route():
    assert view(node(FOREIGN)).confirmation(ACTIVE, "node-1")[0] is False


def test_egress_route_hash_matches_its_pinned_value():
    assert route_id("team.web", ROUTE) == "1b0b1568b42d8045"
    assert belongs_to(OUTDATED, "team.web") and not belongs_to(FOREIGN, "team.web")


def test_egress_policy_display_name_splits_off_the_namespace_at_the_first_dot():
    assert display_name("team.web.v2") == "team/web.v2"


def numbers(addresses, policy, seen):
    return {name: place.number for name, place in addresses.allocate_slots(policy, seen).items()}


def test_egress_address_allocator_skips_addresses_in_use_or_awaiting_release():
    addresses = InnerAddressAllocator([replace(ACTIVE, retired=(replace(RETIRED, number=1),))], {}, None)
    mail, chat = (replace(UNATTACHED, name=name) for name in ("team.mail", "team.chat"))
    assert addresses.allocate_slots(mail, view(node())) == {"node-1": TenantSlot(2, SID)}
    assert numbers(addresses, chat, view(node(), node())) == {"node-1": 3, "node-2": 4}


def test_egress_address_allocator_keeps_an_address_that_it_just_gave_to_a_policy():
    addresses = InnerAddressAllocator([], {}, None)
    placed = replace(UNATTACHED, places=addresses.allocate_slots(UNATTACHED, view(node())))
    assert addresses.allocate_slots(placed, view(node())) == placed.places == {"node-1": TenantSlot(0, SID)}


def test_compute_node_keeps_its_egress_address_without_a_report_or_with_a_new_srv6_sid():
    policy = replace(ACTIVE, places={"node-1": TenantSlot(2, SID), "node-2": TenantSlot(3, "2001:db8:c2::")})
    assert InnerAddressAllocator([policy], {}, None).allocate_slots(policy, view(None, node())) == {
        "node-1": TenantSlot(2, SID),
        "node-2": TenantSlot(3, SID),
    }


def test_egress_address_allocator_replaces_a_duplicate_or_out_of_range_address():
    assert numbers(
        InnerAddressAllocator([ACTIVE, replace(ACTIVE, name="team.mail")], {}, None), ACTIVE, view(node())
    ) == {"node-1": 1}
    outside = replace(ACTIVE, places={"node-1": TenantSlot(99, SID)})
    assert numbers(InnerAddressAllocator([outside], {}, None), outside, view(node())) == {"node-1": 0}


def test_compute_nodes_get_no_egress_address_once_the_address_block_is_exhausted():
    assert sorted(numbers(InnerAddressAllocator([], {}, None), UNATTACHED, view(*[node()] * 9)).values()) == list(
        range(6)
    )


@pytest.mark.parametrize(("before_ms", "after_ms"), [(5, NOW), (9000, 9001)])
def test_a_reassignment_is_dated_later_than_the_last_even_if_the_clock_went_back(before_ms, after_ms):
    policy = replace(ACTIVE, gateway="old", assigned_ms=before_ms)
    assert handle(policy, Trigger(PolicyEvent.REASSIGNED, "why", "net"), view(), NOW).assigned_ms == after_ms
    assert handle(policy, Trigger(PolicyEvent.ROUTE_OUTDATED, "why"), view(), NOW).assigned_ms == before_ms


@pytest.mark.parametrize(
    ("stored", "gateway", "at_ms", "expected"),
    [
        (ACTIVE, "other", 6, ("other", 6)),
        (ACTIVE, "other", 5, ("net", 5)),
        (ACTIVE, "", 6, ("net", 5)),
        (MANIFEST, "other", 0, ("other", 0)),
    ],
)
def test_the_later_of_the_stored_and_the_clusters_assignment_counts(stored, gateway, at_ms, expected):
    policy, manifest = replace(stored, assigned_ms=5), replace(MANIFEST, gateway=gateway, assigned_ms=at_ms)
    after = settled(policy, view(), manifest)
    assert (after.gateway, after.assigned_ms) == expected
    assert ("Reassigned" in events(policy, view(), manifest)) == (after.gateway == "other")


def test_a_routes_generation_does_not_make_it_unpublished():
    assert view(published=replace(ROUTE, generation="new")).is_published(ACTIVE, "node-1")


INHERITED = {tenant_id("team.web", "vpc", "lan"): "100.64.0.3/32"}


def restored(seen, **fields):
    """Return the view of a restored store with the gateways gw-a and gw-b."""
    snat = GatewayEgress(GATEWAY.locator, (), GATEWAY.inner)
    desired = {DesiredKey("node", name, "egress", "net"): snat for name in ("gw-a", "gw-b")}
    return replace(seen, desired=desired, recovery=EgressRecovery("new", **fields))


def allocated(seen):
    slots = InnerAddressAllocator([], seen.desired, seen.recovery).allocate_slots(UNATTACHED, seen)
    return [slot.number for slot in slots.values()]


@pytest.mark.parametrize(
    ("seen", "in_use"),
    [
        (view(node(generation="new")), True),
        (view(node()), False),
        (view(node(OUTDATED, generation="new")), False),
        (view(node(generation="old")), False),
        (view(EgressReport(generation="new")), False),
        (view(node(generation="new"), gateway=None), False),
    ],
)
def test_whether_a_node_vouches_for_the_backups_address(seen, in_use):
    assert restored(seen).is_in_use(ACTIVE, "node-1") == in_use


def test_an_address_is_inherited_only_in_a_restored_store_from_a_report_on_an_existing_gateway():
    seen = view(node(generation="new", inherited_routes=INHERITED), published=None)
    assert (allocated(restored(seen)), allocated(seen)) == ([2], [0])
    for lacking in (view(), replace(seen, gateways={})):
        assert lacking.inherited_index(ACTIVE, "node-1") is None


def test_the_lowest_address_waits_for_the_last_gateway_which_the_policy_names():
    held = InnerClaim(("100.64.0.2/31", "100.64.0.4/30"))
    seen = view(node(generation="new"))
    waiting = restored(seen, held=held, verified=("gw-a", "node-1"))
    assert (allocated(waiting), waiting.awaited_hosts()) == ([], {"gw-b"})
    _, text = current_state(replace(ACTIVE, places={}), waiting)
    assert "no inner address yet" in text and "held for gw-b" in text
    done = replace(waiting, recovery=replace(waiting.recovery, forgotten=("gw-b",)))
    assert (allocated(done), done.restore_hint()) == ([0], "")
    only_gateways = {DesiredKey("node", "node-1", "egress", "net"): None}
    assert allocated(replace(restored(seen, held=held, verified=("node-1",)), desired=only_gateways)) == [0]


def test_a_network_gateway_without_inner_prefixes_allocates_nothing():
    assert allocated(view(node(), gateway=replace(GATEWAY, inner=()))) == []
