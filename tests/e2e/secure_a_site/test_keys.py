"""A gateway gets a new WireGuard key while clients are served."""

from typing import Any

import pytest
from bgplb_lab import observe
from bgplb_lab.demo import MOVE_TIMEOUT_S, OWNER, move_pool
from bgplb_lab.faults import catalog as faults
from bgplb_lab.lab import Lab
from bgplb_lab.probes import Prober

from tests.support.waiting import until

OTHER = "gw-b"
KEY = "/var/lib/bgplb/wireguard.key"
pytestmark = [pytest.mark.alone, pytest.mark.chaos]


def test_standby_wireguard_key_rotation_loses_no_packet(whole_lab: Lab, healthy: dict[str, Any]) -> None:
    """The standby's agent ends, its key is removed, and it begins again: the edge takes the new one."""
    before = whole_lab.run_on(OTHER, "cat", KEY)
    prober = Prober(whole_lab)
    faults.inject(whole_lab, "agent-kill", OTHER)
    whole_lab.run_on(OTHER, "rm", KEY)
    faults.heal(whole_lab, "agent-kill", OTHER)
    path = whole_lab.path_in(OTHER, KEY)
    until(lambda: path.exists() and path.read_text() != before, "a new key", MOVE_TIMEOUT_S)
    prober.wait_until(prober.current_seq() + 500)  # until the edge has heard of it
    observe.wait_settled(whole_lab, MOVE_TIMEOUT_S, OWNER)
    move_pool(whole_lab, OTHER, "a test")
    counts = prober.stop().counts
    assert counts.sent > 1000
    assert counts.lost == 0, counts
