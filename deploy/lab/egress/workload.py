"""Generates tenant traffic during a fault or pool move, and counts lost connections and datagrams."""

import json
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from bgplb_lab import control
from bgplb_lab.egress.tenants import PORT, SERVER, SERVER_IPV6, TENANTS
from bgplb_lab.errors import LabError
from bgplb_lab.lab import Lab

CONNECTIONS = 167
"""Connections per tenant and address: 1,002 in total."""
EVERY_MS, FIRST_PORT = 200, 20_000
"""The request interval of a connection, and the first source port. Every event reuses the same ports."""


@dataclass(frozen=True)
class Work:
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


def summary(work: Work) -> str:
    """Format the surviving connections and lost datagrams of one fault or pool move as a progress line."""
    return (
        f"{work.event}: {work.alive} of {work.connections} connections alive, longest answer {work.longest_ms:.0f} ms; "
        f"{work.lost} of {work.datagrams} datagrams lost, {work.gap_ms:.0f} ms in a row; by {work.owner}"
    )


@contextmanager
def working(
    lab: Lab, connections: int = CONNECTIONS, datagram_every_s: float | None = None
) -> Iterator[Callable[[str, str], Work]]:
    """Run TCP and UDP traffic from the tenants, and yield a function that stops it and returns loss statistics.

    Each tenant opens `connections` TCP connections per address family.
    """
    arguments = map(str, (connections, EVERY_MS, FIRST_PORT, PORT))
    script = lab.programs.script("sessions", *arguments, SERVER, SERVER_IPV6)
    if datagram_every_s is not None:
        script = ("env", f"DATAGRAM_EVERY_S={datagram_every_s}", *script)
    running = [
        subprocess.Popen(
            control.enter(lab.pid(tenant.name), script, whole=True),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        for tenant in TENANTS
    ]

    def finish(event: str, owner: str) -> Work:
        seen = tuple(sorted(_peers(lab)))
        results = [json.loads(_ended(process)) for process in running]
        added = {
            key: sum(each[key] for each in results) for key in ("connections", "reset", "hung", "datagrams", "lost")
        }
        worst = {key: max(each[key] for each in results) for key in ("longest_ms", "gap_ms")}
        return Work(event=event, owner=owner, seen=seen, **added, **worst)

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


def _ended(process: "subprocess.Popen[str]") -> str:
    output, errors = process.communicate("")
    if process.returncode != 0:
        raise LabError(f"a tenant's work ended early: {errors.strip()[-300:]}")
    return output


def _peers(lab: Lab) -> set[str]:
    """Return the source addresses of the established TCP connections to the lab's internet echo server."""
    lines = lab.inside("client", "ss", "-Htn", "state", "established", f"sport = :{PORT}").splitlines()
    return {line.split()[-1].rpartition(":")[0].strip("[]").removeprefix("::ffff:") for line in lines}
