"""Adjusts gateway health by a pool's service health check. A check that fails on every gateway causes no failover."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace

from fsm.backend.comparison import discounted_results, with_backends
from fsm.health.gateway import UNREACHABLE, GatewayView
from fsm.health.names import comparable_reports
from fsm.records import Condition, EdgeGatewaySpec, EdgePoolReport, NodePoolReport, PoolSpec
from fsm.records.reports import CheckBasis
from fsm.records.return_routes import gateway_digest
from fsm.records.service_probes import Outcome
from fsm.types import (
    ANSWERS_ONLY_CLIENTS,
    CHECK_BACKED_OFF,
    SERVICE_ABSENT,
    SERVICE_DOWN,
    SERVICE_UNPROVEN,
    Health,
    NotReady,
    Probe,
)

SERVICE_DEGRADED = "ServiceDegraded"

_RANK: Mapping[str, int] = {Probe.PASSING: 0, Probe.DOUBTFUL: 1, Probe.UNKNOWN: 2, Probe.FAILING: 3}
_TEXT: Mapping[str, str] = {Probe.DOUBTFUL: "is unstable", Probe.UNKNOWN: "has no result", Probe.FAILING: "fails"}


def worst_result(*results: tuple[str, str]) -> tuple[str, str]:
    """Return the worst of several (`Probe` value, error message) results of a pool's checks."""
    return max(results, key=lambda result: _RANK[result[0]])


def with_service(
    gateways: Mapping[str, GatewayView],
    spec: PoolSpec,
    reports: Mapping[str, NodePoolReport],
    group: EdgeGatewaySpec | None,
) -> Mapping[str, GatewayView]:
    """Return the gateways' health with the results of the pool's health check added.

    A gateway with a worse result than another live gateway is marked as not ready for this pool.
    """
    if not spec.has_service_check or (spec.empty and not spec.forwards):
        return gateways
    outbound = spec.outbound is not None and bool(spec.session_addresses)
    expected = gateway_digest(spec.forwards, spec.session_addresses, outbound=outbound)
    reports = comparable_reports({name: report for name, report in reports.items() if report.forwarded == expected})
    results: dict[str, str] = dict.fromkeys(gateways, Probe.UNKNOWN)
    for name, view in gateways.items():
        if name in reports and (view.heartbeat_fresh or reports[name].service == Probe.FAILING):
            results[name] = reports[name].service
    results |= dict.fromkeys(_premature(results, reports), Probe.DOUBTFUL)
    results |= dict.fromkeys(_no_better(results, reports, group), Probe.DOUBTFUL)
    results |= discounted_results(results, gateways, reports)
    # Only the owner has clients, so they say nothing against a standby whose check fails like the owner's.
    checks = results | {name: Probe.FAILING for name, report in reports.items() if report.basis.overruled}
    live = (name for name, g in gateways.items() if g.reachable or (g.heartbeat_fresh and g.health not in UNREACHABLE))
    best = min((checks[name] for name in live), key=_RANK.__getitem__, default=Probe.FAILING)
    views = {
        name: _demote_if_worse(replace(view, service=results[name], blocked=results[name] == Probe.FAILING), best)
        for name, view in gateways.items()
    }
    return with_backends(views, reports)


def _premature(results: Mapping[str, str], reports: Mapping[str, NodePoolReport]) -> list[str]:
    """Return the passing standbys that may differ from a failing owner only because one of the two has backed off."""
    owners = [x.basis for name, x in reports.items() if x.announcing and results.get(name) == Probe.FAILING]
    return [
        name
        for owner in owners
        for name, report in reports.items()
        if results.get(name) == Probe.PASSING and not report.announcing
        if (owner.tentative and report.basis.backed_off) or (owner.backed_off and report.basis.tentative)
    ]


def _no_better(
    results: Mapping[str, str], reports: Mapping[str, NodePoolReport], group: EdgeGatewaySpec | None
) -> list[str]:
    """Return the passing gateways that may only have failed to notice why an owner's application fails."""
    owners = {name: x.basis for name, x in reports.items() if x.announcing and results.get(name) == Probe.FAILING}
    return [
        name
        for owner, basis in owners.items()
        for name, result in results.items()
        if result == Probe.PASSING
        if basis.unsettled or (basis.shared and not (group and name in group.apart_from(owner)))
    ]


def basis_conditions(basis: CheckBasis) -> list[Condition]:
    """Return the informational conditions of a pool whose owner reports this basis."""
    found = []
    if basis.unproven:
        text = f"{basis.unproven} is not proven: its host is up, but no reply was seen; --udp-request would prove it"
        found.append(Condition(SERVICE_UNPROVEN, "Silent", text))
    if basis.backed_off:
        text = f"{basis.backed_off} rejected the check, as a rate limit does, so it runs at most twice a minute"
        found.append(Condition(CHECK_BACKED_OFF, "Rejected", f"{text}; see docs/guides/health.md#rate-limits"))
    return found


