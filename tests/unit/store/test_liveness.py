"""How `status` tells live agents from silent ones when it reads etcd."""

import json

import pytest

from orchestrator.store.port import LeaseLost, Put
from tests.support.cli.fakes import KEYS

GATEWAY, LEADER = KEYS.heartbeat("node", "gw-a"), KEYS.heartbeat("orchestrator", "orch-1")


def agent(bgplb):
    return json.loads(bgplb("status", "-o", "json").stdout)["gateways"][0]["agent"]


@pytest.mark.parametrize(("stale_after_ms", "expected"), [(8000, "fresh"), (2000, "stale"), (10**9, "stale")])
def test_status_waits_for_a_heartbeat_as_long_as_the_orchestrator_does(bgplb, cli_site, stale_after_ms, expected):
    cli_site.put(LEADER, {"seq": 1, "stale_after_ms": stale_after_ms})
    cli_site.store.heartbeat_keys.remove(GATEWAY)
    sleep, due_s = cli_site.clock.sleep, cli_site.clock.now() + 3

    async def beat_when_due(seconds):
        await sleep(seconds)
        if cli_site.clock.now() >= due_s:
            cli_site.put(GATEWAY, b"{}")

    cli_site.clock.sleep = beat_when_due
    assert agent(bgplb) == expected


@pytest.mark.parametrize(("renews", "expected"), [(True, "fresh"), (False, "stale")])
def test_idle_agent_is_fresh_only_if_it_renews_its_lease(bgplb, cli_site, renews, expected):
    """etcd keeps the lease of a dead agent for some seconds, also across a reboot."""
    began_s = cli_site.clock.now()
    cli_site.server.leases[7] = (3, began_s + 3)
    cli_site.server.commit([Put(GATEWAY, b'{"seq": 1, "idle": true}', 7)])
    cli_site.store.heartbeat_keys.remove(GATEWAY)

    async def time_to_live(lease):
        elapsed_s = cli_site.clock.now() - began_s
        if (left_s := 2.99 - (elapsed_s % 1 if renews else elapsed_s)) < 0:
            raise LeaseLost(lease)
        return int(left_s)

    cli_site.store.time_to_live = time_to_live
    assert agent(bgplb) == expected
