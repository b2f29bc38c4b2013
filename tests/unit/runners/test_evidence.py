"""What a failed run leaves behind, and when a missing lab or a missed speed target fails a run."""

import os
import re
import shlex
import signal
import time
from pathlib import Path

import pytest
from bgplb_lab.control import wait_for
from bgplb_lab.errors import MissingPrerequisite

from tests.support import speed
from tests.support.lab import lifecycle
from tests.support.runners import evidence, stalls
from tests.support.runners.inner_pytest import run_pytest

pytestmark = pytest.mark.slow

FAILING = """\
import pytest
@pytest.mark.parametrize("case", ["it's broken"])
def test_sum(case, tmp_path):
    (tmp_path / "daemon.log").write_text("last words")
    (tmp_path / "daemon.key").write_text("secret")
    assert 1 + 1 == 3
"""
WAITING = """\
import pytest, time
from tests.support.runners import evidence
@pytest.mark.parametrize("number", range(20))
def test_wait(number, pytestconfig):
    while not (pytestconfig.stash[evidence.RUN_FOLDER] / evidence.FAILED).exists():
        time.sleep(0.05)
"""


@pytest.mark.parametrize("workers", ["-n0", "-n2"])
def test_first_failure_stops_the_run_and_the_last_lines_explain_it(tmp_path, workers):
    (tmp_path / "test_a.py").write_text(FAILING)
    (tmp_path / "test_b.py").write_text(WAITING)
    output, summary = run_pytest(tmp_path, "-p", "tests.support.runners.evidence", "-x", workers, "--dist=loadfile")
    assert re.search(r"= 1 failed(, 1 passed)? in", output), output
    assert list(summary) == ["failed", "stall", "evidence", "repeat"]
    assert "test_a.py::test_sum[it's broken]" in summary["failed"] and "(1 + 1) == 3" in summary["failed"]
    folder = Path(summary["evidence"])
    assert 'failures="1"' in (folder / "junit.xml").read_text()
    assert [path.read_text() for path in folder.rglob("daemon.*")] == ["last words"]
    repeated = run_pytest(tmp_path, *shlex.split(summary["repeat"].partition("pytest")[2]))[1]
    assert repeated["failed"] == summary["failed"]


def test_crashed_worker_is_reported_and_its_test_is_not_retried(tmp_path):
    (tmp_path / "test_a.py").write_text("import os\ndef test_crash():\n    os._exit(1)\n")
    (tmp_path / "test_b.py").write_text(WAITING)
    output, summary = run_pytest(tmp_path, "-p", "tests.support.runners.evidence", "-x", "-n2", "--dist=loadfile")
    assert re.search(r"= 1 failed(, 1 passed)? in", output), output
    assert "crashed while running 'test_a.py::test_crash'" in summary["failed"]


def test_interrupted_run_names_the_running_test_and_keeps_its_logs(tmp_path):
    body = "os.makedirs(os.environ['BGPLB_LAB_LOGS'] + '/lab-x'); raise KeyboardInterrupt"
    (tmp_path / "test_a.py").write_text(f"import os\ndef test_hang():\n    {body}\n")
    output, _ = run_pytest(tmp_path, "-p", "tests.support.runners.evidence")
    assert output.endswith("interrupted: test_a.py::test_hang\n")
    assert list(tmp_path.glob("cache/bgplb/test-runs/*/test_a/lab-x"))


@pytest.mark.quick
def test_only_the_newest_runs_are_kept(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    old = [tmp_path / f"bgplb/test-runs/20200101-{number:06}-1" for number in range(evidence.KEPT_RUNS)]
    for folder in old:
        folder.mkdir(parents=True)
    new = evidence.new_run_folder()
    assert sorted(new.parent.iterdir()) == [*old[1:], new]


def test_stall_monitor_records_a_pause(tmp_path):
    log = tmp_path / "stalls.log"
    with stalls.recording(log) as monitor:

        def pause_is_recorded():
            monitor.send_signal(signal.SIGSTOP)
            time.sleep(0.4)
            monitor.send_signal(signal.SIGCONT)
            return int(re.search(r"(\d+) ms", stalls.longest(log))[1]) >= 300 or None

        wait_for("the monitor to start and record a pause", pause_is_recorded, 30, 0.2)
    assert stalls.longest(log, start=time.time() + 1).startswith("under")


@pytest.mark.parametrize(("ci", "outcome"), [("", pytest.skip.Exception), ("true", pytest.fail.Exception)])
def test_lab_that_cannot_start_fails_only_in_ci(monkeypatch, ci, outcome):
    either = (pytest.skip.Exception, pytest.fail.Exception)
    monkeypatch.setenv("CI", ci)
    with pytest.raises(either, match="needs bird") as missing, lifecycle.or_skip():
        raise MissingPrerequisite("bird")
    monkeypatch.setattr(lifecycle, "check_prerequisites", lambda: None)
    monkeypatch.setattr(lifecycle, "existing_labs", lambda: ["other"])
    monkeypatch.setattr(lifecycle.Lab, "pids", lambda lab: {"edge-1": os.getpid()})
    with pytest.raises(either, match="lab other is running") as busy:
        lifecycle.need_machine()
    assert missing.type is busy.type is outcome


@pytest.mark.quick
def test_missed_speed_target_fails_only_a_benchmark_run(monkeypatch):
    with pytest.raises(AssertionError, match="mark this test"):
        speed.target("ratio", 1.0, 1.3)
    monkeypatch.setattr(speed, "in_timed_test", True)
    monkeypatch.setattr(speed, "BENCHMARK", False)
    speed.target("ratio", 2.0, 1.3)
    monkeypatch.setattr(speed, "BENCHMARK", True)
    speed.target("ratio", 1.3, 1.3)
    with pytest.raises(AssertionError, match="misses the target"):
        speed.target("ratio", 2.0, 1.3)
