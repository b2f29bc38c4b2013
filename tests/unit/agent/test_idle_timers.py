"""What an idle gateway with several servers still sends, on virtual time."""

from itertools import pairwise
from types import SimpleNamespace

import pytest

from fsm.health.servers import LOST_AFTER_S
from orchestrator.gateway import edge_views
from orchestrator.store.session.lease import LeaseSession
from tests.unit.agent.periodic_daemon import daemon

__all__ = ["daemon"]


def gaps(times):
    return [later - earlier for earlier, later in pairwise(times)]


@pytest.mark.parametrize(("can_fail_over", "interval_s"), [(False, 1.5), (True, 1.0)])
def test_lease_keeps_the_time_to_reach_another_member(daemon, can_fail_over, interval_s):
    renewed = []

    async def keepalive(_lease_id):
        renewed.append(daemon.loop.now)
        return 3

    store = SimpleNamespace(keepalive=keepalive)
    lease = LeaseSession(store, daemon.clock, 3000, 1000, daemon.clock.now, None, daemon.pace, lambda: can_fail_over)
    lease.lease_id = 1
    daemon.pace.slow_down()
    daemon.loop.spawn(daemon.process, lease.run())
    daemon.loop.run_until(10)
    assert {round(gap, 2) for gap in gaps(renewed)} == {interval_s}


def test_views_are_rare_but_do_not_expire_and_a_change_does_not_wait(daemon, monkeypatch):
    sent = {}
    channel = SimpleNamespace(send=lambda view: sent.update({daemon.loop.now: view}))
    monkeypatch.setattr(edge_views, "ViewChannel", lambda *_ends: channel)
    devices = {name: SimpleNamespace(name=name, gateway_ipv4="", edge_ipv4="") for name in "ab"}
    tunnels = SimpleNamespace(by_device=lambda: devices, silent=set())
    daemon.pace.slow_down()
    daemon.loop.spawn(daemon.process, edge_views.EdgeViews(daemon.clock, tunnels, lambda: None, daemon.pace).run())
    daemon.loop.run_until(30.1)
    assert 2 < min(gaps(sent)) <= max(gaps(sent)) < 3, "servers of 0.5.0 keep a view for 3.5 s"
    tunnels.silent = {"b"}
    daemon.loop.run_until(30.3 + LOST_AFTER_S)
    assert sent[max(sent)].lost == ("b",)
    sent.clear()
    daemon.pace.wake()
    daemon.loop.run_until(45)
    assert max(gaps(sent)) < 1.3
