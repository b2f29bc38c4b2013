"""What is removed after a server-side apply, when a restore has made another manager own bgplb's fields."""

import json

from orchestrator.kube.api.resources import POOLS, SERVICES
from orchestrator.kube.services.service import PUBLIC_ANNOTATION, SERVED, WAITING
from orchestrator.kube.status._leftovers import removal_patch
from orchestrator.kube.status._service_patches import SERVED_MANAGER
from orchestrator.kube.status.patches import Write

VERSION = {"resourceVersion": "7"}


def patch_for(write, status, **metadata):
    return removal_patch(write, json.dumps({"metadata": VERSION | metadata, "status": status}).encode(), str)


def test_only_surplus_entries_of_a_status_cost_a_second_write():
    shop, mail, old = ({"service": name, "addresses": ("192.0.2.1",)} for name in ("shop", "mail", "old"))
    write = Write(POOLS, "web", {"status": {"released": [shop, mail], "outbound": {}}}, "status")
    assert patch_for(write, {"released": [mail, shop], "outbound": {}}) is None
    status = patch_for(write, {"released": [old, shop, mail], "outbound": {"old": 1}})["status"]
    assert ([each["service"] for each in status["released"]], status["outbound"]) == (["shop", "mail"], {"old": None})


def test_a_service_loses_only_the_fields_of_the_writes_manager():
    write = Write(SERVICES, "shop", {}, "status", manager=SERVED_MANAGER)
    status = {"loadBalancer": {}, "conditions": [{"type": SERVED}, {"type": WAITING}]}
    assert patch_for(write, status, annotations={PUBLIC_ANNOTATION: "203.0.113.1", "note": ""}) == {
        "metadata": VERSION | {"annotations": {PUBLIC_ANNOTATION: None}},
        "status": {"conditions": [{"type": WAITING}]},
    }
