"""Watches the verdict, logs its settled changes, and delivers them and the heartbeats to the receivers.

The leader reports. While there is none, as when etcd is down, the orchestrator that reported last carries on,
or the first live server if that one may be down. Without etcd, a server reports what its own edge sees.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Protocol

import structlog

from fsm.backoff import Backoff
from fsm.ports import Clock
from fsm.problems import Level
from fsm.text import name_list
from orchestrator.notify import acknowledging, events, receivers
from orchestrator.notify.announcer import Announcer
from orchestrator.notify.changes import SETTLE_S, Observation, observe
from orchestrator.notify.events import combined_message
from orchestrator.notify.jobs import TIMEOUT_S, Job, Result, Transport
from orchestrator.notify.receivers import Receiver
from orchestrator.notify.secret_file import SecretFile
from orchestrator.notify.state import MAX_AGE_MS, Delivery, Recipient, SharedState
from orchestrator.process.clock import iso
from orchestrator.status.document import Status
from orchestrator.status.mute import AcknowledgementAges, Mute
from orchestrator.tasks.idle import Pace
from orchestrator.tasks.main_loops import main_loop
from orchestrator.tasks.periodic import Periodic

TICK_S = 1.0
_IDLE_TICK_S = 6.0
"""On an idle site, while nothing is about to be sent. Whatever affects a pool wakes the site."""
POOLS_PER_TICK = 100
"""A larger site is examined less often in proportion, to keep the share of CPU time constant."""
LOG_ONLY_SLOWDOWN = 6
"""Such a site is examined this many times less often if it has no receivers."""
LEADERLESS_S = 5.0
"""How long the last sender waits for a new leader before it carries on."""
RETRY_S = Backoff(5.0, 600.0)
HEARTBEAT_RETRY_S = Backoff(5.0, 5120.0)
"""A failed heartbeat is also repeated no later than the next one would be sent."""
TEST_TIMEOUT_S = 8.0
"""Below the admin socket's request timeout."""
DRAIN_S = 3.0
EARLY_PING_SHARE, MAX_EARLY_PING_S = 0.1, 30.0
"""Pings are early by this share of their interval, because a monitor with the same interval may allow no delay."""
_MAX_FAILED_CHECKS = 3
"""After this many, a URL gets its messages unchecked."""


class Site(Protocol):
    """What the notifier needs from its orchestrator."""

    def leads(self) -> bool:
        """Whether this orchestrator is the leader."""

    def follows(self) -> bool:
        """Whether another orchestrator is known to be the leader."""

    def store_is_current(self) -> bool:
        """Whether etcd answers and is the store that this orchestrator accepts."""

    async def assessed(self) -> Status:
        """Return the status JSON, with `verdict`."""


@dataclass(slots=True)
class _Schedule:
    """When a recipient may be contacted next, on the monotonic clock. A newer event than `event_id` does not wait."""

    due_s: float = 0.0
    failures: int = 0
    event_id: str = ""
    busy: bool = False
    """Attempts never overlap, because the older one could arrive last."""


@dataclass(slots=True)
class _Progress:
    """A receiver's schedules: `own` for its pings or the check of its URL, which finds `recipients` and `defect`."""

    own: _Schedule = field(default_factory=_Schedule)
    recipients: list[_Schedule] = field(default_factory=list)
    defect: str = ""
    ping: Delivery = field(default_factory=Delivery)
    shared: _Schedule = field(default_factory=_Schedule)
    """For the one job that serves all recipients while no check can count them."""


@dataclass(frozen=True, slots=True)
class _Attempt:
    """A job under way, with the IDs of the events in its message, oldest first."""

    job: Job
    receiver: Receiver
    schedule: _Schedule
    event_ids: tuple[str, ...] = ()


