"""Services keep their addresses while other tools replace, restore or rewrite them, with MetalLB's own controller."""

import asyncio
import json

import pytest
import yaml

from orchestrator.kube.api.resources import POOLS
from orchestrator.kube.api.workqueue import WorkQueue
from orchestrator.kube.services import allocation
from orchestrator.kube.services.service import ADDRESSES_ANNOTATION, METALLB_ANNOTATION, POOL_ANNOTATION, WAITING
from tests.contract.kubernetes.addresses import (
    CHANGED,
    annotate,
    apply,
    created,
    delete,
    history,
    listed,
    pools,
    settled,
)
from tests.contract.kubernetes.chart import helm, objects
from tests.contract.kubernetes.metallb import cluster, operator
from tests.support.kubernetes.generated_services import POOL_SPECS, SHARING, addresses_of, manifest
from tests.support.kubernetes.kubectl import METALLB, OURS, address, annotations, reason, wait_for_address
from tests.support.waiting import until

pytestmark = pytest.mark.slow

__all__ = ["cluster", "operator", "pools"]
FIRST, SECOND, RESERVED = "192.0.2.128", "192.0.2.129", "192.0.2.140"
either_policy = pytest.mark.parametrize("policy", ["SingleStack", "PreferDualStack"])


@pytest.fixture
def mutating(cluster):
    """The chart's policy that adds MetalLB's pool annotation on admission."""

    def in_force():
        given = json.dumps(manifest("trial", "four"))
        return METALLB_ANNOTATION in cluster.kubectl("create", "--dry-run=server", "-ojson", "-f-", given=given)

    policies = [each for each in objects() if each["kind"].startswith("MutatingAdmissionPolicy")]
    cluster.apply(*policies)
    until(in_force, within_s=60, interval_s=0.2)
    yield
    cluster.kubectl("delete", "-f-", given=yaml.safe_dump_all(policies))
    until(lambda: not in_force(), within_s=60, interval_s=0.2)


async def change_pool(operator, **spec):
    await operator.apply(POOLS, "four", POOL_SPECS["four"] | {"gatewayRef": "group"} | spec)


def half(protocol, policy, traffic="Cluster"):
    """One of two Services that share an address."""
    made = manifest(protocol.lower(), "four", policy)
    made["metadata"]["annotations"][SHARING[0]] = "dns"
    made["spec"] |= {"ports": [{"port": 53, "protocol": protocol}], "selector": {"app": "dns"}}
    made["spec"]["externalTrafficPolicy"] = traffic
    return made


@pytest.mark.usefixtures("mutating")
async def test_a_forced_helm_upgrade_never_takes_an_address_away(operator, cluster, tmp_path):
    await change_pool(operator, reservations=[{"address": RESERVED, "namespace": "default", "name": "mail"}])
    await operator.until(METALLB, "four.reserved", bool, "MetalLB has it")
    services = [manifest("mail", "four"), manifest("shop", "dual"), manifest("ingress", "six", "PreferDualStack")]
    chart = tmp_path / "shop"
    (chart / "templates").mkdir(parents=True)
    (chart / "Chart.yaml").write_text("{apiVersion: v2, name: shop, version: 1.0.0}")
    (chart / "templates" / "services.yaml").write_text(yaml.safe_dump_all(services))

    async def run(*words):
        done = await asyncio.to_thread(helm, *words, f"--kubeconfig={cluster.kubeconfig()}")
        assert done.returncode == 0, done.stderr

    await run("install", "shop", str(chart))
    await wait_for_address(operator, "mail", RESERVED)
    before = await settled(operator)
    await operator.orchestrators.kill("orch-1")  # or it might repair the annotations before MetalLB reads them
    async with history(operator) as versions:
        await run("upgrade", "shop", str(chart), "--force-replace", "--server-side=false")
        await operator.start("orch-2")
        await wait_for_address(operator, "mail", RESERVED)
        await run("upgrade", "shop", str(chart), "--server-side=true")
    await run("uninstall", "shop")
    seen = {(each["metadata"]["name"], address(each)) for each in versions}
    assert seen == {(name, only) for name, (only,) in before.items()}


@either_policy
async def test_partners_that_are_edited_one_after_the_other_keep_their_address(operator, policy):
    before = await created(operator, half("TCP", policy), half("UDP", policy))
    assert before == {"tcp": [FIRST], "udp": [FIRST]}
    await apply(operator, half("TCP", policy, "Local"))
    await operator.until(OURS, "tcp", lambda found: reason(found, WAITING) or reason(found, CHANGED), "it is evicted")
    await apply(operator, half("UDP", policy, "Local"))
    assert await settled(operator) == before


@either_policy
async def test_a_service_whose_partner_does_not_follow_gets_another_address(operator, policy, monkeypatch):
    monkeypatch.setattr(allocation, "_PARTNER_WAIT_S", 2.0)
    await created(operator, half("TCP", policy), half("UDP", policy))
    await apply(operator, half("TCP", policy, "Local"))
    await operator.until(OURS, "tcp", lambda found: reason(found, CHANGED) == "AddressTaken", "it says why")
    assert await settled(operator) == {"tcp": [SECOND], "udp": [FIRST]}


