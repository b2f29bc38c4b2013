"""Objects as large as the manual and a real API server allow."""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from fsm.records import PoolSpec
from orchestrator.kube.api.client import ApiError
from orchestrator.kube.api.resources import EVENTS, POOLS, ROUTES
from orchestrator.kube.services.service import METALLB_ANNOTATION, POOL_ANNOTATION
from orchestrator.manifests.forwarding import MAX_ALLOWED, MAX_ALLOWED_PER_POOL
from tests.contract.kubernetes.operators import running_operator
from tests.support.kubernetes.cluster import ControlPlane
from tests.support.kubernetes.kubectl import (
    OURS,
    WEB,
    Operator,
    annotations,
    delete_all_objects,
    query_orchestrator,
    ready,
)
from tests.support.leader.model import KEYS

pytestmark = pytest.mark.slow


@pytest.fixture
async def operator(api: ControlPlane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Operator]:
    async with running_operator(api.kubeconfig(), tmp_path, monkeypatch) as made:
        yield made
        await made.api.call("DELETE", OURS.path, {"fieldSelector": "spec.type=LoadBalancer"})
    await delete_all_objects(api.kubeconfig())


async def test_a_pool_with_the_longest_lists_is_applied_also_by_a_new_leader(
    api: ControlPlane, operator: Operator
) -> None:
    await operator.serving()
    allowed = [f"2001:db8:aaaa:bbbb:cccc:dddd:{0x1000 + 2 * n:x}:ff00/120" for n in range(MAX_ALLOWED)]
    denied = [each.replace("/120", "/124") for each in allowed]
    ports = range(440, 440 + MAX_ALLOWED_PER_POOL // MAX_ALLOWED)
    mappings = [{"protocol": "TCP", "port": n, "to": "2001:db8::1", "sources": allowed, "deny": denied} for n in ports]
    both = {"aggregateIPv6": "2001:db8::/48", "addresses": ["192.0.2.0/26", "2001:db8::/64"]}
    for generation, leader in ((2, "orch-1"), (3, "orch-2")):
        if leader != "orch-1":
            await operator.orchestrators.kill("orch-1")
            await operator.start(leader)
        spec = WEB | both | {"portMappings": mappings, "autoAssign": generation == 3}
        manifest = {"apiVersion": POOLS.api_version, "kind": POOLS.kind, "metadata": {"name": "web"}, "spec": spec}
        # With kubectl, which waits longer than our client: the API server needs seconds to validate 8,192 prefixes.
        await asyncio.to_thread(api.kubectl, "apply", "--server-side", "--filename=-", given=json.dumps(manifest))
        found = await operator.until(
            POOLS, "web", lambda x: x["status"]["observedGeneration"] == x["metadata"]["generation"], "it is seen"
        )
        stored = operator.orchestrators.world.read(KEYS.spec(POOLS.kind, "web"), PoolSpec)
        assert len(json.dumps(found)) > 2**18
        assert ([len(each.deny) for each in stored.port_mappings], stored.auto_assign) == ([1024] * 4, generation == 3)


async def test_a_shrinking_pool_shows_more_prefixes_than_a_manifest_may_have(operator: Operator) -> None:
    await operator.serving()
    await operator.serve("192.0.2.1")
    await operator.until(POOLS, "web", lambda found: found["status"]["addressesUsed"] == 1, "it is in use")
    await operator.apply(POOLS, "web", WEB | {"addresses": [f"192.0.2.{128 + 2 * n}/32" for n in range(64)]})
    await operator.until(ROUTES, "web", lambda found: len(found["status"]["prefixes"]) == 65, "all are shown")


def service(name: str, ranges: int) -> dict[str, Any]:
    metadata = {"name": name, "annotations": {POOL_ANNOTATION: "web"}}
    sources = [f"2001:db8:aaaa:bbbb:cccc:dddd:eeee:{0x1000 + n:x}/128" for n in range(ranges)]
    spec = {"type": "LoadBalancer", "ports": [{"port": 80}], "loadBalancerSourceRanges": sources}
    return {"metadata": metadata, "spec": spec}


async def create_largest_service(operator: Operator, name: str) -> None:
    """Create a Service that is within 100 bytes of what the cluster stores."""
    path, merge = f"{OURS.path}/{name}", "application/merge-patch+json"
    await operator.api.call("POST", OURS.path, body=service(name, 1))
    bulky = {"status": "True", "reason": "Bulk", "message": "x" * 32_000, "lastTransitionTime": "2030-03-17T10:00:00Z"}
    status = {"conditions": [bulky | {"type": f"Bulk{n}"} for n in range(44)]}
    await operator.api.call("PATCH", f"{path}/status", body={"status": status}, content=merge)
    fits, too_large = 0, 2**18 - 100
    while too_large - fits > 100:
        padding = (fits + too_large) // 2
        patch = {"metadata": {"annotations": {"padding": "x" * padding}}}
        try:
            await operator.api.call("PATCH", path, body=patch, content=merge)
            fits = padding
        except ApiError as error:
            assert error.is_too_large and not error.is_server_error, error
            too_large = padding


async def test_a_large_service_is_served_and_one_without_room_for_our_fields_is_told(operator: Operator) -> None:
    await create_largest_service(operator, "largest")
    await operator.api.call("POST", OURS.path, body=service("large", 6000))
    await operator.serving()
    await operator.until(OURS, "large", lambda found: METALLB_ANNOTATION in annotations(found), "it gets its pool")
    uid = (await operator.get(OURS, "largest"))["metadata"]["uid"]
    query = {"fieldSelector": f"regarding.uid={uid},reason=TooLarge"}
    async with asyncio.timeout(30):
        while not json.loads(await operator.api.call("GET", EVENTS.path, query))["items"]:
            await asyncio.sleep(0.2)
    assert ready(await operator.get(POOLS, "web"))
    assert not (await query_orchestrator(operator, {"cmd": "status"})).get("problems")
