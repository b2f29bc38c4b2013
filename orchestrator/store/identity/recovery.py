"""Initialises a new store or accepts a restored one: writes a new generation and raises the epoch counter.

The generation is the UUID that identifies an etcd store. Epochs number routing changes, and edge routers reject a
change with a lower epoch than they have seen, so the counter must not fall behind any edge.
"""

from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from logging import WARNING

from fsm.ports import Clock
from fsm.records import AgentRecord, EdgeGatewaySpec
from orchestrator.store.identity.generation import Meta, StoreIdentity, read_meta
from orchestrator.store.port import (
    CreatedAt,
    Guard,
    Indeterminate,
    KeyValue,
    LeaseLost,
    ModifiedAt,
    Put,
    Store,
    Unavailable,
)
from orchestrator.store.schema.admission import admit, highest_plausible_epoch
from orchestrator.store.schema.keys import EDGE_GATEWAY_KIND, Keys
from orchestrator.store.schema.records import RecordError, decode, encode

MAX_LEASE_TTL_S = 60
"""The longest configurable lease TTL, which caps the wait in `wait_out_leases`."""
MARGIN_S = 2.0
"""Extra wait, because TTLs are reported in whole seconds and etcd expires leases slightly late."""


@dataclass(frozen=True, slots=True)
class RecoveryState:
    """A snapshot of an etcd store's UUID, fencing epoch counter and registered daemons, read before recovery."""

    meta: Meta | None
    meta_revision: int
    counter: int
    counter_revision: int
    agents: tuple[AgentRecord, ...]
    edges: frozenset[str]
    """Edges that the accepted intent names, or that have registered."""
    problems: tuple[str, ...] = ()
    """Errors of rejected registrations. Their daemons count as unregistered."""

    def refusing_agents(self) -> tuple[AgentRecord, ...]:
        return tuple(agent for agent in self.agents if agent.refuses)

    def missing_edges(self, expected: Iterable[str]) -> tuple[str, ...]:
        """Return the known or `expected` edges that have not registered in etcd to report their fencing epoch."""
        present = {agent.name for agent in self.agents if agent.role == "edge"}
        return tuple(sorted((self.edges | set(expected)) - present))

    def highest_epoch(self) -> int:
        return highest_plausible_epoch(self.counter, (agent.highest_epoch for agent in self.agents))

    def next_meta(self, generation: str, created: str) -> Meta:
        """Build the metadata record that gives the etcd store the new UUID `generation`.

        The record lists the UUIDs that it replaces: the store's current and earlier ones, and those saved by daemons
        that now reject the store.
        """
        before = [agent.generation for agent in self.refusing_agents()]
        if self.meta is not None:
            before += [self.meta.generation, *self.meta.accepts]
        accepts = tuple(sorted(set(before)))
        return replace(self.meta or Meta(""), generation=generation, created=created, accepts=accepts)


async def wait_out_leases(store: Store, keys: Keys, clock: Clock) -> None:
    """Wait until every daemon registration now in etcd has been renewed or has expired. Raises StoreError.

    A backup contains the edges' registrations, and etcd keeps their leases for one more TTL after a restore. Their
    outdated epochs must not be taken for current ones.
    """
    remaining_s = 0
    for lease in {kv.lease for kv in (await store.list(keys.agents_prefix)).items} - {0}:
        with suppress(LeaseLost):
            remaining_s = max(remaining_s, await store.time_to_live(lease))
    if remaining_s:
        await clock.sleep(min(remaining_s, MAX_LEASE_TTL_S) + MARGIN_S)


async def read_state(store: Store, keys: Keys) -> RecoveryState:
    """Read the store's UUID, epoch counter, registered daemons and edges. Raises StoreError, RecordError."""
    meta, counter = await store.get(keys.meta), await store.get(keys.epoch_counter)
    agents, problems = decode_registrations(keys, (await store.list(keys.agents_prefix)).items)
    edges: set[str] = {agent.name for agent in agents if agent.role == "edge"}
    for kv in (await store.list(f"{keys.specs_prefix}{EDGE_GATEWAY_KIND}/")).items:
        group = decode(kv.value, EdgeGatewaySpec, kv.key)
        edges |= {edge.name for edge in group.edges} if not group.deleted else set()
    return RecoveryState(
        read_meta(meta.value, meta.key) if meta else None,
        meta.mod_revision if meta else 0,
        decode(counter.value, int, counter.key) if counter else 0,
        counter.mod_revision if counter else 0,
        agents,
        frozenset(edges),
        problems,
    )


