"""Process and host faults: kill, freeze, stop and power cut."""

import json
import os
import signal
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from bgplb_lab import control
from bgplb_lab.errors import InvalidState
from bgplb_lab.lab import Lab
from bgplb_lab.topology import Role

InjectFn = Callable[[Lab, str, str | None], int]
HealFn = Callable[[Lab, str, str | None], None]

EXIT_TIMEOUT_S = 15.0
TEARDOWN_S = 0.08
"""About how long a host's removal occupies the CPUs and the kernel's routing lock. A failover must not wait for it."""


def cut_power(lab: Lab, node: str, value: str | None) -> int:
    """Take all links down, underlay first, then SIGKILL all of the host's processes.

    The host's init takes the links down almost simultaneously; the routes that this flushes are lost anyway. Killing
    first would close sockets cleanly and alert peers within milliseconds, unlike a real power cut.
    """
    names = [port.name for port in lab.host(node).ports]
    detection_s = lab.topology.profile.detection_ms / 1000
    kill_later = detection_s < TEARDOWN_S  # frozen until then, or its daemons would use the CPUs to repair the links
    stamp_ns = int(lab.command(node, {"cmd": "links", "up": False, "names": names, "freeze": kill_later})["stamp_ns"])
    if kill_later:
        time.sleep(detection_s + TEARDOWN_S)
    control.kill_host(node, lab.pid(node))
    return stamp_ns


def restore_power(lab: Lab, node: str, value: str | None) -> None:
    """Boot the host with new namespaces, an empty /run and its old disk."""
    lab.power_on(node)


def reboot(lab: Lab, node: str, value: str | None) -> int:
    """Cut the host's power and restore it immediately."""
    stamp_ns = cut_power(lab, node, value)
    lab.power_on(node)
    return stamp_ns


def defined_services(lab: Lab, node: str, services: tuple[str, ...]) -> list[str]:
    """Return the subset of `services` that is defined on the host."""
    return [service.name for service in lab.host(node).services if service.name in services]


def killer(services: tuple[str, ...]) -> InjectFn:
    """Build a fault that SIGKILLs these services and keeps them down until healed."""

    def inject(lab: Lab, node: str, value: str | None) -> int:
        stamp_ns = time.monotonic_ns()
        for name in defined_services(lab, node, services):
            lab.command(node, {"cmd": "kill", "name": name, "hold": True})
        return stamp_ns

    return inject


def starter(services: tuple[str, ...]) -> HealFn:
    """Build a heal action that starts these services."""

    def heal(lab: Lab, node: str, value: str | None) -> None:
        for name in defined_services(lab, node, services):
            lab.command(node, {"cmd": "start", "name": name})

    return heal


def signaller(services: tuple[str, ...], signum: signal.Signals) -> InjectFn:
    """Build a fault that signals these services; it raises RefusedByState if one is not running."""

    def inject(lab: Lab, node: str, value: str | None) -> int:
        stamp_ns = time.monotonic_ns()
        for name in defined_services(lab, node, services):
            state = lab.command(node, {"cmd": "signal", "name": name, "number": int(signum)})
            if state["pid"] is None:
                raise InvalidState(f"{name} on {node} is not running: start it before sending {signum.name}")
        return stamp_ns

    return inject


def freezer(services: tuple[str, ...]) -> InjectFn:
    """Build a fault that SIGSTOPs these services. Their sockets stay open but unresponsive."""
    return signaller(services, signal.SIGSTOP)


def thawer(services: tuple[str, ...]) -> HealFn:
    """Build a heal action that SIGCONTs these services. It has no effect on one that exited or was restarted."""

    def heal(lab: Lab, node: str, value: str | None) -> None:
        for name in defined_services(lab, node, services):
            lab.command(node, {"cmd": "signal", "name": name, "number": int(signal.SIGCONT)})

    return heal


def stopper(service: str) -> InjectFn:
    """Build a fault that SIGTERMs a service, waits for it to exit and keeps it down."""

    def inject(lab: Lab, node: str, value: str | None) -> int:
        stamp_ns = time.monotonic_ns()
        lab.command(node, {"cmd": "stop", "name": service})
        control.wait_for(f"{service} on {node} to end", partial(is_stopped, lab, node, service), EXIT_TIMEOUT_S, 0.01)
        return stamp_ns

    return inject


