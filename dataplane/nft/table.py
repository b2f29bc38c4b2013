"""Atomically replaces and reads back the table ``inet bgplb``.

It runs the nft program: no call is on the failover path, and libnftables is GPL-2.0-only.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar, cast

from dataplane.errors import KernelError, KernelRefused
from dataplane.nft import named_maps, program
from dataplane.nft.foreign import ForeignRule, MarkUsage, find_conflicts
from dataplane.nft.rules import FAMILY, TABLE, normalise, ruleset_of, transaction

_T = TypeVar("_T")


class Nft:
    """One namespace's table ``inet bgplb``, or `table` in its place. Other tables are never touched."""

    def __init__(
        self,
        namespace: str | None = None,
        deadline_s: float = 5.0,
        table: str = TABLE,
        generation: Callable[[], bytes] | None = None,
    ) -> None:
        """`generation` returns the kernel's ID of the whole ruleset. While that stays, nothing is listed again."""
        self._generation = generation
        self._cache: dict[str, tuple[object, Any]] = {}
        self._table, self._qualified = table, f"{FAMILY} {table}"
        self._has_typeof = False
        self._namespace = namespace
        self._deadline_s = deadline_s
        self._applied_by_listing: dict[str, str] = {}
        self._lock = asyncio.Lock()

    async def read(self) -> str | None:
        """Return the normalised table, or None if it does not exist.

        If it is unchanged since `apply`, the applied ruleset is returned, even if this nft version lists it
        differently.
        """
        try:
            normalised = await self._cached(self._list)
        except program.UnreadableTable:  # left by an earlier release with a newer nft
            return ruleset_of((), ())
        except KernelRefused as error:
            if "No such file or directory" in str(error):
                return None
            raise
        return self._applied_by_listing.get(normalised, normalised)

    async def apply(self, ruleset: str | None) -> None:
        """Replace the table with `ruleset` (see :mod:`dataplane.nft.rules`) in one transaction; None deletes it.

        Raises KernelRefused with nft's message if it is rejected. The old table then stays.
        """
        if ruleset is None:
            await program.load(self._qualified, program.removal(self._qualified), self._namespace, self._deadline_s)
            return
        commands = transaction(named_maps.named(ruleset) if await self._needs_named_maps(ruleset) else ruleset)
        await program.load(self._qualified, self._renamed(commands), self._namespace, self._deadline_s)
        self._applied_by_listing = {await self._list(): ruleset}

    async def ensure(self, ruleset: str | None) -> bool:
        """Apply `ruleset` if the table differs from it, and return whether it did."""
        async with self._lock:
            if await self.read() == ruleset:
                return False
            await self.apply(ruleset)
            if await self.read() != ruleset:
                raise KernelError(f"table {FAMILY} {self._table} was changed by another program during the update")
            return True

    def ruleset_id(self) -> bytes | None:
        """Return a value that changes with every transaction on any table, or None if that is unknown."""
        return self._generation() if self._generation else None

    async def conflicts(self, ours: MarkUsage) -> tuple[ForeignRule, ...]:
        """Return the foreign rules that conflict with our marks. Expensive: it lists the whole ruleset."""
        return await self._cached(self._conflicts, ours)

    async def _conflicts(self, ours: MarkUsage) -> tuple[ForeignRule, ...]:
        return find_conflicts(await program.list_ruleset(self._namespace, self._deadline_s, as_json=True), ours)

    async def _cached(self, read: Callable[..., Awaitable[_T]], *arguments: object) -> _T:
        if self._generation is None:
            return await read(*arguments)
        inputs = self._generation(), arguments  # first, so that a change during the read is not missed
        if (entry := self._cache.get(read.__name__)) is None or entry[0] != inputs:
            entry = self._cache[read.__name__] = inputs, await read(*arguments)
        return cast(_T, entry[1])

    def _renamed(self, commands: str) -> str:
        for key in ("table", "name") if self._table != TABLE else ():
            commands = commands.replace(f'"{key}": "{TABLE}"', f'"{key}": "{self._table}"')
        return commands

    async def _list(self) -> str:
        listing = await program.list_object(
            "table", self._qualified, namespace=self._namespace, deadline_s=self._deadline_s
        )
        return normalise(named_maps.inlined(listing) if await self._needs_named_maps(listing) else listing)

    async def _needs_named_maps(self, ruleset: str) -> bool:
        if not named_maps.has_maps(ruleset):
            return False
        # A refusal is not cached: nft may be upgraded.
        self._has_typeof = self._has_typeof or await program.accepts(named_maps.typeof_probe(), self._namespace)
        return self._has_typeof
