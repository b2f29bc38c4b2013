"""Every demo of the Makefile passes while another program keeps one core busy."""

import json
import re
import shlex
import subprocess
from pathlib import Path

import pytest
from bgplb_lab.egress.demo import GUEST_TIMEOUT_S
from bgplb_lab.errors import MissingPrerequisite

from tests.support.lab.cpu_load import busy_loops
from tests.support.lab.lifecycle import need_machine
from tests.support.pinned import unavailable
from tests.support.repository.sources import REPOSITORY

LIMIT_S = int(GUEST_TIMEOUT_S) + 200
TARGETS = re.findall(r"^(demo[a-z-]*):", (REPOSITORY / "Makefile").read_text(), re.MULTILINE)

pytestmark = [pytest.mark.alone, pytest.mark.root, pytest.mark.lab, pytest.mark.chaos, pytest.mark.timeout(LIMIT_S)]


def command_of(target: str, build: Path) -> list[str]:
    make = ("make", "--dry-run", "--no-print-directory", target, f"BUILD={build}")
    return shlex.split(subprocess.check_output(make, cwd=REPOSITORY, text=True).splitlines()[-1])


@pytest.mark.parametrize("target", TARGETS)
def test_demo_passes_with_one_core_busy(target: str, tmp_path: Path) -> None:
    need_machine()
    with busy_loops(1, LIMIT_S), subprocess.Popen(command_of(target, tmp_path), cwd=REPOSITORY) as demo:
        try:
            demo.wait()
        finally:
            demo.terminate()  # unlike SIGKILL, this lets it remove its lab
    if demo.returncode == MissingPrerequisite.exit_code:
        unavailable(f"needs the prerequisites that `make {target}` names")
    assert demo.returncode == 0
    checks = json.loads((tmp_path / f"{target}.json").read_text())["checks"]
    assert checks and all(check["ok"] for check in checks)
