"""Measures each pool's traffic with kernel counters, and defines the snapshots of an agent's measurements for metrics.

Each pool prefix has a counter, and their increases are added up by pool and IP version.
The work is proportional to the number of pools, so it is done in slices, between which the event loop is free.
"""

from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice

from dataplane.nft.counters import (
    IN_PASSED,
    IN_SEEN,
    OUT_PASSED,
    OUT_SEEN,
    PREFIXES_PER_CHANGE,
    CountersDamaged,
    Group,
    PrefixCounters,
    decode,
    element_of,
)
from dataplane.probe.prober import ProbeState
from fsm.fence import FenceState
from fsm.ports import Clock

BATCH_SIZE = 200
"""Items between two pauses: about half a millisecond of work."""
PAUSE_S = 0.002
_SMALL_GROUP = 3072
"""Up to this many prefixes of one length are in sets of a fixed size, which take 32 kB and are a third faster."""


async def paced_batches[T](items: Iterable[T], clock: Clock, size: int = BATCH_SIZE) -> AsyncIterator[list[T]]:
    """Yield `items` in lists of `size`, pausing after each full one. `items` must not change meanwhile."""
    remaining = iter(items)
    while batch := list(islice(remaining, size)):
        yield batch
        if len(batch) == size:
            await clock.sleep(PAUSE_S)


@dataclass(slots=True)
class Totals:
    """Bytes and packets that were passed on, and packets that were dropped, in one direction."""

    bytes: int = 0
    packets: int = 0
    drops: int = 0


Directions = tuple[Totals, Totals]
"""Inbound and outbound."""


@dataclass(slots=True)
class _Prefix:
    """A counted prefix: the totals to which it contributes, and its kernel counters at the last reading."""

    key: bytes
    totals: Directions
    last: Directions = field(default_factory=lambda: (Totals(), Totals()))


