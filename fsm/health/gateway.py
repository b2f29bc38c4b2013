"""Evaluates each gateway's health from the reports of edges and node agents.

`assess` implements the decision table in docs/design/architecture.md; `assess_gateway` applies it across all edges.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from fsm.health import cluster, replacement
from fsm.health.egress_paths import EgressFault
from fsm.records import (
    AgentRecord,
    EdgeGatewaySpec,
    EdgeReport,
    GatewayDrain,
    GatewayObservation,
    NodeReport,
    PathFault,
    SyncReport,
)
from fsm.text import attributed
from fsm.types import PROBE_UNFIT_AFTER, Feature, Health, Heartbeat, Impairment, NotReady, Probe, Session

NO_OBSERVATION = GatewayObservation()
_PATH_MESSAGES = {
    Impairment.PACKET_LOSS: "10% or more of the packets are lost",
    Impairment.CONGESTION: "10% or more of the packets are lost to congestion",
    Impairment.LARGE_PACKETS: "large packets are lost",
    Impairment.NEW_CONNECTIONS: "new connections are blocked",
}


@dataclass(frozen=True, slots=True)
class Liveness:
    """An agent's liveness as seen by the leader.

    `age_s` is the age of its last committed heartbeat; `fresh_since_s` is when its heartbeats last resumed.
    """

    heartbeat: Heartbeat = Heartbeat.EXPIRED
    age_s: float = 0.0
    fresh_since_s: float = 0.0
    record: AgentRecord | None = None
    idle: bool = False
    """It counts as fresh because of its lease, and may have been silent for that long."""


@dataclass(frozen=True, slots=True)
class HealthSnapshot:
    """The leader's snapshot of all agents' liveness and reports, and of gateway drains."""

    edges: Mapping[str, Liveness] = field(default_factory=dict)
    nodes: Mapping[str, Liveness] = field(default_factory=dict)
    edge_reports: Mapping[str, EdgeReport] = field(default_factory=dict)
    node_reports: Mapping[str, NodeReport] = field(default_factory=dict)
    drains: Mapping[str, GatewayDrain] = field(default_factory=dict)
    egress_faults: Mapping[str, EgressFault] = field(default_factory=dict)
    """The gateways that cannot carry tenants' traffic."""
    abstaining: frozenset[str] = frozenset()
    """The edges that lack the address family in question."""
    unsupported: frozenset[str] = frozenset()
    """The gateways whose release is too old for this site."""


@dataclass(frozen=True, slots=True)
class GatewayView:
    """A gateway's evaluated health. `ready` means that it can take a pool now; `not_ready` lists the reasons if not."""

    name: str
    health: Health
    ready: bool
    drained: bool = False
    drain_reason: str = ""
    """Who requested the drain and why, if an operator or Kubernetes did."""
    leaving: bool = False
    reachable: bool = False
    """At least some probes are answered, so the gateway can serve as a last resort."""
    heartbeat_fresh: bool = False
    usable: bool = False
    """Ready, except perhaps for a late heartbeat or a lost probe; enough to remain a failover plan's target."""
    suspect_s: float = 0.0
    impairments: tuple[str, ...] = ()
    """Impairments that affect clients although small probes pass."""
    down_at: tuple[str, ...] = ()
    """The edges that see the gateway as down, if only some do."""
    by_edge: Mapping[str, Health] = field(default_factory=dict)
    """The gateway's health according to each live edge."""
    evidence: Mapping[str, str] = field(default_factory=dict)
    not_ready: tuple[str, ...] = ()
    in_grace_period: bool = False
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
    unreachable_from: tuple[str, ...] = ()
    """The edges that get no packets through it, if only some. Edges that reach no gateway are left out."""
    failing_at: tuple[str, ...] = ()
    """Those edges and the ones with an impaired path to it: a reason to move, once the hold-down time is over."""
    not_ready_codes: tuple[NotReady, ...] = ()
    """The code of each message in `not_ready`."""
    impairment_codes: frozenset[str] = frozenset()
    """Each `Impairment` or `Feature` behind `impairments`, whose wording depends on the agent's version."""
    unproven: frozenset[str] = frozenset()
    """The gateways that may share its impairments, so that a move to them is not known to help."""
    catching_up: bool = False
    """Its heartbeats have only just resumed, so some of its reports may date from before the gap."""
    replacement: str = ""
    """The CNI plugin that serves its Services instead of kube-proxy, if any."""
    on_backup_backend: bool = False
    """In a pool's view: it would send new connections to the pool's backup backend."""
    goes_down: bool = False
    ends_connections: bool = False
    """Both as in `NodeReport`."""

    @property
    def unsupported(self) -> bool:
        """Whether its release is too old for this site. It gets no pool, not even as a last resort."""
        return NotReady.UNSUPPORTED in self.not_ready_codes

    @property
    def only_drained(self) -> bool:
        """Whether it would be ready if it were not drained."""
        return self.health is Health.HEALTHY and self.not_ready_codes == (NotReady.DRAINED,) and not self.blocked

    def not_ready_because(self, code: NotReady, message: str) -> GatewayView:
        """Return a copy that is not ready, with one more reason."""
        codes = (*self.not_ready_codes, code)
        return replace(self, ready=False, not_ready=(*self.not_ready, message), not_ready_codes=codes)


