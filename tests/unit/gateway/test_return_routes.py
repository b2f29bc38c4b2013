"""A port that keeps its clients' addresses waits for its host's route, and an outdated script is one warning."""

import asyncio
from contextlib import asynccontextmanager, nullcontext
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from dataplane.probe.return_route import RouteResult
from fsm.records import NodePool, TunnelConfig
from fsm.records.forwarding import NO_CHECK, Forward
from fsm.records.outbound import SourceNat
from fsm.records.return_routes import PortNotice
from fsm.records.two_way import ScriptCheck
from orchestrator.gateway import return_routes
from orchestrator.gateway.state import NodeState
from orchestrator.tasks.idle import Pace
from tests.support.etcd.clocks import VirtualClock

HOST, HOP = "192.168.1.20", "192.168.1.240"
WEB = Forward("10.79.0.1", "tcp", 443, 443, HOST, 443, masquerade=False)
POOL = NodePool(("10.79.0.1/32",), True, 1, session_addresses=(HOP,))
NEXT_HOP = "247.1.2.3"
ROUTED = replace(POOL, session_addresses=(NEXT_HOP,), forwards=(WEB,))


class Gateway:
    def __init__(self, state):
        self.clock = VirtualClock()
        self.agent = agent = Mock(state=state, lan=Mock(own_addresses=tuple))
        agent.runtime = Mock(clock=self.clock, pace=Pace(), reconciler=AsyncMock(), problems=Mock(capture=nullcontext))
        agent.check_context.clients.is_serving = AsyncMock(return_value=False)
        agent.check_context.limits.of().is_slow = False
        agent.persisted.save_async = lambda saved: setattr(agent, "state", saved)
        self.held = {HOP, NEXT_HOP}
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
        return "clients_waiting" in (self.routes.desired_state().kernel.nft or "")

    @property
    def is_hiding(self):
        return "clients_hidden" in (self.routes.desired_state().kernel.nft or "")


@asynccontextmanager
async def started(state=NodeState()):  # noqa: B008 - frozen
    gateway = Gateway(state)
    await gateway.routes.setup()
    task = asyncio.create_task(gateway.routes.run())
    try:
        yield gateway
    finally:
        task.cancel()
        await gateway.routes.close()


@pytest.fixture(autouse=True)
def notices(monkeypatch):
    """Replace the LAN, and return what is sent to its hosts."""
    listeners = []

    def channel(_, on_verdicts):
        listeners.append(on_verdicts)
        return Mock(send=lambda verdicts: [each(verdicts) for each in listeners if each != on_verdicts])

    monkeypatch.setattr(return_routes, "VerdictChannel", channel)
    monkeypatch.setattr(return_routes, "send_notice", mock := Mock())
    return mock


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


async def test_a_check_ends_before_its_alias_can_lead_to_another_host(check):
    other = replace(WEB, port=80, end_port=80, to="192.168.1.21", to_port=80)
    async with started() as gateway:
        await gateway.serve(replace(POOL, forwards=(WEB, other)))
        await gateway.check()
        await gateway.serve(replace(POOL, forwards=(other,)))
        check.reset_mock()
        await gateway.clock.advance(61)
        assert not check.called
        await gateway.check()
        assert {each.args[0].host for each in check.call_args_list} == {other.to}


async def test_a_standby_follows_the_owners_verdict_also_over_a_restart(check):
    async with started() as owner, started() as standby:
        standby.held = set()
        for check.return_value in (RouteResult.MISSING, RouteResult.PRESENT, RouteResult.MISSING, RouteResult.PRESENT):
            for gateway in (standby, owner, standby):
                await gateway.serve(ROUTED)
                await gateway.check()
            assert owner.is_closed == standby.is_closed == (check.return_value is RouteResult.MISSING)
    async with started(standby.agent.state) as new_owner:
        assert not new_owner.is_closed


async def test_a_standby_that_has_heard_no_proof_takes_over_with_the_port_closed(check):
    async with started() as gateway:
        gateway.held = set()
        await gateway.serve(ROUTED)
        await gateway.check()
        gateway.held = {NEXT_HOP}
        await gateway.routes.prepare()
        assert gateway.is_closed


async def test_a_port_is_closed_before_another_controller_can_load_its_forward():
    async with started() as gateway:
        gateway.agent.state = replace(gateway.agent.state, pools={"pool": ROUTED})
        gateway.routes.on_batch_end(None)
        assert gateway.is_closed


async def test_a_converted_port_hides_its_clients_until_its_route_is_proven(check):
    async with started() as first:
        await first.serve(replace(POOL, session_addresses=(), forwards=(replace(WEB, masquerade=True),)))
        await first.serve(ROUTED)
        await first.check()
        assert first.is_hiding and not first.is_closed
        (fault,) = first.routes.faults()
        assert (fault.kind, fault.certain) == ("host-step-due", False)
    async with started(first.agent.state) as second:
        assert second.is_hiding and not second.is_closed
        check.return_value = RouteResult.PRESENT
        await second.check()
        assert not second.is_hiding and not second.is_closed


