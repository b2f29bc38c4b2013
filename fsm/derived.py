"""Keeps results for thousands of objects current by computing them again only for the objects that were replaced.

The mappings given to this module are snapshots: neither they nor their values may be modified afterwards.
"""

from collections.abc import Callable, Mapping
from itertools import compress, zip_longest
from operator import is_not


def changed_keys[K](before: Mapping[K, object], after: Mapping[K, object]) -> list[K]:
    """Return the keys that were added, removed or given another object, even an equal one. None counts as absent."""
    if before is after:
        return []
    if list(before) == list(after):
        return list(compress(after, map(is_not, before.values(), after.values(), strict=False)))
    replaced = compress(after, map(is_not, map(before.get, after), after.values(), strict=False))
    return [*replaced, *(key for key in before if key not in after)]


class Derived[K, V]:
    """Applies the pure function `compute` to the values that one or more mappings have for each key."""

    def __init__(self, compute: Callable[..., V | None]) -> None:
        """`compute` gets one value from each mapping, or None from those that lack the key."""
        self._compute = compute
        self._inputs: tuple[Mapping[K, object], ...] = ()
        self._results: dict[K, V] = {}

    def of(self, *inputs: Mapping[K, object]) -> Mapping[K, V]:
        """Return a snapshot of the results other than None. It and its values stay the same objects while equal."""
        pairs = zip_longest(self._inputs, inputs, fillvalue=dict[K, object]())
        results = self._results
        for key in dict.fromkeys(key for before, after in pairs for key in changed_keys(before, after)):
            values = [each.get(key) for each in inputs]
            result = self._compute(*values) if any(value is not None for value in values) else None
            if result == results.get(key):
                continue
            if results is self._results:
                results = results.copy()
            if result is None:
                del results[key]
            else:
                results[key] = result
        self._inputs, self._results = inputs, results
        return results