def path_impairments(observation: GatewayObservation) -> tuple[str, ...]:
    """Return a message for each impairment, such as packet loss, that an edge observes on a reachable gateway."""
    return tuple(_PATH_MESSAGES[code] for code in _path_impairments(observation))


def _path_impairments(observation: GatewayObservation) -> tuple[Impairment, ...]:
    if observation.lossy:
        return (Impairment.CONGESTION if observation.congested else Impairment.PACKET_LOSS,)
    if observation.probe == Probe.FAILING:
        return ()
    results = {Impairment.LARGE_PACKETS: observation.full_size, Impairment.NEW_CONNECTIONS: observation.new_connections}
    return tuple(code for code, value in results.items() if value == Probe.FAILING)


def is_reachable(observation: GatewayObservation) -> bool:
    """Return whether the gateway replies to at least some of the edge's data path probes."""
    return observation.lossy or observation.probe == Probe.PASSING


def assess(observation: GatewayObservation, heartbeat: str) -> Health:
    """Return a gateway's health verdict from its heartbeat and from one edge's BGP session and probe results.

    On a lossy path, sessions and probes fail briefly all the time, so the gateway is impaired rather than dead. A
    `doubtful` probe counts as passing while the session is up; otherwise the next probe decides, within one interval.
    Congestion is never a reason to move: the load would follow the pool.
    """
    if observation.lossy:
        return Health.NONE if observation.congested else Health.IMPAIRED
    unfit_by_probe = observation.probe == Probe.FAILING and observation.missed >= PROBE_UNFIT_AFTER
    if observation.session == Session.DOWN:
        if observation.probe == Probe.FAILING:
            return Health.DEAD
        return Health.FLAP if observation.probe == Probe.PASSING and not observation.congested else Health.NONE
    if observation.session == Session.UNKNOWN:
        return Health.UNFIT if unfit_by_probe else Health.NONE
    if unfit_by_probe:
        return Health.UNFIT
    if observation.probe == Probe.UNKNOWN:
        return Health.NONE
    if _path_impairments(observation):
        return Health.IMPAIRED
    return Health.HEALTHY if heartbeat == Heartbeat.FRESH else Health.SUSPECT


DOWN = (Health.DEAD, Health.UNFIT, Health.FLAP)
UNREACHABLE = (Health.DEAD, Health.UNFIT)
FORWARDING = (Health.HEALTHY, Health.SUSPECT, Health.IMPAIRED)
"""Verdicts of one edge under which its packets get through the gateway."""


def combine(verdicts: Sequence[Health]) -> Health:
    """Return one health verdict for a gateway from those of several edges: down or impaired only if all agree.

    If it is down at every edge but in different ways, it is unfit, because at least one edge gets no packets through.
    """
    if not verdicts:
        return Health.NONE
    down = {verdict for verdict in verdicts if verdict in DOWN}
    if down and any(verdict not in down for verdict in verdicts):
        return Health.NONE
    if down:
        return down.pop() if len(down) == 1 else Health.UNFIT
    for value in (Health.NONE, Health.SUSPECT):
        if value in verdicts:
            return value
    return Health.IMPAIRED if set(verdicts) == {Health.IMPAIRED} else Health.HEALTHY


def voting_edges(group: EdgeGatewaySpec, snapshot: HealthSnapshot) -> tuple[str, ...]:
    """Return the edges that decide gateway health: those with a fresh heartbeat, except isolated ones unless all are.

    If an edge reaches no gateway while another edge does, the fault is that edge's and not the gateways'. An edge that
    lacks the address family decides only if no other can.
    """
    fresh = tuple(e.name for e in group.edges if _heartbeat(snapshot.edges.get(e.name)) is Heartbeat.FRESH)
    if len(fresh) < 2:
        return fresh
    connected = tuple(name for name in fresh if not _is_cut_off(snapshot.edge_reports.get(name), group.gateways))
    return tuple(name for name in connected if name not in snapshot.abstaining) or connected or fresh


