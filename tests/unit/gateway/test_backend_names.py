"""A gateway resolves the names of its backends. The resolver is a stand-in, and the checks send no packet."""

import asyncio
import socket
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import permutations

import pytest

from dataplane.probe.forwards import ForwardProbe
from dataplane.probe.service import CheckResult
from fsm.records.backends import BackendReport, NameAnswer, NameProblem
from fsm.records.forwarding import NO_CHECK, Forward, digest
from orchestrator.agent.validation import check_pool
from orchestrator.gateway import backend_names
from orchestrator.gateway.backend_names import NEW_FOR_S, REPORT_AFTER_S, BackendNames, NameTracker
from orchestrator.gateway.forwards import PortForwards
from orchestrator.gateway.service_checks import ServiceChecks
from tests.support.agents.flow_table import flow, flow_table
from tests.support.agents.node_world import NodeWorld, gateway, node_pool
from tests.support.dns import private_dns
from tests.support.etcd.clocks import VirtualClock
from tests.support.waiting import eventually

NAS, OLD, NEW = "nas.lan", "10.10.0.20", "10.10.0.21"
FORWARD = Forward("192.0.2.65", "tcp", 443, 443, NAS, 443)


def pool(*forwards):
    return replace(node_pool(True, 2, ("192.0.2.65/32", "2001:db8:2::65/128")), forwards=forwards)


@pytest.fixture
def dns(monkeypatch):
    for module, name, seconds in (
        (backend_names, "TICK_S", 0.005),
        (backend_names, "OVERDUE_S", 0.5),
        (backend_names, "REPORT_AFTER_S", 0),
    ):
        monkeypatch.setattr(module, name, seconds)
    with private_dns() as dns:
        yield dns


@pytest.fixture(autouse=True)
def flows(monkeypatch):
    return flow_table(monkeypatch)


@pytest.fixture(autouse=True)
def probed(monkeypatch):
    hosts = set()

    async def run(probe, timeout_s, **_options):
        hosts.add(probe._forward.to)
        return CheckResult("")

    monkeypatch.setattr(ForwardProbe, "run", run)
    return hosts


class Gateway:
    """The two controllers beside a running agent. `reconcile` is one pass over them."""

    def __init__(self, world, agent):
        self.world, self.agent, self.clock = world, agent, VirtualClock()
        self.names = BackendNames(world.config, agent)
        self.ports = PortForwards(world.config, agent, self.names.resolved, self.names.forwards_of)
        self.ports._services = ServiceChecks(self.clock, None, self.ports._publish)

    async def reconcile(self):
        await self.names.prepare()
        await self.ports.prepare()
        await self.ports.after_apply()
        self.ports.report()
        return [each.to for each in self.ports.active]

    async def expose(self, *forwards):
        self.world.deliver(("nas", pool(*forwards) if forwards else None))
        return await self.reconcile()

    async def answer(self, **fields):
        """Wait until the gateway reports an answer with these fields."""

        def found():
            report = self.world.report("nas")
            return [each for each in (report.names if report else ()) if replace(each, **fields) == each]

        await eventually(found, f"an answer with {fields}")
        return found()[0]

    async def check(self):
        await self.reconcile()
        await self.clock.advance(10)
        report = self.world.report("nas")
        return report.service, report.service_error


@asynccontextmanager
async def running(world, start=gateway):
    async with start(world) as agent:
        result = Gateway(world, agent)
        try:
            yield result
        finally:
            await result.names.close()
            await result.ports._services.close()


async def test_rules_and_checks_follow_the_name(tmp_path, dns, probed, flows):
    dns.records[NAS] = [OLD]
    async with running(NodeWorld(tmp_path)) as gw:
        await gw.expose(FORWARD)
        await gw.answer(address=OLD)
        assert await gw.check() == ("passing", "")
        flows.add(connection := flow("198.51.100.9:5000", "192.0.2.65:443", dnat=f"{OLD}:443"))
        dns.records[NAS] = [NEW]
        await gw.answer(address=NEW)
        assert await gw.check() == ("passing", "") and probed == {OLD, NEW}
        assert await gw.reconcile() == [NEW] and flows == {connection}
        assert gw.world.report("nas").forwarded == digest((FORWARD,)), "the leader knows only the name"
        await gw.expose()
        assert gw.agent.state.name_addresses == {} and not gw.names._tasks


@pytest.mark.parametrize("check", ["EveryPort", NO_CHECK])
async def test_a_name_without_an_address_gets_no_rule_and_fails_its_check(tmp_path, dns, probed, check):
    other = Forward("192.0.2.65", "tcp", 80, 80, OLD, 80)
    async with running(NodeWorld(tmp_path)) as gw:
        await gw.expose(replace(FORWARD, check=check), other)
        await gw.answer(problem=NameProblem.NOT_FOUND, address="")
        assert await gw.check() == ("failing", "nas.lan has no usable address")
        assert await gw.reconcile() == [OLD] and probed == {OLD}


