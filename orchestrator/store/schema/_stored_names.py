"""The stored form of a pool's spec whose forwards lead to host names.

The leader of 0.6.0 takes every `to` for an address, and would fail as a whole. So the name is kept in `to_name`, and
`to` is the unspecified address, which that leader accepts and every gateway rejects.
"""

import msgspec

from fsm.records import PoolSpec
from fsm.records._host_names import is_name


def hide_names(value: object, data: bytes) -> bytes:
    """Return `data`, the JSON of the record `value`, in its stored form."""
    if not isinstance(value, PoolSpec) or not any(is_name(each.to) for each in value.forwards):
        return data
    document = msgspec.json.decode(data)
    for each in (forward for forward in document["forwards"] if is_name(forward["to"])):
        each["to_name"], each["to"] = each["to"], "::" if ":" in each["address"] else "0.0.0.0"  # noqa: S104 not bound
    return msgspec.json.encode(document)


def restore_names(data: bytes) -> bytes:
    """Undo `hide_names`. Raises msgspec.MsgspecError."""
    if b'"to_name":' not in data:
        return data
    document = msgspec.json.decode(data)
    forwards = document.get("forwards") if isinstance(document, dict) else None
    for each in forwards if isinstance(forwards, list) else ():
        if isinstance(each, dict) and "to_name" in each:
            each["to"] = each.pop("to_name")
    return msgspec.json.encode(document)
