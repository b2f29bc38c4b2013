"""The stored form of port mappings with an allow-list.

Releases up to 0.4.0 ignore `sources`, and would open such a port to everyone. In etcd and in state files these mappings
are therefore kept in `restricted_mappings`, which those releases ignore as a whole. Each has its `index` in the full
list. Those with `allow_lists`, which 0.5.0 ignores, are likewise in `listed_mappings`. In memory, `port_mappings` holds
all of them.

A deny list or a limit sets no mapping apart, because an older release would then close a public port to everyone.
"""

from collections.abc import Iterator
from typing import Any

import msgspec

from fsm.records._address_lists import UNUSED_MAPPING_FIELDS

_ALL = "port_mappings"
_APART = {"allow_lists": "listed_mappings", "sources": "restricted_mappings"}
"""Where the mappings that use a field are kept, newest field first."""


class _Position(msgspec.Struct):
    index: int


def set_apart(data: bytes) -> bytes:
    """Return the JSON of a record with its restricted mappings, at any depth, moved out of `port_mappings`."""
    data = data.replace(UNUSED_MAPPING_FIELDS, b"")
    if b'"sources":["' not in data and b'"allow_lists":[{' not in data:
        return data
    document = msgspec.json.decode(data)
    for record in _holders(document, _ALL):
        for field, place in _APART.items():
            mappings = record[_ALL]
            if restricted := [each | {"index": index} for index, each in enumerate(mappings) if each.get(field)]:
                record[_ALL] = [each for each in mappings if not each.get(field)]
                record[place] = restricted
    return msgspec.json.encode(document)


def rejoin(data: bytes) -> bytes:
    """Undo `set_apart`. Raises msgspec.MsgspecError."""
    if b'"restricted_mappings"' not in data and b'"listed_mappings"' not in data:
        return data
    document = msgspec.json.decode(data)
    for field, place in reversed(_APART.items()):
        for record in _holders(document, place):
            mappings = record[_ALL] = msgspec.convert(record.get(_ALL, []), list)
            for each in record.pop(place):
                position = msgspec.convert(each, _Position)
                if not each.get(field):
                    raise msgspec.ValidationError(f"a restricted mapping has no {field}")
                mappings.insert(min(max(position.index, 0), len(mappings)), each)
    return msgspec.json.encode(document)


def _holders(node: object, field: str) -> Iterator[dict[str, Any]]:
    """Yield the objects in a JSON document in which `field` is a list."""
    if isinstance(node, dict) and isinstance(node.get(field), list):
        yield node
    elif isinstance(node, dict | list):
        for child in node.values() if isinstance(node, dict) else node:
            yield from _holders(child, field)
