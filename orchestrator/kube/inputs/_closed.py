"""Chooses the claimed addresses that the edges close to clients.

MetalLB cannot keep an address for one Service, so another may have it for a moment while it returns to its owner.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from math import inf

from fsm.overlap import aggregate
from fsm.records import PoolSpec
from fsm.records._claims import MAX_CLOSED
from orchestrator.kube.services._claims import PREFIX

PROXY_SYNC_S = 1.5
"""How long an address stays closed after its claim has ended, so that kube-proxy forgets an interim holder."""


@dataclass(eq=False)
class ClosedAddresses:
    outstanding: Callable[[PoolSpec], Iterable[tuple[str, tuple[str, ...]]]]
    """A pool's addresses that wait for their owners, with those."""
    due_s: float = inf
    """When `update` must be called again."""
    _opens_s: dict[tuple[str, str], float] = field(default_factory=dict)
    """By (pool, address)."""

    def update(self, claimed: Iterable[PoolSpec], now_s: float) -> dict[str, tuple[str, ...]]:
        """Return the closed prefixes by pool. `claimed` includes every pool that has a claimed address."""
        self._opens_s = {key: min(at_s, now_s + PROXY_SYNC_S) for key, at_s in self._opens_s.items() if at_s > now_s}
        for pool in claimed:
            other_uses = {each.address for each in pool.forwards}
            other_uses.update(each.to for each in (pool.outbound.hosts if pool.outbound else ()))
            for address, owners in self.outstanding(pool):
                if address not in other_uses and all(owner.startswith(PREFIX) for owner in owners):
                    self._opens_s[pool.name, address] = inf
        self.due_s = min(self._opens_s.values(), default=inf)
        by_pool: dict[str, list[str]] = {}
        for name, address in self._opens_s:
            by_pool.setdefault(name, []).append(address)
        return {name: aggregate(addresses)[:MAX_CLOSED] for name, addresses in by_pool.items()}
