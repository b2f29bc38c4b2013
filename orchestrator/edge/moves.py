"""Reroutes pools between gateways in batches, since all pools of a failed gateway move at once.

For a whole batch, the old gateways' AllowedIPs are revoked, the routes replaced and the result verified in the kernel.
A failed batch is split and retried, so that one failing pool does not block the others.
"""

import asyncio
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from dataplane.errors import DataplaneError, KernelTimeout
from dataplane.probe.prober import ProbeState
from fsm.fence import AcceptedCommand, FenceState, Refusal
from fsm.health.silence import Silence
from fsm.ports import Clock
from fsm.records import EdgePool, EdgePoolReport
from orchestrator.agent.problems import format_error
from orchestrator.edge import state as edge_state
from orchestrator.edge.plans import next_plans
from orchestrator.edge.routing import assigned_owner
from orchestrator.edge.state import EdgeState
from orchestrator.edge.steering import ForwardingState, Steering
from orchestrator.edge.tunnels import Tunnels


@dataclass(slots=True)
class PoolEntry:
    """The runtime state of one pool on an edge.

    `forwarding` is its forwarding state as read back from the kernel, or None until it is read. `error` says why its
    last command could not be applied.

    All timestamps come from the edge's clock, so phase durations and the outage estimate need no clock synchronisation.
    """

    forwarding: ForwardingState | None = None
    error: str = ""
    refused: Refusal | None = None
    """Why the epoch check refused the newest command."""
    removed: bool = False
    _outage_start_s: float | None = None
    """When the old gateway last answered a probe, while the outage is not over."""
    _moved_s: float | None = None
    outage_ms: float | None = None
    """Estimated outage of the last move; None until the new gateway replies."""
    _detection_phases_ms: dict[str, float] = field(default_factory=dict)
    """Durations before the edge acted: from the last reply to session down, and from there to the command or plan."""
    detour_s: tuple[float, float] | None = None
    """During a detour: when the owner was last heard, and when the traffic left it."""
    _report_cache: tuple[tuple[object, ...], EdgePoolReport] | None = None
    """Cache of the last report: its inputs and the result."""

    def begin_move(self, probe: ProbeState | None, down_at_s: float | None, now: float) -> None:
        """Start measuring the outage and phase durations of this pool's move to another gateway.

        `probe` and `down_at_s` are the old gateway's probe state and the time at which its BGP session went down. If
        that gateway has not replied since the previous move, the earlier outage continues.
        """
        last_reply_s = probe.stats.last_reply_s if probe else None
        continues = self._outage_start_s is not None and not self._replied_since_move(probe)
        self._outage_start_s = self._outage_start_s if continues else last_reply_s
        self.outage_ms, self._moved_s, self._detection_phases_ms = None, None, {}
        if last_reply_s is not None and down_at_s is not None and down_at_s <= now:
            self._detection_phases_ms = {"detect": (down_at_s - last_reply_s) * 1000, "order": (now - down_at_s) * 1000}
        if probe is not None and probe.status == "passing":
            self.outage_ms, self._outage_start_s = 0.0, None

    def count_detour(self, is_target: bool) -> None:
        """After `begin_move`: if a detour has led to the move's target already, the outage ended with that."""
        if self.detour_s is not None and is_target and self._outage_start_s is not None:
            self._outage_start_s, self._moved_s = self.detour_s
        self.detour_s = None

    def finish_move(self, now: float) -> None:
        if self._outage_start_s is not None and self._moved_s is None:
            self._moved_s = now

    @property
    def is_in_outage(self) -> bool:
        """Whether the pool was moved after an outage and its new gateway has not replied to a probe since."""
        return self._outage_start_s is not None and self._moved_s is not None

    def end_outage(self, probe: ProbeState | None) -> bool:
        """If the new gateway has replied to `probe` since the move, record the outage's length and return True."""
        if self._outage_start_s is None or self._moved_s is None or not self._replied_since_move(probe):
            return False
        self.outage_ms, self._outage_start_s = round((self._moved_s - self._outage_start_s) * 1000, 1), None
        return True

    def _replied_since_move(self, probe: ProbeState | None) -> bool:
        """Return whether the probed gateway has replied since this pool was last moved."""
        last_reply_s = probe.stats.last_reply_s if probe else None
        return last_reply_s is not None and self._moved_s is not None and last_reply_s >= self._moved_s

    def phases(self) -> dict[str, float]:
        """Return the duration in milliseconds of each kernel update phase of the pool's last move."""
        return dict(self.forwarding.phases_ms) if self.forwarding else {}

    def report(self, accepted: AcceptedCommand | None, announced_by: tuple[str, ...]) -> EdgePoolReport:
        """Build the pool's report to the leader. `announced_by` names the gateways that announce it over BGP."""
        observed = (self.forwarding, self.error, self.refused, self.removed, self.outage_ms, self._detection_phases_ms)
        inputs = (accepted, announced_by, *observed)
        if self._report_cache is None or self._report_cache[0] != inputs:
            self._report_cache = inputs, self._build_report(accepted, announced_by)
        return self._report_cache[1]

    def _build_report(self, accepted: AcceptedCommand | None, announced_by: tuple[str, ...]) -> EdgePoolReport:
        accepted = accepted or AcceptedCommand(EdgePool((), None, 0), 0)  # its first command was refused
        command, read_back, plans = accepted.command, self.forwarding, next_plans(accepted.command)
        return EdgePoolReport(
            epoch=command.epoch,
            owner=command.owner,
            withdrawn=bool(read_back and read_back.withdrawn),
            installed=bool(read_back and read_back.installed and not accepted.outbid),
            removed=bool(self.removed and read_back and not read_back.sends_to and not read_back.accepts_from),
            lingering=bool(read_back and read_back.accepts_from - {command.owner or ""}),
            announced_by=announced_by,
            executed_plan=command.epoch if accepted.executed else None,
            armed_plan=plans[0].epoch if plans else None,
            revision=accepted.mod_revision,
            carried_out=accepted.carried_out,
            left=accepted.left,
            phases_ms={name: round(value, 2) for name, value in {**self.phases(), **self._detection_phases_ms}.items()},
            outage_estimate_ms=self.outage_ms,
            needs_above=max(accepted.outbid, self.refused.above if self.refused else 0),
            error=self.error or (self.refused.reason if self.refused else ""),
        )


