"""Which gateways are impaired, and which conditions a pool gets, where a CNI plugin replaces kube-proxy."""

from dataclasses import replace

import pytest

from fsm.health.replacement import limit_conditions, limits_of_service
from fsm.records.cluster import ClusterReport, ReplacementReport
from tests.support.kubernetes.pool_services import SHARED, SHOP, WEB, Leader, service
from tests.unit.fsm.cluster_health import NODE, impaired, world


def node(plugin: str, attached: bool | None, *, kube_proxy: bool = False):
    return replace(NODE, cluster=ClusterReport(kube_proxy), replacement=ReplacementReport(plugin, attached))


ATTACHED, KUBE_PROXY = node("cilium", True), node("", False, kube_proxy=True)
CASES = {
    "only the other is attached": (node("cilium", False), ATTACHED, True),
    "its plugin has not started since the boot": (node("", False), ATTACHED, True),
    "neither is attached": (node("cilium", False), node("cilium", False), False),
    "it cannot tell": (node("cilium", None), ATTACHED, False),
    "the other cannot tell": (node("cilium", False), node("cilium", None), False),
    "its agent is too old": (replace(ATTACHED, replacement=None), ATTACHED, False),
    "it still uses kube-proxy": (KUBE_PROXY, node("calico", True), False),
    "its Cilium may be waiting for kube-proxy": (ATTACHED, KUBE_PROXY, True),
}


@pytest.mark.parametrize(("own", "other", "expected"), CASES.values(), ids=CASES)
def test_a_gateway_is_impaired_only_if_another_is_known_to_do_better(own, other, expected):
    assert list(impaired(world(node_reports={"gw-a": own, "gw-b": other}))) == ["gw-a"] * expected


SESSIONS, PER_EDGE = replace(WEB, session_addresses=("10.10.0.200",)), replace(WEB, per_edge=True)
LOCAL, PORTS = Leader(WEB).observe(SHOP), Leader(SHARED).observe(service("shop", "10.79.0.1", "80/TCP"))


@pytest.mark.parametrize(
    ("pool", "plugin", "edges", "expected", "of_service"),
    [
        (WEB, "cilium", 2, [], []),
        (WEB, "calico", 1, ["FragmentsDropped"], []),
        (replace(WEB, locator="fd00:1::/64"), "calico", 1, [], []),
        (SESSIONS, "", 1, [], []),
        (SESSIONS, "cilium", 1, ["FlowsUnprotected"], []),
        (LOCAL, "cilium", 1, [], []),
        (LOCAL, "calico", 1, ["UnsupportedByCni", "FragmentsDropped"], ["ClientAddressHidden"]),
        (PER_EDGE, "cilium", 1, [], []),
        (PER_EDGE, "cilium", 2, ["UnsupportedByCni"], []),
        (PER_EDGE, "calico", 2, ["FragmentsDropped"], []),
        (PORTS, "cilium", 1, [], []),
        (PORTS, "cilium", 2, ["UnsupportedByCni"], ["RepliesUseOneEdge"]),
    ],
)
def test_what_a_plugin_prevents_is_a_condition(pool, plugin, edges, expected, of_service):
    assert [each.type for each in limit_conditions(pool, plugin, edges, may_split=False)] == expected
    assert [reason for reason, _ in limits_of_service("ns/shop", pool, plugin, edges)] == of_service
    assert limits_of_service("ns/other", pool, plugin, edges) == []


def test_cilium_is_reported_for_independent_edges_too():
    assert limit_conditions(WEB, "cilium", 2, may_split=False) == []
    [condition] = limit_conditions(WEB, "cilium", 2, may_split=True)
    assert "failover.decidedBy: edges" in condition.message
