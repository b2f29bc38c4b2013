"""The CLI's entry point: startup, plugins, help, the top-level error handler and the generated reference."""

import json
import os
import re
import subprocess
import sys
from importlib.metadata import entry_points
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from docs import generate_cli
from orchestrator.cli import main
from orchestrator.status import fsm_dump
from tests.support.cli.admin_sockets import serving, with_local_orchestrator
from tests.support.cli.fakes import KEYS, FakeSite
from tests.support.cli.fixtures import Run
from tests.support.cli.imports import HEAVY, loaded
from tests.support.repository.pages import read_page


def python(code: str, **environment: str) -> subprocess.CompletedProcess[str]:
    """Run a line of Python in a process of its own."""
    env = {**os.environ, **environment}
    return subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=60, env=env, check=False
    )


def test_generated_cli_reference_is_up_to_date() -> None:
    for path, text in generate_cli.generated().items():
        assert path.read_text(encoding="utf-8") == text, f"{path.name} is stale: run `python docs/generate_cli.py`"


def test_help_imports_no_subcommand_or_heavy_module(tmp_path: Path) -> None:
    text, modules = loaded(tmp_path, "--help")
    assert "First steps:" in text
    assert modules & {*HEAVY, "yaml", "socket"} == set()
    assert {name for name in modules if name.startswith("orchestrator.cli.")} == {
        "orchestrator.cli.environment",
        "orchestrator.cli.main",
        "orchestrator.cli.remote",
        "orchestrator.cli.remote.destination",
    }


def test_status_via_the_local_orchestrator_imports_no_heavy_module(cli_site: FakeSite) -> None:
    with with_local_orchestrator(cli_site):
        text, modules = loaded(cli_site.folder, "status")
    assert "orchestrators  1 of 1; leader orch-1" in text
    assert modules & set(HEAVY) == set()


@pytest.mark.parametrize("words", ["history", "fsm dump"])
def test_history_via_the_local_orchestrator_imports_no_heavy_module(cli_site: FakeSite, words: str) -> None:
    dump = fsm_dump.dump(cli_site.server.items, KEYS, revision=1, age_ms=3, history=200)
    commands = {"dump": AsyncMock(return_value=dump), "etcd": AsyncMock(return_value={})}
    (cli_site.folder / "orchestrator.yaml").write_text("name: orch-1\netcd: {endpoints: ['http://127.0.0.1:1']}\n")
    with serving(cli_site.environment.run / "orch-1.sock", commands):
        text, modules = loaded(cli_site.folder, *words.split())
    assert "gw-b -> gw-a" in text
    assert modules & set(HEAVY) == set()


def test_help_shows_first_steps_exit_codes_and_examples(bgplb: Run) -> None:
    root = bgplb("--help").stdout
    assert "First steps:" in root
    assert "5 store or daemon unreachable" in root
    assert "Examples:" in bgplb("pool", "drain", "--help").stdout
    assert bgplb().exit_code == 2
    assert bgplb("nonsense").exit_code == 2


def test_help_lists_the_daily_commands_first(bgplb: Run) -> None:
    heading, *rows = bgplb("--help").stdout.partition("\nOptions:")[2].split("\n\n")[1].splitlines()
    daily = "status expose apply export history problem doctor clients pool gateway verify upgrade"
    assert (heading, [row.split()[0] for row in rows]) == ("Every day:", daily.split())


def test_first_steps_are_the_readmes_five_commands(bgplb: Run) -> None:
    steps = bgplb("--help").stdout.partition("First steps:\n")[2].partition("\n\n")[0]
    assert steps.split() == read_page("README.md").section("Install").blocks("console")[1].split()


def help_groups(bgplb: Run) -> dict[str, list[str]]:
    """The commands under each heading of --help."""
    sections = re.findall(r"^(\w.*):\n((?:  .*\n)+)", bgplb("--help").stdout, re.MULTILINE)
    return {heading: re.findall(r"^  (\w\S*)", rows, re.MULTILINE) for heading, rows in sections}


def test_each_of_our_commands_is_in_one_group(bgplb: Run) -> None:
    groups = help_groups(bgplb)
    assert "Plug-ins" not in groups
    assert sorted(name for names in groups.values() for name in names) == sorted([*main.COMMANDS, "lab"])


def test_help_omits_a_plugin_that_is_not_installed(bgplb: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "lab" in help_groups(bgplb)["Set up"]
    monkeypatch.setattr(main, "_plugins", dict)
    assert "lab" not in help_groups(bgplb)["Set up"]


def plugin(monkeypatch: pytest.MonkeyPatch, folder: Path, value: str) -> None:
    """Install a package with one plug-in."""
    package = folder / "extra-1.0.dist-info"
    package.mkdir()
    (package / "entry_points.txt").write_text(
        f"[console_scripts]\nextra = extra:main\n\n[{main.PLUGIN_GROUP}]\nextra = {value}\n"
    )
    monkeypatch.syspath_prepend(folder)


def test_plugin_entry_point_adds_a_subcommand(bgplb: Run, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    plugin(monkeypatch, tmp_path, "orchestrator.cli.gateway:app")
    assert help_groups(bgplb)["Plug-ins"] == ["extra"]
    assert "undrain" in bgplb("extra", "--help").stdout
    assert [point.value for point in entry_points(group=main.PLUGIN_GROUP, name="extra")] == [
        "orchestrator.cli.gateway:app"
    ]


def test_plugin_that_cannot_be_loaded_exits_8(bgplb: Run, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    plugin(monkeypatch, tmp_path, "no_such_package:app")
    result = bgplb("extra")
    assert result.exit_code == 8
    assert result.stderr.startswith(
        "bgplb: the plug-in 'extra' (no_such_package:app) cannot be loaded: No module named"
    )
    assert bgplb("version").exit_code == 0


BROKEN = "import orchestrator.cli.main as m, sys; sys.argv = ['bgplb', 'version']; m.app = lambda **k: 1 / 0; m.main()"


def test_internal_error_prints_one_line_unless_traceback_is_requested() -> None:
    found = python(BROKEN, BGPLB_TRACEBACK="")
    assert found.returncode == 1
    assert found.stderr == (
        "bgplb: internal error, please report it: ZeroDivisionError: division by zero; BGPLB_TRACEBACK=1 shows where "
        "it happened\n"
    )
    assert "Traceback" in python(BROKEN, BGPLB_TRACEBACK="1").stderr


def test_bgplb_executable_is_installed() -> None:
    command = Path(sys.executable).parent / "bgplb"
    if not command.exists():
        pytest.skip("needs the bgplb command beside this Python (make setup)")
    found = subprocess.run([command, "version"], capture_output=True, text=True, timeout=60, check=False)
    assert (found.returncode, found.stdout.split()[0]) == (0, "bgplb")


@pytest.mark.parametrize("words", ["pool move web --to gw-a --to=gw-b", "expose --to 10.0.0.1 443 --to 10.0.0.2"])
def test_repeated_to_option_is_a_usage_error(bgplb: Run, cli_site: FakeSite, words: str) -> None:
    result = bgplb(*words.split())
    assert (result.exit_code, cli_site.leader.requests) == (2, [])
    assert "'--to' takes one value, but is given 2" in result.stderr


def test_repeated_output_option_uses_the_last_value_and_warns(bgplb: Run) -> None:
    result = bgplb("fsm", "dump", "-o", "yaml", "--output", "json")
    assert json.loads(result.stdout)["machines"]
    assert result.stderr == "warning: --output is given 2 values; only the last is used\n"
    assert bgplb("fsm", "dump", "-o", "json", "--output", "json").stderr == ""
