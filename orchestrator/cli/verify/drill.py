"""The failover drill: move a real pool to its standby and back, and count the connections that fail."""

import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import Any
from xml.etree import ElementTree

from dataplane.host.programs import start_script
from fsm.types import MANUAL
from orchestrator.cli.environment import CliError, Environment, Exit
from orchestrator.cli.requests import ask_leader
from orchestrator.cli.status import POLL_S, status_now
from orchestrator.cli.verify import tcp_connect
from orchestrator.cli.verify.picture import Point, Scene, draw

Json = dict[str, Any]
EVERY_MS = 10
REASON = "drill: bgplb verify failover"
SETTLED_WITHIN_S = 90.0
AFTERWARDS_S = 2.0
"""How long to keep measuring after each step."""
LONGEST_MS = 3000
"""Longest acceptable outage: the specification's failover time."""


@dataclass(frozen=True)
class Step:
    """The result of one step of the failover test. If `ok` is False, `bgplb verify failover` exits with code 1."""

    name: str
    text: str
    ok: bool = True


@dataclass
class Knocks:
    """Reads the results of the TCP connection attempts that measure loss during a failover test.

    `said` is the output file of tcp_connect.py, or None if the test runs without --connect.
    """

    said: Path | None = None

    def points(self, since_s: float) -> list[Point]:
        """Return the TCP connection attempts started since `since_s`, in order, with times in ms relative to it."""
        if self.said is None:
            return []
        lines = (line.split() for line in self.said.read_text().splitlines(keepends=True) if line.endswith("\n"))
        found = [((float(at) - since_s) * 1000, None if took == "-" else float(took)) for at, took in lines]
        return [Point(at_ms, took) for at_ms, took in sorted(found) if at_ms >= 0]


@contextmanager
def knocking(address: str, port: int) -> Iterator[Knocks]:
    """Connect to a TCP service every EVERY_MS while the context is open, and yield a reader of the results.

    The connections come from a subprocess, so that work in this process cannot delay them.
    """
    with tempfile.NamedTemporaryFile() as output:
        process = start_script(tcp_connect, address, str(port), str(EVERY_MS), stdout=output.fileno())
        try:
            yield Knocks(Path(output.name))
        finally:
            process.communicate()


def outage_ms(points: Sequence[Point]) -> float:
    """Return the outage in ms, from the first failed TCP connection to final recovery, or 0 if none failed."""
    lost = [point.at_ms for point in points if point.rtt_ms is None]
    if not lost:
        return 0.0
    after = [point.at_ms for point in points if point.rtt_ms is not None and point.at_ms > lost[-1]]
    return (after[0] if after else points[-1].at_ms) - lost[0]


