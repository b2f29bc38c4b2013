"""Atomically replaces and edits the table ``inet bgplb``.

It runs the nft program, because libnftables is GPL-2.0-only. A detour waits for that, but no failover does.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

from dataplane.nft import program
from dataplane.nft.foreign import ForeignRule, MarkUsage, find_conflicts
from dataplane.nft.owned import OnCommit, OwnedTable, RulesRefused, loaded_between
from dataplane.nft.rules import FAMILY, TABLE, Outline, outline_of

UNKNOWN = "# a table that this process has not loaded, or that has changed since\n"
"""It differs from every rule set."""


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
        self._namespace = namespace
        self._deadline_s = deadline_s
        self._owned = OwnedTable(f"{FAMILY} {table}", namespace, deadline_s=deadline_s)
        self._ruleset: str | None = None
        self._lock = asyncio.Lock()
        self.on_commit: OnCommit = None
        """For the `ensure` that begins while it is set; see `OwnedTable.load`."""

    async def read(self) -> str | None:
        """Return the applied rule set while the kernel has it, None if there is no table, and otherwise `UNKNOWN`."""
        if await self._owned.is_applied():
            return self._ruleset
        async with self._lock:  # it may be in the middle of a load
            if await self._owned.is_applied():
                return self._ruleset
            return UNKNOWN if (await self._owned.read()).exists else None

    async def apply(self, ruleset: str | None, on_commit: OnCommit = None) -> None:
        """Replace the table with `ruleset` (see :mod:`dataplane.nft.rules`) in one transaction; None deletes it.

        Raises KernelRefused with nft's message if it is rejected. The old table then stays.
        """
        if ruleset is None:
            await self._owned.remove()
        elif (commands := await self._edit(ruleset)) is not None:
            await self._owned.change(commands, on_commit)
        else:
            await self._owned.load(transaction(self._owned.name, ruleset), on_commit=on_commit)
        self._ruleset = ruleset

    async def _edit(self, ruleset: str) -> str | None:
        """Return the commands that change only what differs, if the table is as it was left."""
        if self._ruleset is None or not await self._owned.is_applied():
            return None
        return edit(self._owned.name, self._ruleset, ruleset, (await self._owned.read()).handles)

    async def ensure(self, ruleset: str | None) -> bool:
        """Apply `ruleset` if the table differs from it, and return whether it did."""
        on_commit = self.on_commit
        async with self._lock:
            if await self._is_in_force(ruleset):
                return False
            await self.apply(ruleset, on_commit)
            return True

    async def _is_in_force(self, ruleset: str | None) -> bool:
        """The table of an earlier process is not: it is replaced once."""
        if ruleset is None:
            return not (await self._owned.read()).exists
        return ruleset == self._ruleset and await self._owned.is_applied()

    async def refusal_of(self, ruleset: str) -> RulesRefused | None:
        """Return why `apply` would be refused, if it would. Nothing is changed."""
        return await self._owned.refusal_of(transaction(self._owned.name, ruleset))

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


def transaction(table: str, ruleset: str) -> str:
    """Return the script that replaces `table`. Existing marks and NAT bindings are in conntrack, and survive that."""
    return f"{program.removal(table)}table {table} {{\n{ruleset}}}\n"


MAX_BY_HANDLE = 256
"""The most commands that name a rule of one chain: the kernel searches the chain for each."""
MAX_REWRITTEN = 64
"""So many rules at a chain's end are written again to spare an `insert`, for which nft first reads the whole table."""


class _Splice(NamedTuple):
    """Replaces a chain's old rules from `start` until `end`."""

    start: int
    end: int
    rules: Sequence[str]


def edit(table: str, before: str, after: str, handles: Mapping[str, Sequence[int]]) -> str | None:
    """Return the commands, or None if the table must be replaced. `handles` has those of each chain's rules.

    It takes a third of the time of replacing a small table, and a tenth for one with thousands of rules.
    """
    old, new = outline_of(before), outline_of(after)
    if old.maps != new.maps or not _keeps_chains(old, new):
        return None
    commands = [
        f"add chain {table} {name} {{ {hook} }}" if hook else f"add chain {table} {name}"
        for name, hook in new.hooks.items()
        if name not in old.hooks
    ]
    for name, new_rules in new.rules.items():
        old_rules, known = old.rules.get(name, []), handles.get(name, ())
        splice = _splice(old_rules, new_rules)
        removed = old_rules[splice.start : splice.end]
        inserted = splice.rules if splice.end < len(old_rules) else ()
        if len(known) != len(old_rules) or len(removed) + len(inserted) > MAX_BY_HANDLE:
            return None
        commands += _commands(f"{table} {name}", splice, known)
    for verb in ("flush", "delete"):  # one of them may jump to another
        commands += (f"{verb} chain {table} {name}" for name in old.hooks if name not in new.hooks)
    return "\n".join((*commands, "")) if commands else None


def _keeps_chains(old: Outline, new: Outline) -> bool:
    """Of two base chains with one hook and priority, the order would depend on which was created first."""
    taken = {hook.partition(" hook ")[2] for hook in old.hooks.values()}
    added = {hook.partition(" hook ")[2] for name, hook in new.hooks.items() if hook and name not in old.hooks}
    kept_before = [(name, hook) for name, hook in old.hooks.items() if name in new.hooks]
    kept_after = [(name, hook) for name, hook in new.hooks.items() if name in old.hooks]
    return not taken & added and kept_before == kept_after


def _splice(old: Sequence[str], new: Sequence[str]) -> _Splice:
    """Leave out the rules that both have at their start and, unless those are few, at their end."""
    start, old_end, new_end = 0, len(old), len(new)
    while start < min(old_end, new_end) and old[start] == new[start]:
        start += 1
    while start < min(old_end, new_end) and old[old_end - 1] == new[new_end - 1]:
        old_end, new_end = old_end - 1, new_end - 1
    if start < new_end and len(old) - old_end <= MAX_REWRITTEN:
        return _Splice(start, len(old), new[start:])
    return _Splice(start, old_end, new[start:new_end])


def _commands(chain: str, splice: _Splice, handles: Sequence[int]) -> Iterator[str]:
    """`chain` is named with its table."""
    for handle in handles[splice.start : splice.end]:
        yield f"delete rule {chain} handle {handle}"
    for rule in splice.rules:
        if splice.end < len(handles):
            yield f"insert rule {chain} handle {handles[splice.end]} {rule}"
        else:
            yield f"add rule {chain} {rule}"