@pytest.mark.parametrize("was_hidden", [False, True], ids=["new", "converted"])
@pytest.mark.parametrize("holds", [False, True], ids=["standby", "owner"])
async def test_an_owner_reports_an_unproven_route_before_it_has_the_address_or_checks_the_port(holds, was_hidden):
    async with started() as gateway:
        gateway.held, reported = set(), []
        gateway.agent.report = lambda: reported.append([fault.detail for fault in gateway.routes.faults()])
        if was_hidden:
            await gateway.serve(replace(ROUTED, holds=holds, forwards=(replace(WEB, masquerade=True),)))
        for _ in range(2):
            await gateway.serve(replace(ROUTED, holds=holds))
    assert [detail.rpartition(": ")[2] for (detail,) in reported] == ["its route is not confirmed"] * holds


async def test_a_restarted_gateway_sends_no_report_before_it_has_checked_its_host():
    async with started() as first:
        await first.serve(replace(ROUTED, holds=True))
    async with started(first.agent.state) as second:
        await second.routes.prepare()
        assert not second.agent.report.called


async def test_a_firewall_that_limits_the_check_does_not_close_a_proven_port(check):
    check.return_value = RouteResult.PRESENT
    async with started() as gateway:
        await gateway.serve(ROUTED)
        await gateway.check()
        check.side_effect = lambda route, *_: RouteResult.PRESENT if route.checked_by_ping else RouteResult.MISSING
        await gateway.check()
        assert not gateway.is_closed


@pytest.mark.parametrize("forward", [replace(WEB, protocol="udp"), replace(WEB, check=NO_CHECK)])
async def test_a_port_that_cannot_be_asked_is_closed_until_a_ping_proves_its_next_hop(check, forward):
    check.return_value = RouteResult.SILENT
    async with started() as gateway:
        await gateway.serve(replace(ROUTED, forwards=(forward,)))
        await gateway.check()
        assert gateway.is_closed and check.call_args.args[0].checked_by_ping
        check.return_value = RouteResult.PRESENT
        await gateway.check()
        assert not gateway.is_closed


async def test_a_host_has_time_to_learn_a_port_before_it_is_told_to_take_its_step(check):
    async with started() as gateway:
        await gateway.serve(ROUTED)
        await gateway.routes.after_apply()
        await gateway.clock.advance(4)
        assert [fault.kind for fault in gateway.routes.faults()] == ["return-route"]
        await gateway.clock.advance(4)
        assert [fault.kind for fault in gateway.routes.faults()] == ["host-step"]


async def test_a_missing_step_is_one_fault_and_only_a_lost_route_is_an_outage_also_after_a_restart(check):
    forwards = tuple(replace(WEB, port=port, end_port=port, to_port=port) for port in range(80, 90))
    async with started() as first:
        await first.serve(replace(ROUTED, forwards=forwards))
        await first.check()
        assert [(x.kind, x.certain, x.subject) for x in first.routes.faults()] == [("host-step", False, HOST)]
        for check.return_value in (RouteResult.PRESENT, RouteResult.MISSING):
            await first.check()
    async with started(first.agent.state) as second:
        await second.check()
        assert second.is_closed and {(x.kind, x.certain) for x in second.routes.faults()} == {("return-route", True)}


async def test_the_holder_names_a_port_and_any_gateway_withdraws_it_also_after_a_restart(check, notices):
    notice = PortNotice.of(WEB, NEXT_HOP)

    async def sent_by(gateway):
        notices.reset_mock()
        await gateway.check()
        return {(*each.args, each.kwargs["withdrawn"]) for each in notices.mock_calls}

    async with started(NodeState(TunnelConfig(tunnels=(Mock(),)))) as first:
        await first.serve(ROUTED)
        assert await sent_by(first) == {(notice, False)}
        first.held = set()
        assert await sent_by(first) == set()
        await first.serve(POOL)
    async with started(first.agent.state) as second:
        assert await sent_by(second) == {(notice, True)}
        second.agent.state, second.held = replace(second.agent.state, base=TunnelConfig()), set()
        assert await sent_by(second) == set(), "a removed gateway does not speak for its site"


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


async def test_an_idle_site_watches_a_host_by_its_first_port_and_checks_all_when_that_fails(check):
    check.return_value = RouteResult.PRESENT
    async with started() as gateway:
        await gateway.serve(replace(ROUTED, forwards=(WEB, replace(WEB, port=80, end_port=80, to_port=80))))
        await gateway.check()
        gateway.agent.runtime.pace.slow_down()
        await gateway.clock.advance(2)
        check.reset_mock()
        await gateway.clock.advance(20)
        assert [call.args[0].forward.port for call in check.call_args_list] == [443] * 10
        check.return_value = RouteResult.MISSING
        await gateway.clock.advance(2)
        assert {fault.subject for fault in gateway.routes.faults()} == {f"{HOST}:443/tcp", f"{HOST}:80/tcp"}
