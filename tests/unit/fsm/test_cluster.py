"""Which gateway of a Kubernetes cluster is impaired, given what each knows about kube-proxy and pods."""

from dataclasses import replace

import pytest

from fsm.health.cluster import NO_KUBE_PROXY
from fsm.health.features import Requirements, filter_snapshot
from fsm.health.gateway import HealthSnapshot, Liveness, assess_gateway
from fsm.records.cluster import ClusterReport
from fsm.types import Heartbeat
from tests.unit.fsm.cluster_health import FRESH_LIVENESS, GROUP, NODE, W2, W6, A, B, W, impaired, world


def reports(*reached: str, missed: tuple[str, ...] = (), expected: bool = True) -> ClusterReport:
    return ClusterReport(True, reached, missed, missed if expected else ())


def site(a: ClusterReport | None, b: ClusterReport | None, **changes: object) -> HealthSnapshot:
    return world(node_reports={"gw-a": replace(NODE, cluster=a), "gw-b": replace(NODE, cluster=b)}, **changes)


CASES = {
    "the owner's overlay is broken": ((W,), reports(missed=(W,)), reports(W), "worker"),
    "also with a pod that never answered it": ((W,), reports(missed=(W,), expected=False), reports(W), "worker"),
    "the only pod is on the other gateway": ((B,), reports(missed=(B,)), reports(B), "gw-b"),
    "pods are everywhere": ((A, B, W), reports(A, missed=(B, W)), reports(B, W, missed=(A,)), "gw-b, worker"),
    "only it misses a third node": ((A, W), reports(A, missed=(W,)), reports(W, missed=(A,)), "worker"),
    "each misses the other's pod": ((A, B), reports(A, missed=(B,)), reports(B, missed=(A,)), ""),
    "one of them says so first": ((A, B), reports(A, missed=(B,)), reports(B), ""),
    "a policy lets only the pod's node ping it": ((B,), reports(missed=(B,), expected=False), reports(B), ""),
    "the pod is dead": ((W,), reports(missed=(W,)), reports(missed=(W,)), ""),
    "the pod is dying": ((W,), reports(missed=(W,)), reports(), ""),
    "another pod on that node answers": ((W, W2), reports(W2, missed=(W,)), reports(W, W2), ""),
    "the pod has left the sample": ((), reports(missed=(W,)), reports(W), ""),
    "the other has no kube-proxy": ((W,), reports(missed=(W,)), ClusterReport(False, (W,)), ""),
    "the other agent is too old": ((W,), reports(missed=(W,)), None, ""),
}


@pytest.mark.parametrize("case", CASES)
def test_a_gateway_is_impaired_only_if_another_reaches_more_pods(case: str) -> None:
    pods, a, b, nodes = CASES[case]
    found = impaired(site(a, b), *pods)
    assert found.pop("gw-a", ()) == ((f"it cannot reach the pods on {nodes}",) if nodes else ())
    assert found == ({"gw-b": (NO_KUBE_PROXY,)} if b and not b.kube_proxy else {})


def test_gateway_with_a_stale_heartbeat_is_no_evidence_that_a_pod_is_reachable() -> None:
    nodes = {"gw-a": FRESH_LIVENESS, "gw-b": Liveness(Heartbeat.STALE)}
    assert impaired(site(reports(missed=(B,)), reports(B), nodes=nodes), B) == {}


def test_a_broken_ipv6_overlay_does_not_concern_an_ipv4_pool() -> None:
    broken = site(reports(W, missed=(W6,)), reports(W, W6))
    found = {
        family: list(impaired(filter_snapshot(broken, Requirements(family)), W, W6)) for family in ("ipv4", "ipv6", "")
    }
    assert found == {"ipv4": [], "ipv6": ["gw-a"], "": ["gw-a"]}


@pytest.mark.parametrize("own", [True, False, None])
@pytest.mark.parametrize("other", [True, False, None])
def test_kube_proxy_is_required_only_if_another_gateway_has_it(own: bool | None, other: bool | None) -> None:
    found = impaired(site(ClusterReport(own), ClusterReport(other)))
    assert found.get("gw-a") == ((NO_KUBE_PROXY,) if (own, other) == (False, True) else None)


def test_cluster_checks_do_not_affect_readiness_outside_kubernetes() -> None:
    assert assess_gateway("gw-a", GROUP, site(ClusterReport(False), ClusterReport(True))).ready


def test_unsynced_kube_proxy_family_impairs_only_its_pools_and_only_if_a_peer_is_synced() -> None:
    half = ClusterReport(True, unsynced=("ipv6",))
    found = site(half, ClusterReport(True))
    assert impaired(found) == impaired(filter_snapshot(found, Requirements("ipv6"))) == {"gw-a": (NO_KUBE_PROXY,)}
    assert impaired(filter_snapshot(found, Requirements("ipv4"))) == impaired(site(half, half)) == {}
