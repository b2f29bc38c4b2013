"""Tracks the health of a failover group's gateways over time, applying hold-down timers and flap damping.

Pools that need the same address families and features share one tracker.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace

from fsm.health.features import Requirements, filter_snapshot
from fsm.health.gateway import DOWN, GatewayView, HealthSnapshot, assess_gateway, mark_flapping
from fsm.hold_down import HoldDown
from fsm.records import EdgeGatewaySpec
from fsm.types import (
    FLAP_MOVE_AFTER_MS,
    PARTIAL_AFTER_MS,
    PARTIAL_MOVE_AFTER_MS,
    PROFILES,
    SHARED_FAULT_GRACE_MS,
    SUSPECT_MOVE_AFTER_MS,
    Health,
    Impairment,
    NotReady,
)
from orchestrator.store.rate_limit import RateLimiter

_NO_EVIDENCE: Mapping[str, str] = {}


class HealthTracker:
    """Adds hold-down timers and flap damping to the instantaneous gateway health from `fsm.health.gateway`."""

    def __init__(self, required: Requirements) -> None:
        self._required = required
        self.views: dict[str, GatewayView] = {}
        self.ready_since_s = HoldDown[str]()
        self.reachable_since_s = HoldDown[str]()
        self.flapping: set[str] = set()
        """Gateways that could take pools, but whose readiness changes too often."""
        self._evaluated: tuple[tuple[object, ...], dict[str, GatewayView]] = (), {}
        """The inputs of the last evaluation, without heartbeat ages, and its result."""
        self._summaries: dict[str, GatewayView] = {}
        self._reachable: set[str] = set()
        self._partial = HoldDown[str]()
        self._failing = HoldDown[str]()
        self._flap = HoldDown[str]()
        self._suspect = HoldDown[str]()
        self._shared_faults = SharedFaults()
        self._rate_limit = RateLimiter()
        self._usable: set[str] = set()

    def update(
        self, group: EdgeGatewaySpec, snapshot: HealthSnapshot, now: float, age_s: float = 0.0
    ) -> tuple[bool, bool]:
        """Re-evaluate the health of the gateways in `group`, and return two flags that say what changed.

        The first is True if any gateway's health changed, so all the group's pools need reconciling. The second is True
        if the set of gateways that answer probes changed, which affects only pools that are being moved. `age_s` is
        the age of `snapshot`.
        """
        self.flapping = set()
        evaluated = self._evaluate(group, snapshot)
        has_standby = any(view.ready for view in evaluated.values())
        interval_s = PROFILES[group.profile].probe_interval_ms / 1000
        evaluated = self._shared_faults.apply(evaluated, snapshot, interval_s, now - age_s, group.apart_from)
        views = {n: self._damp_flapping(self._hold_down(v, now, has_standby), now) for n, v in evaluated.items()}
        summaries = {n: self._summaries[n] if v is self.views.get(n) else _summary(v) for n, v in views.items()}
        for name, view in views.items():
            self.ready_since_s.observe(name, view.ready, now)
            if view.reachable or view.health in DOWN:
                self.reachable_since_s.observe(name, view.reachable, now)
        reachable = {name for name, view in views.items() if view.reachable}
        changed = summaries != self._summaries, reachable != self._reachable
        self.views, self._summaries, self._reachable = views, summaries, reachable
        return changed

    def _evaluate(self, group: EdgeGatewaySpec, snapshot: HealthSnapshot) -> dict[str, GatewayView]:
        """Each gateway's instantaneous health, cached while only heartbeat ages change."""
        edges, nodes = [edge.name for edge in group.edges], [snapshot.nodes[name] for name in group.gateways]
        inputs = (
            group,
            snapshot.drains,
            snapshot.egress_faults,
            snapshot.unsupported,
            [snapshot.edges[name].heartbeat for name in edges],
            [snapshot.edge_reports.get(name) for name in edges],
            [(liveness.heartbeat, liveness.record) for liveness in nodes],
            [snapshot.node_reports.get(name) for name in group.gateways],
        )
        before, views = self._evaluated
        if inputs != before:
            relevant = filter_snapshot(snapshot, self._required)
            views = {name: assess_gateway(name, group, relevant) for name in group.gateways}
            self._evaluated = inputs, views
        aged = ((name, liveness.age_s) for name, liveness in zip(group.gateways, nodes, strict=True))
        return {n: replace(views[n], suspect_s=age_s) if views[n].suspect_s else views[n] for n, age_s in aged}

    def skip(self, seconds: float) -> None:
        """Stop all timers for `seconds` in which the leader stood still, or its view of etcd did."""
        self._shared_faults.skip(seconds)
        faults = self._partial, self._failing, self._flap, self._suspect
        for timer in (*faults, self.ready_since_s, self.reachable_since_s):
            timer.skip(seconds)

    def _damp_flapping(self, view: GatewayView, now: float) -> GatewayView:
        """Return a gateway's health, marked unusable while the readiness that the gateway reports is flapping.

        Each such change would otherwise rewrite every pool's failover plans. Changes observed by edges are not damped:
        a gateway that recovers from being dead becomes a standby again without delay.
        """
        if not view.usable:
            if view.health in (Health.HEALTHY, Health.SUSPECT):
                self._usable.discard(view.name)
        elif view.name not in self._usable:
            if not self._rate_limit.allows(view.name, now):
                self.flapping.add(view.name)
                return mark_flapping(view)
            self._usable.add(view.name)
        return view

    def _hold_down(self, view: GatewayView, now: float, has_standby: bool) -> GatewayView:
        """Return a gateway's health, hiding BGP flaps and failures seen by only some edges for a hold-down time.

        Edges disagree briefly in every power cut, and reporting that would delay the failover. A session that drops
        while packets pass usually returns soon, so a move would reset connections needlessly. The timers for a move run
        only while there is a ready standby: after a shared outage, paths, sessions and heartbeats return one by one.
        """
        partly_down, fails, flaps = bool(view.down_at), bool(view.failing_at), view.health is Health.FLAP
        if not self._partial.observe(view.name, partly_down, now, PARTIAL_AFTER_MS / 1000) and partly_down:
            view = replace(view, down_at=())
        move_due = self._failing.observe(view.name, fails and has_standby, now, PARTIAL_MOVE_AFTER_MS / 1000)
        if fails and not move_due:
            view = replace(view, failing_at=())
        if not self._flap.observe(view.name, flaps and has_standby, now, FLAP_MOVE_AFTER_MS / 1000) and flaps:
            view = replace(view, health=Health.NONE)
        if self._suspect.observe(view.name, view.health is Health.SUSPECT, now) and not view.suspect_s:
            view = replace(view, suspect_s=now - self._suspect[view.name])  # a heartbeat's age ends with its lease
        if view.suspect_s and has_standby:
            standby_s = now - min(self.ready_since_s.values(), default=now)
            view = replace(view, suspect_s=min(view.suspect_s, standby_s))
        return view


