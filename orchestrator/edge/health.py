"""The edge's health check of each gateway: its BGP session, and probes through its tunnel per address family."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from math import inf

from dataplane.probe.connect import ConnectProbe
from dataplane.probe.path_mtu import MtuProber, MtuTarget
from dataplane.probe.prober import Prober, ProbeState
from dataplane.probe.timer import Timer
from dataplane.probe.window import FAILING_AFTER, ProbeStats
from fsm.health.path_mtu import probe_sizes
from fsm.health.rest import session_ends_s
from fsm.health.silence import tick_s
from fsm.ports import Clock
from fsm.records import GatewayObservation, Tunnel, TunnelConfig
from fsm.types import PROBE_UNFIT_AFTER, Feature, Session
from orchestrator.agent.problems import Problems
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.edge import state as edge_state
from orchestrator.edge.bgp import BgpSessions
from orchestrator.edge.rest import Rest
from orchestrator.edge.shared_outage import SiteOutages, unproven_targets
from orchestrator.edge.silence_watch import SilenceWatch
from orchestrator.tasks.idle import Pace

GRACE_MISSES = 100
"""Missed probes that are ignored while IPv6 has never replied, since the gateway may still be setting it up."""
PROOF_RECHECK_S = 0.1
"""How often to look for a standby's proof. A probe that passes as it did before triggers no callback."""
RECOVERY_INTERVALS = 2
"""The probes of a tunnel that works again need this many intervals and a round trip to show it."""

_BEST_TO_WORST = ("passing", "doubtful", "unknown", "failing")

_FAMILIES = {"": slice(None), Feature.IPV4: slice(1), Feature.IPV6: slice(-1, None)}
"""Which of a tunnel's probers count: both, or one alone."""


def combine_families(states: Sequence[ProbeState]) -> ProbeState:
    """Combine a tunnel's probe results (IPv4, then IPv6) into one that has the worse value of each measurement.

    Both families of a dual-stack pool fail over together. If IPv6 has never replied, its first GRACE_MISSES probes are
    ignored, because the edge may start probing before the gateways have their IPv6 addresses. Meanwhile the result is
    provisional (`settled` is False).
    """
    if len(states) == 1:
        return states[0]
    counted = [states[0], *(state for state in states[1:] if _is_counted(state.stats))]
    windows = [state.stats for state in counted]
    answered = [result.last_reply_s for result in windows if result.last_reply_s is not None]
    rtts = [result.round_trip_s for result in windows if result.round_trip_s is not None]
    return ProbeState(
        ProbeStats(
            status=_worst([result.status for result in windows]),
            missed=max(result.missed for result in windows),
            good=min(result.good for result in windows),
            settled=all(state.stats.settled for state in states),
            last_reply_s=min(answered) if len(answered) == len(windows) else None,
            round_trip_s=max(rtts, default=None),
            lossy=any(result.lossy for result in windows),
            jitter_s=max(result.jitter_s for result in windows),
            loss=max(result.loss for result in windows),
            losses=max(result.losses for result in windows),
            recent_loss=max(result.recent_loss for result in windows),
            stall_s=max(result.stall_s for result in windows),
        ),
        full_size=_worst([state.full_size for state in counted]),
        send_errno=next((state.send_errno for state in counted if state.send_errno), 0),
        congested=any(state.congested for state in counted),
        full_size_passed_s=min(state.full_size_passed_s for state in counted),
        full_size_missed=max(state.full_size_missed for state in counted),
        full_size_lost_s=max(state.full_size_lost_s for state in counted),
    )


def worst_family(states: Sequence[ProbeState]) -> str:
    """Return the address family whose probe result in `states` (IPv4, then IPv6) is worse, or "" if they are equal."""
    results = [state.status for state in states]
    return "" if len(set(results)) == 1 else ("IPv4", "IPv6")[results.index(_worst(results))]


def _is_counted(result: ProbeStats) -> bool:
    return result.last_reply_s is not None or result.missed >= GRACE_MISSES


def _worst[W: str](results: Sequence[W]) -> W:
    return max(results, key=_BEST_TO_WORST.index)


@dataclass(frozen=True)
class _ProbeSpec:
    """A prober's parameters. If any of them changes, the prober is replaced."""

    device: str
    source: str
    destination: str
    interval_ms: int
    mtu: int


