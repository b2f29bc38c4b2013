"""What an existing cluster brings, on a real API server: admission webhooks, its own API group, node maintenance."""

import asyncio
import json
import socket
from dataclasses import replace
from pathlib import Path

import pytest

from fsm.records import NodeReport
from orchestrator.doctor.cluster import check_cluster
from orchestrator.kube.api.client import ApiError
from orchestrator.kube.api.resources import EVENTS, GROUPS, NODES, PEERS, POOLS, ROUTES
from orchestrator.kube.api.workqueue import OUTDATED_CRD
from orchestrator.kube.crds import KINDS, definition
from orchestrator.kube.inputs import nodes as inputs_nodes
from orchestrator.kube.services.service import METALLB_ANNOTATION
from orchestrator.process.clock import BootClock
from tests.contract.kubernetes.chart import CHART
from tests.contract.kubernetes.existing_cluster import nodes, operator, owned_by
from tests.contract.kubernetes.fake_api import refusal
from tests.contract.kubernetes.proxy import proxied
from tests.support.kubernetes.cluster import ControlPlane
from tests.support.kubernetes.kubectl import (
    GROUP,
    METALLB,
    OURS,
    WEB,
    Operator,
    condition_of,
    query_orchestrator,
    ready,
)
from tests.support.leader.model import KEYS, other
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

__all__ = ["nodes", "operator"]

WEBHOOKS = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations"


async def test_a_broken_metallb_webhook_is_reported_and_delays_no_status(
    accounts: ControlPlane, operator: Operator
) -> None:
    """The webhook's port first refuses connections, then accepts them and never answers."""
    await operator.serving()
    pool = await operator.until(METALLB, "web", bool, "MetalLB has the pool")
    with socket.socket() as port:
        port.bind(("127.0.0.1", 0))
        rule = {"apiGroups": ["metallb.io"], "apiVersions": ["*"], "operations": ["UPDATE"], "resources": ["*"]}
        hook = {
            "name": "pools.metallb.io", "rules": [rule], "sideEffects": "None", "admissionReviewVersions": ["v1"],
            "clientConfig": {"url": f"https://127.0.0.1:{port.getsockname()[1]}"},
        }  # fmt: skip
        await operator.api.call("POST", WEBHOOKS, body={"metadata": {"name": "broken"}, "webhooks": [hook]})
        try:
            with pytest.raises(ApiError, match="failed calling webhook"):
                await dry_run_until_rejected(operator, pool["metadata"]["name"])
            await operator.apply(POOLS, "web", WEB | {"serviceAllocation": {"priority": 9}})
            await operator.until(
                POOLS, "web", lambda found: condition_of(found, "Allocatable") == "False WriteFailed", "shown"
            )
            assert "failed calling webhook" in str((await query_orchestrator(operator, {"cmd": "status"}))["problems"])
            port.listen()
            owner = operator.orchestrators.state()[1] or ""
            operator.orchestrators.world.power_cut(owner)
            await owned_by(operator, other(owner))
        finally:
            await operator.api.call("DELETE", f"{WEBHOOKS}/broken")
    await operator.until(
        POOLS, "web", lambda found: condition_of(found, "Allocatable") == "True PoolWritten", "recovered"
    )
    assert (await operator.get(METALLB, "web"))["spec"]["serviceAllocation"]["priority"] == 9


async def dry_run_until_rejected(operator: Operator, pool: str) -> None:
    while True:
        path, content = f"{METALLB.path}/{pool}", "application/merge-patch+json"
        await operator.api.call("PATCH", path, {"dryRun": "All"}, {}, content=content)
        await asyncio.sleep(0.05)


