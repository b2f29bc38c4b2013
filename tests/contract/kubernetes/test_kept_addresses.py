"""Recreated and edited Services keep their addresses, with MetalLB's own controller."""

import asyncio
import json
import random

import pytest

from fsm.overlap import span
from fsm.records import PoolSpec
from orchestrator.kube.api.resources import EVENTS, POOLS
from orchestrator.kube.services.in_use import AddressesInUse
from orchestrator.kube.services.service import (
    ADDRESSES_ANNOTATION,
    POOL_ANNOTATION,
    WAITING,
    read_service,
)
from orchestrator.kube.services.service_annotations import pending_reason
from tests.contract.kubernetes.addresses import CHANGED, apply, created, delete, either_first, listed, pools, settled
from tests.contract.kubernetes.metallb import cluster, operator
from tests.support.kubernetes.generated_services import POOL_SPECS, addresses_of, generate, manifest
from tests.support.kubernetes.kubectl import METALLB, OURS, address, annotations, reason

pytestmark = pytest.mark.slow

__all__ = ["cluster", "operator", "pools"]


@either_first
@pytest.mark.timeout(600, func_only=True)
async def test_a_hundred_generated_services_get_their_addresses_back(operator, eager):
    rng = random.Random(eager)
    services = generate(rng, 100)
    await apply(operator, *services)
    before = await settled(operator)
    assert len({each[0] for each in before.values()}) < 95, "some share an address"
    for count in (100, 30):  # the second round leaves partners in place
        chosen = rng.sample(services, count)
        await delete(operator, *chosen)
        await apply(operator, *rng.sample(chosen, count), eager=eager)
        assert await settled(operator) == before
    assert not [each for each in await listed(operator) if reason(each, CHANGED)]


async def test_metallb_refuses_exactly_the_requests_that_bgplb_explains(operator):
    rng = random.Random(7)
    services = generate(rng, 60)
    for index, each in enumerate(services):
        number = rng.randrange(1, 6) if index < 45 else index  # the last ones have no rival
        asked = [f"192.0.2.{64 + number}", f"2001:db8:2:1::{number}"]
        families = each["spec"].get("ipFamilies") if index < 45 else ["IPv4"]
        wanted = ",".join(asked[family == "IPv6"] for family in families or ("IPv4", "IPv6"))
        each["metadata"]["annotations"] |= {POOL_ANNOTATION: "dual", ADDRESSES_ANNOTATION: wanted}
    await apply(operator, *sorted(services, key=lambda each: "allow-shared-ip" not in json.dumps(each)))
    for each in services:
        name = each["metadata"]["name"]
        await operator.until(OURS, name, lambda found: bool(address(found)) != bool(reason(found, WAITING)), name)
    found = {each.key: each for each in (read_service(json.dumps(each).encode()) for each in await listed(operator))}
    used = AddressesInUse(found.get)
    for key, service in found.items():
        used.update(key, frozenset(), service.addresses)
    pool = PoolSpec("dual", "192.0.2.0/24", tuple(POOL_SPECS["dual"]["addresses"]), "group")
    reasons = {key: pending_reason(each, pool, used, ("", ""), each.balancer) for key, each in found.items()}
    assert {key for key, why in reasons.items() if why} == {key for key, each in found.items() if not each.addresses}
    assert {why[0] for why in reasons.values() if why} == {"AddressTaken", "FamilyMismatch"}
    assert any(len(holders) > 1 for _, holders in used.holders(span("192.0.2.0/24")))


@either_first
async def test_services_recreated_without_a_leader_get_their_addresses_back(operator, eager):
    """In reverse order, so that MetalLB alone would make them swap."""
    policies = ("PreferDualStack", "SingleStack", "SingleStack", "PreferDualStack")
    services = [manifest(f"s{number}", "four", policy) for number, policy in enumerate(policies)]
    before = await created(operator, *services)
    await operator.orchestrators.kill("orch-1")
    await delete(operator, *services)
    await apply(operator, *reversed(services), eager=eager)
    if eager:
        await operator.until(OURS, "s0", address, "MetalLB has acted")
        assert addresses_of(await listed(operator)) != before
    await operator.start("orch-2")
    assert await settled(operator) == before


async def test_a_new_service_leaves_released_addresses_for_last(operator):
    old = manifest("old", "four")
    assert await created(operator, old) == {"old": ["192.0.2.128"]}
    await delete(operator, old)
    await operator.until(METALLB, "four", lambda found: found["spec"]["addresses"][-1] == "192.0.2.128/32", "last")
    await operator.until(POOLS, "four", lambda found: found["status"].get("released"), "it is on record")
    await asyncio.sleep(1)  # MetalLB does not say when it has read a pool
    assert await created(operator, manifest("new", "four"), old) == {"old": ["192.0.2.128"], "new": ["192.0.2.129"]}


@pytest.mark.parametrize("policy", ["SingleStack", "PreferDualStack"])
async def test_a_lost_address_is_reported_until_the_service_is_recreated(operator, policy):
    shop, rival = manifest("shop", "four", policy), manifest("rival", "four")
    await created(operator, shop)
    rival["metadata"]["annotations"][ADDRESSES_ANNOTATION] = "192.0.2.128"
    await delete(operator, shop)
    await apply(operator, rival)
    await operator.until(OURS, "rival", address, "it takes the address")
    await apply(operator, shop)
    found = await operator.until(OURS, "shop", lambda found: reason(found, CHANGED) == "AddressTaken", "it says why")
    await delete(operator, rival)
    assert await settled(operator) == {"shop": ["192.0.2.129"]}, "a second change would do harm"
    events = json.loads(await operator.api.call("GET", EVENTS.in_namespace("default").path))["items"]
    about = (found["metadata"]["uid"], "AddressChanged")
    (note,) = (each["note"] for each in events if (each["regarding"].get("uid"), each["reason"]) == about)
    assert "192.0.2.129 because its previous address 192.0.2.128 is in use by the Service default/rival" in note
    await delete(operator, shop)
    assert await created(operator, shop) == {"shop": ["192.0.2.129"]}
    assert not reason(await operator.get(OURS, "shop"), CHANGED)


async def test_a_change_of_the_family_policy_keeps_the_address(operator):
    lower = manifest("lower", "dual")
    await created(operator, lower, manifest("shop", "dual"))
    await delete(operator, lower)
    for policy, count in (("RequireDualStack", 2), ("SingleStack", 1), ("PreferDualStack", 2)):
        await apply(operator, manifest("shop", "dual", policy))

        def pinned(found, count=count):
            has = sorted(address(found).split())
            return len(has) == count and annotations(found).get(ADDRESSES_ANNOTATION) == ",".join(has)

        found = await operator.until(OURS, "shop", pinned, policy)
        assert "192.0.2.65" in address(found).split()
        assert not reason(found, CHANGED)
