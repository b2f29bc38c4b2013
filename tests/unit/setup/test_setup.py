"""The setup scripts report missing prerequisites, and leave services unchanged."""

import importlib
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.support.repository.sources import REPOSITORY, SETUP


@pytest.fixture(autouse=True)
def setup_on_path(monkeypatch: pytest.MonkeyPatch) -> None:
    """The scripts run from their own folder, so that is how they find each other."""
    monkeypatch.syspath_prepend(str(REPOSITORY / SETUP))


def script(name: str) -> Any:
    return importlib.import_module(name)


def write_program(path: Path, text: str) -> str:
    path.write_text(text)
    path.chmod(0o755)
    return str(path)


def test_setup_rejects_a_stub_or_outdated_python(tmp_path: Path) -> None:
    probe = script("interpreter").Interpreter.probe
    assert probe(str(tmp_path / "absent")) is None
    assert probe(write_program(tmp_path / "stub", "#!/bin/sh\necho 'version not selected' >&2; exit 127\n")) is None
    assert probe(write_program(tmp_path / "old", "#!/bin/sh\necho 3 14 4 /usr/bin/python3.14\n")) is None
    found = probe(write_program(tmp_path / "new", "#!/bin/sh\necho 3 15 1 /usr/bin/python3.15\n"))
    assert found == ("/usr/bin/python3.15", "3.15.1")


def test_setup_prefers_the_existing_virtualenvs_interpreter(tmp_path: Path) -> None:
    (tmp_path / "bin").mkdir()
    python = write_program(tmp_path / "bin" / "python", f"#!/bin/sh\necho 3 99 0 {tmp_path}/bin/python\n")
    assert script("interpreter").find_interpreter(tmp_path) == (python, "3.99.0")
    assert script("interpreter").find_interpreter(tmp_path / "absent").version == ".".join(
        map(str, sys.version_info[:3])
    )


@pytest.mark.parametrize(
    ("output", "expected_cause"),
    [
        ("Err:1 mirror\n  Temporary failure resolving 'mirror'\nE: Unable to fetch\n", "no network: Temporary failure"),
        ("Reading package lists...\nE: Unable to locate package bird2\n", "E: Unable to locate package bird2"),
        ("ERROR: hashes do not match\nlast words\n", "ERROR: hashes do not match"),
        ("", "no output"),
    ],
)
def test_failed_setup_step_reports_the_cause(tmp_path: Path, output: str, expected_cause: str) -> None:
    steps, log = script("steps"), tmp_path / "log"
    log.write_text("E: of an earlier step\n")
    program = write_program(tmp_path / "step", f"#!/bin/sh\ncat <<'END'\n{output}END\nexit 3\n")
    with pytest.raises(steps.SetupError) as caught:
        steps.run_logged([program], log, "cannot do it")
    assert str(caught.value).startswith(f"cannot do it: {expected_cause}")
    assert steps.run_logged([program], log, "cannot do it", tolerate_failure=True) is False


def test_setup_step_reports_a_missing_program(tmp_path: Path) -> None:
    steps = script("steps")
    with pytest.raises(steps.SetupError, match=r"cannot do it: .*absent cannot be started"):
        steps.run_logged([str(tmp_path / "absent")], tmp_path / "log", "cannot do it")


