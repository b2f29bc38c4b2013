"""Decides when a site is idle, and permits its daemons to slow their heartbeats and rereads.

A site is idle when it is stable, healthy or not.

Leases keep their TTL, so they still show a dead or hung daemon. The permits are attached to the leader's lease,
and so never pass to a successor.
"""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf

from fsm.keys import ObservedKey, ReportKey
from fsm.kinds import KINDS
from fsm.ports import Clock
from fsm.records import EdgeGatewaySpec, EdgeReport, NodeReport, PoolRecord
from fsm.types import SETTLED, Heartbeat, Session
from orchestrator.store.cache import StoreCache
from orchestrator.store.port import MAX_TXN_OPS, Change, Delete, Guard, Op, Put, Store, StoreError
from orchestrator.store.schema.keys import Keys
from orchestrator.store.session.election import ROLE
from orchestrator.store.session.heartbeat import HeartbeatWriter, decode_beat
from orchestrator.store.session.lease import LeaseSession
from orchestrator.tasks.idle import IDLE_AFTER_S, IDLE_CAPABILITY, Pace
from orchestrator.tasks.periodic import IDLE_TICK_S, Periodic

ANSWER_S = 0.25
"""How long a follower waits for the answer. A later one only costs a few heartbeats."""


class RollCall:
    """Lets idle orchestrators find a dead leader as soon as it is needed, instead of when its lease ends. No I/O.

    Follows the etcd watch in every replica. `own` writes the replica's heartbeats.

    An idle leader answers with a heartbeat whenever an agent reports on a host or a pool, and whenever a follower is
    awake. A follower that misses the answer wakes up, and `Election` then counts its heartbeats as usual.
    """

    def __init__(self, keys: Keys, clock: Clock, own: HeartbeatWriter, leads: Callable[[], bool]) -> None:
        self._keys, self._clock, self._own, self._leads = keys, clock, own, leads
        self._beats, self._reports, self._leader = keys.heartbeats(ROLE), keys.observed_all_prefix, keys.leader
        self._others: set[str] = set()
        self._leader_lease = 0
        self._is_leader_idle = False
        self._due_s = inf
        """When the leader's answer to the oldest unanswered report is due."""

    def on_change(self, change: Change) -> None:
        if change.key == self._leader:
            self._leader_lease, self._is_leader_idle = change.lease, False
        elif change.key.startswith(self._beats) and change.key != self._own.key:
            self._on_heartbeat(change)
        elif self._others and (self._is_leader_idle or self._own.pace.is_idle) and self._may_need_leader(change.key):
            self._due_s = min(self._due_s, self._clock.now() + ANSWER_S)
            self._answer()

    def leader_is_idle(self) -> bool:
        """Return whether another orchestrator leads, is idle, and owes no answer."""
        return self._is_leader_idle and self._clock.now() < self._due_s

    def _on_heartbeat(self, change: Change) -> None:
        if change.value is None:
            self._others.discard(change.key)
            return
        self._others.add(change.key)
        is_idle = decode_beat(change.value).idle
        if change.lease == self._leader_lease:
            self._is_leader_idle, self._due_s = is_idle, inf
            if not is_idle:
                self._own.pace.wake()
        elif not is_idle:
            self._answer()

    def _answer(self) -> None:
        if self._leads():
            self._own.prompt()

    def _may_need_leader(self, key: str) -> bool:
        """Whether the key holds an agent's report other than telemetry."""
        if key.startswith(self._reports):
            with suppress(ValueError):
                parsed = self._keys.parse(key)
                return isinstance(parsed, ReportKey) or (isinstance(parsed, ObservedKey) and parsed.type in KINDS)
        return False


TICK_S = 1.0
PASS_S = 0.05
"""After a change, the leader's loop goes first: it evaluates the gateways, and may have a move to commit."""


