"""Checks that back off, and clients that outrank them, on virtual time. For packets, see test_client_evidence.py."""

from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import product
from unittest.mock import AsyncMock, Mock

import pytest

from dataplane.nft.clients import Activity
from dataplane.nft.path_table import CLOSED_LIFETIME_S
from dataplane.probe.forwards import ForwardProbe
from dataplane.probe.return_route import RouteResult
from dataplane.probe.service import CheckResult, Reach
from fsm.health.service import service_conditions, with_service
from fsm.records import HealthCheck, NodePool, NodePoolReport
from fsm.records.forwarding import Forward, digest
from orchestrator.gateway import return_routes, service_checks
from orchestrator.gateway.client_evidence import ClientErrors, ClientEvidence, Unanswered
from orchestrator.gateway.service_checks import CheckContext, ForwardCheck, RateLimits, ServiceChecks
from orchestrator.gateway.state import NodeState
from tests.support.agents.fakes import ASKING
from tests.support.etcd.clocks import VirtualClock
from tests.support.fsm.exposed_ports import SPEC, gateway
from tests.support.shares import first_in_check

SSH = Forward("10.79.0.1", "tcp", 22, 22, "192.168.1.20", 22)
GET = HealthCheck(SSH.address, 22, "/")
PASSED = CheckResult("")
RESET, REJECTED, DROPPED = (CheckResult(x.name, reach=x) for x in (Reach.RESET, Reach.REJECTED, Reach.NOTHING))


class Gateway:
    """One gateway's checks, and the backend as seen from its address."""

    def __init__(self, clock, forwards, *, owner=True, limit=False, http=None, known=()):
        self.clock, self.limit, self.reply, self.hits, self.known = clock, limit, PASSED, [], known
        self.pool = NodePool(("10.79.0.1/32",), owner, 1, forwards=forwards, health_check=http)
        self.clients, self.refused = {}, {}
        self.limits = RateLimits(known, lambda keys: setattr(self, "known", keys))
        self.context = CheckContext(
            ClientEvidence(clock, self._activity, AsyncMock(return_value=Unanswered())),
            self.limits,
            lambda _: self.pool,
        )
        self.context = replace(self.context, errors=ClientErrors(clock, self._closed_ports))
        self.checks = ServiceChecks(clock, None, lambda _: None, self.context)
        ASKING.set(self)
        self.checks.configure({"web": ForwardCheck(forwards, "")} | ({"http": http} if http else {}))

    async def _activity(self):
        ages = Activity(**{name: self.clock.now() - at for name, at in self.clients.items()})
        return {(SSH.address, self.pool.forwards[0].protocol): {22: ages}}

    async def _closed_ports(self):
        ages = {port: self.clock.now() - at for port, at in self.refused.items()}
        return {SSH.to: {port: age_s for port, age_s in ages.items() if age_s < CLOSED_LIFETIME_S}}

    def client(self, *events):
        self.clients |= {f"{name}_s": self.clock.now() for name in events}

    def allowance(self):
        return 5 - sum(self.clock.now() - at <= 30 for at in self.hits)

    def connect(self):
        """As with ufw's two rules, a rejected connection counts twice."""
        rejected = self.limit and self.allowance() <= 0
        self.hits += [self.clock.now()] * (1 + rejected)
        return REJECTED if rejected else self.reply

    async def after(self, seconds, check="web"):
        await self.clock.advance(seconds)
        return self.checks.result(check)[0]

    def report(self):
        (state, error), basis = self.checks.result("web"), self.checks.basis("web")
        report = NodePoolReport(1, self.pool.announce, True, forwarded=digest(self.pool.forwards))
        return replace(report, service=state, service_error=error, service_basis=basis)


@asynccontextmanager
async def running(*forwards, clock=None, **options):
    made = Gateway(clock or VirtualClock(), forwards or (SSH,), **options)
    try:
        yield made
    finally:
        await made.checks.close()


@pytest.fixture(autouse=True)
def backend(monkeypatch):
    async def connect(*_):
        return ASKING.get().connect()

    monkeypatch.setattr(ForwardProbe, "_check_port", connect)
    monkeypatch.setattr(ForwardProbe, "_check_host", connect)
    monkeypatch.setattr(service_checks, "run_check", connect)


def evaluate_service(owner, standby):
    reports = {"gw-a": owner.report(), "gw-b": standby.report()}
    views = with_service(
        {x: replace(gateway(), name=x) for x in reports}, replace(SPEC, forwards=(SSH,)), reports, group=None
    )
    return views, service_conditions("gw-a", views, reports, absent=())


