"""An agent's etcd session: lease, registration, heartbeat, desired state watch and reports.

etcd may be unavailable for hours; the agent then keeps applying the last desired state.
"""

import asyncio
from collections.abc import Callable, Iterable
from logging import WARNING

from fsm.keys import DesiredKey
from fsm.ports import Clock
from orchestrator.agent.problems import format_error
from orchestrator.agent.reports import ReportWriter
from orchestrator.store.identity.generation import REPLACED
from orchestrator.store.mirror import Mirror
from orchestrator.store.port import Change, Refused, Store, StoreChanged, Unavailable
from orchestrator.store.schema.keys import Keys
from orchestrator.store.session.heartbeat import HeartbeatWriter
from orchestrator.store.session.lease import LeaseSession
from orchestrator.store.session.registration import VERIFY_INTERVAL_S, NameTaken, Registration, wait_until_accepted
from orchestrator.tasks.idle import IDLE_AFTER_S, IDLE_REREAD_S, Pace
from orchestrator.tasks.periodic import IDLE_TICK_S, Periodic

REPAIR_INTERVAL_S = 10.0
REFUSED_RETRY_S = 2.0
ANSWER_VALID_S = 1.0
"""How long after etcd's last confirmed heartbeat the leader's answer in the local cache still counts."""
REPORTS_PER_VERIFY_INTERVAL = 2000
"""Above this many reports they are verified less often, to keep that share of CPU time constant."""


