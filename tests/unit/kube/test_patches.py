"""API writes as a function of the state in etcd and the API: none in a steady state, and none to foreign objects."""

from collections.abc import Callable, Iterable
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from fsm.keys import MachineKey, SpecKey
from fsm.records import (
    Condition,
    LabelRequirement,
)
from fsm.types import MANUAL
from orchestrator.kube import uninstall
from orchestrator.kube.api.resources import GROUPS, PEERS, POOLS, ROUTES, BasicMetadata, Object
from orchestrator.kube.inputs.source import FINALIZER
from orchestrator.kube.metallb.ownership import MANAGED_LABELS
from orchestrator.kube.services.in_use import AddressesInUse
from orchestrator.kube.services.service import METALLB_ANNOTATION, Served, Service, read_service
from orchestrator.kube.status import patches, pools, service_patches
from orchestrator.kube.status.patches import StatusContext, Write
from orchestrator.store.cache import StoreCache
from tests.unit.kube.status_patches import (
    LATER,
    METALLB,
    MOVE,
    NOW,
    RECORD,
    WEB,
    Api,
    cache_with,
    commit,
    settled,
)


def apply_plan(api: Api, found: StoreCache, now: str = NOW, **beside: Any) -> list[Write]:
    """Do what is planned, call by call, until nothing is left."""
    done: list[Write] = []
    used = AddressesInUse()
    used.update("shops/shop", frozenset(), frozenset({"192.0.2.1", "192.0.2.2", "192.0.2.3"}))
    about = (
        StatusContext(now, used=used, gateways=pools.gateway_views(found, 0.0))
        if not beside
        else StatusContext(now, **beside)
    )
    for look, name in ((patches.for_pool, "web"), (patches.for_group, "group"), (patches.for_peer, "gw-a")):
        while write := next(iter(look(name, found, api.present(), about)), None):
            done.append(write)
            api.apply_write(write)
            assert len(done) < 30, "it never comes to rest"
    return done


def started() -> tuple[Api, StoreCache]:
    api, found = Api(), settled()
    api.make(POOLS, "web")
    api.make(GROUPS, "group")
    apply_plan(api, found)
    return api, found


def conditions(found: Object) -> dict[str, tuple[str, str]]:
    return {each["type"]: (each["status"], each["reason"]) for each in found.status["conditions"]}


def events(done: Iterable[Write]) -> list[tuple[str, str]]:
    return [(result["type"], result["reason"]) for write in done for result in write.events]


def test_pool_status_and_route_object_have_all_fields() -> None:
    api, _ = started()
    pool, route = api.objects_of(POOLS)["web"], api.objects_of(ROUTES)["web"]
    assert pool.metadata.finalizers == (FINALIZER,)
    assert {name: pool.status[name] for name in ("observedGeneration", "owner", "addressesUsed", "addressesFree")} == {
        "observedGeneration": 3, "owner": "gw-a", "addressesUsed": 3, "addressesFree": 61,
    }  # fmt: skip
    assert conditions(pool) == {
        "FinishingConnections": ("False", "NoFormerOwner"),
        "SurvivesPowerCut": ("False", "NoRange"),
        "Ready": ("True", "ActiveHealthy"),
        "Advertised": ("True", "ActiveHealthy"),
        "Progressing": ("False", "ActiveHealthy"),
        "Degraded": ("False", "ActiveHealthy"),
        "Allocatable": ("True", "PoolWritten"),
    }
    assert route.spec == {"poolRef": "web", "gatewayRef": "group"}
    assert route.status["nextHops"] == [{"edge": "edge-1", "address": "10.77.0.1"}]
    assert route.status["lastMove"]["phasesMilliseconds"] == {"withdraw": 1}
    assert (route.status["activePeer"], route.status["standbyPeer"], route.status["mtu"]) == ("gw-a", "gw-b", 1280)


def test_tunnel_peer_object_has_all_fields() -> None:
    api, _ = started()
    peer = api.objects_of(PEERS)["gw-a"]
    assert peer.spec == {"gatewayRef": "group", "nodeName": "gw-a"}
    assert peer.status["publicKey"] == "k"
    edge = {"name": "edge-1", "address": "10.77.0.1", "handshake": "Fresh", "bgp": "ESTABLISHED"}
    assert peer.status["edges"] == [edge]
    assert api.objects_of(GROUPS)["group"].status["gateways"] == 2


