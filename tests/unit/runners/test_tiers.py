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
from tests.support.runners.tiers import NOT_SYSTEM, SYSTEM

pytestmark = pytest.mark.slow


@pytest.mark.quick
def test_suite_runs_fast_test_directories_first_and_lab_tests_last() -> None:
    order = sorted([*TIERS, "something-new"], key=rank_of)
    assert order[:2] == ["style", "fsm"]
    assert order[-3:] == ["contract", "kubernetes", "lab"]
    assert order.index("dataplane") < order.index("something-new") < order.index("contract")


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
    (tmp_path / "tests").mkdir()
    for name in ("conftest.py", "needs.py", "scheduler.py", "pinned.py", "speed.py", "tiers.py"):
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
    output = run_with_maker(suite, SLOW_MAKER, "egress/test_x.py", body, "--timeout=3")
    assert (suite / "built").exists(), output
    assert "SystemExit: Timeout" in output


@pytest.mark.many
@pytest.mark.parametrize(("ci", "outcome"), [("", "1 skipped"), ("true", "1 failed")])
def test_failed_pinned_tool_build_fails_the_dependent_test_in_ci(
    suite: Path, monkeypatch: pytest.MonkeyPatch, ci: str, outcome: str
) -> None:
    monkeypatch.setenv("CI", ci)
    maker = "raise SystemExit('no compiler')"
    output = run_with_maker(suite, maker, "lab/test_lab_new.py", "pinned('etcd')", "-m", "system")
    assert outcome in output
    assert "needs etcd: no compiler" in output


def test_tests_in_make_test_cannot_trigger_a_build_or_another_download(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "tests.support.pinned.may_build", False
    )  # as conftest.py does for a test without the marker `system`
    assert not BUILT & FIRST_TIER
    for name in ("lab-kernel", "helm", "a-new-component"):
        with pytest.raises(AssertionError, match=f"{name} takes a build or a download"):
            pinned(name)
    with pytest.raises(AssertionError, match="builds nothing"):
        outside_time_limit()


MIXED = """\
import asyncio, os, pytest, subprocess
from tests import pinned
class Server:
    def start(self): subprocess.run(["true"])
class Etcd(Server): pass
@pytest.fixture
def etcd(): return Etcd()
@pytest.fixture
def client(etcd): pass
@pytest.fixture
def number(): return 1
@pytest.fixture(scope="module")
def hidden(): os.popen("true")
def test_pure(number, tmp_path): pass
def test_server(client): pass
def test_download(): pinned.pinned("helm")
@pytest.mark.parametrize("kind", [int, Etcd])
def test_parameter(kind): pass
@pytest.mark.many
def test_sweep(): pass
def test_hidden_call(): os.popen("true")
def test_hidden_fixture(hidden): pass
async def test_hidden_coroutine(): await getattr(asyncio, "create_subprocess_exec")("true")
"""


def test_make_test_takes_the_pure_tests_of_a_system_folder_and_lets_them_start_nothing(suite: Path) -> None:
    (suite / "tests/e2e/send_egress").mkdir()
    (suite / "tests/egress/test_new.py").write_text(MIXED)
    output = start(suite, "-rA", "-m", "not system and not chaos").communicate(timeout=100)[0]
    outcomes = {name: outcome for outcome, name in re.findall(r"^([A-Z]+) \S+::test_(\S+)", output, re.MULTILINE)}
    assert outcomes == {
        "pure": "PASSED",
        "parameter[int]": "PASSED",
        "hidden_call": "FAILED",
        "hidden_fixture": "ERROR",
        "hidden_coroutine": "FAILED",
    }, output
    assert len(re.findall(r"^E .*give it the marker `system`", output, re.MULTILINE)) == 3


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
    folder = suite / "tests" / "lab"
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
    for tier, name in (("lab", "one"), ("lab", "two"), ("leader", "three"), ("scripts", "four"), ("scripts", "five")):
        (suite / "tests" / tier).mkdir(exist_ok=True)
        (suite / "tests" / tier / f"test_{tier}_{name}.py").write_text(STAMPED.format(name=tier, seconds=0.3))
    run = start(suite, "-n3")
    output, _ = run.communicate(timeout=60)
    assert run.returncode == 0, output
    assert output.splitlines()[-1].strip("= ").startswith("20 passed in ")
    assert max(output.index("- scripts (8)"), output.index("- leader (4)")) < output.index("- lab (8)")
    stamps = [line.split() for line in (suite / "stamps").read_text().splitlines()]
    alone = sorted((float(began), float(ended)) for tier, _, began, ended in stamps if tier == "lab")
    others = sorted((float(began), float(ended)) for tier, _, began, ended in stamps if tier != "lab")
    assert len({worker for tier, worker, *_ in stamps if tier == "lab"}) == 1
    assert max(ended for _, ended in others) <= alone[0][0]
    assert any(following[0] < earlier[1] for earlier, following in pairwise(others)), "side by side"
    assert all(following[0] >= earlier[1] for earlier, following in pairwise(alone)), "one after the other"


@pytest.mark.quick
def test_every_entry_of_the_tier_lists_names_existing_tests() -> None:
    for entry in (*SYSTEM, *NOT_SYSTEM):
        path, _, name = entry.partition("::")
        files = list(REPOSITORY.glob(f"{path}*"))
        assert files, entry
        assert not name or f"def {name}(" in files[0].read_text(), entry
