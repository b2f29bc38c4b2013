"""Answers node agents that ask whether they count as a standby. Nothing is written unless one asks."""

from collections.abc import Mapping

from fsm.effects import Write
from fsm.places import DesiredPlace, MachineId
from fsm.pool_view import PoolView
from fsm.records import NodeReport, StandbyAnswer
from fsm.redundancy import absent_on
from fsm.standby import missing
from fsm.wording import shown
from orchestrator.leader.writes import Batch
from orchestrator.store.cache import Knowledge

ANSWER_EVERY_S = 0.5
"""An answer may need the view of every pool, and an agent must not be able to cause a flood of writes."""
PAUSE_PER_POOL_S = 0.0003


class StandbyAnswers:
    """Keeps one `StandbyAnswer` in etcd for each gateway whose report has a `standby_query`."""

    def __init__(self, knowledge: Knowledge) -> None:
        self._known = knowledge
        self._due_s = 0.0

    def batches(self, views: Mapping[MachineId, PoolView], now: float) -> list[Batch]:
        """Return the writes that update the answers, and delete those that nobody waits for."""
        if now < self._due_s:
            return []
        self._due_s = now + max(ANSWER_EVERY_S, len(self._known.pools) * PAUSE_PER_POOL_S)
        wanted = {
            DesiredPlace(role, name, "standby", "answer"): StandbyAnswer(report.standby_query, self._why(name, views))
            for (role, name), report in self._known.reports.items()
            if isinstance(report, NodeReport) and report.standby_query
        }
        stored = self._known.standby_answers
        changed = (place for place in {**stored, **wanted} if stored.get(place) != wanted.get(place))
        return [Batch((Write(place, wanted.get(place)),)) for place in changed]

    def _why(self, gateway: str, views: Mapping[MachineId, PoolView]) -> str:
        groups = {name for name, group in self._known.groups().items() if gateway in group.gateways}
        for name, spec in self._known.pool_specs().items():
            if spec.gateway_ref in groups:
                record = self._known.pools.get(name)
                try:
                    view = views[MachineId("pool", name)]
                    if record and gateway in absent_on(record, spec, view.gateways):
                        continue
                    reason = missing(gateway, record.owner if record else None, view)
                except Exception as error:  # noqa: BLE001 - one pool's failure must not stop the leader
                    reason = f"{type(error).__name__}: {error}"
                if reason:
                    return shown(f"pool {name}: {reason}")
        return ""
