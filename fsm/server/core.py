"""Compares the servers of one group, and moves each through its table. Times are seconds on a monotonic clock.

A server is blamed only for what another one does better, so a fault of the home line, of a gateway or of the service
speaks against none of them.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from math import inf

from fsm.health.availability import blocks
from fsm.health.servers import LOST_AFTER_S, RETURN_AFTER_S
from fsm.health.skipped import ALL_ADDRESSES, KEPT_PORT, NO_FAMILY
from fsm.hold_down import HoldDown
from fsm.records import EdgePoolReport, EdgeReport, PathFault, PoolSpec
from fsm.records.forwarding import digest, unfiltered_digest
from fsm.records.servers import ServerRecord
from fsm.server.states import Phase
from fsm.server.table import SERVER, Draft, ServerEvent
from fsm.text import printable
from fsm.types import Probe


@dataclass(frozen=True, slots=True)
class Service:
    """Ports that every server exposes, such as `443/tcp`. Without `ports`, it stands for a whole IP version."""

    version: int
    ports: str = ""
    pool: str = ""
    pool_address: str = ""
    digest: str = ""
    """What an edge reports once it has applied the pool's port mappings."""
    restricted: bool = False
    """Whether a list or a limit may drop another server's probe."""
    unfiltered: str | None = None
    """`digest` without the lists and limits. A server that is slower to load a list still serves its clients."""

    @property
    def name(self) -> str:
        if not self.ports:
            return f"IPv{self.version}"
        return self.ports if self.version == 4 else f"{self.ports} over IPv6"

    def is_among(self, ports: Collection[str]) -> bool:
        """Return whether a client of these ports or ranges uses this service. No ports mean all."""
        if not ports or not self.ports:
            return True
        first, last, protocol = parse_ports(self.ports)
        return any(low <= last and first <= high and other == protocol for low, high, other in map(parse_ports, ports))


def parse_ports(text: str) -> tuple[int, int, str]:
    """Return the first port, the last port and the protocol of `443/tcp` or `5000-5010/udp`."""
    numbers, protocol = text.split("/")
    ends = numbers.split("-")
    return int(ends[0]), int(ends[-1]), protocol


def services_of(pools: Iterable[PoolSpec]) -> tuple[Service, ...]:
    """Return the services of one group's pools. A port of a particular address is not expected at every server."""
    pools = [pool for pool in pools if not pool.deleted]
    found = []
    for pool in pools:
        applied = digest(pool.port_mappings, pool.proxy_neighbors, pool.source_nat)
        unfiltered = unfiltered_digest(pool.port_mappings, pool.proxy_neighbors, pool.source_nat)
        for each in (mapping for mapping in pool.port_mappings if not mapping.address):
            restricted = each.is_filtered or each.is_limited
            found.append(Service(each.version, each.label, pool.name, each.to, applied, restricted, unfiltered))
    in_use = {6 if ":" in prefix else 4 for pool in pools for prefix in pool.addresses} or {4, 6}
    without_ports = in_use - {service.version for service in found}
    return *found, *map(Service, sorted(without_ports))


@lru_cache(maxsize=64)
def failing(services: tuple[Service, ...], faults: tuple[PathFault, ...]) -> Mapping[str, PathFault]:
    """Return the fault that certainly stops each service, if there is one."""
    # A missing family comes last and so wins, because it explains every other fault of that family.
    ordered = sorted(faults, key=lambda fault: fault.kind == NO_FAMILY)
    return {service.name: fault for fault in ordered for service in services if _stops(fault, service)}


def _stops(fault: PathFault, service: Service) -> bool:
    if fault.mapping and fault.mapping != service.ports:
        return False
    if service.ports:
        return blocks(fault, [service.pool_address])
    return fault.certain and (not fault.prefixes or ALL_ADDRESSES[service.version] in fault.prefixes)


def unproved(services: Iterable[Service], edge: EdgeReport, pools: Mapping[str, EdgePoolReport]) -> dict[str, str]:
    """Return what is missing for each service whose path from the edge to a gateway is not proved."""
    found = {}
    for service in (each for each in services if each.ports):
        pool = pools.get(service.pool)
        if pool is None or (pool.mapped != service.digest and pool.unfiltered != service.unfiltered):
            found[service.name] = "its port mapping is not applied"
        elif not pool.installed or (owner := pool.owner or "") not in edge.gateways:
            found[service.name] = "its pool has no route"
        else:
            path = edge.gateways[owner].for_family(f"ipv{service.version}")
            if path.probe not in (Probe.PASSING, Probe.DOUBTFUL) or path.new_connections == Probe.FAILING:
                found[service.name] = f"the probes of {owner} do not pass"
    return found