@pytest.mark.parametrize(("processed", "expected"), [(4, 4), (3, 3)], ids=["processed", "still pending"])
def test_every_condition_has_the_generation_that_its_status_describes(processed: int, expected: int) -> None:
    api, found = started()
    for resource, name in ((POOLS, "web"), (GROUPS, "group")):
        obj = api.objects_of(resource)[name]
        api.objects_of(resource)[name] = Object(msgspec.structs.replace(obj.metadata, generation=4), {}, obj.status)
    apply_plan(api, found, processed_generation=processed, gateways=pools.gateway_views(found, 0.0))
    for resource, generation in ((POOLS, expected), (GROUPS, expected), (PEERS, 3), (ROUTES, 3)):
        (obj,) = api.objects_of(resource).values()
        assert {each["observedGeneration"] for each in obj.status["conditions"]} == {generation}, resource.kind


def test_an_uninstall_leaves_a_condition_of_the_current_generation() -> None:
    api, _ = started()
    status = uninstall._final_status(api.objects_of(POOLS)["web"], LATER)
    assert {(each["type"], each["observedGeneration"]) for each in status["conditions"]} == {
        ("Ready", 3), ("Allocatable", 3),
    }  # fmt: skip


@pytest.mark.parametrize(
    "plan",
    [
        lambda service: service_patches.for_waiting(service, ("PoolFull", "why"), NOW),
        lambda service: service_patches.for_address_change(service, ("AddressTaken", "why"), NOW, str),
        lambda service: service_patches.for_served(service, Served("PortTaken", "why"), NOW, str),
    ],
    ids=["Waiting", "AddressChanged", "Served"],
)
def test_a_services_condition_follows_its_generation_without_another_event(
    plan: Callable[[Service], Iterable[Write]],
) -> None:
    def planned(generation: int, before: Write | None) -> list[Write]:
        service = {"metadata": {"generation": generation}} | (before.body or {} if before else {})
        return list(plan(read_service(msgspec.json.encode(service))))

    (first,) = planned(1, None)
    assert planned(1, first) == []
    (second,) = planned(2, first)
    written = [((each.body or {})["status"]["conditions"][0], len(each.events)) for each in (first, second)]
    assert [(entry["observedGeneration"], count) for entry, count in written] == [(1, 1), (2, 0)]


def test_a_message_that_the_api_server_would_refuse_is_cut() -> None:
    api, found = started()
    apply_plan(api, found, problems={("EIPPool", "web"): ("\N{EURO SIGN}" * 20_000,)})
    (degraded,) = (x for x in api.objects_of(POOLS)["web"].status["conditions"] if x["type"] == "Degraded")
    assert degraded["message"].endswith(" ...")
    assert 32_000 < len(degraded["message"].encode()) <= 32_768


def test_unchanged_state_plans_no_api_write() -> None:
    api, found = started()
    assert apply_plan(api, found, LATER) == []


def test_pool_conditions_last_transition_time_changes_only_with_its_status() -> None:
    api, found = started()
    commit(found, (MachineKey("pool", "web"), replace(RECORD, state="Stranded")))
    apply_plan(api, found, LATER)
    times = {each["type"]: each["lastTransitionTime"] for each in api.objects_of(POOLS)["web"].status["conditions"]}
    assert (times["Ready"], times["Progressing"]) == (LATER, NOW)


def test_pool_move_emits_an_event_but_pool_creation_does_not() -> None:
    api, found = Api(), settled()
    api.make(POOLS, "web")
    assert events(apply_plan(api, found)) == []
    move = {**MOVE, "from": "gw-a", "to": "gw-b", "started_ms": 1_900_000_009_000}
    commit(found, (MachineKey("pool", "web"), replace(RECORD, owner="gw-b", epoch=8, last_move=move)))
    assert events(apply_plan(api, found)) == [("Normal", "Moved")]


