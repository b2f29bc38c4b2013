"""Asks after a drill whether its pool's public ports are reached from outside. Each planned move retests them."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

from fsm.health.outside import Outside
from orchestrator.client.environment import Environment
from orchestrator.client.status import fetch_status
from orchestrator.status.document import PoolStatus, Status
from orchestrator.status.outside import blocked_ports, is_awaited, results

TIMEOUT_S, POLL_S = 30.0, 0.25
PENDING = (Outside.UNTRIED, Outside.RETESTING)


def await_result(env: Environment, config: Path | None, pool: str) -> Status:
    """Return the status of one pool once its edges have a result, or TIMEOUT_S has passed. Raises BgplbError."""
    deadline_s = env.clock.now() + TIMEOUT_S
    while True:
        status = fetch_status(env, pool, config, None)
        if not is_awaited(status, status["pools"][0], PENDING) or env.clock.now() >= deadline_s:
            return status
        asyncio.run(env.clock.sleep(POLL_S))


def failures(status: Status, pool: PoolStatus) -> Iterator[str]:
    for edge, fault in blocked_ports(status, pool):
        yield f"{edge}: {fault['detail']}; {fault['fix']}"


def is_inconclusive(status: Status, pool: PoolStatus) -> bool:
    """Whether an edge lacks proof of a port, without reporting it as blocked."""
    return not results(pool).keys() <= {edge for edge, _ in blocked_ports(status, pool)}