def _is_cut_off(report: EdgeReport | None, gateways: Iterable[str]) -> bool:
    """Whether all of the edge's gateways have no session and failing probes. Unknown probe results do not count."""
    if report is None:
        return False
    observations = (report.gateways[name] for name in gateways if name in report.gateways)
    return all(obs.session != Session.UP and obs.probe == Probe.FAILING for obs in observations)


def _without_returning_edges(name: str, voters: Iterable[str], snapshot: HealthSnapshot) -> list[GatewayObservation]:
    """Return the voters' observations of a gateway, except passing probes of an edge where no gateway has settled.

    That edge has just returned, which is no reason to distrust a gateway that has settled at another edge.
    """
    reports = [snapshot.edge_reports.get(edge) for edge in voters]
    seen = [_observation(report, name) for report in reports]
    if not any(observation.settled for observation in seen):
        return seen
    has_settled = (report is not None and any(each.settled for each in report.gateways.values()) for report in reports)
    return [obs for obs, counts in zip(seen, has_settled, strict=True) if counts or obs.probe != Probe.PASSING]


def lan_is_lost(name: str, group: EdgeGatewaySpec, snapshot: HealthSnapshot) -> bool:
    """Whether the gateway reaches no node on the cluster LAN while other gateways confirm that the LAN works.

    Either two other gateways must reach some node besides this one, or one must reach a configured probe target that
    this gateway misses. A single faulty or lying standby thus cannot force a move. A neighbour's report of reaching
    this gateway is ignored, because the neighbour may have died since.
    """
    report = snapshot.node_reports.get(name)
    if report is None or not report.lan_targets or report.lan_reached:
        return False
    if _heartbeat(snapshot.nodes.get(name)) is not Heartbeat.FRESH:
        return False
    record = snapshot.nodes[name].record
    own = record.lan_address if record is not None else ""
    excluded = group.apart_from(name) | {name}  # another house may have hosts at the same addresses
    peers = (peer for peer in group.gateways if peer not in excluded and _is_live_observer(peer, group, snapshot))
    observations = [reached for peer in peers if (reached := set(snapshot.node_reports[peer].lan_answering) - {own})]
    return len(observations) > 1 or any(reached & set(report.lan_missed) for reached in observations)


def _is_live_observer(name: str, group: EdgeGatewaySpec, snapshot: HealthSnapshot) -> bool:
    """Whether the gateway's report is current: its heartbeat is fresh, and no edge sees it as down."""
    if name not in snapshot.node_reports or _heartbeat(snapshot.nodes.get(name)) is not Heartbeat.FRESH:
        return False
    observations = [_observation(snapshot.edge_reports.get(edge), name) for edge in voting_edges(group, snapshot)]
    return not any(obs.session == Session.DOWN or obs.probe == Probe.FAILING for obs in observations)


def _kubernetes_impairments(name: str, group: EdgeGatewaySpec, snapshot: HealthSnapshot) -> dict[str, str]:
    """Return its faults as a Kubernetes node, message to code. A late heartbeat does not clear one that it reported."""
    impairments: dict[str, str] = {}
    if name in group.nodes_not_ready:
        impairments["its Kubernetes Node is NotReady"] = Impairment.NODE_NOT_READY
    if group.pods is None:
        return impairments
    reports = {n: r.cluster for n in group.gateways if (r := snapshot.node_reports.get(n)) and r.cluster is not None}
    own = snapshot.node_reports.get(name)

    def observers() -> Iterator[str]:
        return (other for other in reports if other != name and _is_live_observer(other, group, snapshot))

    impairments |= cluster.find_impairments(name, group.pods, reports, observers())
    if replacement.needs_no_kube_proxy(own):
        impairments.pop(cluster.NO_KUBE_PROXY, None)
    return impairments | replacement.find_impairments(own, (snapshot.node_reports[other] for other in observers()))


def _reported_impairments(report: NodeReport | None) -> dict[str, str]:
    """Return what a node agent reports, message to feature."""
    return {text: report.lacking_features.get(text, "") for text in report.lacking} if report else {}


