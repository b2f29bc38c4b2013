"""Hung and failing applications, on virtual time. For real programs, see test_real_applications.py."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dataplane.nft.clients import Activity
from dataplane.probe.application import Answer, Reaction, Speaks
from dataplane.probe.forwards import ForwardProbe
from dataplane.probe.service import CheckResult, Reach
from fsm.health.service import service_conditions, with_service
from fsm.records import EdgeGatewaySpec, HealthCheck, NodePool, NodePoolReport
from fsm.records.forwarding import Forward, digest
from fsm.records.lans import Lan
from orchestrator.gateway import backends as gateway_backends
from orchestrator.gateway.application_checks import DAY_S, REFUSED_PAUSE_S, ApplicationState, KnownProtocols
from orchestrator.gateway.client_evidence import ClientEvidence, Unanswered
from orchestrator.gateway.service_checks import CheckContext, ForwardCheck, ServiceChecks
from orchestrator.gateway.state import NodeState
from orchestrator.migrations.untried_primaries import with_untried_primaries
from tests.support.agents.fakes import ASKING
from tests.support.etcd.clocks import VirtualClock
from tests.support.fsm.exposed_ports import SPEC, gateway

HUNG, CLOSED, DROPPED, ENDED = None, Answer(Reaction.CLOSED), Answer(Reaction.DROPPED), Answer(Reaction.ENDED)
GREETING = Answer(Reaction.ANSWERED, Speaks.OTHER, "SSH-2.0-x")


def http(status):
    return Answer(Reaction.ANSWERED, Speaks.HTTP, f"HTTP/1.1 {status}", status)


def forward_to(port, **options):
    return replace(Forward("10.79.0.1", "tcp", port, port, "192.168.1.20", port), **options)


class Backend:
    """It gives `answer` after `delay_s`, also to the connections that have waited while it was HUNG."""

    def __init__(self, answer):
        self.answer, self.delay_s, self.loses, self.is_open = answer, 0, 0, True


class ScriptedConversation:
    has_received = False

    def close(self):
        pass

    async def run(self, question):
        asking = ASKING.get()
        asking.questions.append(question)
        backend, clock = asking.backend, asking.clock
        if backend.loses:
            backend.loses -= 1
            await asyncio.Event().wait()
        await clock.sleep(backend.delay_s)
        while backend.answer is HUNG:
            await clock.sleep(1)
        is_unasked = backend.answer and backend.answer.status and not question.request
        return ENDED if is_unasked else backend.answer


class QuickClock(VirtualClock):
    async def settle(self):
        for _ in range(12):
            await asyncio.sleep(0)


class Gateway:
    def __init__(self, clock, forward, backend, *, owner=True, local=False, check=None, known=None):
        self.clock, self.forward, self.backend, self.known = clock, forward, backend, known
        self.pool = NodePool(("10.79.0.1/32",), owner, 1, forwards=(forward,), health_check=check)
        self.questions, self.connections, self.events, self.waiting = [], 0, {}, Unanswered()
        self.client_port = forward.port
        protocols = KnownProtocols(known, lambda saved: setattr(self, "known", saved))
        clients = ClientEvidence(clock, self._activity, self._waiting)
        self.context = CheckContext(clients, pool=lambda _: self.pool, protocols=protocols)
        self.checks = ServiceChecks(clock, None, lambda _: None, self.context)
        ASKING.set(self)
        self.checks.configure({"web": ForwardCheck((forward,), "", local=frozenset([forward] if local else ()))})

    async def _activity(self):
        ages = {name: age_s for name, at_s in self.events.items() if (age_s := self.clock.now() - at_s) < 300}
        return {(self.forward.address, "tcp"): {self.client_port: Activity(**ages)}}

    async def _waiting(self, *_):
        return self.waiting

    def served(self, *kinds):
        self.waiting = Unanswered()
        self.events |= {f"{name}_s": self.clock.now() for name in ("answered", "sent_data", *kinds)}

    def unanswered(self, count, *, may_be_selective=True, source=b""):
        self.waiting = Unanswered(frozenset((source, bytes([n])) for n in range(count)), may_be_selective)
        self.events["answered_s"] = self.clock.now()

    async def states(self, seconds, each_step=lambda: None):
        found = set()
        for _ in range(seconds // 2):
            each_step()
            await self.clock.advance(2)
            found.add(self.checks.result("web")[0])
        return found

    async def after(self, seconds):
        await self.clock.advance(seconds)
        return self.checks.result("web")[0]

    def report(self):
        (state, error), basis = self.checks.result("web"), self.checks.basis("web")
        report = NodePoolReport(1, self.pool.announce, True, forwarded=digest(self.pool.forwards))
        return replace(report, service=state, service_error=error, service_basis=basis)


@asynccontextmanager
async def running(forward, backend, clock=None, **options):
    made = Gateway(clock or QuickClock(), forward, backend, **options)
    try:
        yield made
    finally:
        await made.checks.close()


@pytest.fixture(autouse=True)
def network(monkeypatch):
    async def connect(_probe, port, _timeout_s, handover):
        asking = ASKING.get()
        asking.connections += 1
        if not asking.backend.is_open:
            return CheckResult("connection refused", reach=Reach.RESET)
        if handover and handover.port == port:
            handover.take(ScriptedConversation())
        return CheckResult("")

    monkeypatch.setattr(ForwardProbe, "_check_port", connect)


def compare(owner, standby, group=None):
    reports = {"gw-a": owner.report(), "gw-b": standby.report()}
    spec = replace(SPEC, forwards=(owner.forward,))
    views = with_service({x: replace(gateway(), name=x) for x in reports}, spec, reports, group)
    return views, service_conditions("gw-a", views, reports, absent=())


def would_move(owner, standby, group=None):
    return [view.service for view in compare(owner, standby, group)[0].values()] == ["failing", "passing"]


@pytest.mark.parametrize("local", [False, True], ids=["one backend", "a proxy on each gateway"])
@pytest.mark.parametrize("phase_s", [1, 11, 19])
@pytest.mark.parametrize(
    ("fault", "cause"),
    [(HUNG, "has not answered for"), (http(502), "502"), (http(503), "503"), (DROPPED, "closes connections at once")],
    ids=["hung", "502", "503", "dropping"],
)
async def test_a_web_server_that_fails_for_all_gateways_is_named_and_moves_nothing(fault, cause, phase_s, local):
    backend = Backend(http(200))
    async with running(forward_to(80), backend, local=local) as one:
        await one.after(phase_s)
        async with running(forward_to(80), backend, one.clock, owner=False, local=local) as two:

            def stays():
                assert not would_move(one, two)

            assert await one.after(22) == "passing"
            backend.answer = fault
            await one.states(38, stays)
            (condition,) = compare(one, two)[1]
            assert condition.type == "ServiceDown" and "192.168.1.20:80/tcp" in condition.message
            assert cause in condition.message
            assert await one.states(100, stays) == {"failing"}
            backend.answer = http(200)
            await one.states(24, stays)
            assert compare(one, two)[1] == []


@pytest.mark.parametrize("fault", [HUNG, http(502)], ids=["hung", "502"])
@pytest.mark.parametrize("place", ["on the gateways", "in two houses"])
async def test_the_pool_moves_to_a_gateway_with_a_working_service_of_its_own(fault, place):
    local, own = place == "on the gateways", Backend(http(200))
    lans = () if local else (Lan("a", ("gw-a",)), Lan("b", ("gw-b",)))
    group = SimpleNamespace(lans=lans)
    group.lan_of = lambda name: EdgeGatewaySpec.lan_of(group, name)
    group.apart_from = lambda name: EdgeGatewaySpec.apart_from(group, name)
    async with (
        running(forward_to(80), own, local=local) as one,
        running(forward_to(80), Backend(http(200)), one.clock, owner=False, local=local) as two,
    ):
        await one.after(22)
        own.answer = fault
        await one.after(72)
        assert would_move(one, two, group)


@pytest.mark.parametrize("fault", [HUNG, http(502), http(504)], ids=["hung", "502", "504"])
async def test_a_web_server_that_fails_from_the_start_never_passes(fault):
    async with running(forward_to(80), Backend(fault)) as gw:
        assert "passing" not in await gw.states(20) and await gw.after(0) == "failing"


@pytest.mark.parametrize(
    "answer", [*map(http, (200, 301, 400, 401, 403, 404, 421, 500, 503)), CLOSED, DROPPED, ENDED, GREETING], ids=repr
)
async def test_no_steady_answer_of_a_healthy_server_is_an_alarm(answer):
    async with running(forward_to(80), Backend(answer)) as gw:
        assert await gw.after(8) == "passing" and await gw.states(120) == {"passing"}


@pytest.mark.parametrize(
    ("answer", "requests"), [(http(400), 1), (http(401), 2), (http(403), 2), (CLOSED, 2), (GREETING, 1)], ids=repr
)
async def test_requests_that_a_log_filter_may_count_are_rare(answer, requests):
    async with running(forward_to(80), Backend(answer)) as gw:
        await gw.after(900)
        assert sum(each.request for each in gw.questions) == requests


@pytest.mark.parametrize("change", ["an answer", "a restart"])
def test_a_server_that_counts_refused_requests_for_ever_gets_six_in_eight_months(change):
    state = ApplicationState(80, 80, None)

    def requests(answer, times):
        sent = 0
        for now_s in times:
            question = state.question("192.168.1.20", now_s)
            state.on_answer(question, answer if question.request else ENDED, 0, now_s, has_say=True)
            sent += question.request
        return sent

    assert requests(http(401), range(0, int(243 * DAY_S), int(REFUSED_PAUSE_S))) == 6
    later_s = 3000 * DAY_S
    if change == "a restart":
        state.on_port_closed()
    else:
        assert requests(http(200), [later_s]) == 1
    assert requests(http(401), [later_s + 1, later_s + 2, later_s + 1 + REFUSED_PAUSE_S]) == 2


async def test_questions_take_the_place_of_handshakes_and_a_standby_asks_less():
    async with (
        running(forward_to(80), Backend(http(200))) as one,
        running(forward_to(80, check="Connect"), one.backend, one.clock) as plain,
        running(forward_to(80), one.backend, one.clock, owner=False) as two,
    ):
        await one.after(600)
    assert one.connections == plain.connections
    assert (len(one.questions), len(two.questions), plain.questions) == (30, 10, [])


async def test_a_lost_question_a_short_error_and_a_slow_server_are_no_alarm():
    async with running(forward_to(80), backend := Backend(http(200))) as gw:
        await gw.after(10)
        backend.loses = 1
        states = await gw.states(60)
        for _ in range(6):
            backend.answer = http(502)
            states |= await gw.states(8)
            backend.answer = http(200)
            states |= await gw.states(18)
        for backend.delay_s in (12, 20, 35):
            states |= await gw.states(120)
        assert states == {"passing"}


@pytest.mark.parametrize("busy", [HUNG, DROPPED], ids=["silent", "dropping"])
async def test_a_server_that_is_busy_with_one_client_is_no_alarm_on_either_gateway(busy):
    backend = Backend(http(200))
    async with running(forward_to(80), backend) as one, running(one.forward, backend, one.clock, owner=False) as two:
        await one.after(10)
        backend.answer = busy
        for _ in range(100):
            one.served()
            await one.after(2)
            assert compare(one, two)[1] == []


async def test_clients_that_get_data_do_not_excuse_a_502():
    async with running(forward_to(80), backend := Backend(http(200))) as gw:
        await gw.after(10)
        backend.answer, backend.delay_s = http(504), 60
        await gw.after(40)
        await gw.after(36)
        assert await gw.states(200, gw.served) == {"failing"}


@pytest.mark.parametrize("new", [GREETING, CLOSED, ENDED, http(503)], ids=repr)
async def test_another_program_on_the_port_is_learned(new):
    async with running(forward_to(80), backend := Backend(http(200))) as gw:
        await gw.after(30)
        backend.is_open = False
        await gw.after(8)
        backend.answer, backend.is_open = new, True
        assert await gw.after(8) == "passing" and await gw.states(100) == {"passing"}


async def test_a_hung_server_that_is_replaced_between_two_checks_is_still_asked():
    async with running(forward_to(80), backend := Backend(http(200))) as gw:
        await gw.after(15)
        backend.answer = HUNG
        await gw.after(8)
        backend.answer = CLOSED
        await gw.after(1)
        backend.answer = http(502)
        assert await gw.after(30) == "failing" and "502" in gw.report().service_error


@pytest.mark.parametrize("port", [22, 25, 993, 3306, 5432, 7000])
async def test_other_programs_get_no_connection_while_their_clients_are_served_or_only_scan(port):
    async with running(forward_to(port), Backend(GREETING)) as gw:
        await gw.states(60, gw.served)
        await gw.states(100, lambda: gw.unanswered(1))
        assert (await gw.after(400), gw.questions) == ("passing", [])


@pytest.mark.parametrize(("forward", "port"), [(forward_to(7000), 7000), (forward_to(7000, end_port=7003), 7002)])
async def test_a_program_whose_clients_get_nothing_fails_after_two_connections_without_data(forward, port):
    async with running(forward, backend := Backend(ENDED)) as first:
        first.client_port = port
        await first.states(20, first.served)
    backend.answer = HUNG
    async with running(forward, backend, known=first.known) as gw:  # the agent has restarted
        gw.client_port = port
        assert await gw.after(20) == "passing"
        gw.unanswered(2)
        assert await gw.after(50) == "failing" and f":{port}/tcp: the port is open, but" in gw.report().service_error
        assert gw.report().basis.shared and await gw.after(600) == "failing"
        assert [each.speaks for each in gw.questions] == [Speaks.OTHER] * 2
        backend.answer = ENDED
        assert await gw.after(18) == "passing"


@pytest.mark.parametrize(("may_be_selective", "state"), [(False, "failing"), (True, "passing")])
@pytest.mark.parametrize("port", [80, 5432])
async def test_a_tcp_proxy_that_closes_every_connection_fails(port, may_be_selective, state):
    async with running(forward_to(port), backend := Backend(DROPPED)) as gw:
        await gw.after(70)
        gw.unanswered(2, may_be_selective=may_be_selective)
        assert await gw.after(44) == await gw.after(300) == state
        backend.answer = ENDED
        assert await gw.after(36) == "passing"
        asked = len(gw.questions)
        assert await gw.after(300) == "passing" and (port == 80 or len(gw.questions) == asked)


@pytest.mark.parametrize("port", [2003, 9100])
async def test_a_port_that_only_reads_need_not_answer(port):
    async with running(forward_to(port), Backend(HUNG)) as gw:
        if port == 9100:  # a printer may report its status
            await gw.states(20, lambda: gw.served("sent_http"))
        await gw.after(10)
        assert (await gw.states(120, lambda: gw.unanswered(9)), gw.questions) == ({"passing"}, [])


@pytest.mark.parametrize(("answer", "most"), [(GREETING, 1), (ENDED, 10)])
async def test_scanners_that_get_nothing_cause_few_questions_and_no_alarm(answer, most):
    async with running(forward_to(3306), Backend(answer)) as gw:
        await gw.after(10)
        assert await gw.states(600, lambda: gw.unanswered(9, source=b"%d" % gw.clock.now())) == {"passing"}
        assert most / 2 <= len(gw.questions) <= most


async def test_the_keepalives_of_idle_sessions_cause_one_question():
    """MariaDB blocks a host after 100 such connections without a login between them."""
    async with running(forward_to(3306), Backend(GREETING)) as gw:
        await gw.after(10)
        await gw.states(2000, lambda: gw.unanswered(5))
        assert len(gw.questions) == 1


async def test_a_web_server_on_an_unusual_port_is_learned_from_a_client_and_remembered():
    async with running(forward_to(7000), backend := Backend(http(200))) as first:
        assert (await first.after(60), first.questions) == ("passing", [])
        first.served("sent_http")
        await first.after(20)
    assert first.known == {"192.168.1.20:7000": "http"}
    backend.answer = http(502)
    async with running(first.forward, backend, known=first.known) as second:
        assert await second.after(8) == "failing"


@pytest.mark.parametrize(("port", "questions"), [(25, 0), (5432, 0), (7000, 1)])
async def test_tls_inside_another_protocol_is_tried_once_at_most(port, questions):
    async with running(forward_to(port), Backend(CLOSED)) as gw:
        await gw.after(10)
        assert await gw.states(600, lambda: gw.served("sent_tls")) == {"passing"}
        assert len(gw.questions) == questions


async def test_a_check_of_the_users_own_wins():
    async with running(forward_to(80), Backend(http(502)), check=HealthCheck("10.79.0.1", 80, "/healthz")) as gw:
        assert (await gw.after(60), gw.questions) == ("passing", [])


def test_protocols_of_ports_that_are_no_longer_exposed_are_forgotten():
    saved = []
    known = KnownProtocols({"192.168.1.20:81": "http", "192.168.1.20:90": "tls", "[fd00::1]:80": "new"}, saved.append)
    known.retain([forward_to(80, end_port=82), forward_to(80, to="fd00::1")])
    assert saved == [{"192.168.1.20:81": "http", "[fd00::1]:80": "new"}]
    assert (known.get("192.168.1.20:81"), known.get("[fd00::1]:80")) == (Speaks.HTTP, None)


@pytest.mark.parametrize(("port", "fault"), [(80, HUNG), (80, http(502)), (22, HUNG)], ids=["hung", "502", "sshd"])
async def test_a_backup_takes_over_from_a_failing_application_and_the_leader_awaits_no_move(monkeypatch, port, fault):
    forward, healthy = forward_to(port, backup="192.168.1.21", backup_port=port), http(200) if port == 80 else GREETING
    primary, backup, reports, run = Backend(healthy), Backend(healthy), [], ScriptedConversation.run

    async def run_on_host(conversation, question):
        ASKING.set(SimpleNamespace(**vars(gw) | {"backend": primary if forward.to in question.host else backup}))
        return await run(conversation, question)

    monkeypatch.setattr(ScriptedConversation, "run", run_on_host)
    async with running(forward, primary) as gw:
        await gw.checks.close()
        pools = Mock(check_context=gw.context, state=NodeState(), runtime=Mock(clock=gw.clock, observed_clock=gw.clock))
        pools.reports.on_backend_chosen = lambda _, report: reports.append(report)
        monkeypatch.setattr(gateway_backends, "Timer", Mock())
        backends = gateway_backends.Backends(pools, None)
        backends.plan({"web": gw.pool}, (), lambda forwards: ForwardCheck(forwards, ""))
        backends.start_checks()
        await gw.after(10)
        assert (reports[-1].primary, reports[-1].backup, reports[-1].backed_off) == ("passing", "passing", False)
        primary.answer = fault
        gw.unanswered(2)
        await gw.after(50)
        await backends.close()
    assert (reports[-1].primary, reports[-1].backup, reports[-1].backed_off) == ("failing", "passing", True)
    assert pools.persisted.save_async.call_args.args[0].on_backup == ("web 192.168.1.20",)


async def test_an_upgrade_gives_the_backup_no_clients_until_the_primarys_application_has_once_passed(monkeypatch):
    forward = forward_to(80, backup="192.168.1.21", backup_port=80)
    primary, backup, run = Backend(http(502)), Backend(http(200)), ScriptedConversation.run

    async def run_on_host(conversation, question):
        ASKING.set(SimpleNamespace(**vars(gw) | {"backend": primary if forward.to in question.host else backup}))
        return await run(conversation, question)

    async def is_on_backup_with(status):
        primary.answer = http(status)
        await gw.after(60)
        return bool(pools.state.on_backup)

    monkeypatch.setattr(ScriptedConversation, "run", run_on_host)
    monkeypatch.setattr(gateway_backends, "Timer", Mock())
    async with running(forward, primary) as gw:
        await gw.checks.close()
        state = with_untried_primaries(NodeState(pools={"web": gw.pool}))
        pools = Mock(check_context=gw.context, state=state, runtime=Mock(clock=gw.clock, observed_clock=gw.clock))
        pools.persisted.save_async = lambda saved: setattr(pools, "state", saved)
        backends = gateway_backends.Backends(pools, None)
        backends.plan({"web": gw.pool}, (), lambda forwards: ForwardCheck(forwards, ""))
        backends.start_checks()
        assert [await is_on_backup_with(status) for status in (502, 200, 502)] == [False, False, True]
        await backends.close()
    assert with_untried_primaries(pools.state).untried_primaries == ()
