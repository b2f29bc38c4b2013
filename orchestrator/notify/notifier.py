"""Watches the verdict, logs its settled changes, and delivers them and the heartbeats to the receivers.

The leader reports. While there is none, as when etcd is down, the orchestrator that reported last carries on.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Protocol

import structlog

from fsm.ports import Clock
from fsm.text import name_list
from orchestrator.config.problems import ConfigError
from orchestrator.config.yaml_text import MAX_BYTES
from orchestrator.daemon.clock import iso
from orchestrator.notify import events, receivers
from orchestrator.notify.changes import FLAP_WINDOW_MS, SETTLE_S, Debouncer, Observation, hold_down_s, observe
from orchestrator.notify.jobs import TIMEOUT_S, Job, Result, Transport
from orchestrator.notify.receivers import Receiver
from orchestrator.notify.state import Delivery, QueuedEvent, SharedState
from orchestrator.status.document import Status
from orchestrator.status.verdict import Level
from orchestrator.store.secret_files import read_secret

TICK_S = 1.0
POOLS_PER_TICK = 100
"""A larger site is examined less often in proportion, to keep the share of CPU time constant."""
LOG_ONLY_SLOWDOWN = 6
"""Such a site is examined this many times less often if it has no receivers."""
LEADERLESS_S = 5.0
"""How long the last sender waits for a new leader before it carries on."""
RETRY_S, MAX_RETRY_S = 5.0, 600.0
TEST_TIMEOUT_S = 8.0
"""Below the admin socket's request timeout."""
DRAIN_S = 3.0
_LEVELS = {str(Level.OK): "info", str(Level.OUTAGE): "error"}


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
    """When a receiver may be contacted next, on the monotonic clock. `ping` is a heartbeat's last result."""

    due_s: float = 0.0
    failures: int = 0
    ping: Delivery = Delivery()  # noqa: RUF009 - it is immutable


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
        self._name, self._file, self._site, self._state, self._transport = name, file, site, state, transport
        self._clock, self._wall_ms, self._new_id = clock, wall_ms, new_id
        self._log = structlog.get_logger()
        self._receivers: dict[Receiver, _Schedule] = {}
        self._content: bytes | None = None
        self._problem = ""
        """Why the receivers file was rejected. The last good one stays in force."""
        self._debouncer = Debouncer(clock.now())
        self._leader_seen_s = self._next_poll_s = clock.now()
        self._healthy = self._stopping = False
        self._in_flight: set[str] = set()
        self._batches: set[asyncio.Task[None]] = set()

    async def run(self) -> None:
        """Run until cancelled. No error ends it, because that would end the orchestrator."""
        last_error = ""
        try:
            while True:
                try:
                    await self.tick()
                    last_error = ""
                except Exception as error:  # noqa: BLE001 - logged once, with its traceback
                    if last_error != (last_error := repr(error)):
                        self._log.exception("internal error")
                await self._clock.sleep(TICK_S)
        finally:
            for batch in self._batches:
                batch.cancel()
            await asyncio.gather(*self._batches, return_exceptions=True)

    async def drain(self) -> None:
        """Let deliveries under way finish and be recorded, so that the next leader does not repeat them."""
        self._stopping = True
        if self._batches:
            await asyncio.wait(self._batches, timeout=DRAIN_S)

    async def tick(self) -> None:
        """Examine the site if this orchestrator reports, and start the deliveries that are due."""
        self._reload()
        if self._site.store_is_current():
            self._state.refresh()
        if is_reporter := self._is_reporter():
            await self._poll_site()
        else:
            self._debouncer.reset()
            self._healthy = False
        await self._state.save(etcd=self._site.store_is_current())
        if is_reporter and not self._stopping and (jobs := list(self._due_jobs())):
            self._in_flight.update(job.receiver for job in jobs)
            batch = asyncio.create_task(self._deliver(jobs), name="notifications")
            self._batches.add(batch)
            batch.add_done_callback(self._batches.discard)

    def _is_reporter(self) -> bool:
        if self._site.leads() or self._site.follows():
            self._leader_seen_s = self._clock.now()
            return self._site.leads()
        return self._state.value.sender == self._name and self._clock.now() - self._leader_seen_s >= LEADERLESS_S

    def _reload(self) -> None:
        problem = ""
        try:
            try:
                content = read_secret(self._file, max_bytes=MAX_BYTES + 1)
            except FileNotFoundError:
                content = b""
            if content == self._content:
                return
            self._content = content
            loaded = receivers.parse(content, self._file)
            self._receivers = {receiver: self._receivers.get(receiver, _Schedule()) for receiver in loaded}
        except OSError as error:
            self._content, problem = None, f"{self._file}: {error.strerror}"
        except ConfigError as error:
            problem = str(error)
        if problem and problem != self._problem:
            self._log.warning("receivers refused", problem=problem)
        self._problem = problem

    async def _poll_site(self) -> None:
        """Queue a message if a change has settled. A site without receivers only logs it, and stores nothing."""
        observation = None
        if self._clock.now() >= self._next_poll_s:
            status = await self._site.assessed()
            observation = observe(status, self._state.value.reported, self._wall_ms())
            self._next_poll_s = self._clock.now() + self._poll_delay_s(observation)
            self._healthy = observation.snapshot.verdict == Level.OK
        state, now_ms = replace(self._state.value, sender=self._name), self._wall_ms()
        names = tuple(receiver.name for receiver in self._receivers if receiver.heartbeat_s is None)
        if observation is not None:
            hold_s = hold_down_s(state.sent_ms, now_ms)
            if (change := self._debouncer.update(observation, state.reported, self._clock.now(), hold_s)) is not None:
                sent_ms = (*(at_ms for at_ms in state.sent_ms if 0 <= now_ms - at_ms < FLAP_WINDOW_MS), now_ms)
                sent_ms = sent_ms if names else ()  # the log is not damped
                queued = QueuedEvent(self._log_change(change, hold_down_s(sent_ms, now_ms)), now_ms, names)
                state = replace(state, reported=change.snapshot, sent_ms=sent_ms, queue=(*state.queue, queued))
            elif not observation.snapshot.differs_from(state.reported):
                state = replace(state, reported=observation.snapshot)  # pools were added or deleted
        still_queued = {name for each in state.queue for name in each.receivers} if self._problem else set()
        self._state.update(state.pruned({*names, *still_queued}, now_ms), durable=bool(names or state.version))

    def _poll_delay_s(self, observation: Observation) -> float:
        """Return how long the next examination can wait beyond a tick."""
        pause_s = TICK_S * (len(observation.status["pools"]) // POOLS_PER_TICK)
        if not self._receivers:
            return pause_s * LOG_ONLY_SLOWDOWN
        return min(pause_s, SETTLE_S) if observation.snapshot.differs_from(self._state.value.reported) else pause_s

    def _log_change(self, change: Observation, hold_s: float) -> events.Event:
        event = events.change_event(change, self._state.value.reported, self._new_id(), self._name, hold_s)
        getattr(self._log, _LEVELS.get(event.verdict, "warning"))(
            "status changed",
            verdict=event.verdict,
            previous=event.previous_verdict,
            summary=event.summary,
            reasons=event.reasons,
            moves=[f"{name_list(move.pools)}: {move.previous_owner} -> {move.owner}" for move in event.moves],
        )
        return event

    def _due_jobs(self) -> Iterator[Job]:
        for receiver, schedule in self._receivers.items():
            if receiver.name in self._in_flight or self._clock.now() < schedule.due_s:
                continue
            if receiver.heartbeat_s is not None:
                if self._healthy:
                    schedule.due_s = self._clock.now() + receiver.heartbeat_s
                    yield Job("ping", receiver.name, receiver.url)
            elif waiting := self._state.value.waiting_for(receiver.name):
                yield Job("send", receiver.name, receiver.url, events.message(waiting[0]))

    async def _deliver(self, jobs: Sequence[Job]) -> None:
        pending = {job.receiver: job for job in jobs}
        try:
            async for result in self._transport(jobs, TIMEOUT_S):
                self._record(pending.pop(result.receiver), result)
                self._in_flight.discard(result.receiver)
                await self._state.save(etcd=self._site.store_is_current())
        finally:
            self._in_flight.difference_update(pending)

    def _record(self, job: Job, result: Result) -> None:
        matches = (item for item in self._receivers.items() if (item[0].name, item[0].url) == (job.receiver, job.url))
        receiver, schedule = next(matches, (None, None))
        if receiver is None or schedule is None:
            return  # removed meanwhile
        error, retry = result.error, bool(result.error) and not result.rejected
        if result.rejected:
            self._log.warning("notification rejected; dropped", receiver=job.receiver, reason=error)
        elif error and not schedule.failures:
            self._log.warning("notification failed; retrying", receiver=job.receiver, reason=error)
        elif not error and (job.action == "send" or schedule.failures):
            self._log.info("notification delivered", receiver=job.receiver)
        if retry:
            delay_s = min(RETRY_S * 2 ** min(schedule.failures, 10), receiver.heartbeat_s or MAX_RETRY_S)
            schedule.due_s = self._clock.now() + delay_s
        schedule.failures = schedule.failures + 1 if retry else 0
        if job.action == "ping":
            schedule.ping = replace(schedule.ping, error=error) if error else Delivery(self._wall_ms())
        else:
            state, event_id = self._state.value, job.message["event"]["id"]
            state = state.after_attempt(job.receiver, event_id, error, self._wall_ms(), drop=result.rejected)
            self._state.update(state)

    # Admin socket handlers

    def report(self) -> dict[str, Any]:
        """Return each receiver's delivery status, for `bgplb notify list` and `bgplb doctor`."""
        self._reload()
        state, rows = self._state.value, []
        for receiver, schedule in self._receivers.items():
            delivery = schedule.ping if receiver.heartbeat_s else state.deliveries.get(receiver.name, Delivery())
            row = {
                "name": receiver.name,
                "last_delivered": iso(delivery.delivered_ms),
                "queued": len(state.waiting_for(receiver.name)),
                "dropped": delivery.dropped,
                "error": delivery.error or None,
            }
            rows.append(row)
        return {"sender": state.sender or None, "problem": self._problem or None, "receivers": rows}

    async def test(self, name: str | None) -> list[Result]:
        """Send a test message or a ping to one receiver or all. Messages that wait for a working one are retried."""
        self._reload()
        chosen = {receiver.name: receiver for receiver in self._receivers if name in (None, receiver.name)}
        event = events.build_test_event(self._new_id(), self._name, self._wall_ms())
        jobs = build_test_jobs(list(chosen.values()), event)
        results = [result async for result in self._transport(jobs, TEST_TIMEOUT_S)]
        for result in results:
            with suppress(KeyError):  # removed meanwhile
                if not result.error and self._receivers[chosen[result.receiver]].failures:
                    self._receivers[chosen[result.receiver]].due_s = 0.0
        return results


def build_test_jobs(chosen: Sequence[Receiver], event: events.Event) -> list[Job]:
    """Return the jobs of `bgplb notify test`."""
    return [Job("ping" if each.heartbeat_s else "send", each.name, each.url, events.message(event)) for each in chosen]
