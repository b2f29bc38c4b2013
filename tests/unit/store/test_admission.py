"""Validation of untrusted records: every field has a rule, valid records pass unchanged, and errors are reported."""

import dataclasses
from typing import Annotated, Any, Union, get_args, get_origin, get_type_hints

import pytest

from fsm.keys import MachineKey
from fsm.records import (
    AgentRecord,
    EdgePoolReport,
    EdgeReport,
    GatewayObservation,
    NodePoolReport,
    NodeReport,
    Plan,
    PoolRecord,
    Precondition,
    Request,
)
from fsm.records.address_lists import PackedList
from fsm.text import MAX_TEXT_LENGTH, printable
from fsm.types import PoolState
from orchestrator.store.schema.admission import (
    MAX_EPOCH_LEAD,
    MAX_RECORD_BYTES,
    UNTRUSTED_TYPES,
    admit,
    admit_as,
    field_rules,
    highest_plausible_epoch,
)
from orchestrator.store.schema.key_text import TOO_LARGE
from orchestrator.store.schema.records import RecordError, encode
from tests.support.agents.fakes import key_of
from tests.support.cli.fakes import KEYS

POOL = PoolRecord("web", next(iter(PoolState)))
VALID_RECORDS: dict[str, Any] = {
    KEYS.agent("edge", "edge-1"): AgentRecord(
        "edge-1", "edge", "6f0c", "0.8.0", key_of("edge-1"), highest_epoch=7, incarnation="6f0c@0"
    ),
    KEYS.agent("node", "gw-a"): AgentRecord("gw-a", "node", "6f0c", "0.8.0", key_of("gw-a"), "2001:db8::1"),
    KEYS.host_report("edge", "edge-1"): EdgeReport(
        "6f0c", {"gw-a": GatewayObservation("up", "passing", 0, True, "passing")}, "up", 7, ("the disk is full",)
    ),
    KEYS.observed("edge", "edge-1", "pool", "web"): EdgePoolReport(
        7, "gw-a", True, True, announced_by=("gw-a",), carried_out=(Plan("gw-a", 7, 6),), phases_ms={"detect": -0.01}
    ),
    KEYS.host_report("node", "gw-a"): NodeReport(
        "6f0c", True, (Precondition("nft", True),), 3, 1, lan_answering=("10.10.0.13",)
    ),
    KEYS.observed("node", "gw-a", "pool", "web"): NodePoolReport(7, True, True, "BIRD is silent"),
    KEYS.request("5e1f"): Request("5e1f", "move", "web", "gw-b", "maintenance", "alice", at_ms=1),
}


def is_limited(hint: Any) -> bool:
    """Whether an annotation has limits, and so have the keys and entries of a container."""
    if get_origin(hint) is Union:
        return all(is_limited(part) for part in get_args(hint) if part is not type(None))
    if get_origin(hint) is not Annotated:
        return False
    return all(is_limited(part) for part in get_args(get_args(hint)[0]) if part is not ...)


def test_every_untrusted_record_field_has_a_validation_rule() -> None:
    """A new field needs its limits in its annotation, unless it is a flag."""
    types: list[Any] = list(UNTRUSTED_TYPES)
    for type_ in types:
        hints = get_type_hints(type_)
        flags = {field for field, hint in hints.items() if hint in (bool, bool | None)}
        assert dict(field_rules(type_)).keys() == hints.keys() - flags - {"schema"}, type_
        for field, hint in get_type_hints(type_, include_extras=True).items():
            assert field in {*flags, "schema"} or is_limited(hint), (type_, field)
        parts = [part for hint in hints.values() for part in get_args(hint)]
        types += [part for part in parts if dataclasses.is_dataclass(part) and part not in types]


@pytest.mark.parametrize("key", VALID_RECORDS)
def test_valid_etcd_record_passes_validation_unchanged(key: str) -> None:
    assert admit(KEYS.parse(key), key, encode(VALID_RECORDS[key])) == VALID_RECORDS[key]


