"""Builds the transaction from one rule set to the next that leaves most rules in place. No I/O.

It takes a third of the time of replacing a small table, and a tenth for one with thousands of rules.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from dataplane.nft.named_maps import has_maps
from dataplane.nft.rules import FAMILY, TABLE, Json, Outline, outline_of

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
    """Return the JSON transaction, or None if the table must be replaced. `handles` has those of each chain's rules."""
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
