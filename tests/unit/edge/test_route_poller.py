"""Polling BIRD for announcements. `tests/contract/bird/test_pair.py` covers a real BIRD."""

import asyncio
from pathlib import Path

import pytest

from birdctl.errors import BirdUnreachable
from orchestrator.edge.bgp import ROUTE_POLL_S, RoutePoller
from tests.support.agents.fakes import FakeMonitor
from tests.support.etcd.clocks import VirtualClock

SESSION = "bgplb_bgp_gw_a"
FIRST, SECOND = "192.0.2.1/32", "2001:db8::/64"


class Edge:
    def __init__(self):
        self.bird, self.clock = FakeMonitor(learned={SESSION: (FIRST,)}), VirtualClock()
        self.changed, self.errors, self.busy = [], [], False
        self.poller = RoutePoller(self.bird, self.clock, lambda: self.busy, self.changed.append, self.errors.append)
        self.poller.set_gateways(["gw-a", "gw-b"])


@pytest.fixture
async def edge():
    made = Edge()
    await made.poller.poll()
    assert made.changed == [FIRST] and made.poller.announcers(FIRST) == ["gw-a"]
    made.changed.clear()
    return made


async def test_route_poller_lists_routes_only_after_counters_change(edge):
    await edge.poller.poll()
    assert (edge.bird.listings, edge.changed) == (1, [])
    edge.bird.learned[SESSION] = (FIRST, "2001:db8:0::/64")
    await edge.poller.poll()
    assert (edge.bird.listings, edge.changed) == (2, [SECOND])


async def test_route_poller_relists_a_new_session_with_unchanged_counters(edge):
    edge.bird.learned[SESSION] = (SECOND,)
    edge.poller.session_changed("gw-a")
    await edge.poller.poll()
    assert (edge.poller.announcers(FIRST), edge.poller.announcers(SECOND)) == ([], ["gw-a"])


async def test_failed_route_poll_is_reported_until_one_succeeds(edge):
    edge.bird.silent = BirdUnreachable(Path("/run/bgplb/bird.ctl"), "no such file")
    await edge.poller.poll()
    assert edge.errors[-1].startswith("cannot read the announcements of gw-a: BIRD at /run/bgplb/bird.ctl")
    edge.bird.silent = None
    await edge.poller.poll()
    assert edge.errors[-1] == ""


async def test_polled_bgp_routes_are_kept_while_bird_is_unreachable_and_dropped_once_withdrawn(edge):
    edge.bird.silent, edge.bird.learned = BirdUnreachable(Path("/run/bgplb/bird.ctl"), "no such file"), {}
    await edge.poller.poll()
    assert edge.poller.announcers(FIRST) == ["gw-a"]
    edge.bird.silent = None
    await edge.poller.poll()
    assert (edge.poller.announcers(FIRST), edge.changed) == ([], [FIRST])


async def test_route_poller_drops_the_announcements_of_a_removed_gateway(edge):
    edge.poller.set_gateways(["gw-b"])
    assert (edge.poller.announcers(FIRST), edge.changed) == ([], [FIRST])


async def test_route_polling_pauses_during_a_failover(edge):
    edge.busy, edge.bird.learned[SESSION] = True, (FIRST, SECOND)
    task = asyncio.create_task(edge.poller.run())
    await edge.clock.advance(5 * ROUTE_POLL_S)
    assert edge.changed == []
    edge.busy = False
    await edge.clock.advance(ROUTE_POLL_S)
    task.cancel()
    assert edge.changed == [SECOND]
