"""A rebuilt cluster's Services get their addresses back from MetalLB's own controller, and no other has them before."""

import asyncio

import pytest

from orchestrator.kube.api.resources import POOLS
from orchestrator.kube.services.service import ADDRESSES_ANNOTATION, PINNED_ANNOTATION, POOL_ANNOTATION, SERVED, WAITING
from tests.contract.kubernetes import metallb
from tests.contract.kubernetes.addresses import (
    CHANGED,
    SMALL,
    apply,
    created,
    delete,
    either_first,
    has,
    history,
    lose_cluster,
    release,
    settled,
    with_pool,
)
from tests.contract.kubernetes.metallb import cluster, operator
from tests.support.kubernetes.generated_services import manifest
from tests.support.kubernetes.kubectl import METALLB, OURS, WEB, address, annotations, ready, reason

pytestmark = pytest.mark.slow

__all__ = ["cluster", "operator"]


def ever_held(versions):
    return {(each["metadata"]["name"], address(each)) for each in versions if address(each)}


@either_first
async def test_a_full_pool_keeps_newcomers_waiting_until_a_claim_is_released(operator, cluster, eager):
    await with_pool(operator)
    services = [manifest(f"s{n}", "web", "PreferDualStack" if n == 1 else "SingleStack") for n in range(4)]
    before = await created(operator, *services)
    await lose_cluster(operator, cluster)
    greedy = manifest("greedy", "web")
    greedy["metadata"]["annotations"][ADDRESSES_ANNOTATION] = before["s0"][0]
    async with history(operator) as versions:
        await apply(operator, manifest("admin", "web"), greedy, eager=eager)
        await operator.start("orch-2")
        await with_pool(operator)
        blocked = await operator.until(OURS, "greedy", lambda x: reason(x, WAITING) == "AddressClaimed", "it is told")
        assert "bgplb claim release Service/default/s0" in str(blocked["status"])
        await apply(operator, *reversed(services[:3]), eager=eager)
        for name in ("s0", "s1", "s2"):
            await has(operator, name, *before[name])
        await operator.until(OURS, "admin", lambda x: "release Service/default/s3" in str(x["status"]), "it is told")
        pool = await operator.until(POOLS, "web", lambda x: x["status"]["addressesFree"] == 0, "it is shown as full")
        assert reason(pool, "Claimed") == "ObjectsVanished"
    assert ever_held(versions) == {(name, *before[name]) for name in ("s0", "s1", "s2")}
    assert (await release(operator, "Service/default/s3")).accepted
    await has(operator, "admin", *before["s3"])
    await operator.until(POOLS, "web", lambda found: not reason(found, "Claimed"), "no claim is left")


async def test_addresses_follow_their_prefix_into_a_renamed_pool(operator, cluster):
    await with_pool(operator)
    before = await created(operator, manifest("shop", "web"), manifest("admin", "web"))
    await lose_cluster(operator, cluster)
    await operator.start("orch-2")
    await with_pool(operator, name="public")
    await apply(operator, manifest("admin", "public"), manifest("shop", "public"))
    await operator.until(POOLS, "public", lambda x: "bgplb claim release EIPPool/web" in str(x), "the fix is named")
    assert (await release(operator, "EIPPool/web")).accepted
    await operator.until(POOLS, "public", ready, "it is served")
    assert await settled(operator) == before
    assert await operator.get(METALLB, "web") is None


async def test_services_that_name_no_pool_get_their_addresses_back_and_stay_unannotated(operator, cluster):
    await with_pool(operator, SMALL | {"autoAssign": True})
    for number, name in enumerate(("shop", "admin")):
        await metallb.serve(operator, name, "")
        await has(operator, name, f"192.0.2.{number}")
    await operator.until(POOLS, "web", metallb.reports_addresses_used(2), "both are seen")
    await lose_cluster(operator, cluster)
    await operator.start("orch-2")
    await with_pool(operator, SMALL | {"autoAssign": True})
    for number, name in ((1, "admin"), (0, "shop")):
        await metallb.serve(operator, name, "")
        await has(operator, name, f"192.0.2.{number}")
        await operator.until(OURS, name, lambda found: len(annotations(found)) == 1, "only MetalLB's is left")


