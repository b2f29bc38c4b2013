"""The failover drill: move a real pool to its standby and back, and count the connections that fail."""

import asyncio
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from xml.etree import ElementTree

from dataplane.host.programs import start_script
from orchestrator.cli.verify import loss, tcp_connect
from orchestrator.cli.verify.application import Reply, Result
from orchestrator.cli.verify.picture import Point, Scene, draw
from orchestrator.cli.verify.readiness import obstacle
from orchestrator.client.environment import Environment
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.client.requests import ask_leader
from orchestrator.client.status import status_now, wait_for_pool
from orchestrator.status.document import PoolStatus

EVERY_MS = 10
REASON = "drill: bgplb verify failover"
SETTLED_WITHIN_S = 90.0
AFTERWARDS_S = 2.0
"""How long to keep measuring after each step."""
BASELINE_S, SECOND_BASELINE_S = 2.0, 8.0
"""How long background loss is measured before the first move, and again after a move that coincides with loss."""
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
    service: tuple[str, int] | None = None
    """The address and port that the attempts go to."""
    namespace: str | None = None
    """The network namespace in which they start, if it is not this process's."""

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
            yield Knocks(Path(output.name), (address, port))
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
    ask: Callable[[], Reply] | None = None
    """Asks the application for an answer. It is called once for each gateway, since servers count connections."""
    gaps: list[str] = field(default_factory=list)
    """What the test could not prove."""
    background: loss.Background = field(default_factory=loss.Background)

    def step(self, name: str, text: str, ok: bool = True) -> None:
        """Record the result of a step of the failover test, and pass it to the `tell` callback."""
        self.steps.append(Step(name, text, ok))
        self.tell(self.steps[-1])

    def look(self) -> PoolStatus:
        """Fetch the pool's current status. Raises BgplbError."""
        return status_now(self.env, self.pool, self.config, None)["pools"][0]

    def wait(self, good: Callable[[PoolStatus], bool], what: str) -> PoolStatus:
        """Poll until the pool's status satisfies `good`, and return it. On timeout, raises BgplbError naming `what`."""
        return wait_for_pool(self.env, self.config, self.pool, good, what, SETTLED_WITHIN_S)

    def run(self, *, unplanned: bool) -> None:
        """Move the pool to its standby and back. With `unplanned`, a simulated failure causes the move back."""
        before = self.look()
        first, other = str(before["owner"]), str(before["standby"])
        if why := obstacle(before, []):
            raise BgplbError(ExitCode.REFUSED, f"pool {self.pool} {why.text}: test not started; see 'bgplb status'")
        self.background = loss.Background(self._sample(BASELINE_S))
        answered = [point.rtt_ms for point in self.background.points if point.rtt_ms is not None]
        if self.knocks.said is not None and not answered:
            raise BgplbError(
                ExitCode.REFUSED,
                "cannot connect to the service from this host: test not started; see 'bgplb doctor --all'",
            )
        pace = f"; TCP connect time {median(answered):.1f} ms" if answered else ""
        self.step("before", f"owner {first}, standby {other}{pace}")
        if answered:
            self.step("baseline", str(self.background))
        at_first = self.ask() if self.ask else None
        if at_first is not None and at_first.result is Result.FAILED:
            hint = "if it speaks another protocol, give --protocol"
            raise BgplbError(ExitCode.REFUSED, f"pool {self.pool}: {at_first.text}: test not started; {hint}")
        self._record(first, at_first, required=False)
        try:
            self.planned(first, other)
            if self.ask and at_first:
                self._record(other, self.ask(), required=at_first.result is Result.ANSWERED)
            if unplanned:
                self.unplanned(other)
            else:
                self.planned(other, first)
        finally:
            self.restore(first)
        self.step("after", f"owner {first}, standby {self.look()['standby']}")

    def _record(self, gateway: str, reply: Reply | None, *, required: bool) -> None:
        """Record the application's reply through `gateway` as a step. It fails if a `required` answer is missing."""
        if reply is not None:
            ok = reply.result is Result.ANSWERED or (reply.result is Result.UNPROVEN and not required)
            self.step("service", f"through {gateway}: {reply.text}", ok)
            if reply.result is Result.UNPROVEN:
                self.gaps.append(f"only TCP handshakes with {self.pool}, no answer from the application")

    def _sample(self, seconds: float) -> list[Point]:
        """Return the connection attempts of the next `seconds`, once the last of them has had time to fail."""
        if self.knocks.said is None:
            return []
        began_s = self.env.clock.now()
        self.pause(seconds + tcp_connect.PATIENCE_S)
        return [point for point in self.knocks.points(began_s) if point.at_ms < seconds * 1000]

    def pause(self, seconds: float = AFTERWARDS_S) -> None:
        """Sleep, while the background TCP client records more connection attempts."""
        asyncio.run(self.env.clock.sleep(seconds))

    def planned(self, owner: str, to: str) -> None:
        """Move the pool from gateway `owner` to `to`, as a test step that fails if the move loses connections."""
        began_s = self.env.clock.now()
        ask_leader(self.env, self.config, "move", self.pool, REASON, to)
        self.wait(lambda pool: settled(pool) and pool["owner"] == to, f"the move to {to}")
        self.pause()
        points = self.knocks.points(began_s)
        lost = loss.lost(points)
        counted = f"{lost} of {len(points)} connections lost" if points else "loss not measured (no --connect)"
        if lost:
            self.background.extend(self._sample(SECOND_BASELINE_S))
        ok = self.background.explains(points)
        if lost:
            counted += f", {'in line with' if ok else 'against'} {self.background}"
        if lost and ok:
            self.gaps.append("background loss would hide a small loss by a move")
        self.step("planned", f"{owner} -> {to}: {counted}", ok)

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
        if outage_ms(points) > LONGEST_MS and not self.background.lost:
            self.background.extend(self._sample(SECOND_BASELINE_S))
        lost_ms = outage_ms(loss.longest_outage(points) if self.background.lost else points)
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
        with suppress(BgplbError):
            if self.look()["owner"] != first:
                self.wait(settled, "the standby's return")
                ask_leader(self.env, self.config, "move", self.pool, f"{REASON}, back again", first)
        self.wait(lambda pool: settled(pool) and pool["owner"] == first, f"the move back to {first}")


def settled(pool: PoolStatus) -> bool:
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
