"""The table ``inet bgplb_lists``: an edge's long address lists as sets, and the rules that use them.

nft needs about a second to write or list 50,000 ranges. This table is therefore changed in place, and filled and
checked through netlink. A set is named after its content, so it outlives rule changes and restarts.
"""

import asyncio
import json
from collections.abc import Callable, Collection
from contextlib import closing
from itertools import cycle

from dataplane.nft import _netlink
from dataplane.nft._netlink import Attr, Message
from dataplane.nft._owned import OwnedTable
from dataplane.nft._set_members import SetMembers
from dataplane.nft.matches import family
from dataplane.nft.rules import FAMILY, Json
from dataplane.rtnetlink import wire
from fsm._numbers import NftTable
from fsm.records._address_lists import ADDRESS_BITS, Ranges

TABLE = f"{FAMILY} {NftTable.LISTS}"
_DEADLINE_S = 60.0
_INTERVAL_END = wire.attribute(Attr.ELEMENT_FLAGS, (1).to_bytes(4))
_BOUNDS_PER_TRANSACTION = 1000
"""The kernel does not yield during a transaction. One for a whole list would stop BFD on that CPU for over a second."""


class ListTable:
    """Methods raise DataplaneError."""

    def __init__(self, namespace: str | None = None) -> None:
        self._namespace = namespace
        self._lock = asyncio.Lock()
        self._table = OwnedTable(TABLE, namespace, deadline_s=_DEADLINE_S, large_sets=True)

    @property
    def writes(self) -> int:
        return self._table.writes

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
        if not await self.is_loaded(name, ranges, version):
            body = f"typeof {family(version)} saddr; flags interval;"
            async with self._lock:
                await self._table.change(f"add table {TABLE}\nadd set {TABLE} {name} {{ {body} }}\n")
            await asyncio.to_thread(self._fill, name, ranges.bounds[version], ADDRESS_BITS[version])

    async def ensure_rules(self, build: Callable[[Collection[str]], list[Json]]) -> None:
        """Atomically replace the chains and rules with those that `build` returns for the present sets."""
        async with self._lock:
            sets, place = await self.sets(), {"family": FAMILY, "table": NftTable.LISTS}
            commands = [{"add": {kind: body | place}} for each in build(sets) for kind, body in each.items()]
            await self._table.ensure(json.dumps({"nftables": commands}), keep=sets)

    async def retain_sets(self, names: Collection[str]) -> None:
        """Delete all other sets. No rule may use them."""
        unused = ({"family": FAMILY, "table": NftTable.LISTS, "name": x} for x in await self.sets() if x not in names)
        if commands := [{"delete": {"set": each}} for each in unused]:
            await self._table.change(json.dumps({"nftables": commands}))

    async def remove(self) -> None:
        async with self._lock:
            await self._table.remove()

    def _fill(self, name: str, bounds: tuple[int, ...], bits: int) -> None:
        if bounds[-1] >> bits:  # a range that includes the highest address has no end
            bounds = bounds[:-1]
        with _netlink.connect(self._namespace) as sock:
            for start in range(0, len(bounds), _BOUNDS_PER_TRANSACTION):
                elements = _elements(bounds[start : start + _BOUNDS_PER_TRANSACTION], bits // 8)
                fields = {Attr.LIST_SET: _netlink.string(name), Attr.LIST_ELEMENTS: elements}
                _netlink.commit(sock, Message.NEW_ELEMENTS, TABLE, fields, f"fill set {name}")

    def _contains(self, name: str, key: bytes) -> bool:
        with closing(SetMembers(self._namespace)) as members:
            return bool(members.ask(FAMILY, NftTable.LISTS, name, key))


def _elements(bounds: tuple[int, ...], size: int) -> bytes:
    """Encode alternating starts and ends of ranges. The address comes last, so all that precedes it is built once."""
    key = _netlink.key_attribute(bytes(size))
    heads = [wire.attribute(Attr.LIST_ELEMENT, flags + key)[:-size] for flags in (b"", _INTERVAL_END)]
    return b"".join(head + bound.to_bytes(size) for head, bound in zip(cycle(heads), bounds))
