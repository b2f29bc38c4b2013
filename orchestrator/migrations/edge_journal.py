"""Opens an edge's state file and journal from 0.5.0 to 0.7.0, which kept the shards other than 0 apart from the pools.

Each function takes a record's JSON, and returns it in the current form. What is not such a record is returned
unchanged, for the caller's decoder to reject.
"""

import msgspec

_Object = dict[str, msgspec.Raw]


def migrated_snapshot(data: bytes) -> bytes:
    """Move `saved_shards` into `fence.pools`."""
    if b'"saved_shards":{"' not in data:
        return data
    try:
        state = _object(data)
        fence = _object(state["fence"])
        fence["pools"] = _merged(fence["pools"], state.pop("saved_shards"))
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError, KeyError:
        return data
    return msgspec.json.encode({**state, "fence": fence})


def migrated_delta(data: bytes) -> bytes:
    """Move a journal entry's `shards` into its `pools`."""
    if b'"shards":{"' not in data:
        return data
    try:
        delta = _object(data)
        delta["pools"] = _merged(delta["pools"], delta.pop("shards"))
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError, KeyError:
        return data
    return msgspec.json.encode(delta)


def _object(data: bytes | msgspec.Raw) -> _Object:
    return msgspec.json.decode(data, type=_Object)


def _merged(pools: msgspec.Raw, shards: msgspec.Raw) -> msgspec.Raw:
    return msgspec.Raw(msgspec.json.encode(_object(pools) | _object(shards)))
