"""When an edge's tunnels may rest, and which probes they then get."""

from dataclasses import replace
from itertools import pairwise

import pytest

from fsm.health.rest import RestingProbes, may_rest
from fsm.records import EdgePool, EdgeSpec, Plan, TunnelConfig
from fsm.records.finishing import DetourTerms
from fsm.records.outbound import SourceNat

WAN = TunnelConfig(bfd_interval_ms=300)
POOL = EdgePool(("203.0.113.8/32",), "gw-a", 1, plan=(Plan("gw-b", 2, 1),), detour=DetourTerms(60))


def probed_ticks(others=lambda tick: (0, 0), is_resting=True):
    """The ticks with a probe, each of which is answered. `others` gives the packets sent and received in a tick."""
    probes, sent, received, found = RestingProbes(), 0, 0, []
    for tick in range(30):
        if not probes.skips(sent, received, is_resting=is_resting):
            found.append(tick)
            sent, received = sent + 1, received + 1
        sent, received = sent + others(tick)[0], received + others(tick)[1]
    return found


def gaps(ticks):
    return {later - earlier for earlier, later in pairwise(ticks)}


def test_a_tunnel_that_does_not_rest_is_probed_in_every_tick():
    assert probed_ticks(is_resting=False) == list(range(30))


def test_a_gateway_gets_a_packet_in_every_third_tick():
    assert gaps(probed_ticks()) == {3}


def test_answered_traffic_replaces_all_but_every_fifth_probe():
    assert gaps(probed_ticks(lambda tick: (1, 1))) == {5}


def test_a_packet_without_an_answer_is_followed_by_a_probe_in_the_next_tick():
    usual = probed_ticks()
    lone = usual[2] + 1
    assert lone + 1 not in usual
    assert lone + 1 in probed_ticks(lambda tick: (int(tick == lone), 0))


@pytest.mark.parametrize("pool", [POOL, replace(POOL, plan=(), detour=None)], ids=["detour", "no standby"])
def test_a_lone_edge_may_rest(pool):
    assert may_rest(WAN, [pool])


@pytest.mark.parametrize(
    ("config", "pool"),
    [
        (replace(WAN, independent_edges=(EdgeSpec("edge-1", "203.0.113.1", 65000),)), POOL),
        (replace(WAN, on_store_loss="withdraw"), POOL),
        (WAN, replace(POOL, detour=None)),
        (WAN, replace(POOL, egress=True)),
        (WAN, replace(POOL, source_nat=(SourceNat("192.168.1.20/32", "203.0.113.8"),))),
        (replace(WAN, bfd_interval_ms=50), POOL),
    ],
    ids=["several edges", "withdraw", "no detour", "egress", "outbound", "fast"],
)
def test_bfd_stays_quick_where_anybody_waits_for_it(config, pool):
    assert not may_rest(config, [POOL, pool])
