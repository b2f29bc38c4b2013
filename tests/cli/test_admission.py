"""The gate for what others write: each field has its rule, what is honest passes as it is, and the rest is named."""

import dataclasses
from typing import Any, get_args, get_type_hints

import pytest

from fsm.records import (
    AgentRecord,
    EdgePoolReport,
    EdgeReport,
    GatewayWitness,
    NodePoolReport,
    NodeReport,
    Plan,
    Precondition,
    Request,
)
from fsm.wording import TEXT, shown
from orchestrator.store.admission import MOST_AHEAD, RULES, SPOKEN, admit, believed
from orchestrator.store.records import RecordError, encode
from tests.agents.fakes import key_of
from tests.cli.stand_ins import KEYS

HONEST: dict[str, Any] = {
    KEYS.agent("edge", "edge-1"): AgentRecord(
        "edge-1", "edge", "6f0c", "0.1.0", key_of("edge-1"), highest_epoch=7, incarnation="6f0c@0"
    ),
    KEYS.agent("node", "gw-a"): AgentRecord("gw-a", "node", "6f0c", "0.1.0", key_of("gw-a"), "2001:db8::1"),
    KEYS.observed_base("edge", "edge-1"): EdgeReport(
        "6f0c", {"gw-a": GatewayWitness("up", "passing", 0, True, "passing")}, "up", 7, ("the disk is full",)
    ),
    KEYS.observed("edge", "edge-1", "pool", "web"): EdgePoolReport(
        7, "gw-a", True, True, announced_by=("gw-a",), carried_out=(Plan("gw-a", 7, 6),), phases_ms={"detect": -0.01}
    ),
    KEYS.observed_base("node", "gw-a"): NodeReport(
        "6f0c", True, (Precondition("nft", True),), 3, 1, lan_answering=("10.10.0.13",)
    ),
    KEYS.observed("node", "gw-a", "pool", "web"): NodePoolReport(7, True, True, "BIRD is silent"),
    KEYS.request("5e1f"): Request("5e1f", "move", "web", "gw-b", "maintenance", "alice", at_ms=1),
}


def test_every_field_that_others_write_has_a_rule() -> None:
    """A new field is decided upon where all the others are."""
    types: list[Any] = list(SPOKEN)
    for type_ in types:
        hints = get_type_hints(type_)
        assert set(RULES[type_]) == set(hints) - {"schema"}, type_
        parts = [part for hint in hints.values() for part in get_args(hint)]
        types += [part for part in parts if dataclasses.is_dataclass(part) and part not in types]


@pytest.mark.parametrize("key", HONEST)
def test_what_is_honest_passes_as_it_is(key: str) -> None:
    assert admit(KEYS.parse(key), key, encode(HONEST[key])) == HONEST[key]


REFUSED = [
    (KEYS.observed_base("edge", "edge-1"), {"gateways": {"gw-a": GatewayWitness("fine")}}, "'fine' is unknown here"),
    (KEYS.observed_base("edge", "edge-1"), {"gateways": {str(n): GatewayWitness() for n in range(256)}}, "256 entries"),
    (KEYS.observed("edge", "edge-1", "pool", "web"), {"epoch": -1}, "epoch: must be from 0"),
    (KEYS.observed("edge", "edge-1", "pool", "web"), {"owner": "gw\x1b[2J"}, "owner: must be one line"),
    (KEYS.observed("edge", "edge-1", "pool", "web"), {"carried_out": (Plan("gw-a", 2**63, 1),)}, "epoch: must be from"),
    (KEYS.observed_base("node", "gw-a"), {"lan_answering": ("224.0.0.1",)}, "not the address of a machine"),
    (KEYS.agent("node", "gw-a"), {"public_key": "A" * 44}, "not a public key"),
    (KEYS.request("5e1f"), {"at_ms": 2**62}, "at_ms: must be from 0"),
    (KEYS.request("5e1f"), {"id": "other"}, "its id is 'other', but its key says '5e1f'"),
]


@pytest.mark.parametrize(("key", "change", "why"), REFUSED, ids=[why for _, _, why in REFUSED])
def test_what_breaks_a_rule_is_left_out_and_named(key: str, change: dict[str, Any], why: str) -> None:
    with pytest.raises(RecordError) as caught:
        admit(KEYS.parse(key), key, encode(dataclasses.replace(HONEST[key], **change)))
    assert str(caught.value).startswith(f"{key}: rejected: ") and why in str(caught.value)


def test_text_for_people_is_shortened_and_loses_what_would_move_a_cursor() -> None:
    key = KEYS.observed("node", "gw-a", "pool", "web")
    said = admit(KEYS.parse(key), key, encode(NodePoolReport(7, True, True, "a\x1b[2J\nb " + "x" * 9000)))
    assert isinstance(said, NodePoolReport)
    assert said.error.startswith("a [2J b xxx") and said.error.endswith("...") and len(said.error) == TEXT


@pytest.mark.parametrize("text", ["", "short", "x" * 10, "x" * 11, "x" * 500, "\n" * 500, "é" * 10])
def test_shown_text_is_short_and_printable(text: str) -> None:
    assert len(shown(text, 10)) <= 10 and shown(text, 10).isprintable()
    assert len(text) > 10 or shown(text, 10) == text


def test_edges_are_believed_to_be_ahead_by_so_much() -> None:
    assert believed(5, []) == 5
    assert believed(5, [3, 900, 5 + MOST_AHEAD + 1]) == 900
