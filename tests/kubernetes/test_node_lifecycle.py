"""Which Node states drain or impair a gateway, and when."""

from dataclasses import replace

import msgspec

from fsm.records import EdgeGatewaySpec
from orchestrator.intent.loader import Intent
from orchestrator.kube.node_lifecycle import EXCLUDE_LABEL, NOT_READY_S, ClusterNode, NodeLifecycle

GROUP = EdgeGatewaySpec("group", (), ("gw-a", "gw-b"), 64513)
READY, NOT_READY = (
    msgspec.convert({"status": {"conditions": [{"type": "Ready", "status": value}]}}, ClusterNode)
    for value in ("True", "False")
)
CORDONED = msgspec.convert({"spec": {"unschedulable": True}}, ClusterNode)
EXCLUDED = msgspec.convert({"metadata": {"labels": {EXCLUDE_LABEL: ""}}}, ClusterNode)


def marked(lifecycle: NodeLifecycle, stored: EdgeGatewaySpec = GROUP) -> EdgeGatewaySpec:
    return lifecycle.apply(Intent(edge_gateways=(GROUP,)), {"group": stored}).edge_gateways[0]


def test_not_ready_counts_only_while_another_node_is_ready_and_the_api_server_answers() -> None:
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
    assert marked(lifecycle) == GROUP


def test_the_state_survives_a_new_leader_and_the_deletion_of_the_node() -> None:
    stored = replace(GROUP, cordoned={"gw-a": "its Node is cordoned"}, nodes_not_ready=("gw-b",))
    assert marked(NodeLifecycle({"gw-b": NOT_READY}.get), stored) == stored
    assert marked(NodeLifecycle(lambda _: READY), stored) == GROUP


def test_the_exclude_label_is_ignored_if_every_gateway_has_it() -> None:
    assert marked(NodeLifecycle(lambda _: EXCLUDED)) == GROUP
    assert list(marked(NodeLifecycle({"gw-a": EXCLUDED, "gw-b": READY}.get)).cordoned) == ["gw-a"]


def test_a_rejected_edit_of_the_edge_gateway_does_not_block_a_cordon() -> None:
    rejected = Intent(refused={("EdgeGateway", "group"): ()})
    (group,) = NodeLifecycle({"gw-a": CORDONED}.get).apply(rejected, {"group": GROUP}).edge_gateways
    assert (group.stated(), list(group.cordoned)) == (GROUP, ["gw-a"])
