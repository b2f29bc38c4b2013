"""The outside check's decisions, on virtual time."""

import random
from math import inf

import pytest

from fsm.health.outside import Outside, worst
from fsm.health.public_ports import (
    INTERVAL_S,
    MAX_DETAILED,
    MAX_PORTS,
    TICK_S,
    PortChecks,
    Seen,
    blocked_faults,
    inherited,
)
from fsm.records.forwarding import PortMapping
from fsm.text import MAX_TEXT_LENGTH

WEB = PortMapping("", "tcp", 443, 443, "10.79.0.1")
GAME = PortMapping("", "udp", 5000, 5100, "10.79.0.2")
DAY_S = 86400


class Site:
    """`passes(gateway, number)` says whether a probe arrives, and `sends(gateway)` whether a receipt does."""

    def __init__(self, *mappings, proofs=None):
        self.mappings, self.gateways = mappings or (WEB,), ["gw-a", "gw-b"]
        self.passes, self.sends = lambda gateway, number: True, lambda gateway: True
        self.now, self.probes, self.clients = 1000.0, 0, {}
        self.restart(proofs or {})

    def restart(self, proofs=None):
        self.checks, self.clients = PortChecks(self.checks.proofs() if proofs is None else proofs), {}
        self.checks.configure(self.mappings, self.mappings)

    def close(self):
        self.passes = lambda gateway, number: False

    def client(self, number=443):
        self.clients[number] = self.now

    def _last_client_s(self, port, numbers):
        return max((time_s for number, time_s in self.clients.items() if number in numbers), default=-inf)

    def run(self, seconds):
        """Return the results that it had meanwhile."""
        results = set()
        for _ in range(round(seconds / TICK_S)):
            budget, tick_s = MAX_PORTS, self.now
            while round_ := self.checks.next_round(self.gateways, tick_s, budget):
                budget -= len(round_.ports)
                senders = round_.gateways * (1 + round_.is_retry)
                self.probes += len(senders) * len(round_.ports)
                arrived = [x for x in round_.ports if any(self.passes(gateway, x.number) for gateway in senders)]
                receipts = frozenset(filter(self.sends, round_.gateways))
                self.checks.on_round(round_.ports, Seen(self.now, receipts, arrived, self._last_client_s))
            self.now += TICK_S
            results.add(self.result)
        return results

    @property
    def result(self):
        return worst(each for mapping in self.mappings for each in self.checks.results(mapping))

    @property
    def faults(self):
        return list(blocked_faults(self.checks.blocked(), lambda mapping: "203.0.113.10"))


def test_an_open_port_costs_one_probe_in_each_interval():
    site = Site()
    assert site.result is Outside.UNTRIED
    assert site.run(DAY_S) == {Outside.REACHED}
    assert site.probes <= DAY_S / INTERVAL_S + 2


def test_a_port_that_was_never_open_is_blocked_at_once_and_clears_when_it_is_opened():
    site = Site()
    site.close()
    site.run(TICK_S)
    (fault,) = site.faults
    assert (fault.kind, fault.certain, fault.prefixes) == ("blocked", False, ("10.79.0.1/32",))
    assert "provider's firewall" in fault.detail and fault.fix.endswith("nc -z -w 3 203.0.113.10 443")
    site.restart()
    assert site.run(60) == {Outside.BLOCKED}
    site.passes = lambda gateway, number: True
    assert site.run(TICK_S) == {Outside.REACHED}


@pytest.mark.parametrize("phase", range(10))
def test_a_port_that_is_closed_later_is_an_outage_within_75_s_despite_earlier_clients(phase):
    site = Site()
    site.run(100 + phase * TICK_S)
    site.restart()
    site.run(TICK_S)
    site.client()
    site.close()
    site.run(70)
    assert [fault.certain for fault in site.faults] == [True]
    assert site.run(600) == {Outside.BLOCKED}


