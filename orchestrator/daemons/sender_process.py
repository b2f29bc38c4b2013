"""Runs notification jobs in a child process. URLs reach it through a pipe, never as arguments."""

import asyncio
import os
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from dataclasses import dataclass

import msgspec

from dataplane.host.loop_thread import in_side_thread
from dataplane.host.programs import start_module
from orchestrator.notify.jobs import LOCAL_CAUSE, SAY_READY, STAY, TIMEOUT_S, Job, Result

NICE = 0
"""The orchestrator's raised priority is not inherited, so a delivery cannot take CPU time from a failover."""
_TOTAL_S, _INTERACTIVE_TOTAL_S = 300.0, 9.0
"""Limits that include the sender's start. The second applies to a short timeout, and is below the admin socket's."""
_INHERITED = ("http_proxy", "https_proxy", "no_proxy", "ssl_cert_file", "ld_library_path", "tz")
_RENEW_S = 3600.0
"""How often the waiting sender is ended, so that none stays after the last heartbeat receiver is removed."""


@dataclass
class _Spare:
    """The sender that waits for the next pings. Starting Python costs far more than a ping."""

    is_wanted: bool = False
    process: asyncio.subprocess.Process | None = None

    def suits(self, jobs: Sequence[Job]) -> bool:
        return self.is_wanted and all(job.action == "ping" for job in jobs)

    def take(self) -> asyncio.subprocess.Process | None:
        process, self.process = self.process, None
        return process if process is not None and process.returncode is None else None


_spare = _Spare()


async def reuse_ping_sender() -> None:
    """Let `run_jobs` keep a sender between pings, until cancelled. One that has loaded Apprise is never kept."""
    while True:
        _spare.is_wanted = True
        try:
            await asyncio.sleep(_RENEW_S)
        finally:
            _spare.is_wanted = False
            if process := _spare.take():
                await in_side_thread(_stop(process))


async def run_jobs(jobs: Sequence[Job], timeout_s: float) -> AsyncIterator[Result]:
    """Yield exactly one result for each job, as it ends. Implements `Transport`.

    `timeout_s` begins when the sender has started, which can take long on an overloaded host.
    """
    pending = [(job.receiver, job.recipient) for job in jobs]
    error = f"the sender process ended unexpectedly; {LOCAL_CAUSE}"
    now = asyncio.get_running_loop().time
    deadline = now() + (_TOTAL_S if timeout_s >= TIMEOUT_S else max(timeout_s, _INTERACTIVE_TOTAL_S))
    timeout_error = f"the sender process was too slow to start, as under overload; {LOCAL_CAUSE}"
    process: asyncio.subprocess.Process | None = None
    may_stay = _spare.suits(jobs)
    if not jobs:
        return
    try:
        if may_stay and (process := _spare.take()):
            await in_side_thread(_submit(process, jobs))
        else:
            process = await in_side_thread(_start(jobs))
        assert process.stdout is not None
        while pending:
            async with asyncio.timeout_at(deadline):
                line = await in_side_thread(process.stdout.readline())
            if line == b"\n":
                deadline = min(deadline, now() + timeout_s)
                if deadline - now() >= timeout_s / 2:  # otherwise the start is more to blame
                    timeout_error = f"no answer within {timeout_s:.0f} s"
                continue
            result = msgspec.json.decode(line, type=Result)
            pending.remove((result.receiver, result.recipient))
            yield result
    except TimeoutError:
        error = timeout_error
    except OSError as failure:
        error = f"cannot start the sender process: {failure.strerror}; {LOCAL_CAUSE}"
    except ValueError, msgspec.MsgspecError:
        pass  # it ended without an answer
    finally:
        if may_stay and not pending and _spare.is_wanted and _spare.process is None:
            _spare.process = process
        elif process is not None:
            await in_side_thread(_stop(process))
    for name, recipient in pending:
        yield Result(name, error, recipient=recipient)


async def _start(jobs: Sequence[Job]) -> asyncio.subprocess.Process:
    """Start the sender. Its standard error is discarded, because a library's warning or traceback may show a URL."""
    environment = {name: value for name, value in os.environ.items() if name.lower() in _INHERITED}
    process = await start_module("orchestrator.notify.sender", environment | {SAY_READY: "1", STAY: "1"})
    with suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, process.pid, NICE)
    await _submit(process, jobs)
    return process


async def _submit(process: asyncio.subprocess.Process, jobs: Sequence[Job]) -> None:
    assert process.stdin is not None
    process.stdin.write(msgspec.json.encode(jobs) + b"\n")
    if not _spare.suits(jobs):
        process.stdin.close()


async def _stop(process: asyncio.subprocess.Process) -> None:
    if process.returncode is None:
        with suppress(ProcessLookupError):
            process.kill()
    await process.wait()
