"""A deterministic, single-threaded event loop on virtual time, without I/O.

Every callback belongs to a process, through a context variable that tasks inherit. A kill is therefore abrupt: no
`finally` runs and nothing more is sent. A freeze defers the callbacks that become due until the process resumes.
"""

import asyncio
import heapq
from collections import Counter, deque
from collections.abc import Callable, Coroutine
from contextvars import Context, ContextVar, copy_context
from enum import IntEnum
from itertools import count
from typing import Any, Protocol

BEGIN_S = 1000.0
LIVELOCK_CALLBACKS = 60_000
"""This many callbacks within 10 virtual milliseconds count as a livelock."""
NO_PROCESS = Context()
"""The context of what belongs to no process: wires, servers, faults."""


class Livelock(Exception):
    """Too many callbacks ran while virtual time hardly advanced."""


class ProcessState(IntEnum):
    """Whether a process's callbacks run, wait or are dropped."""

    RUNS = 0
    DOOMED = 1
    FROZEN = 2
    DEAD = 3


class Disk(Protocol):
    """The simulated disk behind a process's worker threads."""

    def latency_s(self) -> float:
        """How long the next piece of work takes."""

    def perform[T](self, work: Callable[[], T]) -> T:
        """Run a disk operation, or raise the error of a faulty disk."""


class Process:
    """One run of a daemon on a host."""

    def __init__(self, name: str, host: Any, disk: Disk) -> None:
        self.name, self.host, self.disk = name, host, disk
        self.state = ProcessState.RUNS
        self.left = 0
        """The number of callbacks to run before a scheduled kill."""
        self.deferred: list[object] = []
        """Callbacks deferred by a freeze. Those of a dead process stay referenced, so that no `finally` runs."""


CURRENT: ContextVar[Process | None] = ContextVar("process", default=None)


class Call(asyncio.TimerHandle):
    """A callback that is due: the handle that asyncio gets."""

    __slots__ = ("at", "call", "context", "off", "values")

    def __init__(self, at: float, call: Callable[..., object], values: tuple[Any, ...], context: Context) -> None:
        self.at, self.call, self.values, self.context, self.off = at, call, values, context, False

    def cancel(self) -> None:
        self.off = True

    def cancelled(self) -> bool:
        return self.off

    def when(self) -> float:
        return self.at


class Task[T](asyncio.Task[T]):
    """A task whose hash does not depend on its memory address, so that set order is deterministic."""

    numbers = count()

    def __init__(self, coroutine: Coroutine[Any, Any, T], loop: asyncio.AbstractEventLoop, **options: Any) -> None:
        self.number = next(self.numbers)
        self.process = options["context"].get(CURRENT) if options.get("context") is not None else CURRENT.get()
        super().__init__(coroutine, loop=loop, **options)

    def __hash__(self) -> int:
        return self.number


