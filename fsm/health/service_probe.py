"""Turns the edges' Service probe results into pool conditions.

They never move a pool: an edge reaches a pool's addresses only through its owner, so no standby is known to do better.
"""

from collections.abc import Collection, Mapping

from fsm.health.platform_settings import CILIUM_DSR
from fsm.records import Condition, EdgePoolReport, PoolSpec
from fsm.records.cluster import Replacement
from fsm.records.service_probes import Outcome, ServiceProbeResult
from fsm.text import name_list
from fsm.types import NO_ANSWER, SERVICE_UNPROVEN, SERVICE_UNREACHABLE


def latest_results(live_edges: Collection[str], reports: Mapping[str, EdgePoolReport]) -> list[ServiceProbeResult]:
    """Return the results through any owner, so that a Service without endpoints does not count as down in a move."""
    return [report.service_probe for edge, report in reports.items() if report.service_probe and edge in live_edges]


Results = Mapping[str, ServiceProbeResult]


def probe_results(owner: str, live_edges: Collection[str], reports: Mapping[str, EdgePoolReport]) -> Results:
    """Return, by edge, the results that concern the path through `owner`."""
    return {e: r.service_probe for e, r in reports.items() if r.service_probe and r.owner == owner and e in live_edges}


def unreachable_conditions(owner: str, results: Results, plugin: str = "") -> list[Condition]:
    """Return ServiceUnreachable if an edge gets no answer. `plugin` is the owner's kube-proxy replacement."""
    failing = {edge: result.detail for edge, result in results.items() if result.outcome == Outcome.FAILING}
    if not failing:
        silent = {label for result in results.values() for label in result.silent}
        edges = (edge for edge, result in results.items() if result.silent)
        text = f"{name_list(edges)} gets no answer through {owner} from {name_list(silent)}"
        return [Condition(SERVICE_UNREACHABLE, "NoAnswerFromSomeServices", text)] if silent else []
    elsewhere = any(result.outcome == Outcome.PASSING for result in results.values())
    text = f"no Service answers {name_list(failing)} through {owner} ({min(failing.values())})"
    if plugin == Replacement.CILIUM and not elsewhere:  # a gateway cannot see the mode
        text += f"; with DSR, replies bypass the tunnel: {CILIUM_DSR}"
    return [Condition(SERVICE_UNREACHABLE, "NoAnswerAtSomeEdges" if elsewhere else NO_ANSWER, text)]


def pool_outcome(results: Results) -> str:
    """Return `passing` if one edge has proved the path, and otherwise the worst outcome."""
    ranked = sorted(results.values(), key=lambda result: result.rank) or [ServiceProbeResult(Outcome.UNCHECKED)]
    return str(Outcome.PASSING if ranked[0].outcome == Outcome.PASSING else ranked[-1].outcome)


def unchecked_conditions(spec: PoolSpec, owner: str, results: Results) -> list[Condition]:
    """Return an informational condition if the pool has Services, but the path to them is not checked."""
    reason = spec.services.unprobed if spec.services is not None else ""
    if any(each.is_served_by(owner) for each in spec.service_targets) and pool_outcome(results) == Outcome.UNCHECKED:
        reason = "they refuse the edge's probe" if results else "no edge reports a result"
    elif not spec.service_targets and pool_outcome(results) != Outcome.UNCHECKED:
        reason = ""  # one has answered without a ready endpoint
    return [Condition(SERVICE_UNPROVEN, "NotChecked", f"Services are not checked: {reason}")] if reason else []
