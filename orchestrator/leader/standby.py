"""Answers node agents that ask whether they count as a standby, and tells those that shut down if they have one."""

from collections.abc import Iterable, Mapping

from fsm.health.standby import absent_on, not_ready_reason
from fsm.keys import DesiredKey, MachineId
from fsm.lans.learning import is_undecided, undecided_reason, whereabouts
from fsm.pool.desired import announcers
from fsm.pool.effects import Write
from fsm.pool.handover import handover_obstacle
from fsm.pool.homes import lan_hosts
from fsm.pool.view import PoolView
from fsm.records import EdgeGatewaySpec, NodePool, NodeReport, StandbyAnswer
from fsm.records.desired import HANDOVER
from fsm.shards import pool_name
from fsm.text import printable
from orchestrator.leader.transactions import Batch
from orchestrator.status.turns import ANSWER_NAME
from orchestrator.store.cache import StoreCache

ANSWER_INTERVAL_S = 0.5
"""An answer may need the view of every pool, and an agent must not be able to cause a flood of writes."""
PAUSE_PER_POOL_S = 0.0003


class StandbyResponder:
    """Keeps one `StandbyAnswer` in etcd for each gateway whose report has a `standby_query` or is `leaving`."""

    def __init__(self, cache: StoreCache) -> None:
        self._cache = cache
        self._due_s = 0.0

    def batches(self, views: Mapping[MachineId, PoolView], now: float) -> list[Batch]:
        """Return the writes that update the answers, and delete those that nobody waits for."""
        if now < self._due_s:
            return []
        self._due_s = now + max(ANSWER_INTERVAL_S, len(self._cache.pools) * PAUSE_PER_POOL_S)
        desired: dict[DesiredKey, StandbyAnswer] = {}
        for (role, name), report in self._cache.reports.items():
            if isinstance(report, NodeReport) and report.standby_query:
                groups = [group for group in self._cache.groups().values() if name in group.gateways]
                missing = self._not_ready_reason(name, views) or self._lan_reason(name, report, groups)
                note = next(filter(None, (whereabouts(group, name) for group in groups)), "")
                answer = StandbyAnswer(report.standby_query, missing, note=note)
                desired[DesiredKey(role, name, "standby", "answer")] = answer
            if isinstance(report, NodeReport) and report.leaving:
                obstacle = self._handover_obstacle(name, views)
                answer = StandbyAnswer(HANDOVER, obstacle, finishing=self._is_finishing(name, can_move=not obstacle))
                desired[DesiredKey(role, name, "standby", HANDOVER)] = answer
        stored = self._cache.standby_answers
        changed = (key for key in {**stored, **desired} if stored.get(key) != desired.get(key))
        return [Batch((Write(key, desired.get(key)),)) for key in changed if key.name != ANSWER_NAME]

    def _lan_reason(self, gateway: str, report: NodeReport, groups: Iterable[EdgeGatewaySpec]) -> str:
        """Return a reason if the gateway's LAN is about to be known, or if a pool needs it to be."""
        for group in (group for group in groups if is_undecided(group, gateway)):
            config = self._cache.tunnel_configs.get(DesiredKey("node", gateway, "group", group.name))
            reason = undecided_reason(group, gateway, report.lan, config.lan_survey if config else None)
            pools = (spec for spec in self._cache.pool_specs().values() if spec.gateway_ref == group.name)
            if (config and config.lan_survey) or any(spec.lan or lan_hosts(spec) for spec in pools):
                return f"its LAN is not known: {reason or 'it is looking for the other gateways'}"
        return ""

    def _handover_obstacle(self, gateway: str, views: Mapping[MachineId, PoolView]) -> str:
        """Return why none of the pools that `gateway` announces can move, or "" if one can."""
        reason = ""
        for record in self._cache.pools.values():
            command = self._cache.desired(record.id).get(("node", gateway))
            is_sharded = bool(self._cache.shards_of([record.id]))
            if gateway in announcers(record) if is_sharded else isinstance(command, NodePool) and command.announce:
                try:
                    obstacle = handover_obstacle(record, views[record.id]) if record.owner == gateway else ""
                except Exception:  # noqa: BLE001 - reconciling the pool reports it
                    return ""
                if not obstacle:
                    return ""
                reason = reason or printable(f"pool {pool_name(record.name)}: {obstacle}")
        return reason

    def _is_finishing(self, gateway: str, *, can_move: bool) -> bool:
        """An owner counts already, because its agent may learn of the move before the next answer."""
        return any(
            (can_move and record.owner == gateway) or any(each.gateway == gateway for each in record.finishing)
            for record in self._cache.pools.values()
        )

    def _not_ready_reason(self, gateway: str, views: Mapping[MachineId, PoolView]) -> str:
        groups = {name for name, group in self._cache.groups().items() if gateway in group.gateways}
        for name, spec in self._cache.pool_specs().items():
            if spec.gateway_ref in groups:
                record = self._cache.pools.get(name)
                try:
                    view = views[MachineId("pool", name)]
                    if record and gateway in absent_on(record, spec, view.gateways):
                        continue
                    reason = not_ready_reason(gateway, record.owner if record else None, view)
                except Exception as error:  # noqa: BLE001 - one pool's failure must not stop the leader
                    reason = f"{type(error).__name__}: {error}"
                if reason:
                    return printable(f"pool {name}: {reason}")
        return ""
