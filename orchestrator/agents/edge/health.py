"""The edge's health check of each gateway: its BGP session, and probes through its tunnel per address family."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TypeVar

from dataplane.probe.prober import Prober, ProbeState
from dataplane.probe.timer import Due
from dataplane.probe.window import WindowWord
from fsm.ports import Clock
from fsm.records import AgentBase, GatewayWitness, Tunnel
from fsm.types import PROBE_UNFIT_AFTER, Feature
from orchestrator.agents.edge import state as edge_state
from orchestrator.agents.edge.bgp_sessions import Sessions
from orchestrator.agents.edge.shared_outage import SharedOutage
from orchestrator.agents.edge.tcp_probe import Newcomers
from orchestrator.config.edge_agent import EdgeAgentConfig

GRACE_MISSES = 100
"""Missed probes that are ignored while IPv6 has never replied, since the gateway may still be setting it up."""

_RESULTS = ("passing", "doubtful", "unknown", "failing")
"""Probe results, from best to worst."""

_FAMILIES = {"": slice(None), Feature.IPV4: slice(1), Feature.IPV6: slice(-1, None)}
"""Which of a tunnel's probers count: both, or one alone."""

W = TypeVar("W", bound=str)


def worst(states: Sequence[ProbeState]) -> ProbeState:
    """Combine a tunnel's probe results (IPv4, then IPv6) into one that has the worse value of each measurement.

    Both families of a dual-stack pool fail over together. If IPv6 has never replied, its first GRACE_MISSES probes are
    ignored, because the edge may start probing before the gateways have their IPv6 addresses. Meanwhile the result is
    provisional (`settled` is False).
    """
    if len(states) == 1:
        return states[0]
    counted = [states[0], *(state for state in states[1:] if _counts(state.judgement))]
    windows = [state.judgement for state in counted]
    answered = [result.last_answered_s for result in windows if result.last_answered_s is not None]
    trips = [result.round_trip_s for result in windows if result.round_trip_s is not None]
    return ProbeState(
        WindowWord(
            word=_worst([result.word for result in windows]),
            missed=max(result.missed for result in windows),
            good=min(result.good for result in windows),
            settled=all(state.judgement.settled for state in states),
            last_answered_s=min(answered) if len(answered) == len(windows) else None,
            round_trip_s=max(trips, default=None),
            lossy=any(result.lossy for result in windows),
            jitter_s=max(result.jitter_s for result in windows),
            loss=max(result.loss for result in windows),
        ),
        full_size=_worst([state.full_size for state in counted]),
        send_errno=next((state.send_errno for state in counted if state.send_errno), 0),
        congested=any(state.congested for state in counted),
    )


def worst_family(states: Sequence[ProbeState]) -> str:
    """Return the address family whose probe result in `states` (IPv4, then IPv6) is worse, or "" if they are equal."""
    results = [state.word for state in states]
    return "" if len(set(results)) == 1 else ("IPv4", "IPv6")[results.index(_worst(results))]


def _counts(result: WindowWord) -> bool:
    return result.last_answered_s is not None or result.missed >= GRACE_MISSES


def _worst(results: Sequence[W]) -> W:
    return max(results, key=_RESULTS.index)


@dataclass(frozen=True)
class _ProbeSpec:
    """A prober's parameters. If any of them changes, the prober is replaced."""

    device: str
    source: str
    destination: str
    interval_ms: int
    mtu: int


def as_told(seen: GatewayWitness) -> GatewayWitness:
    """Return a gateway's observed health without details that affect no leader decision, to save etcd writes.

    During a failure, such writes would delay the report of the failure itself. So the probe state "doubtful" is
    reported only if the BGP session is down too, and missed probes only once they make the gateway ineligible.
    """
    if seen.ipv4 or seen.ipv6:
        both = as_told(replace(seen, ipv4=None, ipv6=None))
        return _with_families(both, as_told(seen.ipv4 or both), as_told(seen.ipv6 or both))
    missed = seen.missed if seen.missed >= PROBE_UNFIT_AFTER else 0
    if seen.probe == "doubtful" and seen.session != "down":
        return replace(seen, probe="passing", missed=missed, family="")
    return replace(seen, missed=missed)


def _with_families(both: GatewayWitness, ipv4: GatewayWitness, ipv6: GatewayWitness) -> GatewayWitness:
    """Return the combined gateway health `both`, with the IPv4 and IPv6 health attached where they differ from it."""
    if ipv4 == both == ipv6:
        return both
    same = (both, replace(both, family=""))
    return replace(both, ipv4=None if ipv4 in same else ipv4, ipv6=None if ipv6 in same else ipv6)


