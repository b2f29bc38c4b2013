"""Pure steps from the JSON of a record, as an earlier release stored it in etcd or a state file, to its current form.

Up to 0.7.0, three settings were stored in disguise, so that the releases before them would not misread them. A field
that was merely added needs no step: it has a default.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import msgspec

_MAPPINGS = "port_mappings"


class _Position(msgspec.Struct):
    index: int


def _rejoin_mappings(place: str, filter_field: str, document: object) -> None:
    """Port mappings that use `filter_field` were kept in the list `place`, each with its index among all mappings."""
    for record in _holders(document, place):
        mappings = record[_MAPPINGS] = msgspec.convert(record.get(_MAPPINGS, []), list)
        for mapping in record.pop(place):
            index = msgspec.convert(mapping, _Position).index
            if not mapping.get(filter_field):  # it would be open to everyone
                raise msgspec.ValidationError(f"a restricted mapping has no {filter_field}")
            del mapping["index"]
            mappings.insert(min(max(index, 0), len(mappings)), mapping)


def _restore_host_names(document: object) -> None:
    """A forward's host name was kept in `to_name`, with the unspecified address in `to`."""
    for record in _holders(document, "forwards"):
        for forward in record["forwards"]:
            if isinstance(forward, dict) and "to_name" in forward:
                forward["to"] = forward.pop("to_name")


def _release_false_hold(document: object) -> None:
    """A pool with `gateways` or `lan` was stored as held, and `held_for_older` said that it is not."""
    if isinstance(document, dict) and document.pop("held_for_older", False) is True:
        document["hold"] = False


_STEPS: dict[bytes, Callable[[object], None]] = {
    b'"restricted_mappings"': partial(_rejoin_mappings, "restricted_mappings", "sources"),
    b'"listed_mappings"': partial(_rejoin_mappings, "listed_mappings", "allow_lists"),
    b'"to_name"': _restore_host_names,
    b'"held_for_older"': _release_false_hold,
}
"""In order, by the text without which a step has nothing to do. Each changes the decoded document in place."""


def migrated(data: bytes) -> bytes:
    """Return a record's JSON in the current form. One that has it is not even parsed. Raises msgspec.MsgspecError."""
    steps = [step for marker, step in _STEPS.items() if marker in data]
    if not steps:
        return data
    document = msgspec.json.decode(data)
    for step in steps:
        step(document)
    return msgspec.json.encode(document)


def _holders(node: object, field: str) -> Iterator[dict[str, Any]]:
    """Yield the objects in a JSON document in which `field` is a list."""
    if isinstance(node, dict) and isinstance(node.get(field), list):
        yield node
    elif isinstance(node, dict | list):
        for child in node.values() if isinstance(node, dict) else node:
            yield from _holders(child, field)
