"""Gathers what the server state machines need besides the gateways' views: services, edge reports, probes and marks.

It probes the exposed TCP ports at the other servers' public addresses, which finds a provider's closed firewall.
"""

import asyncio
import errno
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

from dataplane.probe.connect import Rejected, handshake
from fsm.keys import MachineId
from fsm.ports import Clock
from fsm.records import EdgePoolReport, EdgeReport, PoolSpec
from fsm.records.servers import ACCEPTED_KIND, DRAIN_KIND, PortProbes
from fsm.server.core import Observation, Report, Service, failing, parse_ports, services_of, unproved
from orchestrator.dns.evidence import LocalEdge, Server
from orchestrator.status.edge_snapshot import EdgeSnapshot, read_snapshot
from orchestrator.store.cache import StoreCache


@dataclass(frozen=True, slots=True)
class Expectations:
    """What etcd last said, and must be remembered to work without it. `services` are by group."""

    services: Mapping[str, tuple[Service, ...]] = field(default_factory=dict)
    independent: tuple[str, ...] = ()
    """The groups with independent edges. Only their servers are probed, stored and shown."""
    drains: Mapping[str, str] = field(default_factory=dict)
    accepted: tuple[str, ...] = ()


class Observer:
    def __init__(self, expected: Expectations, local_edge: Callable[[], LocalEdge], clock: Clock, knock: Knock) -> None:
        self.expected = expected
        self.prober = PortProber(clock, knock)
        self._local_edge = local_edge
        self._clock = clock
        self._pools: Mapping[str, PoolSpec] | None = None
        self._probes: Collection[PortProbes] = ()
        self._last_reports: dict[str, tuple[Report, Sequence[Service]]] = {}

    def read(self, cache: StoreCache) -> None:
        groups, pools, services = cache.groups(), cache.pool_specs(), self.expected.services
        if pools is not self._pools or services.keys() != groups.keys():
            self._pools = pools
            services = {name: services_of(x for x in pools.values() if x.gateway_ref == name) for name in groups}
        self._probes = cache.port_probes().values()
        self.expected = Expectations(
            services,
            tuple(sorted(name for name, group in groups.items() if group.independent_edges)),
            {name: mark.cause for name, mark in cache.server_marks(DRAIN_KIND).items()},
            tuple(sorted(cache.server_marks(ACCEPTED_KIND))),
        )

    def services(self, group: str) -> tuple[Service, ...]:
        return self.expected.services.get(group) or services_of(())

    def observe(self, server: Server, heard: bool | None, cache: StoreCache | None) -> Observation:
        """Return the evidence on a server. `cache` is None unless it is current."""
        answered = answers_of(server.name, self._probes)
        if server.name in self.expected.accepted:
            answered = {service: True for service in answered if answered[service]}
        return Observation(heard, self._report(server, cache), answered, self.expected.drains.get(server.name, ""))

    def _report(self, server: Server, cache: StoreCache | None) -> Report | None:
        services = self.services(server.group)
        edge: object = None
        pools: dict[str, EdgePoolReport] = {}
        if cache is not None:
            edge = cache.reports.get(("edge", server.name))
            for pool in {each.pool for each in services if each.pool}:
                if report := cache.edge_pool_reports(MachineId("pool", pool), [server.name]).get(server.name):
                    pools[pool] = report
        elif self._is_local(server) and (snapshot := self.local_snapshot()):
            edge = snapshot.report
            pools.update(snapshot.pools)
        if isinstance(edge, EdgeReport):
            found = Report(failing(services, edge.faults) if edge.faults else {}, unproved(services, edge, pools))
            self._last_reports[server.name] = found, services
            return found
        if not any(each.ports for each in services):
            return Report()  # nothing needs proof
        return self._outdated_report(server.name, services) if cache is not None else None

    def _is_local(self, server: Server) -> bool:
        return server.group in self.expected.independent and server.name == self._local_edge().name

    def _outdated_report(self, server: str, services: Sequence[Service]) -> Report | None:
        """Return the last report of a silent agent if ports have been exposed since, which its edge cannot have."""
        last, known = self._last_reports.get(server, (Report(), services))
        added = {each.name for each in services if each.ports} - {each.name for each in known}
        missing = dict.fromkeys(added, "it was exposed after the server's agent fell silent")
        return Report(last.failing, {**last.unproved, **missing}) if added else None

    def local_snapshot(self) -> EdgeSnapshot | None:
        """Return the status of the edge on this host, if it is an independent one that has lost etcd."""
        file = self._local_edge().snapshot_file if self.expected.independent else None
        return read_snapshot(file, self._clock.now()) if file else None

    def due_probes(
        self, servers: Sequence[Server], seen: Mapping[str, Observation]
    ) -> list[Coroutine[None, None, None]]:
        """Return the work of probing the other servers, if any is due. A host cannot probe its own port mappings."""
        targets = []
        in_doubt = set[str]()
        for server in servers:
            observation = seen[server.name]
            if server.group not in self.expected.independent or not observation.heard:
                continue
            in_doubt.update(service for service, answered in observation.answered.items() if not answered)
            if (report := observation.report) and not self._is_local(server):
                ready = (each for each in self.services(server.group) if report.passes(each.name))
                targets += targets_of(server.name, server.addresses, ready)
        due = self.prober.due(targets, in_doubt)
        return [self.prober.probe(due)] if due else []


