"""While a gateway's BGP session is down, only probes show that it is alive."""

import functools
import os
import signal
import time

import pytest
from bgplb_lab.checks import UNPLANNED_STATES
from bgplb_lab.demo import OWNER
from bgplb_lab.faults.services import processes_in
from bgplb_lab.standard import Options
from bgplb_lab.topology import Profile

from tests.support.lab.under_fault import OTHER, moved, run_fault

pytestmark = [pytest.mark.alone, pytest.mark.lab, pytest.mark.chaos]
OPTIONS = Options(profile=Profile.FAST)
"""The subject is a stall just above the detection time."""


def test_short_tunnel_stall_on_an_owner_with_a_frozen_bird_causes_a_failover(whole_lab, healthy):
    tunnels = processes_in(whole_lab.pid(OWNER), "wireguard-go")
    if not tunnels:
        pytest.skip("needs wireguard-go: a kernel tunnel cannot be stopped")

    @functools.cache
    def stall_once():
        os.kill(tunnels[0], signal.SIGSTOP)
        time.sleep(0.2)
        os.kill(tunnels[0], signal.SIGCONT)

    seen = run_fault(
        whole_lab, healthy, "bird-freeze", OWNER, until=lambda: stall_once() or moved(whole_lab), ends_at=OTHER
    )
    assert (seen.states, seen.since_heal.lost) == (UNPLANNED_STATES, 0)