MAX_RTT_S = 2.0

SessionDownAt = Callable[[str], float | None]


@dataclass(frozen=True, slots=True)
class PoolUpdate:
    """A pool's command that the edge has accepted and must apply. `previous` is the command that it replaces."""

    pool: str
    command: EdgePool
    previous: EdgePool | None = None


def updates_of(pools: Iterable[str], before: FenceState, after: FenceState) -> list[PoolUpdate]:
    previous = before.pools
    return [PoolUpdate(x, after.pools[x].command, previous[x].command if x in previous else None) for x in pools]


class PoolMover:
    """Reroutes pools between gateways on an edge, and tracks the result and timing of each move.

    Callers must hold `kernel_lock`, the lock for kernel changes. After a planned move, a timer takes that lock to
    revoke the old gateway's AllowedIPs.
    """

    def __init__(
        self,
        *,
        steering: Steering,
        tunnels: Tunnels,
        clock: Clock,
        kernel_lock: asyncio.Lock,
        state: Callable[[], EdgeState],
        spawn: Callable[[Coroutine[None, None, None], str], object],
        on_parked: Callable[[Collection[str], bool], None],
    ) -> None:
        """`spawn` starts a background task. `on_parked` gets the pools whose planned move has drained.

        Its second argument says whether the old gateway's AllowedIPs were revoked.
        """
        self._steering, self._tunnels, self._clock, self._kernel_lock = steering, tunnels, clock, kernel_lock
        self._state, self._spawn, self._on_parked = state, spawn, on_parked
        self.pools: dict[str, PoolEntry] = {name: PoolEntry() for name in state().fence.pools}
        self.on_rerouted: list[Callable[[Sequence[PoolUpdate]], None]] = []
        """Each is called as soon as the routes have changed, before they are read back."""
        self.draining: dict[str, EdgePool] = {}
        """Planned moves that are draining: the old gateway may still send replies."""
        self._max_rtt_s = 0.0
        """The longest RTT to any gateway when the last move began."""
        self._in_outage: set[str] = set()
        """Moved pools whose outage has not ended yet. An index, to avoid scanning all pools."""

    def entry_for(self, pool: str) -> PoolEntry:
        return self.pools.setdefault(pool, PoolEntry())

    def forget(self, pool: str) -> None:
        self.pools.pop(pool, None)
        self.draining.pop(pool, None)
        self._steering.shared.end_moves([pool])

    def begin(
        self,
        updates: Iterable[PoolUpdate],
        now: float,
        probes: Mapping[str, ProbeState | None],
        down_at_s: SessionDownAt,
    ) -> None:
        """Prepare pools for a move: discard their cached kernel state and start timing their outage.

        `probes` and `down_at_s` give each gateway's probe state and the time its session went down.
        """
        self._max_rtt_s = max((p.stats.round_trip_s or 0.0 for p in probes.values() if p), default=0.0)
        self._steering.shared.update(self._state().routed)
        for update in updates:
            entry = self._begin(update)
            old_owner = assigned_owner(update.previous) if update.previous else None
            if update.previous is not None and old_owner != assigned_owner(update.command):
                entry.begin_move(probes.get(old_owner or ""), down_at_s(old_owner or ""), now)
                entry.count_detour(is_target=update.previous.owner == update.command.owner)

    def begin_detours(self, updates: Iterable[PoolUpdate], silences: Mapping[str, Silence | None]) -> None:
        """Like `begin`, for the start or the end of detours. `silences` has the verdict on each owner."""
        self._steering.shared.update(self._state().routed)
        for update in updates:
            owner = assigned_owner(update.command)
            silence = silences.get(owner or "") if owner != update.command.owner else None
            self._begin(update).detour_s = (silence.since_s, self._clock.now()) if silence else None

    def _begin(self, update: PoolUpdate) -> PoolEntry:
        self._steering.shared.begin_move(update.pool, update.previous, update.command)
        entry = self.entry_for(update.pool)
        if update.previous != update.command and not self._is_already_applied(update):
            entry.forwarding = None
        return entry

    def _is_already_applied(self, update: PoolUpdate) -> bool:
        """Whether a command changes only the epoch or plans of a pool that the kernel was last seen to route rightly.

        A mass failover is followed by two such commands per pool. `audit` notices if the kernel has drifted since.
        """
        new, old, entry = update.command, update.previous, self.entry_for(update.pool)
        if old is None or old == new or (old.owner, old.prefixes) != (new.owner, new.prefixes) or entry.error:
            return False
        if new.is_sharded or old.is_sharded or assigned_owner(old) != old.owner:
            return False
        forwarding = entry.forwarding
        return forwarding is not None and forwarding.installed and forwarding.accepts_from == {new.owner}

    def finish(self, pools: Iterable[str], at_s: float | None = None) -> None:
        """Record when the kernel began routing `pools` to their new gateways: at `at_s`, or else now."""
        now = self._clock.now() if at_s is None else at_s
        for pool in pools:
            entry = self.entry_for(pool)
            entry.finish_move(now)
            if entry.is_in_outage:
                self._in_outage.add(pool)

    def end_outages(self, probes: Callable[[], Mapping[str, ProbeState | None]]) -> list[str]:
        """End the outage of each moved pool whose new gateway has replied to a probe, and return those pools.

        The result is accurate to one probe interval.
        """
        if not self._in_outage:
            return []
        results, commands = probes(), edge_state.commands(self._state())
        pending = {pool: self.entry_for(pool) for pool in self._in_outage if pool in commands}
        recovered = [p for p, entry in pending.items() if entry.end_outage(results.get(commands[p].owner or ""))]
        self._in_outage = {pool for pool, entry in pending.items() if entry.is_in_outage}
        return recovered

    async def apply(self, updates: Sequence[PoolUpdate]) -> set[str]:
        """Apply pool commands to routes and AllowedIPs, read the result back, and return the pools to retry."""
        failed: set[str] = set()
        by_shard: dict[int, list[PoolUpdate]] = {}
        for update in updates:
            self.draining.pop(update.pool, None)
            owner = update.command.owner
            if owner is not None and owner not in self._tunnels.links:
                self.entry_for(update.pool).error = f"no tunnel to {owner}"
                failed.add(update.pool)
            elif not self._is_already_applied(update):
                by_shard.setdefault(update.command.shard, []).append(update)
        for shard in sorted(by_shard, reverse=True):  # shard 0 last, so that it reads back what removed ones revoked
            failed |= await self._apply_batch(by_shard[shard])
        return failed

    async def confirm(self, updates: Sequence[PoolUpdate], phases: Mapping[str, float]) -> list[PoolUpdate]:
        """Read back a failover that `Steering.fail_over` has applied, and return the commands that are not in force."""
        self._tell_rerouted(updates)
        try:
            read_backs = await self._steering.read_back([(u.command, phases) for u in updates], self._tunnels.links)
        except DataplaneError:
            return list(updates)
        for update, read_back in zip(updates, read_backs, strict=True):
            if read_back.installed:
                self.draining.pop(update.pool, None)
                entry = self.entry_for(update.pool)
                entry.forwarding, entry.error, entry.removed = read_back, "", False
        return [update for update, read_back in zip(updates, read_backs, strict=True) if not read_back.installed]

    def _tell_rerouted(self, updates: Sequence[PoolUpdate]) -> None:
        for listener in self.on_rerouted:
            listener(updates)

    async def _apply_batch(self, updates: Sequence[PoolUpdate]) -> set[str]:
        if not updates:
            return set()
        try:
            await self._attempt(updates)
            return set()
        except Exception as error:  # noqa: BLE001 - one pool's failure must not affect the others
            groups = self._split(updates, error)
            if len(groups) < 2:
                for update in updates:
                    self.entry_for(update.pool).error = format_error(error)
                return {update.pool for update in updates}
        failed: set[str] = set()
        for group in groups:
            failed |= await self._apply_batch(group)
        return failed

    def _split(self, updates: Sequence[PoolUpdate], error: Exception) -> list[list[PoolUpdate]]:
        """Split a failed batch of pool commands into smaller batches to retry, normally its two halves.

        After a timeout, pools that use the same tunnels stay together, so that each group times out only once.
        """
        if not isinstance(error, KernelTimeout):
            half = len(updates) // 2
            return [list(part) for part in (updates[:half], updates[half:]) if part]
        groups: dict[frozenset[str], list[PoolUpdate]] = {}
        for update in updates:
            groups.setdefault(self._steering.affected_devices(update.command, self._tunnels.links), []).append(update)
        return list(groups.values())

    async def _attempt(self, updates: Sequence[PoolUpdate]) -> None:
        state, links = self._state(), self._tunnels.links
        gone = {p for u in updates if u.previous for p in u.previous.prefixes if p not in u.command.prefixes}
        if gone:
            same_table = (
                each for each in edge_state.commands(state).values() if each.shard == updates[0].command.shard
            )
            gone -= {prefix for command in same_table for prefix in command.prefixes}
        phases = await self._steering.apply([update.command for update in updates], gone, links, state.base.route_mtu)
        self._tell_rerouted(updates)
        timed = [(update.command, phases if update.command.owner is not None else {}) for update in updates]
        read_backs = await self._steering.read_back(timed, links)
        for update, read_back in zip(updates, read_backs, strict=True):
            entry = self.entry_for(update.pool)
            entry.forwarding, entry.error, entry.removed = read_back, "", update.command.deleted
        planned = {update.pool: update.command for update in updates if update.command.planned and update.command.owner}
        if planned:
            self.draining |= planned
            self._spawn(self._drain(planned), f"linger of {len(planned)} pools")

    def linger_s(self) -> float:
        """Return how long the old gateway may still answer the traffic that has followed a pool."""
        # The reply to the last request sent to the old gateway needs a round trip before the service's own time counts.
        return self._state().base.drain_linger_ms / 1000 + min(self._max_rtt_s, MAX_RTT_S)

    async def _drain(self, commands: Mapping[str, EdgePool]) -> None:
        await self._clock.sleep(self.linger_s())
        async with self._kernel_lock:
            ended = {pool: command for pool, command in commands.items() if self.draining.get(pool) is command}
            self._steering.shared.end_moves(ended)
            ok = not ended or await self._park(ended)
            for pool in ended:
                self.draining.pop(pool, None)
        self._on_parked(ended, ok)

    async def _park(self, commands: Mapping[str, EdgePool]) -> bool:
        links = self._tunnels.links
        try:
            await self._steering.park(commands.values(), links)
            phases = [(command, self.entry_for(pool).phases()) for pool, command in commands.items()]
            read_backs = await self._steering.read_back(phases, links)
        except DataplaneError as error:
            for pool in commands:
                self.entry_for(pool).error = format_error(error)
            return False
        for pool, read_back in zip(commands, read_backs, strict=True):
            self.entry_for(pool).forwarding = read_back
        return True

    async def audit(self, commands: Mapping[str, EdgePool]) -> None:
        """Reapply each pool routing command for which the kernel's routes or AllowedIPs do not match the owner."""
        links = self._tunnels.links
        self._steering.shared.update(self._state().routed)
        self._steering.shared.end_moves(commands)
        checkable: dict[str, EdgePool] = {}
        for pool, command in commands.items():
            if not command.prefixes and not command.deleted:
                continue  # other pools took all its prefixes
            if command.deleted or command.owner in links:
                checkable[pool] = command
            else:
                self.entry_for(pool).error = f"no tunnel to {command.owner}"
        if not checkable:
            return
        phases = [(command, self.entry_for(pool).phases()) for pool, command in checkable.items()]
        try:
            read_backs = await self._steering.read_back(phases, links)
        except DataplaneError as error:
            for pool in checkable:
                self.entry_for(pool).error = format_error(error)
            return
        drifted: list[PoolUpdate] = []
        for (pool, command), read_back in zip(checkable.items(), read_backs, strict=True):
            owner = frozenset({command.owner} if command.owner else ())
            if read_back.accepts_from != owner or (not command.deleted and not read_back.installed):
                drifted.append(PoolUpdate(pool, replace(command, planned=False)))
            else:
                entry = self.entry_for(pool)
                entry.forwarding, entry.error, entry.removed = read_back, "", command.deleted
        await self.apply(drifted)
