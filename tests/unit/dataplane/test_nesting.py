"""The limit on nesting is the same on every Python, and in every reader."""

import json
import zlib
from types import SimpleNamespace
from unittest.mock import patch

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dataplane import nesting
from fsm.records import TunnelConfig
from orchestrator.config import schema, yaml_text
from orchestrator.manifests import shared
from orchestrator.site.servers.roster import Roster
from orchestrator.store.schema import records
from orchestrator.store.session.election import BadLeaderRecord, decode_leader

TEXTS = st.text('[]{}"\\aé\n', max_size=5)
VALUES = st.recursive(TEXTS, lambda inner: st.lists(inner) | st.dictionaries(TEXTS, inner), max_leaves=12)


def cut(value, levels):
    if isinstance(value, str):
        return value
    if isinstance(value, list):
        return [cut(each, levels - 1) for each in value] if levels else None
    return {key: cut(each, levels - 1) for key, each in value.items()} if levels else None


@given(VALUES, st.integers(1, 3))
def test_only_brackets_outside_strings_count(value, limit):
    data = msgspec.json.encode(value)
    with patch.object(nesting, "MAX_DEPTH", limit):
        assert json.loads(nesting.pruned(data)) == cut(value, limit)
        if cut(value, limit) == value:
            assert nesting.checked(data) == data
        else:
            with pytest.raises(nesting.TooDeep):
                nesting.checked(data)


@pytest.mark.parametrize("end", [b"", b'"', b'"\\', b"]" * 199])
def test_pruning_does_not_repair_a_truncated_document(end):
    with pytest.raises(msgspec.DecodeError):
        msgspec.json.decode(nesting.pruned(b"[" * 200 + end))


def with_unknown_field(depth):
    return b'{"schema":1,"name":"a","instance":"i","since":"","x":' + b"[" * (depth - 1) + b"]" * (depth - 1) + b"}"


def shared_files(depth):
    fields = msgspec.to_builtins(shared.Snapshot()) | {"x": msgspec.Raw(b"\x91" * (depth - 2) + b"\x90")}
    return bytes(shared.SIGNATURE_BYTES) + zlib.compress(msgspec.msgpack.encode(fields))


READERS = {
    "record": (lambda depth: records.decode(with_unknown_field(depth), TunnelConfig), records.RecordError),
    "leader": (lambda depth: decode_leader(SimpleNamespace(key="k", value=with_unknown_field(depth))), BadLeaderRecord),
    "roster": (lambda depth: schema.decode(with_unknown_field(depth), Roster), msgspec.DecodeError),
    "shared files": (lambda depth: shared.unpack(shared_files(depth)), ValueError),
    "manifest": (lambda depth: yaml_text.documents(with_unknown_field(depth)), yaml_text.YamlError),
}


@pytest.mark.parametrize(("read", "error"), READERS.values(), ids=READERS)
def test_a_reader_refuses_deep_input_with_its_own_error(read, error):
    read(100)
    for depth in (102, 20_000):
        with pytest.raises(error, match=r"nested too deeply|maximum nesting depth"):
            read(depth)
