"""Tracks which gateways may send from the prefixes of active-active pools. No I/O.

AllowedIPs know no shards, so a gateway keeps a prefix until its last shard has left and drained.
"""

from collections.abc import Iterable
from collections.abc import Set as AbstractSet
from typing import NamedTuple

from fsm.fence import FenceState
from fsm.ports import Clock
from fsm.records import EdgePool


class _Drain(NamedTuple):
    gateway: str | None
    until_s: float


class SharedPrefixes:
    """Tells a move of one shard what it must leave to the others."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._fence: FenceState | None = None
        self._sharded: set[str] = set()
        self._owned: dict[str | None, set[str]] = {}
        self._draining: dict[str, dict[int, _Drain]] = {}
        """Planned moves by prefix and shard."""

    def update(self, fence: FenceState) -> None:
        """Follow the accepted commands. Prefixes that have just lost their shards count too, for their removal."""
        if fence is self._fence:
            return
        commands = [accepted.command for accepted in fence.pools.values()] if fence.shard_floor else []
        before, self._sharded = self._sharded, {p for each in commands if each.is_sharded for p in each.prefixes}
        self._draining = {prefix: each for prefix, each in self._draining.items() if prefix in self._sharded}
        self._fence, self._owned, tracked = fence, {}, before | self._sharded
        for command in commands if tracked else ():
            self._owned.setdefault(command.owner, set()).update(tracked.intersection(command.prefixes))

    def begin_move(self, previous: EdgePool | None, command: EdgePool, linger_s: float) -> None:
        """After a planned move of a shard, let its old owner send for at most `linger_s`."""
        if previous is None or not command.is_sharded:
            return
        if not command.planned or not command.prefixes:
            self.end_moves([previous])
        elif previous.owner != command.owner:
            drain = _Drain(previous.owner, self._clock.now() + linger_s)
            for prefix in command.prefixes:
                self._draining.setdefault(prefix, {})[command.shard] = drain

    def end_moves(self, commands: Iterable[EdgePool]) -> None:
        for command in commands if self._draining else ():
            for prefix in command.prefixes:
                self._draining.get(prefix, {}).pop(command.shard, None)

    def needed_by(self, gateway: str) -> AbstractSet[str]:
        """Return the prefixes that must not be revoked from `gateway`."""
        draining = (prefix for prefix in self._draining if self._draining_shards(prefix, gateway))
        return self._owned.get(gateway, set()).union(draining)

    def allowed_for(self, command: EdgePool, gateway: str, allowed_ips: frozenset[str]) -> frozenset[str]:
        """Return the shard's prefixes in a gateway's `allowed_ips`, except those that it has for another shard."""
        prefixes = allowed_ips.intersection(command.prefixes)
        if gateway == command.owner:
            return prefixes
        unowned = prefixes - self._owned.get(gateway, set())
        return frozenset(p for p in unowned if not (by := self._draining_shards(p, gateway)) or command.shard in by)

    def _draining_shards(self, prefix: str, gateway: str) -> list[int]:
        drains, now = self._draining.get(prefix, {}).items(), self._clock.now()
        return [shard for shard, drain in drains if drain.gateway == gateway and now < drain.until_s]