INTERVAL_S, TIMEOUT_S = 10.0, 4.0
MAX_PORTS = 16
"""For each server."""
_MAIL_PORTS = (25, 465, 587)
"""Providers often block these in the outbound direction."""
Knock = Callable[[str, int], Awaitable[bool | None]]


class Target(NamedTuple):
    server: str
    service: str
    address: str
    port: int


def targets_of(server: str, addresses: Iterable[str], services: Iterable[Service]) -> list[Target]:
    """Return the first port of each TCP service that admits everyone."""
    by_version = {6 if ":" in address else 4: address for address in addresses}
    found = []
    for service in services:
        if service.ports.endswith("/tcp") and not service.restricted and service.version in by_version:
            port = parse_ports(service.ports)[0]
            if port not in _MAIL_PORTS:
                found.append(Target(server, service.name, by_version[service.version], port))
    return sorted(found, key=lambda each: each.port)[:MAX_PORTS]


async def knock(address: str, port: int) -> bool | None:
    """Return whether a port answers, if only with a reset, or None if this host cannot send to it."""
    try:
        await handshake(address, port, TIMEOUT_S)
    except TimeoutError, Rejected:
        return False
    except ConnectionRefusedError:
        return True
    except OSError as error:
        return False if error.errno == errno.EHOSTUNREACH else None
    return True


class PortProber:
    """Probes each target until it answers, so a healthy site sends nothing."""

    def __init__(self, clock: Clock, send: Knock) -> None:
        self._clock = clock
        self._send = send
        self._answered: dict[Target, bool | None] = {}
        self._sent_s: dict[Target, float] = {}

    def due(self, targets: Collection[Target], in_doubt: Collection[str]) -> list[Target]:
        """Forget all other targets, and return those to probe now.

        A service that is `in_doubt` at one server is probed again at all, since the service itself may have stopped.
        """
        now_s = self._clock.now()
        self._answered = {each: self._answered.get(each) for each in targets}
        self._sent_s = {each: self._sent_s.get(each, -inf) for each in targets}
        open_ = (each for each in targets if not self._answered[each] or each.service in in_doubt)
        due = [each for each in open_ if now_s - self._sent_s[each] >= INTERVAL_S]
        self._sent_s |= dict.fromkeys(due, now_s)
        return due

    async def probe(self, targets: Collection[Target]) -> None:
        answers = await asyncio.gather(*(self._send(each.address, each.port) for each in targets))
        self._answered.update(zip(targets, answers, strict=True))

    def results(self) -> PortProbes:
        answered: dict[str, dict[str, bool]] = {}
        for target, answer in self._answered.items():
            if answer is not None:
                answered.setdefault(target.server, {})[target.service] = answer
        return PortProbes(answered)


def answers_of(server: str, results: Iterable[PortProbes]) -> Mapping[str, bool]:
    """Return, by service, whether a server has answered any host."""
    found: dict[str, bool] = {}
    for each in results:
        for service, answered in each.answered.get(server, {}).items():
            found[service] = answered or found.get(service, False)
    return found
