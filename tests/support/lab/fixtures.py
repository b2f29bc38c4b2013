"""A whole lab for each module that asks for one; its tests leave it healthy."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from bgplb_lab import standard
from bgplb_lab.demo import settle_at_owner
from bgplb_lab.faults import catalog as faults
from bgplb_lab.lab import Lab

from tests.support.lab.lifecycle import lab_options, need_machine, running_lab, stop_measurements


@pytest.fixture(scope="module")
def whole_lab(request: pytest.FixtureRequest) -> Iterator[Lab]:
    """A lab with every daemon, named after the module and this process, made with the module's `OPTIONS`."""
    need_machine()
    module = Path(str(request.path)).stem.removeprefix("test_")
    topology = standard.topology(getattr(request.module, "OPTIONS", lab_options()))
    lab = Lab(f"{module[:4]}{os.getpid()}", print, topology)
    with running_lab(lab):
        yield lab


@pytest.fixture(autouse=True)
def no_leftover_measurements(request: pytest.FixtureRequest) -> Iterator[None]:
    """Stop what a test that runs alone left measuring, so that the next one counts only its own packets."""
    # After Ctrl-C, pytest drops the attribute before the teardown.
    fixtures = request.node.funcargs if request.node.get_closest_marker("alone") else {}
    yield
    for lab in {value for value in fixtures.values() if isinstance(value, Lab)}:
        stop_measurements(lab)


@pytest.fixture
def healthy(whole_lab: Lab) -> Iterator[dict[str, Any]]:
    """Start with the pool on its usual owner and a ready standby, and repair any faults after the test."""
    yield settle_at_owner(whole_lab, "a test begins")
    faults.heal_all(whole_lab, print)