def _summary(view: GatewayView) -> GatewayView:
    """Return a gateway's health without raw observations and exact heartbeat age, for detecting relevant changes.

    Details such as one late probe reply affect no stable pool, so they must not cause all pools to be reconciled.
    """
    return replace(
        view,
        suspect_s=float(view.suspect_s * 1000 >= SUSPECT_MOVE_AFTER_MS),
        reachable=view.reachable or view.ready,
        evidence=_NO_EVIDENCE,
    )


CATCH_UP_S = 0.5
"""For how long an agent's heartbeats must have resumed before its reports count as current."""
GAP_S = 2.0
"""Snapshots are this far apart only if etcd or the leader was away."""

_SEEN_BY_EDGES = {Impairment.PACKET_LOSS, Impairment.CONGESTION, Impairment.LARGE_PACKETS, Impairment.NEW_CONNECTIONS}
_PROBED = {*_SEEN_BY_EDGES, Impairment.EGRESS_PATH}
"""The faults for which the host that probes compares the gateways itself."""

_Fault = tuple[str, str]
"""A gateway, and the code of a test that it fails."""


class SharedFaults:
    """Keeps pools in place at the start and the end of a fault that gateways share. No I/O.

    Remembers when each gateway's faults were first reported, and which other gateways had them too.

    Each gateway notices such a fault, and reports it, at a different time. In between, one looks better than the
    others, but a move would only reset connections. The edge compares the results of its own probes
    (`orchestrator.edge.shared_outage`).
    """

    def __init__(self) -> None:
        self._began_s = HoldDown[_Fault]()
        self._shared_s: dict[_Fault, dict[str, float]] = {}
        """When each other gateway last had the same fault."""
        self._interrupted: set[str] = set()
        """The gateways whose heartbeats are late, or have only just resumed."""
        self._lan_witnesses: dict[str, set[str]] = {}
        """For each gateway that has lost its LAN, the others that still have it. They remain witnesses when idle."""
        self._snapshot_s: float | None = None

    def apply(
        self,
        views: Mapping[str, GatewayView],
        snapshot: HealthSnapshot,
        interval_s: float,
        now: float,
        apart_from: Callable[[str], frozenset[str]] = lambda gateway: frozenset(),
    ) -> dict[str, GatewayView]:
        """Return the gateways' health with `unproven` and `catching_up` set.

        `now` is the time of `snapshot`, and `interval_s` that between two probes of a gateway. `apart_from` returns the
        gateways on other LANs, which cannot witness the state of a gateway's own.
        """
        heard_s = {name: now - snapshot.nodes[name].age_s for name, view in views.items() if view.heartbeat_fresh}
        resumed = {name for name, at_s in heard_s.items() if at_s < snapshot.nodes[name].fresh_since_s + CATCH_UP_S}
        idle = {name for name in heard_s if snapshot.nodes[name].idle}
        resumed |= idle
        if self._snapshot_s is None:
            self._interrupted |= idle
        elif now - self._snapshot_s >= GAP_S:  # no snapshot need have shown their heartbeats as late
            self._interrupted |= resumed
        self._snapshot_s = now
        self._interrupted = (views.keys() - heard_s) | (self._interrupted & resumed)
        faults = {name: _fault_codes(view, snapshot) for name, view in views.items()}
        self._began_s.track(((name, code) for name in views for code in faults[name]), now)
        self._shared_s = {
            (name, code): self._shared_s.get((name, code), {})
            | {other: now for other in views if code in faults[other]}
            for name, code in self._began_s
        }

        def passed_since(fault: _Fault, other: str) -> bool:
            if now - self._shared_s[fault].get(other, float("-inf")) < SHARED_FAULT_GRACE_MS / 1000:
                return False
            if fault[1] in _PROBED:
                return other not in views[fault[0]].unproven
            if fault[1] == NotReady.LAN_LOST:  # a gateway withdraws its `lan_answering` at the first missed round
                is_current = other not in idle or other in self._lan_witnesses.get(fault[0], ())
                return is_current and other in heard_s and other not in self._interrupted
            # An agent reports a change at once, so a later heartbeat confirms its last result.
            return heard_s.get(other, float("-inf")) >= self._began_s[fault] + interval_s

        self._lan_witnesses = {
            name: {x for x in views.keys() - {name} - apart_from(name) if passed_since((name, NotReady.LAN_LOST), x)}
            for name, view in views.items()
            if _fails_only_lan(view)
        }
        result = dict(views)
        for name in self._interrupted & resumed:
            result[name] = replace(result[name], catching_up=True)
        for name, view in views.items():
            others = views.keys() - {name}
            if view.impairment_codes and not view.unreachable_from:
                better = {o for o in others for code in view.impairment_codes if passed_since((name, code), o)}
                result[name] = replace(result[name], unproven=frozenset(others - better))
            if name in self._lan_witnesses and not self._lan_witnesses[name]:
                result[name] = replace(result[name], health=Health.NONE, in_grace_period=True)
        return result

    def skip(self, seconds: float) -> None:
        """Do not count `seconds` in which nothing was observed."""
        for shared_s in self._shared_s.values():
            for name in shared_s:
                shared_s[name] += seconds


def _fault_codes(view: GatewayView, snapshot: HealthSnapshot) -> frozenset[str]:
    """Return the tests that the gateway fails, including a silent LAN that no other gateway confirms."""
    report = snapshot.node_reports.get(view.name)
    lan_silent = report is not None and report.lan_targets and not report.lan_reached
    return view.impairment_codes | {NotReady.LAN_LOST} if lan_silent else view.impairment_codes


def _fails_only_lan(view: GatewayView) -> bool:
    return NotReady.LAN_LOST in view.not_ready_codes and not any(health in DOWN for health in view.by_edge.values())
