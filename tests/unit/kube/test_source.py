"""API objects become intent individually, and are deleted only on explicit request."""

from orchestrator.kube.api.resources import Metadata, Node, Object
from orchestrator.kube.inputs.source import AcceptedNames, build_intent, select_nodes
from tests.support.kubernetes.custom_resources import GROUP, LEASE_MS, group, make_object, pool


def node(name: str, **labels: str) -> Node:
    return Node(Metadata(name=name, labels=labels))


def test_valid_api_objects_are_accepted_beside_invalid_ones() -> None:
    pools = [pool("web", "192.0.2.0/26"), pool("bad", "198.51.100.0/26"), pool("late", "192.0.2.0/27", age=5)]
    found = build_intent(pools, [group()], (), AcceptedNames(), LEASE_MS)
    assert [each.name for each in found.pools] == ["web"]
    assert found.refused.keys() == {("EIPPool", "bad"), ("EIPPool", "late")}
    late = str(found.refused["EIPPool", "late"][0])
    assert late.endswith("a prefix that does not overlap 192.0.2.0/26 of EIPPool/web")


def test_accepted_pool_wins_against_one_created_in_the_same_second() -> None:
    pools = [pool("a", "192.0.2.0/26"), pool("web", "192.0.2.0/27")]
    found = build_intent(pools, [group()], (), AcceptedNames({("EIPPool", "web")}), LEASE_MS)
    assert [each.name for each in found.pools] == ["web"]
    assert found.refused.keys() == {("EIPPool", "a")}


def test_pool_with_an_invalid_label_in_its_namespace_selector_is_rejected() -> None:
    """MetalLB would otherwise reject changes to all pools."""
    bad = pool("web", "192.0.2.0/26")
    for labels in ({"a b": "c"}, {"a": "b c"}, {"/a": "b"}):
        spec = bad.spec | {"serviceAllocation": {"namespaceSelectors": [{"matchLabels": labels}]}}
        found = build_intent([Object(bad.metadata, spec)], [group()], (), AcceptedNames(), LEASE_MS)
        assert "a label's " in str(found.refused["EIPPool", "web"][0]), labels


def test_new_pool_is_accepted_only_once_it_has_the_finalizer() -> None:
    bare = pool("web", "192.0.2.0/26", finalizers=())
    assert not build_intent([bare], [group()], (), AcceptedNames(), LEASE_MS).pools
    known = AcceptedNames({("EIPPool", "web")})
    assert build_intent([bare], [group()], (), known, LEASE_MS).pools


def test_only_a_deletion_timestamp_deletes_a_pool_never_absence() -> None:
    going = pool("web", "192.0.2.0/26", deletion_timestamp="2030-03-17T10:01:00Z")
    found = build_intent([going], [group()], (), AcceptedNames(), LEASE_MS)
    assert not found.pools
    assert found.deleting == frozenset({("EIPPool", "web")})
    assert build_intent([], [], (), AcceptedNames({("EIPPool", "web")}), LEASE_MS).deleting == frozenset()


def test_node_selector_picks_the_gateways() -> None:
    chosen = make_object("group", GROUP | {"nodeSelector": {"role": "gateway"}})
    nodes = [node("gw-b", role="gateway"), node("gw-a", role="gateway"), node("worker-1")]
    found = build_intent([], [chosen], nodes, AcceptedNames(), LEASE_MS)
    assert found.edge_gateways[0].gateways == ("gw-a", "gw-b")


def test_node_selector_matching_no_node_is_reported_and_changes_nothing() -> None:
    chosen = make_object("group", GROUP | {"nodeSelector": {"role": "gateway"}})
    found = build_intent([pool("web", "192.0.2.0/26")], [chosen], [node("worker-1")], AcceptedNames(), LEASE_MS)
    assert found.refused.keys() == {("EdgeGateway", "group")}
    assert "spec.nodeSelector" in str(found.refused["EdgeGateway", "group"][0])
    assert [each.name for each in found.pools] == ["web"]


def test_live_gateway_without_a_node_object_stays_in_its_group() -> None:
    """An API server that was put back to an older state must not move a pool; one that lost its label says so."""
    labels = {"gw-a": {"role": "gateway"}, "gw-c": {"role": "worker"}}
    assert select_nodes({"role": "gateway"}, labels, ("gw-b", "gw-c")) == ["gw-a", "gw-b"]
