"""Test ordering, and cleanup after an interrupted run."""

import getpass
import os
import re
import signal
import subprocess
import sys
import time
from itertools import pairwise
from pathlib import Path

import pytest

from tests.conftest import REPOSITORY, TIERS, rank_of, sweep_namespaces, tier_of
from tests.support.pinned import BUILT, FIRST_TIER, outside_time_limit, pinned

pytestmark = pytest.mark.slow


@pytest.mark.quick
def test_the_folders_of_tests_are_the_tiers_and_their_support() -> None:
    assert {path.parent.name for path in REPOSITORY.glob("tests/*/__init__.py")} == {*TIERS, "support"}


@pytest.mark.quick
def test_suite_runs_unit_tests_first_and_journeys_last() -> None:
    order = sorted(sorted(TIERS), key=rank_of)
    assert (order[0], order[-2:]) == ("unit", ["contract", "e2e"])


@pytest.mark.quick
def test_tier_of_a_test_file_is_its_top_level_directory_under_tests() -> None:
    assert tier_of(REPOSITORY / "tests" / "contract" / "store" / "test_x.py") == "contract"
    assert tier_of(REPOSITORY / "tests" / "test_x.py") == ""


@pytest.mark.root
def test_network_namespace_cleanup_removes_only_those_of_dead_test_runs() -> None:
    ended = subprocess.Popen([sys.executable, "-c", ""])
    ended.wait()
    dead, alive, foreign = f"bgplb-t{ended.pid}-x", f"bgplb-t{os.getppid()}-x", f"bgplb-other{os.getpid()}"
    try:
        for name in (dead, alive, foreign):
            subprocess.run(["ip", "netns", "add", name], check=True, timeout=10)
        assert dead in sweep_namespaces()
        left = {path.name for path in Path("/run/netns").iterdir()}
        assert dead not in left
        assert {alive, foreign} <= left
    finally:
        for name in (dead, alive, foreign):
            subprocess.run(["ip", "netns", "del", name], check=False, capture_output=True, timeout=10)


@pytest.fixture
def suite(tmp_path: Path) -> Path:
    """A temporary test suite with this project's pytest hooks."""
    (tmp_path / "tests/support/runners").mkdir(parents=True)
    for name in ("conftest.py", "support/runners/scheduler.py", "support/pinned.py", "support/speed.py"):
        (tmp_path / "tests" / name).write_text((REPOSITORY / "tests" / name).read_text())
    return tmp_path


def start(suite: Path, *options: str) -> subprocess.Popen[str]:
    """Start pytest on the suite. Without its own base folder, it would end by deleting those of earlier runs, which
    takes minutes after system tests."""
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-c",
        str(REPOSITORY / "pyproject.toml"),
        f"--rootdir={suite}",
        f"--basetemp={suite}/temporary",
        "-o",
        f"pythonpath={suite}",
        *options,
    ]
    return subprocess.Popen([*command, "tests"], cwd=suite, stdout=subprocess.PIPE, text=True)


def run_with_maker(suite: Path, maker: str, file: str, body: str, *options: str) -> str:
    """Run one test, with `maker` as the script that makes components. Returns pytest's output."""
    imports = "import time\nfrom bgplb_lab import programs\nfrom tests.support.pinned import MAKER, pinned\n"
    test = f"{imports}programs.PINNED_SCRIPT = MAKER\ndef test_it():\n    {body}\n"
    for path, text in ((suite / "deploy/setup/pinned.py", maker), (suite / "tests" / file, test)):
        path.parent.mkdir(parents=True)
        path.write_text(text)
    return start(suite, *options).communicate(timeout=100)[0]


SLOW_MAKER = """\
import os, time
if not os.path.exists("cached"):
    time.sleep(4)
    os.mkdir("cached")
print("/bin/true")
"""


@pytest.mark.many
@pytest.mark.parametrize("call", ["pinned('etcd')", "programs.find(['etcd'], print)"])
def test_pytest_timeout_pauses_while_a_pinned_tool_is_built(suite: Path, call: str) -> None:
    body = f"{call}; open('built', 'w').close(); time.sleep(60)"
    output = run_with_maker(suite, SLOW_MAKER, "e2e/test_x.py", body, "--timeout=3")
    assert (suite / "built").exists(), output
    assert "SystemExit: Timeout" in output


