"""Decides when to probe a pool's Services in one address family, and what the answers mean. No I/O."""

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field, replace
from math import inf

from fsm.records.service_probes import Doubt, Outcome, ServiceProbeResult, ServiceTarget

TIMEOUT_S = 1.5
"""Long enough for the kernel to send the SYN twice."""
EXTRA_MISSES = 2
"""A path fails after one miss for each target, and this many more."""
ADMITTED_AFTER = 3
"""Answers that show that a Service admits the probe. The first may come before a new filter is in force."""
REFUSED_INTERVAL_S = 60
CLIENT_PROOF_S = 60.0
"""How long an answered client outranks missed probes."""
SETTLE_S = 1.0
"""After a move, clients may be answered through the old owner for this long."""

PASSING, UNCHECKED, PENDING = map(ServiceProbeResult, (Outcome.PASSING, Outcome.UNCHECKED, Outcome.PENDING))


@dataclass(slots=True, eq=False)
class ServicePath:
    """The state of one pool and address family, or of one watched Service address.

    It stays with a target that answers, and tries the next on a miss.
    """

    pool: str
    owner: str = ""
    targets: tuple[ServiceTarget, ...] = ()
    result: ServiceProbeResult = PENDING
    due_s: float = inf
    _owned_s: float = -inf
    _client_s: float = -inf
    _turn: int = 0
    _answers: Counter[tuple[str, int, str]] = field(default_factory=Counter)
    _misses: int = 0
    _first_miss_s: float = inf
    _error: str = ""
    """One of the current misses that had no excuse. It must not alternate, because a change is written to etcd."""
    _serves_only_clients: bool = False
    """Clients have been answered but the probe has not, so a filter singles it out."""

    @property
    def target(self) -> ServiceTarget:
        return self.targets[self._turn % len(self.targets)]

    @property
    def is_in_doubt(self) -> bool:
        """Whether it has missed, but not yet often enough for a result."""
        return 0 < self._misses < len(self.targets) + EXTRA_MISSES

    @property
    def is_admitted(self) -> bool:
        """Whether its probe is being answered, and no filter may yet come into force."""
        return self._answers[_key(self.target)] > 0 and not self._may_refuse(self.target) and not self._misses

    def configure(self, owner: str, targets: tuple[ServiceTarget, ...], now_s: float) -> bool:
        """Return whether the path is due at once. Otherwise its probes go on, so that churn cannot hide a fault."""
        restart = owner != self.owner or not set(map(_key, targets)) & set(map(_key, self.targets))
        if owner != self.owner:
            self._owned_s, self._client_s = now_s, -inf
        if targets != self.targets:
            self._answers = Counter({key: self._answers[key] for key in map(_key, targets)})
            filtered = all(map(self._may_refuse, targets))
            if filtered or self.result == UNCHECKED:
                restart, self.result, self._serves_only_clients = True, UNCHECKED if filtered else PENDING, False
        self.owner, self.targets = owner, targets
        if not restart and self.due_s <= now_s + self.target.interval_s:
            return False
        self._clear_misses()
        self.result, self.due_s = PENDING if self.result.outcome == Outcome.FAILING else self.result, now_s
        return True

    def postpone(self, seconds: float) -> None:
        """Ignore what the next `seconds` would show, both by probes and by clients."""
        self.due_s += seconds
        self._owned_s += seconds

    def needs_probe(self, client_s: float | None, now_s: float) -> bool:
        """Note when the pool last answered a client. If that replaces the due probe, postpone it and return False.

        None means that its clients prove nothing about this path.
        """
        if client_s is None:
            self._client_s, self._serves_only_clients = -inf, False
        elif client_s > self._owned_s + SETTLE_S:
            self._client_s = client_s
        due_s = self._client_s + self.target.interval_s
        if due_s <= now_s or self._misses or not self._admits(self.target):
            return True
        self.result, self.due_s = PASSING, due_s
        return False

    def answered(self, target: ServiceTarget, sent_s: float) -> None:
        self._answers[_key(target)] += 1
        self._clear_misses()
        self.result, self.due_s, self._serves_only_clients = PASSING, sent_s + self.target.interval_s, False

    def missed(self, target: ServiceTarget, sent_s: float, error: str, *, reset: bool = False) -> None:
        excused = self._may_refuse(target) or (reset and target.has_udp and not self._admits(target))
        if not excused and (not self._error or target == self.targets[0]):
            self._error = f"{target.service} at {target.address} port {target.port}: {error}"
        self._turn, self._misses = self._turn + 1, self._misses + 1
        self._first_miss_s = min(self._first_miss_s, sent_s)
        if self.is_in_doubt:
            self.due_s = sent_s + TIMEOUT_S
            return
        has_clients = self._client_s > max(self._first_miss_s + TIMEOUT_S, sent_s - CLIENT_PROOF_S)
        self._serves_only_clients |= has_clients and all(x.source_filter or not self._admits(x) for x in self.targets)
        if self._error and not self._serves_only_clients:
            self.result = PASSING if has_clients else ServiceProbeResult(Outcome.FAILING, self._error)
            self.due_s = sent_s + target.interval_s
        else:
            self.result = PASSING if has_clients else UNCHECKED
            keeps_pace = target.is_optional or target.doubt == Doubt.CHECKED
            self.due_s = sent_s + max(target.interval_s, 0 if keeps_pace else REFUSED_INTERVAL_S)

    def _clear_misses(self) -> None:
        self._misses, self._first_miss_s, self._error = 0, inf, ""

    def _admits(self, target: ServiceTarget) -> bool:
        return self._answers[_key(target)] >= ADMITTED_AFTER

    def _may_refuse(self, target: ServiceTarget) -> bool:
        return (bool(target.source_filter) or target.is_optional) and not self._admits(target)


def _key(target: ServiceTarget) -> tuple[str, int, str]:
    return target.address, target.port, target.source_filter


def combined_path(paths: Collection[ServicePath]) -> ServiceProbeResult | None:
    """Return a pool's result: that of its worse address family, with those of its watched Services."""
    checked = next((path.result.outcome for path in paths if path.target.doubt == Doubt.CHECKED), None)
    paths = [path for path in paths if path.target.doubt != Doubt.CHECKED]
    families = (_of_family([path for path in paths if path.target.version == version]) for version in (4, 6))
    worst = max(filter(None, families), key=lambda result: result.rank, default=UNCHECKED if checked else None)
    watched = [path for path in paths if path.target.doubt]
    if worst is None or not (watched or checked):
        return worst
    without_pods = (path for path in watched if path.target.doubt in (Doubt.PROXY, Doubt.NO_ENDPOINTS))
    answering = tuple(path.target.label for path in without_pods if path.result == PASSING)
    silent = tuple(path.target.label for path in watched if path.result.outcome == Outcome.FAILING)
    return replace(worst, answering=answering, silent=silent, checked_port=checked)


def _of_family(paths: Collection[ServicePath]) -> ServiceProbeResult | None:
    """Return the result of the pool's own path, unless watched Services know more."""
    own = next((path for path in paths if not path.target.doubt), None)
    known = [path for path in paths if path.target.doubt and path.result != UNCHECKED]
    best = min((path.result for path in known), key=lambda result: result.rank, default=None)
    if own is None:
        return best
    # Another Service's answer must not hide a failure that would then go unreported.
    silent = {path.target.label for path in known if path.result.outcome == Outcome.FAILING}
    is_explained = own.result == UNCHECKED or silent.issuperset(each.label for each in own.targets)
    return PASSING if best == PASSING and is_explained else own.result