class StoreSession:
    """Runs an agent's etcd session in the background, and passes desired state changes to `on_desired`."""

    def __init__(
        self,
        *,
        store: Store,
        keys: Keys,
        clock: Clock,
        lease: LeaseSession,
        heartbeat: HeartbeatWriter,
        registration: Registration,
        role: str,
        name: str,
        on_desired: Callable[[tuple[Change, ...]], None],
    ) -> None:
        self._store, self._keys, self._role, self._name = store, keys, role, name
        self._lease, self._heartbeat, self._registration = lease, heartbeat, registration
        self._clock, self._log, self._on_desired = clock, registration.log, on_desired
        self._store_identity = registration.store_identity
        self._pace = heartbeat.pace
        self._last_error = ""
        self._heartbeat_revision = 0
        heartbeat.on_commit = self._on_heartbeat
        host_key = keys.host_report(role, name)
        self.reports = ReportWriter(store, lease, clock, host_key, guard=registration.guard, renew=self._reregister)
        self._reset_cache()

    def _reset_cache(self) -> None:
        prefix = self._keys.desired_prefix(self._role, self._name)
        permit_key = self._keys.idle_permit(self._role, self._name)
        self._permit = IdlePermit(permit_key, self._pace, self._lease, self._clock, self._deliver)
        self.gate = UpdateGate(
            self._store, self._keys, prefix, self._clock, self._permit.on_changes, self._log, self._pace
        )
        self.mirror = Mirror(self._store, prefix, self._clock, REPAIR_INTERVAL_S, self.gate.on_changes, pace=self._pace)
        self._adoptions = self._store_identity.adoptions

    def _deliver(self, changes: tuple[Change, ...]) -> None:
        answer_key = self._keys.leader_answer(self._name)
        desired = tuple(change for change in changes if change.key != answer_key)
        if desired or not changes:
            self._on_desired(desired)

    def is_answered_by_leader(self) -> bool:
        """Whether a leader has answered this edge's `awaits_leader`, and is still there."""
        age_s = self.heartbeat_age_s()
        is_current = age_s is not None and age_s < ANSWER_VALID_S
        return is_current and self.mirror.get(self._keys.leader_answer(self._name)) is not None

    @property
    def _is_cache_outdated(self) -> bool:
        """Whether the local cache is of a store that another has replaced since."""
        return self._adoptions != self._store_identity.adoptions

    @property
    def refusal(self) -> str:
        """Why the agent distrusts the etcd cluster, as after a restore; empty if it is accepted or not reached yet."""
        return self._store_identity.refusal

    @property
    def generation(self) -> str:
        """The generation of the store that the agent last used; empty if it knows none."""
        return self._store_identity.latest_generation

    @property
    def save_error(self) -> str:
        """The error from saving the etcd store's generation ID and revision to local disk; empty if there is none."""
        return self._store_identity.save_error

    def defer_to_registrant(self) -> None:
        """Make `run` raise NameTaken instead of replacing a registration that is being kept alive."""
        self._registration.waits_for_expiry = True

    def is_late(self, change: Change) -> bool:
        """Return whether `change` may have waited for this agent to reach etcd again."""
        return self._heartbeat.was_cut_off_since(change.mod_revision)

    async def run(self) -> None:
        """Maintain the agent's etcd session until cancelled.

        Raises NameTaken, at start-up or after a lost lease, if another agent is registered under the same name.

        Rejected requests (no space, no permission) and unreadable values are treated as an outage: the agent keeps its
        last desired state and retries, and its keys remain until the lease expires. The same holds for a store whose
        identity changed, where the agent registers only to say that it rejects the store.
        """
        while True:
            try:
                await self._registration.register()
                if self.refusal:
                    await wait_until_accepted(self._registration, self._lease, self._store, self._clock, self._log)
                else:
                    await self._run_registered()
            except Exception as error:
                if _is_name_taken(error):
                    raise
                reason = _reason(error)
                if not self._is_cache_outdated:
                    self._store_identity.observe_revision(self.mirror.revision)
                if reason != self._last_error:
                    self._log("the store refuses", level=WARNING, reason=reason)
                self._last_error = reason
            await self._clock.sleep(REFUSED_RETRY_S)

    async def _run_registered(self) -> None:
        if self._is_cache_outdated:
            self._reset_cache()
        self._heartbeat_revision = 0
        self.gate.born_revision = self._store_identity.current.born_revision
        self.reports.requeue_all()
        async with asyncio.TaskGroup() as group:
            group.create_task(self.gate.run(), name="gaps")
            group.create_task(self._lease.run(), name="lease")
            group.create_task(self._permit.run(), name="idle")
            group.create_task(self._heartbeat.run(), name="heartbeat")
            group.create_task(self._heartbeat.run_extra_beats(), name="extra heartbeats")
            group.create_task(self.mirror.run(), name="desired")
            group.create_task(self.reports.run(), name="reports")
            group.create_task(self._registration.maintain(self._on_reregistered), name="registration")
            group.create_task(self._registration.verify(), name="registration check")
            group.create_task(self._verify_reports(), name="reports check")
            group.create_task(self._store_identity.maintain(self._store, self._clock, self._pace), name="store memory")
            group.create_task(self._heartbeat.log_outages(self._log), name="silence")

    def _on_reregistered(self) -> None:
        self._pace.wake()
        self._require_accepted()
        self.reports.requeue_all()

    async def _reregister(self) -> None:
        await self._registration.register()
        self._require_accepted()

    def _require_accepted(self) -> None:
        """Raise StoreChanged if, at its last registration, the agent found etcd to be replaced or restored."""
        if self.refusal or self._is_cache_outdated:
            raise StoreChanged(self.refusal or REPLACED)

    async def _verify_reports(self) -> None:
        """Periodically rewrite reports that someone else changed or deleted, which would otherwise stay wrong."""
        prefix = self._keys.observed_prefix(self._role, self._name)
        job = Periodic(self._clock, VERIFY_INTERVAL_S, self._pace, IDLE_REREAD_S, at_once=False, background=True)
        async for _ in job:
            job.interval_s = VERIFY_INTERVAL_S * max(1, self.reports.count / REPORTS_PER_VERIFY_INTERVAL)
            try:
                changed = await self.reports.verify(prefix)
            except Unavailable:
                continue
            except Refused as error:
                self._log("reports cannot be verified; 'bgplb etcd bootstrap-auth' allows it", reason=str(error))
                await asyncio.Event().wait()
                continue
            if changed:
                self._log("reports were changed externally; rewriting them", level=WARNING, keys=changed)

    def lease_remaining_s(self) -> float:
        """Return the seconds for which the agent's etcd lease is guaranteed valid; 0 or less if it may have expired."""
        return self._lease.remaining_s(self._clock.now())

    def heartbeat_age_s(self) -> float | None:
        """Seconds since etcd last confirmed a heartbeat; None if it never did."""
        return self._heartbeat.silent_s() if self._heartbeat_revision else None

    def _on_heartbeat(self, revision: int) -> None:
        """Record a committed heartbeat. Raises StoreChanged if its revision did not increase.

        The watch may be silent for days. Heartbeats are frequent after any outage of etcd, even on an idle site.
        """
        before, self._heartbeat_revision = self._heartbeat_revision, revision
        if revision <= before:
            raise StoreChanged(f"the store went back: a heartbeat at revision {revision}, the last was at {before}")
        self._store_identity.observe_revision(revision)
        if self._last_error:
            self._last_error = ""
            self._log("the store answers again")


def _is_name_taken(error: Exception) -> bool:
    return isinstance(error, NameTaken) or (isinstance(error, ExceptionGroup) and error.subgroup(NameTaken) is not None)


def _reason(error: BaseException) -> str:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return format_error(error)


class IdlePermit:
    """Slows an agent down while the leader permits it and etcd renews its lease on time.

    Takes the permit `key` out of the desired state, and passes the rest to `deliver`.

    Anything in the agent may wake `pace`. It then stays awake for IDLE_AFTER_S.
    """

    def __init__(
        self, key: str, pace: Pace, lease: LeaseSession, clock: Clock, deliver: Callable[[tuple[Change, ...]], None]
    ) -> None:
        self._key, self._pace, self._lease, self._clock, self._deliver = key, pace, lease, clock, deliver
        self._granted = asyncio.Event()

    def on_changes(self, changes: tuple[Change, ...]) -> None:
        others = tuple(change for change in changes if change.key != self._key)
        if others or not changes:
            self._deliver(others)
        for change in changes:
            if change.key == self._key and change.value is not None:
                self._granted.set()
            elif change.key == self._key:
                self._granted.clear()
                self._pace.wake()

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            await self._granted.wait()
            self._pace.slow_down()
            try:
                while self._granted.is_set() and self._pace.is_idle and (left_s := self._lease.late_in_s()) > 0:
                    await self._pace.rest(left_s)
            finally:
                self._pace.wake()
            await self._clock.sleep(IDLE_AFTER_S)


