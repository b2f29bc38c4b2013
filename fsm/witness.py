"""Evaluates each gateway's health from the reports of edges and node agents.

`judge` implements the decision table in docs/architecture.md; `view_gateway` applies it across all edges.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from fsm import cluster
from fsm.records import (
    AgentRecord,
    EdgeGatewaySpec,
    EdgeReport,
    GatewayDrain,
    GatewayWitness,
    NodeReport,
    PathFault,
    SyncReport,
)
from fsm.types import PROBE_UNFIT_AFTER, Feature, Heartbeat, Impairment, Judgement, NotReady, Probe, Session

UNSEEN = GatewayWitness()
_PATH_MESSAGES = {
    Impairment.PACKET_LOSS: "10% or more of the packets are lost",
    Impairment.CONGESTION: "10% or more of the packets are lost to congestion",
    Impairment.LARGE_PACKETS: "large packets are lost",
    Impairment.NEW_CONNECTIONS: "new connections are blocked",
}


@dataclass(frozen=True, slots=True)
class Sight:
    """An agent's liveness as seen by the leader.

    `age_s` is the age of its last committed heartbeat; `fresh_since_s` is when its heartbeats last became fresh.
    """

    heartbeat: Heartbeat = Heartbeat.EXPIRED
    age_s: float = 0.0
    fresh_since_s: float = 0.0
    record: AgentRecord | None = None


@dataclass(frozen=True, slots=True)
class World:
    """The leader's snapshot of all agents' liveness and reports, and of gateway drains."""

    edges: Mapping[str, Sight] = field(default_factory=dict)
    nodes: Mapping[str, Sight] = field(default_factory=dict)
    edge_reports: Mapping[str, EdgeReport] = field(default_factory=dict)
    node_reports: Mapping[str, NodeReport] = field(default_factory=dict)
    drains: Mapping[str, GatewayDrain] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class GatewayView:
    """A gateway's evaluated health. `ready` means that it can take a pool now; `not_ready` lists the reasons if not."""

    name: str
    judgement: Judgement
    ready: bool
    drained: bool = False
    drained_why: str = ""
    """Who requested the drain and why, if an operator or Kubernetes did."""
    leaving: bool = False
    answers: bool = False
    """At least some probes are answered, so the gateway can serve as a last resort."""
    heard: bool = False
    """Its agent's heartbeat is fresh."""
    usable: bool = False
    """Ready, except perhaps for a late heartbeat or a lost probe; enough to remain a failover plan's target."""
    suspect_s: float = 0.0
    lacking: tuple[str, ...] = ()
    """Impairments that affect clients although small probes pass."""
    down_at: tuple[str, ...] = ()
    """The edges that see the gateway as down, if only some do."""
    by_edge: Mapping[str, Judgement] = field(default_factory=dict)
    """The gateway's health according to each live edge."""
    evidence: Mapping[str, str] = field(default_factory=dict)
    not_ready: tuple[str, ...] = ()
    awaited: bool = False
    """It may be about to return from an outage of all gateways: its pools wait for it."""
    service: str = ""
    """In the view of a pool with a health check, the check's result on this gateway."""
    blocked: bool = False
    """In a pool's view: its health check fails here, or a forward path fault is known to cut off its clients."""
    lost_family: str = ""
    """In the view of a dual-stack pool, an address family that was left out because no gateway serves it."""
    dead_edges: tuple[str, ...] = ()
    """Edges whose agent is silent, and from which this gateway receives nothing either."""
    faults: tuple[PathFault, ...] = ()
    edge_faults: tuple[tuple[str, PathFault], ...] = ()
    """Forward path faults on the gateway, and on the edges in front of it."""
    sync: SyncReport | None = None
    """Its conntrack sync report, if its agent is fresh and sends one."""

    @property
    def only_drained(self) -> bool:
        """Whether it would be ready if it were not drained."""
        return self.judgement is Judgement.HEALTHY and self.not_ready_codes == (NotReady.DRAINED,) and not self.blocked

    unreachable_from: tuple[str, ...] = ()
    """The edges that get no packets through it, if only some. Edges that reach no gateway are left out."""
    failing_at: tuple[str, ...] = ()
    """Those edges and the ones with an impaired path to it: a reason to move, once the hold-down time is over."""
    not_ready_codes: tuple[NotReady, ...] = ()
    """The code of each message in `not_ready`."""
    impairment_codes: frozenset[str] = frozenset()
    """Each `Impairment` or `Feature` behind `lacking`, whose wording depends on the agent's version."""

    def not_ready_because(self, code: NotReady, message: str) -> "GatewayView":
        """Return a copy that is not ready, with one more reason."""
        codes = (*self.not_ready_codes, code)
        return replace(self, ready=False, not_ready=(*self.not_ready, message), not_ready_codes=codes)