async def test_the_old_target_keeps_its_rule_and_connections_until_a_new_name_is_known(
    tmp_path, dns, flows, monkeypatch
):
    monkeypatch.setattr(backend_names, "OVERDUE_S", 60)
    dns.records[NAS], dns.hanging, typed = [NEW], {NAS}, replace(FORWARD, to=OLD)
    async with running(NodeWorld(tmp_path)) as gw:
        await gw.expose(typed)
        flows.add(connection := flow("198.51.100.9:5000", "192.0.2.65:443", dnat=f"{OLD}:443"))
        assert await gw.expose(FORWARD) == [OLD]
        await eventually(lambda: gw.world.report("nas"), "a report")
        assert gw.world.report("nas").forwarded == digest((typed,)), "it must not seem to apply the change"
        dns.release.set()
        await gw.answer(address=NEW)
        assert await gw.reconcile() == [NEW] and flows == {connection}


async def test_the_last_address_outlives_each_kind_of_failure_and_a_restart(tmp_path, dns, monkeypatch):
    def server_failure(*_, **__):
        raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")

    dns.records[NAS], world = [OLD], NodeWorld(tmp_path)
    async with running(world) as gw:
        await gw.expose(FORWARD)
        await gw.answer(address=OLD)
        with monkeypatch.context() as patch:
            patch.setattr(socket, "getaddrinfo", server_failure)
            assert "reports a failure" in (await gw.answer(problem=NameProblem.NO_ANSWER, address=OLD)).detail
            (warning,) = gw.names.warnings
            assert f"keeps forwarding to {OLD} for nas.lan" in warning.detail and not warning.urgent
        del dns.records[NAS]
        await gw.answer(problem=NameProblem.NOT_FOUND, address=OLD)
        assert await gw.reconcile() == [OLD] and not gw.names.warnings
        await gw.agent.persisted.flush()
    dns.hanging = {NAS, "other.lan"}
    dns.queries.clear()
    async with running(world, lambda world: world.running(link=False)) as gw:
        await gw.ports.setup()
        assert [each.to for each in gw.ports.active] == [OLD], "before any lookup, and without etcd"
        await eventually(lambda: gw.names.warnings, "a warning")
        assert "no name server answers" in gw.names.warnings[0].detail and dns.queries[NAS] == 1


async def test_a_hanging_lookup_delays_no_other_name(tmp_path, dns):
    dns.records[NAS], dns.hanging = [OLD], {"a.lan"}
    async with running(NodeWorld(tmp_path)) as gw:
        await gw.expose(Forward("192.0.2.65", "tcp", 80, 80, "a.lan", 80), FORWARD)
        await gw.answer(name=NAS, address=OLD)
        assert await gw.reconcile() == [OLD]


async def test_a_backup_and_each_ip_version_are_looked_up(tmp_path, dns):
    dns.records = {NAS: ["2001:db8::20", "fd00::20", OLD], "spare.lan": [NEW]}
    async with running(NodeWorld(tmp_path)) as gw:
        with_backup = replace(FORWARD, backup="spare.lan", backup_port=443)
        await gw.expose(with_backup, replace(FORWARD, address="2001:db8:2::65"))
        await gw.answer(name=NAS, version=6, address="fd00::20", alternatives=("2001:db8::20",))
        await gw.answer(name=NAS, version=4, address=OLD, alternatives=())
        await gw.answer(name="spare.lan", address=NEW)
        assert gw.names.resolved(with_backup.to_backup()).to == NEW


@pytest.mark.parametrize(
    ("answer", "reason"), [("169.254.169.254", "metadata"), ("192.0.2.7", "the pool web"), (NEW, "allowed targets")]
)
async def test_a_refused_answer_is_reported_and_never_used(tmp_path, dns, probed, answer, reason):
    dns.records[NAS] = [OLD]
    async with running(NodeWorld(tmp_path, allowed_targets=[OLD, "169.254.0.0/16", "192.0.2.0/24"])) as gw:
        await gw.expose(FORWARD)
        await gw.answer(address=OLD)
        dns.records[NAS] = [answer]
        assert reason in (await gw.answer(problem=NameProblem.REFUSED, address=OLD)).detail
        assert await gw.check() == ("passing", "") and probed == {OLD}
        assert await gw.reconcile() == [OLD]


