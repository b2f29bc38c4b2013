"""Runs each pool's service health check on a gateway, whether it is the pool's owner or a standby."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial, reduce
from itertools import groupby
from math import inf
from operator import or_
from zlib import crc32

from dataplane.probe.forwards import ForwardProbe
from dataplane.probe.service import CheckResult, Reach, run_check
from fsm.health.service import worst_result
from fsm.ports import Clock
from fsm.records import HealthCheck, NodePool
from fsm.records.forwarding import CHECK_INTERVAL_S, CONNECT, EVERY_PORT, FIRST_PORT, HOST, NO_CHECK, Forward, digest
from fsm.records.reports import PLAIN, CheckBasis
from fsm.types import Probe
from orchestrator.gateway.application_checks import ApplicationChecks, KnownProtocols
from orchestrator.gateway.client_evidence import ClientErrors, ClientEvidence

WINDOW_S = 31
"""A little more than the time for which ufw remembers a connection."""
TRIAL_ATTEMPTS = 3
"""The first attempts connect twice, so that a limit shows before the service is first reported as served."""
MAX_TRIAL_INTERVAL_S = 6
"""A slower check does not reach ufw's limit by itself."""
PATIENCE = {"tcp": 3, "udp": 30}
"""Rejections before a later pause. A stopped UDP service looks the same, and its restart should be noticed soon."""


@dataclass(slots=True)
class Backoff:
    """The state of one check. `limited` is permanent, `paused` lasts for one window."""

    host: str
    patience: int
    limited: bool
    paused: bool = False
    due_s: float = -inf
    started_s: float = -inf
    """When it began to run at full speed. The next two fields count from then."""
    attempts: int = 0
    was_admitted: bool = False
    rejections: int = 0
    suspected: bool = False

    @property
    def is_slow(self) -> bool:
        return self.limited or self.paused

    @property
    def on_trial(self) -> bool:
        return not self.is_slow and self.attempts < TRIAL_ATTEMPTS


class RateLimits:
    """Slows down the checks of a forward whose host limits new connections, as `ufw limit` does. No I/O.

    One instance serves all checks of a gateway.

    `save` gets the keys of the limited checks, to be passed as `known` after a restart: finding a limit again would
    lock clients out for another window.

    Such a rule rejects the sixth connection from one address in 30 s, and counts rejected ones too. Masqueraded clients
    share that address with the checks, so checks that went on would lock them out for good.

    A rejected check pauses for a window. If it had only just started and the pause cures it, the check was the cause,
    and it stays slow. Otherwise it starts again at full speed.
    """

    def __init__(self, known: Collection[str] = (), save: Callable[[tuple[str, ...]], None] = lambda _: None) -> None:
        self._known, self._save = set(known), save
        self._checks: dict[str, Backoff] = {}

    def of(self, forward: Forward, *, http: bool = False) -> Backoff:
        """Return the state of a forward's own check, or of the pool's HTTP check of its port."""
        key = _key(forward, http=http)
        if key not in self._checks:
            self._checks[key] = Backoff(forward.to, PATIENCE[forward.protocol], key in self._known)
        return self._checks[key]

    def retain(self, forwards: Iterable[Forward]) -> None:
        """Forget all other forwards, so that a changed one is checked at full speed again."""
        keys = {_key(forward, http=http) for forward in forwards for http in (False, True)}
        self._checks = {key: each for key, each in self._checks.items() if key in keys}
        self._set_known(self._known & keys)

    def record(self, check: Backoff, now_s: float, *, rejected: bool, admitted: bool) -> None:
        """Account for an attempt. One that got no reply at all is neither `rejected` nor `admitted`."""
        was_paused, check.paused = check.paused, False
        if was_paused and admitted and (check.suspected or any(x.suspected for x in self._slow_on(check.host))):
            check.limited = True
            self._set_known(self._known | {key for key, each in self._checks.items() if each is check})
        if check.limited:  # ufw has one allowance for all limited ports, so their checks take turns
            check.due_s = max([now_s, *(each.due_s for each in self._slow_on(check.host))]) + WINDOW_S
            return
        if was_paused and admitted:
            check.attempts, check.was_admitted, check.rejections = 0, True, 0
            return
        if not check.attempts:
            check.started_s = now_s
        tripped = check.on_trial and check.was_admitted and not was_paused
        check.attempts += 1
        check.was_admitted |= admitted
        check.rejections = 0 if admitted else check.rejections + rejected
        if not rejected:
            return
        if tripped or check.rejections >= check.patience:
            check.paused, check.due_s = True, now_s + WINDOW_S
            check.suspected = check.was_admitted and now_s - check.started_s < WINDOW_S
        if not was_paused:  # this attempt has prolonged the lockout of the host's other ports
            for other in (each for each in self._slow_on(check.host) if each.paused):
                other.due_s = now_s + WINDOW_S

    def _slow_on(self, host: str) -> list[Backoff]:
        return [each for each in self._checks.values() if each.host == host and each.is_slow]

    def _set_known(self, keys: set[str]) -> None:
        if keys != self._known:
            self._known = keys
            self._save(tuple(sorted(keys)))


