"""Each bug planted in the product is caught by its invariant within a few trials."""

import subprocess
import sys

import pytest

from tests.sim.batches import REPOSITORY, run
from tests.sim.planted import PLANTED

IN_CI = (
    "edges get no plans",
    "a stale command is applied",
    "a write without the leader's guard",
    "an epoch is allocated twice",
    "commands are applied before they are saved",
    "a shard revokes the owners of the others",
)
"""`make test-system` plants these and the faults of egress, `make chaos` the others."""


def tier(name):
    return pytest.mark.slow if name in IN_CI or PLANTED[name].egress else pytest.mark.chaos


@pytest.mark.many
@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", [pytest.param(name, marks=tier(name)) for name in PLANTED])
def test_simulation_detects_each_deliberately_injected_bug(name: str) -> None:
    answer = run("--plant", name, "--seeds", "15")
    assert answer.returncode == 0, answer.stdout + answer.stderr
    assert "found by trial" in answer.stdout


def test_injected_simulation_bugs_patch_only_symbols_that_still_exist() -> None:
    """This detects a renamed product symbol without running any trial."""
    code = "from tests.sim.planted import PLANTED\nfor planted in PLANTED.values(): planted.plant()"
    subprocess.run([sys.executable, "-c", code], cwd=REPOSITORY, check=True)