FAULT_AFTER_S = 5.0
"""How long a reported fault must be the server's own. Edges take different times to notice a fault that all share."""
UNPROVED_AFTER_S = 20.0
"""The same for a failing probe. After an outage of the home line, the tunnels return one by one."""
GAP_AFTER_S = 10.0
"""A shorter gap in the evidence, as during a restart or a failover, changes no state."""
MAX_SHOWN = 16
"""The most services that a record names."""
_GAPS = (ServerEvent.UNHEARD, ServerEvent.UNREPORTED, ServerEvent.SHARED_FAULT)
_CLOSED = "it does not answer at this server's public address"


@dataclass(frozen=True, slots=True)
class Report:
    """The results of `services.failing` and `services.unproved` for one edge."""

    failing: Mapping[str, PathFault] = field(default_factory=dict)
    unproved: Mapping[str, str] = field(default_factory=dict)

    def reasons(self) -> dict[str, str]:
        """Return why each service that does not pass does not."""
        found = {name: f"{name}: {reason}" for name, reason in self.unproved.items()}
        return found | {name: fault.detail for name, fault in self.failing.items()}

    def passes(self, service: str) -> bool:
        return service not in self.failing and service not in self.unproved


@dataclass(frozen=True, slots=True)
class Observation:
    """The current evidence on a server."""

    heard: bool | None
    """Whether the gateways hear it, or None if they do not say."""
    report: Report | None = None
    """None without its agent and, for another host's edge, without etcd."""
    answered: Mapping[str, bool] = field(default_factory=dict)
    """By service, whether its public address has answered another host's probe."""
    drain: str = ""


