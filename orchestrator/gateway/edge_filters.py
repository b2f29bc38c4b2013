"""Enforces a pool's lists on the clients of an edge that has missed a change of them.

The filters outlast a loss of etcd and a restart, because that edge may return during either. A gateway without etcd
would not see them withdrawn, and would lock out the clients that are allowed later. So it asks the edge's server.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace

from dataplane.errors import DataplaneError
from dataplane.nft.allow_lists import gateway_list_rules, set_name
from dataplane.nft.list_table import ListTable
from dataplane.nft.rules import Chain
from fsm.keys import DesiredKey
from fsm.records import SCHEMA, TunnelConfig
from fsm.records.address_lists import LIST_TYPE, Ranges
from fsm.records.gateway_filters import FILTER_TYPE, GatewayFilter
from orchestrator.agent.controller import Controller
from orchestrator.agent.list_store import ListStore
from orchestrator.agent.persistence import PersistedState
from orchestrator.agent.runtime import AgentRuntime
from orchestrator.store.port import Change
from orchestrator.store.schema.records import decode

PROBLEM = "lists of an absent edge"


@dataclass(frozen=True, slots=True)
class SavedFilters:
    pools: Mapping[str, GatewayFilter] = field(default_factory=dict)
    schema: int = SCHEMA


class EdgeFilters(Controller):
    """It must precede `PortForwards`, so that no port is forwarded without its filter.

    `devices` returns the tunnel of each edge, and `exempt` the addresses from which the edges themselves connect.
    """

    types = frozenset({FILTER_TYPE, LIST_TYPE})

    def __init__(
        self,
        runtime: AgentRuntime,
        saved: PersistedState[SavedFilters],
        lists: ListStore,
        table: ListTable,
        devices: Callable[[], Mapping[str, str]],
        exempt: Callable[[], Iterable[str]],
    ) -> None:
        self._runtime, self._saved, self._lists, self._table = runtime, saved, lists, table
        self._devices, self._exempt = devices, exempt
        self._delivered: tuple[object, set[str]] = None, set()
        self._ranges: dict[str, Ranges] = {}
        self._staged: Mapping[str, GatewayFilter] = {}
        runtime.reconciler.before_table.append(self._write_rules)

    async def setup(self) -> None:
        self._lists.load()

    def on_update(self, key: DesiredKey, change: Change) -> None:
        if key.type == LIST_TYPE:
            self._lists.on_update(key.name, change, self._ranges)
            self._runtime.wake.set()
            return
        others = {pool: each for pool, each in self._saved.state.pools.items() if pool != key.name}
        self._set(
            others | ({} if change.value is None else {key.name: decode(change.value, GatewayFilter, change.key)})
        )
        self._in_store().add(key.name)

    def on_batch_end(self, tunnel_config: TunnelConfig | None) -> None:
        """A store's first batch has all its keys. A filter that it lacks was deleted while this agent was away."""
        if tunnel_config is not None:
            self._set({pool: each for pool, each in self._saved.state.pools.items() if pool in self._in_store()})

    def _in_store(self) -> set[str]:
        """Return the pools whose filters the store has delivered. A replaced or restored one gets a new mirror."""
        mirror = session.mirror if (session := self._runtime.store_session) else None
        if mirror is not self._delivered[0]:
            self._delivered = mirror, set()
        return self._delivered[1]

    def doubts(self, edge: str) -> bool:
        """Whether it filters this edge's clients, and would not hear from etcd if that has ended."""
        if not any(edge in each.edges for each in self._saved.state.pools.values()):
            return False
        session = self._runtime.store_session
        return session is None or bool(session.refusal) or session.lease_remaining_s() <= 0

    def release(self, edge: str) -> None:
        """Stop filtering for an edge whose server has etcd, and finds no filter for it there."""
        if self.doubts(edge):
            pools = self._saved.state.pools.items()
            remaining = {pool: replace(x, edges=tuple(name for name in x.edges if name != edge)) for pool, x in pools}
            self._set({pool: each for pool, each in remaining.items() if each.edges})

    def _set(self, pools: Mapping[str, GatewayFilter]) -> None:
        if pools != self._saved.state.pools:
            self._saved.save_async(SavedFilters(pools))
            self._runtime.wake.set()

    async def prepare(self) -> None:
        """Load the lists, and then write the rules. The previous rules stay in force meanwhile."""
        filters, errors = self._saved.state.pools, {}
        for name, (digest, version) in _sets_of(filters).items():
            try:
                if digest not in self._ranges:
                    self._ranges[digest] = await self._lists.unpack(digest)
                await self._table.ensure_set(name, self._ranges[digest], version)
            except (ValueError, DataplaneError) as error:
                errors[digest] = f"not in force, so its port is closed to that edge: {error}"
        self._runtime.problems.replace_all(f"{PROBLEM}, list", errors)
        self._staged, used = filters, _digests_of(filters)
        self._ranges = {digest: each for digest, each in self._ranges.items() if digest in used}
        await self._write_rules()
        if filters:
            with self._runtime.problems.capture(f"{PROBLEM}, sets"):
                await self._table.retain_sets(_sets_of(filters))

    async def _write_rules(self) -> None:
        """A refusal is a problem, and holds up neither the forwards nor the other edges' clients."""
        with self._runtime.problems.capture(PROBLEM):
            if self._staged:
                whole = {name for name, part in _sets_of(self._staged).items() if await self._is_whole(name, *part)}
                await self._table.ensure_rules(lambda present: self._rules(self._staged, whole.intersection(present)))
            elif not self._saved.state.pools:
                await self._table.remove()

    async def _is_whole(self, name: str, digest: str, version: int) -> bool:
        return digest in self._ranges and await self._table.is_loaded(name, self._ranges[digest], version)

    def _rules(self, filters: Mapping[str, GatewayFilter], sets: Collection[str]) -> list[Chain]:
        devices, ordered = self._devices(), (filters[pool] for pool in sorted(filters))
        pairs = [([devices[edge] for edge in each.edges if edge in devices], each.port_mappings) for each in ordered]
        return gateway_list_rules(pairs, sorted(self._exempt()), sets)

    async def after_apply(self) -> None:
        with self._runtime.problems.capture(f"{PROBLEM}, on disk"):
            self._lists.retain(_digests_of(self._saved.state.pools))
            await self._lists.flush()
            await self._saved.flush()


def _sets_of(filters: Mapping[str, GatewayFilter]) -> dict[str, tuple[str, int]]:
    """Return the digest and the IP version of each set that the filters need, by its name."""
    mappings = (mapping for each in filters.values() for mapping in each.port_mappings)
    return {set_name(x.digest, each.version): (x.digest, each.version) for each in mappings for x in each.lists}


def _digests_of(filters: Mapping[str, GatewayFilter]) -> set[str]:
    return {digest for digest, _ in _sets_of(filters).values()}