@dataclass(kw_only=True)
class IdleCoordinator:
    """Runs in every replica, and writes while it `leads`.

    `pace` is the orchestrator's own. `health` returns a value that changes with the gateways' health, or None if
    the site must stay awake. A follower is idle while it `is_live`, and the leader is idle and answers its `roll_call`.
    """

    store: Store
    keys: Keys
    cache: StoreCache
    clock: Clock
    session: LeaseSession
    pace: Pace
    leads: Callable[[], bool]
    guard: Callable[[], Guard]
    health: Callable[[], object | None]
    is_live: Callable[[], bool] = lambda: False
    roll_call: RollCall | None = None
    on_wake: Callable[[], None] = lambda: None
    must_write_less: Callable[[], bool] = lambda: False
    """Whether heartbeats are filling etcd. A site then becomes idle on any profile."""
    changes: int = field(default=0, init=False)
    """Counts the changes in etcd, other than routine ones such as heartbeats."""
    _permits: set[str] = field(default_factory=set, init=False)
    _calm_since_s: float = field(default=inf, init=False)
    _situation: object = field(default=None, init=False)
    _changed: asyncio.Event = field(default_factory=asyncio.Event, init=False)

    def __post_init__(self) -> None:
        keys = self.keys
        self._routine = keys.heartbeats_prefix, keys.checkpoint, keys.notifications
        self._reports = keys.observed_all_prefix

    def on_changes(self, changes: Iterable[Change]) -> None:
        """Follow the etcd watch. Reports change routinely, so they count only through what the leader makes of them."""
        for change in changes:
            if self.roll_call is not None:
                self.roll_call.on_change(change)
            if change.key.startswith(self._routine):
                continue
            self.changes += 1
            if self._permits:
                self._changed.set()
            if change.key.startswith(self._reports):
                continue
            if not self.keys.is_idle_permit(change.key):
                self._wake()
            elif change.value is not None:
                self._permits.add(change.key)
            else:
                self._permits.discard(change.key)
                self.cache.heartbeats.end_idle(self.clock.now())
                self._wake()

    async def run(self) -> None:
        """Run until cancelled."""
        ticks = Periodic(self.clock, TICK_S)
        while True:
            if await ticks.wait(self._changed):
                self._changed.clear()
                await self.clock.sleep(PASS_S if self.leads() else ANSWER_S)
            await self.tick()
            can_rest = self.pace.is_idle and self.leads() and not self._independent_groups()
            ticks.interval_s = 2 * IDLE_TICK_S if can_rest else TICK_S  # shares the wake-ups of the leader's loop

    async def tick(self) -> None:
        """Grant or withdraw the permits."""
        await self._write(self._wanted_permits())

    def _wanted_permits(self) -> set[str]:
        now = self.clock.now()
        if not self.leads() and self._may_follow_idly():
            self._calm_since_s = inf
            self.pace.slow_down()
            return set()
        if not (self.leads() and self._is_calm(now)):
            self._wake()
            return set()
        self._calm_since_s = min(self._calm_since_s, now)
        if now - self._calm_since_s < IDLE_AFTER_S:
            return set()
        self.pace.slow_down()
        return {self.keys.idle_permit(role, name) for role, name in self.cache.agents if role != ROLE}

    def _wake(self) -> None:
        self._calm_since_s = inf
        if self.pace.is_idle:
            self.pace.wake()
            self.on_wake()

    def _may_follow_idly(self) -> bool:
        is_led = self.roll_call is not None and self.roll_call.leader_is_idle()
        return is_led and self.session.late_in_s() > 0 and self.is_live()

    def _is_calm(self, now: float) -> bool:
        cache = self.cache
        return (
            all(map(_fails_over_without_heartbeats, cache.groups().values()))
            and (self.must_write_less() or all(group.profile == "wan" for group in cache.groups().values()))
            and not cache.egress_policies()
            and all(IDLE_CAPABILITY in agent.capabilities for agent in cache.agents.values())
            and all(cache.liveness(role, name, now).heartbeat is Heartbeat.FRESH for role, name in cache.agents)
            and not any(_is_moving(record, now) for record in cache.timed.values())
            and self.session.late_in_s() > 0
            and self._is_unchanged()
        )

    def _is_unchanged(self) -> bool:
        """Whether the gateways' health, and each tunnel's as seen from both ends, is as at the last call."""
        health, tunnels = self.health(), {agent: _broken_tunnels(each) for agent, each in self.cache.reports.items()}
        before, self._situation = self._situation, (health, tunnels)
        return health is not None and before == self._situation

    def _independent_groups(self) -> list[EdgeGatewaySpec]:
        return [group for group in self.cache.groups().values() if group.independent_edges]

    async def _write(self, wanted: set[str]) -> None:
        ops: list[Op] = [Delete(key) for key in sorted(self._permits - wanted)]
        ops += [Put(key, b"{}", self.session.lease_id) for key in sorted(wanted - self._permits)]
        with suppress(StoreError):  # the next tick retries
            while ops and self.leads():
                await self.store.txn([self.guard()], ops[:MAX_TXN_OPS])
                del ops[:MAX_TXN_OPS]


def _fails_over_without_heartbeats(group: EdgeGatewaySpec) -> bool:
    """Whether none of the group's failovers waits for a heartbeat to become stale.

    A leader that decides for several edges needs all to agree, and would wait for a dead one.
    """
    edges_decide = len(group.edges) == 1 or group.independent_edges
    return edges_decide and group.suspect_action != "move"


def _is_moving(record: PoolRecord, now: float) -> bool:
    """A deadline that has passed waits for an edge's agent, which may stay away for months."""
    return record.state not in SETTLED and record.deadline_s is not None and now < record.deadline_s


def _broken_tunnels(report: EdgeReport | NodeReport) -> set[str]:
    if isinstance(report, NodeReport):
        return set(report.silent_edges)
    return {name for name, each in report.gateways.items() if each.session != Session.UP}
