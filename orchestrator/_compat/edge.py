"""The released constructor of the edge's failover executor, which took callbacks in place of collaborators."""

from collections.abc import Callable, Coroutine, Iterable, Mapping
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

from fsm.records import GatewayObservation
from orchestrator.agents.edge.failover import FailoverExecutor
from orchestrator.agents.edge.moves import PoolMover, PoolUpdate
from orchestrator.agents.edge.state import EdgeState
from orchestrator.agents.edge.steering import Steering
from orchestrator.agents.edge.tunnels import Tunnels
from orchestrator.agents.persistence import PersistedState
from orchestrator.agents.runtime import AgentRuntime


@dataclass(frozen=True, slots=True)
class Hooks:
    """What a failover needs from the edge's pool controller."""

    observations: Callable[[], Mapping[str, GatewayObservation]]
    spawn: Callable[[Coroutine[None, None, None], str], object]
    depart: Callable[[Iterable[PoolUpdate], float], None]
    report: Callable[[list[str], set[str]], None]


class Failovers(FailoverExecutor):
    """An executor that calls `hooks`."""

    def __init__(
        self,
        shell: AgentRuntime,
        kept: PersistedState[EdgeState],
        steering: Steering,
        tunnels: Tunnels,
        moves: PoolMover,
        hooks: Hooks,
    ) -> None:
        calls: Any = SimpleNamespace(
            observations=lambda _gateways: hooks.observations(), report_failover=hooks.report, start=hooks.spawn
        )
        super().__init__(shell, kept, steering, tunnels, moves, health=calls, reporter=calls, tasks=calls)
        self._hooks = hooks

    def _begin_moves(self, updates: Iterable[PoolUpdate], after: float) -> None:
        self._hooks.depart(updates, after)
