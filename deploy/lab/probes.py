"""Starts the UDP prober and the route monitor on lab hosts and reads their results.

The BFD baseline is the time that BIRD and BFD alone need to withdraw a failed gateway's route.
"""

import array
import json
import secrets
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from bgplb_lab import control, counting
from bgplb_lab.addresses import UDP_PORT
from bgplb_lab.errors import LabError
from bgplb_lab.lab import Lab

from birdctl.render import SIGNAL_TABLE

PROBE_HOST = "client"
INTERVAL_US = 2000
FOLDER = "/run/lab"
START_TIMEOUT_S = 10.0
EXIT_TIMEOUT_S = 10.0


@dataclass(frozen=True)
class ProbeRun:
    """Send and reply times of a finished prober (CLOCK_MONOTONIC, ns); `arrived_by` is keyed by IP version."""

    start_ns: int
    interval_ms: float
    sent_ns: Sequence[int]
    arrived_by: Mapping[str, Sequence[int | None]]
    late_after_ms: float = counting.LATE_AFTER_MS

    @property
    def arrived_ns(self) -> Sequence[int | None]:
        """Per probe, the time of its last reply across IP versions; None if any reply is missing."""
        return counting.answered_by_all(self.arrived_by.values())

    @property
    def counts(self) -> counting.ProbeStats:
        """The run's loss statistics."""
        overall = counting.count(self.sent_ns, self.arrived_ns, self.interval_ms, self.late_after_ms)
        if len(self.arrived_by) == 1:
            return overall
        return replace(
            overall,
            families={
                version: counting.count(self.sent_ns, arrived, self.interval_ms, self.late_after_ms)
                for version, arrived in self.arrived_by.items()
            },
        )

    def subrange(self, first: int, last: int) -> ProbeRun:
        """Return the probes with sequence numbers first <= n < last as a new run, renumbered from 0."""
        sent = self.sent_ns[first:last]
        arrived = {version: arrived[first:last] for version, arrived in self.arrived_by.items()}
        return ProbeRun(sent[0] if sent else self.start_ns, self.interval_ms, sent, arrived, self.late_after_ms)


class Prober:
    """A running UDP prober. It is a service of its host, so it cannot outlive the lab."""

    def __init__(
        self,
        lab: Lab,
        count: int = 0,
        host: str = PROBE_HOST,
        services: Mapping[str, str] | None = None,
        interval_us: int = INTERVAL_US,
        loaded: bool = False,
        source: str = "::",
    ) -> None:
        """Start probing `services`, by default all service addresses. With `count` 0, run until `stop`.

        Returns once it is sending. `loaded`: time in the uplink's queues does not make a reply late. `source`: the
        address to send from, which limits the probes to its IP version.
        """
        self.lab, self.host, self.count, self.interval_us = lab, host, count, interval_us
        self.services = services or lab.topology.services
        self.name = f"prober-{secrets.token_hex(3)}"
        self.out = lab.path_in(host, FOLDER) / self.name
        numbers = (str(UDP_PORT), str(interval_us), str(count))
        arguments = (*numbers, f"{FOLDER}/{self.name}", *self.services.values())
        self.late_after_ms = lab.topology.network.late_after_ms(loaded)
        delay = f"PATH_DELAY_S={(self.late_after_ms - counting.LATE_AFTER_MS) / 1000}"
        argv = ("env", delay, f"SOURCE={source}", "nice", "-n", "-10", *lab.programs.script("prober", *arguments))
        service = {"name": self.name, "argv": argv, "restart_after_s": None}
        lab.command(host, {"cmd": "add", "service": service})
        start = self.read_file(".start", "the prober to start", START_TIMEOUT_S)
        self.start_ns = int(start)

    def read_file(self, suffix: str, description: str, timeout_s: float) -> bytes:
        """Wait for one of the prober's files and read it; raises TimedOut naming `description`."""
        path = Path(f"{self.out}{suffix}")
        return control.wait_for(description, lambda: path.read_bytes() if path.exists() else None, timeout_s)

    def wait_until(self, seq: int) -> None:
        """Sleep until probe `seq` is due."""
        time.sleep(max(0.0, (self.start_ns + seq * self.interval_us * 1000 - time.monotonic_ns()) / 1e9))

    def current_seq(self) -> int:
        """The sequence number of the probe that is due now."""
        return (time.monotonic_ns() - self.start_ns) // (self.interval_us * 1000)

    def __enter__(self) -> Prober:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        """Stop probing after a LabError, so that a repeated run does not inherit the load."""
        if isinstance(error, LabError):
            with suppress(LabError):
                self.stop()

    def stop(self) -> ProbeRun:
        """Stop the prober and return its result."""
        self.lab.command(self.host, {"cmd": "stop", "name": self.name})
        return self.result()

    def result(self) -> ProbeRun:
        """Wait for the prober to finish and return its result."""
        remaining_s = max(0.0, (self.count - self.current_seq()) * self.interval_us / 1e6) if self.count else 0.0
        answers, sent = array.array("q"), array.array("q")
        answers.frombytes(self.read_file(".answers", "the prober to end", remaining_s + EXIT_TIMEOUT_S))
        sent.frombytes(self.read_file(".sent", "the prober's record", EXIT_TIMEOUT_S))
        arrived: dict[str, Sequence[int | None]] = {}
        for index, version in enumerate(self.services):
            triples = zip(answers[0::3], answers[1::3], answers[2::3], strict=True)
            replies = ((number, stamp) for address, number, stamp in triples if address == index)
            arrived[version] = counting.arrivals(len(sent), replies)
        return ProbeRun(self.start_ns, self.interval_us / 1000, sent, arrived, self.late_after_ms)


