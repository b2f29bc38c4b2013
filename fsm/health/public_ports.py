"""Decides when gateways probe an edge's public ports, and what follows from the packets that arrive.

A probe that does not arrive counts only if the receipt does, which its gateway sends after it to the tunnel's port. The
gateway has then sent it, and its line works. Even so, the block may concern only that line, as when an ISP closes
port 25 or a firewall admits only a CDN. So one gateway or one client that gets through outweighs all misses.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from ipaddress import ip_network
from math import inf
from typing import NamedTuple

from fsm.health.outside import Outside
from fsm.problems import FaultKind
from fsm.records import PathFault
from fsm.records.forwarding import PortMapping, format_ports
from fsm.records.public_ports import PortProof, Standing
from fsm.text import name_list

TICK_S, INTERVAL_S = 4.5, 45.0
"""A port is probed by one gateway in each interval, and after a miss by all of them at each tick."""
MAX_PORTS = 32
"""In one round, and in one tick apart from those whose result is awaited."""
MISSES = 5
"""The rounds in a row without an arrival that make a port count as blocked."""
MAX_SILENT = 2
"""The rounds without a receipt after which the gateways are taken to be unable to probe a port."""
MAX_QUICK_MISSES = 200
"""After these, a blocked port returns to the interval, so that the home's ISP sees no stream of unanswered SYNs."""

_BLOCKED = (Standing.UNREACHED, Standing.CLOSED)


class Port(NamedTuple):
    """One public port. An empty `address` stands for all of the edge's own."""

    address: str
    version: int
    protocol: str
    number: int

    @property
    def key(self) -> str:
        """Its name in the saved state."""
        return f"{format_ports(self.address, self.number, self.number)}/{self.protocol}{self.version}"