def _demote_if_worse(view: GatewayView, best: str) -> GatewayView:
    if _RANK[view.service] <= _RANK[best]:
        return view
    text = f"the health check {_TEXT[view.service]}"
    view = view.not_ready_because(NotReady.HEALTH_CHECK, text)
    if view.service != Probe.FAILING:
        return view
    if best == Probe.PASSING and view.health in (Health.HEALTHY, Health.SUSPECT, Health.NONE):
        return replace(view, usable=False, health=Health.IMPAIRED, impairments=(*view.impairments, text))
    return replace(view, usable=False)


def service_conditions(
    owner: str | None,
    gateways: Mapping[str, GatewayView],
    reports: Mapping[str, NodePoolReport],
    absent: Collection[str],
) -> list[Condition]:
    """Return a ServiceDown or ServiceDegraded condition unless the health check passes on every gateway in service.

    `gateways` must come from `with_service`. The service is not expected on those in `absent`, which get the
    informational condition ServiceAbsent instead.
    """
    error = reports[owner].basis.overruled if owner and owner in reports else ""
    if owner and error and gateways[owner].service == Probe.PASSING:
        text = f"the service is answering clients through {owner}, but not the health check ({error})"
        return [Condition(SERVICE_DEGRADED, ANSWERS_ONLY_CLIENTS, text)]
    found = _fault_conditions(owner, {name: view for name, view in gateways.items() if name not in absent}, reports)
    if absent:
        text = f"the service is not set up on every gateway: {_describe_results(absent, gateways, reports)}"
        found.append(Condition(SERVICE_ABSENT, "NotExpected", text))
    return found


def _describe_results(
    names: Iterable[str], gateways: Mapping[str, GatewayView], reports: Mapping[str, NodePoolReport]
) -> str:
    by_result: dict[tuple[str, str], list[str]] = {}
    for name in names:
        error = _error(reports[name]) if name in reports else ""
        premature = (
            gateways[name].service == Probe.DOUBTFUL and name in reports and reports[name].service == Probe.PASSING
        )
        result = "is inconclusive" if premature else _TEXT[gateways[name].service]
        by_result.setdefault((result, f" ({error})" if error else ""), []).append(name)
    parts = (f"{result} on {', '.join(members)}{error}" for (result, error), members in by_result.items())
    return f"the health check {'; '.join(parts)}"


def _error(report: NodePoolReport) -> str:
    """A standby that passes only with the backup may count as failing, for the primary's error."""
    return report.service_error or (report.backends.primary_error if report.backends else "")


def _fault_conditions(
    owner: str | None, gateways: Mapping[str, GatewayView], reports: Mapping[str, NodePoolReport]
) -> list[Condition]:
    in_service = {name: view for name, view in gateways.items() if name == owner or not (view.drained or view.leaving)}
    unhealthy = {name: view for name, view in in_service.items() if view.service in _TEXT}
    if not unhealthy:
        return []
    text = _describe_results(sorted(unhealthy, key=lambda name: name != owner), gateways, reports)
    if owner is None or owner not in unhealthy:
        return [Condition(SERVICE_DEGRADED, "NotPassingOnStandby", text)]
    if unhealthy[owner].service != Probe.FAILING:
        return [Condition(SERVICE_DEGRADED, "NotPassingOnOwner", text)]
    if any(gateway.service == Probe.PASSING for gateway in gateways.values()):
        return [Condition(SERVICE_DOWN, "FailingOnOwner", text)]
    return [Condition(SERVICE_DOWN, "PassingNowhere", f"{text}; it passes on no gateway, so the pool stays")]


def with_edge_evidence(
    reports: Mapping[str, NodePoolReport], edge_reports: Iterable[EdgePoolReport], owner: str | None
) -> Mapping[str, NodePoolReport]:
    """Return the gateways' reports on a pool, corrected where the check cannot connect but the edges can.

    A gateway cannot do that by itself: it may have no clients, and without kube-proxy it does not see their replies.
    """
    outcomes: dict[str | None, set[str]] = {}
    for report in edge_reports:
        if report.service_probe is not None and report.service_probe.checked_port:
            outcomes.setdefault(report.owner, set()).add(report.service_probe.checked_port)
    if not outcomes:
        return reports
    outcomes.setdefault(owner, {Outcome.PENDING})  # in a move, the edges switch before or after the record
    return {name: _corrected(report, outcomes.get(name, set())) for name, report in reports.items()}


def _corrected(report: NodePoolReport, outcomes: set[str]) -> NodePoolReport:
    if report.service != Probe.FAILING or not report.basis.filtered:
        return report
    # The worst outcome decides, so that a dead edge's last report cannot hide a failure.
    if not outcomes or outcomes & {Outcome.FAILING, Outcome.UNCHECKED}:
        return report
    if Outcome.PASSING not in outcomes:
        return replace(report, service=Probe.DOUBTFUL)
    basis = CheckBasis(overruled=report.service_error)
    return replace(report, service=Probe.PASSING, service_error="", service_basis=basis)
