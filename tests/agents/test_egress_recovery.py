"""What a node agent applies and remembers when the store's generation changes."""

from dataclasses import replace

import pytest

from fsm.records._egress import InnerClaim
from orchestrator.agents.node import _egress_recovery as recovery
from orchestrator.agents.node.egress_state import EgressState
from tests.agents.test_egress_flows import INNER, ROUTE, SNAT

KEY, ADDRESS = ("tenant", "a.p"), f"{INNER}/32"


@pytest.mark.parametrize(
    ("saved", "received", "admitted"),
    [("old", "new", True), ("old", "old", False), ("old", "", False), ("new", "", True), ("", "", True)],
    ids=["rewritten", "a backup", "an older version's backup", "a rollback of the leader", "an older leader"],
)
def test_a_backups_records_wait_for_a_leader_but_not_for_ever(saved, received, admitted):
    gate, record = recovery.RestoreGate(), replace(ROUTE, generation=received)
    state = EgressState(tenants={"a.p": replace(ROUTE, generation=saved)})
    assert gate.admits(KEY, record, state, "new") == admitted
    assert not gate.due("new", 0) and not gate.due("new", recovery.OLDER_LEADER_AFTER_S - 1)
    assert gate.due("new", recovery.OLDER_LEADER_AFTER_S) == ({} if admitted else {KEY: record})
    assert gate.admits(KEY, record, state, "new")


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