def samples(mapping: PortMapping) -> list[Port]:
    """Return the ports that stand for a mapping: the first, the middle and the last one."""
    numbers = {mapping.port, (mapping.port + mapping.end_port) // 2, mapping.end_port}
    return [Port(mapping.address, mapping.version, mapping.protocol, number) for number in sorted(numbers)]


def inherited(mappings: Iterable[PortMapping]) -> dict[str, PortProof]:
    """Return the proofs with which an edge begins that has served `mappings` without checking them."""
    return {port.key: PortProof(Standing.INHERITED) for mapping in mappings for port in samples(mapping)}


class Round(NamedTuple):
    """Ports of one address that `gateways` probe together. A retry sends each probe twice, against packet loss."""

    gateways: tuple[str, ...]
    ports: tuple[Port, ...]
    is_retry: bool


class Seen(NamedTuple):
    """The evidence of a round that began at `sent_s`."""

    sent_s: float
    receipts: frozenset[str]
    """The gateways whose receipt has arrived."""
    arrived: Collection[Port]
    last_client_s: Callable[[Port, range], float]
    """When, before the round, a client last arrived at these numbers of a port's address; -inf if none did."""


@dataclass
class _Check:
    """The progress of one port. A trial begins with a miss, and ends with an arrival or a conclusion."""

    proof: PortProof
    is_awaited: bool
    due_s: float = -inf
    misses: int = 0
    silent: int = 0
    missed_by: set[str] = field(default_factory=set)
    doubted_s: float = -inf
    """When an open port was first missed. Clients from before then say nothing."""

    @property
    def is_blocked(self) -> bool:
        return self.proof.standing in _BLOCKED

    @property
    def is_retry(self) -> bool:
        return bool(self.misses or self.silent)

    @property
    def result(self) -> Outside:
        if self.is_blocked:
            return Outside.BLOCKED
        if self.is_awaited:
            return Outside.UNTRIED if self.proof.standing is Standing.NEW else Outside.RETESTING
        return Outside.REACHED if self.proof.standing in (Standing.OPEN, Standing.CLIENTS) else Outside.UNPROVEN

    def on_arrival(self, seen: Seen) -> None:
        # The packet does not say whose it is, so it is credited to the gateways that have not just been missed.
        witnesses = seen.receipts.union(self.proof.witnesses) - self.missed_by or seen.receipts
        self.proof = PortProof(Standing.OPEN, tuple(sorted(witnesses or self.proof.witnesses)))
        self._end_trial(seen.sent_s)

    def on_absence(self, seen: Seen, last_client_s: float) -> None:
        standing = self.proof.standing
        if seen.receipts:
            if standing is Standing.OPEN and not self.misses:
                self.doubted_s = seen.sent_s
            self.misses, self.silent = self.misses + 1, 0
            self.missed_by |= seen.receipts
        else:
            self.silent += 1
        is_missed = self.misses >= (1 if standing in (Standing.CLIENTS, Standing.INHERITED) else MISSES)
        if not (is_missed or self.is_blocked or self.silent >= MAX_SILENT):
            self.due_s = seen.sent_s
        elif last_client_s > self.doubted_s and (is_missed or standing is not Standing.OPEN):
            self.proof = PortProof(Standing.CLIENTS)
            self._end_trial(seen.sent_s)
        elif self.is_blocked:
            is_quick = self.misses < MAX_QUICK_MISSES and self.silent < MAX_SILENT
            self.due_s, self.is_awaited = seen.sent_s if is_quick else _next_interval_s(seen.sent_s), False
        elif is_missed and standing is Standing.NEW:
            self._block(Standing.UNREACHED, seen.sent_s)
        elif is_missed and standing is Standing.OPEN and not seen.receipts.isdisjoint(self.proof.witnesses):
            self._block(Standing.CLOSED, seen.sent_s)
        else:
            self._end_trial(seen.sent_s)

    def _block(self, standing: Standing, now_s: float) -> None:
        self.proof, self.due_s, self.is_awaited = replace(self.proof, standing=standing), now_s, False

    def _end_trial(self, now_s: float) -> None:
        self.due_s, self.is_awaited = _next_interval_s(now_s), False
        self.misses, self.silent, self.missed_by, self.doubted_s = 0, 0, set(), -inf


def _next_interval_s(now_s: float) -> float:
    """All ports become due together, so that they share a round."""
    return (now_s // INTERVAL_S + 1) * INTERVAL_S


class PortChecks:
    """The checks of one edge's public ports. `proofs` is what it has saved, by `Port.key`."""

    def __init__(self, proofs: Mapping[str, PortProof]) -> None:
        self._saved = dict(proofs)
        self._mappings: dict[Port, PortMapping] = {}
        self._checks: dict[Port, _Check] = {}

    def configure(
        self, stated: Iterable[PortMapping], applied: Iterable[PortMapping], retained: Iterable[PortMapping] = ()
    ) -> None:
        """Check the ports of `stated` that are among `applied`. Its others keep their proofs, as do the `retained`."""
        proofs, ranges = self.proofs(), dict[tuple[str, str, str], list[range]]()
        for each in applied:
            ranges.setdefault((each.address, each.protocol, each.to), []).append(each.ports)
        self._mappings = {port: mapping for mapping in stated for port in samples(mapping)}
        kept = (*self._mappings, *(port for mapping in retained for port in samples(mapping)))
        self._saved = {port.key: proofs[port.key] for port in kept if port.key in proofs}
        self._checks = {
            port: self._checks.get(port) or self._new_check(port)
            for port, mapping in self._mappings.items()
            if any(port.number in each for each in ranges.get((port.address, port.protocol, mapping.to), ()))
        }

    def _new_check(self, port: Port) -> _Check:
        proof = self._saved.get(port.key, PortProof())
        return _Check(proof, is_awaited=proof.standing in (Standing.NEW, Standing.INHERITED))

    def proofs(self) -> dict[str, PortProof]:
        """Return what is worth saving."""
        current = {port.key: check.proof for port, check in self._checks.items() if check.proof != PortProof()}
        return self._saved | current

    def retest(self, mapping: PortMapping) -> None:
        """Ask for a fresh result."""
        for check in filter(None, map(self._checks.get, samples(mapping))):
            check.is_awaited = True

    def results(self, mapping: PortMapping) -> Iterable[Outside]:
        for port in samples(mapping):
            if port not in self._mappings:
                yield Outside.UNTRIED
            elif port in self._checks:
                yield self._checks[port].result

    def blocked(self) -> dict[PortMapping, dict[int, Standing]]:
        """Return the blocked port numbers of each mapping that has any."""
        found: dict[PortMapping, dict[int, Standing]] = {}
        for port, check in self._checks.items():
            if check.is_blocked:
                found.setdefault(self._mappings[port], {})[port.number] = check.proof.standing
        return found

    def next_round(self, gateways: Sequence[str], tick_s: float, budget: int) -> Round | None:
        """Return the most urgent round: of awaited ports, or of at most `budget` that were due before `tick_s`."""
        due = [(port, x) for port, x in self._checks.items() if x.is_awaited or (budget > 0 and x.due_s < tick_s)]
        if not due or not gateways:
            return None

        def urgency(check: _Check) -> tuple[bool, bool, float]:
            return not check.is_awaited, check.is_blocked or not check.is_retry, check.due_s

        def kind(port: Port, check: _Check) -> object:
            return port.address, port.version, check.is_retry, check.is_awaited

        due.sort(key=lambda pair: urgency(pair[1]))
        first = due[0][1]
        alike = [port for port, check in due if kind(port, check) == kind(*due[0])]
        asked = gateways if first.is_retry else [gateways[int(tick_s // INTERVAL_S) % len(gateways)]]
        limit = MAX_PORTS if first.is_awaited else min(budget, MAX_PORTS)
        return Round(tuple(asked), tuple(alike[:limit]), first.is_retry)

    def on_round(self, ports: Iterable[Port], seen: Seen) -> None:
        checks = {port: self._checks[port] for port in ports if port in self._checks}
        for port in checks.keys() & seen.arrived:
            checks[port].on_arrival(seen)
        for port in checks.keys() - seen.arrived:
            checks[port].on_absence(seen, seen.last_client_s(port, self._vouching(port)))

    def _vouching(self, port: Port) -> range:
        """Return the numbers whose clients speak for `port`: all of its range, unless gateways reach a part of that."""
        mapping = self._mappings[port]
        others = filter(None, (self._checks.get(each) for each in samples(mapping) if each != port))
        is_partly_open = any(each.proof.standing is Standing.OPEN and not each.misses for each in others)
        return range(port.number, port.number + 1) if is_partly_open else mapping.ports


MAX_DETAILED = 6
"""Further mappings share their faults, which leaves room in the edge's report."""
_MAX_PREFIXES = 64
"""The leader rejects a fault with more."""
_CAUSE = "blocked outside the server, probably by its provider's firewall"


def blocked_faults(
    blocked: Mapping[PortMapping, Mapping[int, Standing]], address_of: Callable[[PortMapping], str]
) -> Iterator[PathFault]:
    """Yield the faults for the `blocked` numbers of each mapping. Only a port that was open is certainly closed."""
    ordered = sorted(blocked, key=lambda each: (each.port, each.label, each.to))
    closed = {each for each in ordered if Standing.CLOSED in blocked[each].values()}
    for mapping in ordered[:MAX_DETAILED]:
        yield _fault(mapping, address_of(mapping), sorted(blocked[mapping]), was_open=mapping in closed)
    for was_open in (True, False):
        rest = [each for each in ordered[MAX_DETAILED:] if (each in closed) == was_open]
        for start in range(0, len(rest), _MAX_PREFIXES):
            part = rest[start : start + _MAX_PREFIXES]
            yield FaultKind.BLOCKED.report(
                f"more ports are {_CAUSE}: {name_list([each.label for each in part])}",
                tuple(sorted({str(ip_network(each.to)) for each in part})),
                certain=was_open,
                subject=f"from {part[0].label}",
            )


def _fault(mapping: PortMapping, address: str, numbers: list[int], *, was_open: bool) -> PathFault:
    name = mapping.label if mapping.version == 4 or mapping.address else f"{mapping.label} over IPv6"
    place = f"{address} port {name_list(list(map(str, numbers)))}"
    evidence = f"the gateways no longer reach {place}" if was_open else f"the gateways do not reach {place}"
    knock = "nc -z" if mapping.protocol == "tcp" else "nc -zu"
    return FaultKind.BLOCKED.report(
        f"{name} is {_CAUSE}: {evidence}, and no client arrives",
        (str(ip_network(mapping.to)),),
        certain=was_open,
        fix=f"allow {name} in the provider's firewall; if only the gateways are kept out, run once on a client "
        f"elsewhere: {knock} -w 3 {address} {' '.join(map(str, numbers))}",
        mapping=mapping.label,
        subject=name,
    )