async def test_an_address_is_given_up_once_a_pool_has_it(tmp_path, dns):
    dns.records[NAS] = [OLD]
    async with running(NodeWorld(tmp_path)) as gw:
        await gw.expose(FORWARD)
        await gw.answer(address=OLD)
        gw.world.deliver(("other", replace(node_pool(False, 3, ("192.0.2.66/32",)), session_addresses=(OLD,))))
        assert await gw.reconcile() == []
        assert "a session address of other" in (await gw.answer(address="")).detail


async def test_a_failing_check_shortens_the_interval(tmp_path, dns, monkeypatch):
    monkeypatch.setattr(backend_names, "TICKS_PER_LOOKUP", 10**9)
    dns.records[NAS] = [OLD]
    async with running(NodeWorld(tmp_path)) as gw:
        await gw.expose(FORWARD)
        await gw.answer(address=OLD)
        dns.records[NAS] = [NEW]
        await asyncio.sleep(0.05)
        assert dns.queries[NAS] == 1
        gw.agent.reports.on_forwards_checked("nas", "", "doubtful", "no reply")
        await gw.answer(address=NEW)


async def test_a_site_without_names_starts_no_task_and_saves_nothing(tmp_path, dns):
    async with running(NodeWorld(tmp_path)) as gw:
        gw.world.deliver(("nas", pool(replace(FORWARD, to=OLD))))
        state = gw.agent.state
        await gw.names.prepare()
        assert gw.agent.state is state and not gw.names._tasks and not dns.queries


def chosen(answers, saved=""):
    tracker, result = NameTracker((NAS, 4), saved), []
    for each in answers:
        tracker.on_addresses(each, lambda address: "refused" * address.startswith("127."), 0)
        result.append(tracker.answer.address)
    return result


def test_the_order_and_the_selection_of_addresses_change_nothing():
    addresses = "10.10.0.100", NEW, OLD, "127.0.0.1"
    assert {chosen([each])[0] for each in permutations(addresses)} == {OLD}, "all gateways begin with the same"
    assert set(chosen([[NEW], *permutations(addresses)])) == {NEW}
    assert set(chosen([[OLD], [NEW]] * 5)) == {OLD}


def test_an_address_is_left_after_two_answers_or_at_once_if_it_was_only_saved():
    assert chosen([[OLD], [NEW], [NEW]]) == [OLD, OLD, NEW]
    assert chosen([[NEW]], saved=OLD) == [NEW]


def test_a_changed_address_is_new_for_a_while_even_if_dns_then_fails():
    tracker = NameTracker((NAS, 4), OLD)
    tracker.on_addresses([NEW], lambda _: "", 0)
    assert tracker.answer.is_new
    tracker.on_failure(NameProblem.NO_ANSWER, "silent", NEW_FOR_S)
    assert not tracker.answer.is_new


def test_a_short_failure_is_not_reported_and_an_outage_hides_no_vanished_name():
    tracker = NameTracker((NAS, 4), OLD)
    tracker.on_failure(NameProblem.NOT_FOUND, "gone", 0)
    assert tracker.answer == NameAnswer(NAS, 4, OLD)
    tracker.on_failure(NameProblem.NOT_FOUND, "gone", REPORT_AFTER_S)
    tracker.on_failure(NameProblem.NO_ANSWER, "silent", REPORT_AFTER_S + 1)
    assert tracker.answer == NameAnswer(NAS, 4, OLD, (), NameProblem.NOT_FOUND, "gone")
    tracker.on_addresses([OLD], lambda _: "", REPORT_AFTER_S + 2)
    tracker.on_failure(NameProblem.NO_ANSWER, "silent", REPORT_AFTER_S + 3)
    assert tracker.answer == NameAnswer(NAS, 4, OLD)


@pytest.mark.parametrize(
    "fields", [{"to": "nas lan"}, {"to": "0x7f000001"}, {"to": "localhost"}, {"masquerade": False}]
)
def test_an_agent_rejects_invalid_names_and_those_that_need_a_route(fields):
    check_pool(pool(FORWARD))
    with pytest.raises(ValueError, match="address"):
        check_pool(pool(replace(FORWARD, **fields)))


async def test_a_switch_to_the_backup_is_never_reported_with_the_primarys_failure(tmp_path, dns):
    """The leader would move the pool to a standby whose next report arrives first."""
    async with running(NodeWorld(tmp_path)) as gw:
        gw.world.deliver(("nas", pool(replace(FORWARD, backup=NEW, backup_port=443))))
        gw.agent.reports.on_backend_chosen("nas", BackendReport("Primary", "doubtful", "", "passing"))
        gw.agent.reports.on_forwards_checked("nas", "", "failing", "connection refused")
        await eventually(lambda: gw.world.report("nas"), "a report")
        gw.agent.reports.on_backend_chosen("nas", BackendReport("Backup", "failing", "", "passing"))
        assert gw.world.report("nas").service == "passing"
