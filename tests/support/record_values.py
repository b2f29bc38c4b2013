"""Hypothesis strategies for records with arbitrary field values."""

import dataclasses
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, get_args, get_origin, get_type_hints

from hypothesis import strategies as st

Plain = Mapping[object, st.SearchStrategy[Any]]
"""Strategies for strings, numbers, booleans and None."""


def values(hint: Any, plain: Plain, within: tuple = ()) -> st.SearchStrategy[Any]:
    """Values of a field's type, or of a record's."""
    if hint in plain:
        return plain[hint]
    if isinstance(hint, type) and dataclasses.is_dataclass(hint):
        if within.count(hint) == 2:  # a record that may contain its own kind
            return st.nothing()
        fields = get_type_hints(hint).items()
        return st.builds(hint, **{name: values(inner, plain, (*within, hint)) for name, inner in fields})
    parts = [values(part, plain, within) for part in get_args(hint) if part is not ...]
    if get_origin(hint) is tuple:
        return st.lists(parts[0], max_size=3).map(tuple)
    if get_origin(hint) is Mapping:
        return st.dictionaries(parts[0], parts[1], max_size=3).flatmap(
            lambda found: st.sampled_from([found, MappingProxyType(found)])
        )
    return st.one_of(parts)