@dataclass
class Drill:
    """A failover test that moves a live pool to its standby and back. `tell` is called with each step's result."""

    env: Environment
    config: Path | None
    pool: str
    knocks: Knocks
    tell: Callable[[Step], None]
    steps: list[Step] = field(default_factory=list)
    picture: str = ""

    def step(self, name: str, text: str, ok: bool = True) -> None:
        """Record the result of a step of the failover test, and pass it to the `tell` callback."""
        self.steps.append(Step(name, text, ok))
        self.tell(self.steps[-1])

    def look(self) -> Json:
        """Fetch the pool's current status. Raises CliError."""
        found: Json = status_now(self.env, self.pool, self.config, None)
        pool: Json = found["pools"][0]
        return pool

    def wait(self, good: Callable[[Json], bool], what: str) -> Json:
        """Poll until the pool's status satisfies `good`, and return it. On timeout, raises CliError naming `what`."""
        until_s = self.env.clock.now() + SETTLED_WITHIN_S
        while not good(pool := self.look()):
            if self.env.clock.now() > until_s:
                now = f"it is {pool['state']} at {pool['owner']}, standby {pool['standby'] or 'none'}"
                raise CliError(Exit.TIMED_OUT, f"pool {self.pool}: {what} took over {SETTLED_WITHIN_S:.0f} s; {now}")
            self.pause(POLL_S)
        return pool

    def run(self, *, unplanned: bool) -> None:
        """Move the pool to its standby and back. With `unplanned`, a simulated failure causes the move back."""
        before = self.look()
        first, other = before["owner"], before["standby"]
        if not settled(before):
            why = "is held" if before["state"] == "Held" else "has no standby" if first else "has no owner"
            if any(condition["type"] == MANUAL for condition in before["conditions"]):
                why = "moves only on request (failover: Manual)"
            raise CliError(Exit.REFUSED, f"pool {self.pool} {why}: test not started; see 'bgplb status'")
        self.pause()
        answered = [point.rtt_ms for point in self.knocks.points(0) if point.rtt_ms is not None]
        if self.knocks.said is not None and not answered:
            raise CliError(
                Exit.REFUSED, "cannot connect to the service from this host: test not started; see 'bgplb doctor --all'"
            )
        pace = f"; TCP connect time {median(answered):.1f} ms" if answered else ""
        self.step("before", f"owner {first}, standby {other}{pace}")
        try:
            self.planned(first, other)
            if unplanned:
                self.unplanned(other)
            else:
                self.planned(other, first)
        finally:
            self.restore(first)
        self.step("after", f"owner {first}, standby {self.look()['standby']}")

    def pause(self, seconds: float = AFTERWARDS_S) -> None:
        """Sleep, while the background TCP client records more connection attempts."""
        import asyncio

        asyncio.run(self.env.clock.sleep(seconds))

    def planned(self, owner: str, to: str) -> None:
        """Move the pool from gateway `owner` to `to`, and record a test step that fails if any connection is lost."""
        began_s = self.env.clock.now()
        ask_leader(self.env, self.config, "move", self.pool, REASON, to)
        self.wait(lambda pool: settled(pool) and pool["owner"] == to, f"the move to {to}")
        self.pause()
        points = self.knocks.points(began_s)
        lost = sum(point.rtt_ms is None for point in points)
        counted = f"{lost} of {len(points)} connections lost" if points else "loss not measured (no --connect)"
        self.step("planned", f"{owner} -> {to}: {counted}", lost == 0)

    def unplanned(self, owner: str) -> None:
        """Force a failover by making the gateway `owner` drop its tunnel traffic, and record the outage as a test step.

        A kernel timeout ends the fault even if this process dies.
        """
        began_s = self.env.clock.now()
        ask_leader(self.env, self.config, "gateway-silence", owner, REASON)
        pool = self.wait(lambda pool: pool["owner"] not in (None, owner), f"the failover from {owner}")
        self.wait(settled, f"the return of {owner}")
        self.pause()
        points, move = self.knocks.points(began_s), self.look()["last_move"] or {}
        lost_ms = outage_ms(points)
        seen = f"clients waited {lost_ms:.0f} ms" if points else "loss not measured (no --connect)"
        measured = f"; the edge measured {move['outage_estimate_ms']:.0f} ms" if "outage_estimate_ms" in move else ""
        text = f"{owner} -> {pool['owner']}: {seen}{measured}"
        self.step("unplanned", text, lost_ms <= LONGEST_MS)
        if points:
            title = f"{self.pool}: simulated failure of {owner}, {pool['owner']} takes over"
            earlier = [Point(each.at_ms - 500, each.rtt_ms) for each in self.knocks.points(began_s - 0.5)]
            near = [point for point in earlier if point.at_ms < 1000 + lost_ms]
            self.picture = draw(Scene(title, text, near, lost_ms, None))

    def restore(self, first: str) -> None:
        """Move the pool back to its original owner. Also runs after Ctrl-C or a failed step."""
        with suppress(CliError):
            if self.look()["owner"] != first:
                self.wait(settled, "the standby's return")
                ask_leader(self.env, self.config, "move", self.pool, f"{REASON}, back again", first)
        self.wait(lambda pool: settled(pool) and pool["owner"] == first, f"the move back to {first}")


def settled(pool: Json) -> bool:
    """Return True if the pool is healthy and has a standby, so that a drill is safe."""
    return pool["state"] == "ActiveHealthy" and pool["standby"] is not None


def junit(steps: Sequence[Step], seconds: float) -> str:
    """Render a JUnit XML report with one test case per step."""
    failed = [step for step in steps if not step.ok]
    suite = ElementTree.Element(
        "testsuite",
        name="bgplb verify failover",
        tests=str(len(steps)),
        failures=str(len(failed)),
        time=f"{seconds:.1f}",
    )
    for step in steps:
        case = ElementTree.SubElement(suite, "testcase", classname="failover", name=step.name)
        ElementTree.SubElement(case, "system-out" if step.ok else "failure").text = step.text
    return ElementTree.tostring(suite, encoding="unicode", xml_declaration=True) + "\n"