class Meter:
    """Measures each pool's traffic on one host. Its methods raise DataplaneError, and must not run concurrently.

    `pools` has the totals by pool and IP version. They never decrease while the pool has a prefix of that version.
    """

    def __init__(self, counters: PrefixCounters, clock: Clock) -> None:
        self._counters, self._clock = counters, clock
        self.measures_drops = IN_SEEN in counters.points, OUT_SEEN in counters.points
        """Inbound and outbound."""
        self.pools: dict[str, dict[int, Directions]] = {}
        self._prefixes: dict[str, Sequence[str]] = {}
        self._groups: dict[Group, dict[bytes, _Prefix]] = {}
        self._installed = False
        """Whether the kernel's table matches `_groups`."""
        self._capacity = _SMALL_GROUP

    @property
    def size(self) -> int:
        """The number of counted prefixes."""
        return sum(map(len, self._groups.values()))

    def reinstall(self) -> None:
        """Make the next `set_pools` replace the kernel's table. The totals continue."""
        self._installed = False

    async def set_pools(self, pools: Iterable[tuple[str, Sequence[str]]]) -> None:
        """Count exactly these (pool, prefixes). The counters of prefixes that stay are not touched."""
        desired: dict[str, Sequence[str]] = {}
        changed: list[str] = []
        async for batch in paced_batches(pools, self._clock):
            desired.update(batch)
            changed += [pool for pool, prefixes in batch if self._prefixes.get(pool) != prefixes]
        async for names in paced_batches(self._prefixes, self._clock):
            changed += [pool for pool in names if pool not in desired]
        if self._installed and not changed:
            return
        if not self._installed:
            await self._counters.remove()
            self._groups = {}
        self._installed = False  # until all changes have succeeded
        await self._update(desired, changed)
        self._installed = True

    async def _update(self, desired: dict[str, Sequence[str]], changed: Iterable[str]) -> None:
        async for names in paced_batches(changed, self._clock, BATCH_SIZE // 4):
            for pool in names:
                versions, old = {6 if ":" in cidr else 4 for cidr in desired.get(pool, ())}, self.pools.pop(pool, {})
                if versions:
                    self.pools[pool] = {version: old.get(version) or (Totals(), Totals()) for version in versions}
        self._prefixes = desired
        groups: dict[Group, dict[bytes, _Prefix]] = {}
        listed = ((pool, prefix) for pool, prefixes in desired.items() for prefix in prefixes)
        async for batch in paced_batches(listed, self._clock, BATCH_SIZE // 2):
            for pool, prefix in batch:
                group, key = element_of(prefix)
                totals = self.pools[pool][group.version]
                counted = self._groups.get(group, {}).get(key) or _Prefix(key, totals)
                counted.totals = totals
                groups.setdefault(group, {})[key] = counted
        if self._capacity and any(len(prefixes) > self._capacity for prefixes in groups.values()):
            await self._outgrow()
        await self._counters.set_groups(groups, self._capacity)
        for group, current in groups.items():
            before = self._groups.get(group, {})
            await self._change("delete", group, before, current)
            await self._change("add", group, current, before)
        self._groups = groups

    async def _outgrow(self) -> None:
        """Take the last counts from the sets of a fixed size, and remove them for good."""
        await self.read()
        await self._counters.remove()
        for prefix in (each for prefixes in self._groups.values() for each in prefixes.values()):
            prefix.last = Totals(), Totals()
        self._groups, self._capacity = {}, 0

    async def _change(self, verb: str, group: Group, keys: Iterable[bytes], exclude: dict[bytes, _Prefix]) -> None:
        due: list[bytes] = []
        async for batch in paced_batches(keys, self._clock, 10 * BATCH_SIZE):
            due += [key for key in batch if key not in exclude]
        async for batch in paced_batches(due, self._clock, PREFIXES_PER_CHANGE):
            await self._counters.change(verb, group, batch)

    async def read(self) -> None:
        """Add the kernel counters' increases to the totals. Raises CountersDamaged if counters are missing."""
        if not self._groups:
            await self._counters.remove()  # a firewall's reload may have brought an old table back
        for group, prefixes in self._groups.items():
            dump = await self._counters.dump(group)
            for direction, (before, after) in enumerate(((IN_SEEN, IN_PASSED), (OUT_SEEN, OUT_PASSED))):
                sizes, passed = await self._decoded(dump[after], group)
                seen = (await self._decoded(dump[before], group))[1] if before in dump else passed
                async for batch in paced_batches(prefixes.values(), self._clock):
                    for prefix in batch:
                        counts = sizes.pop(prefix.key, None), passed.get(prefix.key), seen.get(prefix.key)
                        _add(prefix.totals[direction], prefix.last[direction], *counts)

    async def _decoded(self, messages: Sequence[bytes], group: Group) -> tuple[dict[bytes, int], dict[bytes, int]]:
        """Return the bytes and the packets of a set's elements, by key."""
        sizes: dict[bytes, int] = {}
        packets: dict[bytes, int] = {}
        elements = (element for message in messages for element in decode(message, group))
        async for batch in paced_batches(elements, self._clock, 4 * BATCH_SIZE):
            for key, size, count in batch:
                sizes[key], packets[key] = size, count
        return sizes, packets


def _add(totals: Totals, last: Totals, size: int | None, passed: int | None, seen: int | None) -> None:
    if size is None or passed is None or seen is None or passed < last.packets:
        raise CountersDamaged("counters of pool prefixes were removed or reset")
    # `passed` was read later than `seen`, so their difference is a lower bound. The highest one is the best.
    drops = max(last.drops, seen - passed)
    totals.bytes += size - last.bytes
    totals.packets += passed - last.packets
    totals.drops += drops - last.drops
    last.bytes, last.packets, last.drops = size, passed, drops


@dataclass(frozen=True, slots=True)
class EdgeReadings:
    """An edge's measurements. `probes` is keyed by gateway; `overruns` counts losses of kernel route events."""

    fence: FenceState
    probes: Mapping[str, ProbeState | None]
    overruns: int


@dataclass(frozen=True, slots=True)
class NodeReadings:
    """`handshakes` maps each edge to the Unix time of its last WireGuard handshake."""

    handshakes: Mapping[str, float | None]
    tunnel_resets: int


@dataclass(frozen=True, slots=True)
class TrafficReadings:
    """The traffic of each pool and IP version. `measures_drops` is for inbound and outbound traffic."""

    pools: Mapping[str, Mapping[int, Directions]] = field(default_factory=dict)
    measures_drops: tuple[bool, bool] = (True, True)
    failing: bool = False


def has_measurements(probe: ProbeState) -> bool:
    """Whether a tunnel's RTT, jitter and loss are current. They stand still while it is silent."""
    window = probe.stats
    return window.round_trip_s is not None and probe.status != "unknown" and (probe.status != "failing" or window.lossy)