def _key(forward: Forward, *, http: bool) -> str:
    return digest((forward,)) + ("/http" if http else "")


CONSECUTIVE_RESULTS = 3
"""Equal results that make a check passing or failing; in between it is doubtful.

Gateways check at different moments. With three, a service that dies or recovers everywhere is doubtful on every
gateway before any of them reports the new state, so that a failing owner never meets a passing standby.
"""
QUICK_INTERVAL_S, MAX_QUICK = 0.1, 64
"""Between the first attempts for a new exposure while they pass, if no more than so many checks start together."""
BATCH_S = 0.125
"""Many checks run in batches this far apart, which halves their cost. Times are rounded down, so none gets later."""
MIN_BATCHED = 40
HISTORY_LENGTH = 30
"""The attempts for which a flaky check stays doubtful: a flaky backend is flaky everywhere."""
TIMEOUT_FRACTION = 0.75
"""The timeout of one attempt, as a fraction of the check interval."""
MAX_FORWARD_TIMEOUT_S = 3.0
"""The longest wait for a forwarded port, whose replies come from the LAN."""
MAX_CONCURRENT = 256
"""Concurrency limit, so that hanging checks cannot use up the agent's file descriptors."""
SETTLED_S = WINDOW_S + 10
"""By this age of a result, a gateway that has backed off has made and reported an attempt too."""


@dataclass(frozen=True, slots=True)
class ForwardCheck:
    """A health check of all of a pool's forwarded ports, which fails if any of them fails.

    `digest` tells the leader which version of the forwarding rules was checked. `local` lists the forwards whose target
    is an address of this gateway. `refused` lists those outside its allowed targets, which fail without a packet being
    sent. So do those in `unresolved`, whose target is a name without an address; it gives the reason. `interval_s` is
    unused: each forward has its own.
    """

    forwards: tuple[Forward, ...]
    digest: str
    interval_s: int = CHECK_INTERVAL_S
    local: frozenset[Forward] = frozenset()
    refused: frozenset[Forward] = frozenset()
    unresolved: frozenset[tuple[Forward, str]] = frozenset()


Check = HealthCheck | ForwardCheck


@dataclass(frozen=True, slots=True)
class CheckContext:
    """What all checks of a gateway share. `pool` returns a pool's desired state by name."""

    clients: ClientEvidence
    limits: RateLimits = field(default_factory=RateLimits)
    pool: Callable[[str], NodePool | None] = lambda _: None
    from_host: set[str] = field(default_factory=set)
    """The pools whose address a CNI plugin translates within connect(), perhaps only in the host's namespace."""
    errors: ClientErrors | None = None
    protocols: KnownProtocols = field(default_factory=KnownProtocols)


@dataclass(slots=True)
class _Target:
    """One check, the ports at which clients reach its service, and its results so far."""

    run: Callable[..., Awaitable[CheckResult]]
    interval_s: int
    address: str
    protocol: str
    ports: range
    tests_program: bool
    """Whether it asks for more than a TCP handshake."""
    is_health_check: bool = False
    applications: ApplicationChecks | None = None
    errors: deque[str] = field(default_factory=lambda: deque(maxlen=HISTORY_LENGTH))
    last: CheckResult = field(default_factory=lambda: CheckResult(""))
    failing_since_s: float = inf
    result: tuple[str, str] = (Probe.UNKNOWN, "")
    changed_s: float = -inf
    basis: CheckBasis = PLAIN