REFUSED = [
    (KEYS.host_report("edge", "edge-1"), {"gateways": {"gw-a": GatewayObservation("fine")}}, "'fine' is unknown here"),
    (
        KEYS.host_report("edge", "edge-1"),
        {"gateways": {str(n): GatewayObservation() for n in range(256)}},
        "256 entries",
    ),
    (KEYS.observed("edge", "edge-1", "pool", "web"), {"epoch": -1}, "epoch: must be from 0"),
    (KEYS.observed("edge", "edge-1", "pool", "web"), {"owner": "gw\x1b[2J"}, "owner: must be one line"),
    (KEYS.observed("edge", "edge-1", "pool", "web"), {"carried_out": (Plan("gw-a", 2**63, 1),)}, "epoch: must be from"),
    (KEYS.host_report("node", "gw-a"), {"lan_answering": ("224.0.0.1",)}, "not the address of a machine"),
    (KEYS.agent("node", "gw-a"), {"public_key": "A" * 44}, "not a public key"),
    (KEYS.request("5e1f"), {"at_ms": 2**62}, "at_ms: must be from 0"),
    (KEYS.request("5e1f"), {"id": "other"}, "its id is 'other', but its key says '5e1f'"),
    (KEYS.agent("node", "gw-a"), {"name": "b" * 51}, f"its name is '{'b' * 47}...', but its key says 'gw-a'"),
    (KEYS.agent("node", "gw-a"), {"role": "edge"}, "its role is 'edge', but its key says 'node'"),
    (KEYS.agent("node", "gw-a"), {"highest_epoch": 9}, "only edges report an epoch"),
]


@pytest.mark.parametrize(("key", "change", "why"), REFUSED, ids=[why for _, _, why in REFUSED])
def test_invalid_record_is_rejected_with_its_key_and_reason(key: str, change: dict[str, Any], why: str) -> None:
    with pytest.raises(RecordError) as caught:
        admit(KEYS.parse(key), key, encode(dataclasses.replace(VALID_RECORDS[key], **change)))
    assert str(caught.value).startswith(f"{key}: rejected: ") and why in str(caught.value)


def test_a_key_without_a_record_or_a_record_without_rules_is_not_validated() -> None:
    assert admit(KEYS.parse(KEYS.heartbeat("node", "gw-a")), "key", b"\xff") is None
    assert admit_as(PackedList, "key", encode(PackedList(b"data"))) == PackedList(b"data")


def test_a_machine_is_rejected_under_the_key_of_another() -> None:
    assert admit(MachineKey("pool", "web"), "key", encode(POOL)) == POOL
    for key in (MachineKey("pool", "mail"), MachineKey("shard", "web")):
        with pytest.raises(RecordError, match="but its key says"):
            admit_as(PoolRecord, "key", encode(POOL), key)


@pytest.mark.parametrize("record", [NodePoolReport(7, True, True), EdgeReport("6f0c", {}), POOL])
def test_only_the_leaders_records_may_exceed_the_size_of_their_type(record: Any) -> None:
    full = encode(record).ljust(MAX_RECORD_BYTES.get(type(record), 65_536))
    assert admit_as(type(record), "key", full) == record
    for data in (b"{", TOO_LARGE, *[full + b" "] * (type(record) in UNTRUSTED_TYPES)):
        with pytest.raises(RecordError, match=r"^key: "):
            admit_as(type(record), "key", data)
    assert admit_as(PoolRecord, "key", encode(POOL).ljust(70_000)) == POOL


def test_reported_error_text_is_truncated_and_stripped_of_control_characters() -> None:
    key = KEYS.observed("node", "gw-a", "pool", "web")
    said = admit(KEYS.parse(key), key, encode(NodePoolReport(7, True, True, "a\x1b[2J\nb " + "x" * 9000)))
    assert isinstance(said, NodePoolReport)
    assert said.error.startswith("a [2J b xxx") and said.error.endswith("...") and len(said.error) == MAX_TEXT_LENGTH


@pytest.mark.parametrize("text", ["", "short", "x" * 10, "x" * 11, "x" * 500, "\n" * 500, "é" * 10])
def test_untrusted_text_is_truncated_and_made_printable_for_display(text: str) -> None:
    assert len(printable(text, 10)) <= 10 and printable(text, 10).isprintable()
    assert len(text) > 10 or printable(text, 10) == text


def test_implausibly_high_edge_epoch_is_ignored() -> None:
    assert highest_plausible_epoch(5, []) == 5
    assert highest_plausible_epoch(5, [3, 900, 5 + MAX_EPOCH_LEAD + 1]) == 900
