"""Runs the quick tests of a release since 0.3.0 against the current code. Each expected failure has a reason."""

import shutil
import subprocess
import sys
import tomllib
from functools import reduce
from itertools import product
from pathlib import Path
from xml.etree import ElementTree

import pytest

from tests.compat.record_names import PACKAGES
from tests.compat.releases import RELEASES, unpack

MARKS = [pytest.mark.system, pytest.mark.root, pytest.mark.timeout(900)]
EXPECTED = Path(__file__).with_name("expected_failures")
QUICK = "not system and not chaos and not servers and not root and not many"
FOLDERS = ("agents", "birdctl", "cli", "config", "dataplane", "fsm", "leader", "notify", "scripts", "sim")
"""The other quick tests check the repository and the lab, not the product."""
SUITES = [each for each in product(list(RELEASES)[2:], FOLDERS) if each != ("0.3.0", "notify")]
CONFTEST_ADDITION = """
# A release's conftest.py fails each test that uses the compatibility layer, which here is the purpose.
import fsm._compat.members
fsm._compat.members.observer = None
# Shrinking one failing example can take minutes.
settings.register_profile("bgplb-check", settings.get_profile("bgplb-check"), phases=["explicit", "generate"])
"""
OFFLINE = ("unshare", "--net", "sh", "-ec", 'ip link set lo up; exec "$@"', "-")
"""A patch that has lost its effect must not let a test reach the network."""


def exceptions(release):
    return tomllib.loads((EXPECTED / f"{release}.toml").read_text())


def listed(release, kind, folder):
    groups = exceptions(release).get(kind, ())
    return {f"tests/{name}" for each in groups for name in each["tests"] if name.startswith(f"{folder}/")}


def unexpected_results(source, release, folder):
    """Return a line for each test that fails without being listed, or passes although it is."""
    unpack(release, source)
    for package in PACKAGES:
        shutil.rmtree(source / package)
    for name, replacements in exceptions(release).get("private", {}).items():
        file = source / name
        file.write_text(reduce(lambda text, pair: text.replace(*pair), replacements.items(), file.read_text()))
    with (source / "tests/conftest.py").open("a") as conftest:
        conftest.write(CONFTEST_ADDITION)
    options = ["-q", "--tb=short", "-m", QUICK, "-k", "not benchmark", "--junitxml=results.xml", f"--rootdir={source}"]
    options += [f"--{'deselect' if '::' in name else 'ignore'}={name}" for name in listed(release, "not_run", folder)]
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
    expected = listed(release, "failing", folder)
    return "\n".join(f"{name}: {failed.get(name, 'passes now')}" for name in sorted(expected ^ failed.keys()))