def would_move(owner, standby):
    return [view.service for view in evaluate_service(owner, standby)[0].values()] == ["failing", "passing"]


async def test_a_rate_limit_is_found_before_the_first_pass_and_not_again_after_a_restart():
    async with running(limit=True) as first:
        states = [(await first.after(1), first.allowance()) for _ in range(120)]
    assert all(left >= 4 if state == "passing" else state != "failing" for state, left in states)
    assert states[40][0] == "passing" and first.known
    async with running(limit=True, known=first.known) as second:
        assert (await second.after(20), second.allowance()) == ("passing", 4)
        assert second.report().basis.backed_off == "192.168.1.20:22/tcp"
        second.limits.retain([replace(SSH, check="FirstPort")])
        assert second.known == ()


@pytest.mark.parametrize("from_s", [0, 100])
@pytest.mark.parametrize(
    ("forwards", "http"),
    [
        ([SSH], None),
        ([SSH], GET),
        ([replace(SSH, protocol="udp")], None),
        ([replace(SSH, end_port=60)], None),
        ([replace(SSH, check_interval_s=5)], None),
        ([replace(SSH, port=n, end_port=n) for n in range(22, 26)], None),
    ],
    ids=["tcp", "http", "udp", "range", "slower", "four ports"],
)
async def test_checks_leave_most_of_a_rate_limit_to_clients(forwards, http, from_s):
    async with running(*forwards, http=http) as gw:
        await gw.after(from_s)
        gw.limit = True
        await gw.after(200)
        assert {(await gw.after(5), gw.allowance() >= 4) for _ in range(40)} == {("passing", True)}


async def test_a_firewall_that_rejected_for_a_while_does_not_slow_the_check_for_good():
    async with running() as gw:
        await gw.after(60)
        gw.reply = REJECTED
        assert await gw.after(6) == "failing"
        gw.reply = PASSED
        assert await gw.after(40) == "passing"
        gw.reply = RESET
        assert await gw.after(6) == "failing"


@pytest.mark.parametrize("limits", list(product((False, True), repeat=2)))
@pytest.mark.parametrize("fault", [RESET, REJECTED], ids=["reset", "rejected"])
@pytest.mark.parametrize("outage", first_in_check(1, [(1, 37), (1, 5), (15, 120), (29, 101)]), ids=str)
async def test_an_outage_of_the_backend_moves_no_pool_whoever_has_backed_off(limits, fault, outage):
    phase_s, length_s = outage
    async with running(limit=limits[0]) as one:
        await one.after(phase_s)
        async with running(clock=one.clock, owner=False, limit=limits[1]) as two:
            await one.after(90)
            for reply, seconds in ((fault, length_s), (PASSED, 100)):
                one.reply = two.reply = reply
                for _ in range(seconds):
                    await one.after(1)
                    assert not would_move(one, two)


@pytest.mark.parametrize(("limit", "within_s"), [(False, 6), (True, 140)])
@pytest.mark.parametrize("fault", [RESET, REJECTED, DROPPED], ids=["reset", "rejected", "dropped"])
async def test_a_fault_of_the_owner_alone_moves_the_pool_although_clients_were_served(fault, limit, within_s):
    async with running(limit=limit) as one, running(clock=one.clock, owner=False, limit=limit) as two:
        await one.after(90)
        one.client("requested", "answered")
        one.reply = fault
        await one.after(within_s)
        assert one.report().service == "failing"
        assert would_move(one, two) != (limit and fault is REJECTED), "clients would use up any gateway's allowance"


async def test_answered_clients_outrank_the_check_until_one_is_not_answered():
    async with running() as one, running(clock=one.clock, owner=False) as two:
        one.reply = two.reply = DROPPED
        assert await one.after(10) == "failing"
        for each in (one, two):  # a former owner has such records too
            each.client("requested", "answered")
        assert (await one.after(2), await two.after(100)) == ("passing", "failing")
        views, (condition,) = evaluate_service(one, two)
        assert (condition.type, condition.reason) == ("ServiceDegraded", "AnswersOnlyClients")
        assert (views["gw-b"].ready, views["gw-b"].usable) == (True, True)
        two.reply = PASSED
        assert await two.after(6) == "passing" and not would_move(one, two)
        one.client("requested")
        assert await one.after(2) == "failing" and would_move(one, two)


@pytest.mark.parametrize(
    ("reply", "events", "state"),
    [
        (CheckResult("HTTP status 503", 503), ("answered", "sent_data"), "failing"),
        (DROPPED, ("answered",), "failing"),
        (DROPPED, ("sent_data",), "failing"),
        (DROPPED, ("answered", "sent_data"), "passing"),
    ],
)
async def test_clients_outrank_an_http_check_only_if_it_cannot_connect_and_they_get_data(reply, events, state):
    async with running(http=GET) as gw:
        gw.reply = reply
        await gw.after(10)
        gw.client(*events)
        assert await gw.after(4, "http") == state


