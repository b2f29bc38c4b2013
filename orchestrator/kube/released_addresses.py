"""Remembers the addresses of deleted Services, so that a recreated Service gets its address back if it is free."""

from collections import Counter
from collections.abc import Iterable, Sequence

from orchestrator.kube.resources import Json

MOST = 64
"""The maximum number of deleted Services remembered per pool."""


class Memory:
    """The last addresses of deleted Services, by pool. Persisted in each EIPPool's `status.released`."""

    def __init__(self) -> None:
        self._by_pool: dict[str, dict[str, tuple[str, ...]]] = {}

    def keep(self, pool: str, who: str, addresses: Iterable[str]) -> None:
        """Remember the addresses of the deleted Service `who` (NAMESPACE/NAME).

        At the limit, evict the oldest entry of the namespace with the most, so that no tenant can displace the others.
        """
        if not pool or not (had := tuple(sorted(addresses))):
            return
        released = self._by_pool.setdefault(pool, {})
        released.pop(who, None)
        released[who] = had
        if len(released) > MOST:
            (largest, _), *_ = Counter(each.partition("/")[0] for each in released).most_common(1)
            del released[next(each for each in released if each.startswith(f"{largest}/"))]

    def forget(self, pool: str, who: str) -> None:
        """Forget the previous addresses of the Service `who`, once it has been recreated and assigned an address."""
        self._by_pool.get(pool, {}).pop(who, None)

    def of(self, pool: str, who: str) -> tuple[str, ...]:
        """The last addresses of the deleted Service `who`; empty if unknown."""
        return self._by_pool.get(pool, {}).get(who, ())

    def told(self, pool: str) -> list[Json]:
        """Return the pool's deleted Services and their last addresses, as stored in the EIPPool's `status.released`."""
        released = self._by_pool.get(pool, {})
        return [{"service": who, "addresses": list(addresses)} for who, addresses in released.items()]

    def learn(self, pool: str, told: Sequence[Json]) -> None:
        """Load deleted Services' addresses from the EIPPool's `status.released` (`told`), written by an earlier leader.

        Entries already in memory take precedence.
        """
        before = {str(each.get("service")): tuple(map(str, each.get("addresses", ()))) for each in told[:MOST]}
        self._by_pool[pool] = before | self._by_pool.get(pool, {})