def assess_gateway(name: str, group: EdgeGatewaySpec, snapshot: HealthSnapshot) -> GatewayView:
    """Return a gateway's health verdict, whether it can take a pool, and if not why, from edge and node reports."""
    liveness = snapshot.nodes.get(name, Liveness())
    report = snapshot.node_reports.get(name)
    edge_observations = {
        e.name: _observation(snapshot.edge_reports.get(e.name), name)
        for e in group.edges
        if _heartbeat(snapshot.edges.get(e.name)) is Heartbeat.FRESH
    }
    by_edge = {e: assess(obs, liveness.heartbeat) for e, obs in edge_observations.items()}
    voters = voting_edges(group, snapshot)
    health, seen = combine([by_edge[e] for e in voters]), [edge_observations[e] for e in voters]
    down_at = tuple(edge for edge, value in by_edge.items() if value in DOWN)
    lan_lost = lan_is_lost(name, group, snapshot)
    if lan_lost and health not in DOWN:
        health = Health.UNFIT
    dissenting = () if health in (*DOWN, Health.IMPAIRED) else voters
    current = report if liveness.heartbeat is Heartbeat.FRESH else None
    impairments = _reported_impairments(current) | _kubernetes_impairments(name, group, snapshot)
    if egress := snapshot.egress_faults.get(name) if health not in DOWN else None:
        impairments[egress.text] = Feature.EGRESS if egress.unconfigured else Impairment.EGRESS_PATH
    if (impairments and health is Health.HEALTHY) or (egress and health is Health.SUSPECT):
        health = Health.IMPAIRED
    unconfigured = name in snapshot.egress_faults and snapshot.egress_faults[name].unconfigured
    unproven = frozenset(group.gateways) - egress.proven - {name} if egress and not unconfigured else frozenset()
    drain, cordon = snapshot.drains.get(name), group.cordoned.get(name)
    drain_reason = attributed("", drain.by, drain.reason) if drain else f" by Kubernetes: {cordon}" if cordon else ""
    drained, leaving = bool(drain or cordon) or name in group.leaving, bool(report and report.leaving)
    persistent = tuple(_persistent_reasons(report, seen, lan_lost, drained, leaving))
    if name in snapshot.unsupported:
        persistent = ((NotReady.UNSUPPORTED, "its release is too old"), *persistent)
    transient = _transient_reasons(liveness, _without_returning_edges(name, voters, snapshot))
    not_ready = (*transient, *persistent, *((NotReady.IMPAIRED, x) for x in impairments))
    forwarding = health in (Health.HEALTHY, Health.SUSPECT)
    edge_reports = {e: snapshot.edge_reports[e] for e in edge_observations if e in snapshot.edge_reports}
    return GatewayView(
        name=name,
        health=health,
        ready=health is Health.HEALTHY and not not_ready,
        drained=drained,
        drain_reason=drain_reason,
        leaving=leaving,
        goes_down=bool(report and report.goes_down),
        ends_connections=bool(report and report.ends_connections),
        reachable=bool(seen) and not (lan_lost or unconfigured) and all(is_reachable(obs) for obs in seen),
        heartbeat_fresh=liveness.heartbeat is Heartbeat.FRESH,
        usable=forwarding and not persistent and liveness.heartbeat is not Heartbeat.EXPIRED,
        suspect_s=liveness.age_s if health is Health.SUSPECT else 0.0,
        impairments=tuple(dict.fromkeys([*(what for obs in seen for what in path_impairments(obs)), *impairments])),
        impairment_codes=frozenset(impairments.values()).union(*map(_path_impairments, seen)),
        down_at=down_at if len(down_at) < len(by_edge) else (),
        unreachable_from=tuple(edge for edge in dissenting if by_edge[edge] in UNREACHABLE),
        failing_at=tuple(edge for edge in dissenting if by_edge[edge] in (*UNREACHABLE, Health.IMPAIRED)),
        by_edge=by_edge,
        evidence=_evidence(liveness, edge_observations, lan_lost),
        not_ready=tuple(message for _, message in not_ready),
        not_ready_codes=tuple(code for code, _ in not_ready),
        in_grace_period=any(obs.awaited for obs in seen),
        unproven=_unproven(seen) | unproven,
        dead_edges=tuple(edge for edge in current.silent_edges if edge not in edge_observations) if current else (),
        sync=current.sync if current else None,
        replacement=replacement.plugin_of(report),
        faults=report.faults if report else (),
        edge_faults=tuple((edge, fault) for edge, r in edge_reports.items() for fault in r.faults),
    )


def _unproven(observations: Iterable[GatewayObservation]) -> frozenset[str]:
    """Return the gateways that do better at none of the edges whose probes this gateway fails."""
    failed = [frozenset(o.unproven) for o in observations if o.probe == Probe.FAILING or _path_impairments(o)]
    return frozenset.intersection(*failed) if failed else frozenset()


