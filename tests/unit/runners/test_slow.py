"""`make test-slow` runs what is owed, and records only what passed. It runs real pytest in a small repository here."""

import json
from pathlib import Path

import pytest

from tests.support.runners import slow
from tests.support.runners.affected import affected_by
from tests.support.runners.tiers import AREAS

pytestmark = pytest.mark.slow
FILES = {"etcd": "tests/contract/store/test_a.py", "simulation": "tests/sim/test_b.py"}
PLUGIN = f"""
def pytest_addoption(parser): parser.addoption("--area")
def pytest_configure(config): config.args = [{FILES}[config.option.area]]
"""


def commit(name, text="changed"):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text(text)
    slow.git("add", "--all")
    slow.git("-c", "user.name=test", "-c", "user.email=test@example.net", "commit", "-m", name)
    return slow.clean_commit()


def commit_test(area, body):
    return commit(FILES[area], f"import pytest, time\n@pytest.mark.chaos\ndef test_it(): {body}\n")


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
    monkeypatch.setattr(slow, "AREAS", {area: (file,) for area, file in FILES.items()})
    commit("tests/support/runners/evidence.py", PLUGIN)
    for area in FILES:
        commit_test(area, "pass")
    record.touch()

    def run(*options):
        before = record.read_text()
        code = slow.main(["--tier=chaos", f"--record={record}", *options])
        added = map(json.loads, record.read_text().removeprefix(before).splitlines())
        return code, [f"{each['job'][0]} {each['result']}" for each in added]

    return run


def test_a_pass_holds_until_a_change_affects_its_area(run, capsys):
    first = slow.clean_commit()
    assert run("--minutes=0") == (1, [])
    assert run("--area=etcd") == (0, ["etcd passed"])
    assert run() == (0, ["simulation passed"])
    commit("orchestrator/pki/crl.py")
    assert run("--minutes=0") == (1, [])
    row = capsys.readouterr().out.splitlines()[-3]
    assert row.split()[:5] == ["etcd", "chaos", first[:8], "1", "0"] and row.endswith("pki/crl.py changed")
    assert run() == (0, ["etcd passed"])
    assert run("--all") == (0, ["simulation passed"])


def test_a_failure_stays_owed_and_the_stalest_area_goes_first(run, capsys):
    commit_test("etcd", "assert False")
    assert run("--since=HEAD~") == (1, ["etcd failed"])
    assert run() == (1, ["simulation passed", "etcd failed"])
    assert f"    {FILES['etcd']}::test_it\n" in capsys.readouterr().out


def test_the_budget_stops_an_area_and_does_not_start_it_again(run):
    commit_test("etcd", "time.sleep(500)")
    assert run("--minutes=0.05") == (1, ["etcd stopped"])
    assert run("--minutes=0.04", "--area=etcd") == (1, [])


def test_a_pass_at_an_unknown_commit_is_owed_and_an_area_without_tests_is_not(run, record):
    commit(FILES["simulation"], "")
    record.write_text(json.dumps({"job": ["etcd", "chaos"], "commit": "f" * 40, "result": "passed"}) + "\n")
    assert run() == (0, ["etcd passed"])


def test_the_readme_affects_the_labs_only_through_its_commands(run):
    page = "```console\n# bgplb {}\n```\n\nIt takes {} s.\n".format
    first = commit("README.md", page("init", 1))
    commit("README.md", page("init", 2))
    assert slow.areas_affected("README.md", first) & {"manual", "homes"} == {"manual"}
    commit("README.md", page("join", 2))
    assert slow.areas_affected("README.md", first) >= {"manual", "homes"}


def test_nothing_is_recorded_for_files_that_are_not_committed(run, record):
    commit_test("etcd", "open('new.py', 'w').close()")
    for message in ("changed during the tests", "commit your changes"):
        with pytest.raises(SystemExit, match=message):
            run()
    assert not record.read_text()


@pytest.mark.parametrize(
    ("file", "affected", "unaffected"),
    [
        ("fsm/egress/table.py", {"egress", "core"}, {"etcd"}),
        ("fsm/shards.py", {"spread"}, {"egress"}),
        ("tests/e2e/leave_unattended/test_reboot.py", {"reboot"}, {"restore"}),
        ("tests/e2e/send_egress/upgrading.py", {"egress"}, {"etcd"}),
        ("tests/support/name_server.py", {"servers"}, {"chart"}),
        ("CHANGELOG.md", {"tooling"}, {"homes"}),
        ("README.md", {"packages", "tooling"}, {"etcd"}),
        ("docs/guides/egress.md", {"egress", "tooling"}, {"etcd"}),
        ("tests/support/runners/tiers.py", {"tooling"}, {"etcd"}),
        ("requirements.lock", set(AREAS), set()),
        ("tests/conftest.py", set(AREAS), set()),
    ],
)
def test_a_file_affects_the_areas_that_cover_or_use_it(file, affected, unaffected):
    assert affected_by(file) & (affected | unaffected) == affected
