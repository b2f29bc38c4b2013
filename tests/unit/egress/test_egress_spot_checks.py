"""Which inner addresses a compute node checks in a round, and which it reports."""

import asyncio
from collections import Counter
from contextlib import suppress
from types import SimpleNamespace

import pytest

from dataplane.errors import KernelRefused
from dataplane.host.traffic import Traffic
from fsm.egress import srv6
from fsm.records import EgressRoute
from orchestrator.agent.problems import Problems
from orchestrator.egress.probes import SPOT_PROBLEM, SpotChecks
from orchestrator.egress.state import ProbeTarget
from tests.support.agents.egress_settings import LAN, ORDER

CONTROL = "100.64.63.254"
PATH = ProbeTarget("one", "", "169.254.78.2", CONTROL, srv6.sid(ORDER.locator, srv6.EGRESS_IPV4), 1, ("10.255.0.1",))


def inner(number):
    return f"100.64.{number // 200}.{number % 200 + 1}"


class Node:
    """A node whose path drops the sources in `lost`, and all but the first `rate` pings of a round.

    The tenants in `busy` send traffic. Each interface is named like its tenant's inner address.
    """

    def __init__(self, tenants):
        self.tenants = {
            LAN.model_copy(update={"interface": inner(n)}): EgressRoute("v", "a", ORDER.locator, (f"{inner(n)}/32",))
            for n in range(tenants)
        }
        self.lost, self.busy, self.rate, self.refusal = set(), set(), None, None
        self.rounds, self.reports, self.sent, self.received = [[]], [], Counter(), Counter()
        self.runtime = SimpleNamespace(clock=self, log=lambda *_, **__: None, problems=Problems(lambda *_, **__: None))
        self.checks = SpotChecks(self.runtime, self.tenants.copy, lambda: (PATH,), self.report, self, self.traffic)

    def report(self):
        self.reports.append(self.checks.unanswered())

    def send(self, _sid, source, _destination):
        if self.refusal:
            raise self.refusal
        self.rounds[-1].append(source)

    def answered(self):
        self.rounds.append([])
        return set(self.rounds[-2][: self.rate]) - self.lost

    def close(self):
        pass

    def traffic(self, names):
        if not self.left:
            raise asyncio.CancelledError
        return {name: Traffic(0, self.sent[name], 0, self.received[name]) for name in names}

    async def sleep(self, _seconds):
        self.left -= 1
        self.sent.update(self.busy)
        self.received.update(self.busy - self.lost)

    async def run(self, rounds):
        self.left = rounds
        await self.checks.after_apply()
        with suppress(asyncio.CancelledError):
            await self.checks.run()
        return self.checks.unanswered()


@pytest.mark.parametrize("tenants", [1, 10, 1000])
async def test_a_tenant_whose_traffic_stops_is_reported_as_fast_among_any_number_of_others(tenants):
    node, victim = Node(tenants), inner(0)
    node.busy = set(map(inner, range(tenants)))
    assert await node.run(1) == ()
    node.lost = {victim}
    assert await node.run(4) == ()
    assert await node.run(3) == (victim,)
    node.lost = set()
    await node.run(3)
    assert node.reports == [(victim,), ()]


async def test_the_cost_of_a_round_does_not_grow_with_the_tenants():
    node = Node(1000)
    node.busy = set(map(inner, range(1000)))
    await node.run(5)
    assert max(map(len, node.rounds)) == 2
    node.lost = set(map(inner, range(500)))
    assert await node.run(7), "a flood of misses must not delay the first verdict"
    assert max(map(len, node.rounds)) == 9


async def test_an_idle_tenant_gets_its_turn_beside_many_that_only_send():
    node = Node(100)
    node.busy, node.lost = set(map(inner, range(50))), {inner(99)}
    node.received.update = lambda _names: None
    assert await node.run(32) == (inner(99),)


async def test_a_fault_that_all_tenants_share_is_left_to_the_path_probes():
    node = Node(3)
    node.lost = {CONTROL, *map(inner, range(3))}
    await node.run(30)
    node.lost = set()
    await node.run(10)
    assert node.reports == []


@pytest.mark.parametrize("rate", range(9))
async def test_a_rate_limit_blames_no_tenant(rate):
    node = Node(30)
    node.busy, node.rate = set(map(inner, range(30))), rate
    node.received.update = lambda _names: None
    await node.run(60)
    assert node.reports == []


async def test_a_verdict_outlasts_other_tenants_and_a_shared_fault_but_not_its_own_tenant():
    node = Node(3)
    first, second, _ = node.tenants
    node.lost = {inner(0)}
    assert await node.run(8) == (inner(0),)
    del node.tenants[second]
    node.lost.add(CONTROL)
    assert await node.run(8) == (inner(0),)
    node.tenants[second] = node.tenants.pop(first)
    assert await node.run(0) == ()


async def test_sockets_that_cannot_be_opened_are_a_problem_of_the_node():
    node = Node(1)
    node.refusal = KernelRefused(1, "open raw sockets")
    for _ in range(10):
        assert await node.run(2) == ()
        assert "open raw sockets" in node.runtime.problems.get(SPOT_PROBLEM)
