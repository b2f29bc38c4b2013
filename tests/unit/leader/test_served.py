"""Every reader gives the same answer to whether a pool is served."""

from dataclasses import asdict, replace

import pytest

from fsm.health.service_probe import pool_outcome, unreachable_conditions
from fsm.records import Condition, EdgePoolReport, PoolSpec
from fsm.records.cluster import LocalService, PoolServices
from fsm.records.service_probes import ServiceProbeResult, ServiceTarget
from fsm.types import PoolState
from orchestrator.expose.progress import State, outcome
from orchestrator.kube.api.resources import BasicMetadata, Metadata, Object
from orchestrator.kube.services.service import Service
from orchestrator.kube.status import egress_status, service_patches, service_status
from orchestrator.kube.status import pools as kube_status
from orchestrator.leader.metrics import ReplicaSnapshot, replica_metrics
from orchestrator.notify.changes import Snapshot, observe
from orchestrator.status import view
from orchestrator.status.egress import summary
from orchestrator.status.verdict import displayed_states, verdict
from orchestrator.verify.readiness import find_obstacle
from tests.support.leader.model import KEYS
from tests.support.leader.policy_site import ONE, WEB, active

POOL = ONE.pool
SERVING_STATES = {"ActiveHealthy", "Idle", "Held", "Draining", "PeerUpdated", "StandbyAdvertising"}
OWNER_FAULTS = ["OwnerUnfit", "OwnerDown"]
OUTAGES = [*OWNER_FAULTS, "EdgeDown", "PathBlocked", "FamilyDown", "ServiceDown", "NoLocalEndpoints"]
HARMLESS = [
    "AdvertisementPending", "AgentError", "Damped", "DrainPending", "EdgeUnreachable", "FewStandbys",
    "FlowsUnprotected", "HoldPending", "Impaired", "IntentMissing", "LocalEndpointsMissing", "Makeshift",
    "ManualFailover", "ManualPending", "NoStandby", "OrderAwaited", "PartialPath", "RemovalPending", "ServiceAbsent",
    "ServiceDegraded", "ServiceRefused", "SingleGateway", "EdgesSplit", "Suspect",
]  # fmt: skip


def status_of(site):
    site.replica.sync()
    return view.status(site.server.items, KEYS, site.replica.cache, now_s=site.clock.now(), revision=0, age_ms=0)


def pool_in(status):
    return next(each for each in status["pools"] if each["name"] == POOL)


def condition(status, type_="Ready"):
    return next(each for each in status["conditions"] if each["type"] == type_)


def pool_condition(site, type_="Ready"):
    return condition(kube_status.pool_status(site.replica.cache, POOL, 1, (), None, {"type": "", "status": ""}), type_)


def answers(site, status):
    """Whether the pool is served, according to each reader."""
    known = site.replica.cache
    (gateway,) = egress_status.for_network_gateway(Object(Metadata(ONE.name)), known, {}, "now")
    (policy,) = egress_status.for_policy(Object(Metadata("web", "team")), known, True, {}, "now")
    kubernetes = {
        "EIPPool": pool_condition(site),
        "RouteAdvertisement": condition(
            kube_status.route_advertisement(known, known.pools[POOL], known.pool_specs()[POOL])[1]
        ),
        "NetworkGateway": condition(gateway.body["status"]),
        "NetworkEgressPolicy": condition(policy.body["status"]),
    }
    found = {kind: ready["status"] == "True" for kind, ready in kubernetes.items()}
    found["Service"] = (
        service_status.served_condition(Service(BasicMetadata("shop", "team")), POOL, (), known, unconfirmed=()) is None
    )
    found["policy count"] = summary(known)["served"] == 1
    if known.pools[POOL].state != PoolState.TERMINATING:  # a deletion is no outage, so these leave the pool out
        status = status | {"pools": [pool_in(status)]}
        status["verdict"] = verdict(status)
        samples = (each for metric in replica_metrics(ReplicaSnapshot(pools=known.pools)) for each in metric.samples)
        found["metric"] = POOL not in {each.labels["pool"] for each in samples if each.name == "bgplb_pool_unserved"}
        found["verdict"] = status["verdict"]["word"] != "OUTAGE"
        forward = replace(known.pool_specs()[POOL], port_mappings=(), forwards=())
        found["expose"] = outcome(status, forward).state is State.SERVED
        found["notification"] = POOL not in observe(status, Snapshot(), 0).snapshot.unserved
    if known.pools[POOL].state in SERVING_STATES and known.pools[POOL].owner:  # otherwise it waits for the move
        found["verify"] = "is not served" not in getattr(find_obstacle(pool_in(status), status["gateways"]), "text", "")
    return found


@pytest.mark.parametrize("state", PoolState)
async def test_all_status_outputs_agree_on_pool_availability_in_every_state_and_condition(state):
    site = await active(WEB)
    record, spec = site.machine(POOL), site.read(KEYS.spec("EIPPool", POOL), PoolSpec)
    without_endpoints = replace(spec, services=PoolServices((LocalService("team/shop", "192.0.2.1"),)))
    for owner in (record.owner, None):
        for kind in (None, *OUTAGES, *HARMLESS):
            conditions = (Condition(kind, "Reason", "message"),) if kind else ()
            site.put(KEYS.spec("EIPPool", POOL), without_endpoints if kind == "NoLocalEndpoints" else spec)
            site.put(KEYS.machine("pool", POOL), replace(record, state=state, owner=owner, conditions=conditions))
            status = status_of(site)  # it takes these two from the agents' reports, which show no fault here
            pool_in(status)["conditions"] = list(map(asdict, conditions))
            pool_in(status)["owner_judgement"] = "dead" if kind in OWNER_FAULTS else "healthy"
            found = answers(site, status)
            served = state in SERVING_STATES and owner is not None and kind not in OUTAGES
            assert found == dict.fromkeys(found, served), (owner, kind)


