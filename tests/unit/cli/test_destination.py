"""Where a command runs, which files it takes along, and what a client that is not Linux has to load."""

import json
import os
import subprocess
import sys
from io import BytesIO, TextIOWrapper
from pathlib import Path

import pytest
import typer

from orchestrator.cli.remote import cluster, destination
from orchestrator.cli.remote.files import LocalFiles
from orchestrator.cli.remote.transport import Pod, Ssh
from orchestrator.client.errors import BgplbError


@pytest.fixture
def sent(monkeypatch):
    """The transport, the arguments and the files of each command that would have left."""
    calls = []

    def run_through(transport, command, args):
        files = LocalFiles.of(command)
        calls.append((transport, files.rewritten(args), files))
        return 0

    monkeypatch.setattr(destination, "run_through", run_through)
    monkeypatch.setattr(cluster, "live_orchestrator", lambda kubeconfig, context: Pod([context], "", ""))
    return calls


@pytest.mark.parametrize(
    ("words", "transport", "args"),
    [
        ("--host a status web", Ssh("a"), "status web"),
        ("pool move --host=a web --to gw-a", Ssh("a"), "pool move web --to gw-a"),
        ("expose 443 --to gateway", Ssh("variable"), "expose 443 --to gateway"),
        ("status -- --host", Ssh("variable"), "status -- --host"),
        ("history web --context c", Pod(["c"], "", ""), "history web"),
        ("doctor --kubeconfig /k", Ssh("variable"), "doctor --kubeconfig /k"),
    ],
)
def test_an_option_goes_before_the_variable(bgplb, sent, monkeypatch, words, transport, args):
    monkeypatch.setenv("BGPLB_HOST", "variable")
    assert bgplb(*words.split()).exit_code == 0
    assert [call[:2] for call in sent] == [(transport, args.split())]


@pytest.mark.parametrize(
    ("words", "code"),
    [
        ("config example cli", 0),
        ("pool move --help", 0),
        ("pool move", 2),
        ("--host a reset --yes", 2),
        ("status --host", 2),
        ("status --host=", 2),
        ("status --host a --host b", 2),
        ("status --host a --context c", 2),
        ("backup /no/such/folder/file", 3),
    ],
)
def test_these_never_leave(bgplb, sent, monkeypatch, words, code):
    monkeypatch.setenv("BGPLB_HOST", "variable")
    assert (bgplb(*words.split()).exit_code, sent) == (code, [])


def test_only_the_users_files_are_sent(bgplb, sent, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("site/a.yaml", "site/.env", "site/.git/config", "-list"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(name)
    bgplb("--host=a", "manifests", "check", "site", "--config", str(tmp_path / "cli.yaml"))
    bgplb("--host=a", "manifests", "apply", "site")
    bgplb("--host=a", "expose", "443", f"--deny-file={tmp_path}/-list", "--deny-file", "none")
    assert [list(files.contents.values()) for *_, files in sent] == [[b"site/a.yaml"], [], [b"-list"]]
    assert sent[2][1] == ["expose", "443", "--deny-file=./-list", "--deny-file", "none"]


SERVICES = b"""
services:
  - {ports: 22, allow-file: office.txt, deny-file: [../drop.txt, inline, none, /only/on/the/server]}
lists: {inline: [192.0.2.0/24]}
"""


def taken_by_a_new_command(*args):
    app = typer.Typer()

    @app.command()
    def apply(file: Path = typer.Option(..., "--file", "-f", readable=False)): ...  # noqa: B008

    files = LocalFiles.of(typer.main.get_command(app).make_context("apply", list(args)))
    return files.rewritten(list(args)), [Path(each).name for each in files.contents], files.piped


def test_a_services_file_takes_its_lists_along(tmp_path, monkeypatch):
    (site := tmp_path / "site").mkdir()
    for path in (site / "s.yaml", site / "office.txt", site / "inline", tmp_path / "drop.txt"):
        path.write_bytes(SERVICES)
    monkeypatch.chdir(tmp_path)
    lists = ["office.txt", "drop.txt"]
    assert taken_by_a_new_command(f"-f{site}/s.yaml") == (["-f./site/s.yaml"], ["s.yaml", *lists], None)
    monkeypatch.chdir(site)
    monkeypatch.setattr(sys, "stdin", TextIOWrapper(BytesIO(SERVICES)))
    reader, writer = os.pipe()
    with open(reader), open(writer, "wb") as pipe:
        pipe.write(SERVICES)
        pipe.close()
        for given in ("-", f"/dev/fd/{reader}"):
            assert taken_by_a_new_command("-f", given) == (["-f", "-"], lists, SERVICES)
    for broken in ("[", "- a", "services: [1]", ""):
        (site / "s.yaml").write_text(broken)
        assert taken_by_a_new_command("-f", "s.yaml")[1] == ["s.yaml"]
    (site / "s.yaml").write_text(f"services: [allow-file: {site}/office.txt]")
    with pytest.raises(BgplbError, match="would be read on the server"):
        taken_by_a_new_command("-f", "s.yaml")


@pytest.mark.parametrize(
    "text",
    ['{\n\t"services": [{"allow-file": "office.txt"}]}', "services: [{allow-file: office.txt, label: 2026-13-01}]"],
)
def test_lists_are_found_in_all_that_the_server_can_parse(tmp_path, monkeypatch, text):
    monkeypatch.chdir(tmp_path)
    for name in ("s", "office.txt"):
        Path(name).write_text(text)
    assert taken_by_a_new_command("-f", "s")[1] == ["s", "office.txt"]


NOT_LINUX = """
import json, os, select, socket, sys, time
del time.CLOCK_BOOTTIME, select.epoll, socket.AF_NETLINK, socket.SO_MARK, socket.SO_PEERCRED, os.O_PATH, os.setns
from orchestrator.cli.main import app
from orchestrator.cli.remote import cluster, session, transport
for name in sys.argv[1:]:
    app([name, "--help"], standalone_mode=False)
print(json.dumps(sorted(sys.modules)), file=sys.stderr)
"""


def test_a_client_loads_nothing_that_needs_linux():
    names = sorted(destination.SITE_COMMANDS)
    done = subprocess.run([sys.executable, "-c", NOT_LINUX, *names, "completion"], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    packages = {"dataplane", "birdctl", "pyroute2", "uvloop", "grpc", "ctypes"}
    assert [name for name in json.loads(done.stderr) if name.partition(".")[0] in packages] == []
