"""The failover drill: move a real pool to its standby and back, and count the connections that fail."""

import asyncio
import socket
import struct
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from math import exp, lgamma, log
from pathlib import Path
from statistics import median, median_low
from xml.etree import ElementTree

from dataplane.host.namespace import in_namespace
from dataplane.host.programs import start_script
from fsm.shards import pool_name
from orchestrator.client.environment import Environment
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.client.requests import send_request
from orchestrator.client.status import fetch_status, wait_for_pool
from orchestrator.status.document import PoolStatus
from orchestrator.status.shards import by_shard
from orchestrator.verify import tcp_connect
from orchestrator.verify.application import Reply, Result
from orchestrator.verify.picture import Chart, Point, draw
from orchestrator.verify.readiness import find_obstacle

SIGNIFICANCE = 0.001
"""A move is blamed if background loss explains its loss with less than this probability. Loss comes in bursts."""
BROKEN_PATH_LOSS = 0.1
"""The share of lost connections from which a sample shows a fault, and no longer background loss."""
RECOVERY_SUCCESSES = 5
"""Successful connections in a row that end an outage on a lossy path."""


def count_lost(points: Sequence[Point]) -> int:
    """Return how many of the connection attempts failed."""
    return sum(point.rtt_ms is None for point in points)


def longest_delay_ms(points: Sequence[Point]) -> float:
    """Return how much longer than usual the slowest connection took. A SYN that the edge delivers again is not lost."""
    times_ms = [point.rtt_ms for point in points if point.rtt_ms is not None]
    return max(times_ms) - median_low(times_ms) if times_ms else 0.0


@dataclass
class BackgroundLoss:
    """Connection attempts made while no move was in progress."""

    points: list[Point] = field(default_factory=list)

    @property
    def lost(self) -> int:
        """How many of them failed."""
        return count_lost(self.points)

    def __str__(self) -> str:
        return f"{self.lost} of {len(self.points)} connections lost without a move"

    def extend(self, points: Sequence[Point]) -> None:
        """Add a sample taken after a move, unless it shows that the move left the path broken."""
        if count_lost(points) < BROKEN_PATH_LOSS * len(points):
            self.points += points

    def explains(self, points: Sequence[Point]) -> bool:
        """Return whether the loss in `points` is no more than the background would cause."""
        count = count_lost(points)
        if not count or not self.lost:
            return not count
        share = len(points) / (len(points) + len(self.points))
        return _binomial_tail(count, count + self.lost, share) >= SIGNIFICANCE


def _binomial_tail(minimum: int, trials: int, probability: float) -> float:
    """Return the probability of at least `minimum` successes."""

    def mass(k: int) -> float:
        ways = lgamma(trials + 1) - lgamma(k + 1) - lgamma(trials - k + 1)
        return exp(ways + k * log(probability) + (trials - k) * log(1 - probability))

    return sum(map(mass, range(minimum, trials + 1)))


def longest_outage(points: Sequence[Point]) -> Sequence[Point]:
    """Return the longest stretch of failed attempts, up to and including the first success after it."""
    stretches: list[list[int]] = []
    for index in (index for index, point in enumerate(points) if point.rtt_ms is None):
        if stretches and index - stretches[-1][1] <= RECOVERY_SUCCESSES:
            stretches[-1][1] = index
        else:
            stretches.append([index, index])
    first, last = max(stretches, key=lambda each: each[1] - each[0], default=(0, 0))
    return points[first : last + 2]


CONNECT_INTERVAL_MS = 10
ALONE = True
"""The other pools of the backend stay in place during a test."""
REASON = "drill: bgplb verify failover"
ALLOW_LIST_HINT = "the port has an allow-list, a deny list or a limit that may drop this host, so test on the edge"
SETTLE_TIMEOUT_S = 90.0
POST_STEP_S = 2.0
"""How long to keep measuring after each step."""
BASELINE_S, SECOND_BASELINE_S = 2.0, 8.0
"""How long background loss is measured before the first move, and again after a move that coincides with loss."""
MAX_OUTAGE_MS = 3000
"""Longest acceptable outage: the specification's failover time."""
HANDOVER_MS = 50
"""How long a session address may take to follow its pool. Only services that see their clients lose new flows then."""


@dataclass(frozen=True)
class Step:
    """The result of one step of the failover test. If `ok` is False, `bgplb verify failover` exits with code 1."""

    name: str
    text: str
    ok: bool = True