@pytest.mark.parametrize("is_late", [False, True], ids=["measured in time", "measured later"])
def test_the_event_of_a_move_gives_its_cause_and_outage(is_late: bool) -> None:
    api, found = started()
    move = MOVE | {"from": "gw-a", "to": "gw-b", "started_ms": 1_900_000_009_000, "event": "PlanExecuted"}
    move |= {"cause": "the edge failed over", "evidence": {"bfd": "down", "edge": "edge-1"}}
    measured = move | {"outage_estimate_ms": 902.3}
    notes: list[tuple[str, str]] = []
    for step in (move, measured, measured) if is_late else (measured, measured):
        commit(found, (MachineKey("pool", "web"), replace(RECORD, owner="gw-b", epoch=8, last_move=step)))
        notes += ((each["reason"], each["note"]) for write in apply_plan(api, found) for each in write.events)
    why, outage = "bfd down, seen by edge-1 (the edge failed over)", "from gw-a to gw-b, outage about 902 ms"
    late = [("Moved", f"from gw-a to gw-b: {why}"), ("OutageMeasured", f"traffic has resumed after the move {outage}")]
    assert notes == (late if is_late else [("Moved", f"{outage}: {why}")])


def test_degradation_and_recovery_emit_one_event_each() -> None:
    api, found = started()
    damped = Condition("Damped", "TooManyMoves", "4 moves within a minute")
    commit(found, (MachineKey("pool", "web"), replace(RECORD, conditions=(damped,))))
    assert events(apply_plan(api, found)) == [("Warning", "Damped")]
    assert events(apply_plan(api, found)) == []
    commit(found, (MachineKey("pool", "web"), RECORD))
    assert events(apply_plan(api, found)) == [("Normal", "Recovered")]


def test_claimed_addresses_that_stay_open_degrade_the_pool() -> None:
    api, found = started()
    assert events(apply_plan(api, found, left_open="9 stay open")) == [("Warning", "ClaimedAddressesOpen")]
    assert conditions(api.objects_of(POOLS)["web"])["Degraded"] == ("True", "ClaimedAddressesOpen")


def test_manual_failover_does_not_mark_a_pool_degraded() -> None:
    api, found = started()
    commit(found, (MachineKey("pool", "web"), replace(RECORD, conditions=(Condition(MANUAL, "ByOrderOnly", "so"),))))
    assert events(apply_plan(api, found)) == []
    assert conditions(api.objects_of(POOLS)["web"])["Degraded"] == ("False", "ActiveHealthy")


def test_rejected_pool_edit_sets_a_condition_and_the_pool_stays_ready() -> None:
    api, found = started()
    said = {("EIPPool", "web"): ("spec.addresses[0]: a prefix",)}
    assert events(apply_plan(api, found, problems=said)) == [("Warning", "Refused")]
    assert conditions(api.objects_of(POOLS)["web"])["Ready"] == ("True", "ActiveHealthy")
    assert conditions(api.objects_of(POOLS)["web"])["Degraded"] == ("True", "Refused")


def test_metallb_pool_mirrors_our_prefixes_and_drift_is_reverted() -> None:
    api, found = started()
    pool = api.objects_of(METALLB)["web"]
    assert (pool.spec["addresses"], pool.spec["autoAssign"], pool.metadata.labels) == (
        ["192.0.2.0/26"],
        False,
        MANAGED_LABELS,
    )
    api.objects_of(METALLB)["web"] = Object(pool.metadata, pool.spec | {"addresses": ["198.51.100.0/24"]})
    assert [write.resource for write in apply_plan(api, found)] == [METALLB]
    assert api.objects_of(METALLB)["web"].spec == pool.spec


def test_foreign_metallb_pool_is_not_written_and_is_reported() -> None:
    api, found = Api(), settled()
    api.make(POOLS, "web")
    api.make(METALLB, "web", {"addresses": ["198.51.100.0/24"]})
    assert METALLB not in {write.resource for write in apply_plan(api, found)}
    assert conditions(api.objects_of(POOLS)["web"])["Allocatable"] == ("False", "ForeignPool")


def test_metallb_pool_gets_deduplicated_selectors() -> None:
    """A duplicate selector makes MetalLB reject changes to all pools."""
    front = (LabelRequirement("tier", "In", ("front",)),)
    spec = replace(WEB, namespace_selectors=(front, front), service_selectors=(front,), avoid_buggy_ips=True)
    result = pools.address_pools(spec, AddressesInUse())["web"]
    selector = {"matchExpressions": [{"key": "tier", "operator": "In", "values": ["front"]}]}
    assert result["avoidBuggyIPs"]
    assert result["serviceAllocation"] == {
        "priority": 0, "namespaces": ["ingress"], "namespaceSelectors": [selector], "serviceSelectors": [selector],
    }  # fmt: skip


