"""The library of scenarios, each on the same lab: what it promises, with its packet bounds."""

from typing import Any

import pytest
from bgplb_lab import control, observe
from bgplb_lab.lab import Lab
from bgplb_lab.standard import DEFAULT_OPTIONS

from tests.e2e.fail_over.scenarios import SCENARIOS, assert_scenario
from tests.support.lab.lifecycle import need_movable_clocks
from tests.support.lab.under_fault import condition

pytestmark = [pytest.mark.alone, pytest.mark.chaos, pytest.mark.timeout(240)]

OPTIONS = DEFAULT_OPTIONS
"""The scenarios' schedules and loss bounds are written for the detection time of the default profile."""
LIBRARY = [name for name, found in SCENARIOS.items() if found.options == DEFAULT_OPTIONS]
DAMPED = ("bird-dies-on-the-active", "cluster-lan-lost-on-the-active", "large-packets-lost-on-the-active")
"""Their moves wait if the pool has moved often just before."""
UNDAMPED_TIMEOUT_S = 120.0


def is_undamped(lab: Lab) -> bool | None:
    """True once the pool's next move would not have to wait, None before."""
    return None if condition(lab, "Damped") else True


@pytest.mark.parametrize("name", [*DAMPED, *(name for name in LIBRARY if name not in DAMPED)])
@pytest.mark.timed
def test_library_scenario_meets_its_expectations(whole_lab: Lab, healthy: dict[str, Any], name: str) -> None:
    """Every step happens in its time, the right gateway has the pool at the end, and no more is lost than it says."""
    found = SCENARIOS[name]
    if any(step.fault == "clock-jump" for step in found.steps):
        need_movable_clocks()
    if name in DAMPED:
        control.wait_for(
            "a pool that has not moved for a while", lambda: is_undamped(whole_lab), UNDAMPED_TIMEOUT_S, 0.5
        )
    assert_scenario(whole_lab, found)


def test_both_gateways_are_ready_after_all_scenarios(whole_lab: Lab, healthy: dict[str, Any]) -> None:
    """No last word from before a cut stays in the store, and nobody is left out for good."""
    observe.wait_settled(whole_lab, UNDAMPED_TIMEOUT_S)
