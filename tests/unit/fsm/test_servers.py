"""When a gateway accuses an edge, when a server counts as down, and which records follow."""

from itertools import product

import pytest

from fsm.health.servers import REACHED, ServerState, Witness, is_reached, next_records
from fsm.records.reports import EdgeReport, EdgeView, GatewayObservation

UP, SETTLING, DOWN, UNKNOWN = ServerState
LOST_A, BOTH = EdgeView(("b",), ("a",)), EdgeView(("a", "b"))


def first_accusation_s(*phases):
    """Each phase is (seconds, silent edges), or (seconds, None) for a stall. They follow 20 quiet seconds."""
    witness, now_s = Witness(), -20.0
    for seconds, silent in ((20, ""), *phases):
        for _ in range(int(seconds * 4)):
            now_s += 0.25
            if silent is not None and witness.update({"a", "b"}, set(silent), now_s).lost:
                return now_s
    return None


@pytest.mark.parametrize(
    ("phases", "expected_s"),
    [
        pytest.param([(60, "a")], 4, id="power cut"),
        pytest.param([(2, "a"), (1, "")] * 20, None, id="only handshakes are answered"),
        pytest.param([(1, "a"), (60, "ab"), (8, "a"), (9, "")], None, id="home outage"),
        pytest.param([(60, "ab"), (60, "a")], 70, id="death during a home outage"),
        pytest.param([(30, None), (8, "a"), (9, "")], None, id="the gateway stalls"),
    ],
)
def test_a_gateway_accuses_an_edge_only_while_it_hears_another(phases, expected_s):
    assert first_accusation_s(*phases) == expected_s


@pytest.mark.parametrize(
    ("views", "probes", "expected"),
    [
        ({}, {}, None),
        ({}, {"x": "failing"}, None),
        ({"x": EdgeView()}, {}, None),
        ({"x": LOST_A, "y": EdgeView()}, {}, False),
        ({"x": LOST_A, "y": BOTH}, {}, True),
        ({"x": LOST_A}, {"x": "passing", "y": "failing"}, False),
        ({"x": LOST_A}, {"y": "passing"}, True),
    ],
)
def test_a_server_is_down_only_if_others_say_so_and_nobody_reaches_it(views, probes, expected):
    report = EdgeReport("i", {name: GatewayObservation(probe=probe) for name, probe in probes.items()})
    assert is_reached("a", views, report) is expected


@pytest.mark.parametrize(
    ("present", "states", "expected"),
    [
        ("a b foreign old", {"a": DOWN, "b": UP}, "b foreign"),
        ("a foreign old", {"a": DOWN, "b": UNKNOWN}, "a foreign old"),
        ("b", {"a": SETTLING, "b": UP}, "b"),
        ("b", {"a": SETTLING, "b": DOWN}, "a"),
        ("a c", {"a": UNKNOWN, "b": UP, "c": UP, "d": UNKNOWN}, "a b c"),
        ("a b ::a", {"a": DOWN, "::a": DOWN, "b": UP}, "b ::a"),
        ("b ::old", {"b": UP}, "b"),
        ("::a ::b", {"::a": DOWN, "::b": UP}, "::b"),
        ("a ::a", {"a": DOWN, "::a": UP}, "a ::a"),
        ("a", {"a": DOWN, "::b": SETTLING}, "a ::b"),
    ],
)
def test_records_follow_the_states(present, states, expected):
    assert next_records(set(present.split()), states, ("old", "::old", "b")) == set(expected.split())


def test_every_removal_leaves_a_server_that_is_reached():
    for values, listed in product(product(ServerState, repeat=3), product((0, 1), repeat=4)):
        states, present = dict(zip("abc", values, strict=True)), {x for x, on in zip("abcr", listed, strict=True) if on}
        result = next_records(present, states, "r")
        assert present <= result or any(states.get(each) in REACHED for each in result)
        assert next_records(result, states, "r") == result
