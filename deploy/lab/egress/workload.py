"""Generates tenant traffic during a fault or pool move, and counts lost connections and datagrams."""

import json
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from bgplb_lab import control
from bgplb_lab.egress.tenants import PORT, SERVER, SERVER_IPV6, TENANTS, Tenant
from bgplb_lab.errors import LabError
from bgplb_lab.lab import Lab

CONNECTIONS = 167
"""Connections per tenant and address: 1,002 in total."""
REQUEST_INTERVAL_MS, FIRST_PORT = 200, 20_000
"""The request interval of a connection, and the first source port. Every event reuses the same ports."""


@dataclass(frozen=True)
class WorkloadStats:
    """TCP and UDP statistics of all tenants during one event, such as a power cut or a planned pool move."""

    event: str
    owner: str
    connections: int
    reset: int
    hung: int
    longest_ms: float
    datagrams: int
    lost: int
    gap_ms: float
    seen: tuple[str, ...]
    """Addresses that the server in the internet saw."""

    @property
    def alive(self) -> int:
        """The number of TCP connections that were neither reset nor left waiting for a reply."""
        return self.connections - self.reset - self.hung


def summary(work: WorkloadStats) -> str:
    """Format the surviving connections and lost datagrams of one fault or pool move as a progress line."""
    return (
        f"{work.event}: {work.alive} of {work.connections} connections alive, longest answer {work.longest_ms:.0f} ms; "
        f"{work.lost} of {work.datagrams} datagrams lost, {work.gap_ms:.0f} ms in a row; by {work.owner}"
    )


@contextmanager
def run_workload(
    lab: Lab,
    connections: int = CONNECTIONS,
    datagram_interval_s: float | None = None,
    tenants: Sequence[Tenant] = TENANTS,
) -> Iterator[Callable[[str, str], WorkloadStats]]:
    """Run TCP and UDP traffic from the tenants, and yield a function that stops it and returns loss statistics.

    Each tenant opens `connections` TCP connections per address family.
    """
    arguments = map(str, (connections, REQUEST_INTERVAL_MS, FIRST_PORT, PORT))
    script = lab.programs.script("sessions", *arguments, SERVER, SERVER_IPV6)
    if datagram_interval_s is not None:
        script = ("env", f"DATAGRAM_EVERY_S={datagram_interval_s}", *script)
    running = [
        subprocess.Popen(
            control.nsenter(lab.pid(tenant.name), script, all_namespaces=True),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        for tenant in tenants
    ]

    def finish(event: str, owner: str) -> WorkloadStats:
        seen = tuple(sorted(_peers(lab)))
        results = [json.loads(_final_output(process)) for process in running]
        totals = {
            key: sum(result[key] for result in results) for key in ("connections", "reset", "hung", "datagrams", "lost")
        }
        worst = {key: max(result[key] for result in results) for key in ("longest_ms", "gap_ms")}
        return WorkloadStats(event=event, owner=owner, seen=seen, **totals, **worst)

    try:
        for process in running:
            assert process.stdout is not None
            if process.stdout.readline() != "ready\n":
                raise LabError(f"a tenant has no connection: {process.communicate()[1].strip()[-300:]}")
        yield finish
    finally:
        for process in running:
            process.kill()
            process.wait()


def _final_output(process: subprocess.Popen[str]) -> str:
    output, errors = process.communicate("")
    if process.returncode != 0:
        raise LabError(f"a tenant's work ended early: {errors.strip()[-300:]}")
    return output


def _peers(lab: Lab) -> set[str]:
    """Return the source addresses of the established TCP connections to the lab's internet echo server."""
    lines = lab.run_on("client", "ss", "-Htn", "state", "established", f"sport = :{PORT}").splitlines()
    return {line.split()[-1].rpartition(":")[0].strip("[]").removeprefix("::ffff:") for line in lines}