def lacking(seen: GatewayWitness) -> tuple[str, ...]:
    """Return a message for each impairment, such as packet loss, that an edge observes on a reachable gateway."""
    return tuple(_PATH_MESSAGES[code] for code in _path_impairments(seen))


def _path_impairments(seen: GatewayWitness) -> tuple[Impairment, ...]:
    if seen.lossy:
        return (Impairment.CONGESTION if seen.congested else Impairment.PACKET_LOSS,)
    if seen.probe == Probe.FAILING:
        return ()
    found = {Impairment.LARGE_PACKETS: seen.full_size, Impairment.NEW_CONNECTIONS: seen.new_connections}
    return tuple(code for code, value in found.items() if value == Probe.FAILING)


def answers(seen: GatewayWitness) -> bool:
    """Return whether the gateway replies to at least some of the edge's data path probes."""
    return seen.lossy or seen.probe == Probe.PASSING


def judge(seen: GatewayWitness, heartbeat: str) -> Judgement:
    """Return a gateway's health verdict from its heartbeat and from one edge's BGP session and probe results.

    On a lossy path, sessions and probes fail briefly all the time, so the gateway is impaired rather than dead. A
    `doubtful` probe counts as passing while the session is up; otherwise the next probe decides, within one interval.
    Congestion is never a reason to move: the load would follow the pool.
    """
    if seen.lossy:
        return Judgement.NONE if seen.congested else Judgement.IMPAIRED
    unfit_by_probe = seen.probe == Probe.FAILING and seen.missed >= PROBE_UNFIT_AFTER
    if seen.session == Session.DOWN:
        if seen.probe == Probe.FAILING:
            return Judgement.DEAD
        return Judgement.FLAP if seen.probe == Probe.PASSING and not seen.congested else Judgement.NONE
    if seen.session == Session.UNKNOWN:
        return Judgement.UNFIT if unfit_by_probe else Judgement.NONE
    if unfit_by_probe:
        return Judgement.UNFIT
    if seen.probe == Probe.UNKNOWN:
        return Judgement.NONE
    if _path_impairments(seen):
        return Judgement.IMPAIRED
    return Judgement.HEALTHY if heartbeat == Heartbeat.FRESH else Judgement.SUSPECT


IS_DOWN = (Judgement.DEAD, Judgement.UNFIT, Judgement.FLAP)
UNREACHABLE = (Judgement.DEAD, Judgement.UNFIT)
CARRIES = (Judgement.HEALTHY, Judgement.SUSPECT, Judgement.IMPAIRED)
"""Verdicts of one edge under which its packets get through the gateway."""


def combine(words: Sequence[Judgement]) -> Judgement:
    """Return one health verdict for a gateway from those of several edges: down or impaired only if all agree.

    If it is down at every edge but in different ways, it is unfit, because at least one edge gets no packets through.
    """
    if not words:
        return Judgement.NONE
    down = {w for w in words if w in IS_DOWN}
    if down and any(w not in down for w in words):
        return Judgement.NONE
    if down:
        return down.pop() if len(down) == 1 else Judgement.UNFIT
    for value in (Judgement.NONE, Judgement.SUSPECT):
        if value in words:
            return value
    return Judgement.IMPAIRED if set(words) == {Judgement.IMPAIRED} else Judgement.HEALTHY


def seeing_edges(group: EdgeGatewaySpec, world: World) -> tuple[str, ...]:
    """Return the edges that decide gateway health: those with a fresh heartbeat, except isolated ones unless all are.

    If an edge reaches no gateway while another edge does, the fault is that edge's and not the gateways'.
    """
    fresh = tuple(e.name for e in group.edges if _heartbeat(world.edges.get(e.name)) is Heartbeat.FRESH)
    if len(fresh) < 2:
        return fresh
    return tuple(name for name in fresh if not _is_cut_off(world.edge_reports.get(name), group.gateways)) or fresh


def _is_cut_off(report: EdgeReport | None, gateways: Iterable[str]) -> bool:
    """Whether all of the edge's gateways have no session and failing probes. Unknown probe results do not count."""
    if report is None:
        return False
    observations = (report.gateways[name] for name in gateways if name in report.gateways)
    return all(w.session != Session.UP and w.probe == Probe.FAILING for w in observations)


def lan_is_lost(name: str, group: EdgeGatewaySpec, world: World) -> bool:
    """Whether the gateway reaches no node on the cluster LAN while other gateways confirm that the LAN works.

    Either two other gateways must reach some node besides this one, or one must reach a configured probe target that
    this gateway misses. A single faulty or lying standby thus cannot force a move. A neighbour's report of reaching
    this gateway is ignored, because the neighbour may have died since.
    """
    report = world.node_reports.get(name)
    if report is None or not report.lan_targets or report.lan_reached:
        return False
    if _heartbeat(world.nodes.get(name)) is not Heartbeat.FRESH:
        return False
    record = world.nodes[name].record
    own = record.lan_address if record is not None else ""
    others = [_reached_by(other, own, group, world) for other in group.gateways if other != name]
    observations = [reached for reached in others if reached]
    return len(observations) > 1 or any(reached & set(report.lan_missed) for reached in observations)


