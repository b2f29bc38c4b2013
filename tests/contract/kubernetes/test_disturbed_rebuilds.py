"""Claimed addresses return although other tools copy, reorder or reinstall the objects of a rebuilt cluster."""

import asyncio
import json
from contextlib import asynccontextmanager
from ipaddress import ip_network

import pytest

from fsm.backoff import Backoff
from fsm.records import EdgePool
from orchestrator.kube.api.informer import LineSplitter
from orchestrator.kube.api.resources import POOLS
from orchestrator.kube.services.service import METALLB_ANNOTATION, PINNED_ANNOTATION, POOL_ANNOTATION, WAITING
from tests.contract.kubernetes.addresses import (
    CHANGED,
    SMALL,
    annotate,
    apply,
    created,
    either_first,
    has,
    lose_cluster,
    release,
    settled,
    with_pool,
)
from tests.contract.kubernetes.metallb import INGRESS, cluster, operator
from tests.support.kubernetes.generated_services import SHARING, manifest
from tests.support.kubernetes.kubectl import METALLB, OURS, address, annotations, reason
from tests.support.leader.model import KEYS
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

__all__ = ["cluster", "operator"]


async def rebuild(operator, cluster):
    await lose_cluster(operator, cluster)
    await operator.start("orch-2")
    await with_pool(operator)
    await operator.until(POOLS, "web", lambda found: reason(found, "Claimed"), "addresses are claimed")


def sharing(name, port):
    made = manifest(name, "web")
    made["metadata"]["annotations"][SHARING[0]] = "key"
    made["spec"]["ports"] = [{"port": port}]
    return made


async def test_a_copy_in_another_namespace_gets_another_address(operator, cluster):
    await with_pool(operator)
    before = await created(operator, shop := manifest("shop", "web"))
    found = await operator.until(OURS, "shop", lambda x: PINNED_ANNOTATION in annotations(x), "it is pinned")
    exported = shop | {"metadata": {"name": "shop", "annotations": annotations(found)}}
    await rebuild(operator, cluster)
    await operator.api.call("POST", INGRESS.path, body=exported)
    await operator.until(INGRESS, "shop", lambda x: reason(x, CHANGED) == "AddressClaimed", "the copy is told")
    await operator.api.call("POST", OURS.path, body=exported)
    await has(operator, "shop", *before["shop"])


async def test_one_sharing_key_on_two_addresses_keeps_its_pairs(operator, cluster):
    await with_pool(operator)
    services = [sharing("a", 80), sharing("b", 443), sharing("c", 80), sharing("d", 443)]
    before = await created(operator, *services)
    assert before["a"] == before["b"] != before["c"] == before["d"]
    await rebuild(operator, cluster)
    for index in (0, 3, 1, 2):  # MetalLB alone would pair the first two
        await apply(operator, services[index], eager=True)
        after = await settled(operator)
    assert after == before


async def test_claims_outlast_a_pool_that_is_reinstalled(operator, cluster):
    await with_pool(operator)
    before = await created(operator, shop := manifest("shop", "web"), mail := manifest("mail", "web"))
    await rebuild(operator, cluster)
    await operator.until(METALLB, "web", bool, "MetalLB has it")
    await operator.delete(POOLS, "web")
    await operator.until(POOLS, "web", lambda found: found is None, "it is gone")
    await with_pool(operator)
    assert (await created(operator, manifest("new", "web"), mail, shop)).items() >= before.items()


@either_first
async def test_a_newcomer_gets_a_vanished_partners_port_only_after_its_release(operator, cluster, eager):
    await with_pool(operator)
    before = await created(operator, http := sharing("http", 80), https := sharing("https", 443), sharing("mail", 25))
    await rebuild(operator, cluster)
    assert (await created(operator, http, sharing("dns", 53)))["dns"] == before["http"]
    await apply(operator, sharing("admin", 443), sharing("smtp", 25), eager=eager)
    for name in ("admin", "smtp"):
        await operator.until(OURS, name, lambda found: reason(found, WAITING) == "AddressClaimed", "it is told")
    await apply(operator, https)
    assert (await release(operator, "Service/default/mail")).accepted
    after = await settled(operator)
    assert after["https"] == after["smtp"] == before["http"] != after["admin"]


def closed(operator):
    command = operator.orchestrators.world.read(KEYS.desired("edge", "edge-1", "pool", "web"), EdgePool)
    return {str(each) for prefix in command.closed for each in ip_network(prefix)}


