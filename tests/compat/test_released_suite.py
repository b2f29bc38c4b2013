"""The quick tests of 0.3.0 run unchanged against the current code. Each expected failure has a reason."""

import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from xml.etree import ElementTree

import pytest

from tests.compat.record_names import PACKAGES
from tests.compat.releases import unpack

pytestmark = [pytest.mark.system, pytest.mark.root, pytest.mark.timeout(900)]
EXPECTED = tomllib.loads(Path(__file__).with_name("expected_failures.toml").read_text())
QUICK = "not system and not chaos and not servers and not root and not many"
FOLDERS = ("agents", "birdctl", "cli", "config", "dataplane", "fsm", "leader", "scripts", "sim")
"""The other quick tests check the repository and the lab, not the product."""
OFFLINE = ("unshare", "--net", "sh", "-ec", 'ip link set lo up; exec "$@"', "-")
"""A patch that has lost its effect must not let a test reach the network."""


def listed(kind, folder):
    return {f"tests/{name}" for each in EXPECTED[kind] for name in each["tests"] if name.startswith(f"{folder}/")}


@pytest.mark.parametrize("folder", FOLDERS)
def test_only_the_listed_tests_of_0_3_0_fail(tmp_path_factory, folder):
    unpack("0.3.0", source := tmp_path_factory.mktemp("r"))
    for package in PACKAGES:
        shutil.rmtree(source / package)
    options = ["-q", "--tb=short", "-m", QUICK, "--junitxml=results.xml", f"--rootdir={source}"]
    options += [f"--deselect={name}" for name in listed("not_run", folder)]
    command = [*OFFLINE, sys.executable, "-m", "pytest", *options, f"tests/{folder}"]
    done = subprocess.run(command, cwd=source, capture_output=True, text=True, check=False)
    assert done.returncode in (0, 1), done.stdout + done.stderr
    failed = {
        f"{case.get('classname').replace('.', '/')}.py::{case.get('name').partition('[')[0]}": each.get("message")
        for case in ElementTree.parse(source / "results.xml").iter("testcase")
        for each in case
        if each.tag in ("failure", "error")
    }
    print(done.stdout.splitlines()[-1])
    expected = listed("failing", folder)
    report = [f"{name}: {failed.get(name, 'passes now')}" for name in sorted(expected ^ failed.keys())]
    assert not report, "\n".join(report)
