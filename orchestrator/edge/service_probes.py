"""The edge controller that reaches a real Kubernetes Service of each pool through its owner's tunnel.

The other probes end at bgplb's own responder, and so miss whatever a CNI plugin does to a Service's packets.
"""

import asyncio
import os
from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from heapq import heappop, heappush
from itertools import count, groupby, islice
from math import inf
from operator import attrgetter

from dataplane.errors import DataplaneError
from dataplane.nft.path_table import answered_addresses, answered_ports
from dataplane.probe.connect import Rejected, handshake
from fsm.overlap import PrefixIndex
from fsm.records import EdgePool
from fsm.records.service_probes import MAX_WATCHED, Doubt, Outcome, ServiceProbeResult, ServiceTarget
from fsm.shards import MAX_SPREAD, pool_name, shard_name
from orchestrator.agent.controller import Controller
from orchestrator.agent.tunnel_ends import probe_source, probe_source_ipv6
from orchestrator.agent.validation import valid_service_targets
from orchestrator.edge import state as edge_state
from orchestrator.edge.controller import EdgePoolController
from orchestrator.tasks.tasks import wait_for_event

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


TICK_S, PROBES_PER_TICK = 0.1, 10
"""The budget: 100 handshakes a second, however many pools there are."""
CLIENTS_INTERVAL_S = 2.0
"""All paths share one reading of the answered clients for this long."""
_PROXY_SYNC_S = 2.0
"""After a Service has lost its endpoints, a gateway may go on using them for this long."""

_PathKey = tuple[int, str, str]

_Queue = list[tuple[float, int, ServicePath]]
"""A heap by due time. An entry is void once its path's `due_s` differs."""


_probed = attrgetter("owner", "service_targets", "watched", "prefixes")


def _path_key(target: ServiceTarget) -> _PathKey:
    """A new doubt starts a new path, because earlier answers say nothing about it."""
    return target.version, target.label if target.doubt else "", target.doubt


