"""Pinned servers and tools are built once, and cached outside the clone."""

import hashlib
import importlib
import re
import subprocess
import sys
import tarfile
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest
from bgplb_lab import wireguard_go
from rattler import Channel

from tests.support.pinned import BUILT
from tests.support.repository.sources import REPOSITORY, SETUP

GO = """\
#!/bin/sh
[ "$1" = env ] && echo {toolchain} && exit
echo "$GOTOOLCHAIN $*" >> "$HOME/asked"
{then}
for word; do [ "$before" = -o ] && echo program > "$word"; before=$word; done
"""


@pytest.fixture
def home(tmp_path: Path) -> Path:
    """A user's folder, with the few programs that are needed and no Go."""
    (tmp_path / "bin").mkdir()
    for name in ("env", "sh"):
        (tmp_path / "bin" / name).symlink_to(f"/bin/{name}")
    return tmp_path


@pytest.fixture
def module(home: Path, monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    """The `pinned` module, with an empty cache."""
    monkeypatch.syspath_prepend(str(REPOSITORY / SETUP))
    found = importlib.import_module("pinned")
    monkeypatch.setattr(found, "CACHE", home / "cache")
    monkeypatch.setattr(found, "LOG", home / "log")
    return found


def run(home: Path, *options: str, **more: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, str(REPOSITORY / SETUP / "pinned.py"), *options]
    environment = {"HOME": str(home), "PATH": str(home / "bin"), **more}
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=110, check=False)


def put_go(home: Path, then: str = "", toolchain: str = "local") -> None:
    (home / "bin" / "go").write_text(GO.format(then=then, toolchain=toolchain))
    (home / "bin" / "go").chmod(0o755)


@pytest.mark.parametrize(("ci", "code", "outcome"), [("", 0, "are skipped"), ("true", 8, "failed")])
def test_failed_build_is_fatal_only_in_ci(
    home: Path,
    module: ModuleType,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
    ci: str,
    code: int,
    outcome: str,
) -> None:
    monkeypatch.setenv("CI", ci)
    put_go(home, "exit 1")
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setattr(module, "find_go", lambda: str(home / "bin/go"))
    monkeypatch.setattr(module, "PROGRAMS", {"etcd": module.PROGRAMS["etcd"]})
    monkeypatch.setattr(module, "ON_DEMAND", ())
    assert module.prepare_all() == code
    last = "".join(capfd.readouterr()).splitlines()[-1]
    assert re.search(r"cannot build etcd 3\.", last)
    assert outcome in last


def test_make_test_prepares_every_pinned_tool_except_the_slow_builds(
    module: ModuleType, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = set()
    monkeypatch.setattr(module, "make", lambda program: made.add(program.name))
    assert module.prepare_all(with_builds=False) == 0
    assert made == set(module.PROGRAMS) - BUILT - set(module.ON_DEMAND)


@pytest.mark.parametrize("name", ["etcd", "metallb-controller"])
def test_pinned_tool_is_built_once_and_cached(home: Path, name: str) -> None:
    put_go(home)
    paths = [run(home, "--wait", name).stdout.splitlines()[-1] for _ in range(2)]
    assert paths[0] == paths[1]
    assert Path(paths[0]).read_text() == "program\n"
    assert Path(paths[0]).parent == home / ".cache" / "bgplb"
    (asked,) = (home / "asked").read_text().splitlines()
    assert asked.startswith("auto build ")
    assert "-mod=readonly" in asked


@pytest.mark.parametrize("has_old_go", [False, True])
@pytest.mark.parametrize("name", ["etcd", "metallb-controller", "metallb-chart"])
def test_debians_go_replaces_one_that_is_missing_or_cannot_fetch_a_toolchain(
    module: ModuleType, home: Path, monkeypatch: pytest.MonkeyPatch, name: str, has_old_go: bool
) -> None:
    def unpack(_packages: list[str], root: Path) -> None:
        (root / "usr/lib/go-1.24/bin").mkdir(parents=True)
        put_go(root / "usr/lib/go-1.24", f"""echo '{{"Dir": "{home}"}}'""")

    (home / "charts/metallb").mkdir(parents=True)
    put_go(home, "exit 1", toolchain="")
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setattr(module, "find_go", lambda: str(home / "bin/go") if has_old_go else None)
    monkeypatch.setattr(module, "DebianArchive", lambda *_: SimpleNamespace(unpack=unpack))
    assert module.make(module.PROGRAMS[name]).exists()
    assert (home / "asked").read_text().startswith("auto ")


def test_lab_uses_the_pinned_wireguard_go_but_never_builds_it(
    module: ModuleType, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(home / ".cache"))
    monkeypatch.delenv(wireguard_go.VARIABLE, raising=False)
    assert wireguard_go.select() == {}
    built = home / ".cache/bgplb" / module.PROGRAMS["wireguard-go"].path.name
    built.mkdir(parents=True)
    assert wireguard_go.select() == {"wireguard-go": built / "wireguard-go"}


def test_pinned_tool_file_names_include_their_version(module: ModuleType) -> None:
    for program in module.PROGRAMS.values():
        assert re.fullmatch(rf"{program.name}-\d+(\.\d+)*-[0-9a-f]{{12}}", program.path.name)
    assert len({program.path for program in module.PROGRAMS.values()}) == len(module.PROGRAMS)


def test_pinned_tool_setup_is_silent_when_all_are_cached(
    module: ModuleType, capsys: pytest.CaptureFixture[str]
) -> None:
    module.CACHE.mkdir()
    for program in module.PROGRAMS.values():
        program.path.touch()
    assert module.prepare_all() == 0
    assert capsys.readouterr().out == ""


def test_failed_pinned_build_reports_the_cause(home: Path) -> None:
    put_go(home, "echo 'dial tcp: lookup of a module: no such host' >&2; exit 1")
    done = run(home, "--wait", "etcd")
    assert done.returncode == 8
    assert re.search("cannot build etcd .*: .*no such host", done.stderr)
    assert not list((home / ".cache" / "bgplb").glob("etcd-*"))


def test_conda_package_is_unpacked_only_if_its_hash_matches(
    module: ModuleType, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    fetching = importlib.import_module("conda_package")
    package = tmp_path / "made" / "linux-64" / "tool-1.2.3-0.tar.bz2"
    package.parent.mkdir(parents=True)
    with tarfile.open(package, "w:bz2") as archive:
        archive.addfile(tarfile.TarInfo("bin/tool"))
    monkeypatch.setattr(fetching, "CHANNEL", Channel(package.parent.parent.as_uri()))
    assert fetching.main(f"linux-64/{package.name}", "0" * 64, str(tmp_path)) == 8
    assert re.search("tool-1.2.3.* has the SHA-256 .*, expected 0000", capsys.readouterr().err)
    assert not (tmp_path / "bin" / "tool").exists()
    assert (
        fetching.main(f"linux-64/{package.name}", hashlib.sha256(package.read_bytes()).hexdigest(), str(tmp_path)) == 0
    )
    assert (tmp_path / "bin" / "tool").exists()
    assert fetching.main("missing-1.tar.bz2", "0" * 64, str(tmp_path)) == 8
