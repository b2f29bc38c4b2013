"""VPC ids and attachment names may have capitals, and keep them from the manifest to the node's report."""

from dataclasses import replace

import pytest
from pydantic import ValidationError

from fsm.records import EgressReport, EgressRoute
from orchestrator.config.problems import ConfigError
from orchestrator.egress import state as egress_state
from orchestrator.manifests.egress import NetworkEgressPolicyManifestSpec
from orchestrator.store.schema import admission
from orchestrator.store.schema.records import encode
from tests.support.config.egress_texts import LAN, read

UPPER = LAN | {"vpc": "0jU3kLm9Zx", "name": "4Gf"}
LOWER = {"vpc": "0ju3klm9zx", "name": "4Gf", "interface": "tenant2", "vrf": "vrf2", "table": 1002}


def test_a_policy_serves_only_the_vpc_with_the_same_case():
    spec = NetworkEgressPolicyManifestSpec.model_validate({"vpcRef": "0jU3kLm9Zx", "vpcAttachmentRef": "4Gf"})
    route = EgressRoute(spec.vpc_ref, spec.vpc_attachment_ref, "2001:db8:50a1::/48", ("100.64.0.1/32",))
    state = replace(egress_state.EgressState(), tenants={"team.internet": route})
    routes = egress_state.kernel_state(read(tenants=[UPPER, LOWER]).egress, state, None).routes
    assert {each.table for each in routes if each.prefix == "0.0.0.0/0" and each.encap} & {1001, 1002} == {1001}


def test_the_store_admits_a_report_with_both_ids():
    report = EgressReport(egress_state.attachments(read(tenants=[UPPER, LOWER]).egress))
    admitted = admission.admit_as(EgressReport, "key", encode(report))
    assert [attachment.vpc for attachment in admitted.attachments] == ["0jU3kLm9Zx", "0ju3klm9zx"]


@pytest.mark.parametrize("bad", ["", "-Ab", "Ab-", "A_b", "A.b", "A/b", "\u00c4b", "Ab\n", "A" * 64])
def test_manifests_and_node_configuration_refuse_the_same_ids(bad):
    with pytest.raises(ValidationError, match="a case-sensitive id"):
        NetworkEgressPolicyManifestSpec.model_validate({"vpcRef": bad, "vpcAttachmentRef": "lan"})
    with pytest.raises(ConfigError, match=r"egress.tenants\[0\].vpc: .* a case-sensitive id"):
        read(tenants=[LAN | {"vpc": bad}])