async def test_an_operator_that_removes_unknown_annotations_causes_no_busy_loop(operator):
    await created(operator, manifest("gateway", "four"))
    removals = 0
    end = asyncio.get_running_loop().time() + 6
    while asyncio.get_running_loop().time() < end:
        found = await operator.get(OURS, "gateway")
        assert address(found) == FIRST
        if ADDRESSES_ANNOTATION in annotations(found):
            removals += 1
            await annotate(operator, "gateway", {ADDRESSES_ANNOTATION: None, METALLB_ANNOTATION: None})
        await asyncio.sleep(0.01)
    assert 0 < removals < 15
    await wait_for_address(operator, "gateway", FIRST)


async def test_services_restored_from_a_backup_while_metallb_restarts_keep_their_addresses(operator, cluster):
    """A backup has bgplb's annotations, but neither their field manager nor the status."""
    services = [manifest("shop", "four"), half("TCP", "PreferDualStack"), half("UDP", "SingleStack")]
    before = await created(operator, *services, manifest("running", "four", "PreferDualStack"))
    backup = [each for each in await listed(operator) if each["metadata"]["name"] != "running"]
    for each in backup:
        each["metadata"] = {field: each["metadata"][field] for field in ("name", "annotations")}
        each.update(apiVersion="v1", kind="Service")
        del each["status"], each["spec"]["clusterIP"], each["spec"]["clusterIPs"]
    cluster.kill("metallb-controller")
    try:
        await delete(operator, *services)
        await operator.until(POOLS, "four", lambda found: reason(found, "Allocatable") == "WriteFailed", "no webhook")
        given = yaml.safe_dump_all([manifest("new", "four"), *backup])
        await asyncio.to_thread(cluster.kubectl, "create", "-f-", given=given)
        await wait_for_address(operator, "shop", FIRST)
    finally:
        await asyncio.to_thread(cluster.start_metallb)
    for name in ("new", *before):
        await operator.until(OURS, name, address, name)
    assert addresses_of(await listed(operator)) == before | {"new": ["192.0.2.131"]}


@pytest.mark.parametrize(
    "allowed",
    [{"namespaces": ["ingress-system"]}, {"serviceSelectors": [{"matchLabels": {"tier": "front"}}]}],
    ids=["namespace", "labels"],
)
async def test_a_barred_service_gets_its_address_back_only_when_it_is_allowed_again(operator, allowed):
    before = await created(operator, manifest("shop", "four", "PreferDualStack"))
    async with history(operator) as versions:
        await change_pool(operator, serviceAllocation=allowed)
        await operator.until(OURS, "shop", lambda found: reason(found, WAITING) and not address(found), "it is revoked")
    held = [address(each) for each in versions]
    assert not any(held[held.index("") :])
    await change_pool(operator)
    assert await settled(operator) == before


async def test_a_mistyped_pool_name_does_not_cost_the_address(operator):
    await created(operator, manifest("shop", "four", "PreferDualStack"))
    await annotate(operator, "shop", {POOL_ANNOTATION: "fuor"})
    await operator.until(OURS, "shop", lambda found: reason(found, WAITING) == "NoSuchPool", "it says why")
    await operator.until(METALLB, "four", lambda found: found["spec"]["addresses"][-1] == f"{FIRST}/32", "last")
    await apply(operator, manifest("new", "four"))
    await operator.until(OURS, "new", address, "it has an address")
    await annotate(operator, "shop", {POOL_ANNOTATION: "four"})
    assert await settled(operator) == {"shop": [FIRST], "new": [SECOND]}


async def test_a_running_service_that_starts_to_name_its_pool_is_not_moved(operator):
    shop = manifest("shop", "four")
    await created(operator, shop)
    await delete(operator, shop)
    shop["metadata"]["annotations"] = {ADDRESSES_ANNOTATION: SECOND}
    await operator.api.call("POST", OURS.path, body=shop)
    await wait_for_address(operator, "shop", SECOND)
    await annotate(operator, "shop", {POOL_ANNOTATION: "four", ADDRESSES_ANNOTATION: None})
    assert await settled(operator) == {"shop": [SECOND]}


async def test_a_pin_in_flight_does_not_overwrite_the_address_that_the_user_has_just_chosen(operator, monkeypatch):
    send, answered = WorkQueue._send, asyncio.Event()

    async def send_late(queue, write):
        if answered.is_set() or ADDRESSES_ANNOTATION not in json.dumps(write.body):
            return await send(queue, write)
        await annotate(operator, "shop", {ADDRESSES_ANNOTATION: RESERVED})
        try:
            return await send(queue, write)
        finally:
            answered.set()

    monkeypatch.setattr(WorkQueue, "_send", send_late)
    await apply(operator, manifest("shop", "four"))
    await asyncio.wait_for(answered.wait(), 60)
    found = await operator.until(OURS, "shop", bool, "it exists")
    assert annotations(found)[ADDRESSES_ANNOTATION] == RESERVED
    await wait_for_address(operator, "shop", RESERVED)
