"""Which inner addresses the leader of a restored store keeps, holds and allocates."""

import pytest

from fsm.egress.recovery import UNVERIFIED, first_index, merge_claims, tenant_id
from fsm.keys import ObservedKey
from fsm.overlap import aggregate
from fsm.pool.effects import Write
from fsm.records import EgressReport, Request
from fsm.records.egress import MAX_CLAIMED_PREFIXES, InnerClaim
from orchestrator.leader.requests import decide
from orchestrator.status.egress import egress_notes
from orchestrator.store.identity.generation import Meta
from tests.unit.leader.egress_records import MAIL, ONE, WEB, Store, attachment_on

EVERYTHING = InnerClaim(("100.64.0.0/29",), ("gw-a", "node-9"))
FIRST = first_index("new", 6)


class Restored(Store):
    """The backup has WEB on node-1, at index 0."""

    def __init__(self):
        super().__init__()
        self.cache.meta = Meta("old")
        self.report("node-1", WEB, generation="old")
        self.cache.meta = Meta("new", accepts=("old",))

    def report(self, host, *policies, generation="new", **fields):
        attachments = tuple(attachment_on(int(host[-1]), each) for each in policies)
        report = EgressReport(attachments, generation=generation, **fields)
        self.write(Write(ObservedKey("node", host, "egress", "node"), report))
        self.settle((ONE,), WEB, MAIL)

    def forget(self, host):
        decision = decide(Request("r", "egress-forget", host), self.cache, {})
        self.write(*decision.writes)
        self.settle((ONE,), WEB, MAIL)
        return decision.accepted

    def indices(self, policy):
        return [slot.number for slot in self.cache.egress_policies()[policy.name].places.values()]


def using(policy, index):
    return {tenant_id(policy.name, policy.vpc, policy.attachment): f"100.64.0.{index + 1}/32"}


def test_a_report_from_the_backup_verifies_nothing():
    (store := Restored()).report("gw-a")
    assert store.desired("node-1", "tenant", WEB.name).generation == UNVERIFIED
    assert [store.desired(name, "egress", "one").generation for name in ("gw-a", "gw-b")] == ["new", UNVERIFIED]
    assert store.desired("gw-a", "egress", "one").unverified == ("100.64.0.1/32", "fd64::1/128")


@pytest.mark.parametrize(("routes", "index"), [(using(WEB, 0), 0), (using(WEB, 2), 2), (using(MAIL, 0), FIRST)])
def test_a_tenant_gets_the_address_that_its_node_uses_for_it_or_a_new_one(routes, index):
    (store := Restored()).report("gw-a", inherited=InnerClaim(("100.64.0.0/30",), ("node-9",)))
    store.report("node-1", WEB, inherited_routes=routes)
    assert store.indices(WEB) == [index]
    assert store.desired("node-1", "tenant", WEB.name).generation == "new"


def test_a_new_tenant_waits_for_one_gateway_only():
    (store := Restored()).report("node-2", MAIL)
    assert store.indices(MAIL) == []
    store.report("gw-a", generation="")
    assert store.indices(MAIL) == [], "a report that names no generation may be the backup's"
    store.report("gw-a")
    assert store.indices(MAIL) == [FIRST]


def test_the_lower_addresses_wait_for_every_gateway():
    (store := Restored()).report("gw-a", inherited=InnerClaim(("100.64.0.4/30",), ("node-9",)))
    store.report("node-2", MAIL)
    assert store.indices(MAIL) == []
    assert store.forget("gw-b") and store.indices(MAIL) == [1]


def test_addresses_are_held_for_an_unknown_host_through_another_restore_until_it_is_forgotten():
    (store := Restored()).report("gw-a", inherited=EVERYTHING)
    assert store.desired("gw-a", "egress", "one").reserved.prefixes == EVERYTHING.prefixes
    store.cache.meta = Meta("newer", restored_ms=1)
    store.report("gw-a", generation="newer")
    store.report("node-2", MAIL, generation="newer")
    assert store.indices(MAIL) == [] and any("node-9" in note for note in egress_notes(store.cache))
    assert not store.forget("node-8")
    assert store.forget("node-9") and store.indices(MAIL)


@pytest.mark.parametrize("behind", [{"outdated": True}, {"flushing": True}])
def test_a_returning_host_frees_the_addresses_once_its_old_routes_are_gone(behind):
    (store := Restored()).report("gw-a", inherited=EVERYTHING)
    store.report("node-9", MAIL, **behind)
    assert store.indices(MAIL) == []
    store.report("node-9", MAIL)
    assert store.indices(MAIL) == [FIRST]


def test_a_compute_node_holds_only_its_own_routes():
    (store := Restored()).report("gw-a")
    store.report("node-2", MAIL, inherited=EVERYTHING, inherited_routes=using(WEB, FIRST))
    assert store.indices(MAIL) == [FIRST + 1]


def test_a_fragmented_claim_is_shortened_and_still_covers_every_address():
    addresses = tuple(f"100.64.{n // 64}.{n % 64 * 4}/32" for n in range(MAX_CLAIMED_PREFIXES + 1))
    merged = merge_claims([InnerClaim(addresses)]).prefixes
    assert len(merged) <= MAX_CLAIMED_PREFIXES and aggregate((*merged, *addresses)) == merged
