"""The MTU rises only on proof from every path, and falls only on lasting loss."""

import pytest

from dataplane.probe.path_mtu import MtuSearch
from fsm.health.path_mtu import path_mtu, probe_sizes
from fsm.records import EdgeReport, GatewayObservation
from tests.support.leader.model import group


@pytest.mark.parametrize(
    ("rounds", "mtu"),
    [
        ([1380], 0),
        ([1380] * 2, 1380),
        ([1280] * 7, 0),
        ([1280] * 8, 1280),
        ([1280, 1328] * 4, 1328),
        ([1380] * 2 + ([1280] * 7 + [1380]) * 3, 1380),
        ([1380] * 2 + [1280] * 8, 1280),
        ([1280] * 8 + [1380, 1280] * 4, 1280),
        ([1280] * 8 + [1328] * 2, 1328),
    ],
)
def test_search(rounds, mtu):
    search = MtuSearch(1380)
    for answered in rounds:
        search.record(answered)
    assert search.mtu == mtu


@pytest.mark.parametrize(
    ("results", "standby", "before", "mtu"),
    [
        ({"gw-a": 1380, "gw-b": 1380}, "passing", 1280, 1380),
        ({"gw-a": 1380, "gw-b": 1328}, "passing", 1380, 1328),
        ({"gw-a": 1380}, "passing", 1280, 0),
        ({"gw-a": 1380}, "failing", 1280, 1380),
        ({"gw-a": 1280}, "passing", 1380, 0),
        ({}, "passing", 1380, 1380),  # the edge's agent has restarted
        ({"gw-a": 9000, "gw-b": 9000}, "passing", 1280, 1380),
        ({"gw-a": 68, "gw-b": 1380}, "passing", 1380, 0),
    ],
)
def test_group_takes_the_smallest_proven_mtu(results, standby, before, mtu):
    seen = {"gw-a": GatewayObservation(probe="passing"), "gw-b": GatewayObservation(probe=standby)}
    reports = {"edge-1": EdgeReport("i", seen, path_mtus=results)}
    assert path_mtu(group(max_mtu=1380), reports, before) == mtu
    assert path_mtu(group(), reports, before) == 0


def test_only_sizes_between_the_limits_are_probed():
    limits = (1280, 0), (1280, 1300), (1280, 1380), (1340, 1420)
    assert [probe_sizes(*each) for each in limits] == [(), (1300,), (1328, 1380), (1380, 1420)]