def _reached_by(name: str, but: str, group: EdgeGatewaySpec, world: World) -> set[str]:
    """The LAN addresses, except `but`, that a live gateway reports reaching."""
    return set(world.node_reports[name].lan_answering) - {but} if _is_witness(name, group, world) else set()


def _is_witness(name: str, group: EdgeGatewaySpec, world: World) -> bool:
    """Whether the gateway's report is current: its heartbeat is fresh, and no edge sees it as down."""
    if name not in world.node_reports or _heartbeat(world.nodes.get(name)) is not Heartbeat.FRESH:
        return False
    seen = [_observation(world.edge_reports.get(edge), name) for edge in seeing_edges(group, world)]
    return not any(w.session == Session.DOWN or w.probe == Probe.FAILING for w in seen)


def _kubernetes_impairments(name: str, group: EdgeGatewaySpec, world: World) -> dict[str, str]:
    """Return its faults as a Kubernetes node, message to code. A late heartbeat does not clear one that it reported."""
    found: dict[str, str] = {}
    if name in group.nodes_not_ready:
        found["its Kubernetes Node is NotReady"] = Impairment.NODE_NOT_READY
    if group.pods is None:
        return found
    reports = {n: r.cluster for n in group.gateways if (r := world.node_reports.get(n)) and r.cluster is not None}
    witnesses = (other for other in reports if other != name and _is_witness(other, group, world))
    for text in cluster.impairments(name, group.pods, reports, witnesses):
        found[text] = Impairment.NO_KUBE_PROXY if text == cluster.NO_KUBE_PROXY else Impairment.PODS_UNREACHABLE
    return found


def _reported_impairments(report: NodeReport | None) -> dict[str, str]:
    """Return what a node agent reports, message to feature. Version 0.2.0 names none, but reports only on egress."""
    return {text: report.lacking_features.get(text, Feature.EGRESS) for text in report.lacking} if report else {}


def view_gateway(name: str, group: EdgeGatewaySpec, world: World) -> GatewayView:
    """Return a gateway's health verdict, whether it can take a pool, and if not why, from edge and node reports."""
    liveness = world.nodes.get(name, Sight())
    report = world.node_reports.get(name)
    everywhere = {
        e.name: _observation(world.edge_reports.get(e.name), name)
        for e in group.edges
        if _heartbeat(world.edges.get(e.name)) is Heartbeat.FRESH
    }
    by_edge = {e: judge(w, liveness.heartbeat) for e, w in everywhere.items()}
    seeing = seeing_edges(group, world)
    judgement, seen = combine([by_edge[e] for e in seeing]), [everywhere[e] for e in seeing]
    down_at = tuple(edge for edge, value in by_edge.items() if value in IS_DOWN)
    lan_lost = lan_is_lost(name, group, world)
    if lan_lost and judgement not in IS_DOWN:
        judgement = Judgement.UNFIT
    disputing = () if judgement in (*IS_DOWN, Judgement.IMPAIRED) else seeing
    current = report if liveness.heartbeat is Heartbeat.FRESH else None
    impairments = _reported_impairments(current) | _kubernetes_impairments(name, group, world)
    if impairments and judgement is Judgement.HEALTHY:
        judgement = Judgement.IMPAIRED
    drain, cordon = world.drains.get(name), group.cordoned.get(name)
    drained_why = f" by {drain.by}: {drain.reason}" if drain else f" by Kubernetes: {cordon}" if cordon else ""
    drained, leaving = bool(drained_why) or name in group.leaving, bool(report and report.leaving)
    persistent = tuple(_persistent_reasons(report, seen, lan_lost, drained, leaving))
    not_ready = (*_transient_reasons(liveness, seen), *persistent, *((NotReady.IMPAIRED, x) for x in impairments))
    return GatewayView(
        name=name,
        judgement=judgement,
        ready=judgement is Judgement.HEALTHY and not not_ready,
        drained=drained,
        drained_why=drained_why,
        leaving=leaving,
        answers=bool(seen) and not lan_lost and all(answers(w) for w in seen),
        heard=liveness.heartbeat is Heartbeat.FRESH,
        usable=judgement in (Judgement.HEALTHY, Judgement.SUSPECT)
        and not persistent
        and liveness.heartbeat is not Heartbeat.EXPIRED,
        suspect_s=liveness.age_s if judgement is Judgement.SUSPECT else 0.0,
        lacking=tuple(dict.fromkeys([*(what for w in seen for what in lacking(w)), *impairments])),
        impairment_codes=frozenset(impairments.values()).union(*map(_path_impairments, seen)),
        down_at=down_at if len(down_at) < len(by_edge) else (),
        unreachable_from=tuple(edge for edge in disputing if by_edge[edge] in UNREACHABLE),
        failing_at=tuple(edge for edge in disputing if by_edge[edge] in (*UNREACHABLE, Judgement.IMPAIRED)),
        by_edge=by_edge,
        evidence=_evidence(liveness, everywhere, lan_lost),
        not_ready=tuple(message for _, message in not_ready),
        not_ready_codes=tuple(code for code, _ in not_ready),
        awaited=any(w.awaited for w in seen),
        dead_edges=tuple(edge for edge in current.silent_edges if edge not in everywhere) if current else (),
        sync=current.sync if current else None,
        faults=report.faults if report else (),
        edge_faults=tuple((e, f) for e in everywhere if e in world.edge_reports for f in world.edge_reports[e].faults),
    )


