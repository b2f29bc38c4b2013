"""What a node agent applies and remembers when the store's generation changes."""

from dataclasses import replace

import pytest

from fsm.egress.recovery import UNVERIFIED
from fsm.records.egress import InnerClaim
from orchestrator.egress import recovery
from orchestrator.egress.state import EgressState
from tests.support.agents.egress_settings import INNER, ROUTE, SNAT

KEY, ADDRESS = ("tenant", "a.p"), f"{INNER}/32"


@pytest.mark.parametrize("written_for", ["old", "", UNVERIFIED])
def test_a_backups_record_waits_until_a_leader_rewrites_it(written_for):
    gate = recovery.RestoreGate()
    assert not gate.admits(KEY, replace(ROUTE, generation=written_for), "new")
    assert not gate.due("new")
    assert gate.admits(KEY, replace(ROUTE, generation="new"), "new")
    assert not gate.due(written_for), "the rewritten record has replaced it"


def test_a_record_that_is_ahead_of_the_agent_is_applied_once_its_generation_is_accepted():
    gate, record = recovery.RestoreGate(), replace(ROUTE, generation="new")
    assert not gate.admits(KEY, record, "old")
    assert gate.due("new") == {KEY: record}
    assert not gate.due("new")


def test_a_gateway_remembers_a_removed_record_until_the_new_leader_has_answered():
    state = EgressState({"g": replace(SNAT, generation="old", reserved=InnerClaim(("10.200.0.8/32",), ("gw-c",)))})
    assert recovery.inherited_claim(state, "old") is None
    state = EgressState(inherited=recovery.claim_to_keep(state, {}, "new"))
    assert recovery.inherited_claim(state, "new") == InnerClaim((ADDRESS, "10.200.0.8/32"), ("gw-c", "n"))
    assert recovery.claim_to_keep(state, {"g": replace(SNAT, generation="new")}, "new") is None


def test_a_gateway_keeps_an_unverified_address_only_for_the_tenant_that_has_it():
    spec = replace(SNAT, unverified=("10.200.0.0/30",))
    assert recovery.without_unverified(spec, SNAT) == spec
    others = replace(SNAT, holders={ADDRESS: "b/p vpc-2/lan n"}), replace(SNAT, tenants={ADDRESS: "2001:db8:50c2::"})
    assert not any(recovery.without_unverified(spec, before).tenants for before in (None, *others))
