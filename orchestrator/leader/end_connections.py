"""Decides an operator's request to end the connections that remain with former owners."""

from collections.abc import Mapping
from dataclasses import replace

from fsm.keys import MachineId
from fsm.pool.finishing import end_on_request
from fsm.pool.view import PoolView
from fsm.records import PoolRecord, Request
from fsm.records.finishing import Finishing
from fsm.shards import pool_name, selects
from fsm.text import name_list
from orchestrator.leader.requests import Decision, cause_of, refuse
from orchestrator.store.cache import StoreCache

POOLS_PER_PASS = 100


class EndConnections:
    """One pass over such a request. It changes all `records` at once, since a gateway may have left every pool."""

    def __init__(self, request: Request, cache: StoreCache, views: Mapping[MachineId, PoolView]) -> None:
        self._request, self._cache, self._views = request, cache, views
        self._gateways = {name for group in cache.groups().values() for name in group.gateways}
        named = [record for record in cache.pools.values() if selects(request.subject, record.name)]
        is_gateway = request.subject in self._gateways and (not named or request.target == request.subject)
        self._is_known = is_gateway or bool(named)
        self._gateway = request.subject if is_gateway else request.target
        self._where = (
            f"on {request.subject}" if is_gateway else f"of {request.subject} on {self._gateway or 'former owners'}"
        )
        records = cache.pools.values() if is_gateway else named
        self.records = [each for each in records if self._former(each) and each.id in views][:POOLS_PER_PASS]

    def _former(self, record: PoolRecord) -> tuple[Finishing, ...]:
        return tuple(each for each in record.finishing if self._gateway in (None, each.gateway))

    def decisions(self) -> list[Decision]:
        """Return at least one. Several may take several transactions, so the reply then waits for the next pass."""
        if not self._is_known:
            known = name_list({*map(pool_name, self._cache.pools), *self._gateways})
            return [refuse(f"no pool or gateway {self._request.subject}; there are: {known}")]
        if self._gateway is not None and self._gateway not in self._gateways:
            return [refuse(f"no gateway {self._gateway}; there are: {name_list(self._gateways)}")]
        done = Decision(True, f"no connections {self._where} remain")
        changes = []
        for record in self.records:
            event = end_on_request(self._former(record), self._views[record.id], cause_of(self._request))
            changes.append(replace(done, event=event, record=record, more=len(self.records) > 1))
        return changes or [done]
