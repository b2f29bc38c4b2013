"""Decides how the pools' clients share a conntrack table that is under pressure, and when an agent counts its entries.

The rule is the dynamic threshold by which switches share a packet buffer: a holder may have `FACTOR` times as many
entries as are still free. One busy client can thus use most of the table, several get equal shares, and room always
remains for everyone who is small.

The table's fill level decides when to count, and costs nothing to read. A count reads every entry and can take seconds,
but budgets change only with a count.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from heapq import nlargest
from math import inf
from typing import NamedTuple, Self

FACTOR = 8
EVICTION_FACTOR = 32
"""A holder that has outrun the agent this far loses what it gained beyond its budget."""
SMALL = 64
"""A holder of fewer entries is never restrained."""
MAX_CLIENTS, MAX_BUDGETS = 64, 128
"""The most clients that count separately, and the most rules."""
OTHERS, OUTBOUND = "many clients", "outbound traffic"

_BYTES_PER_ENTRY = 16_384
"""An entry takes about 400 bytes, so a full table takes 2 to 5 % of the memory."""
_MAX_SIZE = 262_144
"""The kernel's default above 4 GB."""


class Holder(NamedTuple):
    """One client of a pool, all its `OTHERS` together, or its `OUTBOUND` connections."""

    pool: str
    client: str


class Entries(NamedTuple):
    """A holder's conntrack entries. `unanswered` are those that the kernel discards when the table is full."""

    established: int = 0
    unanswered: int = 0
    closed: int = 0

    @property
    def open(self) -> int:
        return self.established + self.unanswered


class Plan(NamedTuple):
    """By holder: its established entries, how many it may add until the next plan, and how many it loses."""

    held: Mapping[Holder, int] = {}
    allowances: Mapping[Holder, int] = {}
    evictions: Mapping[Holder, int] = {}
    heavy: tuple[Holder, ...] = ()
    """Those that cause the pressure, the largest first."""