@dataclass
class ConnectAttempts:
    """Reads the results of the TCP connection attempts that measure loss during a failover test.

    `log_file` is the output file of tcp_connect.py, or None if the test runs without --connect.
    """

    log_file: Path | None = None
    service: tuple[str, int] | None = None
    """The address and port that the attempts go to."""
    namespace: str | None = None
    """The network namespace in which they start, if it is not this process's."""
    restricted: bool = False
    """Whether the port has a list or a limit, which may exclude this host."""

    def points(self, since_s: float) -> list[Point]:
        """Return the TCP connection attempts started since `since_s`, in order, with times in ms relative to it."""
        if self.log_file is None:
            return []
        lines = (line.split() for line in self.log_file.read_text().splitlines(keepends=True) if line.endswith("\n"))
        samples = [((float(at) - since_s) * 1000, None if took == "-" else float(took)) for at, took in lines]
        return [Point(at_ms, took) for at_ms, took in sorted(samples) if at_ms >= 0]


@contextmanager
def connect_attempts(address: str, port: int) -> Iterator[ConnectAttempts]:
    """Connect to a TCP service every CONNECT_INTERVAL_MS while the context is open, and yield a reader of the results.

    The connections come from a subprocess, so that work in this process cannot delay them.
    """
    with tempfile.NamedTemporaryFile() as output:
        process = start_script(tcp_connect, address, str(port), str(CONNECT_INTERVAL_MS), stdout=output.fileno())
        try:
            yield ConnectAttempts(Path(output.name), (address, port))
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
    """A failover test that moves a live pool to its standby and back. `on_step` is called with each step's result."""

    env: Environment
    config: Path | None
    pool: str
    attempts: ConnectAttempts
    on_step: Callable[[Step], None]
    steps: list[Step] = field(default_factory=list)
    picture: str = ""
    probe_application: Callable[[], Reply] | None = None
    """Asks the application for an answer. It is called once for each gateway, since servers count connections."""
    gaps: list[str] = field(default_factory=list)
    """What the test could not prove."""
    background: BackgroundLoss = field(default_factory=BackgroundLoss)
    replies_via_session_address: bool = False

    def record_step(self, name: str, text: str, ok: bool = True) -> None:
        self.steps.append(Step(name, text, ok))
        self.on_step(self.steps[-1])

    def fetch_pool(self) -> PoolStatus:
        """Fetch the pool's current status. Raises BgplbError."""
        return fetch_status(self.env, self.pool, self.config, None)["pools"][0]

    def wait(self, good: Callable[[PoolStatus], bool], what: str) -> PoolStatus:
        """Poll until the pool's status satisfies `good`, and return it. On timeout, raises BgplbError naming `what`."""
        return wait_for_pool(self.env, self.config, self.pool, good, what, SETTLE_TIMEOUT_S)

    def run(self, *, unplanned: bool) -> None:
        """Move the pool to its standby and back. With `unplanned`, a simulated failure causes the move back."""
        before = self.fetch_pool()
        original, standby = str(before["owner"]), str(before["standby"])
        if blocker := find_obstacle(before, []):
            raise BgplbError(ExitCode.REFUSED, f"pool {self.pool} {blocker.text}: test not started; see 'bgplb status'")
        self.background = BackgroundLoss(self._sample(BASELINE_S))
        answered = [point.rtt_ms for point in self.background.points if point.rtt_ms is not None]
        if self.attempts.log_file is not None and not answered:
            hint = ALLOW_LIST_HINT if self.attempts.restricted else "see 'bgplb doctor --all'"
            text = f"cannot connect to the service from this host: test not started; {hint}"
            raise BgplbError(ExitCode.REFUSED, text)
        latency = f"; TCP connect time {median(answered):.1f} ms" if answered else ""
        self.record_step("before", f"owner {original}, standby {standby}{latency}")
        if answered:
            self.record_step("baseline", str(self.background))
        first_reply = self.probe_application() if self.probe_application else None
        if first_reply is not None and first_reply.result is Result.FAILED:
            hint = "" if first_reply.is_error else "; if it speaks another protocol, give --protocol"
            raise BgplbError(ExitCode.REFUSED, f"pool {self.pool}: {first_reply.text}: test not started{hint}")
        self._record_reply(original, first_reply, required=False)
        siblings = self._siblings()
        # A limit might refuse one more connection.
        keeps_open = first_reply is not None and first_reply.is_web and not self.attempts.restricted
        move = self._move_with_open_connection if keeps_open else self.planned_move
        try:
            move(original, standby)
            if self.probe_application and first_reply:
                self._record_reply(standby, self.probe_application(), required=first_reply.result is Result.ANSWERED)
            if unplanned:
                self.unplanned_failover(standby)
            else:
                move(standby, original)
        finally:
            self.restore(original)
            for shard in siblings:  # a simulated failure also moves those on that gateway
                self._await_gateway(str(shard["owner"]))
                replace(self, pool=shard["name"]).restore(str(shard["owner"]))
        if siblings and answered:
            self.gaps.append(f"the test's client uses only one shard of {pool_name(self.pool)}")
        self.record_step("after", f"owner {original}, standby {self.fetch_pool()['standby']}")

    def _siblings(self) -> list[PoolStatus]:
        """Return the pool's other shards, if the drill is about one."""
        if self.pool == pool_name(self.pool):
            return []
        shards = by_shard(fetch_status(self.env, pool_name(self.pool), self.config, None)["pools"])
        return [each for each in shards if each["name"] != self.pool]

    def _await_gateway(self, name: str) -> None:
        """Wait for a limited time until a gateway is ready."""
        deadline_s = self.env.clock.now() + SETTLE_TIMEOUT_S
        while self.env.clock.now() < deadline_s:
            gateways = fetch_status(self.env, self.pool, self.config, None)["gateways"]
            if any(each["name"] == name and each["ready"] for each in gateways):
                return
            self.pause()

    def _record_reply(self, gateway: str, reply: Reply | None, *, required: bool) -> None:
        """Record the application's reply through `gateway` as a step. It fails if a `required` answer is missing."""
        if reply is not None:
            ok = reply.result is Result.ANSWERED or (reply.result is Result.UNPROVEN and not required)
            where = f"through {gateway}" if self.pool == pool_name(self.pool) else f"with {self.pool} on {gateway}"
            self.record_step("service", f"{where}: {reply.text}", ok)
            if reply.result is Result.UNPROVEN:
                self.gaps.append(f"only TCP handshakes with {self.pool}, no answer from the application")

    def _sample(self, seconds: float) -> list[Point]:
        """Return the connection attempts of the next `seconds`, once the last of them has had time to fail."""
        if self.attempts.log_file is None:
            return []
        started_s = self.env.clock.now()
        self.pause(seconds + tcp_connect.CONNECT_TIMEOUT_S)
        return [point for point in self.attempts.points(started_s) if point.at_ms < seconds * 1000]

    def pause(self, seconds: float = POST_STEP_S) -> None:
        asyncio.run(self.env.clock.sleep(seconds))

    def planned_move(self, owner: str, to: str) -> None:
        """Move the pool from gateway `owner` to `to`, as a test step that fails if the move loses connections."""
        started_s = self.env.clock.now()
        send_request(self.env, self.config, "move", self.pool, REASON, to, ALONE)
        self.wait(lambda pool: is_settled(pool) and pool["owner"] == to, f"the move to {to}")
        self.pause()
        points = self.attempts.points(started_s)
        lost = count_lost(points)
        summary = f"{lost} of {len(points)} connections lost" if points else "loss not measured (no --connect)"
        brief = 0 < lost == count_lost(longest_outage(points)) <= HANDOVER_MS / CONNECT_INTERVAL_MS
        if brief and self.replies_via_session_address:
            self.record_step("planned", f"{owner} -> {to}: {summary} while the session address moved; clients retry")
            return
        if lost:
            self.background.extend(self._sample(SECOND_BASELINE_S))
        ok = self.background.explains(points)
        if lost:
            summary += f", {'in line with' if ok else 'against'} {self.background}"
        if lost and ok:
            self.gaps.append("background loss would hide a small loss by a move")
        self.record_step("planned", f"{owner} -> {to}: {summary}", ok)

    def _move_with_open_connection(self, owner: str, to: str) -> None:
        """Make a planned move, and add a step that fails if a connection from before it does not work after it."""
        assert self.attempts.service is not None
        with ExitStack() as stack:
            try:
                test = stack.enter_context(open_connection(*self.attempts.service, self.attempts.namespace))
            except OSError:
                self.gaps.append(f"no connection to {self.pool} was open during a move")
                test = None
            self.planned_move(owner, to)
            if test is not None:
                failure = test()
                self.record_step("open", f"a connection from before that move {failure or 'still works'}", not failure)

    def unplanned_failover(self, owner: str) -> None:
        """Force a failover by making the gateway `owner` drop its tunnel traffic, and record the outage as a test step.

        A kernel timeout ends the fault even if this process dies.
        """
        started_s = self.env.clock.now()
        send_request(self.env, self.config, "gateway-silence", owner, REASON)
        pool = self.wait(lambda pool: pool["owner"] not in (None, owner), f"the failover from {owner}")
        self.wait(is_settled, f"the return of {owner}")
        self.pause()
        points, move = self.attempts.points(started_s), self.fetch_pool()["last_move"] or {}
        if outage_ms(points) > MAX_OUTAGE_MS and not self.background.lost:
            self.background.extend(self._sample(SECOND_BASELINE_S))
        lost_ms = outage_ms(longest_outage(points) if self.background.lost else points)
        lost_ms = max(lost_ms, longest_delay_ms(points))
        observed = f"clients waited {lost_ms:.0f} ms" if points else "loss not measured (no --connect)"
        measured = f"; the edge measured {move['outage_estimate_ms']:.0f} ms" if "outage_estimate_ms" in move else ""
        text = f"{owner} -> {pool['owner']}: {observed}{measured}"
        self.record_step("unplanned", text, lost_ms <= MAX_OUTAGE_MS)
        if points:
            title = f"{self.pool}: simulated failure of {owner}, {pool['owner']} takes over"
            earlier = [Point(each.at_ms - 500, each.rtt_ms) for each in self.attempts.points(started_s - 0.5)]
            visible = [point for point in earlier if point.at_ms < 1000 + lost_ms]
            self.picture = draw(Chart(title, text, visible, lost_ms, None))

    def restore(self, first: str) -> None:
        """Move the pool back to its original owner. Also runs after Ctrl-C or a failed step."""
        with suppress(BgplbError):
            if self.fetch_pool()["owner"] != first:
                self.wait(is_settled, "the standby's return")
                send_request(self.env, self.config, "move", self.pool, f"{REASON}, back again", first, ALONE)
        self.wait(lambda pool: is_settled(pool) and pool["owner"] == first, f"the move back to {first}")


