"""Atomically replaces and reads back the table ``inet bgplb``.

It runs the nft program, because libnftables is GPL-2.0-only. A detour waits for that, but no failover does.
"""

import asyncio
from collections.abc import Callable

from dataplane.errors import KernelRefused
from dataplane.nft import named_maps, program
from dataplane.nft.edits import edit
from dataplane.nft.foreign import ForeignRule, MarkUsage, find_conflicts
from dataplane.nft.owned import OnCommit, OwnedTable, RulesRefused, loaded_between
from dataplane.nft.rules import FAMILY, TABLE, normalise, ruleset_of, transaction


class Nft:
    """One namespace's table ``inet bgplb``, or `table` in its place. Other tables are never touched."""

    def __init__(
        self,
        namespace: str | None = None,
        deadline_s: float = 5.0,
        table: str = TABLE,
        generation: Callable[[], bytes] | None = None,
    ) -> None:
        """`generation` returns the kernel's ID of the whole ruleset. `conflicts` lists it after foreign changes."""
        self._generation = generation
        self._conflicts: tuple[bytes, MarkUsage | None, tuple[ForeignRule, ...]] = b"", None, ()
        self._table, self._qualified = table, f"{FAMILY} {table}"
        self._has_typeof = False
        self._namespace = namespace
        self._deadline_s = deadline_s
        self._owned = OwnedTable(self._qualified, namespace, deadline_s=deadline_s)
        self._ruleset: str | None = None
        self._lock = asyncio.Lock()
        self.on_commit: OnCommit = None
        """For the `ensure` that begins while it is set; see `OwnedTable.load`."""

    async def read(self) -> str | None:
        """Return the normalised table, or None if it does not exist.

        If it is unchanged since `apply`, the applied ruleset is returned, even if this nft version lists it
        differently.
        """
        if await self._owned.is_applied():
            return self._ruleset
        try:
            return await self._list() if (await self._owned.read()).exists else None
        except program.UnreadableTable:  # it then differs from any ruleset, and is replaced
            return ruleset_of((), ())
        except KernelRefused as error:
            if "No such file or directory" in str(error):
                return None
            raise

    async def apply(self, ruleset: str | None, on_commit: OnCommit = None) -> None:
        """Replace the table with `ruleset` (see :mod:`dataplane.nft.rules`) in one transaction; None deletes it.

        Raises KernelRefused with nft's message if it is rejected. The old table then stays.
        """
        if ruleset is None:
            await self._owned.remove()
        elif (commands := await self._edit(ruleset)) is not None:
            await self._owned.change(self._renamed(commands), on_commit)
        else:
            await self._owned.load(await self._script(ruleset), on_commit=on_commit)
        self._ruleset = ruleset

    async def _edit(self, ruleset: str) -> str | None:
        """Return the commands that change only what differs, if the table is as it was left."""
        if self._ruleset is None or not await self._owned.is_applied():
            return None
        return edit(self._ruleset, ruleset, (await self._owned.read()).handles)

    async def ensure(self, ruleset: str | None) -> bool:
        """Apply `ruleset` if the table differs from it, and return whether it did."""
        on_commit = self.on_commit
        async with self._lock:
            if await self._is_in_force(ruleset):
                return False
            await self.apply(ruleset, on_commit)
            return True

    async def _is_in_force(self, ruleset: str | None) -> bool:
        """An earlier process may have written the table. That is found out once, from nft's listing."""
        content = await self._owned.read()
        if ruleset is None:
            return not content.exists
        if self._ruleset is None and not content.is_dormant and await self.read() == ruleset:
            self._owned.adopt(content)
            self._ruleset = ruleset
        return ruleset == self._ruleset and await self._owned.is_applied()

    async def refusal_of(self, ruleset: str) -> RulesRefused | None:
        """Return why `apply` would be refused, if it would. Nothing is changed."""
        return await self._owned.refusal_of(await self._script(ruleset))

    def ruleset_id(self) -> bytes | None:
        """Return a value that changes with every transaction on any table, or None if that is unknown."""
        return self._generation() if self._generation else None

    async def conflicts(self, ours: MarkUsage) -> tuple[ForeignRule, ...]:
        """Return the foreign rules that conflict with our marks. Expensive: it lists the whole ruleset."""
        generation = self.ruleset_id() or b""  # first, so that a change during the listing is not missed
        listed_at, listed_for, found = self._conflicts
        if not generation or ours != listed_for or loaded_between(listed_at, generation, self._namespace) is None:
            listing = await program.list_ruleset(self._namespace, self._deadline_s, as_json=True)
            found = find_conflicts(listing, ours)
        self._conflicts = generation, ours, found
        return found

    async def _script(self, ruleset: str) -> str:
        is_named = await self._needs_named_maps(ruleset)
        return self._renamed(transaction(named_maps.named(ruleset) if is_named else ruleset))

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
