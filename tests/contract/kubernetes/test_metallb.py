"""MetalLB's own controller gives Services their addresses, out of the pools that bgplb writes for it."""

import asyncio
import json
import re
import shlex
from dataclasses import replace
from typing import Any

import pytest

from orchestrator.kube.api.resources import EVENTS, GROUPS, PEERS, POOLS, ROUTES, SERVICES
from orchestrator.kube.services.service import ADDRESSES_ANNOTATION, METALLB_ANNOTATION, POOL_ANNOTATION, WAITING
from orchestrator.kube.status import status_writer
from tests.contract.kubernetes.metallb import INGRESS, cluster, operator, reports_addresses_used, serve
from tests.support.config.texts import EDGE_GATEWAY, POOL
from tests.support.kubernetes.cluster import ControlPlane
from tests.support.kubernetes.kubectl import (
    GROUP,
    METALLB,
    OURS,
    SERVICE,
    Operator,
    address,
    annotations,
    query_orchestrator,
    ready,
    reason,
    wait_for_address,
)
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

__all__ = ["cluster", "operator"]

KINDS = (POOLS, GROUPS, PEERS, ROUTES, METALLB, SERVICES)


def pool_of(prefix: str) -> dict[str, Any]:
    return {"aggregate": "192.0.2.0/24", "addresses": [prefix], "gatewayRef": "group"}


async def test_specification_manifests_give_the_service_its_address(operator: Operator, cluster: ControlPlane) -> None:
    """The manifests are applied unchanged, and external changes to MetalLB's pool are reverted."""
    given = f"{EDGE_GATEWAY}---\n{POOL}---\n{SERVICE}"
    await asyncio.to_thread(cluster.kubectl, "apply", "-f", "-", given=given)
    await operator.until(INGRESS, "public-ingress", lambda found: address(found) == "192.0.2.10", "it is given")
    pool = await operator.until(POOLS, "external-ip-pool-1", reports_addresses_used(1), "it is counted")
    assert pool["status"]["addressesFree"] == 63
    assert pool["status"]["metallbPool"] == "metallb-system/external-ip-pool-1"
    made = await operator.get(METALLB, "external-ip-pool-1")
    assert made["metadata"]["labels"] == {"app.kubernetes.io/managed-by": "bgplb"}
    assert (made["spec"]["addresses"], made["spec"]["autoAssign"]) == (["192.0.2.0/26"], False)
    assert made["spec"]["serviceAllocation"]["namespaces"] == ["ingress-system"]
    change = json.dumps({"spec": {"addresses": ["192.0.2.0/27"], "autoAssign": True}})
    words = ("patch", "ipaddresspool", "external-ip-pool-1", "--namespace=metallb-system", "--type=merge", "-p", change)
    assert "patched" in await asyncio.to_thread(cluster.kubectl, *words)
    await operator.until(METALLB, "external-ip-pool-1", lambda found: found["spec"] == made["spec"], "it is repaired")
    assert address(await operator.get(INGRESS, "public-ingress")) == "192.0.2.10"


async def test_foreign_metallb_pool_of_the_same_name_is_left_alone(operator: Operator) -> None:
    theirs = {"addresses": ["198.51.100.0/28"], "autoAssign": False}
    await operator.apply(METALLB, "web", theirs)
    await operator.apply(GROUPS, "group", GROUP)
    await operator.apply(POOLS, "web", pool_of("192.0.2.0/26"))
    await operator.until(POOLS, "web", lambda found: reason(found, "Allocatable") == "ForeignPool", "it says so")
    found = await operator.get(METALLB, "web")
    assert found["spec"] == theirs | {"avoidBuggyIPs": False}
    assert "labels" not in found["metadata"]