def as_reported(observation: GatewayObservation) -> GatewayObservation:
    """Return a gateway's observed health without details that affect no leader decision, to save etcd writes.

    During a failure, such writes would delay the report of the failure itself. So the probe state "doubtful" is
    reported only if the BGP session is down too, and missed probes only once they make the gateway ineligible.
    """
    if observation.ipv4 or observation.ipv6:
        both = as_reported(replace(observation, ipv4=None, ipv6=None))
        return _with_families(both, as_reported(observation.ipv4 or both), as_reported(observation.ipv6 or both))
    missed = observation.missed if observation.missed >= PROBE_UNFIT_AFTER else 0
    if observation.probe == "doubtful" and observation.session != "down":
        return replace(observation, probe="passing", missed=missed, family="")
    return replace(observation, missed=missed)


def _with_families(both: GatewayObservation, ipv4: GatewayObservation, ipv6: GatewayObservation) -> GatewayObservation:
    """Return the combined gateway health `both`, with the IPv4 and IPv6 health attached where they differ from it."""
    if ipv4 == both == ipv6:
        return both
    same = (both, replace(both, family=""))
    return replace(both, ipv4=None if ipv4 in same else ipv4, ipv6=None if ipv6 in same else ipv6)


class HealthMonitor:
    """Derives each gateway's health from tunnel probes and its BGP session. Calls `on_change` on a new result.

    Those two alone decide whether a gateway is dead. A judgement that refines them is left out if it fails, and an
    error in one gateway's probes makes only that gateway unknown. `problems` gets both.
    """

    def __init__(
        self,
        config: EdgeAgentConfig,
        clock: Clock,
        sessions: BgpSessions,
        on_change: Callable[[], None],
        pace: Pace,
        problems: Problems,
        rest: Rest,
    ) -> None:
        self._pace, self._problems, self.rest = pace, problems, rest
        self._config, self._clock, self.sessions, self._on_change = config, clock, sessions, on_change
        self._probers: dict[str, dict[_ProbeSpec, Prober]] = {}
        """Each gateway's probers, IPv4 first."""
        self._tcp_probes = TcpProbes(config, clock, on_change)
        self._tcp_probes.is_unused_since = self._is_unused_since
        self._mtu_probers: dict[str, MtuProber] = {}
        self._outages = {family: SiteOutages() for family in _FAMILIES}
        self._recheck = Timer(clock, on_change)
        self._interval_s = 0.0
        self.watch = SilenceWatch(clock, problems)

    def configure(self, tunnel_config: TunnelConfig) -> None:
        """Start and stop probers to match the tunnels in `tunnel_config`. Unchanged probers keep their history."""
        self._tcp_probes.configure(tunnel_config)
        self._configure_mtu_probers(tunnel_config)
        self._interval_s = tunnel_config.probe_interval_ms / 1000
        for outages in self._outages.values():
            outages.set_lans(tunnel_config.lans)
        tunnels: Mapping[str, Tunnel] = edge_state.by_gateway(tunnel_config)
        desired = {name: self._specs(tunnel, tunnel_config) for name, tunnel in tunnels.items()}
        before, self._probers = self._probers, {}
        for name, specs in desired.items():
            old = before.get(name, {})
            self._probers[name] = {spec: old.pop(spec) if spec in old else self._start_prober(spec) for spec in specs}
            probers = list(self._probers[name].values())
            for prober, other in zip(probers, reversed(probers), strict=True):
                prober.sibling = other if other is not prober else None
                prober.session_down_at_s = partial(self.sessions.down_at_s, name)
                prober.is_idle = lambda: self._pace.is_idle
                prober.may_rest = partial(self._may_rest, name)
        for name, own in self._probers.items():
            peers = [peer for gateway, theirs in self._probers.items() if gateway != name for peer in theirs.values()]
            for prober in own.values():
                prober.peers = peers
        first = {name: next(iter(own.values())) for name, own in self._probers.items()}
        self.watch.set_probers(first if tick_s(self._interval_s) else {}, self._interval_s)
        for obsolete in before.values():
            for prober in obsolete.values():
                prober.close()

    def _configure_mtu_probers(self, config: TunnelConfig) -> None:
        sizes = probe_sizes(config.mtu, config.max_mtu)
        targets = {
            x.name: MtuTarget(edge_state.device_name(self._config, x), x.edge_ipv4, x.probe_ipv4, config.mtu, sizes)
            for x in (config.tunnels if sizes else ())
        }
        for name in [name for name, prober in self._mtu_probers.items() if prober.target != targets.get(name)]:
            self._mtu_probers.pop(name).close()
        for name in targets.keys() - self._mtu_probers.keys():
            is_reliable = partial(self.is_reliable, name, 4)
            self._mtu_probers[name] = MtuProber(targets[name], self._clock, is_reliable, self._on_change)
            self._mtu_probers[name].is_idle = partial(self._can_rest, name)

    def _can_rest(self, gateway: str) -> bool:
        return self._pace.is_idle and all(prober.can_rest() for prober in self._probers[gateway].values())

    def _may_rest(self, gateway: str, is_calm: bool) -> bool:
        """A gateway that is off does not keep the others awake."""
        return self.rest.update(is_calm or not self.sessions.has_route(gateway))

    def _is_unused_since(self, gateway: str, since_s: float) -> bool:
        return self.rest.is_resting and self.watch.last_syn_s.get(gateway, -inf) < since_s

    def path_mtus(self) -> dict[str, int]:
        """Return the proven MTU of each tunnel that has one, by gateway."""
        return {name: prober.search.mtu for name, prober in sorted(self._mtu_probers.items()) if prober.search.mtu}

    def _specs(self, tunnel: Tunnel, tunnel_config: TunnelConfig) -> list[_ProbeSpec]:
        device = edge_state.device_name(self._config, tunnel)
        interval_ms = tunnel_config.probe_interval_ms
        return [
            _ProbeSpec(device, source, destination, interval_ms, tunnel_config.mtu)
            for source, destination in edge_state.probe_pairs(tunnel)
        ]

    def _start_prober(self, spec: _ProbeSpec) -> Prober:
        before: object = None

        def on_change(state: ProbeState) -> None:
            # The misses between failing and unfit decide nothing, and would compete with the failover for the CPU.
            nonlocal before
            verdict = state.status, state.full_size, state.stats.lossy, state.congested
            is_news = verdict != before or not FAILING_AFTER < state.stats.missed < PROBE_UNFIT_AFTER
            before = verdict
            if is_news:
                self._on_change()

        prober = Prober(
            device=spec.device,
            source=spec.source,
            destination=spec.destination,
            interval_ms=spec.interval_ms,
            clock=self._clock,
            on_change=on_change,
            mtu=spec.mtu,
        )
        prober.start()
        return prober

    def probe(self, gateway: str | None) -> ProbeState | None:
        """Return the gateway's probe state for its worse address family, or None if it has no tunnel."""
        states = self._states(gateway)
        return combine_families(states) if states else None

    def _states(self, gateway: str | None) -> list[ProbeState]:
        """The gateway's probe state for each address family, IPv4 first."""
        probers = self._probers.get(gateway or "", {}).values()
        return self._problems.attempt(f"probes of {gateway}", lambda: [prober.evaluate() for prober in probers], [])

    def probes(self, gateways: Iterable[str]) -> dict[str, ProbeState | None]:
        return {gateway: self.probe(gateway) for gateway in gateways}

    def passes(self, gateway: str) -> bool:
        state = self.probe(gateway)
        return state is not None and state.status == "passing"

    def is_reliable(self, gateway: str, version: int) -> bool:
        """Whether the tunnel delivers packets of this IP version, with neither heavy loss nor congestion."""
        states = self._states(gateway)[version == 6 :][:1]
        return any(each.status == "passing" and not (each.stats.lossy or each.congested) for each in states)

    def observation(self, gateway: str) -> GatewayObservation:
        return self.observations((gateway,))[gateway]

    def observations(self, gateways: Iterable[str]) -> dict[str, GatewayObservation]:
        """Return the BGP session state and probe results of each of `gateways`, all sampled at the same time."""
        states = {gateway: per_family for gateway in self._probers if (per_family := self._states(gateway))}
        self._recheck.cancel()
        sessions = {gateway: self._session(gateway) for gateway in gateways}
        if all(len(per_family) == 1 for per_family in states.values()):
            return self._for_family("", sessions, states)
        combined, ipv4, ipv6 = (self._for_family(family, sessions, states) for family in _FAMILIES)
        return {gateway: _with_families(combined[gateway], ipv4[gateway], ipv6[gateway]) for gateway in sessions}

    def _session(self, gateway: str) -> tuple[Session, str]:
        if self._has_outlasted_rest(gateway):
            return Session.DOWN, ""
        return self.sessions.status(gateway, self.passes)

    def _has_outlasted_rest(self, gateway: str) -> bool:
        """Whether only the slow timers of a resting tunnel keep a silent gateway's session up."""
        now, hearing = self._clock.now(), self.watch.hearings.get(gateway)
        if hearing is None or hearing.silence is None or not self.sessions.was_slow(gateway, now):
            return False
        if (ends_s := session_ends_s(hearing)) > now:
            self._recheck.schedule(ends_s)
            return False
        return self.watch.is_still_silent(gateway)

    def _for_family(
        self, family: str, sessions: Mapping[str, tuple[str, str]], states: Mapping[str, list[ProbeState]]
    ) -> dict[str, GatewayObservation]:
        counted, attempt, suffix = _FAMILIES[family], self._problems.attempt, family and f" over {family}"
        results = {gateway: combine_families(per_family[counted]) for gateway, per_family in states.items()}
        judge_outages = partial(self._judge_outages, family, results)
        undecided, in_grace = attempt(f"shared outages{suffix}", judge_outages, (frozenset[str](), frozenset[str]()))
        undecided |= self._returning(results)
        observations = {}
        for gateway, (session, reason) in sessions.items():
            if (state := results.get(gateway)) is None:
                observations[gateway] = GatewayObservation(session, reason=reason)
                continue
            status = "doubtful" if gateway in undecided else state.status
            if status == "doubtful" and state.stats.last_reply_s is None:
                status = "unknown"  # a doubtful probe is reported as passing, which this one has never been
            observations[gateway] = GatewayObservation(
                session=session,
                probe=status,
                missed=min(state.stats.missed, 1 if gateway in undecided else PROBE_UNFIT_AFTER),
                settled=state.stats.settled,
                full_size=state.full_size,
                reason=reason,
                family=worst_family(states[gateway][counted]),
                lossy=state.stats.lossy,
                congested=state.congested,
                awaited=gateway in in_grace,
                silent=str(self.watch.silence(gateway) or "") if status == "failing" else "",
            )
        judge_impairments = partial(self._with_impairments, observations, results, counted)
        return attempt(f"impairments{suffix}", judge_impairments, observations)

    def _returning(self, results: Mapping[str, ProbeState]) -> set[str]:
        """Return the failing gateways that may be alive, but whose probes have had no chance to show it.

        A stall can end just before BFD times out. And once a router has forgotten its NAT mappings, only a gateway's
        own packet restores its tunnel. Those are a second apart after a rest, so the session decides then.
        """
        now, found = self._clock.now(), set()
        for gateway in (name for name, state in results.items() if state.status == "failing"):
            recovery_s = RECOVERY_INTERVALS * self._interval_s + (results[gateway].stats.round_trip_s or 0.0)
            if (until_s := self.watch.recovers_until_s(gateway)) > now:
                found.add(gateway)
                self._recheck.schedule(until_s)
            elif self.sessions.was_slow(gateway, now - recovery_s) and not self._has_outlasted_rest(gateway):
                found.add(gateway)
                self._recheck.schedule(now + self._interval_s)
        return found

    def _judge_outages(self, family: str, results: Mapping[str, ProbeState]) -> tuple[frozenset[str], frozenset[str]]:
        """Return the failing gateways that may not have failed alone, and those in the grace after a shared outage."""
        outage, windows = self._outages[family], {gateway: state.stats for gateway, state in results.items()}
        now, congested = self._clock.now(), {gateway for gateway, state in results.items() if state.congested}
        interrupted_s = {name: self.sessions.interrupted_s(name, stats.stall_s[1]) for name, stats in windows.items()}
        if (recheck_s := outage.update(windows, self._interval_s, now, interrupted_s, congested)) is not None:
            self._recheck.schedule(recheck_s)
        if not family:
            for gateway, probers in self._probers.items():
                for prober in probers.values():
                    prober.in_shared_outage = gateway in outage.in_grace
        return outage.undecided, outage.in_grace

    def _with_impairments(
        self, observations: Mapping[str, GatewayObservation], results: Mapping[str, ProbeState], counted: slice
    ) -> dict[str, GatewayObservation]:
        """Add the TCP probes' results, and the gateways that may share an impairment."""
        refined, tcp_missed = {}, self._tcp_probes.missed(counted)
        recheck_s = self._clock.now() + PROOF_RECHECK_S
        for gateway, observed in observations.items():
            if observed.settled:  # the TCP probe adds no information while the path is down or has only just recovered
                observed = replace(observed, new_connections=self._tcp_probes.status(gateway, counted))
            if unproven := unproven_targets(gateway, observed, results, tcp_missed):
                observed = replace(observed, unproven=unproven)
                self._recheck.schedule(recheck_s)
            refined[gateway] = observed
        return refined

    def close(self) -> None:
        self._tcp_probes.close()
        self._configure_mtu_probers(TunnelConfig())
        self._recheck.cancel()
        self.watch.close()
        for probers in self._probers.values():
            for prober in probers.values():
                prober.close()


