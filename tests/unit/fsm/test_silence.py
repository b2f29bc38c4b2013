"""The rule for silent gateways, on a model of two tunnels that keep their packets in order."""

import heapq
from itertools import count
from math import inf
from random import Random

import pytest

from fsm.health.silence import BURST_COST_S, BURST_CREDIT, QUICK_ROUNDS, STALL_MEMORY_S, Hearing, tick_s

OWNER, WITNESS = 0, 1
WAN_S, FAST_S = 0.3, 0.05


class Line:
    """`fate(tunnel, now)` gives the time until which a packet is held up, or None if it is lost."""

    def __init__(self, rtts_s, interval_s=WAN_S, jitter=0.0, loss=0.0, requests_per_s=100, are_answered=True):
        self.rtts_s, self.jitter, self.loss, self.are_answered = rtts_s, jitter, loss, are_answered
        self.hearings, self.random = [Hearing(interval_s), Hearing(interval_s)], Random(1)
        self.fate = lambda tunnel, now: now
        self.now, self.events, self.numbers = 0.0, [], count()
        self.sent, self.received, self.last_s = [0, 0], [0, 0], [0.0, 0.0]
        self.look_s, self.verdicts, self.rounds, self.looks = inf, [], 0, 0
        for tunnel in (OWNER, WITNESS):
            self.every(interval_s, lambda tunnel=tunnel: (self.count(tunnel), self.probe(tunnel)), 0.4 * tunnel)
        if requests_per_s:
            self.every(1 / requests_per_s, self.request if requests_per_s > 10 else self.connect, 0.1)
        self.run(12)

    def at(self, at_s, action):
        heapq.heappush(self.events, (at_s, next(self.numbers), action))

    def every(self, period_s, action, phase=1.0):
        self.at(self.now + period_s * phase, lambda: (action(), self.every(period_s, action)))

    def send(self, tunnel, on_answer=None):
        self.sent[tunnel] += 1
        held_s = self.fate(tunnel, self.now)
        if on_answer and held_s is not None and min(self.random.random(), self.random.random()) >= self.loss:
            at_s = held_s + self.rtts_s[tunnel] * self.random.uniform(1 - self.jitter, 1 + self.jitter)
            self.last_s[tunnel] = max(at_s, self.last_s[tunnel])
            self.at(self.last_s[tunnel], lambda: (self.arrive(tunnel), on_answer()))

    def arrive(self, tunnel):
        self.received[tunnel] += 1

    def count(self, tunnel):
        self.hearings[tunnel].count(self.sent[tunnel], self.received[tunnel], self.now)

    def probe(self, tunnel):
        number = next(self.numbers)
        self.hearings[tunnel].probe_sent(number, self.now)
        self.send(tunnel, lambda: self.hearings[tunnel].probe_answered(number, self.now))

    def request(self):
        self.send(OWNER, (lambda: None) if self.are_answered else None)

    def connect(self):
        self.count(OWNER)
        self.hearings[OWNER].syn_sent(self.now)
        self.request()

    def run(self, seconds):
        owner, end_s = self.hearings[OWNER], self.now + seconds
        while (next_s := min(self.events[0][0], self.look_s)) <= end_s:
            self.now, known = next_s, owner.silence
            if next_s == self.look_s:
                self.look_s, self.looks = inf, self.looks + 1
                self.count(OWNER)
                if owner.takes_round(self.now + 1e-9):
                    self.rounds += 1
                    self.probe(OWNER), self.probe(WITNESS)
            else:
                heapq.heappop(self.events)[2]()
            if owner.is_in_burst(self.now):
                self.count(OWNER)
                owner.judge({"witness": self.hearings[WITNESS]}, self.now)
            self.verdicts += [self.now] if owner.silence and owner.silence is not known else []
            due_s = max(owner.next_look_s(self.now), self.now + 1e-6)
            self.look_s = min(self.look_s, due_s) if owner.is_busy or owner.is_in_burst(self.now) else due_s
        self.now = end_s

    def disturb(self, tunnels, seconds, *, drops=True):
        end_s = self.now + seconds
        self.fate = lambda tunnel, now: now if tunnel not in tunnels or now >= end_s else None if drops else end_s


