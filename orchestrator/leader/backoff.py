"""Retry delays for pools that fail to reconcile or commit, so that they do not block the others."""

from collections.abc import Callable, Hashable
from dataclasses import dataclass, replace
from logging import WARNING

from orchestrator.leader.transactions import Batch
from orchestrator.store.cache import Job

RETRY_DELAY_S = 1.0
"""The retry delay in seconds. It is short because the cause may be transient and a retry is cheap."""


@dataclass(frozen=True, slots=True)
class _Failure:
    reason: str
    until_s: float
    retried: bool = False


class Backoff:
    """Tracks failures and retry times per subject: a pool, or another store key (see `subject_of`)."""

    def __init__(self, log: Callable[..., None]) -> None:
        self._log = log
        self._failures: dict[Hashable, _Failure] = {}
        self._logged: dict[Hashable, str] = {}
        """The last failure logged for each subject, until it succeeds."""

    def record_failure(self, subject: Hashable, reason: str, now: float, *, internal: bool = False) -> None:
        """Delay the retry of `subject`, and log the failure unless it repeats. `internal` adds the traceback."""
        if self._logged.get(subject) != reason:
            extra = {"exc_info": True} if internal else {}
            self._log(
                "reconcile failed; retrying every second", level=WARNING, subject=str(subject), reason=reason, **extra
            )
        self._logged[subject] = reason
        self._failures[subject] = _Failure(reason, now + RETRY_DELAY_S)

    def record_success(self, subject: Hashable) -> None:
        if self._logged.pop(subject, None) is not None:
            self._failures.pop(subject, None)
            self._log("reconcile succeeded again", subject=str(subject))

    def is_waiting(self, subject: Hashable, now: float) -> bool:
        failure = self._failures.get(subject)
        return failure is not None and now < failure.until_s

    def due(self, now: float) -> set[Hashable]:
        """Return the failed pools and store keys whose retry delay has just ended, and drop obsolete failures.

        A non-empty result also includes the jobs that write keys other than a pool's.
        """
        ended = {subject: failure for subject, failure in self._failures.items() if failure.until_s <= now}
        subjects = {subject for subject, failure in ended.items() if not failure.retried}
        for subject, failure in ended.items():
            if not failure.retried:
                self._failures[subject] = replace(failure, retried=True)  # reported until it succeeds
            elif failure.until_s + RETRY_DELAY_S <= now:
                del self._failures[subject]  # no retry followed, so the work is no longer needed
                self._logged.pop(subject, None)
        return {*subjects, Job.CONFIG, Job.REQUESTS} if subjects else set()

    def problems(self) -> list[str]:
        """Return one status message for each pool, store key or request that fails to reconcile."""
        return [f"{subject}: reconcile failed: {failure.reason}" for subject, failure in self._failures.items()]


def subject_of(batch: Batch) -> Hashable:
    """Return the name under which a batch's failures are tracked: its state machine, or else its first write's key."""
    if batch.machine or not batch.writes:
        return batch.machine
    key = batch.writes[0].key
    return "/".join(str(getattr(key, field)) for field in key.__slots__) or type(key).__name__
