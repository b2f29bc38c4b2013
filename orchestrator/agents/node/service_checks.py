"""Runs each pool's service health check on a gateway, whether it is the pool's owner or a standby."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from zlib import crc32

from dataplane.probe.forwards import ForwardProbe
from dataplane.probe.service import attempt
from fsm.health.service import worst_result
from fsm.ports import Clock
from fsm.records import HealthCheck
from fsm.records.forwarding import CHECK_INTERVAL_S, NO_CHECK, Forward
from fsm.types import Probe

CONSECUTIVE_RESULTS = 3
"""Equal results that make a check passing or failing; in between it is doubtful.

Gateways check at different moments. With three, a service that dies or recovers everywhere is doubtful on every
gateway before any of them reports the new state, so that a failing owner never meets a passing standby.
"""
HISTORY_LENGTH = 30
"""A check that broke down twice within this many attempts stays doubtful: a flaky backend is flaky everywhere."""
TIMEOUT_FRACTION = 0.75
"""The timeout of one attempt, as a fraction of the check interval."""
MAX_FORWARD_TIMEOUT_S = 3.0
"""The longest wait for a forwarded port, whose replies come from the LAN."""
MAX_CONCURRENT = 256
"""Concurrency limit, so that hanging checks cannot use up the agent's file descriptors."""


@dataclass(frozen=True, slots=True)
class ForwardCheck:
    """A health check of all of a pool's forwarded ports, which fails if any of them fails.

    `digest` tells the leader which version of the forwarding rules was checked. `local` lists the forwards whose target
    is an address of this gateway. `refused` lists those outside its allowed targets, which fail without a packet being
    sent. `interval_s` is unused: each forward has its own.
    """

    forwards: tuple[Forward, ...]
    digest: str
    interval_s: int = CHECK_INTERVAL_S
    local: frozenset[Forward] = frozenset()
    refused: frozenset[Forward] = frozenset()


Check = HealthCheck | ForwardCheck


class ServiceChecks:
    """Runs each pool's health check in its own task, and calls `on_change(pool)` when the result changes."""

    def __init__(self, clock: Clock, namespace: str | None, on_change: Callable[[str], None]) -> None:
        self._clock, self._namespace, self._on_change = clock, namespace, on_change
        self._running: dict[str, tuple[Check, asyncio.Task[None]]] = {}
        self._results: dict[str, tuple[str, str]] = {}
        self._slots = asyncio.Semaphore(MAX_CONCURRENT)

    def configure(self, checks: Mapping[str, Check]) -> None:
        """Start and stop health checks to match `checks`, keyed by pool. Unchanged checks keep their results."""
        for pool, (check, task) in list(self._running.items()):
            if checks.get(pool) != check:
                task.cancel()
                del self._running[pool]
                if self._results.pop(pool, None) and pool in checks:
                    self._on_change(pool)
        for pool in checks.keys() - self._running.keys():
            task = asyncio.create_task(self._run(pool, checks[pool]), name=f"health check of {pool}")
            self._running[pool] = checks[pool], task

    def running(self, pool: str) -> Check | None:
        return self._running[pool][0] if pool in self._running else None

    def result(self, pool: str) -> tuple[str, str]:
        """Return the state of the pool's health check, and the error message that led to that state, if any."""
        return self._results.get(pool, (Probe.UNKNOWN, ""))

    async def close(self) -> None:
        tasks = [task for _, task in self._running.values()]
        self.configure({})
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _run(self, pool: str, check: Check) -> None:
        attempts: dict[int, Callable[[], Awaitable[str]]] = {}
        if isinstance(check, ForwardCheck):
            for interval_s in {each.check_interval_s for each in check.forwards}:
                forwards = [each for each in check.forwards if each.check_interval_s == interval_s]
                if refused := [each for each in forwards if each in check.refused and each.check != NO_CHECK]:
                    attempts[interval_s] = partial(_refusal, refused[0])
                    continue
                probes = [ForwardProbe(x, self._namespace, self._slots, local=x in check.local) for x in forwards]
                attempts[interval_s] = partial(_first_error, probes, TIMEOUT_FRACTION * interval_s)
        else:
            attempts[check.interval_s] = partial(self._attempt, check)
        results: dict[int, tuple[str, str]] = dict.fromkeys(attempts, (Probe.UNKNOWN, ""))
        loops = (self._repeat(pool, run_once, period_s, results) for period_s, run_once in attempts.items())
        await asyncio.gather(*loops)

    async def _attempt(self, check: HealthCheck) -> str:
        async with self._slots:
            return await attempt(check, self._namespace, TIMEOUT_FRACTION * check.interval_s)

    async def _repeat(
        self, pool: str, run_once: Callable[[], Awaitable[str]], interval_s: int, results: dict[int, tuple[str, str]]
    ) -> None:
        """Run the pool's checks that have this interval, and publish the worst of `results`, which is by interval.

        The first result does not wait for a long interval, because a gateway without one is no standby.
        """
        errors: deque[str] = deque(maxlen=HISTORY_LENGTH)
        initial_s = min(interval_s, CHECK_INTERVAL_S)
        due_s = self._clock.now() + crc32(pool.encode()) / 2**32 * initial_s  # spreads many pools out
        while True:
            await self._clock.sleep(max(due_s - self._clock.now(), 0.0))
            due_s = self._clock.now() + (initial_s if len(errors) < CONSECUTIVE_RESULTS - 1 else interval_s)
            errors.append(await run_once())
            state = _state(list(errors))
            results[interval_s] = state, "" if state is Probe.PASSING else next(filter(None, reversed(errors)), "")
            if (result := worst_result(*results.values()))[0] != self.result(pool)[0]:
                self._results[pool] = result
                self._on_change(pool)


async def _first_error(probes: Sequence[ForwardProbe], timeout_s: float) -> str:
    errors = await asyncio.gather(*(probe.attempt(min(timeout_s, MAX_FORWARD_TIMEOUT_S)) for probe in probes))
    return next(filter(None, errors), "")


async def _refusal(forward: Forward) -> str:
    """A probe would also ping the target from the gateway itself, which no filter limits."""
    return f"{forward.target}/{forward.protocol} is not among the gateway's allowed targets"


def _state(errors: Sequence[str]) -> Probe:
    if len(errors) < CONSECUTIVE_RESULTS:
        return Probe.UNKNOWN
    if all(errors[-CONSECUTIVE_RESULTS:]):
        return Probe.FAILING
    breakdowns = sum(failed for failed, _ in groupby(errors, bool))
    return Probe.DOUBTFUL if any(errors[-CONSECUTIVE_RESULTS:]) or breakdowns > 1 else Probe.PASSING
