"""Setup on a fresh host, when every locked package has a newer release."""

import re
from collections.abc import Iterator

import pytest

from tests.support.repository.pages import read_page
from tests.unit.setup.newcomer import LOCKED, NEEDS, FreshClone, index

pytestmark = [pytest.mark.slow, pytest.mark.servers, pytest.mark.timeout(300)]
ALL = dict.fromkeys(NEEDS, LOCKED)
FILES = sorted(f"{name.replace('-', '_')}-{LOCKED}-py3-none-any.whl" for name in NEEDS)


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FreshClone]:
    """One machine for all of these tests, since making an environment takes seconds."""
    made = FreshClone(tmp_path_factory.mktemp("newcomer"))
    with index(made):
        yield made


@pytest.fixture
def newcomer(machine: FreshClone) -> FreshClone:
    """The shared clone, with a correct lock file and none of its packages installed."""
    machine.lock()
    if not (machine.folder / ".venv").exists():
        assert machine.set_up().returncode == 0
    machine.remove_packages()
    return machine


def test_setup_installs_exactly_the_locked_packages(machine: FreshClone) -> None:
    machine.lock()
    done = machine.set_up()
    assert done.returncode == 0, done.stdout + done.stderr
    assert "creating .venv" in done.stdout
    assert sorted(machine.fetched) == FILES
    assert machine.installed() == {**ALL, "bgplb": "0"}
    done = machine.set_up()
    assert "everything is there" in done.stdout
    assert machine.fetched == []


def test_setup_brings_an_outdated_environment_to_the_lock_file(newcomer: FreshClone) -> None:
    newcomer.release("of-last-year", LOCKED, ("cache<1",))
    newcomer.run(".venv/bin/pip", "install", "--no-deps", "of-last-year", "auditor==2.0")
    done = newcomer.set_up()
    assert done.returncode == 0, done.stdout + done.stderr
    assert newcomer.installed() == {**ALL, "bgplb": "0"}


def setup_error(newcomer: FreshClone) -> str:
    """Run setup, assert that it fails, and return its error message."""
    done = newcomer.set_up()
    assert done.returncode == 8, done.stdout
    (sentence,) = done.stderr.splitlines()
    return sentence


def test_setup_rejects_an_incomplete_lock_file(newcomer: FreshClone) -> None:
    newcomer.lock("auditor", "files-store", "tiny-back-end")
    assert re.search(
        r"requirements\.lock is incomplete .*make lock.*: auditor 1.0 requires cache", setup_error(newcomer)
    )


def test_setup_rejects_a_missing_or_wrong_package_hash(newcomer: FreshClone) -> None:
    lock = newcomer.lock()
    right = lock.read_text()
    lock.write_text(re.sub(r"^(cache==\S+).*$", r"\1", right, flags=re.MULTILINE))
    assert "cannot install the Python packages" in setup_error(newcomer)
    lock.write_text(re.sub(r"^(cache==\S+ --hash=sha256:).*$", r"\g<1>" + "0" * 64, right, flags=re.MULTILINE))
    assert re.search("cannot install the Python packages.*HASH", setup_error(newcomer))


def test_setup_reports_a_missing_network(newcomer: FreshClone, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(newcomer, "url", "http://127.0.0.1:9/simple")
    assert "cannot install the Python packages: no network: " in setup_error(newcomer)


def test_documented_install_from_a_clone_uses_the_lock_file(newcomer: FreshClone) -> None:
    """What docs/guides/install-pip.md tells pip to do, where there are no packages."""
    section = read_page("docs/guides/install-pip.md").text
    lines = [line for line in section.splitlines() if "/pip install" in line]
    assert len(lines) == 2
    newcomer.lock().rename(newcomer.folder / "requirements-run.lock")
    done = newcomer.run("sh", "-ec", "\n".join(lines).replace("/opt/bgplb", ".venv"))
    assert done.returncode == 0, done.stdout + done.stderr
    assert sorted(newcomer.fetched) == FILES
    assert newcomer.installed() == {**ALL, "bgplb": "0"}