class VirtualLoop(asyncio.AbstractEventLoop):
    """Runs the due callbacks, and then advances the time to the next one."""

    def __init__(self) -> None:
        self.now = BEGIN_S
        self.errors: list[str] = []
        """The unhandled exceptions of tasks and callbacks."""
        self._ready: deque[Call] = deque()
        self._later: list[tuple[float, int, Call]] = []
        self._number = count()

    # ---- the event loop interface ------------------------------------------------------------------------------------

    def time(self) -> float:
        return self.now

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return False

    def call_soon[*Ts](self, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None) -> Call:
        call = Call(self.now, callback, args, copy_context() if context is None else context)
        self._ready.append(call)
        return call

    def call_later[*Ts](
        self, delay: float, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> Call:
        when = self.now + delay
        call = Call(when, callback, args, copy_context() if context is None else context)
        heapq.heappush(self._later, (when, next(self._number), call))
        return call

    def call_at[*Ts](
        self, when: float, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> Call:
        call = Call(when, callback, args, copy_context() if context is None else context)
        heapq.heappush(self._later, (when, next(self._number), call))
        return call

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(self, coro: Any, **options: Any) -> Task[Any]:
        return Task(coro, self, **options)

    def run_in_executor[T, *Ts](self, executor: Any, func: Callable[[*Ts], T], *args: *Ts) -> asyncio.Future[T]:
        """Simulate a worker thread, which takes the host's disk latency and ends with its process."""
        process, done = CURRENT.get(), self.create_future()

        def work() -> None:
            if done.cancelled():
                return
            try:
                done.set_result(process.disk.perform(lambda: func(*args)) if process else func(*args))
            except Exception as error:  # noqa: BLE001 - it is raised where the work was asked for
                done.set_exception(error)

        self.call_later(process.disk.latency_s() if process else 0.0, work)
        return done

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        self.errors.append(f"{context.get('message')}: {context.get('exception')!r}")

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        self.call_exception_handler(context)

    async def shutdown_asyncgens(self) -> None:
        """Do nothing, because async generators end with their process."""

    # ---- running -----------------------------------------------------------------------------------------------------

    def run_until(self, end: float) -> None:
        """Let time pass up to that instant. Raises Livelock."""
        asyncio._set_running_loop(self)
        try:
            self._run_until(end)
        finally:
            asyncio._set_running_loop(None)
        self.now = end

    def _run_until(self, end: float) -> None:
        ready, later, pop = self._ready, self._later, heapq.heappop
        next_mark_s, left = self.now + 0.01, LIVELOCK_CALLBACKS
        while True:
            if ready:
                call = ready.popleft()
            elif later and later[0][0] <= end:
                when, _, call = pop(later)
                if call.off:
                    continue
                if when > self.now:
                    self.now = when
                    if when > next_mark_s:
                        next_mark_s, left = when + 0.01, LIVELOCK_CALLBACKS
            else:
                return
            if call.off:
                continue
            context = call.context
            process = context.get(CURRENT)
            if process is not None and process.state and not self._may_run(process, call):
                continue
            left -= 1
            if left < 0:
                raise Livelock(f"time stands still at {self.now - BEGIN_S:.4f} s: {self.busy()}")
            try:
                context.run(call.call, *call.values)
            except Exception as error:  # noqa: BLE001 - it is reported at the end
                self.errors.append(f"{call.call!r}: {error!r}")

    def _may_run(self, process: Process, call: Call) -> bool:
        if process.state == ProcessState.DOOMED and process.left > 0:
            process.left -= 1
            return True
        if process.state == ProcessState.DOOMED:
            process.host.kill()
        process.deferred.append(call)
        return False

    def busy(self) -> list[tuple[str, int]]:
        """The owners of the due callbacks, most frequent first."""
        names = Counter[str]()
        for call in list(self._ready)[:200]:
            owner = getattr(call.call, "__self__", None)
            process = call.context.get(CURRENT)
            what = repr(owner.get_coro() if isinstance(owner, Task) else call.call)[:80]
            names[f"{process.name if process else '-'} {what}"] += 1
        return names.most_common(6)

    # ---- processes ---------------------------------------------------------------------------------------------------

    def spawn[T](self, process: Process, coroutine: Coroutine[Any, Any, T]) -> Task[T]:
        """Start a coroutine as that process."""
        context = copy_context()
        context.run(CURRENT.set, process)
        return self.create_task(coroutine, context=context)

    def kill(self, process: Process) -> None:
        """Kill a process immediately, between two awaits."""
        process.state = ProcessState.DEAD
        process.deferred += [
            task for task in asyncio.all_tasks(self) if isinstance(task, Task) and task.process is process
        ]

    def thaw(self, process: Process) -> None:
        """Resume the process, running at once everything that became due."""
        process.state = ProcessState.RUNS
        due, process.deferred = process.deferred, []
        self._ready.extend(call for call in due if isinstance(call, Call))


class VirtualClock:
    """A host's clock, with its own offset and drift."""

    def __init__(self, loop: VirtualLoop, origin_s: float = 0.0, rate: float = 1.0) -> None:
        self._loop, self._origin_s, self.rate = loop, origin_s, rate
        self.started_s = self.now()

    def now(self) -> float:
        return self._loop.now * self.rate + self._origin_s

    async def sleep(self, seconds: float) -> None:
        over = self._loop.create_future()
        call = self._loop.call_later(max(seconds, 0.0) / self.rate, _wake, over)
        try:
            await over
        finally:
            call.cancel()


def _wake(sleeper: asyncio.Future[None]) -> None:
    if not sleeper.done():
        sleeper.set_result(None)


def current_host() -> Any:
    """The host of the currently running process."""
    process = CURRENT.get()
    assert process is not None, "only processes ask for their host"
    return process.host
