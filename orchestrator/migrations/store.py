"""Migrates etcd's keys from format 1, that of 0.1.0, to the current layout. The leader does this once, in service.

Format 1 has one tunnel config per agent; the current one has one per agent and gateway group. An old key is removed as
soon as the leader has published its successor. Once all are gone, the store's format version is raised.

Each step is derived from the store's current content and is one guarded transaction. The migration therefore has no
state of its own: it can be interrupted anywhere, and any leader continues it.
"""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace

from fsm.ports import Clock
from orchestrator.store.cache import StoreCache
from orchestrator.store.identity.generation import FORMAT, read_meta
from orchestrator.store.port import Change, CreatedAt, Delete, Guard, ModifiedAt, Op, Put, Store, StoreError
from orchestrator.store.schema.keys import Keys
from orchestrator.store.schema.records import RecordError, encode

STEP_INTERVAL_S = 0.5
NO_GROUP = "removed"
"""The group name for the config of an agent that is in no group. The leader then has it remove its tunnels."""


def legacy_config_owner(keys: Keys, key: str) -> tuple[str, str] | None:
    """Return the agent's role and name if `key` holds its tunnel config in the old etcd key layout, else None."""
    if not key.endswith("/base"):
        return None
    match key.removeprefix(keys.prefix).split("/"):
        case ["desired", "edge" | "node" as role, name, "base"] if name:
            return role, name
    return None


class Migrator:
    """Migrates etcd's keys to the current layout while this orchestrator is the leader.

    Run it on every orchestrator and pass watch events to `on_changes`. `leads` returns whether this one is the leader,
    and `guard` makes each write conditional on that.
    """

    def __init__(
        self,
        store: Store,
        keys: Keys,
        cache: StoreCache,
        leads: Callable[[], bool],
        guard: Callable[[], Guard],
        log: Callable[..., object],
    ) -> None:
        self._store, self._keys, self._cache = store, keys, cache
        self._leads, self._guard, self._log = leads, guard, log
        self._meta_key = keys.meta
        self._outdated_meta: Change | None = None
        self._legacy: dict[tuple[str, str], Change] = {}
        self._pending = asyncio.Event()

    def on_changes(self, changes: Iterable[Change]) -> None:
        """Update the set of keys that still need migrating from etcd watch events, and wake `run` if there are any."""
        for change in changes:
            if change.key == self._meta_key:
                self._outdated_meta = None
                with suppress(RecordError):  # the store identity check reports it
                    if change.value is not None and read_meta(change.value, change.key).format < FORMAT:
                        self._outdated_meta = change
            elif agent := legacy_config_owner(self._keys, change.key):
                self._legacy[agent] = change
                if change.value is None:
                    del self._legacy[agent]
        (self._pending.set if self._legacy or self._outdated_meta else self._pending.clear)()

    async def run(self, clock: Clock) -> None:
        """Run migration steps whenever this replica leads and old-format keys remain, until cancelled."""
        failing = False
        while await self._pending.wait():
            try:
                await self.step()
                failing = False
            except StoreError as error:
                if not failing:
                    self._log("store migration interrupted; retrying", reason=str(error))
                failing = True
            await clock.sleep(STEP_INTERVAL_S)

    async def step(self) -> None:
        """As leader, remove each old-format key, then raise the store's format. Raises StoreError."""
        if not self._leads() or self._cache.has_deferred:
            return
        for agent, old in list(self._legacy.items()):
            await self._migrate_config(agent, old)
        if not self._legacy and (stored := self._outdated_meta) and stored.value:
            meta = replace(read_meta(stored.value, stored.key), format=FORMAT)
            if await self._commit(stored, [Put(stored.key, encode(meta))]):
                self._log("store migrated", format=FORMAT)

    async def _migrate_config(self, agent: tuple[str, str], old: Change) -> None:
        if any((key.role, key.agent) == agent for key in self._cache.tunnel_configs):
            await self._commit(old, [Delete(old.key)])
        elif old.value and not self._is_member(*agent):  # a member waits for the leader to publish its new key
            key = self._keys.desired(*agent, "group", NO_GROUP)
            await self._commit(old, [Put(key, old.value), Delete(old.key)], CreatedAt(key, 0))

    def _is_member(self, role: str, name: str) -> bool:
        return any(
            name in (group.gateways if role == "node" else [edge.name for edge in group.edges])
            for group in self._cache.groups().values()
        )

    async def _commit(self, old: Change, ops: list[Op], *guards: Guard) -> bool:
        """Apply `ops` if this replica still leads and the key `old` is unchanged."""
        result = await self._store.txn([self._guard(), ModifiedAt(old.key, old.mod_revision), *guards], ops)
        return result.succeeded
