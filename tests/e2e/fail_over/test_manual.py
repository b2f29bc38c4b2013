"""`failover: Manual` through real agents: a dead gateway keeps its pool, and an order takes it away."""

from collections.abc import Iterator

import pytest
from bgplb_lab import control, observe
from bgplb_lab.demo import MOVE_TIMEOUT_S, OWNER, READY_TIMEOUT_S, move_pool, settle_at_owner
from bgplb_lab.errors import TimedOut
from bgplb_lab.faults import catalog as faults
from bgplb_lab.lab import Lab

from tests.support.lab.pools import set_failover_mode
from tests.support.lab.under_fault import OTHER

pytestmark = [pytest.mark.alone, pytest.mark.chaos]

STILL_S = 3.0
"""Three times what the edge takes to move a pool by itself."""


def conditions(lab: Lab) -> set[str]:
    """Types of the pool's conditions."""
    return {condition["type"] for condition in observe.pool(lab)["conditions"]}


@pytest.fixture
def manual_lab(whole_lab: Lab) -> Iterator[Lab]:
    """The lab with a pool that only people move, at OWNER."""
    settle_at_owner(whole_lab, "a test begins")
    set_failover_mode(whole_lab, "Manual")
    control.wait_for("the pool to have no plan", lambda: not observe.pool(whole_lab)["plan"] or None, READY_TIMEOUT_S)
    yield whole_lab
    set_failover_mode(whole_lab, "Automatic")
    faults.heal(whole_lab, "power-cut", OWNER)
    observe.wait_ready(whole_lab, READY_TIMEOUT_S)


def test_manual_pool_stays_on_its_dead_gateway_until_moved(manual_lab: Lab) -> None:
    faults.inject(manual_lab, "power-cut", OWNER)
    waits = "the pool to wait for an order"
    control.wait_for(waits, lambda: "OrderAwaited" in conditions(manual_lab) or None, MOVE_TIMEOUT_S)
    with pytest.raises(TimedOut):
        away = "the edge to send elsewhere"
        control.wait_for(away, lambda: observe.steering(manual_lab).routes != (OWNER,) or None, STILL_S)
    move_pool(manual_lab, OTHER, "its gateway is dead")
    assert observe.steering(manual_lab).routes == (OTHER,)
