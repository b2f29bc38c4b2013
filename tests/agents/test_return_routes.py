"""A port that keeps its clients' addresses waits for its host's route, and an outdated script is one warning."""

import json
from contextlib import asynccontextmanager
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from dataplane.probe.return_route import RouteResult
from fsm.records import NodePool
from fsm.records._two_way import ScriptCheck
from fsm.records.forwarding import Forward
from fsm.records.outbound import SourceNat
from orchestrator.agents.node import return_routes
from orchestrator.agents.node.state import NodeState
from tests.contract.store.clocks import VirtualClock

HOST, HOP = "192.168.1.20", "192.168.1.240"
WEB = Forward("10.79.0.1", "tcp", 443, 443, HOST, 443, masquerade=False)
POOL = NodePool(("10.79.0.1/32",), True, 1, session_addresses=(HOP,))


class Gateway:
    def __init__(self, state):
        self.clock = VirtualClock()
        self.agent = agent = Mock(state=state, own_addresses=tuple)
        agent.runtime = Mock(clock=self.clock, reconciler=AsyncMock())
        agent.check_context.clients.is_serving = AsyncMock(return_value=False)
        agent.check_context.limits.of().is_slow = False
        agent.persisted.save_async = lambda saved: setattr(agent, "state", saved)
        self.held = {HOP}
        addresses = Mock(held=lambda: self.held, taken=dict)
        self.routes = return_routes.ReturnRoutes(Mock(allowed_targets=()), agent, addresses)

    async def serve(self, pool):
        self.agent.state = replace(self.agent.state, pools={"pool": pool})
        await self.routes.prepare()

    async def check(self):
        await self.routes.after_apply()
        await self.clock.advance(61)
        await self.routes.prepare()

    @property
    def is_closed(self):
        return "clients_waiting" in json.dumps(self.routes.desired_state().kernel.nft)


@asynccontextmanager
async def started(state=NodeState()):  # noqa: B008 - frozen
    gateway = Gateway(state)
    await gateway.routes.setup()
    try:
        yield gateway
    finally:
        await gateway.routes.close()


@pytest.fixture
def check(monkeypatch):
    monkeypatch.setattr(return_routes, "check_route", mock := AsyncMock(return_value=RouteResult.MISSING))
    return mock


async def test_a_new_port_is_closed_until_its_route_has_passed_once_also_over_a_restart(check):
    async with started() as first:
        first.agent.check_context.clients.is_serving.return_value = True  # connections from before the option
        await first.serve(replace(POOL, forwards=(WEB,)))
        assert first.is_closed
        await first.check()
        assert first.is_closed
    async with started(first.agent.state) as second:
        assert second.is_closed
        for check.return_value in (RouteResult.PRESENT, RouteResult.MISSING):
            await second.check()
            assert not second.is_closed


@pytest.mark.parametrize(("standby_s", "is_closed"), [(1, True), (60, False)])
async def test_a_standby_takes_over_without_waiting_for_its_check_but_a_first_owner_waits(check, standby_s, is_closed):
    async with started() as gateway:
        gateway.held = set()
        await gateway.serve(replace(POOL, forwards=(WEB,)))
        await gateway.clock.advance(standby_s)
        gateway.held = {HOP}
        await gateway.routes.prepare()
        assert gateway.is_closed == is_closed
        await gateway.check()
        assert gateway.is_closed, "its own check has failed"


async def test_a_saved_port_stays_open_although_a_firewall_drops_its_check(check):
    async with started(NodeState(pools={"pool": replace(POOL, forwards=(WEB,))})) as gateway:
        await gateway.check()
        assert not gateway.is_closed


@pytest.mark.parametrize(("protocol", "is_closed"), [("tcp", True), ("udp", False)])
async def test_only_a_port_that_is_checked_by_ping_opens_for_a_silent_host(check, protocol, is_closed):
    check.return_value = RouteResult.SILENT
    async with started() as gateway:
        await gateway.serve(replace(POOL, forwards=(replace(WEB, protocol=protocol),)))
        await gateway.check()
        assert gateway.is_closed == is_closed


async def test_an_outbound_host_with_an_outdated_script_is_one_warning_with_its_command(check):
    check.return_value = RouteResult.PRESENT
    async with started() as gateway:
        await gateway.serve(replace(POOL, outbound=(SourceNat(f"{HOST}/32", "10.79.0.1", on_lan=True),)))
        await gateway.check()
        (warning,) = gateway.routes.warnings
        assert "IPv6" in warning.detail and f"bgplb expose routes {HOST}" in warning.fix
        check.side_effect = lambda x, *_: RouteResult.MISSING if isinstance(x, ScriptCheck) else RouteResult.PRESENT
        await gateway.check()
        assert (gateway.routes.warnings, list(gateway.routes.faults())) == ((), [])


async def test_a_host_that_may_have_only_a_default_route_is_not_asked_for_a_script(check):
    check.return_value = RouteResult.PRESENT
    async with started() as gateway:
        await gateway.serve(replace(POOL, forwards=(WEB,), outbound=(SourceNat(HOST, "10.79.0.1", on_lan=True),)))
        await gateway.check()
        assert gateway.routes.warnings == ()