async def test_a_silent_udp_port_is_proven_only_while_clients_get_replies():
    async with running(replace(SSH, protocol="udp", check="Host")) as gw:
        gw.reply = CheckResult("", reach=Reach.HOST)
        assert (await gw.after(10), gw.report().basis.unproven) == ("passing", "192.168.1.20:22/udp")
        gw.client("answered")
        assert (await gw.after(2), gw.report().basis.unproven) == ("passing", "")
        assert await gw.after(32) == "passing" and gw.report().basis.unproven
        gw.reply = CheckResult("not proven", reach=Reach.UNKNOWN)
        assert await gw.after(10) == "unknown"


async def test_a_service_that_was_stopped_twice_passes_as_soon_as_after_one_stop():
    async with running() as gw:
        await gw.after(10)
        for _ in range(2):
            gw.reply = RESET
            assert await gw.after(22) == "failing"
            gw.reply = PASSED
            assert await gw.after(2) == "doubtful" and gw.report().service_error.startswith("the last attempt passed")
            assert await gw.after(4) == "passing"


async def test_clients_outrank_the_route_check_which_then_spares_the_port(monkeypatch):
    monkeypatch.setattr(return_routes, "check_route", check := AsyncMock(return_value=RouteResult.MISSING))
    async with running(replace(SSH, masquerade=False, check="Host")) as gw:
        runtime = Mock(clock=gw.clock)
        agent = Mock(runtime=runtime, check_context=gw.context, lan=Mock(own_addresses=tuple))
        agent.state = NodeState(pools={"web": replace(gw.pool, next_hops=("192.168.1.200",))})
        addresses = Mock(held=lambda: {"192.168.1.200"}, taken=dict)
        routes = return_routes.ReturnRoutes(Mock(allowed_targets=()), agent, addresses)
        await routes.setup()
        await routes.after_apply()
        await gw.after(1)
        assert [fault.certain for fault in routes.faults()] == [True]
        gw.client("answered")
        await gw.after(30)
        assert (list(routes.faults()), check.await_count) == ([], 2)
        await routes.close()


@pytest.mark.parametrize(
    ("reply", "forwards", "filtered"),
    [
        (DROPPED, (), True),
        (REJECTED, (), True),
        (RESET, (), False),
        (CheckResult("status 503"), (), False),
        (DROPPED, (SSH,), False),
    ],
    ids=["dropped", "rejected", "reset", "http error", "forward"],
)
async def test_a_failed_health_check_says_whether_a_network_policy_could_be_the_cause(reply, forwards, filtered):
    async with running(http=GET, owner=False) as gw:
        gw.pool, gw.reply = replace(gw.pool, forwards=forwards), reply
        assert (await gw.after(10, "http"), gw.checks.basis("http").filtered) == ("failing", filtered)
        gw.reply = PASSED
        assert (await gw.after(10, "http"), gw.checks.basis("http").filtered) == ("passing", False)


@pytest.mark.parametrize(
    ("check", "errors", "worst"),
    [
        ("EveryPort", [5001] * 8, "failing"),
        ("EveryPort", [5000, 53, 53, 53] * 4, "failing"),
        ("EveryPort", [5000] * 4, "doubtful"),
        ("EveryPort", [22] * 8, "passing"),
        ("FirstPort", [5001] * 8, "passing"),
        ("Host", [5000] * 8, "passing"),
    ],
    ids=["stopped", "shared allowance", "restarted", "another service", "unchecked port", "unchecked ports"],
)
async def test_a_silent_udp_port_fails_while_clients_get_its_hosts_errors(monkeypatch, check, errors, worst):
    """`errors` has the port about which the host sends its one error of each second."""
    monkeypatch.setattr(ForwardProbe, "run", AsyncMock(return_value=CheckResult("", reach=Reach.HOST)))
    async with running(replace(SSH, protocol="udp", end_port=23, to_port=5000, check=check)) as owner:
        states = {await owner.after(20)}
        for port in errors:
            owner.refused[port] = owner.clock.now()
            states.add(await owner.after(1))
        if worst == "failing":
            assert owner.report().service_error == f"{SSH.to}:{errors[0]}/udp: port unreachable"
        states.update([await owner.after(1) for _ in range(8)])
        assert max(states, key=["passing", "doubtful", "failing"].index) == worst
        assert await owner.after(0) == "passing"
