"""Fixtures that boot the guest once and read the results of the tests that ran in it."""

import shutil
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from xml.etree import ElementTree

import pytest

from tests.contract.vm import inside
from tests.contract.vm.inside import RESULTS
from tests.support.vm import machine

JOB_WITHIN_S = 900.0
"""The longest job takes ten minutes in emulation. The jobs share their time."""
EXIT_PREREQUISITE = 8


@dataclass(frozen=True)
class Case:
    """One test that ran inside. `outcome`: passed, skipped or failed; `reason` is empty when it passed."""

    name: str
    outcome: str
    reason: str


def read(record: Path) -> list[Case]:
    """The test cases of one job, or none if it did not finish."""
    if not record.exists():
        return []
    found = []
    for case in ElementTree.parse(record).getroot().iter("testcase"):
        broken = [child for child in case if child.tag in ("failure", "error")]
        skipped = [child for child in case if child.tag == "skipped"]
        how = "failed" if broken else "skipped" if skipped else "passed"
        why = "\n".join(child.text or child.get("message") or "" for child in broken or skipped)
        found.append(Case(case.get("name", "?"), how, why))
    return found


def assert_passed(job: str, cases: list[Case]) -> None:
    """A skip counts as a failure: the guest kernel exists to run what the host skips."""
    assert {case.name: f"{case.outcome}: {case.reason}" for case in cases if case.outcome != "passed"} == {}
    assert len(cases) >= inside.MIN_CASES[job], f"{len(cases)} tests ran: {[case.name for case in cases]}"


@pytest.fixture(scope="session")
def jobs(request: pytest.FixtureRequest) -> list[str]:
    """The jobs that the selected tests need. The others are not run."""
    asked = {item.callspec.params.get("job") for item in request.session.items if hasattr(item, "callspec")}
    return [name for name in inside.JOBS if name in asked]


@pytest.fixture(scope="session")
def ran(jobs: list[str], pytestconfig: pytest.Config) -> dict[str, list[Case]]:
    """Boot the guest, run the jobs and return their results. A missing program ends the run with exit code 8."""
    shutil.rmtree(RESULTS, ignore_errors=True)
    terminal = pytestconfig.pluginmanager.get_plugin("terminalreporter")
    began = time.monotonic()

    def say(line: str) -> None:
        if terminal is not None:
            terminal.write_line(f"vm {time.monotonic() - began:5.0f} s  {line}")
            terminal.flush()

    try:
        machine.run([sys.executable, "-m", "tests.contract.vm.inside", *jobs], RESULTS, JOB_WITHIN_S * len(jobs), say)
    except machine.Missing as missing:
        pytest.exit(f"vm: {missing}", returncode=EXIT_PREREQUISITE)
    return {job: read(RESULTS / f"{job}.xml") for job in jobs}
