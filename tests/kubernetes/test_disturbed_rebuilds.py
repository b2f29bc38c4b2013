"""Claimed addresses return although other tools copy, reorder or reinstall the objects of a rebuilt cluster."""

from orchestrator.kube.api.resources import POOLS
from orchestrator.kube.services.service import PINNED_ANNOTATION, WAITING
from tests.kubernetes import test_metallb
from tests.kubernetes.generated_services import SHARING, manifest
from tests.kubernetes.kubectl import METALLB, OURS
from tests.kubernetes.test_claimed_addresses import has, lose_cluster, with_pool
from tests.kubernetes.test_claims import release
from tests.kubernetes.test_kept_addresses import CHANGED, apply, created, either_first, settled
from tests.kubernetes.test_metallb import INGRESS, annotations, reason

cluster, operator = test_metallb.cluster, test_metallb.operator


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
