"""An active-active pool behind two edges, and on slow uplinks."""

import pytest
from bgplb_lab import addresses, control
from bgplb_lab.conditions import Conditions
from bgplb_lab.faults import catalog as faults
from bgplb_lab.topology import Profile

from tests.e2e.route_prefixes.crowd import ROUTED, Crowd, set_spread, spread_lab
from tests.support import speed

pytestmark = [pytest.mark.alone, pytest.mark.lab, pytest.mark.timeout(300)]


@pytest.mark.parametrize("decided_by", ["leader", "edges"])
def test_two_edges_agree_on_each_clients_gateway_before_and_after_a_failover(decided_by):
    with spread_lab(decided_by, edges=2) as lab:
        set_spread(lab, 3)
        clients = []
        for first, second in zip(ROUTED, addresses.SECOND_SERVICES, strict=True):
            with Crowd(lab, first) as crowd:
                clients += [(target, crowd.sources, crowd.ask()) for target in (first, second)]

        def replacements():
            """The pairs of a client's first gateway and its present one, through either edge."""
            pairs = set()
            for target, sources, before in clients:
                with Crowd(lab, target, sources=sources) as same:
                    pairs.update(zip(before, same.ask(timeout_s=2), strict=True))
            return None if any(None in pair for pair in pairs) else pairs

        assert replacements() == {(gateway, gateway) for gateway in lab.topology.gateways}
        if decided_by == "edges":
            faults.inject(lab, "etcd-stop", "all")
        faults.inject(lab, "power-cut", "gw-b")
        moved = control.wait_for("the failover", replacements, 30) - {("gw-a", "gw-a"), ("gw-c", "gw-c")}
        assert moved in ({("gw-b", "gw-a")}, {("gw-b", "gw-c")})


@pytest.mark.timed
@pytest.mark.chaos
def test_three_uplinks_carry_downloads_together_and_their_load_moves_no_shard():
    with spread_lab(profile=Profile.WAN, network=Conditions(rtt_ms=20, rate_mbit=10)) as lab:
        rates = {}
        for spread in (1, 3):
            set_spread(lab, spread)
            with Crowd(lab, ROUTED[0]) as crowd:
                before = crowd.ask()
                with Crowd(lab, ROUTED[0], tcp=True, sources=crowd.sources) as downloads:
                    rates[spread] = downloads.download_mbit()
                set_spread(lab, spread)
                assert crowd.ask() == before
        print(f"one gateway {rates[1]:.1f} Mbit/s, three {rates[3]:.1f} Mbit/s: {rates[3] / rates[1]:.2f} x")
        speed.target("one gateway over three", rates[1] / rates[3], 1 / 2.6)
