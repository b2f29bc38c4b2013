"""Commits the writes of a reconcile pass to etcd, logs them, and schedules the work that they cause or leave."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from itertools import groupby
from logging import ERROR, WARNING
from operator import attrgetter

from fsm.keys import HistoryKey, MachineId
from fsm.pool.effects import Failed, FailureKind
from fsm.ports import Clock
from fsm.records import EgressPolicySpec, HistoryEntry
from orchestrator.leader import egress
from orchestrator.leader.backlog import Backoff, subject_of
from orchestrator.leader.pacing import ALL_WORK, RESYNC, Pacer
from orchestrator.leader.transactions import Batch, TransactionWriter, chunks
from orchestrator.process.log import transition, transition_level
from orchestrator.store.cache import Job, StoreCache, WorkItems
from orchestrator.store.port import Change, Guard
from orchestrator.store.schema.keys import Keys

POOLS_PER_COMMIT = 50
"""Pools reconciled between commits: a few milliseconds of work."""
MAX_CONSECUTIVE_REFUSALS = 3
"""After this many consecutive rejected batches, the store is assumed to be rejecting all writes."""

Evaluate = Callable[[list[MachineId], int], Awaitable[tuple[list[Batch], int]]]
"""Takes pools and the epoch counter; returns their writes and the new counter."""


@dataclass(kw_only=True)
class Committer:
    """Writes to etcd while `leads()` is true. `guard()` proves that to etcd in every transaction."""

    writer: TransactionWriter
    cache: StoreCache
    keys: Keys
    clock: Clock
    pacer: Pacer
    backoff: Backoff
    leads: Callable[[], bool]
    guard: Callable[[], Guard]
    log: Callable[..., None]
    failing: bool = field(default=False, init=False)
    """Whether a write has failed and none has succeeded since."""
    _watched: dict[int, WorkItems] | None = field(default=None, init=False)
    """While transactions are in flight, the work that each watched revision caused; otherwise None."""
    _busy_since_s: float = field(init=False)

    def __post_init__(self) -> None:
        self._busy_since_s = self.clock.now()

    def on_changes(self, changes: tuple[Change, ...]) -> None:
        """Apply watch events to the cache and schedule their work, which is held back during a commit.

        The watch often delivers a transaction before its reply arrives. That is no reason to reconcile its pools again.
        """
        now = self.clock.now()
        if self._watched is not None:
            for revision, same_revision in groupby(changes, attrgetter("mod_revision")):
                self._watched.setdefault(revision, set()).update(self.cache.apply(same_revision, now))
            return
        if self.pacer.idle:
            self._busy_since_s = now
        self.pacer.schedule(self.cache.apply(changes, now))

    async def commit_pass(self, batches: list[Batch], pools: list[MachineId], evaluate: Evaluate) -> bool:
        """Commit `batches` and, in chunks, the writes that `evaluate` returns for `pools`. False if a retry is needed.

        Handling a thousand pools at once would delay heartbeats, and the first pool would have to wait for the last.
        A chunk is computed while the previous one is being committed, and is dropped if that fails.
        """
        batches = [egress.with_policy_guards(batch, self.cache, self.keys) for batch in batches]
        counter = max((batch.last_epoch for batch in batches), default=0)
        previous: asyncio.Task[bool] | None = None
        try:
            for start in range(0, max(len(pools), 1), POOLS_PER_COMMIT):
                end = start + POOLS_PER_COMMIT
                chunk, counter = await evaluate(pools[start:end], counter)
                if previous is not None and not await previous:
                    self.pacer.work.add(pools[start - POOLS_PER_COMMIT :])
                    return False
                previous = None
                if chunk and not batches and end < len(pools):
                    previous = asyncio.create_task(self._commit_chunk(chunk), name="commit")
                elif not await self._commit_chunk(batches + chunk):
                    self.pacer.work.add(pools[start:])
                    return False
                batches = []
        finally:
            if previous is not None:
                previous.cancel()
        return True

    async def _commit_chunk(self, batches: list[Batch]) -> bool:
        """Commit the batches and schedule the work that they leave; returns False if the pass must end."""
        ok = await self._commit(batches)
        self.pacer.schedule([batch.machine for batch in batches if batch.machine and batch.more])
        if any(batch.deletes_record for batch in batches):
            self.pacer.schedule(RESYNC)  # to remove the deleted pool's spec, and to free its prefixes for others
        return ok and self.leads()

    async def _commit(self, batches: list[Batch]) -> bool:
        """Commit the batches in as many transactions as needed. After a failure, everything is due again.

        If a transaction's guard fails or etcd rejects it, its batches are retried singly so that one pool cannot block
        the others. Several rejections in a row are treated as a failure of the store.
        """
        ok, refused, now = True, 0, self.clock.now()
        groups = deque(chunks(batch for batch in batches if not self.backoff.is_waiting(subject_of(batch), now)))
        while groups:
            sent = [groups.popleft()]
            while groups and _is_independent(sent[-1]) and _is_independent(groups[0]) and not refused:
                sent.append(groups.popleft())
            retries: list[list[Batch]] = []
            give_up = False
            for group, failed in zip(sent, await self._send(sent), strict=True):
                if failed is None:
                    refused = 0
                    continue
                permanent, conflict = failed.kind is FailureKind.PERMANENT, failed.conflict
                if (permanent or conflict) and len(group) > 1 and self.leads():
                    retries += ([batch] for batch in group)
                    continue
                if permanent:
                    refused += 1
                    self.backoff.record_failure(subject_of(group[0]), failed.reason, now)
                    if refused < MAX_CONSECUTIVE_REFUSALS:
                        continue
                if not self.failing:
                    self.log(
                        "etcd write failed",
                        level=WARNING,
                        machine=failed.machine,
                        kind=failed.kind,
                        reason=failed.reason,
                    )
                ok, self.failing = False, True
                self.pacer.work.add(ALL_WORK)
                give_up |= not conflict
            if give_up:
                break
            groups.extendleft(reversed(retries))
        return ok

    async def _send(self, groups: list[list[Batch]]) -> list[Failed | None]:
        """Commit each group in one transaction, all at the same time; returns the failure of each, or None."""
        self.pacer.progress += 1
        watched = self._watched = dict[int, WorkItems]()
        try:
            if len(groups) == 1:
                return [await self._transact(groups[0], watched)]
            return await asyncio.gather(*(self._transact(group, watched) for group in groups))
        finally:
            self._watched = None
            for work_items in watched.values():
                self.pacer.schedule(work_items)

    async def _transact(self, group: list[Batch], watched: dict[int, WorkItems]) -> Failed | None:
        """Commit the batches in one transaction; returns the failure, or None. Drops their own work from `watched`."""
        counter = self.keys.epoch_counter
        # For a corrupt counter the guard must fail, so that it is never overwritten.
        counter_revision = 0 if counter in self.cache.problems else self.cache.mod_revision(counter)
        outcomes = await self.writer.commit(group, self.guard(), counter_revision)
        for batch, outcome in zip(group, outcomes, strict=True):
            if isinstance(outcome, Failed):
                return outcome
            if batch.machine and outcome.revision in watched:
                watched[outcome.revision].discard(batch.machine)
            self.backoff.record_success(subject_of(batch))
            work_items = self.cache.apply_committed(batch.writes, outcome.revision)
            if not batch.machine:  # a new spec or agent needs follow-up work: pool records, tunnel configuration
                self.pacer.work.add(work_items - {Job.REQUESTS, Job.HEALTH})
            self._log_transitions(batch, outcome.revision)
        if self.failing:
            self.log("etcd writes succeed again")
        self.failing = False
        return None

    def _log_transitions(self, batch: Batch, revision: int) -> None:
        decide_ms = round((self.clock.now() - self._busy_since_s) * 1000, 1)
        for write in batch.writes:
            if isinstance(write.key, HistoryKey) and isinstance(write.value, HistoryEntry):
                fields = transition(write.key.type, write.key.name, write.value)
                level = transition_level(write.value.from_state, write.value.to_state)
                self.log("transition", level=level, **fields, revision=revision, decide_ms=decide_ms)
            elif isinstance(write.value, EgressPolicySpec):
                for fields in egress.log_fields(write.value):
                    level = transition_level(fields["from"], fields["to"])
                    self.log("transition", level=level, **fields, revision=revision)
        if (change := batch.service_change) is not None:
            if change.up:
                self.log("service up", machine=str(batch.machine), cause=change.cause)
            else:
                self.log("service down", level=ERROR, machine=str(batch.machine), cause=change.cause)


def _is_independent(group: list[Batch]) -> bool:
    """Whether a transaction can run concurrently with others, because it shares no key with them.

    A pool is in only one transaction, and pools share only the epoch counter. A single batch may be a retry, and waits.
    """
    return len(group) > 1 and all(batch.machine and not batch.last_epoch for batch in group)