@pytest.fixture
def units(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """The module, with its folders in a temporary one that looks like a machine with one enabled service."""
    module = script("units")
    wants = tmp_path / "systemd" / "multi-user.target.wants"
    wants.mkdir(parents=True)
    (wants / "ssh.service").symlink_to("/lib/systemd/system/ssh.service")
    monkeypatch.setattr(module, "SYSTEMD", tmp_path / "systemd")
    monkeypatch.setattr(module, "RUNLEVELS", tmp_path / "runlevels")
    monkeypatch.setattr(module, "POLICY", tmp_path / "policy-rc.d")
    monkeypatch.setattr(module, "POLICY_BACKUP", tmp_path / "policy-rc.d.aside")
    return module


def enable(units: Any, name: str) -> Path:
    link: Path = units.SYSTEMD / "multi-user.target.wants" / name
    link.symlink_to(f"/lib/systemd/system/{name}")
    return link


def test_setup_disables_only_systemd_units_enabled_during_its_run(units: Any, tmp_path: Path) -> None:
    with units.disable_newly_enabled(tmp_path / "record.json"):
        assert units.POLICY.read_text() == units.DENY_POLICY
        new = enable(units, "bird.service")
        masked = units.SYSTEMD / "masked.service"
        masked.symlink_to("/dev/null")
    assert not new.is_symlink()
    assert masked.is_symlink()
    assert (units.SYSTEMD / "multi-user.target.wants" / "ssh.service").is_symlink()
    assert not units.POLICY.exists()
    assert not (tmp_path / "record.json").exists()


def test_setup_disables_newly_enabled_systemd_units_even_after_a_failure(units: Any, tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="broken"), units.disable_newly_enabled(tmp_path / "record.json"):
        new = enable(units, "bird.service")
        raise ValueError("broken")
    assert not new.is_symlink()
    assert not units.POLICY.exists()


def test_setup_cleans_up_units_left_by_a_killed_run(units: Any, tmp_path: Path) -> None:
    (tmp_path / "record.json").write_text(json.dumps(sorted(units.enabling_links())))
    units.POLICY.write_text(units.DENY_POLICY)
    units.POLICY_BACKUP.write_text("#!/bin/sh\nexit 0\n")
    units.POLICY_BACKUP.chmod(0o755)
    left = enable(units, "bird.service")
    with units.disable_newly_enabled(tmp_path / "record.json"):
        pass
    assert not left.is_symlink()
    assert units.POLICY.read_text() == "#!/bin/sh\nexit 0\n"
    assert not units.POLICY_BACKUP.exists()


def test_setup_keeps_an_existing_denying_policy_rc_d(units: Any, tmp_path: Path) -> None:
    text = "#!/bin/sh\n# the operator's own\nexit 101\n"
    write_program(units.POLICY, text)
    with units.disable_newly_enabled(tmp_path / "record.json"):
        assert units.POLICY.read_text() == text
    assert units.POLICY.read_text() == text


def test_setup_without_root_lists_missing_apt_packages_and_installs_none(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without root nothing is started, and the sentence names what is missing."""
    module, steps = script("setup"), script("steps")
    said: list[str] = []
    monkeypatch.setattr(module, "say", said.append)
    monkeypatch.setattr(module, "missing_packages", lambda more: ["bird2", "nftables"])
    monkeypatch.setattr(module.os, "geteuid", lambda: 1000)
    monkeypatch.setattr(module, "install_packages", lambda *_: pytest.fail("installed without root"))
    with pytest.raises(steps.SetupError, match=r"not root.*bird2 nftables"):
        module.set_up(check_only=False, more=[])
    assert any("bird2 nftables" in line for line in said)
    assert module.set_up(check_only=True, more=[]) == module.EXIT_MISSING


@pytest.mark.parametrize("target", ["packages", "image"])
def test_build_targets_install_no_server(target: str, monkeypatch: pytest.MonkeyPatch) -> None:
    module, said = script("setup"), []
    monkeypatch.setattr(module, "say", said.append)
    monkeypatch.setitem(module.missing_packages.__globals__, "is_installed", lambda name: False)
    module.set_up(check_only=True, more=[], venv_only=True)
    assert not set(script("packages").NEEDED) & set(" ".join(said).split())
    module.set_up(check_only=True, more=[])
    assert "etcd-server" in "".join(said)
    plan = subprocess.run(["make", "--dry-run", target], cwd=REPOSITORY, capture_output=True, text=True, check=True)
    assert [line.split("setup.py")[1] for line in plan.stdout.splitlines() if "setup.py" in line] == [" --venv-only"]


@pytest.mark.parametrize(("options", "expected"), [([], "python3"), (["PYTHON=python3.15"], "python3.15")])
def test_make_runs_the_setup_with_the_python_that_is_named(monkeypatch, options: list[str], expected: str) -> None:
    monkeypatch.delenv("PYTHON", raising=False)
    argv = ["make", "--dry-run", "setup", *options]
    plan = subprocess.run(argv, cwd=REPOSITORY, capture_output=True, text=True, check=True).stdout
    assert [Path(line.split()[0]).name for line in plan.splitlines() if "setup.py" in line] == [expected]


def test_setup_requires_qemu_packages_only_on_request(monkeypatch: pytest.MonkeyPatch) -> None:
    module, steps = script("packages"), script("steps")
    monkeypatch.setattr(module, "is_installed", lambda name: False)
    assert "qemu-system-x86" not in module.missing_packages(more=[])
    assert set(module.NEEDED_FOR_VM) <= set(module.missing_packages(more=module.NEEDED_FOR_VM))
    monkeypatch.setattr(module.shutil, "which", lambda name: None)
    with pytest.raises(steps.SetupError, match=r"by hand: .*qemu-system-x86"):
        module.missing_packages(more=module.NEEDED_FOR_VM)


@pytest.mark.parametrize(("absent", "missing"), [({"bird2"}, []), ({"bird3"}, []), ({"bird2", "bird3"}, ["bird2"])])
def test_setup_accepts_either_bird_package(
    monkeypatch: pytest.MonkeyPatch, absent: set[str], missing: list[str]
) -> None:
    module = script("packages")
    monkeypatch.setattr(module, "is_installed", lambda name: name not in absent)
    assert module.missing_packages(more=[]) == missing


def test_setup_refuses_to_remove_a_conflicting_package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The real apt-get, in simulation mode and with its own root directory."""
    fields = "Version: 1\nArchitecture: all\n"
    files = {
        "var/lib/dpkg/status": f"Package: bird\n{fields}Status: install ok installed\n",
        "mirror/Packages": f"Package: bird2\n{fields}Conflicts: bird\nFilename: bird2.deb\nSize: 1\n",
        "etc/apt/sources.list": f"deb [trusted=yes] file:{tmp_path}/mirror ./\n",
        "var/lib/apt/lists/partial/empty": "",
        "var/cache/apt/archives/partial/empty": "",
        "apt.conf": f'Dir "{tmp_path}";\nAPT::Get::Simulate "1";\nAPT::Sandbox::User "root";\n',
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.setenv("APT_CONFIG", str(tmp_path / "apt.conf"))
    module = script("packages")
    with pytest.raises(module.SetupError, match="that would remove bird: "):
        module.install_packages(["bird2"], tmp_path / "log")


def test_a_host_with_an_old_python_is_refused_before_anything_is_installed(monkeypatch) -> None:
    setup = script("setup")
    monkeypatch.setattr(setup, "find_interpreter", lambda _: None)
    monkeypatch.setattr(setup, "missing_packages", pytest.fail)
    with pytest.raises(setup.SetupError, match=r"no Python 3\.15"):
        setup.set_up(False, [])


def test_a_build_host_needs_apt_and_takes_its_mirror_as_an_option(tmp_path, monkeypatch) -> None:
    archive = script("debian_archive")
    monkeypatch.setenv("PATH", str(tmp_path))
    for option in archive.MIRROR_OPTIONS.values():
        monkeypatch.delenv(option, raising=False)
    with pytest.raises(archive.SetupError, match="build on Debian or Ubuntu"):
        archive.check_build_host()
    for name in ("apt-get", "dpkg-deb"):
        write_program(tmp_path / name, "#!/bin/sh\n")
    with pytest.raises(archive.SetupError, match="DEBIAN_MIRROR=URL"):
        archive.check_build_host()
    monkeypatch.setenv("DEBIAN_MIRROR", "mirror.example.net")
    with pytest.raises(archive.SetupError, match="must be an http"):
        archive.check_build_host()
    monkeypatch.setenv("DEBIAN_MIRROR", "https://mirror.example.net/debian/")
    archive.DebianArchive("13", tmp_path, tmp_path, tmp_path / "log").files(["bird2"])
    assert (
        "https://mirror.example.net/debian-security trixie-security"
        in next(tmp_path.glob("*/sources.list")).read_text()
    )
