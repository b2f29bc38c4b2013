"""From a Service's EndpointSlice to the gateways' probes, and from their results to a move, on a real API server."""

import asyncio
import json
from collections.abc import Iterator

import pytest

from fsm.records import NodeReport, TunnelConfig
from fsm.records.cluster import Backend, ClusterReport, PodTarget, Replacement, ReplacementReport
from orchestrator.kube.api.resources import PEERS
from orchestrator.kube.inputs import nodes as inputs_nodes
from orchestrator.kube.inputs import service_probes
from tests.contract.kubernetes.existing_cluster import nodes, operator, owned_by
from tests.support.kubernetes.cluster import ControlPlane
from tests.support.kubernetes.kubectl import OURS, Operator, query_orchestrator
from tests.support.leader.model import KEYS, other
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

__all__ = ["nodes", "operator"]

POD = "10.244.3.5"


@pytest.fixture
def cluster(nodes: ControlPlane) -> Iterator[ControlPlane]:
    """Two Nodes, and one ready and one unready pod of the Service `shop` on a third."""
    labels = {"kubernetes.io/service-name": "shop"}
    endpoints = [
        {"addresses": [address], "nodeName": "worker", "conditions": {"ready": ready}}
        for address, ready in ((POD, True), ("10.244.3.6", False))
    ]
    nodes.apply(
        {
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": {"name": "probed", "namespace": OURS.namespace, "labels": labels},
            "addressType": "IPv4",
            "ports": [{"name": "dns", "protocol": "UDP", "port": 53}, {"name": "web", "port": 8080}],
            "endpoints": endpoints,
        }
    )
    yield nodes
    nodes.kubectl("delete", "endpointslice/probed", "service/shop", "-n", OURS.namespace, "--ignore-not-found")