STUTTER = "stutter"
FROZEN_S, RUNNING_S = 5.0, 0.3


def slow_down(service: str) -> tuple[InjectFn, HealFn]:
    """Build a fault and its heal action: freeze a service repeatedly, delaying its replies by up to FROZEN_S."""

    def inject(lab: Lab, node: str, value: str | None) -> int:
        stamp_ns = time.monotonic_ns()
        states = {state["name"]: state["pid"] for state in lab.command(node, {"cmd": "status"})["services"]}
        if states[service] is None:
            raise InvalidState(f"{service} on {node} is not running: start it before slowing it down")
        argv = lab.programs.script(STUTTER, str(states[service]), str(FROZEN_S), str(RUNNING_S))
        lab.command(node, {"cmd": "add", "service": {"name": STUTTER, "argv": argv, "restart_after_s": None}})
        return stamp_ns

    def heal(lab: Lab, node: str, value: str | None) -> None:
        lab.command(node, {"cmd": "kill", "name": STUTTER, "hold": True})
        lab.command(node, {"cmd": "signal", "name": service, "number": int(signal.SIGCONT)})

    return inject, heal


def stop_on_all(role: Role, service: str) -> tuple[InjectFn, HealFn]:
    """Build a fault and its heal action: SIGTERM a service on all hosts of a role, and start it again."""

    def inject(lab: Lab, node: str, value: str | None) -> int:
        stamp_ns = time.monotonic_ns()
        hosts = lab.topology.with_role(role)
        for host in hosts:
            lab.command(host, {"cmd": "stop", "name": service})
        for host in hosts:
            description = f"{service} on {host} to end"
            control.wait_for(description, partial(is_stopped, lab, host, service), EXIT_TIMEOUT_S)
        return stamp_ns

    def heal(lab: Lab, node: str, value: str | None) -> None:
        for host in lab.topology.with_role(role):
            lab.command(host, {"cmd": "start", "name": service})

    return inject, heal


def is_stopped(lab: Lab, host: str, service: str) -> bool | None:
    """Return True if the service has no process on the host, otherwise None (for `wait_for`)."""
    states = lab.command(host, {"cmd": "status"})["services"]
    return True if all(state["pid"] is None for state in states if state["name"] == service) else None


def processes_in(first: int, program: str | None = None) -> list[int]:
    """PIDs, as seen from outside, of `program` or else all processes on the host whose init has the PID `first`."""
    namespace = Path(f"/proc/{first}/ns/pid").readlink()
    pids = []
    for entry in Path("/proc").iterdir():
        if not entry.name.isdigit():
            continue
        try:
            inside = (entry / "ns/pid").readlink() == namespace
            if inside and program in (None, (entry / "comm").read_text(encoding="utf-8").strip()):
                pids.append(int(entry.name))
        except FileNotFoundError, ProcessLookupError, PermissionError:
            continue
    return pids


def kill_wireguard(lab: Lab, node: str, value: str | None) -> int:
    """Destroy a host's tunnels: SIGKILL wireguard-go, or delete the kernel's WireGuard interfaces.

    The agent starts wireguard-go detached, not as a service, so it is found through the host's PID namespace.
    """
    pids = processes_in(lab.pid(node), "wireguard-go")
    devices = [] if pids else kernel_tunnels(lab, node)
    if not pids and not devices:
        raise InvalidState(f"{node} has no tunnel: its agent has not created one yet")
    stamp_ns = time.monotonic_ns()
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    for device in devices:
        lab.run_on(node, "ip", "link", "del", device)
    return stamp_ns


def kernel_tunnels(lab: Lab, node: str) -> list[str]:
    """bgplb's in-kernel WireGuard interfaces on a host."""
    links = json.loads(lab.run_on(node, "ip", "-d", "-j", "link", "show", "type", "wireguard") or "[]")
    return [str(link["ifname"]) for link in links if str(link.get("ifalias", "")).startswith("bgplb:")]
