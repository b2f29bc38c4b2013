"""Which translations an agent deletes, and which inner addresses wait for that."""

from dataclasses import replace
from ipaddress import ip_address
from unittest.mock import Mock

import pytest

from dataplane.nft.egress import PROBE_ZONE
from dataplane.sync.control import SyncStatus
from dataplane.sync.translations import Translation
from fsm.records import EgressRoute
from fsm.records.egress import Collision, PathProbe
from orchestrator.egress import collisions
from orchestrator.egress.flows import Ledger, everything, release
from orchestrator.egress.limits import over_limit
from orchestrator.egress.probes import PROVEN_AFTER, _History
from orchestrator.egress.state import EgressState
from tests.support.agents.egress_settings import FABRIC, INNER, LAN, ORDER, PUBLIC, ROUTE, SERVER, SNAT
from tests.support.cli.fakes import InstantClock

NODE = FABRIC.model_copy(update={"tenants": (LAN,)})


def flow(source, answered, zone=0, answering=SERVER):
    return Translation(*(ip_address(each).packed for each in (source, SERVER, answering, answered)), zone)


ON_NODE, ON_GATEWAY = flow("10.0.0.2", INNER, LAN.table), flow(INNER, PUBLIC)


def deletes(selection, entry):
    addresses, is_outdated = selection
    return (entry.source in addresses or entry.answered in addresses) and is_outdated(entry)


def saved(config, **state):
    return Ledger(config, EgressState(**state)).recorded()


def test_an_upgrade_keeps_the_flows_of_the_routes_that_it_finds():
    ledger = Ledger(NODE, saved(NODE, tenants={"a.p": ROUTE}))
    assert ledger.admitted().tenants == {"a.p": ROUTE}
    assert not deletes(ledger.outdated(), ON_NODE)
    assert deletes(ledger.outdated(), ON_NODE._replace(zone=1002)), "the address's former tenant"
    assert not deletes(ledger.outdated(), flow("10.0.0.2", "192.0.2.7", LAN.table)), "the operator's own NAT"


@pytest.mark.parametrize(
    ("config", "tenants"),
    [
        (NODE, {}),
        (NODE, {"b.p": ROUTE}),
        (NODE, {"a.p": replace(ROUTE, inner=("10.200.0.2/32",))}),
        (FABRIC, {"a.p": ROUTE}),
        (
            FABRIC.model_copy(update={"tenants": (LAN.model_copy(update={"vpc": "b"}),)}),
            {"a.p": replace(ROUTE, vpc="b")},
        ),
    ],
    ids=["deleted", "another policy", "another address", "detached", "another VPC in the same VRF"],
)
def test_a_node_deletes_the_old_flows_before_it_routes_anything_new(config, tenants):
    state = replace(saved(NODE, tenants={"a.p": ROUTE}), tenants=tenants)
    ledger = Ledger(config, Ledger(config, state).recorded())
    assert ledger.leaving and not ledger.admitted().tenants and deletes(ledger.outdated(), ON_NODE)
    after = Ledger(config, ledger.flushed(state))
    assert not after.leaving and after.admitted().tenants == tenants


@pytest.mark.parametrize(
    ("change", "stale"),
    [
        ({"holders": {f"{INNER}/32": "b/p vpc-2/lan n"}}, True),
        ({"tenants": {f"{INNER}/32": "2001:db8:50c2:3e9::"}, "holders": {}}, True),
        ({"tenants": {}, "released": (f"{INNER}/32",)}, True),
        ({"holders": {}}, False),
    ],
    ids=["it missed the deletion", "the same without names", "released", "the names no longer fit"],
)
def test_a_gateway_serves_a_new_holder_only_after_deleting_the_old_flows(change, stale):
    state = replace(saved(FABRIC, gateways={"g": SNAT}), gateways={"g": (snat := replace(SNAT, **change))})
    ledger = Ledger(FABRIC, state)
    assert deletes(ledger.outdated(), ON_GATEWAY) == stale == (not ledger.admitted().gateways["g"].tenants)
    assert Ledger(FABRIC, ledger.flushed(state)).admitted().gateways == {"g": snat}


def test_a_gateway_deletes_again_when_a_released_address_gets_its_next_holder():
    state = saved(FABRIC, gateways={"g": replace(ORDER, released=(f"{INNER}/32",))})
    assert deletes(Ledger(FABRIC, replace(state, gateways={"g": SNAT})).outdated(), ON_GATEWAY)


def after_a_restore():
    """Return a gateway's state once it has deleted the flows of an address that the leader no longer knows."""
    state = replace(saved(FABRIC, gateways={"g": SNAT}), gateways={"g": replace(ORDER, tenants={})})
    return Ledger(FABRIC, Ledger(FABRIC, state).flushed(state)).recorded()


def test_a_gateway_deletes_late_replicas_when_an_address_lost_in_a_restore_gets_its_next_holder():
    assert not Ledger(FABRIC, after_a_restore()).stale_on_gateway
    ledger = Ledger(FABRIC, replace(after_a_restore(), gateways={"g": SNAT}))
    assert deletes(ledger.outdated(), ON_GATEWAY) and not ledger.admitted().gateways["g"].tenants


