"""Derives whether each pool is served from the agents' reports, so that status is correct without a leader."""

from collections.abc import Mapping

from msgspec import to_builtins

from fsm.backend import conditions as backends
from fsm.health.availability import blocks, health_for_pool, is_observed, kubernetes_conditions, path_conditions
from fsm.health.features import Requirements, filter_snapshot, gateways_for, requirements_of
from fsm.health.gateway import GatewayView, HealthSnapshot, assess_gateway
from fsm.health.local_traffic import ENDPOINTS_MISSING
from fsm.health.names import NAME_CONDITIONS, current_answers, name_conditions
from fsm.health.service import SERVICE_DEGRADED, basis_conditions, service_conditions, with_edge_evidence
from fsm.health.service_probe import (
    latest_results,
    pool_outcome,
    probe_results,
    unchecked_conditions,
    unreachable_conditions,
)
from fsm.health.shared_ports import SERVICE_REFUSED
from fsm.health.standby import absent_on, expected_on, lost_on
from fsm.pool.desired import NODE
from fsm.pool.placement import carriers_of, placement_of
from fsm.pool.split import EDGES_SPLIT, split_conditions
from fsm.records import EdgeGatewaySpec, EdgeReport, GatewayObservation, PoolRecord, PoolSpec
from fsm.records.reports import PLAIN
from fsm.types import (
    BACKEND_CONDITIONS,
    FILTERS_PENDING,
    SERVICE_ABSENT,
    SERVICE_UNREACHABLE,
    UNSERVED_CONDITIONS,
    WRONG_LAN,
    Heartbeat,
    Probe,
)
from orchestrator.status.document import PoolHealth
from orchestrator.status.former_owners import former_owners
from orchestrator.status.names import names_status
from orchestrator.status.verdict import UNCHECKED, UNPROVEN
from orchestrator.store.cache import StoreCache

_DERIVED = UNSERVED_CONDITIONS | {SERVICE_DEGRADED, SERVICE_ABSENT, ENDPOINTS_MISSING, SERVICE_REFUSED, EDGES_SPLIT}
_DERIVED |= {SERVICE_UNREACHABLE, FILTERS_PENDING, *NAME_CONDITIONS, *BACKEND_CONDITIONS}
_DERIVED -= {WRONG_LAN}  # the leader's own doing


