"""Distributes the address lists: to each edge, and to the gateways for an edge that is away while they change."""

from collections.abc import Collection, Iterator, Sequence

from fsm.derived import Derived
from fsm.keys import DesiredKey, MachineId
from fsm.pool.effects import Write
from fsm.records import EdgePoolReport, PoolSpec
from fsm.records.address_lists import LIST_TYPE, Lists
from fsm.records.forwarding import digest
from fsm.records.gateway_filters import FILTER_TYPE, GatewayFilter
from fsm.types import Heartbeat
from orchestrator.store.cache import StoreCache


class ListDistributor:
    """Gives each edge the long address lists of its pools. An edge may read only its own keys, so each has a copy."""

    def __init__(self, cache: StoreCache) -> None:
        self._cache = cache
        self._users = Derived[str, PoolSpec](lambda pool: pool if any(x.lists for x in pool.port_mappings) else None)

    def with_lists(
        self, intended: Sequence[Write], lists: Lists, further: Collection[DesiredKey] = (), *, may_delete: bool
    ) -> list[Write]:
        """Add the lists' writes to those of the specs. `lists` are the manifests', and `further` the gateways' keys.

        A pool's spec is left for a later pass until its lists are stored, so that no command precedes its list.
        """
        stored = self._cache.address_lists
        wanted = {key for pool in self._users.of(self._cache.pool_specs()).values() for key in self._keys(pool)}
        wanted.update(further)
        writes = []
        for write in intended:
            needed = set(self._keys(write.value)) if isinstance(write.value, PoolSpec) else set()
            wanted |= needed
            if all(key in stored or key.name not in lists for key in needed):
                writes.append(write)
        # Without valid manifests, a new edge gets the copy of another.
        contents = {key.name: packed for key, packed in stored.items()}
        contents |= {digest: ranges.packed for digest, ranges in lists.items()}
        for key in sorted(wanted, key=repr):
            if key.name in contents and stored.get(key) != contents[key.name]:
                writes.append(Write(key, contents[key.name]))
        if may_delete:
            writes += (Write(key, None) for key in stored if key not in wanted)
        return writes

    def _keys(self, pool: PoolSpec) -> Iterator[DesiredKey]:
        group = self._cache.groups().get(pool.gateway_ref)
        for ref in (ref for mapping in pool.port_mappings for ref in mapping.lists):
            for edge in group.edges if group else ():
                yield DesiredKey("edge", edge.name, LIST_TYPE, ref.digest)


class GatewayFilters:
    """Has the gateways enforce a pool's lists for an edge that is away while they change.

    Such an edge returns with the lists on its disk, and may not reach etcd for a long time. While all edges are
    current, the gateways get nothing, so that a long list or a ban costs them no memory and no traffic.
    """

    def __init__(self, cache: StoreCache) -> None:
        self._cache = cache
        self._filtered = Derived[str, PoolSpec](_if_filtered)
        self._confirmed: dict[tuple[str, str], str] = {}
        """By pool and edge, the last digest that this leader has seen. An edge's report expires with its lease."""
        self._wanted: dict[DesiredKey, GatewayFilter] = {}

    def update(self, now_s: float) -> bool:
        """Find the edges that are behind, and return whether `writes` has changed."""
        before, self._wanted = self._wanted, dict(self._filters(now_s))
        return self._wanted != before

    def _filters(self, now_s: float) -> Iterator[tuple[DesiredKey, GatewayFilter]]:
        groups = {name: group for name, group in self._cache.groups().items() if len(group.edges) > 1}
        pools = self._filtered.of(self._cache.pool_specs()).values() if groups else ()
        held = {(key.name, edge) for key, each in self._cache.gateway_filters.items() for edge in each.edges}
        earlier, self._confirmed = self._confirmed, {}
        for pool in (each for each in pools if each.gateway_ref in groups):
            group, expected = (
                groups[pool.gateway_ref],
                digest(pool.port_mappings, pool.proxy_neighbors, pool.source_nat),
            )
            behind = []
            for edge in (each.name for each in group.edges):
                report = self._cache.pool_reports.get(("edge", edge, MachineId("pool", pool.name)))
                reported = report.mapped if isinstance(report, EdgePoolReport) else ""
                confirmed = self._confirmed[pool.name, edge] = reported or earlier.get((pool.name, edge), "")
                if confirmed != expected and ((pool.name, edge) in held or self._is_away(edge, now_s)):
                    behind.append(edge)
            for gateway in group.gateways if behind else ():
                yield DesiredKey("node", gateway, FILTER_TYPE, pool.name), GatewayFilter((*behind,), pool.port_mappings)

    def _is_away(self, edge: str, now_s: float) -> bool:
        return self._cache.liveness("edge", edge, now_s).heartbeat is not Heartbeat.FRESH

    def list_keys(self) -> set[DesiredKey]:
        """Return the keys of the long lists that the gateways need."""
        return {needed for key, each in self._wanted.items() for needed in _list_keys(key, each)}

    def writes(self) -> list[Write]:
        """A filter is left for a later pass until its lists are stored: without them, it would close its ports."""
        stored, lists = self._cache.gateway_filters, self._cache.address_lists.keys()
        changed = ((key, each) for key, each in self._wanted.items() if stored.get(key) != each)
        ready = [Write(key, each) for key, each in changed if _list_keys(key, each) <= lists]
        return [*ready, *(Write(key, None) for key in stored if key not in self._wanted)]


def _list_keys(key: DesiredKey, filter_: GatewayFilter) -> set[DesiredKey]:
    refs = (ref for mapping in filter_.port_mappings for ref in mapping.lists)
    return {DesiredKey("node", key.agent, LIST_TYPE, ref.digest) for ref in refs}


def _if_filtered(pool: PoolSpec) -> PoolSpec | None:
    return pool if not pool.deleted and any(each.is_filtered for each in pool.port_mappings) else None
