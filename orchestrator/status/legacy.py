"""Completes the status of a daemon of an earlier release. Nothing else may infer a code from a message."""

from typing import Any, cast

from fsm.types import NotReady
from orchestrator.status.document import RawStatus

_CODES = {"probes not settled": NotReady.PROBES_SETTLING}
"""The messages of releases up to 0.3.0 on which a client decides."""


def upgraded(received: dict[str, Any]) -> RawStatus:
    """Return a status from a daemon's socket, after adding in place the keys that clients need and the daemon lacks."""
    local = received.get("machine", {}).get("role") == "node"  # its messages are "PRECONDITION: DETAIL"
    for gateway in received["gateways"]:
        codes = (text.partition(":")[0] if local else _CODES.get(text, "") for text in gateway["not_ready"])
        gateway.setdefault("not_ready_codes", list(map(str, codes)))
    groups = {gateway["group"] for gateway in received["gateways"]}
    for pool in received["pools"]:  # 0.1.0 does not name a pool's group
        pool.setdefault("group", next(iter(groups)) if len(groups) == 1 else None)
    return cast(RawStatus, received)
