"""A gateway's choice between a primary backend and its backup. tests/sim/backends.py has the whole site."""

from itertools import product

import pytest

from fsm.backend.core import FOLLOW_S, Choice, Evidence
from fsm.backend.table import FLAP_WINDOW_S, MAX_WAIT_S, Draft
from fsm.records.backends import Advice
from fsm.records.backends import BackendState as S
from fsm.types import Probe

UP, DOWN, UNSTABLE = Probe.PASSING, Probe.FAILING, Probe.DOUBTFUL


class Gateway:
    def __init__(self, has_clients=True):
        self.choice, self.now_s, self.has_clients = Choice(), 0, has_clients

    def sees(self, primary, backup=UP, advice="", for_s=0):
        for passed_s in (0, for_s):
            self.now_s += passed_s
            self.choice.update(Evidence(primary, backup, advice, self.has_clients), self.now_s)
        return self.choice.draft.state

    def seconds_to_return(self):
        return next(n for n in range(1, 1000) if self.sees(UP, for_s=1) == S.PRIMARY)


def test_only_a_confirmed_failure_switches_and_any_doubt_starts_the_hold_down_again():
    gateway = Gateway()
    assert gateway.sees(UNSTABLE, for_s=100) == S.PRIMARY
    assert gateway.sees(DOWN) == S.BACKUP
    assert gateway.sees(UP, for_s=9) == S.RETURNING
    assert gateway.sees(UNSTABLE, for_s=100) == S.BACKUP
    assert gateway.seconds_to_return() == 10


def test_the_hold_down_grows_while_the_primary_flaps():
    gateway, waits = Gateway(), []
    for calm_s in (*[FLAP_WINDOW_S - 1] * 7, FLAP_WINDOW_S):
        gateway.sees(UP, for_s=calm_s)
        gateway.sees(DOWN)
        waits.append(gateway.seconds_to_return())
    assert waits == [10, 20, 40, 80, 160, 320, 320, 10]


def test_the_owner_waits_for_a_move_but_not_for_a_dead_leader():
    gateway = Gateway()
    assert gateway.sees(DOWN, advice=Advice.ELSEWHERE, for_s=MAX_WAIT_S - 1) == S.WAITING
    assert gateway.sees(DOWN, advice=Advice.ELSEWHERE, for_s=1) == S.BACKUP


def test_of_two_dead_backends_the_first_to_recover_serves_and_an_unstable_backup_beats_none():
    gateway = Gateway()
    assert gateway.sees(DOWN, DOWN, for_s=100) == S.BOTH_DOWN
    assert gateway.sees(DOWN, UNSTABLE, for_s=MAX_WAIT_S - 1) == S.BOTH_DOWN
    assert gateway.sees(DOWN, UNSTABLE, for_s=1) == S.BACKUP
    assert gateway.sees(UNSTABLE, DOWN) == S.PRIMARY


def test_a_standby_follows_the_owner_for_a_limited_time():
    standby = Gateway(has_clients=False)
    assert standby.sees(UP, DOWN, Advice.BACKUP) == S.PRIMARY
    assert standby.sees(UP, advice=Advice.BACKUP, for_s=100) == S.RETURNING
    assert standby.sees(UP, advice=Advice.PRIMARY) == S.PRIMARY
    assert standby.sees(UP, advice=Advice.BACKUP, for_s=FOLLOW_S - 1) == S.RETURNING
    assert standby.sees(UP, advice=Advice.BACKUP, for_s=1) == standby.sees(UP, advice=Advice.BACKUP) == S.PRIMARY
    assert Gateway().sees(UP, advice=Advice.BACKUP) == S.PRIMARY


@pytest.mark.parametrize("state", S)
def test_whatever_the_advice_clients_end_up_at_a_backend_that_works(state):
    for primary, backup, advice, has_clients in product(Probe, Probe, ("", "newer", *Advice), (False, True)):
        choice, evidence = Choice(Draft(state)), Evidence(primary, backup, advice, has_clients)
        for now_s in (0, MAX_WAIT_S):
            choice.update(evidence, now_s)
        assert choice.update(evidence, MAX_WAIT_S) == []
        assert (backup if choice.on_backup else primary) != DOWN or primary == backup == DOWN, evidence
