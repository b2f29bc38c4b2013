"""Runs each trial in a forked process, and shrinks failing ones."""

import gc
import os
import pickle
import signal
import traceback
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from types import FrameType

from tests.sim.backends import BackendTrial
from tests.sim.connections import ConnectionTrial
from tests.sim.homes import HomesTrial
from tests.sim.idle import FIRST_UNHEALTHY_SEED, IdleTrial
from tests.sim.idle_servers import IdleServersTrial
from tests.sim.idle_unhealthy import UnhealthyServersTrial, UnhealthyTrial
from tests.sim.leaderless import LeaderlessTrial
from tests.sim.moves import MoveTrial
from tests.sim.partitions import PartitionTrial
from tests.sim.planted import PLANTED
from tests.sim.shards import ShardTrial
from tests.sim.shared_faults import SharedFaultTrial
from tests.sim.trial import Task, Trial, TrialResult

CPU_LIMIT_S = 60.0
"""CPU time limit of a trial."""


class TrialTimeout(BaseException):
    """A trial exceeded its CPU time limit. Neither the product nor the simulation may catch this."""


def _raise_timeout(_signal: int, frame: FrameType | None) -> None:
    raise TrialTimeout("".join(traceback.format_stack(frame, 6)))


@dataclass(frozen=True)
class RunningTrial:
    """A trial that runs in a child process."""

    child: int
    pipe: int

    def verdict(self) -> TrialResult:
        """Wait for the child process and return its result."""
        with os.fdopen(self.pipe, "rb") as stream:
            verdict = pickle.load(stream)
        os.waitpid(self.child, 0)
        assert isinstance(verdict, TrialResult)
        return verdict


def start(task: Task) -> RunningTrial:
    """Begin a trial."""
    read, write = os.pipe()
    child = os.fork()
    if child:
        os.close(write)
        return RunningTrial(child, read)
    signal.signal(signal.SIGVTALRM, _raise_timeout)
    signal.setitimer(signal.ITIMER_VIRTUAL, CPU_LIMIT_S)
    try:
        if task.plant:
            PLANTED[task.plant].plant()
        trial = PartitionTrial if task.partitions else SharedFaultTrial if task.shared_faults else Trial
        trial = MoveTrial if task.causes else trial
        trial = BackendTrial if task.backends else trial
        trial = HomesTrial if task.homes else trial
        trial = LeaderlessTrial if task.leaderless else trial
        trial = ConnectionTrial if task.connections else trial
        if task.idle:
            trial = IdleServersTrial if task.edges > 1 else IdleTrial
        if task.idle and task.seed >= FIRST_UNHEALTHY_SEED:
            trial = UnhealthyServersTrial if task.edges > 1 else UnhealthyTrial
        verdict = (ShardTrial if task.shards else trial)(task).run()
    except BaseException:  # noqa: BLE001 - a fault of the simulation itself is reported, too
        verdict = TrialResult(task.seed, [], [f"simulation: {traceback.format_exc()[-1500:]}"])
    with os.fdopen(write, "wb") as stream:
        pickle.dump(verdict, stream)
    os._exit(0)


def run(task: Task) -> TrialResult:
    """Run one trial and return its result."""
    return start(task).verdict()


def trials(tasks: Iterable[Task], parallel: int = 1) -> Iterator[TrialResult]:
    """Yield the verdicts in order, running `parallel` trials in parallel."""
    gc.collect()
    gc.freeze()
    gc.disable()
    running = deque[RunningTrial]()
    for task in tasks:
        running.append(start(task))
        if len(running) >= parallel:
            yield running.popleft().verdict()
    for started in running:
        yield started.verdict()


def kind_of(finding: str) -> str:
    """The category of a finding, such as S1. Its time, names and epochs change when a trial is shrunk."""
    return finding.partition(" s ")[2].partition(":")[0] or finding.partition(":")[0]


def shrink(task: Task, verdict: TrialResult) -> TrialResult:
    """Remove faults from a failing trial for as long as the same kind of finding remains."""
    wanted, best = kind_of(verdict.findings[0]), verdict
    keep = {int(fault.partition(":")[0]) for fault in verdict.faults}
    for number in sorted(keep):
        less = run(replace(task, only=keep - {number}))
        if wanted in map(kind_of, less.findings):
            keep, best = keep - {number}, less
    return best


def format_failure(verdict: TrialResult) -> str:
    """Format a failure, with the command that reproduces it."""
    found, fault_lines = "\n".join(verdict.findings[:5]), "\n".join(f"  {fault}" for fault in verdict.faults)
    numbers = ",".join(fault.partition(":")[0] for fault in verdict.faults)
    again = f"again: make sim SEED={verdict.seed} ONLY={numbers}"
    for kind in (
        "egress",
        "partitions",
        "shared_faults",
        "idle",
        "shards",
        "causes",
        "backends",
        "homes",
        "leaderless",
        "connections",
    ):
        if getattr(verdict, kind):
            again = f"again: python -m tests.sim --{kind.replace('_', '-')} --seed {verdict.seed} --only {numbers}"
    return f"seed {verdict.seed} ({verdict.size}): {found}\nafter\n{fault_lines}\n{again}"
