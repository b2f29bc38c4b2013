"""Holds connections through session addresses, and checks their replication."""

import json
import re
import subprocess
import time
from collections.abc import Callable
from typing import Any

from bgplb_lab import control
from bgplb_lab.addresses import SERVICE, SERVICE_IPV6, TCP_PORT, UDP_PORT
from bgplb_lab.faults import catalog as faults
from bgplb_lab.lab import Lab

from tests.support.waiting import until

SESSION_ADDRESSES = ["10.10.0.200", "fd10::200"]
CONNECTIONS, EVERY_MS, FIRST_PORT = 100, 200, 20_000
AFTER_MS = 4000
"""How long traffic continues after a move. A UDP stream that the move broke has a gap of about this length."""


def held(lab: Lab, gateway: str) -> list[str]:
    listing = lab.run_on(gateway, "ip", "address")
    return [address for address in SESSION_ADDRESSES if address in listing]


def held_by(lab: Lab, gateway: str | None) -> None:
    """Wait until that gateway has all session addresses and no other running one has any."""

    def so() -> bool | None:
        running = lab.pids().keys() & set(lab.topology.gateways)
        return all(held(lab, name) == (SESSION_ADDRESSES if name == gateway else []) for name in running) or None

    control.wait_for(f"{gateway} alone to hold the session addresses", so, 30.0)


def stop_control_plane(lab: Lab) -> None:
    faults.inject(lab, "orchestrators-stop", "all")
    faults.inject(lab, "etcd-stop", "all")


def replicated(lab: Lab) -> bool:
    """Whether every gateway's conntrack table has all of the workload's TCP connections."""
    ports = set(map(str, range(FIRST_PORT, FIRST_PORT + CONNECTIONS)))
    query = ("conntrack", "-L", "-p", "tcp", "--state", "ESTABLISHED", "--dport", str(TCP_PORT), "--reply-dst")
    tables = (lab.run_on(name, *query, address) for name in lab.topology.gateways for address in SESSION_ADDRESSES)
    return all(ports <= set(re.findall(r"sport=(\d+)", table)) for table in tables)


def run_workload(lab: Lab, happen: Callable[[], object]) -> dict[str, Any]:
    """Run `happen` under open connections, and return the client's counts."""
    arguments = map(str, (CONNECTIONS, EVERY_MS, FIRST_PORT, f"{TCP_PORT},{UDP_PORT}"))
    script = lab.programs.script("sessions", *arguments, SERVICE, SERVICE_IPV6)
    process = subprocess.Popen(
        control.nsenter(lab.pid("client"), script, all_namespaces=True),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        until(lambda: replicated(lab), "every gateway to track the connections", 30.0)
        happen()
        time.sleep(AFTER_MS / 1000)
        found: dict[str, Any] = json.loads(process.communicate("", timeout=30)[0])
    finally:
        process.kill()
        process.wait()
    print(found)
    return found
