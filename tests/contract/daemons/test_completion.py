"""Real shells complete commands and the names of a running site."""

import os
import pty
import select
import subprocess
import sys
import time
from pathlib import Path

import pytest

from orchestrator.cli import completion
from orchestrator.cli.completion import Shell
from tests.contract.daemons.bash import tab_in_bash
from tests.support.daemons.exposed_site import exposed_site
from tests.support.unpacked import Unpacked

pytestmark = pytest.mark.slow

LABEL = "$(touch evaluated) x"
CASES = {
    "bgplb lea": {"leader"},
    "bgplb gateway drain ": {"gw-a", "gw-b"},
    "bgplb pool move w": {"web"},
    "bgplb pool move web --to gw-": {"gw-a", "gw-b"},
    "bgplb pool move web --to=gw-": {"gw-a", "gw-b"},
    "bgplb pool move 203.0.113.11:22 --reason 'a b' --to=": {"gw-a", "gw-b"},
    "bgplb pool move w --to gw-a" + "\x02" * 10: {"web"},  # Ctrl-B moves the cursor back
    "bgplb expose remove w": {"web"},
    "bgplb expose 443 --via ": {"gw-a", "gw-b"},
    "bgplb history 800": {"8000/tcp", "8001/tcp"},
    "bgplb leader handover --to ": {"orch-1"},
    "bgplb status ": {"web", "8000/tcp", "8001/tcp", "expose-tcp-8000", "expose-tcp-8001"},
}


@pytest.fixture(scope="module")
def variables(tmp_path_factory):
    with exposed_site(tmp_path_factory.mktemp("site"), 2, labels=["web", LABEL]) as site:
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        yield {"PATH": path, "BGPLB_CONFIG": str(site.config), "HOME": str(site.folder), "TERM": "dumb"}


@pytest.fixture(scope="module")
def shells(tmp_path_factory):
    return Unpacked(tmp_path_factory.mktemp("debian"), "zsh", "zsh-common", "fish")


def output(variables, *command):
    return subprocess.run(command, env=variables, capture_output=True, text=True, timeout=60, check=True).stdout


@pytest.mark.parametrize(("line", "offered"), CASES.items())
def test_bash(variables, line, offered):
    assert set(output(variables, "bash", "-c", tab_in_bash(line)).split()) == offered


@pytest.mark.parametrize("line", ["bgplb lea", "bgplb status "])
def test_fish(variables, shells, line):
    script = "bgplb completion fish | source; complete --do-complete $argv[1]"
    lines = output(variables, shells.program("usr/bin/fish"), "--no-config", "-c", script, line).splitlines()
    assert {each.partition("\t")[0] for each in lines} == CASES[line]


def test_zsh_completes_at_the_first_tab_from_the_packages_file(variables, shells, tmp_path):
    (tmp_path / "_bgplb").write_text(completion.script(Shell.ZSH) + "\n")
    modules = next(shells.root.glob("usr/lib/*/zsh/*"))
    functions = " ".join(str(folder) for folder, _, _ in (shells.root / "usr/share/zsh/functions").walk())
    setup = f"module_path=({modules}); fpath=({tmp_path} {functions}); autoload compinit; compinit -u -D"
    (tmp_path / ".zshenv").write_text(f"unsetopt global_rcs; {setup}\n")
    ours, theirs = pty.openpty()
    zsh = shells.program(str(next(shells.root.glob("**/bin/zsh")).relative_to(shells.root)))
    settings = variables | {"ZDOTDIR": str(tmp_path), "TERM": "xterm"}
    with subprocess.Popen([zsh, "-i"], env=settings, stdin=theirs, stdout=theirs, stderr=theirs) as process:
        try:
            os.write(ours, b"bgplb leader handover --to \t")
            shown, deadline = b"", time.monotonic() + 60
            while b"orch-1" not in shown and select.select([ours], [], [], max(deadline - time.monotonic(), 0))[0]:
                shown += os.read(ours, 4096)
            assert b"orch-1" in shown
        finally:
            process.kill()
            os.close(ours)
            os.close(theirs)


def test_without_a_site_nothing_is_offered_or_printed(variables, tmp_path):
    settings = variables | {"BGPLB_CONFIG": str(tmp_path / "missing.yaml")}
    assert output(settings, "bash", "-c", tab_in_bash("bgplb status ")) == "\n"