@pytest.mark.parametrize("was_open", [False, True])
def test_one_client_settles_a_firewall_that_keeps_only_the_gateways_out_for_good(was_open):
    site = Site()
    site.run(100 * was_open)
    site.close()
    assert Outside.BLOCKED in site.run(90)
    site.client()
    assert site.run(TICK_S) == {Outside.REACHED}
    site.restart()
    assert site.run(DAY_S) == {Outside.REACHED}


def test_a_port_with_clients_raises_nothing_when_the_gateways_are_shut_out():
    site = Site()
    site.run(100)
    site.close()
    for _ in range(50):
        site.client()
        assert site.run(TICK_S) == {Outside.REACHED}


def test_a_gateway_that_never_got_through_proves_nothing_while_the_other_is_down():
    site = Site()
    site.passes = lambda gateway, number: gateway == "gw-a"
    assert site.run(600) == {Outside.REACHED}
    site.gateways = ["gw-b"]
    assert site.run(3600) == {Outside.REACHED}
    site.gateways = ["gw-a", "gw-b"]
    site.close()
    assert Outside.BLOCKED in site.run(70)


def test_gateways_that_cannot_probe_leave_a_port_unproven_until_a_client_arrives():
    site = Site()
    site.close()
    site.sends = lambda gateway: False
    assert site.run(3600) == {Outside.UNPROVEN}
    site.client()
    site.run(INTERVAL_S + 2 * TICK_S)
    assert site.result is Outside.REACHED


def test_a_port_from_before_the_check_alarms_only_once_the_gateways_have_reached_it():
    site = Site(proofs=inherited([WEB]))
    site.close()
    assert site.run(DAY_S) == {Outside.UNPROVEN}
    site.passes = lambda gateway, number: True
    site.run(INTERVAL_S)
    site.close()
    assert Outside.BLOCKED in site.run(70)


def test_ten_percent_loss_on_the_only_line_raises_nothing_in_a_week():
    site, dice = Site(), random.Random(1)
    site.gateways, site.passes = ["gw-a"], lambda gateway, number: dice.random() > 0.1
    assert site.run(7 * DAY_S) == {Outside.REACHED}


def test_a_retest_does_not_wait_for_the_interval():
    site = Site()
    site.run(2 * TICK_S)
    site.close()
    site.checks.retest(WEB)
    assert site.result is Outside.RETESTING
    assert site.run(TICK_S) == {Outside.BLOCKED}


def test_clients_of_the_open_part_of_a_range_do_not_speak_for_the_rest():
    site = Site(GAME)
    site.passes = lambda gateway, number: number == 5000
    site.client(5000)
    site.run(90)
    assert "port 5050, 5100" in site.faults[0].detail
    site = Site(GAME)
    site.close()
    site.client(5007)
    assert site.run(90) == {Outside.REACHED}


def test_a_declined_port_is_not_probed_and_keeps_its_proof():
    site = Site()
    site.run(TICK_S)
    proofs, site.probes = site.checks.proofs(), 0
    site.checks.configure([WEB], [])
    site.run(100)
    site.checks.configure([], [], [WEB])
    assert (site.probes, site.checks.proofs()) == (0, proofs)
    site.checks.configure([], [])
    assert not site.checks.proofs()


def test_hundreds_of_ports_are_probed_at_a_bounded_rate_and_all_are_named():
    site = Site(*(PortMapping("", "tcp", 1000 + n, 1000 + n, f"10.79.{n // 250}.{n % 250}") for n in range(300)))
    site.run(TICK_S)
    site.close()
    for _ in range(200):
        site.probes = 0
        site.run(TICK_S)
        assert site.probes <= MAX_PORTS * 2 * len(site.gateways)
        assert site.faults or site.now < 1090
    faults = site.faults
    assert len({prefix for fault in faults for prefix in fault.prefixes}) == 300 and len(faults) == MAX_DETAILED + 5
    assert max(len(text) for fault in faults for text in (fault.detail, fault.fix)) <= MAX_TEXT_LENGTH


def test_a_port_that_stays_blocked_is_probed_rarely():
    site = Site()
    site.close()
    site.run(1000)
    site.probes = 0
    assert site.run(10 * INTERVAL_S) == {Outside.BLOCKED} and site.probes <= 11 * 2 * len(site.gateways)
