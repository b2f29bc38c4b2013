"""The table ``inet bgplb_lists``: an edge's long address lists as sets, and the rules that use them.

nft needs about a second to write or list 50,000 ranges. This table is therefore changed in place, and filled and
checked through netlink. A set is named after its content, so it outlives rule changes and restarts.
"""

import asyncio
import json
from collections.abc import Callable, Collection
from contextlib import closing
from itertools import cycle

from dataplane.nft import program
from dataplane.nft._set_members import SetMembers
from dataplane.nft.inventory import _commit, _objects, tables
from dataplane.nft.matches import family
from dataplane.nft.rules import FAMILY, Json
from dataplane.rtnetlink import wire
from dataplane.rtnetlink.transport import NETLINK_NETFILTER, NetlinkSocket
from fsm._numbers import NftTable
from fsm.records._address_lists import ADDRESS_BITS, Ranges

TABLE = f"{FAMILY} {NftTable.LISTS}"
_DEADLINE_S = 60.0
_GETCHAIN, _GETRULE, _GETSET = (10 << 8 | kind for kind in (4, 7, 10))
_TABLE_NAME, _SET_NAME, _CHAIN_NAME = 1, 2, 3
_NEWSETELEM = 10 << 8 | 12
_ELEMENTS = _FLAGS = 3
_ELEMENT = _KEY = _VALUE = 1
_INTERVAL_END = wire.attribute(_FLAGS, (1).to_bytes(4))
_BOUNDS_PER_TRANSACTION = 1000
"""The kernel does not yield during a transaction. One for a whole list would stop BFD on that CPU for over a second."""
_INET = bytes([1, 0, 0, 0])

Attributes = dict[int, bytes]


class ListTable:
    """Methods raise DataplaneError."""

    def __init__(self, namespace: str | None = None) -> None:
        self._namespace = namespace
        self.writes = 0
        self._lock = asyncio.Lock()
        self._written: tuple[list[Json], list[Attributes]] | None = None
        """The last chains and rules, and the rules that the kernel then showed."""

    async def sets(self) -> set[str]:
        """Return the named sets."""
        return {name for name in await self._names(_GETSET, _SET_NAME) if not name.startswith("__")}

    async def is_loaded(self, name: str, ranges: Ranges, version: int) -> bool:
        """Whether the set has the ranges of one IP version. They are loaded in ascending order, so the last tells."""
        if not ranges.count(version):
            return True
        last = ranges.bounds[version][-2].to_bytes(ADDRESS_BITS[version] // 8)
        return await asyncio.to_thread(self._contains, name, last)

    async def ensure_set(self, name: str, ranges: Ranges, version: int) -> None:
        if not await self.is_loaded(name, ranges, version):
            await self._load(
                f"add table {TABLE}\nadd set {TABLE} {name} {{ typeof {family(version)} saddr; flags interval; }}\n"
            )
            await asyncio.to_thread(self._fill, name, ranges.bounds[version], ADDRESS_BITS[version])

    async def ensure_rules(self, build: Callable[[Collection[str]], list[Json]]) -> None:
        """Atomically replace the chains and rules with those that `build` returns for the present sets."""
        async with self._lock:
            objects = build(await self.sets())
            if self._written == (objects, await self._read(_GETRULE)):
                return
            table = {"table": {"family": FAMILY, "name": NftTable.LISTS}}
            place = {"family": FAMILY, "table": NftTable.LISTS}
            commands: list[Json] = [{"add": table}, {"flush": table}]
            commands += ({"delete": {"chain": place | {"name": x}}} for x in await self._names(_GETCHAIN, _CHAIN_NAME))
            commands += ({"add": {kind: body | place}} for each in objects for kind, body in each.items())
            await self._load(json.dumps({"nftables": commands}))
            rules = await self._read(_GETRULE)
            is_intact = len(rules) == sum("rule" in each for each in objects)
            self._written = (objects, rules) if is_intact else None

    async def retain_sets(self, names: Collection[str]) -> None:
        """Delete all other sets. No rule may use them."""
        unused = ({"family": FAMILY, "table": NftTable.LISTS, "name": x} for x in await self.sets() if x not in names)
        if commands := [{"delete": {"set": each}} for each in unused]:
            await self._load(json.dumps({"nftables": commands}))

    async def remove(self) -> None:
        async with self._lock:
            if TABLE in await asyncio.to_thread(tables, self._namespace):
                await self._load(program.removal(TABLE))

    async def _load(self, script: str) -> None:
        await program.load(TABLE, script, self._namespace, _DEADLINE_S)
        self.writes += 1

    def _fill(self, name: str, bounds: tuple[int, ...], bits: int) -> None:
        head = (
            _INET
            + wire.attribute(_TABLE_NAME, f"{NftTable.LISTS}\0".encode())
            + wire.attribute(_SET_NAME, f"{name}\0".encode())
        )
        if bounds[-1] >> bits:  # a range that includes the highest address has no end
            bounds = bounds[:-1]
        with closing(NetlinkSocket(NETLINK_NETFILTER, self._namespace)) as sock:
            for start in range(0, len(bounds), _BOUNDS_PER_TRANSACTION):
                elements = _elements(bounds[start : start + _BOUNDS_PER_TRANSACTION], bits // 8)
                _commit(sock, _NEWSETELEM, head + wire.attribute(_ELEMENTS, elements), f"fill set {name}")

    def _contains(self, name: str, key: bytes) -> bool:
        with closing(SetMembers(self._namespace)) as members:
            return bool(members.ask(FAMILY, NftTable.LISTS, name, key))

    async def _names(self, kind: int, attribute: int) -> list[str]:
        return [each[attribute][:-1].decode() for each in await self._read(kind)]

    async def _read(self, kind: int) -> list[Attributes]:
        return await asyncio.to_thread(_objects, kind, TABLE, self._namespace)


def _elements(bounds: tuple[int, ...], size: int) -> bytes:
    """Encode alternating starts and ends of ranges. The address comes last, so all that precedes it is built once."""
    key = wire.attribute(_KEY, wire.attribute(_VALUE, bytes(size)))
    heads = [wire.attribute(_ELEMENT, flags + key)[:-size] for flags in (b"", _INTERVAL_END)]
    return b"".join(head + bound.to_bytes(size) for head, bound in zip(cycle(heads), bounds))