TCP_GRACE_MISSES = 15
"""Missed probes that are ignored while a gateway has never replied, since it may still be setting up."""

_BOTH = slice(None)

_Key = tuple[str, str, str]
"""A probe's identity: interface, source and destination."""


class TcpProbes:
    """Checks that gateways accept new connections, with one TCP probe per tunnel and address family.

    `on_change` is called when a probe starts or stops getting replies.
    """

    def __init__(self, config: EdgeAgentConfig, clock: Clock, on_change: Callable[[], None]) -> None:
        self._config, self._clock, self._on_change = config, clock, on_change
        self._probes: dict[str, dict[_Key, ConnectProbe]] = {}
        self.is_unused_since: Callable[[str, float], bool] = lambda gateway, since_s: False

    def configure(self, tunnel_config: TunnelConfig) -> None:
        """Start and stop TCP probes to match the tunnels in `tunnel_config`. Unchanged probes keep their history."""
        before, self._probes = self._probes, {}
        for name, tunnel in edge_state.by_gateway(tunnel_config).items():
            device, existing = edge_state.device_name(self._config, tunnel), before.get(name, {})
            keys = [(device, source, to) for source, to in edge_state.probe_pairs(tunnel)]
            self._probes[name] = {key: existing.pop(key) if key in existing else self._start(*key) for key in keys}
            for probe in self._probes[name].values():
                probe.is_unused_since = partial(self.is_unused_since, name)
        for obsolete in before.values():
            for probe in obsolete.values():
                probe.close()

    def _start(self, device: str, source: str, destination: str) -> ConnectProbe:
        probe = ConnectProbe(device, source, destination, self._clock, self._on_change)
        probe.start()
        return probe

    def status(self, gateway: str, families: slice = _BOTH) -> str:
        """Return the gateway's worst TCP probe result: "passing", "unknown" or "failing".

        `families` is a slice of (IPv4, IPv6) that selects the probes to consider.

        A probe that never got a reply is inconclusive, since a firewall may admit clients but not the probe. It fails
        only if another gateway replies over the same IP version. That also finds a bad gateway right after a restart.
        """
        probes = dict(list(self._probes.get(gateway, {}).items())[families])
        results = {probe.status for probe in probes.values()}
        if "failing" in results or any(
            not probe.has_replied and probe.missed >= TCP_GRACE_MISSES and self._answered_elsewhere(gateway, to)
            for (_, _, to), probe in probes.items()
        ):
            return "failing"
        return "passing" if results == {"passing"} else "unknown"

    def missed(self, families: slice = _BOTH) -> dict[str, int]:
        """Return each gateway's misses in a row, for the worse of `families`; at least 1 until it has recovered."""

        def count(probe: ConnectProbe) -> int:
            return probe.missed or int(probe.recovering > 0 or not probe.has_replied)

        return {name: max(map(count, list(each.values())[families]), default=0) for name, each in self._probes.items()}

    def _answered_elsewhere(self, gateway: str, destination: str) -> bool:
        """Return whether any other gateway has ever replied to a TCP probe of the same IP version as `destination`."""
        return any(
            probe.has_replied and (":" in to) == (":" in destination)
            for other, probes in self._probes.items()
            for (_, _, to), probe in probes.items()
            if other != gateway
        )

    def close(self) -> None:
        self.configure(TunnelConfig())