def is_settled(pool: PoolStatus) -> bool:
    """Return True if the pool is healthy and has a standby, so that a drill is safe."""
    return pool["state"] == "ActiveHealthy" and pool["standby"] is not None


def junit(steps: Sequence[Step], seconds: float) -> str:
    """Render a JUnit XML report with one test case per step."""
    counts = {"tests": str(len(steps)), "failures": str(sum(not step.ok for step in steps))}
    suite = ElementTree.Element("testsuite", {"name": "bgplb verify failover", **counts, "time": f"{seconds:.1f}"})
    for step in steps:
        case = ElementTree.SubElement(suite, "testcase", classname="failover", name=step.name)
        ElementTree.SubElement(case, "system-out" if step.ok else "failure").text = step.text
    return ElementTree.tostring(suite, encoding="unicode", xml_declaration=True) + "\n"


CONNECT_TIMEOUT_S = 4.0
PROBE_INTERVAL_S, PROBES = 1, 3
"""The kernel's keepalive probes fail the connection after so many without an answer."""
POLL_S, MAX_POLLS = 0.2, 25
RECENT_MS = 1000
LAST_ACK_OFFSET, INFO_BYTES = 56, 60
"""`tcpi_last_ack_recv` in the kernel's `tcp_info`: the time since the last ACK, in ms."""


@contextmanager
def open_connection(address: str, port: int, namespace: str | None) -> Iterator[Callable[[], str]]:
    """Connect, and yield a function that returns why the connection is broken, or "". Raises OSError.

    Call that only after the connection has been idle for two seconds.
    """
    with in_namespace(namespace):
        sock = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
    with sock:
        sock.settimeout(CONNECT_TIMEOUT_S)
        sock.connect((address, port))
        yield lambda: _failure(sock)


def _failure(sock: socket.socket) -> str:
    """A host that does not know the connection answers a keepalive probe with a reset, or not at all.

    If the service sends something or closes an idle connection, that has come the whole way too.
    """
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, PROBES)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, PROBE_INTERVAL_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, PROBE_INTERVAL_S)
    sock.settimeout(POLL_S)
    for _ in range(MAX_POLLS):
        try:
            sock.recv(4096)
        except ConnectionResetError:
            return "was reset"
        except OSError as error:
            if error.errno is not None:  # the kernel has given up; otherwise only POLL_S has passed
                break
            info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, INFO_BYTES)
            if struct.unpack_from("I", info, LAST_ACK_OFFSET)[0] < RECENT_MS:
                return ""
        else:
            return ""
    return "gets no answer"