def test_a_gateway_forgets_an_address_lost_in_a_restore_after_a_last_deletion():
    state = release(after_a_restore(), Ledger(FABRIC, after_a_restore()).unlisted)
    ledger = Ledger(FABRIC, state)
    assert ledger.stale_on_gateway == {f"{INNER}/32"}
    assert Ledger(FABRIC, ledger.flushed(state)).recorded().forwarded == {}


@pytest.mark.parametrize(
    ("entry", "outdated"),
    [
        (ON_GATEWAY, False),
        (flow(INNER, INNER), True),
        (flow(INNER, "198.51.100.2"), True),
        (flow(INNER, PUBLIC, answering="10.244.0.5"), True),
        (flow("10.200.0.9", PUBLIC), True),
        (flow("10.200.0.9", "10.200.0.9"), False),
    ],
    ids=["current", "untranslated", "former public address", "the host's DNAT", "no holder", "a VPN's own"],
)
def test_a_gateway_keeps_only_the_tenants_entries_that_its_rules_would_make(entry, outdated):
    assert deletes(Ledger(FABRIC, saved(FABRIC, gateways={"g": SNAT})).outdated(), entry) == outdated


def test_cleanup_deletes_the_entries_of_both_roles_and_no_others():
    selection = everything(saved(NODE, gateways={"g": SNAT}, tenants={"a.p": ROUTE}))
    assert [deletes(selection, x) for x in (ON_NODE, ON_GATEWAY, flow("10.0.0.2", PUBLIC))] == [True, True, False]


@pytest.mark.parametrize(
    ("rounds", "result"),
    [("++", "unknown"), ("+++-", "passing"), ("+++--", "doubtful"), ("+++-----", "failing"), ("-----++", "doubtful")],
)
def test_a_gateway_is_doubtful_well_before_and_after_it_fails(rounds, result):
    history = _History(PROVEN_AFTER)
    for each in rounds:
        history.add(each == "+")
    assert history.result == result


def test_a_gateway_names_tenants_above_a_limit_that_is_not_enforced():
    sync, snat = SyncStatus(tenants={INNER: 101, "10.200.0.9": 500}), replace(SNAT, connection_limit=100)
    assert over_limit({"g": snat}, sync) == ("a/p",)
    assert over_limit({"g": replace(snat, limit_enforced=True)}, sync) == ()


def test_each_tenant_and_probe_keeps_its_own_flows_and_no_others():
    config = FABRIC.model_copy(update={"tenants": (LAN, LAN.model_copy(update={"vpc": "b", "table": 1002}))})
    probe = EgressRoute("", "", ORDER.locator, ("10.200.0.3/32",), probe=PathProbe(("10.200.0.4/32",), ()))
    tenants = {"a.p": ROUTE, "b.p": replace(ROUTE, vpc="b", inner=("10.200.0.2/32",)), "internet": probe}
    zones = {INNER: LAN.table, "10.200.0.2": 1002, "10.200.0.3": PROBE_ZONE, "10.200.0.4": PROBE_ZONE}
    state = saved(config, tenants=tenants)
    for address, own in zones.items():
        outdated = [
            x for x in zones.values() if deletes(Ledger(config, state).outdated(), flow("10.0.0.2", address, x))
        ]
        assert outdated == [each for each in zones.values() if each != own]
    assert Ledger(config, replace(state, tenants={})).leaving == {f"{address}/32" for address in zones}


def test_a_stale_address_holds_back_no_other_tenant_of_its_gateway():
    spec = replace(SNAT, tenants=SNAT.tenants | (other := {"10.200.0.2/32": "2001:db8:50c1:3ea::"}))
    state = replace(saved(FABRIC, gateways={"g": spec}), gateways={"g": replace(spec, holders={f"{INNER}/32": "new"})})
    assert Ledger(FABRIC, state).admitted().gateways["g"].tenants == other


async def test_a_tenants_first_collision_is_reported_once_and_for_a_minute(monkeypatch):
    clock, report, nat = InstantClock(), Mock(), collisions.SourceNat({LAN.table: ROUTE}, (), ())
    watch = collisions.TenantCollisions(Mock(clock=clock), lambda: nat, report, Mock())
    first, second, others = Collision(INNER, SERVER, 50), Collision(INNER, SERVER, 47), Collision(PUBLIC, SERVER, 50)

    async def after(seconds, *found):
        monkeypatch.setattr(collisions, "find_collisions", lambda *_: found)
        clock.seconds += seconds
        await watch.look()
        return watch.collisions(), report.call_count

    assert await after(0) == ((), 0)
    assert await after(5, first, second, others) == ((first, others), 1)
    assert await after(55, second, first) == ((first, others), 1)
    assert await after(55) == ((first,), 2)
    assert await after(5, second) == ((second,), 3)
