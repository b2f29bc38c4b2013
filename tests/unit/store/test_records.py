"""Records survive encoding and decoding, and an invalid value is rejected with the name of its key."""

import dataclasses
from typing import Any

import pytest
from hypothesis import strategies as st

from fsm import records
from orchestrator.store.schema.keys import record_type
from orchestrator.store.schema.records import RecordError, decode, encode
from tests.support.cli.fakes import KEYS
from tests.support.record_values import Plain, values
from tests.support.shares import given_in_shares

RECORDS = [
    value
    for value in (getattr(records, name) for name in dir(records))
    if dataclasses.is_dataclass(value) and value.__module__.startswith("fsm.records.")
]


# JSON has no infinities, and not every reader of it keeps a number above 2^53 whole.
PLAIN: Plain = {
    str: st.text(),
    bool: st.booleans(),
    int: st.integers(-(2**53), 2**53),
    float: st.floats(allow_nan=False, allow_infinity=False),
    type(None): st.none(),
}


@given_in_shares(st.data(), examples=200)
def test_every_record_round_trips_through_its_encoding(data: st.DataObject) -> None:
    type_: Any = data.draw(st.sampled_from(RECORDS))
    value = data.draw(values(type_, PLAIN))
    value = dataclasses.replace(value, schema=1) if hasattr(value, "schema") else value
    again = decode(encode(value), type_)
    assert again == value
    assert encode(again) == encode(value)


def test_unknown_record_field_is_ignored() -> None:
    found = decode(b'{"name":"gw-a","reason":"r","by":"b","schema":1,"colour":"red"}', records.GatewayDrain)
    assert found == records.GatewayDrain("gw-a", "r", "b")


BAD = [
    (b"", "not a GatewayDrain: Input data was truncated"),
    (b"{", "not a GatewayDrain: Input data was truncated"),
    (b"\xff", "not a GatewayDrain: "),
    (b"[]", "not a GatewayDrain: Expected `object`, got `array`"),
    (b'{"name":"a","reason":"r"}', "not a GatewayDrain: Object missing required field `by`"),
    (b'{"name":5,"reason":"r","by":"b"}', "not a GatewayDrain: Expected `str`, got `int` - at `$.name`"),
    (b'{"name":"a","reason":"r","by":"b","schema":2}', "schema 2 is unknown here, this version reads schema 1; update"),
    (b'{"schema":"x"}', "schema 'x' is unknown here"),
    (b'{"schema":2}', "schema 2 is unknown here"),
]


@pytest.mark.parametrize(("data", "said"), BAD)
def test_undecodable_record_raises_an_error_with_its_key(data: bytes, said: str) -> None:
    with pytest.raises(RecordError) as caught:
        decode(data, records.GatewayDrain, "/k")
    assert str(caught.value).startswith(f"/k: {said}")
    assert caught.value.key == "/k"


@pytest.mark.parametrize(
    ("key", "type_"),
    [
        (KEYS.spec("EIPPool", "p"), records.PoolSpec),
        (KEYS.spec("EdgeGateway", "g"), records.EdgeGatewaySpec),
        (KEYS.spec("GatewayDrain", "gw-a"), records.GatewayDrain),
        (KEYS.spec("Other", "x"), None),
        (KEYS.agent("node", "a"), records.AgentRecord),
        (KEYS.machine("pool", "p"), records.PoolRecord),
        (KEYS.machine("egress", "p"), None),
        (KEYS.history("pool", "p", 1), records.HistoryEntry),
        (KEYS.desired("edge", "e", "group", "group"), records.TunnelConfig),
        (KEYS.desired("edge", "e", "pool", "p"), records.EdgePool),
        (KEYS.desired("node", "n", "pool", "p"), records.NodePool),
        (KEYS.host_report("edge", "e"), records.EdgeReport),
        (KEYS.host_report("node", "n"), records.NodeReport),
        (KEYS.observed("edge", "e", "pool", "p"), records.EdgePoolReport),
        (KEYS.observed("node", "n", "pool", "p"), records.NodePoolReport),
        (KEYS.request("1"), records.Request),
        (KEYS.meta, None),
    ],
)
def test_each_store_key_maps_to_its_record_type(key: str, type_: type | None) -> None:
    assert record_type(KEYS.parse(key)) is type_
