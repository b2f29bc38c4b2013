"""Services and policies as 0.6.0 leaves them.

tests/contract/kubernetes/test_gitops.py has the Secrets of older charts.
"""

import json

import pytest

from orchestrator.kube.api.resources import Metadata, Object
from orchestrator.kube.services.allocation import ANNOTATE
from orchestrator.kube.services.service import (
    ADDRESSES_ANNOTATION,
    METALLB_ANNOTATION,
    PINNED_ANNOTATION,
    POOL_ANNOTATION,
    read_service,
)
from orchestrator.kube.status.egress_status import dated_assignment
from tests.support.kubernetes.service_claims import Leader
from tests.support.kubernetes.services import OLD

PIN = {METALLB_ANNOTATION: "web", ADDRESSES_ANNOTATION: OLD}


@pytest.mark.parametrize(("manager", "written"), [("bgplb-pool", [PIN | {PINNED_ANNOTATION: OLD}]), ("kubectl", [])])
async def test_a_pin_gets_its_marker_unless_it_is_the_users_own(manager, written):
    fields = {"f:metadata": {"f:annotations": {f"f:{name}": {} for name in PIN}}}
    metadata = {"name": "shop", "namespace": "shops", "uid": "old", "resourceVersion": "200"}
    metadata |= {
        "annotations": PIN | {POOL_ANNOTATION: "web"},
        "managedFields": [{"manager": manager, "fieldsV1": fields}],
    }
    stored = {"metadata": metadata, "status": {"loadBalancer": {"ingress": [{"ip": OLD}]}}}
    await (leader := Leader()).lists(read_service(json.dumps(stored, separators=(",", ":")).encode()))
    writes = leader.controller._plan((ANNOTATE, "shops/shop"))
    assert [write.body["metadata"]["annotations"] for write in writes] == written


@pytest.mark.parametrize(
    ("restored_ms", "at_ms"),
    [(0, 0), (5_000, 0), (15_000, 15_000), (25_000, 0)],
    ids=["never restored", "restored before its creation", "restored since", "restored in the future"],
)
def test_an_assignment_without_a_time_is_as_recent_as_a_restore_that_it_has_seen(restored_ms, at_ms):
    policy = Object(Metadata(creation_timestamp="1970-01-01T00:00:10Z"), status={"assignedGatewayNode": "out-1"})
    assert dated_assignment(policy, restored_ms, "1970-01-01T00:00:20Z") == (at_ms, "out-1")
