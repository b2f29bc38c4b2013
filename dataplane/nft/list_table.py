"""The table ``inet bgplb_lists``: an edge's long address lists as sets, and the rules that use them.

nft needs about a second to write or list 50,000 ranges. This table is therefore changed in place, and filled and
checked through netlink. A set is named after its content, so it outlives rule changes and restarts.
"""

import asyncio
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import closing
from itertools import chain, cycle, zip_longest

from dataplane.netlink import wire
from dataplane.nft import netlink
from dataplane.nft.matches import family
from dataplane.nft.netlink import Attr, Message
from dataplane.nft.owned import OwnedTable
from dataplane.nft.rules import FAMILY, Chain, ruleset_of
from dataplane.nft.set_members import SetMembers
from fsm.numbers import NftTable
from fsm.records.address_lists import ADDRESS_BITS, Ranges

TABLE = f"{FAMILY} {NftTable.LISTS}"
_DEADLINE_S = 60.0
_INTERVAL_END = wire.attribute(Attr.ELEMENT_FLAGS, (1).to_bytes(4))
_BOUNDS_PER_TRANSACTION = 1000
"""The kernel does not yield during a transaction. One for a whole list would stop BFD on that CPU for over a second."""

Bound = tuple[int, bool]
"""An address, and whether it is the first after a range instead of the first in it."""
_NFT_START: Bound = 0, True
"""nft puts it in front of the first range when it fills a set itself, as from a saved rule set."""


class ListTable:
    """Methods raise DataplaneError."""

    def __init__(self, namespace: str | None = None) -> None:
        self._namespace = namespace
        self._lock = asyncio.Lock()
        self._table = OwnedTable(TABLE, namespace, deadline_s=_DEADLINE_S, large_sets=True)
        self._checked: dict[str, int] = {}
        """The table's intrusions when each set was last known to be right."""
        self._corrections = 0

    @property
    def writes(self) -> int:
        return self._table.writes + self._corrections

    async def sets(self) -> set[str]:
        """Return the named sets."""
        return set((await self._table.read()).sets)

    async def is_loaded(self, name: str, ranges: Ranges, version: int) -> bool:
        """Whether the set has the ranges of one IP version. They are loaded in ascending order, so the last tells."""
        if not ranges.count(version):
            return True
        last = ranges.bounds[version][-2].to_bytes(ADDRESS_BITS[version] // 8)
        return await asyncio.to_thread(self._contains, name, last)

    async def ensure_set(self, name: str, ranges: Ranges, version: int) -> None:
        """Load the set unless it is there. After another program's change to the table, compare all its elements."""
        intrusions, bounds, bits = self._table.intrusions, ranges.bounds[version], ADDRESS_BITS[version]
        if not (was_loaded := await self.is_loaded(name, ranges, version)):
            body = f"typeof {family(version)} saddr; flags interval;"
            async with self._lock:
                await self._table.change(f"add table {TABLE}\nadd set {TABLE} {name} {{ {body} }}\n")
        elif not bounds or self._checked.get(name, 0) == intrusions:
            return
        with self._table.filling():
            self._corrections += await asyncio.to_thread(self._fill, name, bounds, bits) and was_loaded
        self._checked[name] = intrusions

    async def ensure_rules(self, build: Callable[[Collection[str]], Sequence[Chain]]) -> None:
        """Atomically replace the chains and rules with those that `build` returns for the present sets."""
        async with self._lock:
            sets = await self.sets()
            await self._table.ensure(f"table {TABLE} {{\n{ruleset_of(*build(sets))}}}\n", keep=sets)

    async def retain_sets(self, names: Collection[str]) -> None:
        """Delete all other sets. No rule may use them."""
        self._checked = {name: count for name, count in self._checked.items() if name in names}
        if unused := (await self.sets()).difference(names):
            await self._table.change("".join(f"delete set {TABLE} {name}\n" for name in sorted(unused)))

    async def remove(self) -> None:
        async with self._lock:
            await self._table.remove()

    def _fill(self, name: str, bounds: tuple[int, ...], bits: int) -> bool:
        """Give the set exactly these ranges, without removing a right one. Returns whether it had to be changed."""
        # A range that includes the highest address has no end.
        wanted = [pair for pair in zip(bounds, cycle((False, True))) if not pair[0] >> bits]
        with netlink.connect(self._namespace) as sock:
            present = sorted({_bound(each) for each in netlink.elements(sock, TABLE, name)} - {_NFT_START})
            extra, missing = _difference(present, wanted) if present else ([], wanted)
            for kind, changed in ((Message.DELETE_ELEMENTS, extra), (Message.NEW_ELEMENTS, missing)):
                for start in range(0, len(changed), _BOUNDS_PER_TRANSACTION):
                    elements = _elements(changed[start : start + _BOUNDS_PER_TRANSACTION], bits // 8)
                    fields = {Attr.LIST_SET: netlink.string(name), Attr.LIST_ELEMENTS: elements}
                    netlink.commit(sock, kind, TABLE, fields, f"fill set {name}")
        return bool(extra or missing)

    def _contains(self, name: str, key: bytes) -> bool:
        with closing(SetMembers(self._namespace)) as members:
            return bool(members.ask(FAMILY, NftTable.LISTS, name, key))


def _bound(element: netlink.Fields) -> Bound:
    key = netlink.fields_of(element[Attr.ELEMENT_KEY])[Attr.DATA_VALUE]
    return int.from_bytes(key), bool(int.from_bytes(element.get(Attr.ELEMENT_FLAGS, b"")))


def _difference(present: Sequence[Bound], wanted: Sequence[Bound]) -> tuple[list[Bound], list[Bound]]:
    """Return the bounds of the ranges to delete, and of those to add."""
    there, right = set(_ranges(present)), set(_ranges(wanted))
    return list(chain.from_iterable(sorted(there - right))), list(chain.from_iterable(sorted(right - there)))


def _ranges(bounds: Sequence[Bound]) -> Iterator[tuple[Bound, ...]]:
    """Pair each start with its end, if it has one."""
    starts, ends = ([bound for bound in bounds if bound[1] is is_end] for is_end in (False, True))
    return ((start, end) if end else (start,) for start, end in zip_longest(starts, ends))


def _elements(bounds: Sequence[Bound], size: int) -> bytes:
    """Encode starts and ends of ranges. The address comes last, so all that precedes it is built once."""
    key = netlink.key_attribute(bytes(size))
    heads = [wire.attribute(Attr.LIST_ELEMENT, flags + key)[:-size] for flags in (b"", _INTERVAL_END)]
    return b"".join(heads[is_end] + address.to_bytes(size) for address, is_end in bounds)