class ServiceProbes(Controller):
    """Probes the `service_targets` of the edge's commands, and adds the results to its pool reports."""

    def __init__(self, controller: EdgePoolController) -> None:
        self._controller, self._clock = controller, controller.runtime.clock
        self._commands: dict[str, EdgePool] = {}
        self._paths: dict[str, dict[_PathKey, ServicePath]] = {}
        self._retries: _Queue = []
        """These go first, so that a fault which hits thousands of pools shows as soon as one that hits few."""
        self._routine: _Queue = []
        self._sequence, self._wake = count(), asyncio.Event()
        self._clients: PrefixIndex[float] = PrefixIndex({})
        """When each pool address last answered a client."""
        self._port_clients: dict[tuple[str, int], float] = {}
        """The same by port, while Services are watched: several may share an address."""
        self._clients_read_s = -inf
        controller.reporter.service_probe = self.result

    def result(self, pool: str, command: EdgePool | None) -> ServiceProbeResult | None:
        """Follow the pool's command, and return the result for its owner; None if there is nothing to probe."""
        if command is None or command.owner is None or not (command.service_targets or command.watched):
            self._forget(pool)
            return None
        before, self._commands[pool] = self._commands.get(pool), command
        if before is None or _probed(before) != _probed(command):
            self._configure(pool, command.owner, command)
        return combined_path(self._paths[pool].values())

    def _configure(self, pool: str, owner: str, command: EdgePool) -> None:
        watched = (tuple(ports) for _, ports in islice(groupby(command.watched, _path_key), MAX_WATCHED))
        usable: dict[_PathKey, list[ServiceTarget]] = {}
        for group in (command.service_targets, *watched):
            for each in valid_service_targets(group, command.prefixes):
                if each.is_served_by(owner):
                    usable.setdefault(_path_key(each), []).append(each.through(owner))
        before, self._paths[pool] = self._paths.get(pool, {}), {}
        for key, targets in usable.items():
            path = self._paths[pool][key] = before.get(key) or ServicePath(pool)
            if path.configure(owner, tuple(targets), self._clock.now()):
                if before and key not in before and path.target.is_optional:
                    path.postpone(_PROXY_SYNC_S)
                self._schedule(path)

    def _forget(self, pool: str) -> None:
        self._commands.pop(pool, None)
        self._paths.pop(pool, None)

    def _is_current(self, path: ServicePath, due_s: float) -> bool:
        if path.pool not in self._controller.state.fence.pools:
            self._forget(path.pool)
        return path.due_s == due_s and path in self._paths.get(path.pool, {}).values()

    def _schedule(self, path: ServicePath) -> None:
        heappush(self._retries if path.is_in_doubt else self._routine, (path.due_s, next(self._sequence), path))
        self._wake.set()

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            while True:
                self._wake.clear()
                due_s = min((queue[0][0] for queue in (self._retries, self._routine) if queue), default=inf)
                if (wait_s := due_s - self._clock.now()) > 0:
                    await wait_for_event(self._wake, None if wait_s == inf else wait_s)
                    continue
                if not self._controller.failovers.running:
                    await self._read_clients()
                    for _, path in zip(range(PROBES_PER_TICK), self._due(), strict=False):
                        group.create_task(self._probe(path, path.due_s))
                await self._clock.sleep(TICK_S)

    async def _read_clients(self) -> None:
        if (now_s := self._clock.now()) - self._clients_read_s >= CLIENTS_INTERVAL_S:
            self._clients_read_s = now_s
            with suppress(DataplaneError, OSError):  # a firewall reload has removed the table
                ages = await asyncio.to_thread(answered_addresses)
                self._clients = PrefixIndex({address: {now_s - age_s} for address, age_s in ages.items()})
                if any(command.watched for command in self._commands.values()):
                    by_port = await asyncio.to_thread(answered_ports)
                    self._port_clients = {port: now_s - age_s for port, age_s in by_port.items()}

    def _due(self) -> Iterator[ServicePath]:
        """Take from the queues the paths that are due, and yield those that no client has just proved."""
        now_s = self._clock.now()
        for queue in (self._retries, self._routine):
            while queue and queue[0][0] <= now_s:
                due_s, _, path = heappop(queue)
                if not self._is_current(path, due_s):
                    continue
                before = path.result
                if path.needs_probe(None if self._shares_clients(path) else self._last_client_s(path), now_s):
                    yield path
                else:
                    self._finish(path, before)

    def _last_client_s(self, path: ServicePath) -> float:
        if path.target.doubt:
            return max(self._port_clients.get((each.address, each.port), -inf) for each in path.targets)
        prefixes = (p for p in self._commands[path.pool].prefixes if (":" in p) == (path.target.version == 6))
        return max((time_s for p in prefixes for time_s in self._clients.holders(p)), default=-inf)

    def _shares_clients(self, path: ServicePath) -> bool:
        """Whether answered clients may be those of another shard, which also shows that no filter stops the probe."""
        if not self._commands[path.pool].is_sharded:
            return False
        names = (shard_name(pool_name(path.pool), index) for index in range(MAX_SPREAD))
        others = (self._paths.get(name, {}).get(_path_key(path.target)) for name in names if name != path.pool)
        return any(other is not None and other.is_admitted for other in others)

    async def _probe(self, path: ServicePath, due_s: float) -> None:
        sent_s, target, before = self._clock.now(), path.target, path.result
        error = await self._handshake(path.owner, target)
        if not self._is_current(path, due_s):
            return
        if error is None:
            path.answered(target, sent_s)
        elif self._controller.health.is_reliable(path.owner, target.version):
            reset = isinstance(error, ConnectionRefusedError) and not isinstance(error, Rejected)
            path.missed(target, sent_s, os.strerror(error.errno).lower() if error.errno else "no reply", reset=reset)
        else:  # the tunnel explains the miss, and has its own report
            path.due_s = sent_s + TIMEOUT_S
        self._finish(path, before)

    async def _handshake(self, owner: str, target: ServiceTarget) -> OSError | None:
        """Connect from the probes' source address, to which a gateway has no route, just as to a client."""
        tunnel = edge_state.by_gateway(self._controller.state.base).get(owner)
        link = self._controller.tunnels.links.get(owner)
        if tunnel is None or link is None or (target.version == 6 and not tunnel.edge_ipv6):
            return OSError()
        source = probe_source(tunnel) if target.version == 4 else probe_source_ipv6(tunnel)
        try:
            await handshake(target.address, target.port, TIMEOUT_S, source=(source, 0), device=link.device)
        except OSError as error:
            return error
        return None

    def _finish(self, path: ServicePath, before: ServiceProbeResult) -> None:
        self._schedule(path)
        if path.result != before:
            self._controller.reporter.report_pools([path.pool])