class Watch:
    """Derives each gateway's health from tunnel probes and its BGP session. Calls `on_change` on a new result."""

    def __init__(
        self, config: EdgeAgentConfig, clock: Clock, sessions: Sessions, on_change: Callable[[], None]
    ) -> None:
        self._config, self._clock, self.sessions, self._on_change = config, clock, sessions, on_change
        self._probers: dict[str, dict[_ProbeSpec, Prober]] = {}
        """Each gateway's probers, IPv4 first."""
        self._tcp_probes = Newcomers(config, clock, on_change)
        self._outages = {family: SharedOutage() for family in _FAMILIES}
        self._recheck = Due(clock, on_change)
        self._interval_s = 0.0

    def follow(self, base: AgentBase) -> None:
        """Start and stop probers to match the tunnels in `base`. Unchanged probers keep their history."""
        self._tcp_probes.follow(base)
        self._interval_s = base.probe_interval_ms / 1000
        tunnels: Mapping[str, Tunnel] = edge_state.by_gateway(base)
        wanted = {name: self._specs(tunnel, base) for name, tunnel in tunnels.items()}
        before, self._probers = self._probers, {}
        for name, specs in wanted.items():
            known = before.get(name, {})
            self._probers[name] = {spec: known.pop(spec) if spec in known else self._start(spec) for spec in specs}
            probers = list(self._probers[name].values())
            for prober, other in zip(probers, reversed(probers), strict=True):
                prober.twin = other if other is not prober else None
                prober.session_fell_s = partial(self.sessions.fell_s, name)
        for obsolete in before.values():
            for prober in obsolete.values():
                prober.close()

    def _specs(self, tunnel: Tunnel, base: AgentBase) -> list[_ProbeSpec]:
        device = edge_state.device_name(self._config, tunnel)
        interval_ms = base.probe_interval_ms
        return [_ProbeSpec(device, source, to, interval_ms, base.mtu) for source, to in edge_state.probed(tunnel)]

    def _start(self, spec: _ProbeSpec) -> Prober:
        prober = Prober(
            device=spec.device,
            source=spec.source,
            destination=spec.destination,
            interval_ms=spec.interval_ms,
            clock=self._clock,
            on_change=lambda _state: self._on_change(),
            mtu=spec.mtu,
        )
        prober.start()
        return prober

    def probe(self, gateway: str | None) -> ProbeState | None:
        """Return the gateway's probe state for its worse address family, or None if it has no tunnel."""
        states = self._states(gateway)
        return worst(states) if states else None

    def _states(self, gateway: str | None) -> list[ProbeState]:
        """The gateway's probe state for each address family, IPv4 first."""
        return [prober.evaluate() for prober in self._probers.get(gateway or "", {}).values()]

    def probes(self, gateways: Iterable[str]) -> dict[str, ProbeState | None]:
        """Return the current probe state of each of `gateways`; None for a gateway without a tunnel."""
        return {gateway: self.probe(gateway) for gateway in gateways}

    def passes(self, gateway: str) -> bool:
        state = self.probe(gateway)
        return state is not None and state.word == "passing"

    def witness(self, gateway: str) -> GatewayWitness:
        """Return the gateway's current health as this edge sees it: BGP session state and probe results."""
        return self.witnesses((gateway,))[gateway]

    def witnesses(self, gateways: Iterable[str]) -> dict[str, GatewayWitness]:
        """Return the BGP session state and probe results of each of `gateways`, all sampled at the same time."""
        states = {gateway: self._states(gateway) for gateway in self._probers}
        sessions = {gateway: self.sessions.word(gateway, self.passes) for gateway in gateways}
        self._recheck.cancel()
        if all(len(found) == 1 for found in states.values()):
            return self._for_family("", sessions, states)
        both, ipv4, ipv6 = (self._for_family(family, sessions, states) for family in _FAMILIES)
        return {gateway: _with_families(both[gateway], ipv4[gateway], ipv6[gateway]) for gateway in sessions}

    def _for_family(
        self, family: str, sessions: Mapping[str, tuple[str, str]], states: Mapping[str, list[ProbeState]]
    ) -> dict[str, GatewayWitness]:
        counted, outage = _FAMILIES[family], self._outages[family]
        results = {gateway: worst(found[counted]) for gateway, found in states.items()}
        windows = {gateway: state.judgement for gateway, state in results.items()}
        if (recheck_s := outage.update(windows, self._interval_s, self._clock.now())) is not None:
            self._recheck.at(recheck_s)
        observations = {}
        for gateway, (session, reason) in sessions.items():
            if (state := results.get(gateway)) is None:
                observations[gateway] = GatewayWitness(session, reason=reason)
                continue
            undecided = gateway in outage.undecided
            observations[gateway] = GatewayWitness(
                session=session,
                probe="doubtful" if undecided else state.word,
                missed=min(state.judgement.missed, 1 if undecided else PROBE_UNFIT_AFTER),
                settled=state.judgement.settled,
                full_size=state.full_size,
                # The TCP probe adds no information while the path is down or has only just recovered.
                new_connections=self._tcp_probes.word(gateway, counted) if state.judgement.settled else "unknown",
                reason=reason,
                family=worst_family(states[gateway][counted]),
                lossy=state.judgement.lossy,
                congested=state.congested,
                awaited=gateway in outage.awaited,
            )
        return observations

    def close(self) -> None:
        self._tcp_probes.close()
        self._recheck.cancel()
        for probers in self._probers.values():
            for prober in probers.values():
                prober.close()
