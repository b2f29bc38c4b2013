"""Follows the addresses of Services in a cluster with MetalLB."""

import asyncio
import json
from contextlib import asynccontextmanager

import pytest

from fsm.records.claims import CLAIMS_KIND, RELEASE_VERB, ClaimBucket
from orchestrator.kube.api.informer import LineSplitter
from orchestrator.kube.api.resources import GROUPS, POOLS
from orchestrator.kube.services.service import METALLB_ANNOTATION, POOL_ANNOTATION
from tests.contract.kubernetes.metallb import clear
from tests.support.kubernetes.generated_services import POOL_SPECS, addresses_of
from tests.support.kubernetes.kubectl import GROUP, METALLB, OURS, WEB, address, delete_all_objects
from tests.support.waiting import eventually

CHANGED = "networking.example.net/AddressChanged"
either_first = pytest.mark.parametrize("eager", [False, True], ids=["bgplb first", "MetalLB first"])
"""With its own pool annotation, which admission adds since Kubernetes 1.36, MetalLB does not wait for bgplb."""
SMALL = WEB | {"addresses": ["192.0.2.0/30"]}


async def request(operator, *words):
    world = operator.orchestrators.world
    name = world.submit(*words, "a test")
    await eventually(lambda: world.answer(name).answer, "an answer")
    return world.answer(name)


async def release(operator, owner):
    kind, _, name = owner.partition("/")
    await eventually(lambda: owner in vanished(operator), "the claim is stored")
    return await request(operator, RELEASE_VERB, name.replace("/", "."), kind)


def vanished(operator):
    world = operator.orchestrators.world
    buckets = (world.read(key, ClaimBucket) for key in world.keys_under(f"spec/{CLAIMS_KIND}/"))
    return {owner for bucket in buckets for owner, claim in bucket.claims.items() if claim.vanished_ms}


@asynccontextmanager
async def history(operator):
    """Yield a list that afterwards holds every version of a Service that was written within the block."""
    start = json.loads(await operator.api.call("GET", OURS.path))["metadata"]["resourceVersion"]
    versions = []
    yield versions
    lines = LineSplitter()
    query = {"watch": "true", "resourceVersion": start, "timeoutSeconds": "2"}
    async with operator.api.open("GET", OURS.path, query, idle_timeout_s=30) as response:
        async for chunk in response:
            versions += [json.loads(line)["object"] for line in lines.feed(chunk)]


async def annotate(operator, name, values):
    body = {"metadata": {"annotations": values}}
    await operator.api.call("PATCH", f"{OURS.path}/{name}", body=body, content="application/merge-patch+json")


@pytest.fixture(autouse=True)
async def pools(operator):
    await operator.apply(GROUPS, "group", GROUP)
    for name, spec in POOL_SPECS.items():
        await operator.apply(POOLS, name, spec | {"gatewayRef": "group"})
        await operator.until(METALLB, name, bool, "MetalLB has it")


async def apply(operator, *services, eager=False):
    for each in services:
        head = each["metadata"]
        added = {METALLB_ANNOTATION: head["annotations"][POOL_ANNOTATION]} if eager else {}
        body = each | {"metadata": head | {"annotations": head["annotations"] | added}}
        await operator.api.apply(f"{OURS.path}/{head['name']}", body, "kubectl")


async def delete(operator, *services):
    for each in services:
        await operator.delete(OURS, each["metadata"]["name"])


async def listed(operator):
    answer = await operator.api.call("GET", OURS.path, {"fieldSelector": "spec.type=LoadBalancer"})
    return json.loads(answer)["items"]


async def settled(operator):
    """Wait until every Service has an address that its pool records as final, and return the addresses by name."""
    for _ in range(300):
        found = addresses_of(await listed(operator))
        statuses = [each.get("status", {}) for each in json.loads(await operator.api.call("GET", POOLS.path))["items"]]
        assigned, released = (
            {e["service"].removeprefix("default/"): e["addresses"] for each in statuses for e in each.get(field, ())}
            for field in ("assigned", "released")
        )
        if assigned == found and not released.keys() & found.keys():
            return found
        await asyncio.sleep(0.4)
    pytest.fail(str({name: (has, released.get(name)) for name, has in found.items() if not has or name in released}))


async def created(operator, *services):
    """Create the Services one after the other, so that their addresses ascend."""
    for each in services:
        await apply(operator, each)
        found = await settled(operator)
    return found


async def with_pool(operator, spec=SMALL, name="web"):
    await operator.apply(GROUPS, "group", GROUP)
    await operator.apply(POOLS, name, spec)


async def lose_cluster(operator, cluster):
    await operator.orchestrators.kill("orch-1")
    await asyncio.to_thread(clear, cluster)
    await delete_all_objects(cluster.kubeconfig())


async def has(operator, name, expected):
    return await operator.until(OURS, name, lambda found: address(found) == expected, f"{name} has {expected}")
