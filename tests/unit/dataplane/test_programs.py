"""External programs run only if they are on the allow-list and in a trusted folder, and always terminate."""

import os
from pathlib import Path

import pytest

from dataplane.errors import KernelRefused, KernelTimeout, ProgramKilled, ProgramMissing
from dataplane.host import programs


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The only trusted folder, empty."""
    monkeypatch.setattr(programs, "FOLDERS", (str(tmp_path),))
    return tmp_path


def script(folder: Path, name: str, body: str) -> None:
    path = folder / name
    path.write_text(f"#!/bin/sh\n{body}\n")
    path.chmod(0o755)


def test_program_outside_the_allowlist_is_refused() -> None:
    with pytest.raises(ValueError, match="not among the programs"):
        programs.path_of("sh")  # type: ignore[arg-type]


def test_missing_executable_error_names_the_package_to_install(folder: Path) -> None:
    with pytest.raises(ProgramMissing, match="install the package nftables"):
        programs.path_of("nft")


def test_program_lookup_ignores_the_path_variable(
    folder: Path, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    other = tmp_path / "elsewhere"
    other.mkdir()
    script(other, "nft", "exit 0")
    monkeypatch.setenv("PATH", str(other))
    with pytest.raises(ProgramMissing):
        programs.path_of("nft")


async def test_program_error_includes_its_stderr(folder: Path) -> None:
    script(folder, "nft", "echo no such chain >&2; exit 3")
    with pytest.raises(KernelRefused, match=r"^nft list failed: no such chain$"):
        await programs.run("nft", "list")


async def test_program_gets_stdin_and_returns_stdout(folder: Path) -> None:
    script(folder, "nft", 'while read line; do echo "got $line"; done')
    assert await programs.run("nft", stdin="one\ntwo\n") == "got one\ngot two\n"


async def test_program_past_its_deadline_is_killed(folder: Path) -> None:
    script(folder, "nft", f"echo $$ > {folder}/pid; while :; do read x < {folder}/pid; done")
    with pytest.raises(KernelTimeout, match="may still have been applied"):
        await programs.run("nft", deadline_s=1.0)
    assert not os.path.exists(f"/proc/{(folder / 'pid').read_text().strip()}")  # noqa: ASYNC240


async def test_detached_program_inherits_no_sockets_or_pipes(folder: Path) -> None:
    script(folder, "wireguard-go", f"ls -l /proc/$$/fd > {folder}/fds; exit 0")
    await programs.start_detached("wireguard-go", "wg0", deadline_s=5, namespace=None, descriptors=None)
    listing = (folder / "fds").read_text()
    assert listing.count("/dev/null") >= 2 and "socket:" not in listing and "pipe:" not in listing
    script(folder, "wireguard-go", "exit 4")
    with pytest.raises(KernelRefused, match="exit 4"):
        await programs.start_detached("wireguard-go", "wg0", deadline_s=5, namespace=None, descriptors=None)


async def test_death_by_a_signal_is_named_and_not_blamed_on_the_kernel(folder: Path) -> None:
    script(folder, "nft", "kill -KILL $$")
    with pytest.raises(ProgramKilled, match=r"^nft -f - died from signal 9 \(Killed\)"):
        await programs.run("nft", "-f", "-")


def test_bundled_wireguard_go_ranks_between_the_distributions_and_a_local_one(tmp_path, monkeypatch) -> None:
    system, bundled, local = (tmp_path / name for name in ("bin", "libexec", "local/bin"))
    monkeypatch.setattr(programs, "FOLDERS", (str(system), str(local)))
    monkeypatch.setattr(programs, "BUNDLED", bundled)
    for place in (system, bundled, local):
        place.mkdir(parents=True)
        script(place, "wireguard-go", "")
        assert programs.path_of("wireguard-go").parent == place