def restless(view: GatewayView) -> GatewayView:
    """Mark a gateway as not ready and not usable because its self-reported readiness is flapping."""
    return replace(view.not_ready_because(NotReady.FLAPPING, "flapping"), usable=False)


def _observation(report: EdgeReport | None, gateway: str) -> GatewayWitness:
    return report.gateways.get(gateway, UNSEEN) if report is not None else UNSEEN


def _heartbeat(liveness: Sight | None) -> Heartbeat:
    return liveness.heartbeat if liveness else Heartbeat.EXPIRED


def _transient_reasons(liveness: Sight, seen: list[GatewayWitness]) -> Iterator[tuple[NotReady, str]]:
    """Yield the short-lived reasons why a gateway is not ready; these alone do not remove it from failover plans."""
    if liveness.heartbeat is not Heartbeat.FRESH:
        yield NotReady.HEARTBEAT_LATE, f"heartbeat {liveness.heartbeat}"
    if failing := sorted({w.family for w in seen if w.family and w.probe == Probe.FAILING}):
        yield NotReady.PROBES_FAILING, f"{' and '.join(failing)} probes fail"
    elif any(not w.settled for w in seen):
        yield NotReady.PROBES_SETTLING, "probes not settled"


def _persistent_reasons(
    report: NodeReport | None,
    seen: list[GatewayWitness],
    lan_lost: bool,
    drained: bool,
    leaving: bool,
) -> Iterator[tuple[NotReady, str]]:
    """Yield the lasting reasons why a gateway is not ready for pools, such as a failed precondition or a drain."""
    if report is None:
        yield NotReady.NO_REPORT, "no report from its agent"
    elif not report.ready:
        failed = [f"{p.name} ({p.detail})" if p.feature else p.name for p in report.preconditions if not p.ok]
        yield NotReady.PRECONDITIONS, f"preconditions: {', '.join(failed) or 'not all checked'}"
    if not seen:
        yield NotReady.NO_EDGE, "no edge agent is sending heartbeats"
    if not_up := sorted({w.reason or w.session for w in seen if w.session != Session.UP}):
        yield NotReady.SESSION_DOWN, f"session not up ({', '.join(not_up)})"
    yield from dict.fromkeys((NotReady.IMPAIRED, what) for w in seen for what in lacking(w))
    if lan_lost:
        yield NotReady.LAN_LOST, "cluster LAN lost"
    if drained:
        yield NotReady.DRAINED, "drained"
    if leaving:
        yield NotReady.SHUTTING_DOWN, "shutting down"


def evidence_of(seen: GatewayWitness) -> dict[str, str]:
    """Return a gateway's BGP session and probe status at one edge as text fields, stored to explain a pool's move."""
    values = {"session": seen.session, "probe": seen.probe, "probe_family": seen.family, "session_reason": seen.reason}
    return {name: str(value) for name, value in values.items() if value}


def _evidence(liveness: Sight, seen: Mapping[str, GatewayWitness], lan_lost: bool) -> Mapping[str, str]:
    return {
        "session": _per_edge({e: w.session for e, w in seen.items()}) or "unseen",
        "probe": _per_edge({e: w.probe for e, w in seen.items()}) or "unseen",
        "heartbeat": str(liveness.heartbeat),
        **({"probe_family": f} if (f := _per_edge({e: w.family for e, w in seen.items()})) else {}),
        **({"lan": "lost"} if lan_lost else {}),
        **({"session_reason": r} if (r := _per_edge({e: w.reason for e, w in seen.items()})) else {}),
    }


def _per_edge(values: Mapping[str, str]) -> str:
    """Join the edges' non-empty values, prefixing each with the edge's name if there are several edges."""
    if len(values) == 1:
        return next(iter(values.values()))
    return ", ".join(f"{edge} {value}" for edge, value in values.items() if value)
