"""Runs one pool's state machine, and builds the etcd writes for its new state and its agents' desired state."""

from collections.abc import Callable
from dataclasses import replace

from fsm.backend.leader import with_backend_status
from fsm.health.causes import Shutdown
from fsm.keys import DesiredKey, MachineId, MachineKey
from fsm.kinds import KINDS
from fsm.pool import core
from fsm.pool.backend_history import with_name_changes, with_service_change
from fsm.pool.conditions import update_status, with_known_edges
from fsm.pool.desired import AgentId, with_shard_announcements
from fsm.pool.effects import Write
from fsm.pool.evaluate import next_event
from fsm.pool.events import Event, PoolEvent
from fsm.pool.outages import Coverage, track_outages
from fsm.pool.placement import restrict_desired
from fsm.pool.view import PoolView
from fsm.records import EdgePool, NodePool, PoolRecord
from fsm.shards import pool_name
from fsm.types import Instant, PoolState
from orchestrator.leader import deleted_pools
from orchestrator.leader.transactions import Batch
from orchestrator.migrations.releases import is_too_old
from orchestrator.store.cache import StoreCache
from orchestrator.store.schema.keys import Keys

MAX_DESIRED_WRITES = 80
"""Desired-state writes per pool and transaction, below etcd's limit of 128 operations. The rest follow in the next."""
_ADOPTION = [PoolEvent.PLAN_EXECUTED, PoolEvent.OLD_PATH_REMOVED, PoolEvent.NEW_PATH_INSTALLED]


