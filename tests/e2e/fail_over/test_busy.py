"""A machine with more to do than it can: what carries packets comes before all that starts."""

from collections.abc import Iterator
from typing import Any

import pytest
from bgplb_lab import observe
from bgplb_lab.demo import OWNER, wait_for_move
from bgplb_lab.faults import catalog as faults
from bgplb_lab.lab import Lab
from bgplb_lab.standard import Options
from bgplb_lab.topology import Profile

from tests.support.lab.cpu_load import busy_loops
from tests.support.lab.under_fault import LONG_S, QUIET_PROBES, quiet_prober

LIMIT_S = 240
pytestmark = [pytest.mark.alone, pytest.mark.chaos, pytest.mark.timeout(LIMIT_S)]

OPTIONS = Options(profile=Profile.FAST)
"""The subject is that CPU load does not trip the short timers."""
LOOPS = 8


@pytest.fixture
def busy() -> Iterator[None]:
    with busy_loops(LOOPS, LIMIT_S):
        yield


def test_old_owner_returning_under_cpu_load_causes_no_packet_loss(
    whole_lab: Lab, healthy: dict[str, Any], busy: None
) -> None:
    """A machine starts, with all that is on it, beside those that carry the packets."""
    faults.inject(whole_lab, "power-cut", OWNER)
    wait_for_move(whole_lab, OWNER)
    prober = quiet_prober(whole_lab)
    faults.heal(whole_lab, "power-cut", OWNER)
    observe.wait_settled(whole_lab, 2 * LONG_S)
    prober.wait_until(prober.current_seq() + QUIET_PROBES)
    counts = prober.stop().counts
    print(f"{counts.lost} of {counts.sent} lost, {counts.late} late; the sender paused {counts.sched_gap_ms:.0f} ms")
    if counts.lost and counts.sched_gap_ms > Profile.FAST.interval_ms:
        pytest.skip(f"needs no more than these loops: the probes' sender had to pause for {counts.sched_gap_ms:.0f} ms")
    assert counts.lost == 0
