"""The released constructor of the edge's failover executor, which took callbacks in place of collaborators."""

from collections.abc import Callable, Coroutine, Iterable, Mapping
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

from fsm.records import GatewayWitness
from orchestrator.agents.edge.failover import FailoverExecutor
from orchestrator.agents.edge.moves import Moves, Order
from orchestrator.agents.edge.state import EdgeState
from orchestrator.agents.edge.steering import Steering
from orchestrator.agents.edge.tunnels import Tunnels
from orchestrator.agents.persistence import Kept
from orchestrator.agents.runtime import Shell


@dataclass(frozen=True, slots=True)
class Hooks:
    """What a failover needs from the edge's pool controller."""

    observations: Callable[[], Mapping[str, GatewayWitness]]
    spawn: Callable[[Coroutine[None, None, None], str], object]
    depart: Callable[[Iterable[Order], float], None]
    report: Callable[[list[str], set[str]], None]


class Failovers(FailoverExecutor):
    """An executor that calls `hooks`."""

    def __init__(
        self, shell: Shell, kept: Kept[EdgeState], steering: Steering, tunnels: Tunnels, moves: Moves, hooks: Hooks
    ) -> None:
        calls: Any = SimpleNamespace(
            witnesses=lambda _gateways: hooks.observations(), report_failover=hooks.report, start=hooks.spawn
        )
        super().__init__(shell, kept, steering, tunnels, moves, watch=calls, reporter=calls, tasks=calls)
        self._hooks = hooks

    def _begin_moves(self, orders: Iterable[Order], now: float) -> None:
        self._hooks.depart(orders, now)