class Availability:
    """Evaluates the health of pools and gateways from one snapshot of the edge and node agents' reports."""

    def __init__(self, cache: StoreCache, snapshot: HealthSnapshot) -> None:
        self._cache, self._snapshot = cache, snapshot
        self._views: dict[tuple[str, Requirements], dict[str, GatewayView]] = {}

    def of_pool(self, record: PoolRecord) -> PoolHealth:
        """Return a pool's conditions and its serving gateway's health as status JSON, from the agents' reports.

        `owner_judgement` is that gateway's health for the features this pool needs. `observed` is False if it is silent
        and no edge has a result for it. `health_check` is the result of the pool's service check there, if it has
        one. The service is expected on the gateways in `service_expected_on`, and has stopped working on the standbys
        in `service_lost_on`. It sees clients' addresses only if the pool moves to `client_address_needs`.
        """
        spec = self._cache.specs_of("pool").get(record.name)
        group = self._cache.groups().get(spec.gateway_ref) if spec is not None else None
        if spec is None or group is None or record.owner is None or record.owner not in group.gateways:
            return {"conditions": to_builtins(list(record.conditions)), "owner_judgement": None, "observed": True}
        edges = [edge.name for edge in group.edges]
        edge_reports = self._cache.edge_pool_reports(record.id, edges)
        placement = placement_of(spec, group, record.home, carriers_of(record, edge_reports.values()))
        reported = self._cache.gateway_pool_reports(record.id, group.gateways) if spec.has_service_check else {}
        reports = with_edge_evidence(placement.visible(reported), edge_reports.values(), record.owner)
        _, gateways = gateways_for(
            requirements_of(spec),
            lambda required: health_for_pool(placement.narrow(self._gateways(group, required)), spec, reports, group),
            record.owner,
        )
        owner = gateways[record.owner]
        basis = reports[owner.name].basis if owner.name in reports and owner.service != Probe.UNKNOWN else PLAIN
        probes = probe_results(owner.name, owner.by_edge, edge_reports)
        answers = current_answers(spec, gateways, reports)
        conditions = [
            *path_conditions(spec, owner, edges, edge_reports),
            *service_conditions(record.owner, gateways, reports, absent_on(record, spec, gateways)),
            *backends.backend_conditions(spec, owner.name, gateways, reports),
            *basis_conditions(basis),
            *name_conditions(owner.name, answers, group),
            *kubernetes_conditions(spec, owner, latest_results(owner.by_edge, edge_reports)),
            *unreachable_conditions(owner.name, probes, owner.replacement),
            *unchecked_conditions(spec, owner.name, probes),
            *split_conditions(record, spec, edge_reports),
            *(each for each in record.conditions if each.type not in _DERIVED),
        ]
        health: PoolHealth = {
            "conditions": to_builtins(conditions),
            "owner_judgement": str(owner.health),
            "observed": is_observed(owner),
        }
        if record.finishing:
            health["former_owners"] = former_owners(record, edge_reports.values())
        if placement.excluded:
            health["allowed_gateways"] = sorted(set(group.gateways) - placement.excluded)
        if group.independent_edges:
            health["blocked_at"] = sorted({edge for edge, fault in owner.edge_faults if blocks(fault, spec.addresses)})
        if spec.services is not None and (spec.services.targets or spec.services.unprobed):
            health["service_probe"] = pool_outcome(probes)
        if outside := {edge: report.outside for edge, report in edge_reports.items() if report.outside}:
            health["outside"] = outside
        if spec.session_addresses:
            health["session_addresses"] = list(spec.session_addresses)
        if answers:
            health["names"] = names_status(owner.name, answers)
        if spec.health_check is not None:
            health["health_check_spec"] = to_builtins(spec.gateway_check)
        if owner.service:
            passed = UNCHECKED if spec.check_disabled else UNPROVEN if basis.unproven else Probe.PASSING
            health["health_check"] = str(passed if owner.service == Probe.PASSING else owner.service)
            health["service_expected_on"] = list(expected_on(record, spec, gateways))
            health["service_lost_on"] = [] if basis.overruled else list(lost_on(record, spec, gateways))
        if (report := backends.current_reports(spec, reports).get(owner.name)) and report.backends:
            health["backend"] = report.backends.state
        if (host := self._service_host(spec, gateways)) and host != record.owner:
            health["client_address_needs"] = host
        return health

    def _service_host(self, spec: PoolSpec, gateways: Mapping[str, GatewayView]) -> str | None:
        """Return the ready gateway at whose LAN address the pool's service is; any other owner masquerades clients."""
        targets = {each.to for each in spec.forwards if each.to and each.masquerade}
        if not targets or spec.session_addresses:
            return None
        agents = (self._cache.agents.get((NODE, name)) for name, view in gateways.items() if view.ready)
        return next((agent.name for agent in agents if agent and agent.lan_address in targets), None)

    def unconfirmed_probes(self, gateway: GatewayView, group: EdgeGatewaySpec) -> list[str]:
        """Return warnings about a gateway that is ready but whose connectivity is not fully confirmed.

        Either an edge's TCP probe or MTU-sized probe has never passed, or no host on the gateway's LAN replies. None of
        these triggers a failover.
        """
        if not gateway.ready:
            return []
        warnings = []
        for edge in gateway.by_edge:
            report = self._snapshot.edge_reports.get(edge)
            observation = report.gateways.get(gateway.name) if report is not None else None
            if observation is not None and observation.settled:
                probes = {"TCP probe (port 443)": observation.new_connections, "full-size probe": observation.full_size}
                unconfirmed = (probe for probe, result in probes.items() if result == Probe.UNKNOWN)
                warnings += [f"the {probe} from {edge} has never passed" for probe in unconfirmed]
        if self._alone_on_lan(gateway.name, group):
            warnings.append("no host on its LAN answers; set lan.targets, or give every pool a healthCheck")
        return warnings

    def _alone_on_lan(self, name: str, group: EdgeGatewaySpec) -> bool:
        report = self._snapshot.node_reports.get(name)
        if report is None or not report.lan_targets or report.lan_reached:
            return False
        excluded = group.apart_from(name) | {name}
        peers = (self._snapshot.nodes[other] for other in group.gateways if other not in excluded)
        expected = bool(report.lan_missed) or any(peer.heartbeat is Heartbeat.FRESH for peer in peers)
        pools = (spec for spec in self._cache.pool_specs().values() if spec.gateway_ref == group.name)
        return expected and not all(spec.has_service_check for spec in pools)

    def _gateways(self, group: EdgeGatewaySpec, required: Requirements) -> Mapping[str, GatewayView]:
        if (group.name, required) not in self._views:
            snapshot = filter_snapshot(self._snapshot, required)
            self._views[group.name, required] = {name: assess_gateway(name, group, snapshot) for name in group.gateways}
        return self._views[group.name, required]


def confirmed_gateways(cache: StoreCache, now_s: float) -> set[str]:
    """Return the gateways that answer the probes of a reporting edge or, if no edge reports, report themselves.

    A record is the leader's last decision. It says "served" until there is evidence of a failure, even if nobody
    reports.
    """

    def is_reporting(role: str, name: str) -> bool:
        is_fresh = cache.liveness(role, name, now_s).heartbeat is Heartbeat.FRESH
        return is_fresh and not cache.has_outdated_reports(role, name)

    confirmed: set[str] = set()
    for group in cache.groups().values():
        reports = (cache.reports.get(("edge", edge.name)) for edge in group.edges if is_reporting("edge", edge.name))
        observations = [report.gateways for report in reports if isinstance(report, EdgeReport)]
        for name in group.gateways:
            if any(_answers(each.get(name)) for each in observations) if observations else is_reporting("node", name):
                confirmed.add(name)
    return confirmed


def _answers(observation: GatewayObservation | None) -> bool:
    """Whether probes of any address family get replies. The loss of one family is a condition of its pools."""
    if observation is None:
        return False
    replies = observation.lossy or observation.probe in (Probe.PASSING, Probe.DOUBTFUL)
    return replies or _answers(observation.ipv4) or _answers(observation.ipv6)