@pytest.mark.parametrize("rtt_s", [0.001, 0.04, 0.16])
@pytest.mark.parametrize(("interval_s", "more_s"), [(WAN_S, 0.06), (FAST_S, 0.025)])
def test_a_busy_gateway_that_dies_is_found_within_two_round_trips_and_a_few_ticks(rtt_s, interval_s, more_s):
    line = Line((rtt_s, rtt_s), interval_s, requests_per_s=500)
    cut_s = line.now
    line.disturb({OWNER}, inf)
    line.run(5)
    assert len(line.verdicts) == 1 and line.verdicts[0] - cut_s <= 2 * rtt_s + more_s


def test_a_single_syn_starts_a_burst():
    line = Line((0.04, 0.04), requests_per_s=0)
    line.run(0.05)
    line.disturb({OWNER}, inf)
    line.connect()
    line.look_s, sent_s = line.now + 0.001, line.now
    line.run(1)
    assert line.verdicts[0] - sent_s <= 0.12


def test_an_idle_tunnel_costs_neither_a_probe_nor_a_look():
    line = Line((0.04, 0.04), requests_per_s=0)
    line.run(60)
    assert (line.rounds, line.looks) == (0, 0)


def test_the_burst_to_a_dead_gateway_ends():
    line = Line((0.04, 0.04))
    line.disturb({OWNER}, inf)
    line.run(3)
    before = line.rounds, line.looks
    line.run(60)
    assert (line.rounds, line.looks) == before and line.hearings[OWNER].silence


@pytest.mark.parametrize("rtts_s", [(0.001, 0.001), (0.04, 0.04), (0.16, 0.02), (0.02, 0.16)])
@pytest.mark.parametrize("drops", [True, False])
def test_a_stall_of_both_tunnels_gives_no_verdict(rtts_s, drops):
    line = Line(rtts_s)
    for seconds in (0.03, 0.1, 0.2, 0.5, 1.5) * 3:
        line.disturb({OWNER, WITNESS}, seconds, drops=drops)
        line.run(seconds + 10 + line.random.random())
    assert line.rounds and not line.verdicts


@pytest.mark.parametrize("rtt_s", [0.04, 0.16])
def test_loss_with_jitter_gives_no_verdict_although_one_slow_packet_holds_up_a_whole_burst(rtt_s):
    line = Line((rtt_s, rtt_s), jitter=0.5, loss=0.05, requests_per_s=1)
    line.run(1800)
    assert line.rounds > 1000 and not line.verdicts


def test_traffic_without_answers_starts_few_bursts():
    line = Line((0.04, 0.04), are_answered=False)
    line.run(48)
    assert 0 < line.rounds <= (BURST_CREDIT + 60 / BURST_COST_S) * QUICK_ROUNDS and not line.verdicts


def test_stalls_that_are_usual_give_no_verdict_until_they_are_forgotten():
    line = Line((0.04, 0.04), requests_per_s=30)

    def verdicts_in(seconds):
        before = len(line.verdicts)
        line.disturb({OWNER}, seconds)
        line.run(seconds + 2)
        return len(line.verdicts) - before

    assert [verdicts_in(seconds) for seconds in (0.3, 5, 0.3, 0.3, 0.3, 0.7)] == [1, 1, 1, 1, 0, 1]
    line.run(STALL_MEMORY_S)
    assert verdicts_in(0.3) == 1


def test_the_fastest_profile_has_no_bursts():
    assert tick_s(0.01) is None and tick_s(FAST_S) < tick_s(WAN_S)


@pytest.mark.parametrize(("stall_s", "has_returned"), [(0.3, False), (0.55, True)])
def test_only_the_end_of_a_long_silence_gives_the_probes_time_to_recover(stall_s, has_returned):
    line = Line((0.04, 0.04))
    end_s = line.now + stall_s
    line.fate = lambda tunnel, now: None if tunnel == OWNER and now < end_s else now
    line.run(stall_s + 0.1)
    until_s = line.hearings[OWNER].recovers_until_s
    assert (line.now + WAN_S / 2 < until_s < line.now + 2 * WAN_S) if has_returned else until_s == -inf


def test_a_gateway_that_sends_but_never_answers_gets_that_time_only_once():
    line = Line((0.04, 0.04))
    line.fate = lambda tunnel, now: None if tunnel == OWNER else now
    line.every(1.0, lambda: line.arrive(OWNER))
    line.run(1.1)
    until_s = line.hearings[OWNER].recovers_until_s
    line.run(5)
    assert line.hearings[OWNER].recovers_until_s == until_s > -inf
