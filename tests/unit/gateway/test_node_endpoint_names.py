"""The node agent with a host name as its edge's endpoint."""

from dataclasses import replace
from pathlib import Path

import pytest

from dataplane.wireguard import resolver
from orchestrator.agent import runtime
from orchestrator.gateway import tunnels
from tests.support.agents.fakes import make_tunnel_config
from tests.support.agents.node_world import NodeWorld, gateway
from tests.support.dns import private_dns
from tests.support.waiting import eventually

NAME = "edge.example"


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runtime, "TICK_S", 0.025)
    monkeypatch.setattr(tunnels, "POLL_INTERVAL_S", 0.02)
    monkeypatch.setattr(tunnels, "RESET_AFTER_S", 600.0)
    for interval in ("REFRESH_S", "RETRY_S", "OVERDUE_S"):
        monkeypatch.setattr(resolver, interval, 0.1)


@pytest.mark.parametrize("hanging", [set(), {NAME}], ids=["DNS fails", "DNS hangs"])
async def test_unresolvable_edge_hostname_is_reported_once_until_dns_resolves_it(
    tmp_path: Path, hanging: set[str]
) -> None:
    world = NodeWorld(tmp_path)
    with private_dns() as dns:
        dns.hanging = hanging
        async with gateway(world):
            mark = len(world.operations)

            def updates() -> list:
                return [update for call in world.since(mark, "wireguard") for update in call[1][1]]

            numeric = make_tunnel_config("node", "gw-a", ("192.0.2.0/26",), keepalive_s=20)
            world.deliver(
                base=replace(numeric, tunnels=tuple(replace(each, endpoint=NAME) for each in numeric.tunnels))
            )
            await eventually(lambda: world.agent_report().problems, "the problem")
            (problem,) = world.agent_report().problems
            assert problem.startswith(f"endpoint {NAME}: cannot be resolved (")
            assert world.agent_report().ready
            await eventually(updates, "the new keepalive")
            assert {(each.endpoint, each.keepalive_s) for each in updates()} == {(None, 20)}, "reconciliation goes on"

            dns.records[NAME] = ["203.0.113.7"]
            dns.release.set()
            await eventually(lambda: not world.agent_report().problems, "the end of the problem")
            dns.records[NAME] = ["203.0.113.8"]
            await eventually(lambda: updates()[-1].endpoint == "203.0.113.8:51820", "the new address")
            assert [each.endpoint for each in updates() if each.endpoint] == ["203.0.113.7:51820", "203.0.113.8:51820"]
            assert not any(each.remove for each in updates()), "the session is kept"
