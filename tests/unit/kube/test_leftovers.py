"""What is removed after a server-side apply, when a restore has made another manager own bgplb's fields."""

import json

import pytest

from orchestrator.kube.api.resources import POOLS, SERVICES
from orchestrator.kube.inputs.source import FINALIZER
from orchestrator.kube.services.service import PUBLIC_ANNOTATION, SERVED, WAITING
from orchestrator.kube.status.leftovers import removal_patch
from orchestrator.kube.status.patches import FINALIZER_MANAGER, Write
from orchestrator.kube.status.service_patches import SERVED_MANAGER, WAITING_MANAGER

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


@pytest.mark.parametrize(
    ("manager", "body", "annotations"),
    [
        (SERVED_MANAGER, {"metadata": {"annotations": {PUBLIC_ANNOTATION: "203.0.113.1"}}}, [PUBLIC_ANNOTATION]),
        (SERVED_MANAGER, {}, ["note"]),
        (WAITING_MANAGER, {}, [PUBLIC_ANNOTATION]),
        ("bgplb", {}, [PUBLIC_ANNOTATION]),
    ],
)
def test_a_service_without_leftovers_is_not_patched(manager, body, annotations):
    write = Write(SERVICES, "shop", body, "status", manager=manager)
    assert patch_for(write, {"loadBalancer": {}}, annotations=dict.fromkeys(annotations, "")) is None


@pytest.mark.parametrize("sent", [[], [FINALIZER]])
@pytest.mark.parametrize("found", [[], [FINALIZER]])
def test_only_our_finalizer_goes_and_only_if_the_write_removed_it(sent, found):
    write = Write(POOLS, "web", {"metadata": {"finalizers": sent}}, manager=FINALIZER_MANAGER)
    patch = patch_for(write, {"phase": "Active"}, finalizers=["other", *found])
    assert patch == ({"metadata": VERSION | {"finalizers": ["other"]}} if found and not sent else None)


def test_a_pool_loses_omitted_fields_and_conditions_but_not_another_controllers_condition():
    sent, foreign = {"type": "Advertised"}, {"type": "Audited"}
    write = Write(POOLS, "web", {"status": {"conditions": [sent], "standbys": ["gw-b"], "path": {"mtu": 1}}}, "status")
    found = {"conditions": [sent, foreign], "owner": "gw-a"}
    assert patch_for(write, found) == {"metadata": VERSION, "status": {"owner": None}}
    found["conditions"].append({"type": "Degraded"})
    assert patch_for(write, found)["status"] == {"owner": None, "conditions": [sent, foreign]}
    assert patch_for(Write(POOLS, "web", {}), found) is None
