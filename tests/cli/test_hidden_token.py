"""A join token that is on no command line."""

import getpass
import io
import os
import pty
import sys
import termios
import time
from unittest.mock import Mock

import pytest
import typer

from orchestrator.cli.setup import _token_note
from orchestrator.cli.setup.join import parse_options
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.site.join.protocol import Token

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


@pytest.mark.system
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


@pytest.mark.parametrize(("kubernetes", "advice"), [(False, "type -"), (True, "--set-file token=/dev/stdin")])
def test_only_a_person_gets_the_advice_and_it_matches_no_scripts_pattern(monkeypatch, capsys, kubernetes, advice):
    _token_note.note_hidden_token(kubernetes)
    assert capsys.readouterr() == ("", "")
    monkeypatch.setattr(_token_note, "is_typed", lambda: True)
    _token_note.note_hidden_token(kubernetes)
    output, note = capsys.readouterr()
    assert not output and advice in note
    assert not [words for words in ("bgplb join", "--token", "helm", "--set token") if words in note]
