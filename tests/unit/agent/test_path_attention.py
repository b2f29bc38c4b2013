"""When the forwarding checks attach their optional counters, and what a round without them counts for."""

from dataplane.nft.path_table import Side
from orchestrator.monitor.path.traffic import HOLD_S, QUIET_ROUNDS, Attention, Loss


def changes(suspicious_seconds, duration_s):
    attention, found = Attention(), []
    for second in range(duration_s):
        before = set(attention.sides)
        attention.update([Side.REPLIES] * (second in suspicious_seconds), second)
        assert attention.sides <= {Side.REPLIES} and (attention.sides or second not in suspicious_seconds)
        found += [second] * (attention.sides != before)
    return found


def test_a_side_stays_for_the_hold_time_after_its_last_suspicion():
    assert changes({5, 6, 9}, 100) == [5, 10 + HOLD_S.first]


def test_a_scanner_cannot_make_the_counters_come_and_go_all_day():
    assert max(changes(range(0, 20_000, 100), 20_000)) < 500


def test_the_hold_time_starts_afresh_after_a_long_rest():
    late = 100 + int(HOLD_S.longest)
    assert changes({0, 20, late}, late + 100) == [0, 11, 20, 41, late, late + 11]


def test_an_uncounted_round_needs_a_counted_loss_to_confirm_it():
    loss = Loss()
    loss.presume(1000)
    loss.record(0, 0)
    assert not loss.is_total
    loss.record(1, 0)
    assert loss.is_total


def test_an_uncounted_round_is_forgotten_when_a_packet_leaves_or_none_is_lost():
    for rounds in ([(5, 1)], [(0, 0)] * QUIET_ROUNDS):
        loss = Loss()
        loss.presume(2)
        for each in (*rounds, (100, 0)):
            loss.record(*each)
        assert not loss.is_total