class PoolReconciler:
    """Runs pool state machines and builds the resulting etcd writes for the orchestrator `name`.

    `term` returns the revision of that orchestrator's leader key.
    """

    def __init__(
        self, name: str, keys: Keys, cache: StoreCache, wall_ms: Callable[[], int], term: Callable[[], int]
    ) -> None:
        self._name, self._keys, self._cache, self.wall_ms, self._term = name, keys, cache, wall_ms, term
        self._coverage = Coverage()

    def begin_pass(self, coverage: Coverage) -> None:
        """Set what the outages of this pass's pools are judged by."""
        shutdowns = self._cache.leader_status().shutdowns
        self._coverage = coverage._replace(stopped=[name for name in shutdowns if shutdowns[name] == Shutdown.STOPPED])

    def reconcile(
        self,
        machine: MachineId,
        view: PoolView,
        now: float,
        counter: int,
        first: Event | None = None,
        changed: PoolRecord | None = None,
        backlogged: bool = False,
    ) -> tuple[Batch | None, int]:
        """Run a pool's state machine; returns the writes (None if there are none) and the new epoch counter.

        For an operator's request, `first` is an event to apply first and `changed` a modified record to start from.
        `backlogged` means that many other pools are waiting.
        """
        key = self._keys.machine(*machine)
        if key in self._cache.problems:
            return None, counter  # never overwrite a record that is corrupt or has another schema version
        instant = Instant(now, self.wall_ms())
        before = self._cache.records[machine.type].get(machine.name)
        if before is None and (view.spec is None or view.spec.deleted):
            return None, counter
        record = changed or before or core.new_record(machine, instant, self._name, self._term())
        if before is None and machine.type == "pool":
            record = replace(record, seq=deleted_pools.initial_seq(self._cache, machine.name))
        record = with_known_edges(core.resume(record, instant, self._name, self._term()), view)
        if record.state == PoolState.PENDING or any(r.needs_above for r in view.edge_reports.values()):
            view = replace(view, contested=self._overlaps_other_pool(machine, view))
        requested = iter([first] if first is not None else [])

        def event_source(current: PoolRecord) -> Event | None:
            return next(requested, None) or next_event(current, view)

        step = core.settle(record, event_source, instant, counter)
        after = with_service_change(update_status(step.record, view), view, instant.wall_ms)
        change = after.service_changes[-1] if after.service_changes != record.service_changes else None
        after = with_name_changes(after, view, instant.wall_ms)
        after = with_backend_status(after, view, instant.wall_ms)
        after, outages = track_outages(before, after, view, instant, self._coverage)
        if after.uptime and not record.uptime and (count := deleted_pools.outage_count(self._cache, machine.name)):
            after = after.updated(uptime=replace(after.uptime, count=count))
        key_ref = MachineKey(*machine)
        writes = [write for write in step.effects if write.key != key_ref or step.deleted] + outages
        if step.deleted:
            writes = [*deleted_pools.final_writes(step, instant.wall_ms), *writes]
        elif after != before:
            writes.append(Write(key_ref, after))
        base_revision = self._cache.mod_revision(key)
        deferred = backlogged and _only_records_a_failover(step, view)
        desired = [] if deferred else self._desired_writes(machine, None if step.deleted else after, view)
        if len(desired) > MAX_DESIRED_WRITES and step.deleted:
            # Delete the record last: without it the remaining desired-state keys would be orphaned.
            return Batch(tuple(desired[:MAX_DESIRED_WRITES]), machine, base_revision, more=True), counter
        writes += desired[:MAX_DESIRED_WRITES]
        if not writes:
            return None, counter
        more = deferred or len(desired) > MAX_DESIRED_WRITES
        batch = Batch(tuple(writes), machine, base_revision, after.epoch, after.seq, more=more, service_change=change)
        return batch, step.epoch_counter

    def _overlaps_other_pool(self, machine: MachineId, view: PoolView) -> bool:
        """Return whether an edge still has a routing command for another pool whose prefixes overlap this pool's.

        The other pool may, for example, be in the process of deletion.
        """
        if view.spec is None:
            return False
        index, own = self._cache.prefix_index(), MachineId(machine.type, pool_name(machine.name))
        return any(index.holders(prefix) - {own} for prefix in view.spec.addresses)

    def _desired_writes(self, machine: MachineId, record: PoolRecord | None, view: PoolView) -> list[Write]:
        """Return the etcd writes that update the agents' desired state for a pool.

        If they exceed the per-transaction limit MAX_DESIRED_WRITES, they are sorted with the most urgent first.
        """
        stored, spec, group = self._cache.desired(machine), view.spec, view.group
        desired = KINDS[machine.type].desired(record, spec, group) if record and spec and group else {}
        if view.siblings:
            desired = with_shard_announcements(desired, view.siblings)
        desired = restrict_desired(desired, view.placement, [x.gateway for x in record.finishing] if record else ())
        desired = {agent: self._safe_for(agent, value) for agent, value in desired.items()}
        changed = (agent for agent, value in desired.items() if stored.get(agent) != value)
        writes = [Write(DesiredKey(*agent, *machine), desired[agent]) for agent in changed]
        writes += [Write(DesiredKey(*agent, *machine), None) for agent in stored if agent not in desired]
        return writes if len(writes) <= MAX_DESIRED_WRITES else sorted(writes, key=_urgency)

    def _safe_for(self, agent: AgentId, desired: EdgePool | NodePool) -> EdgePool | NodePool:
        """Leave the filtered ports out unless the edge is known to be of a supported release.

        Another might open them to everyone. An edge that has been off reads its commands before the leader sees it.
        """
        if not isinstance(desired, EdgePool) or not desired.port_mappings:
            return desired
        if (version := self._cache.version_of(*agent)) and not is_too_old(version):
            return desired
        return replace(desired, port_mappings=tuple(each for each in desired.port_mappings if not each.is_filtered))


def _only_records_a_failover(step: core.Step, view: PoolView) -> bool:
    """Whether `step` adopts a failover that is complete on the pool's only edge, and no client waits for its agents.

    Their desired state can then follow once all such moves are recorded. To them that is no more than a slow watch.
    """
    if view.spec is None or view.spec.locator or view.spec.session_addresses or len(view.edges) > 1:
        return False
    return [entry.event for entry in step.entries] == _ADOPTION


def _urgency(write: Write) -> int:
    """Return the sort key of a desired-state write: edges first, then announcing gateways, other gateways, deletions.

    Edge commands are deleted last, because the edge then drops the removal confirmation that the deletion depends on.
    """
    match write:
        case Write(value=EdgePool()):
            return 0
        case Write(value=NodePool(announce=True)):
            return 1
        case Write(value=NodePool()):
            return 2
        case Write(key=DesiredKey(role="node")):
            return 3
    return 4
