"""What the doctor finds in a cluster, on objects as the API server gives them."""

from typing import Any

import pytest

from orchestrator.doctor import cluster
from orchestrator.doctor.finding import Word
from orchestrator.kube.resources import Metadata, Object

READY = {"conditions": [{"type": "Ready", "status": "True", "message": "gw-a carries it"}]}
POOL = {"addresses": ["192.0.2.0/26"]}
NOT_OURS = {"matchExpressions": [{"key": "app.kubernetes.io/managed-by", "operator": "NotIn", "values": ["bgplb"]}]}


def made(name: str, spec: Any, status: Any = READY, generation: int = 0) -> dict[str, Object]:
    return {name: Object(Metadata(name=name, generation=generation), spec, status)}


def test_what_is_ready_and_what_is_not() -> None:
    lame = made("web", POOL, {"conditions": [{"type": "Ready", "status": "False", "message": "nobody carries it"}]})
    late = made("web", POOL, READY | {"observedGeneration": 1}, generation=2)
    group, told = made("edge-gateway", {}), {}
    for name, pools in {"lame": lame, "late": late, "none": {}, "well": made("web", POOL)}.items():
        told[name] = list(cluster.check_ready(group, pools, made("web", {})))[1]
    assert {name: found.word for name, found in told.items()} == {
        "lame": Word.FAIL,
        "late": Word.FAIL,
        "none": Word.WARN,
        "well": Word.OK,
    }
    assert told["lame"].text == "web is not ready: nobody carries it"
    assert told["lame"].cure == "kubectl describe eippool web"
    assert "seen its last change" in told["late"].text


def test_the_tunnel_of_the_active_gateway() -> None:
    routes = made("web", {}, {"activePeer": "gw-a"})
    good = {"name": "edge-1", "handshake": "Fresh", "bgp": "ESTABLISHED"}
    for edges, word in (([good], Word.OK), ([good, good | {"bgp": "DOWN"}], Word.FAIL), ([], Word.FAIL)):
        (found,) = cluster.check_peers(routes, made("gw-a", {}, {"edges": edges}))
        assert found.word is word
    (found,) = cluster.check_peers(routes, {})
    assert found.word is Word.FAIL


@pytest.mark.parametrize(
    ("spec", "told", "word"),
    [
        ({}, {"web": ["192.0.2.0/26"]}, Word.OK),
        ({}, {"web": ["192.0.2.0-192.0.2.31", "192.0.2.32/27"]}, Word.OK),
        ({}, {"web": ["192.0.2.0/27"]}, Word.FAIL),
        ({}, {"web": ["192.0.2.0/25"]}, Word.FAIL),
        ({}, {}, Word.FAIL),
        ({}, {"web": ["nonsense"]}, Word.FAIL),
        ({"excluded": ["192.0.2.0"]}, {"web": ["192.0.2.1-192.0.2.63"]}, Word.OK),
        ({"excluded": ["192.0.2.0"]}, {"web": ["192.0.2.0/26"]}, Word.OK),
        ({}, {"web": ["192.0.2.0-192.0.2.62"], "web.reserved": ["192.0.2.63/32"]}, Word.OK),
    ],
)
def test_metallb_has_the_same_addresses(spec: Any, told: dict[str, list[str]], word: Word) -> None:
    theirs = {name: Object(spec={"addresses": addresses}) for name, addresses in told.items()}
    assert cluster.check_addresses(made("web", POOL | spec), theirs).word is word


def test_a_pool_that_shrinks_has_more_for_a_while() -> None:
    pools = made("web", POOL, {"conditions": [{"type": "Shrinking", "status": "True"}]})
    theirs = {"web": Object(spec={"addresses": ["192.0.2.0/25"]})}
    assert cluster.check_addresses(pools, theirs).word is Word.OK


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
def test_announcements_that_take_our_pools(spec: Any, taken: bool) -> None:
    found = cluster.check_advertisements("L2Advertisement", made("all", spec), made("web", POOL))
    assert found.word is (Word.FAIL if taken else Word.OK)
    assert taken == ("kubectl edit l2advertisement all" in found.cure)
