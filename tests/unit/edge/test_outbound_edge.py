"""When outbound traffic changes between independent edges."""

import pytest

from orchestrator.gateway.tunnels import AvoidedEdges


@pytest.mark.parametrize(
    ("phases", "avoided"),
    [
        ([("a", 4), ("", 1), ("a", 4)], ""),
        ([("a", 6), ("", 29)], "a"),
        ([("a", 6), ("", 31)], ""),
        ([("ab", 60), ("a", 3)], ""),
        ([("a", 6), ("b", 6)], "b"),
    ],
    ids=["blips", "just back", "back for good", "the home line was down", "the other dies"],
)
def test_outbound_traffic_avoids_only_an_edge_that_stayed_silent_alone(phases, avoided):
    edges = AvoidedEdges()
    for now, silent in enumerate(silent for silent, seconds in phases for _ in range(seconds)):
        edges.update("ab", frozenset(silent), now)
    assert edges.names == set(avoided)