async def test_what_metallb_assigned_before_the_leader_started_is_taken_back(operator, cluster):
    await with_pool(operator)
    shop, mail = manifest("shop", "web"), manifest("mail", "web")
    before = await created(operator, shop, mail)
    exported = await asyncio.to_thread(cluster.kubectl, "get", "ipaddresspool/web", "-nmetallb-system", "-ojson")
    await lose_cluster(operator, cluster)
    await asyncio.to_thread(cluster.kubectl, "create", "-f-", given=exported)
    await with_pool(operator)
    for number, each in enumerate((mail, manifest("admin", "web"))):
        await apply(operator, each, eager=True)
        await has(operator, each["metadata"]["name"], f"192.0.2.{number}")
    await operator.start("orch-2")
    await has(operator, "mail", *before["mail"])
    await apply(operator, shop)
    await has(operator, "shop", *before["shop"])
    await operator.until(OURS, "admin", lambda found: address(found) and reason(found, CHANGED), "it is told")


async def test_an_address_that_was_excluded_while_in_use_returns(operator, cluster):
    await with_pool(operator)
    before = await created(operator, shop := manifest("shop", "web"))
    await lose_cluster(operator, cluster)
    await with_pool(operator, SMALL | {"excluded": before["shop"]})
    await apply(operator, shop)
    await operator.start("orch-2")
    assert await settled(operator) == before


@pytest.mark.parametrize("verb", ["create", "apply"])
async def test_exported_services_can_be_changed_like_the_originals(operator, cluster, verb):
    await with_pool(operator)
    await with_pool(operator, WEB | {"addresses": ["192.0.2.64/32"]}, "mail")
    services = [manifest(name, "web") for name in ("moves", "asks", "leaves")]
    before = await created(operator, *services)
    await operator.until(OURS, "leaves", lambda found: PINNED_ANNOTATION in annotations(found), "it is pinned")
    exported = await asyncio.to_thread(cluster.kubectl, "get", "service", *before, "-ojson")
    await delete(operator, *services)
    await asyncio.to_thread(cluster.kubectl, verb, "-f-", given=exported)
    assert await settled(operator) == before
    changes = {
        "moves": {"metadata": {"annotations": {POOL_ANNOTATION: "mail"}}},
        "asks": {"spec": {"loadBalancerIP": "192.0.2.3"}},
        "leaves": {"metadata": {"annotations": {POOL_ANNOTATION: None}}},
    }
    for name, change in changes.items():
        await operator.api.call("PATCH", f"{OURS.path}/{name}", body=change, content="application/merge-patch+json")
    await has(operator, "moves", "192.0.2.64")
    await has(operator, "asks", "192.0.2.3")
    ours = {ADDRESSES_ANNOTATION, PINNED_ANNOTATION, "metallb.io/address-pool"}
    await operator.until(OURS, "leaves", lambda found: ours.isdisjoint(annotations(found)), "nothing is left")


async def test_a_port_of_the_servers_address_waits_for_its_service(operator, cluster):
    async def told(name, text):
        await operator.until(OURS, name, lambda found: reason(found, SERVED) and text in str(found["status"]), text)

    sharing = SMALL | {
        "sharedPorts": [{"protocol": "TCP", "port": 80}],
        "serviceAllocation": {"namespaces": ["default"]},
    }
    shop, admin = manifest("shop", "web"), manifest("admin", "web")
    await with_pool(operator, sharing)
    await created(operator, shop, admin)
    await told("admin", "belongs to the Service default/shop")
    await lose_cluster(operator, cluster)
    await operator.start("orch-2")
    await with_pool(operator, sharing)
    await apply(operator, admin)
    await told("admin", "bgplb claim release Service/default/shop")
    await apply(operator, shop)
    await told("admin", "belongs to the Service default/shop")
