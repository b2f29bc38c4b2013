"""An interrupted parallel run removes what its tests made, even if that takes longer than xdist would wait."""

import os
import signal
import subprocess
import sys

import pytest
from bgplb_lab.control import wait_for

from tests.support.repository.sources import REPOSITORY

pytestmark = pytest.mark.slow

CONFTEST = "from tests.conftest import pytest_configure\n"
SLOW_TEARDOWN = """\
import pathlib, pytest, time
@pytest.fixture(scope="module")
def lab():
    yield
    time.sleep(11)
    pathlib.Path("lab").unlink()
def test_hang(lab):
    try:
        pathlib.Path("lab").touch()
        pathlib.Path("fault").touch()
        time.sleep(100)
    finally:
        time.sleep(1)
        pathlib.Path("fault").unlink()
"""


@pytest.mark.parametrize(
    ("send", "number"), [(os.kill, signal.SIGTERM), (os.killpg, signal.SIGINT)], ids=["time budget", "Ctrl-C"]
)
def test_workers_finish_a_slow_teardown(tmp_path, send, number):
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_hang.py").write_text(SLOW_TEARDOWN)
    environment = os.environ | {"XDG_CACHE_HOME": str(tmp_path / "cache"), "PYTHONPATH": str(REPOSITORY)}
    pytest_command = [
        sys.executable,
        "-m",
        "pytest",
        f"--basetemp={tmp_path}/temporary",
        "-p",
        "tests.support.runners.evidence",
        "-n2",
    ]
    command = ["env", "--default-signal=INT", *pytest_command]  # a background job would inherit SIG_IGN
    run = subprocess.Popen(command, cwd=tmp_path, env=environment, start_new_session=True)
    try:
        wait_for("the test to start", lambda: (tmp_path / "fault").exists() or None, 60)
        send(run.pid, number)
        assert run.wait(60) == pytest.ExitCode.INTERRUPTED
    finally:
        run.kill()
        run.wait()
    assert not (tmp_path / "fault").exists()
    assert not (tmp_path / "lab").exists()