async def test_controller_works_with_a_custom_api_group(api: ControlPlane, operator: Operator) -> None:
    group = "lb.example.org"
    groups, pools, routes = (replace(each, api_version=f"{group}/v1alpha1") for each in (GROUPS, POOLS, ROUTES))
    crds = [definition(kind, group) for kind in KINDS]
    names = [f"crd/{crd['metadata']['name']}" for crd in crds]
    for crd in crds:
        await operator.api.call("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", body=crd)
    await asyncio.to_thread(api.kubectl, "wait", "--for=condition=Established", *names)
    await operator.apply(groups, "group", GROUP)
    await operator.apply(pools, "web", WEB)
    await operator.orchestrators.start("orch-1", kubernetes={"kubeconfig": str(operator.config), "api_group": group})
    metadata = {"name": "own-group", "annotations": {f"{group}/eip-pool": "missing"}}
    spec = {"type": "LoadBalancer", "ports": [{"port": 80}]}
    await operator.api.call("POST", OURS.path, body={"metadata": metadata, "spec": spec})
    route = await operator.until(routes, "web", lambda found: ready(found) == "ActiveHealthy", "it is served")
    operator.orchestrators.world.power_cut(route["status"]["activePeer"])
    async with asyncio.timeout(30):
        query = {"fieldSelector": f"regarding.apiVersion={pools.api_version},reason=Moved"}
        while not json.loads(await operator.api.call("GET", EVENTS.path, query))["items"]:
            await asyncio.sleep(0.1)
    service = await operator.until(
        OURS, "own-group", lambda found: condition_of(found, f"{group}/Waiting"), "it is explained"
    )
    assert service["metadata"]["annotations"][METALLB_ANNOTATION] == "missing"
    await operator.delete(OURS, "own-group")
    for resource, name in ((pools, "web"), (groups, "group")):
        await operator.delete(resource, name)
        await operator.until(resource, name, lambda found: found is None, "its finalizer is removed")
    await asyncio.to_thread(api.kubectl, "delete", *names)
    await asyncio.to_thread(api.kubectl, "api-resources")  # refreshes kubectl's cache of short names


async def test_a_tunnel_peer_shows_the_last_handshake_even_after_the_gateway_dies(operator: Operator) -> None:
    world = operator.orchestrators.world
    world.lan["gw-a"] = NodeReport("i-gw-a", True, handshakes_ms={"edge-1": 1_900_000_000_000})
    await operator.serving()
    await operator.until(PEERS, "gw-a", lambda found: "2030-03-17T17:46:40" in str(found), "it shows the time")
    world.lan["gw-a"] = NodeReport("i-gw-a", True)
    world.run_agents()
    world.power_cut("gw-a")
    found = await operator.until(PEERS, "gw-a", lambda found: "Stale" in str(found), "it is stale")
    assert found["status"]["edges"][0]["lastHandshakeTime"].startswith("2030-03-17T17:46:40")