def decode_registrations(keys: Keys, items: Iterable[KeyValue]) -> tuple[tuple[AgentRecord, ...], tuple[str, ...]]:
    """Decode daemons' registrations from etcd entries. Returns the valid records and an error for each invalid one."""
    agents: list[AgentRecord] = []
    problems: list[str] = []
    for kv in items:
        try:
            agent = admit(keys.parse(kv.key), kv.key, kv.value)
        except (RecordError, ValueError) as error:
            problems.append(str(error))
            continue
        if isinstance(agent, AgentRecord):
            agents.append(agent)
    return tuple(agents), tuple(problems)


async def write_generation(
    store: Store, keys: Keys, state: RecoveryState, meta: Meta, without: Collection[str]
) -> bool:
    """Atomically write the store's new identity (`meta`) and raise its fencing epoch counter to the highest in use.

    Raises ValueError if an edge has not registered and is not listed in `without`.

    Returns False, writing nothing, if either key changed after the snapshot `state` was read.
    """
    missing = [name for name in state.missing_edges(()) if name not in without]
    if missing:
        raise ValueError(f"the highest epoch of {', '.join(missing)} is not known")
    guards = [ModifiedAt(keys.meta, state.meta_revision), ModifiedAt(keys.epoch_counter, state.counter_revision)]
    ops = [Put(keys.meta, encode(meta)), Put(keys.epoch_counter, encode(state.highest_epoch()))]
    return (await store.txn(guards, ops)).succeeded


POLL_INTERVAL_S = 0.05


class StoreInitialiser:
    """Initialises a new etcd store by writing its generation (the UUID that identifies it) to the `meta` key.

    `leads` returns whether this orchestrator is the leader, and `guard` makes the write conditional on that. `used_by`
    lists the registered agents that have used another store; if there are any, initialisation is left to the operator.

    The first leader does this before it writes any other state.
    """

    def __init__(
        self,
        store: Store,
        keys: Keys,
        clock: Clock,
        store_identity: StoreIdentity,
        leads: Callable[[], bool],
        guard: Callable[[], Guard],
        used_by: Callable[[], tuple[str, ...]],
        new_meta: Callable[[], Meta],
        log: Callable[..., None],
    ) -> None:
        self._store, self._keys, self._clock, self._store_identity = store, keys, clock, store_identity
        self._leads, self._guard, self._used_by, self._new_meta = leads, guard, used_by, new_meta
        self._log = log
        self._logged: tuple[str, ...] = ()

    @property
    def is_initialised(self) -> bool:
        return bool(self._store_identity.generation)

    async def run(self) -> None:
        """Wait until the store is initialised, initialising it if this replica leads. Raises Refused, RecordError."""
        while not self.is_initialised:
            try:
                if not await self._store_identity.load_generation(self._store) and self._leads():
                    await self._initialise()
            except Unavailable, Indeterminate:
                pass  # the next read shows whether the write was applied
            await self._clock.sleep(POLL_INTERVAL_S)
        await self._store_identity.persist()

    async def _initialise(self) -> None:
        users = self._used_by()
        if users:
            if users != self._logged:
                reason = "agents are bound to another store: run 'bgplb store accept' ('store init' if not yours)"
                self._log("store not initialised", level=WARNING, reason=reason, agents=list(users))
            self._logged = users
            return
        meta = self._new_meta()
        guards = [CreatedAt(self._keys.meta, 0), self._guard()]
        result = await self._store.txn(guards, [Put(self._keys.meta, encode(meta))])
        if result.succeeded:
            self._log("store initialised", generation=meta.generation)