@asynccontextmanager
async def stripping(operator, names):
    """Keep resetting these Services' annotations. Yields each (Service, address) that was open to clients."""
    template, reachable = {POOL_ANNOTATION: "web", METALLB_ANNOTATION: "web"}, set()

    async def strip(name):
        while True:
            if (found := await operator.get(OURS, name)) and annotations(found) != template:
                await annotate(operator, name, dict.fromkeys(annotations(found)) | template)
            await asyncio.sleep(0.02)

    async def watch():
        lines = LineSplitter()
        async with operator.api.open("GET", OURS.path, {"watch": "true"}, idle_timeout_s=120) as response:
            async for chunk in response:
                for found in (json.loads(line)["object"] for line in lines.feed(chunk)):
                    if address(found) and address(found) not in closed(operator):
                        reachable.add((found["metadata"]["name"], address(found)))

    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(each) for each in (watch(), *map(strip, names))]
        yield reachable
        for task in tasks:
            task.cancel()


@pytest.mark.timeout(180)
@pytest.mark.parametrize("stripped", [("a", "b"), ("new",), ("a", "new")], ids="+".join)
async def test_a_full_pool_returns_although_a_controller_removes_unknown_annotations(operator, cluster, stripped):
    await with_pool(operator)
    before = await created(operator, *(manifest(name, "web") for name in "abcd"))
    await rebuild(operator, cluster)
    await eventually(lambda: len(closed(operator)) == 4, "the edge is told")
    async with stripping(operator, stripped) as reachable:
        await apply(operator, *(manifest(name, "web") for name in ("new", "c", "b", "a")), eager=True)
        for name in "cab":
            await has(operator, name, *before[name])
        await eventually(lambda: closed(operator) == {*before["d"]}, "the others are open")
        assert [[address(await operator.get(OURS, name))] for name in "abc"] == [before[name] for name in "abc"]
    assert reachable <= {(name, *before[name]) for name in "abc"}
    assert (await release(operator, "Service/default/d")).accepted
    await eventually(lambda: not closed(operator), "all are open")


async def test_withholding_does_not_back_off_while_metallbs_webhook_is_down(operator, cluster, monkeypatch):
    await with_pool(operator)
    await created(operator, manifest("shop", "web"))
    await lose_cluster(operator, cluster)
    monkeypatch.setattr("orchestrator.kube.api.workqueue.BACKOFF_S", Backoff(600, 600))
    monkeypatch.setattr("orchestrator.kube.api.workqueue.CONFLICT_BACKOFF_S", Backoff(2, 2))
    cluster.kill("metallb-controller")
    try:
        await operator.start("orch-2")
        await with_pool(operator)
        await operator.until(POOLS, "web", lambda found: reason(found, "Allocatable") == "WriteFailed", "no webhook")
    finally:
        await asyncio.to_thread(cluster.start_metallb)
    found = await operator.until(METALLB, "web", bool, "MetalLB has the pool")
    assert found["spec"]["addresses"] == ["192.0.2.1-192.0.2.3"]


async def test_addresses_close_and_open_in_a_pool_that_is_not_applied_yet(operator, cluster):
    await with_pool(operator)
    before = await created(operator, shop := manifest("shop", "web"))
    await lose_cluster(operator, cluster)
    await operator.start("orch-2")
    await eventually(lambda: closed(operator) == {*before["shop"]}, "it is closed")
    await apply(operator, shop)
    await has(operator, "shop", *before["shop"])
    await eventually(lambda: not closed(operator), "it is open")


async def test_services_that_name_no_pool_follow_their_addresses_into_a_renamed_one(operator, cluster):
    await with_pool(operator, automatic := SMALL | {"autoAssign": True})
    before = {}
    for name in ("shop", "admin"):
        await operator.apply(OURS, name, spec := manifest(name, "web")["spec"])
        before[name] = address(await operator.until(OURS, name, address, "it has an address"))
    await operator.until(POOLS, "web", lambda found: found["status"].get("addressesUsed") == 2, "both are seen")
    await lose_cluster(operator, cluster)
    await operator.start("orch-2")
    await with_pool(operator, automatic, "public")
    assert (await release(operator, "EIPPool/web")).accepted
    await operator.until(METALLB, "public", bool, "MetalLB has it")
    for name in ("admin", "shop"):
        await operator.apply(OURS, name, spec)
        await has(operator, name, before[name])