class RouteWatch:
    """Records route changes in an edge's main table and in the kernel table to which BIRD exports BGP routes."""

    def __init__(
        self, lab: Lab, edge: str, tables: tuple[int, ...] = (SIGNAL_TABLE, 254), sparse: bool = False
    ) -> None:
        """Start monitoring these routing tables, and wait until the monitor is listening.

        `sparse`: record fewer events per pool; see `guest.route_monitor`.
        """
        self.lab, self.edge = lab, edge
        self.name = f"floor-{secrets.token_hex(3)}"
        self.out = lab.path_in(edge, FOLDER) / self.name
        arguments = (*["--sparse"] * sparse, *map(str, tables))
        script = lab.programs.script("route_monitor", f"{FOLDER}/{self.name}", *arguments)
        service = {"name": self.name, "argv": ("nice", "-n", "-10", *script), "restart_after_s": None}
        lab.command(edge, {"cmd": "add", "service": service})
        control.wait_for("the edge's route monitor to start", lambda: self.events() or None, START_TIMEOUT_S)

    def events(self) -> list[dict[str, Any]]:
        """Return all route events recorded so far."""
        if not self.out.exists():
            return []
        text = self.out.read_text(encoding="utf-8")
        return [json.loads(line) for line in text.splitlines() if line.endswith("}")]

    def stamps(self, t0_ns: int, event: str, table: int, prefix: str) -> list[int]:
        """Return the timestamps in ns, from `t0_ns` on, of each `event` ("new" or "del") for `prefix` in `table`."""
        expected = (event, table, prefix)
        matching = (e for e in self.events() if (e["event"], e.get("table"), e.get("prefix")) == expected)
        return [int(event["t_ns"]) for event in matching if event["t_ns"] >= t0_ns]

    def first_after(self, t0_ns: int, event: str, table: int, prefix: str) -> int | None:
        """Return when `prefix` was first added to ("new") or left ("del") `table` since `t0_ns`, or None."""
        return next(iter(self.stamps(t0_ns, event, table, prefix)), None)

    def baseline_after(self, t0_ns: int) -> int | None:
        """Return when the edge first withdrew the prefix used to time BFD detection, from `t0_ns` on, or None."""
        return self.first_after(t0_ns, "del", SIGNAL_TABLE, self.lab.topology.unmanaged)

    def stop(self) -> None:
        """Stop the route monitor."""
        self.lab.command(self.edge, {"cmd": "kill", "name": self.name, "hold": True})


class RouteWatches:
    """One `RouteWatch` per edge."""

    def __init__(self, lab: Lab) -> None:
        """Start the route monitors and wait until all are listening."""
        self.lab = lab
        self.watches = [RouteWatch(lab, edge) for edge in lab.topology.edges]

    def first_after(self, t0_ns: int, event: str, table: int, prefix: str) -> int | None:
        """Return when the slowest edge first saw `event` for `prefix`, from `t0_ns` on; None unless all edges did."""
        stamps = [watch.first_after(t0_ns, event, table, prefix) for watch in self.watches]
        known = [stamp for stamp in stamps if stamp is not None]
        return max(known) if len(known) == len(stamps) else None

    def baseline_after(self, t0_ns: int) -> int | None:
        """Return when the slowest edge withdrew the prefix used to time BFD detection; None unless all edges did."""
        return self.first_after(t0_ns, "del", SIGNAL_TABLE, self.lab.topology.unmanaged)

    def sessions_lost(self, t0_ns: int, gateway: str) -> int:
        """Count the BGP sessions that edges lost with a gateway since `t0_ns`."""
        prefix = self.lab.topology.probed[gateway]
        return sum(len(watch.stamps(t0_ns, "del", SIGNAL_TABLE, prefix)) for watch in self.watches)

    def stop(self) -> None:
        """Stop all route monitors."""
        for watch in self.watches:
            watch.stop()