async def test_pool_leaves_a_gateway_that_cannot_reach_pods_and_returns_only_as_a_last_resort(
    cluster: ControlPlane,
    operator: Operator,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    orchestrators, world = operator.orchestrators, operator.orchestrators.world

    def probed() -> object:
        return world.read(KEYS.desired("node", "gw-a", "group", "group"), TunnelConfig).pods

    monkeypatch.setattr(inputs_nodes, "SAMPLE_INTERVAL_S", 0.0)
    await operator.serving()
    await operator.serve("192.0.2.10")
    await eventually(lambda: probed() == (PodTarget(POD, "worker", 8080),), "the gateways know the pod")
    first = orchestrators.state()[1] or ""
    second = other(first)
    for name, found in ((first, ClusterReport(True, missed=(POD,))), (second, ClusterReport(True, reached=(POD,)))):
        world.lan[name] = NodeReport(f"i-{name}", True, cluster=found)
    await owned_by(operator, second)
    await operator.until(PEERS, first, lambda found: "cannot reach the pods on worker" in str(found), "the cause")
    assert "FailureDetected" not in json.dumps(await query_orchestrator(operator, {"cmd": "dump", "history": 100}))
    world.power_cut(second)
    await eventually(lambda: orchestrators.state() == ("ActiveHealthy", first), "it has failed over")
    local = json.dumps({"spec": {"externalTrafficPolicy": "Local"}})
    await asyncio.to_thread(cluster.kubectl, "patch", "service", "shop", "-n", OURS.namespace, "-p", local)
    await eventually(lambda: probed() == (), "a Local Service's pods are not probed")


async def test_a_gateway_learns_the_ports_of_its_host_network_pod_before_that_is_ready(cluster, operator):
    orchestrators, own = operator.orchestrators, "10.244.3.6"

    def backends(gateway):
        return orchestrators.world.read(KEYS.desired("node", gateway, "group", "group"), TunnelConfig).host_backends

    status = json.dumps({"status": {"addresses": [{"type": "InternalIP", "address": own}]}})
    await asyncio.to_thread(cluster.kubectl, "patch", "node/gw-a", "--subresource=status", "-p", status)
    await operator.serving()
    await operator.serve("192.0.2.10")
    await eventually(lambda: backends("gw-a") == (Backend(own, "tcp", 8080), Backend(own, "udp", 53)), "ports")
    assert backends("gw-b") == ()
    await asyncio.to_thread(cluster.kubectl, "delete", "endpointslice/probed", "-n", OURS.namespace)
    await eventually(lambda: backends("gw-a") == (), "they are closed again")


async def test_gateways_learn_a_ciliumnodes_address_and_which_silent_pod_no_policy_explains(
    cluster,
    operator,
    monkeypatch,
):
    orchestrators, sibling = operator.orchestrators, PodTarget("10.244.2.5", "gw-b", 8080)
    own = PodTarget("10.244.2.77", "gw-b", is_node=True)

    def probed():
        return set(orchestrators.world.read(KEYS.desired("node", "gw-a", "group", "group"), TunnelConfig).pods or ())

    def install_cilium():
        schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
        spec = {"group": "cilium.io", "scope": "Cluster", "names": {"kind": "CiliumNode", "plural": "ciliumnodes"}}
        spec["versions"] = [{"name": "v2", "served": True, "storage": True, "schema": schema}]
        kind = {"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition"}
        cluster.apply(kind | {"metadata": {"name": "ciliumnodes.cilium.io"}, "spec": spec})
        cluster.kubectl("wait", "--for=condition=Established", "crd/ciliumnodes.cilium.io")
        spec = {"addresses": [{"type": "CiliumInternalIP", "ip": own.address}]}
        cluster.apply({"apiVersion": "cilium.io/v2", "kind": "CiliumNode", "metadata": {"name": "gw-b"}, "spec": spec})
        added = [{"op": "add", "path": "/endpoints/-", "value": {"addresses": [sibling.address], "nodeName": "gw-b"}}]
        cluster.kubectl("patch", "endpointslice/probed", "-n", OURS.namespace, "--type=json", "-p", json.dumps(added))

    monkeypatch.setattr(inputs_nodes, "SAMPLE_INTERVAL_S", 0.0)
    monkeypatch.setattr(service_probes, "UNEVEN_AFTER_S", 0.0)
    try:
        await asyncio.to_thread(install_cilium)
        await operator.serving()
        await operator.serve("192.0.2.10")
        for missed in ((POD,), ()):
            found = ClusterReport(True, (sibling.address,), missed)
            orchestrators.world.lan["gw-a"] = NodeReport("i-gw-a", True, cluster=found)
            wanted = {PodTarget(POD, "worker", 8080, uneven=bool(missed)), sibling, own}
            await eventually(lambda wanted=wanted: probed() == wanted, f"the targets are {wanted}")
    finally:
        await asyncio.to_thread(cluster.kubectl, "delete", "crd/ciliumnodes.cilium.io", "--ignore-not-found")


async def test_a_pod_is_excused_where_a_policy_can_tell_the_probe_from_clients(cluster, operator, monkeypatch):
    world = operator.orchestrators.world

    async def expect(pod):
        key = KEYS.desired("node", "gw-a", "group", "group")
        await eventually(lambda: world.read(key, TunnelConfig).pods == (pod,), f"the target is {pod}")

    monkeypatch.setattr(inputs_nodes, "SAMPLE_INTERVAL_S", 0.0)
    await operator.serving()
    await operator.serve("192.0.2.10")
    # The results alternate, so that each step has to change the target.
    for plugin, kube_proxy, excused in (
        (Replacement.CILIUM, False, True),
        (Replacement.CALICO, False, False),
        ("", False, True),
        ("", True, False),
    ):
        sections = {"cluster": ClusterReport(kube_proxy, (POD,)), "replacement": ReplacementReport(plugin, None)}
        world.lan |= {name: NodeReport(f"i-{name}", True, **sections) for name in ("gw-a", "gw-b")}
        await expect(PodTarget(POD, "worker", 8080, excused=excused))
    udp_only = json.dumps({"ports": [{"name": "dns", "protocol": "UDP", "port": 53}]})
    await asyncio.to_thread(cluster.kubectl, "patch", "endpointslice/probed", "-n", OURS.namespace, "-p", udp_only)
    await expect(PodTarget(POD, "worker", excused=True))
