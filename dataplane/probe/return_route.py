"""Tests whether a LAN host replies to clients through a session address, on the gateway that holds that address."""

import asyncio
from dataclasses import replace
from enum import Enum, auto

from dataplane.errors import KernelRefused
from dataplane.probe.forwards import ForwardProbe, answers_ping
from dataplane.probe.service import path_error
from fsm.records.forwarding import FIRST_PORT
from fsm.records.return_routes import ReturnRoute

TIMEOUT_S = 0.5


class RouteResult(Enum):
    PRESENT = auto()
    MISSING = auto()
    """The host answers the gateway, but its answer to a client does not arrive."""
    SILENT = auto()
    """The host answers neither."""


async def check_route(route: ReturnRoute, alias: str, namespace: str | None) -> RouteResult:
    """Ask the host as a client, through `alias` in the probe `namespace`, and if need be as the gateway itself.

    The client's attempt is repeated: one lost packet, or a host that is just starting, proves nothing.
    """
    if await _answers(route, alias, namespace) or await _answers(route, alias, namespace):
        return RouteResult.PRESENT
    if not await _answers(route, route.host, None):
        return RouteResult.SILENT
    return RouteResult.PRESENT if await _answers(route, alias, namespace) else RouteResult.MISSING


async def _answers(route: ReturnRoute, address: str, namespace: str | None) -> bool:
    forward = route.forward
    if forward is None or route.checked_by_ping:
        return await answers_ping(address, TIMEOUT_S, namespace)
    port = forward.to_port
    if forward.protocol == "udp":
        first = replace(forward, address=address, port=port, end_port=port, check=FIRST_PORT)
        return not await ForwardProbe(first, namespace, asyncio.Semaphore()).attempt(TIMEOUT_S)
    try:
        return not await path_error(address, port, None, namespace, TIMEOUT_S)
    except KernelRefused:
        return False
