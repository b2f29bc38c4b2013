"""Saturates the owner's uplink with bulk TCP transfers between the client and the pod."""

import time
from dataclasses import dataclass

from bgplb_lab import recorders
from bgplb_lab.addresses import BULK_PORT, SERVICE
from bgplb_lab.lab import Lab
from bgplb_lab.probes import PROBE_HOST

DIRECTIONS = ("up", "down")
"""As seen from the gateway: a client's download fills `up`."""


@dataclass(frozen=True)
class Transfers:
    """Bytes transferred, and the error of each transfer that broke."""

    size: int = 0
    broken: tuple[str, ...] = ()


def start(lab: Lab, node: str, value: str | None) -> int:
    """Start bulk TCP transfers that fill the uplink in direction `value` (up or down). Returns the start time in ns."""
    stamp_ns = time.monotonic_ns()
    argv = lab.programs.script("tcp_traffic", str(value), str(BULK_PORT), SERVICE)
    recorders.start_service(lab, PROBE_HOST, f"transfers-{value}", argv)
    return stamp_ns


def stop(lab: Lab, node: str, value: str | None) -> None:
    """Stop the client's bulk TCP transfers in the direction `value` (up or down)."""
    recorders.stop_service(lab, PROBE_HOST, f"transfers-{value}")


def transfers(lab: Lab, since_ns: int) -> Transfers:
    """Return the bytes and errors that the bulk TCP transfers of both directions have logged since `since_ns`."""
    entries = [
        e for direction in DIRECTIONS for e in recorders.read_log(lab, PROBE_HOST, f"transfers-{direction}", since_ns)
    ]
    return Transfers(sum(e.get("bytes", 0) for e in entries), tuple(e["broken"] for e in entries if "broken" in e))