async def test_a_held_pool_with_a_dead_owner_is_neither_served_nor_advertised():
    site = await active(WEB)
    assert (await site.request("hold", POOL)).accepted
    site.power_cut(owner := site.machine(POOL).owner)
    await site.round(site.replica, ticks=8)
    assert site.state(POOL) == ("Held", owner)
    assert not any(answers(site, status_of(site)).values())
    for type_ in ("Ready", "Advertised"):
        assert [pool_condition(site, type_)[field] for field in ("status", "reason")] == ["False", "OwnerUnfit"]


async def test_a_pool_that_was_held_while_stranded_is_served_once_its_owner_is_back():
    site = await active(WEB)
    for gateway in site.gateways:
        site.power_cut(gateway)
    await site.round(site.replica, ticks=8)
    assert (await site.request("hold", POOL)).accepted
    site.power_on(site.machine(POOL).owner)
    await site.round(site.replica, ticks=40)
    assert site.machine(POOL).held_from == "Stranded"
    assert all(answers(site, status_of(site)).values())


async def test_kubernetes_conditions_report_a_pool_with_a_failed_owner_as_unserved():
    site = await active(WEB)
    site.put(KEYS.machine("pool", POOL), replace(site.machine(POOL), state="FailureDetected", owner="gw-a", cause=""))
    site.replica.sync()
    messages = {pool_condition(site, type_)["message"] for type_ in ("Ready", "Advertised", "Progressing")}
    assert messages == {"no gateway carries the pool: gw-a has failed"}


async def test_status_reports_a_dead_pool_owner_as_an_outage_even_without_a_leader():
    site = await active(WEB)
    site.power_cut(site.machine(POOL).owner)
    await site.round(ticks=8)
    assert site.machine(POOL).state == "ActiveHealthy"
    assert (verdict(status_of(site))["word"], displayed_states(status_of(site))[POOL]) == ("OUTAGE", "OwnerDown")
    status = status_of(site)
    assert "is not served" in find_obstacle(pool_in(status), status["gateways"]).text


@pytest.mark.parametrize(("silent", "expected"), [("standby", "True"), ("owner", "Unknown")])
async def test_conditions_and_the_metric_say_served_only_if_the_owner_is_confirmed(silent, expected):
    site = await active(WEB)
    known, unconfirmed = site.replica.cache, {getattr(site.machine(POOL), silent)}
    service = Service(BasicMetadata("shop", "team"), outbound="")
    served = service_status.served_condition(service, POOL, (), known, unconfirmed)
    (gateway,) = egress_status.for_network_gateway(Object(Metadata(ONE.name)), known, {}, "now", unconfirmed)
    (policy,) = egress_status.for_policy(Object(Metadata("web", "team")), known, True, {}, "now", unconfirmed)
    (write,) = service_patches.for_served(service, served, "now", lambda _: "Ready")
    assert {condition(each.body["status"])["status"] for each in (gateway, policy, write)} == {expected}
    metrics = replica_metrics(ReplicaSnapshot(pools=known.pools, confirmed_gateways=set(site.gateways) - unconfirmed))
    values = {x.labels["pool"]: x.value for each in metrics if each.name == "bgplb_pool_served" for x in each.samples}
    assert values[POOL] == (expected == "True")


@pytest.mark.parametrize(
    ("result", "word", "ready", "text"),
    [
        ("passing", "OK", "True", "pools served"),
        ("unchecked", "OK", "True", "Services are not checked: they refuse the edge's probe"),
        (None, "OK", "True", "Services are not checked: no edge reports"),
        ("pending", "UNKNOWN", "True", "has answered through {} yet"),
        ("failing", "UNKNOWN", "Unknown", "no Service answers edge-1 through {} (team/shop: no reply)"),
    ],
)
async def test_a_pool_whose_services_do_not_answer_is_in_doubt_but_stays(result, word, ready, text):
    site = await active(WEB)
    known, owner, key = site.replica.cache, site.machine(POOL).owner, KEYS.observed("edge", "edge-1", "pool", POOL)
    probe = result and ServiceProbeResult(result, "team/shop: no reply")
    site.put(key, replace(site.read(key, EdgePoolReport), service_probe=probe))
    site.replica.sync()
    await site.replica.run_pass()
    services = PoolServices(targets=(ServiceTarget("team/shop", "192.0.2.1", 80),))
    site.put(KEYS.spec("EIPPool", POOL), known.pool_specs()[POOL].with_services(services))
    found = verdict(status_of(site) | {"problems": [], "problem_codes": [], "leader": {}})  # the model has no election
    assert (found["word"], site.state(POOL)) == (word, ("ActiveHealthy", owner)), found
    assert text.format(owner) in " ".join([found["text"], *found["reasons"], *found["notes"]])
    assert (site.machine(POOL).uptime.current is None) == (ready == "True"), "doubt does not count as uptime"
    status = {"conditions": [pool_condition(site)]}
    kube_status.mark_unconfirmed(status, known.pools[POOL], ())
    assert condition(status)["status"] == ready
    metrics = replica_metrics(ReplicaSnapshot(pools={POOL: known.pools[POOL]}, confirmed_gateways=site.gateways))
    assert [each.samples[0].value for each in metrics if each.name == "bgplb_pool_served"] == [ready == "True"]


def test_a_service_that_answers_another_edge_is_only_degraded():
    results = {"edge-1": ServiceProbeResult("failing", "x"), "edge-2": ServiceProbeResult("passing")}
    assert pool_outcome(results) == "passing"
    assert [each.reason for each in unreachable_conditions("gw-a", results)] == ["NoAnswerAtSomeEdges"]
