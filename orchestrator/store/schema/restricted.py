"""The stored form of port mappings with an allow-list.

Releases up to 0.4.0 ignore `sources`, and would open such a port to everyone. In etcd and in state files these mappings
are therefore kept in `restricted_mappings`, which those releases ignore as a whole. Each has its `index` in the full
list. In memory, `port_mappings` holds all of them.
"""

from collections.abc import Iterator
from typing import Any

import msgspec

_ALL, _RESTRICTED = "port_mappings", "restricted_mappings"


class _Position(msgspec.Struct):
    index: int
    sources: list[str]


def set_apart(data: bytes) -> bytes:
    """Return the JSON of a record with its restricted mappings, at any depth, moved out of `port_mappings`."""
    if b'"sources":["' not in data:
        return data
    document = msgspec.json.decode(data)
    for record in _holders(document, _ALL):
        mappings = record[_ALL]
        if restricted := [each | {"index": index} for index, each in enumerate(mappings) if each["sources"]]:
            record[_ALL], record[_RESTRICTED] = [each for each in mappings if not each["sources"]], restricted
    return msgspec.json.encode(document)


def rejoin(data: bytes) -> bytes:
    """Undo `set_apart`. Raises msgspec.MsgspecError."""
    if b'"restricted_mappings"' not in data:
        return data
    document = msgspec.json.decode(data)
    for record in _holders(document, _RESTRICTED):
        mappings = record[_ALL] = msgspec.convert(record.get(_ALL, []), list)
        for each in record.pop(_RESTRICTED):
            position = msgspec.convert(each, _Position)
            if not position.sources:
                raise msgspec.ValidationError("a restricted mapping has no sources")
            mappings.insert(min(max(position.index, 0), len(mappings)), each)
    return msgspec.json.encode(document)


def _holders(node: object, field: str) -> Iterator[dict[str, Any]]:
    """Yield the objects in a JSON document in which `field` is a list."""
    if isinstance(node, dict) and isinstance(node.get(field), list):
        yield node
    elif isinstance(node, dict | list):
        for child in node.values() if isinstance(node, dict) else node:
            yield from _holders(child, field)