async def test_pool_also_announced_by_metallb_gets_a_condition(operator: Operator, cluster: ControlPlane) -> None:
    """An advertisement that predates the admission policy and names no pool would also cover bgplb's pools."""
    head = {"apiVersion": "metallb.io/v1beta1", "kind": "L2Advertisement"}
    catch_all = {**head, "metadata": {"name": "all", "namespace": "metallb-system"}, "spec": {}}

    def said(found: Any) -> bool:
        return reason(found, "Degraded") == "AlsoAnnouncedByMetalLB"

    await operator.apply(GROUPS, "group", GROUP)
    await operator.apply(POOLS, "web", pool_of("192.0.2.0/26"))
    await operator.until(POOLS, "web", ready, "it is served")
    await asyncio.to_thread(cluster.apply, catch_all)
    try:
        pool = await operator.until(POOLS, "web", said, "it says so")
        assert ready(pool), "it is served all the same"
    finally:
        await asyncio.to_thread(cluster.kubectl, "delete", "-n", "metallb-system", "l2advertisement", "all")
    await operator.until(POOLS, "web", lambda found: not said(found), "it is well again")


async def test_outdated_metallb_is_reported_and_blocks_nothing_else(
    operator: Operator, cluster: ControlPlane, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its CRD lacks a field, so the API server returns an internal error. Everything else must still be published."""
    monkeypatch.setattr(status_writer, "OLD_METALLB_PAUSE_S", 5.0)
    at = "/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties/serviceAllocation"
    words = ("patch", "crd", "ipaddresspools.metallb.io", "--type=json", "-p")
    known = cluster.get("crd", "ipaddresspools.metallb.io")["spec"]["versions"][0]["schema"]["openAPIV3Schema"]
    field = known["properties"]["spec"]["properties"]["serviceAllocation"]
    await asyncio.to_thread(cluster.kubectl, *words, json.dumps([{"op": "remove", "path": at}]))
    try:
        spec = {"addresses": ["192.0.2.0/26"], "serviceAllocation": {"priority": 7}}
        sample = {"apiVersion": "metallb.io/v1beta1", "kind": "IPAddressPool", "metadata": {"name": "x"}, "spec": spec}
        trial = f"{METALLB.path}?dryRun=All&fieldValidation=Strict"
        await eventually(lambda: "unknown field" in str(cluster.call("POST", trial, sample)), "the changed schema")
        await operator.apply(GROUPS, "group", GROUP)
        await operator.apply(POOLS, "web", pool_of("192.0.2.0/26") | {"serviceAllocation": {"priority": 7}})
        pool = await operator.until(
            POOLS, "web", lambda found: reason(found, "Allocatable") == "MetalLBTooOld", "named"
        )
        assert "have no spec.serviceAllocation" in json.dumps(pool["status"])
        await operator.until(POOLS, "web", ready, "it is served all the same")
    finally:
        await asyncio.to_thread(cluster.kubectl, *words, json.dumps([{"op": "add", "path": at, "value": field}]))
    await operator.until(POOLS, "web", lambda found: reason(found, "Allocatable") == "PoolWritten", "it is new enough")


async def test_service_with_only_our_pool_annotation_gets_an_address(operator: Operator) -> None:
    """Without the admission policy that tells MetalLB. Labels and odd addresses count as the pool says."""
    allocation = {
        "namespaceSelectors": [{"matchLabels": {"kubernetes.io/metadata.name": "default"}}],
        "serviceSelectors": [{"matchExpressions": [{"key": "tier", "operator": "Exists"}]}],
    }
    await operator.apply(GROUPS, "group", GROUP)
    picky = pool_of("192.0.2.0/26") | {"avoidBuggyIPs": True, "serviceAllocation": allocation}
    await operator.apply(POOLS, "picky", picky)
    await operator.apply(POOLS, "plain", pool_of("192.0.2.64/26"))
    for name in ("picky", "plain"):
        await operator.until(METALLB, name, bool, "MetalLB has both")
    await serve(operator, "other", "picky")
    await serve(operator, "shop", "picky", tier="front")
    await operator.until(OURS, "shop", lambda found: address(found) == "192.0.2.1", "the first that does not end in .0")
    assert address(await operator.get(OURS, "other")) == "", "it lacks the label"
    await serve(operator, "shop", "plain", tier="front")
    await operator.until(OURS, "shop", lambda found: address(found) == "192.0.2.64", "it has moved to the other pool")
    await serve(operator, "shop", "", tier="front")
    without = "MetalLB's own annotation has gone with ours"
    await operator.until(OURS, "shop", lambda found: METALLB_ANNOTATION not in annotations(found), without)


async def test_pending_service_gets_a_condition_and_one_event(operator: Operator) -> None:
    """The condition and the event stay accurate for as long as they exist."""
    await operator.apply(GROUPS, "group", GROUP)
    await operator.apply(POOLS, "small", pool_of("192.0.2.0/32"))
    await serve(operator, "first", "small")
    await operator.until(OURS, "first", lambda found: address(found) == "192.0.2.0", "it has the only one")
    await serve(operator, "second", "small")
    await serve(operator, "lost", "nowhere")
    classless = {"type": "LoadBalancer", "ports": [{"port": 80}]}
    head = {"metadata": {"name": "classless", "annotations": {POOL_ANNOTATION: "small"}}, "spec": classless}
    head |= {"apiVersion": OURS.api_version, "kind": OURS.kind}
    await operator.api.apply(f"{OURS.path}/classless", head, "kubectl")
    await operator.until(
        OURS, "classless", lambda found: reason(found, WAITING) == "OtherLoadBalancerClass", "it says why"
    )
    await operator.until(OURS, "second", lambda found: reason(found, WAITING) == "PoolFull", "it says why")
    await operator.until(OURS, "lost", lambda found: reason(found, WAITING) == "NoSuchPool", "it says why")
    events = json.loads(await operator.api.call("GET", replace(EVENTS, namespace="default").path))["items"]
    messages = [
        each["note"] for each in events if (each["regarding"]["name"], each["reason"]) == ("second", "PoolFull")
    ]
    assert messages == ["all 1 assignable IPv4 addresses of EIPPool small are in use"]
    await operator.api.call("DELETE", f"{OURS.path}/first")
    await operator.until(OURS, "second", lambda found: address(found) == "192.0.2.0", "it gets the one that is free")
    await operator.until(OURS, "second", lambda found: not reason(found, WAITING), "there is nothing more to say")


async def test_recreated_service_gets_its_old_address_and_reservations_and_exclusions_are_honoured(
    operator: Operator,
) -> None:
    """A reserved address waits for its Service, and an excluded one is never assigned."""
    mine = [{"address": "192.0.2.2", "namespace": "default", "name": "own"}]
    await operator.apply(GROUPS, "group", GROUP)
    picky = pool_of("192.0.2.0/29") | {"excluded": ["192.0.2.0", "192.0.2.6/31"], "reservations": mine}
    await operator.apply(POOLS, "web", picky)
    for number, name in enumerate(("first", "second")):
        await serve(operator, name, "web")
        await wait_for_address(operator, name, f"192.0.2.{(1, 3)[number]}")
    for name in ("first", "second"):
        await operator.api.call("DELETE", f"{OURS.path}/{name}")
    await operator.until(POOLS, "web", lambda found: len(found["status"].get("released", ())) == 2, "both are known")
    await serve(operator, "second", "web")
    await wait_for_address(operator, "second", "192.0.2.3")
    await serve(operator, "own", "web")
    await wait_for_address(operator, "own", "192.0.2.2")
    found = await operator.until(POOLS, "web", reports_addresses_used(2), "both are counted")
    assert found["status"]["addressesFree"] == 3


@pytest.mark.parametrize(
    "change",
    [
        {"spec": {"loadBalancerIP": "192.0.2.5"}},
        {"metadata": {"annotations": {"metallb.universe.tf/loadBalancerIPs": "192.0.2.5"}}},
    ],
    ids=["field", "older annotation"],
)
async def test_service_that_requests_another_address_gets_it_and_loses_the_pinning_annotation(
    operator: Operator, change: dict[str, Any]
) -> None:
    await operator.apply(GROUPS, "group", GROUP)
    await operator.apply(POOLS, "web", pool_of("192.0.2.0/29"))
    await serve(operator, "shop", "web")
    await wait_for_address(operator, "shop", "192.0.2.0")
    await operator.api.call("PATCH", f"{OURS.path}/shop", body=change, content="application/merge-patch+json")
    found = await operator.until(OURS, "shop", lambda found: address(found) == "192.0.2.5", "it has the new address")
    assert ADDRESSES_ANNOTATION not in annotations(found)


async def test_removed_prefix_is_released_after_its_last_service(operator: Operator) -> None:
    await operator.apply(GROUPS, "group", GROUP)
    await operator.apply(POOLS, "web", pool_of("192.0.2.0/30"))
    await serve(operator, "last", "web")
    await wait_for_address(operator, "last", "192.0.2.0")
    await operator.apply(POOLS, "web", pool_of("192.0.2.4/30"))
    shrinking = await operator.until(POOLS, "web", lambda found: reason(found, "Shrinking"), "it says so")
    assert "192.0.2.0/30 will be removed once no Service uses it; used by: default/last" in json.dumps(
        shrinking["status"]
    )
    result = await operator.until(METALLB, "web", lambda found: len(found["spec"]["addresses"]) == 2, "it has both")
    assert sorted(result["spec"]["addresses"]) == ["192.0.2.0/32", "192.0.2.4/30"]
    assert address(await operator.get(OURS, "last")) == "192.0.2.0"
    await operator.api.call("DELETE", f"{OURS.path}/last")
    await operator.until(METALLB, "web", lambda found: found["spec"]["addresses"] == ["192.0.2.4/30"], "it is gone")
    await operator.until(POOLS, "web", lambda found: not reason(found, "Shrinking"), "there is nothing more to say")


async def test_only_one_of_two_services_gets_a_contested_address(operator: Operator) -> None:
    """In a hundred races, one Service gets the address and the other reports which one has it."""
    await operator.apply(GROUPS, "group", GROUP)
    await operator.apply(POOLS, "web", pool_of("192.0.2.0/25"))
    await operator.until(METALLB, "web", bool, "MetalLB has it")

    async def want(name: str, wanted: str) -> None:
        annotated = {POOL_ANNOTATION: "web", ADDRESSES_ANNOTATION: wanted}
        metadata = {"name": name, "annotations": annotated}
        spec = {"type": "LoadBalancer", "loadBalancerClass": "metallb.io/metallb", "ports": [{"port": 80}]}
        body = {"apiVersion": OURS.api_version, "kind": OURS.kind, "metadata": metadata, "spec": spec}
        await operator.api.apply(f"{OURS.path}/{name}", body, "kubectl")

    for n in range(100):
        await asyncio.gather(*(want(f"{who}-{n}", f"192.0.2.{n}") for who in ("left", "right")))
    async with asyncio.timeout(90):
        while True:
            items = json.loads(await operator.api.call("GET", OURS.path))["items"]
            found = {each["metadata"]["name"]: each for each in items if each["spec"]["type"] == "LoadBalancer"}
            if sum(bool(address(each) or reason(each, WAITING) == "AddressTaken") for each in found.values()) == 200:
                break
            await asyncio.sleep(0.5)
    for n in range(100):
        pair = [found[f"{who}-{n}"] for who in ("left", "right")]
        (winner,) = (each for each in pair if address(each) == f"192.0.2.{n}")
        (other,) = (each for each in pair if each is not winner)
        assert (address(other), reason(other, WAITING)) == ("", "AddressTaken")
        assert f"in use by the Service default/{winner['metadata']['name']}" in json.dumps(other["status"])


async def test_idle_cluster_of_twenty_pools_and_fifty_services_causes_no_write(operator: Operator) -> None:
    await operator.apply(GROUPS, "group", GROUP)
    for n in range(20):
        await operator.apply(POOLS, f"pool-{n}", pool_of(f"192.0.2.{8 * n}/29"))
    for n in range(20):
        await operator.until(METALLB, f"pool-{n}", bool, "MetalLB has it")
    for n in range(50):
        await serve(operator, f"shop-{n}", f"pool-{n % 20}")
    for n in range(20):
        await operator.until(POOLS, f"pool-{n}", reports_addresses_used(3 if n < 10 else 2), "all are counted")
    before: dict[str, str] = {}
    async with asyncio.timeout(40):  # MetalLB still has to reconcile the existing Services
        while (now := await state(operator)) != before:
            before = now
            await asyncio.sleep(2)
    await asyncio.sleep(20)
    assert await state(operator) == before


async def state(operator: Operator) -> dict[str, str]:
    """The version of each object that we write, and the API server's count of apply requests."""
    found = {}
    for resource in KINDS:
        for each in json.loads(await operator.api.call("GET", resource.path))["items"]:
            found[f"{resource.plural}/{each['metadata']['name']}"] = each["metadata"]["resourceVersion"]
    text = (await operator.api.call("GET", "/metrics")).decode()
    calls = re.findall(r'^apiserver_request_total(\{.*verb="APPLY".*\}) (.*)$', text, re.MULTILINE)
    assert len(found) > 100
    assert calls, "it counts no writes at all"
    return found | dict(calls)


async def test_events_explain_metallbs_warning_of_no_available_ips(operator: Operator) -> None:
    async def note(service: Any, reason: str) -> str:
        query = {"fieldSelector": f"regarding.uid={service['metadata']['uid']},reason={reason}"}
        async with asyncio.timeout(30):
            while not (found := json.loads(await operator.api.call("GET", EVENTS.path, query))["items"]):
                await asyncio.sleep(0.2)
        (only,) = found
        return str(only["note"])

    await operator.apply(GROUPS, "group", GROUP)
    await operator.apply(POOLS, "web", pool_of("192.0.2.0/29"))
    await operator.until(POOLS, "web", lambda found: reason(found, "Allocatable") == "PoolWritten", "it is offered")
    await serve(operator, "shop", "")
    before = await operator.get(OURS, "shop")
    assert (await note(before, "NoPoolNamed")).endswith(f"the annotation {POOL_ANNOTATION}; available: web")
    assert await operator.get(OURS, "shop") == before
    await serve(operator, "shop", "web")
    await wait_for_address(operator, "shop", "192.0.2.0")
    assert "EIPPool web; an earlier 'no available IPs' no longer applies" in await note(before, "PoolSelected")


async def test_the_command_for_an_open_pool_keeps_its_services_and_shuts_others_out(
    operator: Operator, cluster: ControlPlane, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def warnings() -> list[Any]:
        status = await query_orchestrator(operator, {"cmd": "status"})
        return [each for each in status.get("warnings", ()) if each["kind"] == "open-ports"]

    async def names_the_namespace() -> bool:
        return '["default"]' in str(await warnings())

    async def is_settled() -> bool:
        return not await warnings()

    async def stranger(name: str) -> None:
        spec = {"type": "LoadBalancer", "loadBalancerClass": "metallb.io/metallb", "ports": [{"port": 443}]}
        metadata = {"name": name, "namespace": "ingress-system", "annotations": {POOL_ANNOTATION: "web"}}
        await asyncio.to_thread(
            cluster.apply, {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}
        )

    await operator.apply(GROUPS, "group", GROUP)
    sharing = pool_of("192.0.2.0/26") | {"sharedPorts": [{"protocol": "TCP", "port": 80, "endPort": 443}]}
    with monkeypatch.context() as earlier_release:  # which accepted such a pool
        earlier_release.setattr("orchestrator.kube.inputs.source.is_open", lambda pool: False)
        await operator.apply(POOLS, "web", sharing)
        await serve(operator, "shop", "web")
        before = address(await operator.until(OURS, "shop", address, "it has an address"))
    await eventually(names_the_namespace, "the problem has its command")
    (warning,) = await warnings()
    assert warning["urgent"]

    await asyncio.to_thread(cluster.kubectl, *shlex.split(warning["fix"])[1:])
    await eventually(is_settled, "the problem has ended")
    await operator.until(METALLB, "web", lambda found: found["spec"]["serviceAllocation"]["namespaces"], "it is closed")
    await stranger("late")
    assert not address(await operator.until(INGRESS, "late", lambda found: reason(found, WAITING), "it is refused"))
    assert address(await operator.get(OURS, "shop")) == before

    await operator.apply(POOLS, "web", sharing | {"serviceAllocation": {"namespaces": [], "namespaceSelectors": [{}]}})
    await operator.until(INGRESS, "late", address, "all namespaces are admitted")
    assert (address(await operator.get(OURS, "shop")), await warnings()) == (before, [])
