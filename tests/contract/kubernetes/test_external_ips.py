"""Addresses in `spec.externalIPs` count as used, with MetalLB's own controller."""

import pytest

from orchestrator.doctor.cluster import check_cluster
from orchestrator.doctor.finding import Severity
from orchestrator.kube.api.resources import POOLS
from orchestrator.kube.services import in_use
from orchestrator.kube.services.service import ADDRESSES_ANNOTATION, POOL_ANNOTATION, WAITING
from orchestrator.kube.status import patches
from orchestrator.process.clock import BootClock
from tests.contract.kubernetes.takeover import address_changes, cluster, create, operator
from tests.support.kubernetes.generated_services import manifest
from tests.support.kubernetes.kubectl import (
    METALLB,
    OURS,
    annotations,
    query_orchestrator,
    ready,
    reason,
    wait_for_address,
)

pytestmark = pytest.mark.slow

__all__ = ["cluster", "operator"]
WEB, FIRST, SECOND = {POOL_ANNOTATION: "web"}, "192.0.2.8", "192.0.2.9"


@pytest.fixture(autouse=True)
async def pool(operator):
    await operator.apply(POOLS, "web", {"addresses": ["192.0.2.8/29"], "gatewayRef": "group"})
    await operator.until(METALLB, "web", bool, "MetalLB has it")
    await operator.until(POOLS, "web", ready, "it has a status")


async def list_address(operator, address, port=80):
    await operator.apply(OURS, "dns", {"externalIPs": [address], "ports": [{"port": port}]})


async def offers(operator, *ranges):
    await operator.until(METALLB, "web", lambda found: found["spec"]["addresses"] == [*ranges], f"it has {ranges}")


async def test_the_address_of_a_cluster_ip_service_is_used_until_that_is_deleted(operator):
    await list_address(operator, FIRST)
    await offers(operator, "192.0.2.9-192.0.2.15")
    await create(operator, "shop", WEB)
    await wait_for_address(operator, "shop", SECOND)
    found = await operator.until(POOLS, "web", lambda found: found["status"]["addressesUsed"] == 2, "both count")
    assert found["status"]["addressesFree"] == 6
    report = await query_orchestrator(operator, {"cmd": "addresses", "pool": "web"})
    assert "default/dns" in str(report)
    findings = await check_cluster(operator.api, BootClock(), "metallb-system")
    assert {each.word for each in findings if each.part == "metallb"} == {Severity.OK}
    await operator.delete(OURS, "dns")
    await offers(operator, "192.0.2.8/29")


async def test_a_service_that_was_faster_than_the_leader_gets_another_address(operator, monkeypatch):
    with monkeypatch.context() as slow:
        slow.setattr(patches, "_metallb_pools", lambda *_: ())
        await list_address(operator, FIRST)
        await operator.until(POOLS, "web", lambda found: found["status"].get("addressesUsed"), "it is seen")
        assert await create(operator, "shop", WEB) == FIRST
    await list_address(operator, FIRST, port=81)
    await wait_for_address(operator, "shop", SECOND)
    assert not reason(await operator.get(OURS, "shop"), "networking.example.net/AddressChanged")


async def test_a_service_that_cannot_be_evicted_in_time_keeps_the_address_and_is_reported(operator, monkeypatch):
    monkeypatch.setattr(in_use, "EVICTION_LIMIT_S", 0.5)
    monkeypatch.setattr(patches, "_metallb_pools", lambda *_: ())
    await list_address(operator, FIRST)
    await operator.until(POOLS, "web", lambda found: found["status"].get("addressesUsed"), "it is seen")
    await create(operator, "shop", WEB)
    await wait_for_address(operator, "shop", FIRST)
    await operator.until(POOLS, "web", lambda found: reason(found, "Degraded") == "AddressUsedTwice", "it says so")


async def test_a_service_in_service_keeps_an_address_that_another_lists(operator):
    await create(operator, "shop", WEB)
    await wait_for_address(operator, "shop", FIRST)
    async with address_changes(operator) as changes:
        await list_address(operator, FIRST)
        found = await operator.until(POOLS, "web", lambda x: reason(x, "Degraded") == "AddressUsedTwice", "it says so")
        assert "default/dns" in str(found["status"]["conditions"])
        await list_address(operator, FIRST, port=53)
        await operator.until(POOLS, "web", lambda x: reason(x, "Degraded") == "ActiveHealthy", "they share it")
    assert not changes
    await operator.delete(OURS, "shop")
    await offers(operator, "192.0.2.9-192.0.2.15")
    await create(operator, "shop", WEB)
    await wait_for_address(operator, "shop", FIRST)


async def test_a_request_for_a_listed_address_succeeds_unless_its_port_is_taken(operator):
    assert await create(operator, "own", WEB | {ADDRESSES_ANNOTATION: SECOND}, externalIPs=[SECOND]) == SECOND
    await list_address(operator, FIRST)
    await offers(operator, "192.0.2.9-192.0.2.15")
    shop = manifest("shop", "web")
    annotations(shop)[ADDRESSES_ANNOTATION] = FIRST
    await operator.api.apply(f"{OURS.path}/shop", shop, "kubectl")
    found = await operator.until(OURS, "shop", lambda found: reason(found, WAITING) == "AddressTaken", "it says so")
    assert "default/dns" in str(found["status"])
    await list_address(operator, FIRST, port=53)
    await wait_for_address(operator, "shop", FIRST)


async def test_a_new_leader_never_offers_a_listed_address(operator):
    await list_address(operator, FIRST)
    await offers(operator, "192.0.2.9-192.0.2.15")
    generation = (await operator.get(METALLB, "web"))["metadata"]["generation"]
    await operator.orchestrators.kill("orch-1")
    await operator.start("orch-2")
    await create(operator, "shop", WEB)
    await wait_for_address(operator, "shop", SECOND)
    assert (await operator.get(METALLB, "web"))["metadata"]["generation"] == generation