def table_size(memory_bytes: int) -> int:
    """Return the number of entries for a host with this much memory."""
    return min(_MAX_SIZE, 1 << (memory_bytes // _BYTES_PER_ENTRY - 1).bit_length())


def reserve(size: int) -> int:
    """Return the entries that no budget covers, for the host's own connections."""
    return min(size // 16, 1024)


def plan(size: int, foreign: int, entries: Mapping[Holder, Entries], growth: int, before: Plan | None) -> Plan:
    """Plan for a table of `size`, from which the closed `entries` were just deleted.

    `foreign` counts the established entries that belong to no pool. `growth` is what the table is expected to gain
    until the next plan. Without a plan `before`, any connection may be old, so the largest holder loses only what
    frees the reserve twice over.
    """
    held = Counter[Holder]()
    seen = Counter[Holder]()
    for holder, own in entries.items():
        # A budget that counted forged SYNs would refuse the real clients.
        held[holder] = own.established
        seen[holder] = own.established + own.closed + (0 if holder.client == OTHERS else own.unanswered)
    free = size - reserve(size) - foreign - held.total()
    largest = [each for each in nlargest(MAX_BUDGETS, seen, key=seen.__getitem__) if seen[each] >= SMALL]
    room = {each: (FACTOR * free - held[each]) // (FACTOR + 1) for each in largest}
    # The growth of the table may be a flood of forged SYNs, so it does not count against `OTHERS`.
    expected = {each: seen[each] if each.client == OTHERS else max(seen[each], growth) for each in largest}
    restrained = [each for each in largest if room[each] < 3 * expected[each]]
    allowances = {each: max(room[each], 0) // len(restrained) for each in restrained}
    heavy = tuple(each for each in restrained if 4 * seen[each] >= max(seen[largest[0]], room[each]))
    evictions = {}
    if before is not None:
        gained = {each: held[each] - before.held.get(each, 0) for each in restrained}
    else:
        gained = {each: min(number, reserve(size) - free) for each, number in held.most_common(1) if free < 0}
    for each in sorted(gained, key=gained.__getitem__, reverse=True):
        if gained[each] >= SMALL and held[each] > max(EVICTION_FACTOR * free, reserve(size)):
            evictions[each] = min(gained[each], (held[each] - FACTOR * free) // (FACTOR + 1))
            free += evictions[each]
            held[each] -= evictions[each]
    if evictions:
        remaining = {each: Entries(held[each], 0, seen[each] - held[each]) for each in held}
        return plan(size, foreign, remaining, growth, Plan(held))._replace(evictions=evictions)
    return Plan(held, allowances, evictions, heavy)


PRESSURE = 0.8
"""Nothing is restrained while the table is expected to stay below this share of its size."""
REPORT_S = 6.0
QUIET_REPORT_S, QUIET_ENTRIES = 30.0, 256
"""On an idle site with fewer entries than this. A count walks all buckets, and scanners change every report."""
ROUTINE_SHARE, URGENT_SHARE = 0.005, 0.2
"""The share of a CPU that counting may take without pressure, and under pressure."""
MIN_PAUSE_S, STEADY_FACTOR = 1.0, 5
MAX_COST_S, MAX_ROUTINE_PAUSE_S = 2.0, 60.0
"""A count that a stall has held up must not postpone the next for long."""
RATE_DECAY = 0.8
"""For each tick. A flood stands still while it is refused, and must not be forgotten at once."""


@dataclass(frozen=True)
class Level:
    """A table's fill level, read every `tick_s`, and what the last count left."""

    tick_s: float
    size: int = 0
    entries: int = 0
    rate: float = 0.0
    """Entries gained per second."""
    read_s: float = -inf
    cost_s: float = 0.0
    counted_entries: int = 0
    trigger: int = 0
    """After a count under pressure, the expected entries that call for the next. Otherwise 0."""

    def read(self, now_s: float, entries: int, size: int) -> Self:
        rate = (entries - self.entries) / max(now_s - self.read_s, self.tick_s)
        return replace(self, size=size, entries=entries, rate=max(rate, RATE_DECAY * self.rate), read_s=now_s)

    def counted(self, cost_s: float, deleted: int) -> Self:
        entries = self.entries - deleted
        halfway = (entries + self.size - reserve(self.size)) // 2
        trigger = halfway if self.is_tight else 0
        return replace(self, entries=entries, counted_entries=entries, cost_s=min(cost_s, MAX_COST_S), trigger=trigger)

    @property
    def urgent_pause_s(self) -> float:
        return max(MIN_PAUSE_S, self.cost_s / URGENT_SHARE)

    @property
    def growth(self) -> int:
        """What the table may gain until the count after the next."""
        return round(self.rate * 2 * (self.urgent_pause_s + self.tick_s))

    @property
    def is_tight(self) -> bool:
        return self.entries + self.growth >= PRESSURE * self.size


class Activity(NamedTuple):
    """Whether there are budgets, refusals since the last count, and clients to report."""

    has_budgets: bool = False
    over_budget: bool = False
    over_limit: bool = False
    has_clients: bool = False
    is_site_idle: bool = False


class State(NamedTuple):
    name: str
    applies: Callable[[Level, Activity], bool]
    pause_s: Callable[[Level], float]
    """From the start of one count to the start of the next."""


def _nears_reserve(level: Level, _: Activity) -> bool:
    """Whether the reserve is in danger unless a count begins now, as when a client without a budget arrives."""
    expected = level.entries + level.rate * (level.cost_s + 2 * level.tick_s)
    return level.entries >= level.counted_entries + SMALL and expected >= level.size - reserve(level.size)


def _is_full(level: Level, activity: Activity) -> bool:
    return activity.has_budgets or (level.is_tight and level.entries + level.growth >= level.trigger)


def _is_filling(level: Level, activity: Activity) -> bool:
    return _is_full(level, activity) and (level.growth >= SMALL or activity.over_budget)


def _is_quiet(level: Level, activity: Activity) -> bool:
    is_small = max(level.entries, level.counted_entries) < QUIET_ENTRIES
    return activity.is_site_idle and activity.has_clients and is_small and not level.trigger


def _steady_pause_s(level: Level) -> float:
    return STEADY_FACTOR * level.urgent_pause_s


def _routine_pause_s(level: Level) -> float:
    return max(REPORT_S - level.tick_s / 2, min(level.cost_s / ROUTINE_SHARE, MAX_ROUTINE_PAUSE_S))


STATES = (
    State("critical", _nears_reserve, lambda level: min(level.urgent_pause_s, level.cost_s + level.tick_s / 2)),
    State("filling", _is_filling, lambda level: level.urgent_pause_s),
    State("full", _is_full, _steady_pause_s),  # a table may stay so for days
    State("limiting", lambda _, activity: activity.over_limit, _steady_pause_s),
    State("quiet", _is_quiet, lambda level: QUIET_REPORT_S - level.tick_s / 2),
    State("routine", lambda level, activity: activity.has_clients or level.trigger > 0, _routine_pause_s),
    State("idle", lambda *_: True, lambda _: inf),
)
"""The first that applies is the table's state."""


def state_of(level: Level, activity: Activity) -> State:
    return next(each for each in STATES if each.applies(level, activity))