TICK_S = 0.25
STALL_S = 1.0
"""A pause this long is a stall: four heartbeats, after which the leader considers the agent stale."""
RETRY_S = 0.2
MAX_REDELIVERED = 200
"""Beyond this many keys a reread delivers only the changed ones: applying thousands again causes the next stall."""

Log = Callable[..., None]
Deliver = Callable[[tuple[Change, ...]], None]


class UpdateGate:
    """Passes desired state changes from the etcd watch to the agent, dropping those made stale by a process stall.

    `run` must be running for as long as the watch is.

    After the process has been paused, its buffers hold updates that may be long outdated. The gate then rereads etcd,
    delivers the current state, and drops watch events older than that read. For an edge that started without saved
    state, it also withholds pool commands written before the edge first connected.
    """

    def __init__(
        self, store: Store, keys: Keys, prefix: str, clock: Clock, deliver: Deliver, log: Log, pace: Pace | None
    ) -> None:
        self._store, self._keys, self._prefix, self._clock = store, keys, prefix, clock
        self._deliver, self._log, self._pace = deliver, log, pace or Pace()
        self.born_revision = 0
        """Desired pool state written up to this revision is withheld."""
        self._last_tick_s = clock.now()
        self._resync_revision = 0
        self._delivered: dict[str, int] = {}
        """The revision at which each key was last passed on."""
        self._resync_due = asyncio.Event()
        self._withheld: dict[str, Change] = {}
        """The latest watch event per key received during a resync. The resync's read may be older."""
        self.stalls = 0

    def on_changes(self, changes: tuple[Change, ...]) -> None:
        """Deliver changes from the etcd watch to the agent, or hold them back while etcd is reread after a stall."""
        self._detect_stall()
        if self._resync_due.is_set():
            self._withheld |= {change.key: change for change in changes}
        else:
            self._forward(self._newer(changes))

    async def run(self) -> None:
        """Detect stalls of this process and reread the desired state from etcd after each, until cancelled.

        Each call resets the lowest accepted revision: the watch rereads everything, and a restored etcd has lower
        revisions.
        """
        self._last_tick_s, self._resync_revision = self._clock.now(), 0
        async for _ in Periodic(self._clock, TICK_S, self._pace, IDLE_TICK_S):
            self._detect_stall()
            if self._resync_due.is_set():
                await self._resync()

    def _detect_stall(self) -> None:
        """Schedule a reread of etcd if this process has been paused for more than STALL_S.

        This also runs before each delivery, since a watch event may arrive before the timer fires.
        """
        now = self._clock.now()
        if now - self._last_tick_s > TICK_S + STALL_S and not self._resync_due.is_set():
            self.stalls += 1
            self._pace.wake()
            self._log(
                "process stalled; rereading desired state", level=WARNING, gap_s=round(now - self._last_tick_s, 2)
            )
            self._resync_due.set()
        self._last_tick_s = now

    async def _resync(self) -> None:
        """Reread and deliver the desired state. Nothing is delivered until etcd responds."""
        while True:
            began_s = self._clock.now()
            try:
                snapshot = await self._store.list(self._prefix)
            except Unavailable:
                await self._clock.sleep(RETRY_S)
                self._last_tick_s = self._clock.now()
                continue
            if self._clock.now() - began_s <= STALL_S:  # otherwise we stalled again, and the response is stale too
                break
        self._resync_revision = max(self._resync_revision, snapshot.revision)
        self._resync_due.clear()
        self._last_tick_s = self._clock.now()
        present = {kv.key for kv in snapshot.items}
        deleted = [Change(key, None, 0, snapshot.revision, 0) for key in sorted(self._delivered.keys() - present)]
        current = [Change(kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.lease) for kv in snapshot.items]
        if len(current) > MAX_REDELIVERED:
            current = [change for change in current if self._delivered.get(change.key) != change.mod_revision]
        withheld, self._withheld = self._withheld, {}
        self._forward((*deleted, *current))
        if later := self._newer(withheld.values()):
            self._forward(later)

    def _newer(self, changes: Iterable[Change]) -> tuple[Change, ...]:
        return tuple(change for change in changes if change.mod_revision > self._resync_revision)

    def _forward(self, changes: tuple[Change, ...]) -> None:
        for change in changes:
            if change.value is None:
                self._delivered.pop(change.key, None)
            else:
                self._delivered[change.key] = change.mod_revision
        allowed = tuple(change for change in changes if not self._predates_edge(change))
        if allowed or not changes:
            self._deliver(allowed)

    def _predates_edge(self, change: Change) -> bool:
        """Whether `change` is a pool command from before an edge without saved state first connected to etcd."""
        if change.value is None or change.mod_revision > self.born_revision:
            return False
        try:
            key_ref = self._keys.parse(change.key)
        except ValueError:
            return False  # the agent reports the unknown key
        return isinstance(key_ref, DesiredKey) and key_ref.type == "pool"
