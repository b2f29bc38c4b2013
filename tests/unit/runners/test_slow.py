"""`make test-slow` runs what is owed, and records only what passed. It runs real pytest in a small repository here."""

import json
from pathlib import Path

import pytest

from tests.support.repository.sources import REPOSITORY
from tests.support.runners import slow
from tests.support.runners.affected import affects

pytestmark = pytest.mark.slow
FILES = {
    "etcd": "tests/contract/store/test_a.py",
    "upgrade": "tests/migrations/test_b.py",
    "next": "tests/migrations/test_c.py",
}
NAMES = {file: name for name, file in FILES.items()}
PROGRESS = "tests/support/runners/progress.py"


def commit(name, text="changed"):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text(text)
    slow.git("add", "--all")
    slow.git("-c", "user.name=test", "-c", "user.email=test@example.net", "commit", "-m", name)
    return slow.clean_commit()


def commit_test(name, body):
    return commit(FILES[name], f"import pytest, time\n@pytest.mark.chaos\ndef test_it(): {body}\n")


@pytest.fixture
def record(tmp_path):
    return tmp_path / "record.jsonl"


@pytest.fixture
def run(tmp_path, monkeypatch, record):
    """Runs the command, and returns its exit code and the results that it added to the record."""
    slow.git("init", str(tmp_path / "clone"))
    monkeypatch.chdir(tmp_path / "clone")
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")
    monkeypatch.setattr(slow, "areas", lambda: ["contract/store", "migrations"])
    monkeypatch.setitem(slow.WORKERS, "chaos", ())
    commit("tests/support/runners/evidence.py", "")
    commit(PROGRESS, (REPOSITORY / PROGRESS).read_text())
    commit_test("etcd", "pass")
    commit_test("upgrade", "pass")
    record.touch()

    def run(*options):
        before = record.read_text()
        code = slow.main(["--target=chaos", f"--record={record}", *options])
        added = map(json.loads, record.read_text().removeprefix(before).splitlines())
        return code, [f"{NAMES.get(each['job'][0], each['job'][0])} {each['result']}" for each in added]

    return run


def test_a_pass_holds_until_a_change_affects_its_area(run, capsys):
    first = slow.clean_commit()
    assert run("--minutes=0") == (1, [])
    assert run("--area=contract/store") == (0, ["etcd passed"])
    assert run() == (0, ["upgrade passed"])
    commit("orchestrator/pki/crl.py")
    assert run("--minutes=0") == (1, [])
    row = capsys.readouterr().out.splitlines()[-3]
    assert row.split()[:5] == [FILES["etcd"], "chaos", first[:8], "1", "0"] and row.endswith("pki/crl.py changed")
    assert run() == (0, ["etcd passed"])
    assert run("--all") == (0, ["upgrade passed"])


def test_a_failure_stays_owed_and_the_stalest_file_goes_first(run, capsys):
    commit_test("etcd", "assert False")
    assert run("--since=HEAD~") == (1, ["etcd failed"])
    assert run() == (1, ["upgrade passed", "etcd failed"])
    assert f"    {FILES['etcd']}::test_it\n" in capsys.readouterr().out


def test_the_budget_stops_a_file_and_does_not_start_it_again(run):
    commit_test("etcd", "time.sleep(500)")
    assert run("--minutes=0.1") == (1, ["etcd stopped"])
    assert run("--minutes=0.04", "--area=contract/store") == (1, [])


def test_a_pass_at_an_unknown_commit_is_owed_and_a_file_without_tests_is_not(run, record):
    commit(FILES["upgrade"], "")
    record.write_text(json.dumps({"job": [FILES["etcd"], "chaos"], "commit": "f" * 40, "result": "passed"}) + "\n")
    assert run() == (0, ["etcd passed"])


