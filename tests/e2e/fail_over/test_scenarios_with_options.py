"""Scenarios with network conditions or a health check, each in a lab of its own."""

import os

import pytest
from bgplb_lab import standard
from bgplb_lab.lab import Lab

from tests.e2e.fail_over.scenarios import SCENARIOS, assert_scenario
from tests.support.lab.lifecycle import need_machine, running_lab

pytestmark = [pytest.mark.alone, pytest.mark.chaos, pytest.mark.timeout(240)]


@pytest.mark.parametrize(
    "name", [name for name, found in SCENARIOS.items() if found.options != standard.DEFAULT_OPTIONS]
)
@pytest.mark.timed
def test_scenario_with_custom_lab_options_meets_its_expectations(name: str) -> None:
    need_machine()
    with running_lab(Lab(f"opti{os.getpid()}", print, standard.topology(SCENARIOS[name].options))) as lab:
        assert_scenario(lab, SCENARIOS[name])
