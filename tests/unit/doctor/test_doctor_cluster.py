"""What the doctor finds in a cluster, on objects as the API server gives them."""

from typing import Any

import pytest

from orchestrator.doctor import cluster
from orchestrator.doctor.finding import Severity
from orchestrator.kube.api.resources import Metadata, Object

READY = {"conditions": [{"type": "Ready", "status": "True", "message": "gw-a carries it"}]}
POOL = {"addresses": ["192.0.2.0/26"]}
NOT_OURS = {"matchExpressions": [{"key": "app.kubernetes.io/managed-by", "operator": "NotIn", "values": ["bgplb"]}]}


def objects_with(name: str, spec: Any, status: Any = READY, generation: int = 0) -> dict[str, Object]:
    return {name: Object(Metadata(name=name, generation=generation), spec, status)}


def test_doctor_reports_cluster_objects_that_are_not_ready() -> None:
    lame = objects_with(
        "web", POOL, {"conditions": [{"type": "Ready", "status": "False", "message": "nobody carries it"}]}
    )
    late = objects_with("web", POOL, READY | {"observedGeneration": 1}, generation=2)
    group, result = objects_with("edge-gateway", {}), {}
    for name, pools in {"lame": lame, "late": late, "none": {}, "well": objects_with("web", POOL)}.items():
        result[name] = list(cluster.check_ready(group, pools, objects_with("web", {})))[1]
    assert {name: found.word for name, found in result.items()} == {
        "lame": Severity.FAIL,
        "late": Severity.FAIL,
        "none": Severity.WARN,
        "well": Severity.OK,
    }
    assert result["lame"].text == "web is not ready: nobody carries it"
    assert result["lame"].cure == "kubectl describe eippool web"
    assert "seen its last change" in result["late"].text


def test_doctor_checks_the_active_gateways_tunnel_peer() -> None:
    routes = objects_with("web", {}, {"activePeer": "gw-a"})
    good = {"name": "edge-1", "handshake": "Fresh", "bgp": "ESTABLISHED"}
    for edges, word in (([good], Severity.OK), ([good, good | {"bgp": "DOWN"}], Severity.FAIL), ([], Severity.FAIL)):
        (found,) = cluster.check_peers(routes, objects_with("gw-a", {}, {"edges": edges}))
        assert found.word is word
    (found,) = cluster.check_peers(routes, {})
    assert found.word is Severity.FAIL


@pytest.mark.parametrize(
    ("spec", "pool_addresses", "word"),
    [
        ({}, {"web": ["192.0.2.0/26"]}, Severity.OK),
        ({}, {"web": ["192.0.2.0-192.0.2.31", "192.0.2.32/27"]}, Severity.OK),
        ({}, {"web": ["192.0.2.0/27"]}, Severity.FAIL),
        ({}, {"web": ["192.0.2.0/25"]}, Severity.FAIL),
        ({}, {}, Severity.FAIL),
        ({}, {"web": ["nonsense"]}, Severity.FAIL),
        ({"excluded": ["192.0.2.0"]}, {"web": ["192.0.2.1-192.0.2.63"]}, Severity.OK),
        ({"excluded": ["192.0.2.0"]}, {"web": ["192.0.2.0/26"]}, Severity.OK),
        ({}, {"web": ["192.0.2.0-192.0.2.62"], "web.reserved": ["192.0.2.63/32"]}, Severity.OK),
    ],
)
def test_doctor_compares_pool_addresses_with_metallb(
    spec: Any, pool_addresses: dict[str, list[str]], word: Severity
) -> None:
    theirs = {name: Object(spec={"addresses": addresses}) for name, addresses in pool_addresses.items()}
    assert cluster.check_addresses(objects_with("web", POOL | spec), theirs).word is word


@pytest.mark.parametrize("condition", [{"type": "Claimed"}, {"type": "Allocatable", "reason": "EgressPool"}])
def test_doctor_allows_withheld_addresses_but_no_extra_ones(condition) -> None:
    pools = objects_with("web", POOL, {"conditions": [condition]})
    assert cluster.check_addresses(pools, {}).word is Severity.OK
    assert cluster.check_addresses(pools, {"web": Object(spec={"addresses": ["192.0.2.0/25"]})}).word is Severity.FAIL


def test_doctor_allows_extra_metallb_addresses_while_a_pool_shrinks() -> None:
    pools = objects_with("web", POOL, {"conditions": [{"type": "Shrinking", "status": "True"}]})
    theirs = {"web": Object(spec={"addresses": ["192.0.2.0/25"]})}
    assert cluster.check_addresses(pools, theirs).word is Severity.OK


@pytest.mark.parametrize(
    ("spec", "taken"),
    [
        ({}, True),
        ({"ipAddressPools": ["other"]}, False),
        ({"ipAddressPools": ["other", "web"]}, True),
        ({"ipAddressPools": ["web.reserved"]}, True),
        ({"ipAddressPoolSelectors": [NOT_OURS]}, False),
        ({"ipAddressPoolSelectors": [NOT_OURS, {}]}, True),
        ({"ipAddressPoolSelectors": [{"matchLabels": {"app.kubernetes.io/managed-by": "bgplb"}}]}, True),
        ({"ipAddressPoolSelectors": [{"matchLabels": {"site": "north"}}]}, False),
        ({"ipAddressPools": ["other"], "ipAddressPoolSelectors": [{"matchExpressions": []}]}, True),
        ({"ipAddressPoolSelectors": [{"matchExpressions": [{"key": "site", "operator": "DoesNotExist"}]}]}, True),
        ({"ipAddressPoolSelectors": [{"matchExpressions": [{"key": "site", "operator": "Exists"}]}]}, False),
    ],
)
def test_doctor_fails_metallb_advertisements_that_select_our_pools(spec: Any, taken: bool) -> None:
    found = cluster.check_advertisements("L2Advertisement", objects_with("all", spec), objects_with("web", POOL), {})
    assert found.word is (Severity.FAIL if taken else Severity.OK)
    assert taken == ("kubectl edit l2advertisement all" in found.cure)
