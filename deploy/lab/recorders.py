"""Background observers of a running lab: status samples, new connections and changes of owner."""

import json
import time
from collections.abc import Sequence
from itertools import pairwise
from typing import Any

from bgplb_lab import control, observe
from bgplb_lab.addresses import SERVICES, TCP_PORT
from bgplb_lab.faults.services import EXIT_TIMEOUT_S, is_stopped
from bgplb_lab.lab import Lab
from bgplb_lab.probes import PROBE_HOST, RouteWatch
from bgplb_lab.status_check import Sample

from orchestrator.status.history import summaries

START_TIMEOUT_S = 30.0
MAIN_TABLE = 254


def read_log(lab: Lab, host: str, service: str, since_ns: int) -> list[dict[str, Any]]:
    """Return the parsed JSON lines that a service on a lab host has logged since `since_ns`."""
    path = lab.log_folder(host) / f"{service}.log"
    lines = path.read_text(encoding="utf-8").splitlines() if path.exists() else []
    entries = (json.loads(line) for line in lines if line.startswith('{"t_ns"') and line.endswith("}"))
    return [entry for entry in entries if entry["t_ns"] >= since_ns]


def start_service(lab: Lab, host: str, name: str, argv: Sequence[str]) -> None:
    """Run a program once, as a service, so that it ends with the lab."""
    lab.command(host, {"cmd": "add", "service": {"name": name, "argv": argv, "restart_after_s": None}})


def stop_service(lab: Lab, host: str, name: str) -> None:
    """Kill a service, unless it has already stopped or its host is off."""
    if host in lab.pids() and not is_stopped(lab, host, name):
        lab.command(host, {"cmd": "kill", "name": name, "hold": True})
        control.wait_for(f"{name} on {host} to end", lambda: is_stopped(lab, host, name), EXIT_TIMEOUT_S)


class Recorder:
    """Runs a program that prints JSON lines on a host, for the duration of a `with` block."""

    def __init__(self, lab: Lab, host: str, name: str, argv: Sequence[str]) -> None:
        self.lab, self.host, self.name, self.argv = lab, host, name, argv
        self.since_ns = time.monotonic_ns()

    def __enter__(self) -> None:
        start_service(self.lab, self.host, self.name, self.argv)
        control.wait_for(f"{self.name} on {self.host} to start", lambda: self.entries() or None, START_TIMEOUT_S)

    def __exit__(self, *_: object) -> None:
        stop_service(self.lab, self.host, self.name)

    def entries(self) -> list[dict[str, Any]]:
        """Return the parsed lines that the program has printed so far."""
        return read_log(self.lab, self.host, self.name, self.since_ns)


class StatusRecorder(Recorder):
    """Samples `bgplb status` on an orchestrator host."""

    def __init__(self, lab: Lab) -> None:
        argv = (lab.programs.python, "-m", "bgplb_lab.status_sampler")
        super().__init__(lab, lab.topology.orchestrators[-1], "status-sampler", argv)

    def avoid(self, unusable: Sequence[str]) -> None:
        """Restart the status sampler on a usable orchestrator if its host is in `unusable` or it has stopped."""
        usable = [name for name in self.lab.topology.orchestrators if name not in unusable]
        if usable and (self.host in unusable or is_stopped(self.lab, self.host, self.name)):
            stop_service(self.lab, self.host, self.name)
            self.host = usable[-1]
            start_service(self.lab, self.host, self.name, self.argv)

    def samples(self) -> list[Sample]:
        """Return the `bgplb status` samples, oldest first. `reasons` starts with the summary's first sentence."""
        logs = (read_log(self.lab, name, self.name, self.since_ns) for name in self.lab.topology.orchestrators)
        entries = sorted((entry for log in logs for entry in log), key=lambda entry: entry["t_ns"])
        return [Sample(e["t_ns"], e["word"], (e["text"].partition(". ")[0], *e["reasons"])) for e in entries]

    def wait_ok(self, timeout_s: float) -> None:
        """Wait until `bgplb status` first reports OK and discard the earlier samples; raises TimedOut."""
        self.since_ns = control.wait_for(
            "`bgplb status` to be OK",
            lambda: next((s.t_ns for s in self.samples() if s.level == "OK"), None),
            timeout_s,
        )


class ConnectRecorder(Recorder):
    """Records whether the client can open new TCP connections, since many faults spare established flows."""

    def __init__(self, lab: Lab) -> None:
        addresses = [address for address in SERVICES if address in lab.topology.services.values()]
        argv = lab.programs.script("tcp_traffic", "connect", str(TCP_PORT), *addresses)
        super().__init__(lab, PROBE_HOST, "connections", argv)

    def attempts(self) -> list[tuple[int, bool]]:
        """Return (start time in ns, succeeded) for each TCP connection attempt so far."""
        return [(entry["t_ns"], entry["ok"]) for entry in self.entries()]


class OwnerRecorder:
    """Records the pool's owner changes from two sources: the first edge's kernel routes and `bgplb history`."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        edge = lab.topology.edges[0]
        self.watch = RouteWatch(lab, edge)
        self.initial_owner = str(observe.pool(lab)["owner"])
        devices, links = observe.gateway_devices(lab, edge), json.loads(lab.run_on(edge, "ip", "-j", "link"))
        self.gateways = {link["ifindex"]: devices[link["ifname"]] for link in links if link["ifname"] in devices}
        self.earlier_moves = self._history()
        self.moves: dict[str, str] = {}

    def route_changes(self) -> list[tuple[int, str]]:
        """Return (time in ns, new gateway) for each time the edge rerouted the pool to another gateway."""
        expected = ("new", MAIN_TABLE, self.lab.topology.prefixes[0])
        events = (e for e in self.watch.events() if (e["event"], e.get("table"), e.get("prefix")) == expected)
        routes = [(e["t_ns"], self.gateways[e["device"]]) for e in events if e["device"] in self.gateways]
        return [new for old, new in pairwise([(0, self.initial_owner), *routes]) if new[1] != old[1]]

    def history_moves(self) -> list[str]:
        """Describe each pool move since recording began. The pool's history is bounded, so call this regularly."""
        self.moves |= {at: text for at, text in self._history().items() if at not in self.earlier_moves}
        return list(self.moves.values())

    def _history(self) -> dict[str, str]:
        entries = summaries([observe.pool(self.lab)])
        return {entry["at"]: f"{entry['what']}: {entry['why']}" for entry in entries if entry["moved"]}