@pytest.mark.many
@pytest.mark.parametrize(("ci", "outcome"), [("", "1 skipped"), ("true", "1 failed")])
def test_failed_pinned_tool_build_fails_the_dependent_test_in_ci(
    suite: Path, monkeypatch: pytest.MonkeyPatch, ci: str, outcome: str
) -> None:
    monkeypatch.setenv("CI", ci)
    maker = "raise SystemExit('no compiler')"
    output = run_with_maker(suite, maker, "e2e/test_new.py", "pinned('etcd')", "-m", "system")
    assert outcome in output
    assert "needs etcd: no compiler" in output


def test_tests_in_make_test_cannot_trigger_a_build_or_another_download(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.support.pinned.may_build", False)  # as conftest.py does for a test of `make test`
    assert not BUILT & FIRST_TIER
    for name in ("lab-kernel", "helm", "a-new-component"):
        with pytest.raises(AssertionError, match=f"{name} takes a build or a download"):
            pinned(name)
    with pytest.raises(AssertionError, match="builds nothing"):
        outside_time_limit()


MIXED = """\
import pytest
def test_plain(): pass
@pytest.mark.quick
def test_quick(): pass
@pytest.mark.slow
def test_slow(): pass
@pytest.mark.many
def test_many(): pass
@pytest.mark.slow
@pytest.mark.chaos
def test_chaos(): pass
"""


@pytest.mark.parametrize(
    ("folder", "selection", "names"),
    [
        ("unit", "not system and not chaos and not servers", {"plain", "quick"}),
        ("contract", "not system and not chaos and not servers", set()),
        ("contract", "not system and not chaos", {"plain", "quick"}),
        ("contract", "system", {"slow", "many"}),
        ("e2e", "not system and not chaos", {"quick"}),
        ("e2e", "system", {"plain", "slow", "many"}),
    ],
)
def test_a_tests_folder_and_markers_decide_its_target(suite: Path, folder: str, selection: str, names: set) -> None:
    (suite / "tests" / folder).mkdir()
    (suite / "tests" / folder / "test_new.py").write_text(MIXED)
    output = start(suite, "-rA", "-m", selection).communicate(timeout=100)[0]
    assert set(re.findall(r"^PASSED \S+::test_(\S+)", output, re.MULTILINE)) == names, output


HANG = """\
import pytest, subprocess, time, pathlib
@pytest.fixture
def netns(run_id):
    name = f"bgplb-{run_id}-hang"
    subprocess.run(["ip", "netns", "add", name], check=True)
    yield name
    subprocess.run(["ip", "netns", "del", name], check=True)
def test_hang(netns):
    pathlib.Path("made").write_text(netns)
    time.sleep(60)
"""


@pytest.mark.root
@pytest.mark.parametrize("options", [(), ("-n2",)], ids=["one by one", "side by side"])
def test_sigterm_runs_fixture_teardown(suite: Path, options: tuple[str, ...]) -> None:
    """SIGTERM ends the run through the fixtures: the namespace that a test made is gone afterwards."""
    folder = suite / "tests" / "contract"
    folder.mkdir()
    (folder / "test_hang.py").write_text(HANG)
    run = start(suite, *options)
    made = suite / "made"
    try:
        end = time.monotonic() + 60
        while not (made.exists() and made.read_text()):
            assert run.poll() is None and time.monotonic() < end
            time.sleep(0.05)
        assert (Path("/run/netns") / made.read_text()).exists()
        run.send_signal(signal.SIGTERM)
        run.communicate(timeout=30)
        assert run.returncode == pytest.ExitCode.INTERRUPTED
        assert not (Path("/run/netns") / made.read_text()).exists()
    finally:
        run.kill()
        run.wait()


SIGTERM_IN_FINALIZER = """\
import signal
class Finalized:
    def __del__(self):
        signal.raise_signal(signal.SIGTERM)
def pytest_xdist_node_collection_finished():
    Finalized()
"""


@pytest.mark.many
def test_sigterm_during_a_finalizer_still_stops_a_parallel_run(suite: Path) -> None:
    """Python discards exceptions raised in finalizers, including those of a signal handler."""
    (suite / "terminate.py").write_text(SIGTERM_IN_FINALIZER)
    (suite / "tests" / "test_slow.py").write_text("import time\ndef test_slow():\n    time.sleep(3)\n")
    run = start(suite, "-n1", "-p", "terminate")
    output, _ = run.communicate(timeout=100)
    assert run.returncode == pytest.ExitCode.INTERRUPTED, output


@pytest.mark.many
def test_nested_pytest_run_keeps_earlier_temp_folders(suite: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    earlier = suite / f"pytest-of-{getpass.getuser()}"
    for number in range(4):
        (earlier / f"pytest-{number}").mkdir(parents=True)
    monkeypatch.setenv("PYTEST_DEBUG_TEMPROOT", str(suite))
    (suite / "tests" / "test_x.py").write_text("def test_x(tmp_path):\n    pass\n")
    assert "1 passed" in start(suite).communicate(timeout=100)[0]
    assert sorted(path.name for path in earlier.iterdir()) == [f"pytest-{number}" for number in range(4)]


STAMPED = """\
import os, pathlib, pytest, time
@pytest.mark.parametrize("number", range(4))
def test_stamped(number):
    began = time.monotonic()
    time.sleep({seconds})
    with pathlib.Path("stamps").open("a") as stamps:
        print({name!r}, os.getpid(), began, time.monotonic(), file=stamps)
"""


@pytest.mark.many
def test_parallel_run_schedules_exclusive_tests_last_and_serially(suite: Path) -> None:
    """Other tests run in parallel. Exclusive ones follow on a single worker."""
    for file in ("e2e/test_one.py", "e2e/test_two.py", "sim/test_three.py", "unit/test_four.py", "unit/test_five.py"):
        path = suite / "tests" / file
        path.parent.mkdir(exist_ok=True)
        marker = "pytestmark = pytest.mark.alone\n" if path.parent.name == "e2e" else ""
        path.write_text(STAMPED.format(name=path.parent.name, seconds=0.3) + marker)
    run = start(suite, "-n3")
    output, _ = run.communicate(timeout=60)
    assert run.returncode == 0, output
    assert output.splitlines()[-1].strip("= ").startswith("20 passed in ")
    assert max(output.index("- unit (8)"), output.index("- sim (4)")) < output.index("- e2e (8)")
    stamps = [line.split() for line in (suite / "stamps").read_text().splitlines()]
    alone = sorted((float(began), float(ended)) for tier, _, began, ended in stamps if tier == "e2e")
    others = sorted((float(began), float(ended)) for tier, _, began, ended in stamps if tier != "e2e")
    assert len({worker for tier, worker, *_ in stamps if tier == "e2e"}) == 1
    assert max(ended for _, ended in others) <= alone[0][0]
    assert any(following[0] < earlier[1] for earlier, following in pairwise(others)), "side by side"
    assert all(following[0] >= earlier[1] for earlier, following in pairwise(alone)), "one after the other"


@pytest.mark.many
def test_parallel_run_finishes_if_the_first_exclusive_file_has_one_test(suite: Path) -> None:
    (suite / "tests/e2e").mkdir(exist_ok=True)
    for name in ("a", "b", "c"):
        text = "import pytest\n@pytest.mark.alone\ndef test_it(): pass\n"
        (suite / f"tests/e2e/test_{name}.py").write_text(text)
    assert "3 passed" in start(suite, "-n2").communicate(timeout=30)[0]


@pytest.mark.many
def test_parallel_run_takes_chaos_tests_in_turn_and_the_simulation_beside_them(suite: Path) -> None:
    for file in ("e2e/test_one.py", "e2e/test_two.py", "contract/test_three.py", "sim/test_four.py"):
        path = suite / "tests" / file
        path.parent.mkdir(exist_ok=True)
        path.write_text(STAMPED.format(name=path.parent.name, seconds=0.3) + "pytestmark = pytest.mark.chaos\n")
    assert "16 passed" in start(suite, "-n2", "-m", "chaos").communicate(timeout=60)[0]
    stamps = [line.split() for line in (suite / "stamps").read_text().splitlines()]
    (worker,) = {worker for tier, worker, *_ in stamps if tier != "sim"}
    assert {each for tier, each, *_ in stamps if tier == "sim"} - {worker}


@pytest.mark.many
def test_parallel_run_starts_early_tests_first_and_keeps_those_of_a_name_together(suite: Path) -> None:
    (suite / "tests/unit").mkdir()
    for name in ("a", "b", "early_c", "early_d"):
        marker = "pytestmark = pytest.mark.early('server')\n" if "early" in name else ""
        (suite / f"tests/unit/test_{name}.py").write_text(STAMPED.format(name=name, seconds=0.05) + marker)
    assert "16 passed" in start(suite, "-n2").communicate(timeout=60)[0]
    stamps = [line.split() for line in (suite / "stamps").read_text().splitlines()]
    (worker,) = {worker for name, worker, *_ in stamps if "early" in name}
    assert [name for name, each, *_ in stamps if each == worker][:8] == ["early_c"] * 4 + ["early_d"] * 4