async def test_node_maintenance_moves_the_pool_by_planned_moves(
    nodes: ControlPlane, operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def kubectl(command: str) -> None:
        await asyncio.to_thread(nodes.kubectl, *command.split())

    async def set_ready(name: str, value: str) -> None:
        status = {"conditions": [{"type": "Ready", "status": value}]}
        await operator.api.apply(f"{NODES.path}/{name}/status", {"apiVersion": "v1", "kind": "Node", "status": status})

    monkeypatch.setattr(inputs_nodes, "NOT_READY_S", 0.0)
    await operator.serving()
    first = operator.orchestrators.state()[1] or ""
    second = other(first)
    await set_ready(first, "Unknown")
    await owned_by(operator, second)
    await kubectl(f"drain {second} --pod-selector=app=none")  # other tests' pods have no kubelet to end them
    await operator.until(PEERS, second, lambda found: "its Node is cordoned" in str(found), "it is drained")
    assert operator.orchestrators.state() == ("ActiveHealthy", second), "no other gateway is ready"
    await set_ready(first, "True")
    await owned_by(operator, first)
    await kubectl(f"uncordon {second}")
    await kubectl(f"label node {first} {inputs_nodes.EXCLUDE_LABEL}=")
    await owned_by(operator, second)
    history = json.dumps(await query_orchestrator(operator, {"cmd": "dump", "history": 100}))
    assert all(f"Node is {cause}" in history for cause in ("NotReady", "cordoned", "excluded"))
    assert "FailureDetected" not in history


async def test_node_cordon_is_remembered_during_an_api_outage_and_blocks_no_failover(
    nodes: ControlPlane, operator: Operator, tmp_path: Path
) -> None:
    orchestrators = operator.orchestrators
    await asyncio.to_thread(nodes.kubectl, "cordon", "gw-a")
    await operator.serving()
    async with proxied(nodes, tmp_path) as (proxy, config):
        proxy.refuse = lambda _: refusal(503, "down")
        await orchestrators.start("orch-2", kubernetes={"kubeconfig": str(config)})
        orchestrators.asked["orch-1"].set()
        await eventually(lambda: proxy.refused > 24, "the new leader has retried its lists")
        stored = orchestrators.world.server.items[KEYS.spec("EdgeGateway", "group")]
        assert list(json.loads(stored.value)["cordoned"]) == ["gw-a"]
        assert orchestrators.state() == ("ActiveHealthy", "gw-b")
        orchestrators.world.power_cut("gw-b")
        await eventually(lambda: orchestrators.state() == ("ActiveHealthy", "gw-a"), "it has failed over")


async def test_a_service_with_an_address_outside_its_pool_is_explained_until_it_has_one_inside(
    operator: Operator,
) -> None:
    waiting = "networking.example.net/Waiting"

    async def failed_services() -> list[str]:
        findings = await check_cluster(operator.api, BootClock(), METALLB.namespace)
        return [each.text for each in findings if each.part == "Service"]

    await operator.serving()
    await operator.serve("10.10.0.11")
    assert await failed_services() == [], "it names no pool"
    named = {"metadata": {"annotations": {"networking.example.net/eip-pool": "web"}}}
    await operator.api.call("PATCH", f"{OURS.path}/shop", body=named, content="application/merge-patch+json")
    found = await operator.until(
        OURS, "shop", lambda found: condition_of(found, waiting) == "True ForeignAddress", "explained"
    )
    assert "assigned 10.10.0.11, but EIPPool web has 192.0.2.0/26" in str(found) and "--disable=servicelb" in str(found)
    assert await failed_services() == ["assigned an address outside its EIPPool: default/shop (10.10.0.11)"]
    await operator.serve("192.0.2.1")
    await operator.until(OURS, "shop", lambda found: not condition_of(found, waiting), "cleared")
    assert await failed_services() == []
    await operator.delete(OURS, "shop")


async def test_an_outdated_crd_is_reported_and_the_status_follows_once_it_is_applied(
    api: ControlPlane, operator: Operator
) -> None:
    field = "/spec/versions/0/schema/openAPIV3Schema/properties/status/properties/freeByFamily"
    patch = json.dumps([{"op": "remove", "path": field}])
    await asyncio.to_thread(api.kubectl, "patch", "crd/eippools.networking.example.net", "--type=json", "-p", patch)
    try:
        await operator.apply(GROUPS, "group", GROUP)
        await operator.apply(
            POOLS, "web", WEB | {"aggregateIPv6": "2001:db8::/48", "addresses": ["192.0.2.0/26", "2001:db8::/64"]}
        )
        await operator.start()
        await operator.until(ROUTES, "web", ready, "the pool is served all the same")
        async with asyncio.timeout(30):
            while OUTDATED_CRD not in str(await query_orchestrator(operator, {"cmd": "status"})):
                await asyncio.sleep(0.2)
    finally:
        await asyncio.to_thread(
            api.kubectl, "apply", "--server-side", "--force-conflicts", "-f", str(CHART / "crds/eippools.yaml")
        )
    found = await operator.until(POOLS, "web", lambda x: "addressesFree" in x.get("status", {}), "it is counted")
    assert (found["status"]["addressesFree"], found["status"]["freeByFamily"]) == (2**53, "64+2^64")
