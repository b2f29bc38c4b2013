"""A join token that is on no command line."""

import getpass
import io
import os
import pty
import sys
import termios
import time
from datetime import UTC, datetime
from functools import partial
from unittest.mock import Mock

import pytest
import typer

from orchestrator.cli import init, token
from orchestrator.cli.join import parse_options
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.site.join.protocol import Token
from orchestrator.site.join.registry import Registry
from orchestrator.site.setup import tokens

TOKEN = Token("1" * 8, "2" * 32, "3" * 64)


def token_of(argument):
    return parse_options("203.0.113.10", argument, None, None, None, False, None).token


def stdin(data):
    return io.TextIOWrapper(io.BytesIO(data))


@pytest.mark.parametrize("ending", ["", "\n", "\r\n"])
def test_a_dash_reads_the_token_from_standard_input(monkeypatch, ending):
    monkeypatch.setattr(sys, "stdin", stdin(f"{TOKEN.text()}{ending}".encode()))
    assert token_of("-") == TOKEN


@pytest.mark.parametrize(("argument", "token"), [(TOKEN.text(), TOKEN), (None, None)])
def test_without_a_dash_a_scripts_input_stays_unread(monkeypatch, argument, token):
    monkeypatch.setattr(sys, "stdin", stdin(b"reboot\n"))
    assert (token_of(argument), sys.stdin.read()) == (token, "reboot\n")


@pytest.mark.parametrize("data", [None, b"", TOKEN.text()[:-1].encode(), b"\xff" * 100_000], ids=range(4))
def test_bad_input_is_refused_without_repeating_it(monkeypatch, data):
    monkeypatch.setattr(sys, "stdin", None if data is None else stdin(data))
    with pytest.raises(BgplbError, match="not a token") as refusal:
        token_of("-")
    assert refusal.value.code == ExitCode.BAD_INPUT
    assert TOKEN.secret not in str(refusal.value)


def ask_on_a_busy_host():
    """Turning the echo off takes a while. It discards what was typed until then."""
    configure = termios.tcsetattr
    termios.tcsetattr = lambda *arguments: time.sleep(0.3) or configure(*arguments)
    print("accepted:", token_of("-") == TOKEN)


@pytest.mark.slow
def test_a_terminal_is_asked_and_does_not_show_the_token():
    script = f"from {__name__} import ask_on_a_busy_host; ask_on_a_busy_host()"
    pid, terminal = pty.fork()
    if not pid:
        os.execv(sys.executable, [sys.executable, "-c", script])
    with open(terminal, "r+b", buffering=0) as screen:
        shown = b""
        while b"Token:" not in shown:
            shown += screen.read(1024)
        assert not termios.tcgetattr(screen)[3] & termios.ECHO
        screen.write(f"{TOKEN.text()}\n".encode())
        while b"accepted: True" not in shown:
            shown += screen.read(1024)
        assert os.waitpid(pid, 0)[1] == 0
    assert TOKEN.secret.encode() not in shown


@pytest.mark.parametrize("ending", [EOFError, KeyboardInterrupt])
def test_a_terminal_is_asked_again_after_an_empty_line_until_the_user_gives_up(monkeypatch, ending):
    monkeypatch.setattr(sys, "stdin", Mock(isatty=lambda: True))
    monkeypatch.setattr(getpass, "getpass", Mock(side_effect=["", f" {TOKEN.text()} ", "", ending]))
    assert token_of("-") == TOKEN
    with pytest.raises(typer.Abort):
        token_of("-")


@pytest.mark.parametrize(
    ("printed", "for_scripts", "for_people"),
    [
        (partial(token.host_command, options=["--name", "gw"]), "--token {} --name gw", "--token - --name gw"),
        (token.cluster_command, "--set token={}", "--set-file token=/dev/stdin"),
    ],
)
def test_a_person_gets_a_command_without_the_token_and_a_script_one_line(monkeypatch, printed, for_scripts, for_people):
    server = Mock(endpoint="203.0.113.10", port=7443)
    (line,) = printed(server, TOKEN).splitlines()
    assert line.endswith(f"203.0.113.10 {for_scripts.format(TOKEN.text())}")
    monkeypatch.setattr(token, "is_typed", lambda: True)
    command, *_, last = printed(server, TOKEN).splitlines()
    assert command.endswith(f"203.0.113.10 {for_people}") and last == TOKEN.text()


@pytest.mark.parametrize("kubernetes", [False, True])
def test_only_the_first_complete_init_creates_a_token(monkeypatch, tmp_path, kubernetes):
    (tmp_path / "join").mkdir()
    env, server = Mock(etc=tmp_path), Mock(endpoint="203.0.113.10", port=7443, kubernetes=kubernetes)
    for module in (token, tokens):
        monkeypatch.setattr(module, "require_server", lambda env: server)
    monkeypatch.setattr(tokens, "ca_pin", lambda env: TOKEN.pin)
    monkeypatch.setattr(tokens, "utc_now", lambda env: datetime(2030, 1, 1, tzinfo=UTC))
    first, second = (init._next_steps(env, server, False) for _ in range(2))
    (created,) = Registry(tmp_path / "join").read().tokens
    assert created in first and second.endswith("run: bgplb token create")