def mark_flapping(view: GatewayView) -> GatewayView:
    """Mark a gateway as not ready and not usable because its self-reported readiness is flapping."""
    return replace(view.not_ready_because(NotReady.FLAPPING, "flapping"), usable=False)


def _observation(report: EdgeReport | None, gateway: str) -> GatewayObservation:
    return report.gateways.get(gateway, NO_OBSERVATION) if report is not None else NO_OBSERVATION


def _heartbeat(liveness: Liveness | None) -> Heartbeat:
    return liveness.heartbeat if liveness else Heartbeat.EXPIRED


def _transient_reasons(liveness: Liveness, observations: list[GatewayObservation]) -> Iterator[tuple[NotReady, str]]:
    """Yield the short-lived reasons why a gateway is not ready; these alone do not remove it from failover plans."""
    if liveness.heartbeat is not Heartbeat.FRESH:
        yield NotReady.HEARTBEAT_LATE, f"heartbeat {liveness.heartbeat}"
    yield from _probe_reasons(observations)


def not_ready_at_edge(observation: GatewayObservation) -> dict[str, NotReady]:
    """Return those reasons why a gateway is not ready that one edge can tell without etcd, message to code."""
    seen = [replace(observation, family=observation.family or "all")]
    return {message: code for code, message in (*_path_reasons(seen), *_probe_reasons(seen))}


def _path_reasons(observations: list[GatewayObservation]) -> Iterator[tuple[NotReady, str]]:
    if not_up := sorted({obs.reason or obs.session for obs in observations if obs.session != Session.UP}):
        yield NotReady.SESSION_DOWN, f"session not up ({', '.join(not_up)})"
    yield from dict.fromkeys((NotReady.IMPAIRED, message) for obs in observations for message in path_impairments(obs))


def _probe_reasons(observations: list[GatewayObservation]) -> Iterator[tuple[NotReady, str]]:
    if failing := sorted({obs.family for obs in observations if obs.family and obs.probe == Probe.FAILING}):
        yield NotReady.PROBES_FAILING, f"{' and '.join(failing)} probes fail"
    elif any(not obs.settled for obs in observations):
        yield NotReady.PROBES_SETTLING, "probes not settled"


def _persistent_reasons(
    report: NodeReport | None, observations: list[GatewayObservation], lan_lost: bool, drained: bool, leaving: bool
) -> Iterator[tuple[NotReady, str]]:
    """Yield the lasting reasons why a gateway is not ready for pools, such as a failed precondition or a drain."""
    if report is None:
        yield NotReady.NO_REPORT, "no report from its agent"
    elif not report.ready:
        failed = [f"{p.name} ({p.detail})" if p.feature else p.name for p in report.preconditions if not p.ok]
        yield NotReady.PRECONDITIONS, f"preconditions: {', '.join(failed) or 'not all checked'}"
    if not observations:
        yield NotReady.NO_EDGE, "no edge agent is sending heartbeats"
    yield from _path_reasons(observations)
    if lan_lost:
        yield NotReady.LAN_LOST, "cluster LAN lost"
    if drained:
        yield NotReady.DRAINED, "drained"
    if leaving:
        yield NotReady.SHUTTING_DOWN, "shutting down"


def evidence_of(observation: GatewayObservation) -> dict[str, str]:
    """Return a gateway's BGP session and probe status at one edge as text fields, stored to explain a pool's move."""
    values = {
        "session": observation.session,
        "probe": observation.probe,
        "probe_family": observation.family,
        "session_reason": observation.reason,
        "silent": observation.silent,
    }
    return {name: str(value) for name, value in values.items() if value}


def _evidence(liveness: Liveness, observations: Mapping[str, GatewayObservation], lan_lost: bool) -> Mapping[str, str]:
    return {
        "session": _per_edge({e: obs.session for e, obs in observations.items()}) or "unseen",
        "probe": _per_edge({e: obs.probe for e, obs in observations.items()}) or "unseen",
        "heartbeat": str(liveness.heartbeat),
        **({"probe_family": f} if (f := _per_edge({e: obs.family for e, obs in observations.items()})) else {}),
        **({"lan": "lost"} if lan_lost else {}),
        **({"session_reason": r} if (r := _per_edge({e: obs.reason for e, obs in observations.items()})) else {}),
        **({"silent": s} if (s := _per_edge({e: obs.silent for e, obs in observations.items()})) else {}),
    }


def _per_edge(values: Mapping[str, str]) -> str:
    """Join the edges' non-empty values, prefixing each with the edge's name if there are several edges."""
    if len(values) == 1:
        return next(iter(values.values()))
    return ", ".join(f"{edge} {value}" for edge, value in values.items() if value)
