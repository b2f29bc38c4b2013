"""Atomically replaces, edits and reads back the table ``inet bgplb``.

It runs the nft program, because libnftables is GPL-2.0-only. A detour waits for that, but no failover does.
"""

import asyncio
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

from dataplane.errors import KernelRefused
from dataplane.nft import program
from dataplane.nft.foreign import ForeignRule, MarkUsage, find_conflicts
from dataplane.nft.matches import port
from dataplane.nft.owned import OnCommit, OwnedTable, RulesRefused, loaded_between
from dataplane.nft.rules import FAMILY, TABLE, Json, Outline, normalise, outline_of, ruleset_of, transaction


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
        return self._renamed(transaction(with_named_maps(ruleset) if is_named else ruleset))

    def _renamed(self, commands: str) -> str:
        for key in ("table", "name") if self._table != TABLE else ():
            commands = commands.replace(f'"{key}": "{TABLE}"', f'"{key}": "{self._table}"')
        return commands

    async def _list(self) -> str:
        listing = await program.list_object(
            "table", self._qualified, namespace=self._namespace, deadline_s=self._deadline_s
        )
        return normalise(with_inlined_maps(listing) if await self._needs_named_maps(listing) else listing)

    async def _needs_named_maps(self, ruleset: str) -> bool:
        if not has_maps(ruleset):
            return False
        # A refusal is not cached: nft may be upgraded.
        self._has_typeof = self._has_typeof or await program.accepts(typeof_probe(), self._namespace)
        return self._has_typeof


MAX_BY_HANDLE = 256
"""The most commands that name a rule of one chain: the kernel searches the chain for each."""
MAX_REWRITTEN = 64
"""So many rules at a chain's end are written again to spare an `insert`, for which nft first reads the whole table."""


class _Splice(NamedTuple):
    """Replaces a chain's old rules from `start` until `end`."""

    start: int
    end: int
    rules: Sequence[str]


def edit(before: str, after: str, handles: Mapping[str, Sequence[int]]) -> str | None:
    """Return the JSON transaction, or None if the table must be replaced. `handles` has those of each chain's rules.

    It takes a third of the time of replacing a small table, and a tenth for one with thousands of rules.
    """
    old, new = outline_of(before), outline_of(after)
    added = [item for name, item in new.chains.items() if name not in old.chains]
    dropped = [name for name in old.chains if name not in new.chains]
    if not _keeps_chains(old, new, added) or any(has_maps(x) for name in dropped for x in old.rules.get(name, ())):
        return None
    commands: list[Json] = [{"add": item} for item in added]
    for name in new.chains:
        old_rules, known = old.rules.get(name, []), handles.get(name, ())
        splice = _splice(old_rules, new.rules.get(name, []))
        removed = old_rules[splice.start : splice.end]
        inserted = splice.rules if splice.end < len(old_rules) else ()
        if len(known) != len(old_rules) or len(removed) + len(inserted) > MAX_BY_HANDLE:
            return None
        if any(map(has_maps, (*removed, *splice.rules))):  # each may have a declaration of its own
            return None
        commands += _commands(name, splice, known)
    for verb in ("flush", "delete"):  # one of them may jump to another
        commands += ({verb: {"chain": {"family": FAMILY, "table": TABLE, "name": name}}} for name in dropped)
    return json.dumps({"nftables": commands}) if commands else None


def _keeps_chains(old: Outline, new: Outline, added: Sequence[Json]) -> bool:
    """Of two base chains with one hook and priority, the order would depend on which was created first."""
    places = [(item["chain"]["hook"], item["chain"]["prio"]) for item in added if "hook" in item["chain"]]
    has_rival = any((x["chain"].get("hook"), x["chain"].get("prio")) in places for x in old.chains.values())
    kept = [x for x in old.chains.items() if x[0] in new.chains]
    return not has_rival and kept == [x for x in new.chains.items() if x[0] in old.chains]


def _splice(old: Sequence[str], new: Sequence[str]) -> _Splice:
    """Leave out the rules that both have at their start and, unless those are few, at their end."""
    start, old_end, new_end = 0, len(old), len(new)
    while start < min(old_end, new_end) and old[start] == new[start]:
        start += 1
    while start < min(old_end, new_end) and old[old_end - 1] == new[new_end - 1]:
        old_end, new_end = old_end - 1, new_end - 1
    if start < new_end and len(old) - old_end <= MAX_REWRITTEN and not any(map(has_maps, old[old_end:])):
        return _Splice(start, len(old), new[start:])
    return _Splice(start, old_end, new[start:new_end])


def _commands(chain: str, splice: _Splice, handles: Sequence[int]) -> Iterator[Json]:
    """Only `insert` takes a position: nft ignores the handle of an `add` in JSON."""
    for handle in handles[splice.start : splice.end]:
        yield {"delete": {"rule": {"family": FAMILY, "table": TABLE, "chain": chain, "handle": handle}}}
    for item in map(json.loads, splice.rules):
        if splice.end < len(handles):
            yield {"insert": {"rule": {**item["rule"], "handle": handles[splice.end]}}}
        else:
            yield {"add": item}


_PORT = port("tcp", "dport")


def has_maps(ruleset: str) -> bool:
    return '"map":' in ruleset


def typeof_probe() -> str:
    """Return commands that only an nft with `typeof` in JSON accepts."""
    objects = {"table": {"family": FAMILY, "name": TABLE}}, _declaration("probe", _PORT, _PORT, [[1, 1]])
    return json.dumps({"nftables": [{"add": each} for each in objects]})


def with_named_maps(ruleset: str) -> str:
    """Give each anonymous map a declaration.

    An anonymous map from nft 1.1.2 or later crashes older versions (see `dataplane.nft.program`). Those do not accept
    `typeof` in JSON, and their own anonymous maps are harmless, so the rule builders use anonymous maps.
    """
    objects, declarations = json.loads(ruleset)["nftables"], list[Json]()
    for lookup, result in _lookups(objects):
        name = f"map{len(declarations)}"
        declarations.append(_declaration(name, lookup["key"], result, lookup["data"]["set"]))
        lookup["data"] = f"@{name}"
    return json.dumps({"nftables": [*declarations, *objects]})


def with_inlined_maps(listing: str) -> str:
    """Undo `with_named_maps` in a table's listing. An anonymous map loses its data, so that the table gets replaced."""
    objects = json.loads(listing)["nftables"]
    maps = {f"@{item['map']['name']}": {"set": item["map"].get("elem", [])} for item in objects if "map" in item}
    for lookup, _ in _lookups(objects):
        lookup["data"] = maps.get(str(lookup["data"]))
    return json.dumps({"nftables": [item for item in objects if "map" not in item]})


def _lookups(objects: list[Json]) -> Iterator[tuple[Json, Json]]:
    """Yield each map lookup in an assignment or a NAT statement, with an expression of its result's type."""
    for statement in (each for item in objects for each in item.get("rule", {}).get("expr", ())):
        if body := statement.get("mangle"):
            results = {"value": body["key"]}
        elif body := statement.get("dnat") or statement.get("snat"):
            results = {
                "addr": {"payload": {"protocol": body.get("family"), "field": "daddr"}},
                "port": _PORT,
            }
        else:
            continue
        for field, result in results.items():
            if isinstance(body.get(field), dict) and "map" in body[field]:
                yield body[field]["map"], result


def _declaration(name: str, key: Json, result: Json, pairs: object) -> Json:
    types = {"type": {"typeof": key}, "map": {"typeof": result}}
    return {"map": {"family": FAMILY, "table": TABLE, "name": name, **types, "elem": pairs}}