@pytest.mark.parametrize(
    ("wanted", "metallb_pool", "ours", "annotations"),
    [
        ("web", None, False, {METALLB_ANNOTATION: "web"}),
        ("web", "old", True, {METALLB_ANNOTATION: "web"}),
        (None, "web", True, {}),
        ("web", "web", False, None),
        (None, "theirs", False, None),
        (None, None, False, None),
    ],
)
def test_metallb_annotation_is_set_as_desired_and_removed_only_if_ours(
    wanted: str | None, metallb_pool: str | None, ours: bool, annotations: dict[str, str] | None
) -> None:
    service = Service(
        BasicMetadata("shop", "web"), metallb_pool=metallb_pool, ours=frozenset({METALLB_ANNOTATION} if ours else ())
    )
    calls = service_patches.for_service(service, {METALLB_ANNOTATION: wanted} if wanted else {})
    done = [(write.resource.namespace, write.subresource, write.body) for write in calls]
    body = {"metadata": {"annotations": annotations}} if annotations else {}
    assert done == ([("web", "status", body)] if annotations is not None else [])


def test_pool_is_ready_but_not_allocatable_without_metallb() -> None:
    api, found = Api(absent="MetalLB is not installed here"), settled()
    api.make(POOLS, "web")
    apply_plan(api, found)
    assert conditions(api.objects_of(POOLS)["web"])["Allocatable"] == ("False", "MetalLBAbsent")
    assert conditions(api.objects_of(POOLS)["web"])["Ready"] == ("True", "ActiveHealthy")


def test_deleted_pool_is_finalized_once_its_records_are_gone() -> None:
    api, found = started()
    pool = api.objects_of(POOLS)["web"]
    going = msgspec.structs.replace(pool.metadata, deletion_timestamp=LATER)
    api.objects_of(POOLS)["web"] = Object(going, pool.spec, pool.status)
    commit(found, (SpecKey("EIPPool", "web"), replace(WEB, deleted=True)))
    apply_plan(api, found)
    assert api.objects_of(POOLS) and api.objects_of(METALLB), "an edge may still send to it"
    commit(found, (SpecKey("EIPPool", "web"), None), (MachineKey("pool", "web"), None))
    assert [(write.resource, write.body is None) for write in apply_plan(api, found)] == [
        (METALLB, True), (POOLS, False), (ROUTES, True),
    ]  # fmt: skip
    assert not api.objects_of(POOLS)


def test_emptied_etcd_leaves_the_metallb_pool_addresses_and_the_pool_finalizer_in_place() -> None:
    api, _ = started()
    apply_plan(api, cache_with())
    assert api.objects_of(METALLB)["web"].spec["addresses"] == ["192.0.2.0/26"]
    assert api.objects_of(POOLS)["web"].metadata.finalizers == (FINALIZER,)


@pytest.mark.parametrize(("spec", "record", "goes"), [(True, "", True), (False, "web", True), (False, "other", False)])
def test_without_its_pool_object_a_metallb_pool_goes_only_if_etcd_shows_the_deletion(
    monkeypatch: pytest.MonkeyPatch, spec: bool, record: str, goes: bool
) -> None:
    api, _ = started()
    del api.objects_of(POOLS)["web"]
    monkeypatch.setattr(StoreCache, "deleted_pools", lambda _: {"1": SimpleNamespace(name=record)})
    found = cache_with(*[(SpecKey("EIPPool", "web"), replace(WEB, deleted=True))] * spec)
    writes = patches.for_pool("web", found, api.present(), StatusContext(NOW))
    assert [write.body for write in writes if write.resource == METALLB] == [None] * goes


def test_a_finalizer_is_removed_only_from_the_same_object_and_by_its_own_manager() -> None:
    api = Api()
    api.make(GROUPS, "group", finalizers=(FINALIZER,), deletion_timestamp=NOW)
    (write,) = patches.for_group("group", cache_with(), api.present(), StatusContext(NOW))
    body = {"metadata": {"finalizers": []}}
    assert write == Write(GROUPS, "group", body, uid="uid-group", manager=patches.FINALIZER_MANAGER)