class ServiceChecks:
    """Runs each pool's health check in its own task, and calls `on_change(pool)` when the result changes."""

    def __init__(
        self, clock: Clock, namespace: str | None, on_change: Callable[[str], None], context: CheckContext | None = None
    ) -> None:
        self._clock, self._namespace, self._on_change = clock, namespace, on_change
        self._running: dict[str, tuple[Check, asyncio.Task[None]]] = {}
        self._results: dict[str, tuple[tuple[str, str], CheckBasis]] = {}
        self._context = context or CheckContext(ClientEvidence(clock))
        self._slots = asyncio.Semaphore(MAX_CONCURRENT)
        self._is_configured = False

    def configure(self, checks: Mapping[str, Check]) -> None:
        """Start and stop health checks to match `checks`, keyed by pool. Unchanged checks keep their results."""
        new = {pool for pool, check in checks.items() if _has_new_forwards(check, self.running(pool))}
        # After this agent's start, the other gateways have results already, which its own must not overtake.
        quick = new if self._is_configured and len(new) <= MAX_QUICK else set()
        self._is_configured = True
        for pool, (check, task) in list(self._running.items()):
            if checks.get(pool) != check:
                task.cancel()
                del self._running[pool]
                if self._results.pop(pool, None) and pool in checks:
                    self._on_change(pool)
        for pool in checks.keys() - self._running.keys():
            self._start(pool, checks[pool], is_quick=pool in quick)

    def restart(self, pool: str) -> None:
        """Discard the results of the pool's check, if it has one."""
        if pool in self._running:
            check, task = self._running[pool]
            task.cancel()
            self._start(pool, check)
            if self._results.pop(pool, None):
                self._on_change(pool)

    def _start(self, pool: str, check: Check, *, is_quick: bool = False) -> None:
        task = asyncio.create_task(self._run(pool, check, is_quick), name=f"health check of {pool}")
        self._running[pool] = check, task

    def running(self, pool: str) -> Check | None:
        return self._running[pool][0] if pool in self._running else None

    def result(self, pool: str) -> tuple[str, str]:
        """Return the state of the pool's health check, and the error message that led to that state, if any."""
        return self._results[pool][0] if pool in self._results else (Probe.UNKNOWN, "")

    def basis(self, pool: str) -> CheckBasis:
        return self._results[pool][1] if pool in self._results else PLAIN

    async def close(self) -> None:
        tasks = [task for _, task in self._running.values()]
        self.configure({})
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _run(self, pool: str, check: Check, is_quick: bool) -> None:
        if isinstance(check, ForwardCheck):
            targets = [self._forward_target(pool, each, check) for each in check.forwards]
        else:
            spec = self._context.pool(pool)
            public = (spec.health_check if spec else None) or check  # `check` may use a node port
            run = partial(self._run_check, pool, check, [self._namespace, None])
            ports = range(public.port, public.port + 1)
            targets = [_Target(run, check.interval_s, public.address, "tcp", ports, bool(check.path), True)]
        try:
            await asyncio.gather(*(self._repeat(pool, target, targets, is_quick) for target in targets))
        finally:
            for target in targets:
                if target.applications:
                    target.applications.close()

    def _forward_target(self, pool: str, forward: Forward, check: ForwardCheck) -> _Target:
        probe = ForwardProbe(forward, self._namespace, self._slots, local=forward in check.local)
        run = partial(probe.run, min(TIMEOUT_FRACTION * forward.check_interval_s, MAX_FORWARD_TIMEOUT_S))
        if forward.protocol == "udp" and forward.check != HOST:
            run = partial(self._run_udp_check, pool, forward, run)
        if forward in check.refused and forward.check != NO_CHECK:
            run = partial(_refusal, forward)
        if reason := dict(check.unresolved).get(forward):
            run = partial(_failure, reason)
        connects = (forward.check, forward.protocol) == (CONNECT, "tcp")
        target = _Target(run, forward.check_interval_s, forward.address, forward.protocol, forward.ports, connects)
        if forward.protocol == "tcp" and forward.check in (EVERY_PORT, FIRST_PORT):
            clients, known = self._context.clients, self._context.protocols
            target.applications = ApplicationChecks(forward, self._clock, clients, known, local=forward in check.local)
        return target

    async def _run_udp_check(
        self, pool: str, forward: Forward, run: Callable[..., Awaitable[CheckResult]], *, one_port: bool, **_: object
    ) -> CheckResult:
        """A silent port fails on the owner if it refuses clients."""
        sent_s, result = self._clock.now(), await run(one_port=one_port)
        spec, errors = self._context.pool(pool), self._context.errors
        if result.reach is Reach.HOST and errors is not None and spec is not None and spec.announce:
            return await errors.failure(forward, sent_s) or result
        return result

    async def _run_check(self, pool: str, check: HealthCheck, namespaces: list[str | None], **_: object) -> CheckResult:
        """`namespaces` has the probe's and the host's. The one that last reached the service is kept first."""
        timeout_s = TIMEOUT_FRACTION * check.interval_s
        async with self._slots:
            if pool not in self._context.from_host:
                return await run_check(check, self._namespace, timeout_s)
            first = await run_check(check, namespaces[0], timeout_s)
            if first.reach is Reach.SERVICE:
                return first
            second = await run_check(check, namespaces[1], check.interval_s - timeout_s)
            if second.reach is not Reach.SERVICE:
                return first
            namespaces.reverse()
            return second

    async def _repeat(self, pool: str, target: _Target, targets: Sequence[_Target], is_quick: bool) -> None:
        """Run one of the pool's checks, and publish the worst result of all its `targets`.

        The first result does not wait for a long interval, because a gateway without one is no standby. Nor does the
        evidence of clients.
        """
        tick_s = min(target.interval_s, CHECK_INTERVAL_S)
        offset_s = crc32(pool.encode()) / 2**32 * tick_s  # spreads many pools out
        wake_s = due_s = self._clock.now() + (0.0 if is_quick else offset_s)
        quick_until_s = wake_s + CHECK_INTERVAL_S if is_quick else -inf
        while True:
            if len(self._running) >= MIN_BATCHED and self._clock.now() >= quick_until_s:
                wake_s, due_s = wake_s - wake_s % BATCH_S, due_s - due_s % BATCH_S
            await self._clock.sleep(max(wake_s - self._clock.now(), 0.0))
            now, forward = max(wake_s, self._clock.now()), _forward_of(target, self._context.pool(pool))
            backoff = self._backoff(target, forward)
            if now >= max(due_s, backoff.due_s if backoff else due_s):
                await self._attempt(pool, target, backoff)
                due_s = now + (tick_s if len(target.errors) < CONSECUTIVE_RESULTS else target.interval_s)
                if now < quick_until_s and not any(target.errors):
                    due_s = now + QUICK_INTERVAL_S if len(target.errors) < CONSECUTIVE_RESULTS else due_s + offset_s
            wake_s = min(due_s, now + tick_s) if due_s > now else now + tick_s
            await self._judge(pool, target, forward, backoff)
            if now < quick_until_s and target.result[0] == Probe.UNKNOWN:  # the application's answer may be near
                wake_s = min(wake_s, now + QUICK_INTERVAL_S)
            combined = worst_result(*(each.result for each in targets)), reduce(or_, (each.basis for each in targets))
            if combined != (self.result(pool), self.basis(pool)):
                self._results[pool] = combined
                self._on_change(pool)

    def _backoff(self, target: _Target, forward: Forward | None) -> Backoff | None:
        """Only forwards back off: kube-proxy rejects in the same way for a Service without endpoints.

        A UDP port on the gateway does not either, because its check also moves clients to a restarted container.
        """
        if forward is None or (forward.protocol == "udp" and not forward.to):
            return None
        if forward.check in (HOST, NO_CHECK) and not target.is_health_check:
            return None
        return self._context.limits.of(forward, http=target.is_health_check)

    async def _attempt(self, pool: str, target: _Target, backoff: Backoff | None) -> None:
        applications = target.applications
        handover = applications.handover(_checked_port(target, self._context.pool(pool))) if applications else None
        result = await target.run(one_port=backoff is not None and backoff.is_slow, handover=handover)
        if applications and result.reach is Reach.RESET:
            applications.on_port_closed(result.port)
        copies = 1
        if backoff is not None:
            if backoff.on_trial and not result.error and target.interval_s <= MAX_TRIAL_INTERVAL_S:
                result = await target.run(one_port=True)
            afresh = not target.errors or target.last.reach is Reach.REJECTED
            rejected = result.reach is Reach.REJECTED
            admitted = not rejected and result.reach is not Reach.NOTHING
            self._context.limits.record(backoff, self._clock.now(), rejected=rejected, admitted=admitted)
            if backoff.limited and afresh and admitted:  # earlier failures were the limit's, not the service's
                target.errors.clear()
                copies = CONSECUTIVE_RESULTS
        target.errors.extend([result.error] * copies)
        target.last = result
        target.failing_since_s = min(target.failing_since_s, self._clock.now()) if result.error else inf

    async def _judge(self, pool: str, target: _Target, forward: Forward | None, backoff: Backoff | None) -> None:
        """Derive the target's result from its attempts and, on the pool's owner, from what clients get."""
        (state, error), last, basis = _result(list(target.errors)), target.last, PLAIN
        spec, clients = self._context.pool(pool), self._context.clients
        owner, slow = spec is not None and spec.announce, backoff is not None and backoff.is_slow
        name = f"{forward.target}/{forward.protocol}" if forward else ""
        if owner and last.error and last.reach is not Reach.SERVICE:
            clients.watch()
        if last.error and last.reach is not Reach.SERVICE and (state is Probe.FAILING or slow):
            ports = target.ports if last.port is None else range(last.port, last.port + 1)
            if owner and await clients.is_serving(
                target.address, target.protocol, ports, target.failing_since_s, with_data=target.tests_program
            ):
                state, error, basis = Probe.PASSING, "", CheckBasis(overruled=last.error)
            elif last.reach is Reach.UNKNOWN:
                state = Probe.UNKNOWN
            elif spec is not None and not (spec.forwards or spec.next_hops) and last.reach is not Reach.RESET:
                basis = CheckBasis(filtered=True)
        elif last.reach is Reach.HOST and target.protocol == "udp":
            proven = owner and await clients.has_replied(target.address, target.ports)
            basis = PLAIN if proven else CheckBasis(unproven=name)
        if target.applications:
            period_s = max(target.interval_s, WINDOW_S if slow else 0)
            await target.applications.update(period_s, has_clients=owner)
            found, reason, of_application = target.applications.result(period_s)
            if state is Probe.PASSING or (state is Probe.DOUBTFUL and found is Probe.FAILING):
                state, error, basis = found, reason, basis if found is Probe.PASSING else of_application
        if state != target.result[0]:
            target.changed_s = self._clock.now()
        if backoff is not None:
            recent = self._clock.now() - target.changed_s < SETTLED_S
            exhausted = backoff.limited and last.reach is Reach.REJECTED
            if slow or recent or exhausted:
                basis = _with_backoff(basis, name if slow else "", tentative=recent or exhausted)
        target.result, target.basis = (state, error), basis


