"""Which Node states drain or impair a gateway, and when."""

from dataclasses import replace

import msgspec
import pytest

from fsm.records import EdgeGatewaySpec
from fsm.records.cluster import MAX_HOST_BACKENDS, Backend, PodTarget
from orchestrator.kube.inputs.endpoints import Endpoint
from orchestrator.kube.inputs.nodes import (
    EXCLUDE_LABEL,
    NOT_READY_S,
    SAMPLE_INTERVAL_S,
    ClusterNode,
    NodeLifecycle,
    address_problems,
    sample_pods,
)
from orchestrator.manifests.loader import Intent
from tests.support.leader.model import WEB

GROUP = EdgeGatewaySpec("group", (), ("gw-a", "gw-b"), 64513)
READY, NOT_READY = (
    msgspec.convert({"status": {"conditions": [{"type": "Ready", "status": value}]}}, ClusterNode)
    for value in ("True", "False")
)
CORDONED = msgspec.convert({"spec": {"unschedulable": True}}, ClusterNode)
EXCLUDED = msgspec.convert({"metadata": {"labels": {EXCLUDE_LABEL: ""}}}, ClusterNode)


def marked(lifecycle: NodeLifecycle, stored: EdgeGatewaySpec = GROUP) -> EdgeGatewaySpec:
    return lifecycle.apply(Intent(edge_gateways=(GROUP,)), {"group": stored}).edge_gateways[0]


def test_gateway_node_is_marked_not_ready_only_while_another_is_ready_and_the_api_server_is_up() -> None:
    nodes = {"gw-a": NOT_READY, "gw-b": NOT_READY}
    lifecycle = NodeLifecycle(nodes.get)

    def at(now_s: float, connected: bool = True) -> tuple[str, ...]:
        lifecycle.tick([GROUP], now_s, connected)
        return marked(lifecycle).nodes_not_ready

    assert at(0) == at(100) == ()
    nodes["gw-b"] = READY
    assert at(101) == at(200, connected=False) == at(300) == at(299 + NOT_READY_S) == ()
    assert at(300 + NOT_READY_S) == ("gw-a",)
    nodes["gw-a"] = READY
    assert marked(lifecycle).nodes_not_ready == ()


def test_node_drain_state_survives_a_new_leader_and_node_deletion() -> None:
    stored = replace(GROUP, cordoned={"gw-a": "its Node is cordoned"}, nodes_not_ready=("gw-b",), pods=())
    assert marked(NodeLifecycle({"gw-b": NOT_READY}.get), stored) == stored
    assert marked(NodeLifecycle(lambda _: READY), stored) == replace(GROUP, pods=())


def test_node_exclude_label_is_ignored_if_every_gateway_node_has_it() -> None:
    assert marked(NodeLifecycle(lambda _: EXCLUDED)).cordoned == {}
    assert list(marked(NodeLifecycle({"gw-a": EXCLUDED, "gw-b": READY}.get)).cordoned) == ["gw-a"]


def test_a_rejected_edit_of_the_edge_gateway_does_not_block_a_cordon() -> None:
    rejected = Intent(refused={("EdgeGateway", "group"): ()})
    (group,) = NodeLifecycle({"gw-a": CORDONED}.get).apply(rejected, {"group": GROUP}).edge_gateways
    assert (group.as_declared(), list(group.cordoned)) == (GROUP, ["gw-a"])


def test_pod_sample_is_small_stable_and_prefers_other_nodes() -> None:
    nodes = ("gw-a", "w-1", "w-2", "w-3", "w-4", "w-5")
    ready = [Endpoint(f"10.244.{n}.{i}", node, port=80) for n, node in enumerate(nodes) for i in (5, 6, 7)]
    first = sample_pods([*ready, Endpoint("fd10:244::5", "gw-a")], (), GROUP.gateways)
    assert [pod.node for pod in first] == ["w-1", "w-1", "w-2", "w-2", "w-3", "w-3", "w-4", "w-4", "gw-a"]
    newcomers = [Endpoint("10.244.1.2", "w-1", port=80), Endpoint("10.244.9.2", "w-0", port=80)]
    assert sample_pods([*newcomers, *ready], first, GROUP.gateways) == first[:-1]
    without_one = sample_pods([each for each in ready if each.address != "10.244.1.5"], first, GROUP.gateways)
    assert set(without_one) - set(first) == {PodTarget("10.244.1.7", "w-1", 80)}


