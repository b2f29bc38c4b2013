"""Which pending Services are told of the pools. test_metallb.py has the Events on a real cluster."""

from dataclasses import replace

import pytest
from msgspec.structs import replace as edited

from orchestrator.kube.api.resources import EVENTS, BasicMetadata
from orchestrator.kube.services.allocation import _HINT
from orchestrator.kube.services.service import Service
from tests.support.kubernetes.service_claims import Leader
from tests.support.kubernetes.services import POOL

PENDING = Service(BasicMetadata("blog", "shops", "uid"))
BY_NAME = replace(POOL, auto_assign=False)
OF_ANOTHER = Service(BasicMetadata("cloud", "shops", "other"), has_ingress=True)
CASES = {
    "MetalLB has no class": ({}, BY_NAME, [PENDING], True),
    "MetalLB has another class": ({"lb_class": "mine"}, BY_NAME, [PENDING], False),
    "its class is not known yet": ({"lb_class": "auto"}, BY_NAME, [PENDING], True),
    "another balancer serves its like": ({"lb_class": "auto"}, BY_NAME, [PENDING, OF_ANOTHER], False),
    "a foreign class": ({"lb_class": "auto"}, BY_NAME, [edited(PENDING, balancer="example.net/lb")], False),
    "MetalLB has pools of its own": ({"has_foreign_pools": lambda: True}, BY_NAME, [PENDING], False),
    "it names MetalLB's pool": ({}, BY_NAME, [edited(PENDING, metallb_pool="lan")], False),
    "it requests an address": ({}, BY_NAME, [edited(PENDING, asked=("10.10.0.9",))], False),
    "it has a host name": ({}, BY_NAME, [edited(PENDING, has_ingress=True)], False),
    "the pool needs no annotation": ({}, replace(POOL, auto_assign=True), [PENDING], False),
    "the pool is another tenant's": ({}, replace(BY_NAME, namespaces=("others",)), [PENDING], False),
    "the pool is for egress": ({}, replace(BY_NAME, locator="2001:db8::/48"), [PENDING], False),
}


@pytest.mark.parametrize(("settings", "pool", "services", "is_told"), CASES.values(), ids=CASES)
async def test_a_service_is_told_once_and_only_if_the_annotation_would_help(settings, pool, services, is_told):
    leader = Leader(pool)
    controller = leader.controller
    controller._pools = replace(controller._pools, **settings)
    await leader.lists(*services)
    writes = [write for _ in range(2) for write in controller._plan((_HINT, PENDING.key))]
    assert [(write.resource, write.body["reason"]) for write in writes] == [(EVENTS, "NoPoolNamed")] * is_told