@lru_cache(maxsize=64)  # nearly all checks have the same
def _with_backoff(basis: CheckBasis, backed_off: str, *, tentative: bool) -> CheckBasis:
    return replace(basis, backed_off=backed_off, tentative=tentative)


def _has_new_forwards(check: Check, earlier: Check | None) -> bool:
    """Whether a check is of forwards that are new to all gateways."""
    return isinstance(check, ForwardCheck) and not (
        isinstance(earlier, ForwardCheck) and earlier.digest == check.digest
    )


def _forward_of(target: _Target, pool: NodePool | None) -> Forward | None:
    """Return the pool's forward through which the check passes, if any."""
    same = (x for x in (pool.forwards if pool else ()) if (x.address, x.protocol) == (target.address, target.protocol))
    return next((each for each in same if target.ports[0] in each.ports), None)


def _checked_port(target: _Target, pool: NodePool | None) -> int | None:
    """Return the port of the target's address that the pool's own health check tests, if any."""
    check = pool.health_check if pool else None
    return check.port if check and check.address == target.address else None


async def _refusal(forward: Forward, **_: object) -> CheckResult:
    """A probe would also ping the target from the gateway itself, which no filter limits."""
    return CheckResult(f"{forward.target}/{forward.protocol} is not among the gateway's allowed targets")


async def _failure(reason: str, **_: object) -> CheckResult:
    return CheckResult(reason)


def _result(errors: Sequence[str]) -> tuple[Probe, str]:
    """Return the state that these attempts give, and its reason.

    A check is flaky if it broke down twice, and a result once changed again before it counted. A service that was
    stopped and started twice is not.
    """
    if len(errors) < CONSECUTIVE_RESULTS:
        return Probe.UNKNOWN, ""
    if errors[-1]:
        return Probe.FAILING if all(errors[-CONSECUTIVE_RESULTS:]) else Probe.DOUBTFUL, errors[-1]
    if not any(errors):
        return Probe.PASSING, ""
    runs = [(failed, len(list(run))) for failed, run in groupby(errors, bool)]
    flaky = sum(failed for failed, _ in runs) > 1 and any(length < CONSECUTIVE_RESULTS for _, length in runs[1:])
    if flaky or any(errors[-CONSECUTIVE_RESULTS:]):
        return Probe.DOUBTFUL, f"the last attempt passed; an earlier one gave {next(filter(None, reversed(errors)))}"
    return Probe.PASSING, ""