class Notifier:
    """Runs in every orchestrator. `file` is the receivers file, which is read again at every tick."""

    def __init__(
        self,
        name: str,
        file: Path,
        site: Site,
        state: SharedState,
        transport: Transport,
        clock: Clock,
        wall_ms: Callable[[], int],
        new_id: Callable[[], str],
    ) -> None:
        self._name, self._site, self._state, self._transport = name, site, state, transport
        self._clock, self._wall_ms, self._new_id = clock, wall_ms, new_id
        self._log = structlog.get_logger()
        self._receivers: dict[Receiver, _Progress] = {}
        self._file = SecretFile(file, receivers.parse, "receivers refused")
        self._announcer = Announcer(name, clock, new_id)
        self._acknowledgement_ages = AcknowledgementAges()
        self._leader_seen_s = self._next_poll_s = clock.now()
        self._healthy = self._stopping = self._is_as_reported = False
        self.pace: Callable[[], Pace] = Pace
        self.succeeds: Callable[[str], bool] = lambda _sender: False
        """Returns whether this orchestrator is to report in place of another, whose server may be down."""
        self._may_be_cut_off = False
        """It has taken over without proof that the sender is down, and has reached no receiver since."""
        self._batches: set[asyncio.Task[None]] = set()

    @main_loop()
    async def run(self) -> None:
        """Run until cancelled. No error ends it, because that would end the orchestrator."""
        last_error = ""
        try:
            async for job in Periodic(self._clock, TICK_S):
                self._leader_seen_s = min(self._leader_seen_s + job.idle_s, self._clock.now())  # a rest needs a leader
                try:
                    await self.tick()
                    last_error = ""
                except Exception as error:  # noqa: BLE001 - logged once, with its traceback
                    if last_error != (last_error := repr(error)):
                        self._log.exception("internal error")
                job.pace = self.pace()
                job.idle_s = self._rest_s() if job.pace.is_idle else 0.0
        finally:
            for batch in self._batches:
                batch.cancel()
            await asyncio.gather(*self._batches, return_exceptions=True)

    def _rest_s(self) -> float:
        """Return how long the next tick can wait on an idle site."""
        is_sending = any(self._wall_ms() - each.at_ms <= MAX_AGE_MS for each in self._state.value.queue)
        if is_sending or not self._is_as_reported:
            return 0.0
        now_s = self._clock.now()
        due_in_s = (each.own.due_s - now_s for each in self._receivers.values() if each.own.due_s > now_s)
        return _IDLE_TICK_S if min(due_in_s, default=_IDLE_TICK_S) >= _IDLE_TICK_S else 0.0

    async def drain(self) -> None:
        """Let deliveries under way finish and be recorded, so that the next leader does not repeat them."""
        self._stopping = True
        if self._batches:
            await asyncio.wait(self._batches, timeout=DRAIN_S)

    async def tick(self) -> None:
        """Examine the site if this orchestrator reports, and start the deliveries that are due."""
        self._reload()
        if self._site.store_is_current():
            self._state.refresh(discard_own=self._may_be_cut_off)
            self._may_be_cut_off = False
        if is_reporter := self._is_reporter():
            await self._poll_site()
        else:
            self._announcer.reset()
            self._healthy, self._is_as_reported = False, True
        await self._state.save(etcd=self._site.store_is_current())
        if not self._stopping and (attempts := list(self._due_attempts(is_reporter))):
            for attempt in attempts:
                attempt.schedule.busy = True
            batch = asyncio.create_task(self._deliver(attempts), name="notifications")
            self._batches.add(batch)
            batch.add_done_callback(self._batches.discard)

    def _is_reporter(self) -> bool:
        if self._site.leads() or self._site.follows():
            self._leader_seen_s = self._clock.now()
            return self._site.leads()
        sender = self._state.value.sender
        return (
            sender == self._name or self.succeeds(sender)
        ) and self._clock.now() - self._leader_seen_s >= LEADERLESS_S

    def _reload(self) -> None:
        self._file.reload()
        self._receivers = {each: self._receivers.get(each) or _Progress() for each in self._file.value}

    def message_receivers(self) -> list[Receiver]:
        """Return the receivers that are not heartbeats."""
        return [receiver for receiver in self._receivers if receiver.heartbeat_s is None]

    async def _poll_site(self) -> None:
        """Queue a message if a change has settled. A site without receivers only logs it, and stores nothing."""
        observation = None
        if self._clock.now() >= self._next_poll_s:
            status = await self._site.assessed()
            observation = observe(status, self._state.value.reported, self._wall_ms())
            self._next_poll_s = self._clock.now() + self._poll_delay_s(observation)
            if self._state.value.sender != self._name and not self._site.leads():
                self._may_be_cut_off = self._state.value.sender not in observation.snapshot.failed_servers
            self._healthy = observation.snapshot.verdict == Level.OK
            self._is_as_reported = not observation.snapshot.differs_from(self._state.value.reported)
        now_ms = self._wall_ms()
        mute = self._state.value.mute
        ended = self._announcer.problems.over(mute) | self._acknowledgement_ages.outlived(mute, self._clock.now())
        self._state.set_mute(mute.without(ended, now_ms))
        state = replace(self._state.value, sender=self._name)
        names = tuple(receiver.name for receiver in self.message_receivers())
        if state.mute.is_active(now_ms) and state.before_mute is None:
            state = replace(state, before_mute=state.reported)
        if observation is not None:
            state = self._announcer.update(state, observation, names, now_ms)
        still_queued = {name for each in state.queue for name in each.receivers} if self._file.problem else set()
        durable = bool(names or state.version) or any(each.alive for each in self._receivers)
        self._state.update(state.pruned({*names, *still_queued}, now_ms), durable=durable)

    def _poll_delay_s(self, observation: Observation) -> float:
        """Return how long the next examination can wait beyond a tick."""
        pause_s = TICK_S * (len(observation.status["pools"]) // POOLS_PER_TICK)
        if not self._receivers:
            return pause_s * LOG_ONLY_SLOWDOWN
        return min(pause_s, SETTLE_S) if observation.snapshot.differs_from(self._state.value.reported) else pause_s

    def _due_attempts(self, is_reporter: bool) -> Iterator[_Attempt]:
        """Yield what is due. Followers only check URLs, so that they are ready to take over."""
        now_s = self._clock.now()
        for receiver, progress in self._receivers.items():
            own, interval_s = progress.own, receiver.heartbeat_s
            if progress.recipients:
                yield from self._due_messages(receiver, progress) if is_reporter else ()
            elif own.busy or progress.shared.busy or now_s < own.due_s:
                continue
            elif interval_s is None:
                yield _Attempt(Job("check", receiver.name, receiver.url), receiver, own)
            elif is_reporter and (self._healthy or receiver.alive):
                own.due_s = now_s + interval_s - min(interval_s * EARLY_PING_SHARE, MAX_EARLY_PING_S)
                yield _Attempt(Job("ping", receiver.name, receiver.url), receiver, own)

    def _due_messages(self, receiver: Receiver, progress: _Progress) -> Iterator[_Attempt]:
        for index, schedule in enumerate(progress.recipients):
            waiting = self._state.value.pending_for(Recipient(receiver.name, index, len(progress.recipients)))
            if schedule.busy or not waiting:
                continue
            if waiting[-1].id != schedule.event_id:
                schedule.event_id, schedule.due_s, schedule.failures = waiting[-1].id, 0.0, 0
            if self._clock.now() >= schedule.due_s:
                recipient = None if schedule is progress.shared else index
                job = Job("send", receiver.name, receiver.url, combined_message(waiting), recipient)
                yield _Attempt(job, receiver, schedule, tuple(event.id for event in waiting))

    async def _deliver(self, attempts: Sequence[_Attempt]) -> None:
        pending = {(attempt.job.receiver, attempt.job.recipient): attempt for attempt in attempts}
        try:
            async for result in self._transport([attempt.job for attempt in attempts], TIMEOUT_S):
                attempt = pending.pop((result.receiver, result.recipient))
                attempt.schedule.busy = False
                self._record(attempt, result)
                await self._state.save(etcd=self._site.store_is_current())
        finally:
            for attempt in pending.values():
                attempt.schedule.busy = False
                if attempt.job.action == "check":  # the sender has failed, and may still be able to send
                    self._record(attempt, Result(attempt.job.receiver))

    def _record(self, attempt: _Attempt, result: Result) -> None:
        job, schedule, error = attempt.job, attempt.schedule, result.error
        if (progress := self._receivers.get(attempt.receiver)) is None:
            return  # removed meanwhile
        self._log_result(attempt, result)
        if retry := bool(error) and not result.rejected:
            if job.action == "check":
                delay_s = RETRY_S.first
            elif interval_s := attempt.receiver.heartbeat_s:
                delay_s = min(HEARTBEAT_RETRY_S.doubled(schedule.failures), interval_s)
            else:
                delay_s = RETRY_S.doubled(schedule.failures)
            schedule.due_s = self._clock.now() + delay_s
        schedule.failures = schedule.failures + 1 if retry else 0
        if job.action == "check":
            progress.defect, progress.recipients = error, [replace(progress.shared) for _ in range(result.recipients)]
            if not result.recipients and (not retry or schedule.failures >= _MAX_FAILED_CHECKS):
                progress.recipients = [progress.shared]
        elif job.action == "ping":
            progress.ping = replace(progress.ping, error=error) if error else Delivery(self._wall_ms())
        elif progress.recipients or schedule is progress.shared:
            self._may_be_cut_off &= bool(error)
            finished = () if retry else attempt.event_ids
            if result.rejected:  # the older events may be to blame, so the newest gets an attempt of its own
                finished = finished[:-1] or finished
            state, now_ms = self._state.value, self._wall_ms()
            for served in (Recipient(job.receiver, index, result.recipients) for index in result.reached):
                state = state.after_delivery(served, attempt.event_ids, "", now_ms)
            recipient = Recipient(job.receiver, job.recipient or 0, len(progress.recipients) or 1)
            self._state.update(state.after_delivery(recipient, finished, error, now_ms))
            if schedule is progress.shared:
                progress.defect = progress.defect if error else ""
                if result.recipients:  # so a check would succeed now
                    progress.recipients = []

    def _log_result(self, attempt: _Attempt, result: Result) -> None:
        job, failed_before = attempt.job, attempt.schedule.failures
        log = self._log.bind(receiver=job.receiver)
        if job.recipient is not None and result.recipients > 1:
            log = log.bind(recipient=job.recipient + 1)
        if job.action == "check":
            if result.error and not failed_before:
                log.warning("receiver cannot work", reason=result.error)
        elif result.rejected:
            log.warning("notification rejected; dropped", reason=result.error)
        elif result.error and not failed_before:
            log.warning("notification failed; retrying", reason=result.error)
        elif not result.error and (job.action == "send" or failed_before):
            log.info("notification delivered")

    # Admin socket handlers

    def report(self) -> dict[str, Any]:
        """Return each receiver's delivery status and the mute, for `bgplb notify list` and `bgplb doctor`."""
        self._reload()
        state, rows = self._state.value, []
        for receiver, progress in self._receivers.items():
            delivery = progress.ping if receiver.heartbeat_s else state.deliveries.get(receiver.name, Delivery())
            row = {
                "name": receiver.name,
                "last_delivered": iso(delivery.delivered_ms),
                "queued": sum(receiver.name in queued.receivers for queued in state.queue),
                "dropped": delivery.dropped,
                "error": progress.defect or delivery.error or None,
            }
            rows.append(row)
        return {
            "sender": state.sender or None,
            "problem": self._file.problem or None,
            "receivers": rows,
            "unchecked": [each.name for each, progress in self._receivers.items() if not progress.recipients],
            "muted_until": iso(state.mute.until_ms) if state.mute.is_active(self._wall_ms()) else None,
        }

    async def mute(self, duration_s: int) -> None:
        """Queue no messages on any orchestrator for `duration_s` from now. 0 ends a mute."""
        if self._site.store_is_current():
            self._state.refresh()
        now_ms = self._wall_ms()
        serial = max(now_ms, self._state.value.mute.serial + 1)  # the time orders commands given while etcd is down
        mute = Mute(serial, now_ms, now_ms + duration_s * 1000) if duration_s else Mute(serial)
        self._state.set_mute(replace(mute, acknowledged=self._state.value.mute.acknowledged))
        self._log.info("notifications muted" if duration_s else "notifications unmuted", duration_s=duration_s)
        await self._state.save(etcd=self._site.store_is_current())

    async def acknowledge(self, request: acknowledging.Request) -> list[str]:
        """Begin or end acknowledgements on all orchestrators, and return the IDs. Raises as `_acknowledging.apply`."""
        problems = (await self._site.assessed())["verdict"].get("problems", ())
        if self._site.store_is_current():
            self._state.refresh()
        mute, ids = acknowledging.apply(request, self._state.value.mute, problems, self._wall_ms())
        self._state.set_mute(mute)
        self._log.info("acknowledgement", problems=name_list(ids), duration_s=request.seconds, reason=request.reason)
        await self._state.save(etcd=self._site.store_is_current())
        return ids

    async def test(self, name: str | None) -> list[Result]:
        """Send a test message or a ping to one receiver or all. Messages that wait for a working one are retried."""
        self._reload()
        chosen = {receiver.name: receiver for receiver in self._receivers if name in (None, receiver.name)}
        event = events.build_test_event(self._new_id(), self._name, self._wall_ms())
        jobs = build_test_jobs(list(chosen.values()), event)
        results = [result async for result in self._transport(jobs, TEST_TIMEOUT_S)]
        for result in results:
            if not result.error and (progress := self._receivers.get(chosen[result.receiver])):
                self._forget_failures(result.receiver, progress)
        return results

    def _forget_failures(self, name: str, progress: _Progress) -> None:
        for schedule in (progress.own, progress.shared, *progress.recipients):
            if schedule.failures:
                schedule.due_s = 0.0
        state = self._state.value
        if self._is_reporter() and state.deliveries.get(name, Delivery()).error:
            self._state.update(replace(state, deliveries={**state.deliveries, name: Delivery(self._wall_ms())}))


def build_test_jobs(chosen: Sequence[Receiver], event: events.Event) -> list[Job]:
    """Return the jobs of `bgplb notify test`."""
    return [Job("ping" if each.heartbeat_s else "send", each.name, each.url, events.message(event)) for each in chosen]
