"""The clock-jump fault: shifts the wall clock of one host's daemons and leaves their monotonic clock alone.

Time namespaces do not cover CLOCK_REALTIME (time_namespaces(7)), and the real clock must not change. So the daemons are
restarted under libfaketime with no offset, and the offset is then changed while they run.
"""

import time
from functools import partial
from pathlib import Path

from bgplb_lab import control
from bgplb_lab.errors import MissingPrerequisite
from bgplb_lab.lab import Lab
from bgplb_lab.topology import Service

OFFSETS = {"+1h": "+3600", "-1h": "-3600"}
"""Allowed jumps and their libfaketime offsets in seconds."""
NO_OFFSET = "+0"
DAEMONS = ("edge-agent", "node-agent", "orchestrator")
FILE = "/run/lab/clock"
REREAD_INTERVAL_S = 1
RESTART_TIMEOUT_S = 20.0


def library() -> str:
    """The path of libfaketime; raises MissingPrerequisite if it is not installed."""
    paths = sorted(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))
    if not paths:
        raise MissingPrerequisite("libfaketime is missing: `make setup` installs it")
    return str(paths[0])


def daemons(lab: Lab, node: str) -> list[Service]:
    """Return the host's agent and orchestrator services. BIRD and WireGuard are excluded and keep the real time."""
    return [service for service in lab.host(node).services if service.name in DAEMONS]


def log_size(lab: Lab, node: str, service: Service) -> int:
    """Size of the service's log in bytes."""
    path = lab.log_folder(node) / f"{service.name}.log"
    return path.stat().st_size if path.exists() else 0


def has_started(lab: Lab, node: str, service: Service, offset: int) -> bool | None:
    """True once the service has logged its startup event after byte `offset`, otherwise None."""
    with (lab.log_folder(node) / f"{service.name}.log").open("rb") as log:
        log.seek(offset)
        output = log.read()
    event = b'"registered"' if service.name.endswith("agent") else b'"started"'
    return True if event in output else None


def restart_service(lab: Lab, node: str, service: Service, command: tuple[str, ...]) -> None:
    """Kill a service, restart it with `command`, and wait for its startup event."""
    offset = log_size(lab, node, service)
    lab.command(node, {"cmd": "kill", "name": service.name, "hold": True})

    def ended() -> bool | None:
        states = lab.command(node, {"cmd": "status"})["services"]
        return True if all(s["pid"] is None for s in states if s["name"] == service.name) else None

    control.wait_for(f"{service.name} on {node} to end", ended, RESTART_TIMEOUT_S, 0.02)
    argv = {"name": service.name, "argv": command, "restart_after_s": service.restart_after_s}
    lab.command(node, {"cmd": "add", "service": argv})
    started = partial(has_started, lab, node, service, offset)
    control.wait_for(f"{service.name} on {node} to be back", started, RESTART_TIMEOUT_S)


def set_clock(lab: Lab, node: str, offset: str) -> int:
    """Set the clock offset and wait for libfaketime to reread it. Returns the timestamp before the change."""
    stamp_ns = time.monotonic_ns()
    lab.path_in(node, FILE).write_text(f"{offset}\n", encoding="utf-8")
    time.sleep(REREAD_INTERVAL_S + 0.1)
    return stamp_ns


def jump(lab: Lab, node: str, value: str | None) -> int:
    """Restart the host's daemons under libfaketime, then shift their clock."""
    preload = library()
    lab.path_in(node, FILE).write_text(f"{NO_OFFSET}\n", encoding="utf-8")
    environment = (
        f"LD_PRELOAD={preload}",
        f"FAKETIME_TIMESTAMP_FILE={FILE}",
        f"FAKETIME_CACHE_DURATION={REREAD_INTERVAL_S}",
        "FAKETIME_DONT_FAKE_MONOTONIC=1",
        "FAKETIME_DISABLE_SHM=1",
    )
    for service in daemons(lab, node):
        restart_service(lab, node, service, ("env", *environment, *service.command))
    return set_clock(lab, node, OFFSETS[value or ""])


def jump_back(lab: Lab, node: str, value: str | None) -> None:
    """Reset the clock offset, then restart the daemons without libfaketime."""
    set_clock(lab, node, NO_OFFSET)
    for service in daemons(lab, node):
        restart_service(lab, node, service, service.command)