def test_a_run_with_too_little_time_keeps_the_finished_files_and_the_next_one_continues(run, record):
    commit_test("upgrade", "time.sleep(1)")
    commit_test("next", "time.sleep(500)")
    commit("tests/migrations/test_d.py", Path(FILES["etcd"]).read_text())
    assert run("--minutes=0.1", "--area=migrations") == (1, ["upgrade passed", "next stopped"])
    assert 1 <= json.loads(record.read_text().splitlines()[0])["duration_s"] < 5
    assert run("--minutes=0.05", "--area=migrations") == (1, ["tests/migrations/test_d.py passed"])


def test_a_failure_leaves_only_its_own_file_owed(run):
    commit_test("upgrade", "assert False")
    commit_test("next", "pass")
    assert run("--area=migrations") == (1, ["upgrade failed", "next passed"])
    assert run("--area=migrations") == (1, ["upgrade failed"])


@pytest.mark.parametrize(
    "fault",
    [
        "def pytest_runtest_call(): os._exit(1)",
        "def pytest_sessionfinish(session):\n    session.exitstatus = 0 if session.config.option.collectonly else 1",
    ],
    ids=["crash", "end of the session"],
)
def test_a_failure_outside_any_test_is_no_pass(run, fault):
    commit("tests/contract/store/conftest.py", f"import os\n{fault}\n")
    code, results = run("--area=contract/store")
    assert (code, results[-1]) == (1, "etcd failed")


def test_the_readme_affects_the_labs_only_through_its_commands(run):
    page = "```console\n# bgplb {}\n```\n\nIt takes {} s.\n".format
    manual, homes = "tests/e2e/install/test_manual.py", "tests/e2e/connect_homes/test_homes_join.py"
    first = commit("README.md", page("init", 1))
    commit("README.md", page("init", 2))
    assert slow.Changes(first).affecting(manual) and not slow.Changes(first).affecting(homes)
    commit("README.md", page("join", 2))
    assert slow.Changes(first).affecting(manual) and slow.Changes(first).affecting(homes)


def test_nothing_is_recorded_for_files_that_are_not_committed(run, record):
    commit_test("etcd", "open('new.py', 'w').close()")
    for message in ("changed during the tests", "commit your changes"):
        with pytest.raises(SystemExit, match=message):
            run()
    assert not record.read_text()


REBOOT, RESTORE = "tests/e2e/leave_unattended/test_reboot.py", "tests/e2e/restore/test_restore.py"
EGRESS, SPREAD = "tests/e2e/send_egress/test_manual.py", "tests/e2e/route_prefixes/test_spread.py"
STORE, SITE = "tests/contract/store/test_faults.py", "tests/unit/docs/test_site.py"


@pytest.mark.parametrize(
    ("file", "affected", "unaffected"),
    [
        ("fsm/egress/table.py", {EGRESS, "tests/unit/fsm/test_resume.py"}, {STORE}),
        ("fsm/shards.py", {SPREAD}, {EGRESS}),
        (REBOOT, {REBOOT}, {RESTORE, "tests/e2e/leave_unattended/test_neglect.py"}),
        ("tests/e2e/send_egress/upgrading.py", {"tests/e2e/send_egress/test_upgrade.py"}, {STORE}),
        ("tests/support/name_server.py", {"tests/e2e/add_servers/test_dns.py"}, {STORE}),
        ("tests/migrations/backups/format-1.tar.gz", {"tests/contract/auth/test_backup.py"}, {SPREAD}),
        ("tests/sim/run.py", {"tests/sim/test_seeds.py"}, {STORE}),
        ("CHANGELOG.md", {SITE}, {STORE}),
        ("README.md", {"tests/e2e/install/test_quick_start.py", SITE}, {STORE}),
        ("docs/guides/egress.md", {EGRESS, SITE}, {STORE, "tests/unit/fsm/test_resume.py"}),
        ("Makefile", {"tests/e2e/try_the_lab/test_demos.py"}, {STORE}),
        ("requirements.lock", {REBOOT, STORE, SITE}, set()),
        ("tests/conftest.py", {REBOOT, STORE, SITE}, set()),
    ],
)
def test_a_file_affects_the_tests_that_cover_or_use_it(file, affected, unaffected):
    assert {tests for tests in affected | unaffected if affects(file, tests)} == affected