class Machine:
    """One server's record, with the timers and conclusions from which its events are raised."""

    def __init__(self, record: ServerRecord) -> None:
        self.record = record
        self.seen = Observation(None)
        self.doubts: dict[str, str] = {}
        """The services that pass on another server but not on this one, with the reasons."""
        self.faults = dict.fromkeys(record.faults, record.cause)
        """The doubts that have lasted. Each stays until the service passes, even if the others lose it too."""
        self.closed: set[str] = set()
        """The doubts that come from probes of its public address."""
        self.lacking: set[str] = set()
        """The services of an IP version that it does not have."""
        self._last_report: Report | None = None
        self._doubted = HoldDown[str]()
        self._gap = HoldDown[ServerEvent]()
        self._proved_at_s: dict[str, float] = {}
        self._trusted_from_s = self._now_s = -inf

    @property
    def is_reached(self) -> bool:
        return bool(self.seen.heard)

    def has_proved(self, services: Collection[str]) -> bool:
        """Return whether it serves one of these services, and has done as well as the others for RETURN_AFTER_S."""
        report = self.seen.report
        if report is None or self._now_s < self._trusted_from_s:
            return False
        return any(map(report.passes, services)) and self._proved_at_s.keys().isdisjoint(services)

    def observe(self, seen: Observation, now_s: float) -> None:
        if has_stalled := now_s - self._now_s >= LOST_AFTER_S:  # only observed time counts
            self._doubted.clear()
            self._gap.clear()
        if has_stalled or not self.is_reached:
            self._trusted_from_s = now_s + RETURN_AFTER_S
        self.seen = seen
        self._now_s = now_s
        if seen.report is not None or seen.heard is False:
            self._last_report = seen.report

    def compare(self, others: Sequence[Machine]) -> None:
        """Find out what this server does worse than the `others`, which are reached."""
        report = self.seen.report
        if report is None or not self.is_reached:
            self._trusted_from_s = self._now_s + RETURN_AFTER_S
            self._doubted.clear()
            return
        reasons = report.reasons()
        own = {name: why for name, why in reasons.items() if any(x.outdoes(report, name) for x in others)}
        silent = (name for name, answered in self.seen.answered.items() if not answered and name not in reasons)
        self.closed = {
            name for name in silent if name in self.record.closed or any(x.seen.answered.get(name) for x in others)
        }
        self.doubts = own | {name: f"{name}: {_CLOSED}" for name in self.closed}
        self._doubted.track(self.doubts, self._now_s)
        lasting = set(self._doubted.lasted(UNPROVED_AFTER_S, self._now_s))
        lasting |= report.failing.keys() & self._doubted.lasted(FAULT_AFTER_S, self._now_s)
        # A closed port is no fault: only the probing host may be shut out, and clients must not be moved for that.
        self.faults = {name: why for name, why in reasons.items() if name in lasting or name in self.faults}
        self.lacking = {name for name, fault in report.failing.items() if fault.kind == NO_FAMILY}
        self._proved_at_s = {name: at_s for name, at_s in self._proved_at_s.items() if self._now_s < at_s}
        self._proved_at_s |= dict.fromkeys(self.doubts | self.faults, self._now_s + RETURN_AFTER_S)
        self.record = replace(
            self.record, faults=_shown(self.faults), closed=_shown(self.closed & lasting.union(self.record.closed))
        )

    def outdoes(self, other: Report, service: str) -> bool:
        """Return whether this server serves what the one with the `other` report does not.

        Against a fault on that host its last report will do. A failing probe could have hit both since then.
        """
        report = self._last_report if service in other.failing else self.seen.report
        return report is not None and report.passes(service)

    def advance(self, services: Collection[str], now_ms: int) -> None:
        """Raise the event that the evidence calls for."""
        event, cause = self._event(services)
        self.record = replace(self.record, drain=self.seen.drain)
        self._gap.track([event], self._now_s)
        if event not in _GAPS or self._gap.lasted(GAP_AFTER_S, self._now_s):
            self._fire(event, cause, now_ms)

    def restart(self, now_ms: int) -> None:
        """Note that the server has rebooted since its record was saved."""
        self._fire(ServerEvent.REBOOTED, "it has rebooted", now_ms)

    def _fire(self, event: ServerEvent, cause: str, now_ms: int) -> None:
        record = self.record
        draft = Draft(record.state, record.was_serving, self.is_reached)
        if SERVER.fire(draft, event):
            cause = "it serves again" if draft.state == Phase.SERVING and event != ServerEvent.PROVED else cause
            record = replace(record, state=draft.state, was_serving=draft.was_serving, since_ms=now_ms)
        elif event != ServerEvent.OWN_FAULT and record.state != Phase.PROVING:
            return  # in these two cases the cause says what is wrong now, and otherwise how the state began
        self.record = replace(record, event=str(event), cause=printable(cause))

    def _event(self, services: Collection[str]) -> tuple[ServerEvent, str]:
        seen = self.seen
        if seen.heard is False:
            return ServerEvent.LOST, "no gateway hears it"
        if seen.drain:
            return ServerEvent.DRAIN_WANTED, seen.drain
        if not self.is_reached:
            return ServerEvent.UNHEARD, "no gateway reports on it"
        if seen.report is None:
            return ServerEvent.UNREPORTED, "its tunnels answer, but there is no report from its agent"
        return self._service_event(seen.report, services)

    def _service_event(self, report: Report, services: Collection[str]) -> tuple[ServerEvent, str]:
        # What it leaves to the others on purpose costs it records, but is no fault unless that leaves it nothing.
        skipped = {name for name, fault in report.failing.items() if fault.kind in (NO_FAMILY, KEPT_PORT)}
        expected = set(services) - skipped or set(services)
        for event, found in ((ServerEvent.OWN_FAULT, self.faults), (ServerEvent.DOUBTED, self.doubts)):
            if names := found.keys() & expected:
                return event, found[min(names)]
        if not any(map(report.passes, services)):
            return ServerEvent.SHARED_FAULT, min(report.reasons().values())
        if self.has_proved(expected):
            return ServerEvent.PROVED, "it has proved its ports"
        return ServerEvent.PASSING, f"its ports pass, but not yet for {RETURN_AFTER_S:.0f} s"


def _shown(services: Collection[str]) -> tuple[str, ...]:
    return tuple(sorted(services)[:MAX_SHOWN])


def step(
    machines: Sequence[Machine], seen: Mapping[str, Observation], services: Sequence[Service], now_s: float, now_ms: int
) -> None:
    """Take one observation of each server of a group, which has at least one service."""
    names = [service.name for service in services]
    for machine in machines:
        machine.observe(seen[machine.record.name], now_s)
    for machine in machines:
        machine.compare([other for other in machines if other is not machine and other.is_reached])
        machine.advance(names, now_ms)