def test_pod_probe_sample_skips_invalid_addresses_and_prefers_endpoints_with_a_tcp_port() -> None:
    invalid = [Endpoint(address, "w-1") for address in ("127.0.0.1", "fe80::1", "224.0.0.1", "shop.example.org")]
    both = [Endpoint("10.244.1.5", "w-1"), Endpoint("10.244.1.5", "w-1", port=80), Endpoint("10.0.0.9")]
    assert sample_pods([*invalid, *both], (), ()) == (PodTarget("10.244.1.5", "w-1", 80),)


def test_pod_probe_sample_updates_are_rate_limited_and_skipped_while_endpoints_are_unknown() -> None:
    stored = replace(GROUP, pods=(PodTarget("10.244.1.200", "w-1"),))
    ready: list[Endpoint] | None = None
    lifecycle = NodeLifecycle(lambda _: READY, lambda: ready)
    assert not lifecycle.tick([stored], 0.0, True) and marked(lifecycle, stored) == stored
    changes = 0
    for step in range(100):
        ready = [Endpoint(f"10.244.1.{step}", "w-1")]
        marked(lifecycle, stored)
        changes += lifecycle.tick([stored], step * SAMPLE_INTERVAL_S / 32, True)
    assert changes == 4
    assert lifecycle.tick([stored], 100.0, True)
    assert marked(lifecycle, stored).pods == (PodTarget("10.244.1.99", "w-1"),)


@pytest.mark.parametrize("excess", [0, 1])
def test_a_gateway_with_more_host_network_ports_than_it_admits_is_named(excess: int) -> None:
    node = msgspec.convert({"status": {"addresses": [{"address": "10.10.0.11"}]}}, ClusterNode)
    backends = [Backend("10.10.0.11", "tcp", 1 + n) for n in range(MAX_HOST_BACKENDS + excess)]
    lifecycle = NodeLifecycle({"gw-a": node}.get, list, backends=lambda _: backends)
    lifecycle.tick([GROUP], 0.0, True)
    assert lifecycle.crowded == ("gw-a",) * excess


def test_gateways_that_are_not_kubernetes_nodes_get_no_pods_to_probe() -> None:
    assert marked(NodeLifecycle(lambda _: None)).pods is None


def annotated(key: str, value: str) -> dict[str, object]:
    return {"metadata": {"annotations": {key: value}}}


@pytest.mark.parametrize(
    ("node", "setting"),
    [
        (annotated("projectcalico.org/IPv4Address", "10.77.1.1/31"), "kubernetes-internal-ip"),
        (annotated("projectcalico.org/IPv4Address", "10.77.1.254/32"), "kubernetes-internal-ip"),
        (annotated("projectcalico.org/IPv6Address", "fd77:0:0:1::1/127"), "kubernetes-internal-ip"),
        (annotated("projectcalico.org/IPv6Address", "fd62:6770:6c62::1/126"), "kubernetes-internal-ip"),
        (annotated("flannel.alpha.coreos.com/public-ipv6", "fd10::200"), "--iface"),
        ({"status": {"addresses": [{"address": "gw-b"}, {"address": "fd10::200"}]}}, "--node-ip"),
        ({"status": {"addresses": [{"address": "10.77.1.1"}], "nodeInfo": {"osImage": "Talos (v1)"}}}, "validSubnets"),
        (annotated("projectcalico.org/IPv4Address", "10.77.200.12/24"), None),
        (annotated("projectcalico.org/IPv4Address", "no address"), None),
    ],
)
def test_a_node_with_one_of_our_addresses_is_reported_with_the_setting(node: object, setting: str | None) -> None:
    group = replace(GROUP, slots={"gw-a": 0, "gw-b": 1}, edge_numbers={"edge-1": 0}, on_store_loss="withdraw")
    pool = replace(WEB, session_addresses=("fd10::200",))
    found = address_problems([group], [pool], {"gw-b": msgspec.convert(node, ClusterNode)}.get)
    assert ["Node gw-b" in text and str(setting) in text for text in found] == ([True] if setting else [])
