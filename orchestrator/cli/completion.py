"""Shell completion: `bgplb completion`, and the site's names for the arguments that take one."""

import os
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from enum import StrEnum
from typing import Annotated
lazy import json
lazy import signal
lazy import subprocess

import typer
lazy from typer._completion_shared import get_completion_script

from orchestrator.cli.main import COMPLETE_VAR
lazy from orchestrator.status.document import Status

TIMEOUT_S = 10.0
_PLAIN_WORD = re.compile(r"\w[-\w./]*")
"""A label is free text, and the shells' scripts would split or evaluate anything else."""
_BASH = f"""\
_bgplb_completion() {{
    local IFS=$'\\n'
    COMPREPLY=($(env COMP_WORDS="${{COMP_LINE:0:COMP_POINT}}''" COMP_CWORD=-1 {COMPLETE_VAR}=complete_bash "$1"))
}}
complete -o default -F _bgplb_completion bgplb"""
"""typer's script passes bash's own words, which end at each `@`, `:` and `=`. This one passes the line up to the
cursor. The quotes make a word of an empty last one."""


class Shell(StrEnum):
    BASH = "bash"
    ZSH = "zsh"
    FISH = "fish"


def completion(shell: Annotated[Shell, typer.Argument(metavar="SHELL", help="bash, zsh or fish.")]) -> None:
    """Print the script that completes commands, options and the site's names. The packages install it themselves.

    \b
    Examples:
      bgplb completion bash >> ~/.bashrc
      bgplb completion zsh >> ~/.zshrc
      bgplb completion fish > ~/.config/fish/completions/bgplb.fish
    """
    print(script(shell))


def script(shell: Shell) -> str:
    if shell is Shell.BASH:
        return _BASH
    fields = {"prog_name": "bgplb", "complete_var": COMPLETE_VAR, "shell": shell}
    text = get_completion_script(**fields)
    if shell is Shell.ZSH:  # a file in $fpath is itself run for the first completion
        return f'{text}\nif [[ $funcstack[1] == _bgplb ]]; then _bgplb_completion "$@"; fi'
    return text


def _completer(names: Callable[[Status], Iterable[str]]) -> Callable[[typer.Context], list[str]]:
    def complete(ctx: typer.Context) -> list[str]:
        with suppress(OSError, ValueError, LookupError):  # without a status there is nothing to offer
            return [name for name in dict.fromkeys(names(_status(ctx))) if _PLAIN_WORD.fullmatch(name)]
        return []

    return complete


def _status(ctx: typer.Context) -> Status:
    """Ask the site that the typed command would reach, in a process that can neither prompt nor keep the shell."""
    given = {name: ctx.params.get(name) for name in ("config", "socket")} | ctx.find_root().params
    if given["kubeconfig"] or given["context"]:
        del given["host"]  # from the variable
    options = [f"--{name}={value}" for name, value in given.items() if value]
    command = [sys.executable, "-I", "-m", "orchestrator.cli.main", "status", "--output=json", *options]
    variables = {name: value for name, value in os.environ.items() if name != COMPLETE_VAR}
    quiet = subprocess.DEVNULL
    with subprocess.Popen(
        command, env=variables, stdin=quiet, stdout=subprocess.PIPE, stderr=quiet, start_new_session=True
    ) as process:
        try:
            status: Status = json.loads(process.communicate(timeout=TIMEOUT_S)[0])
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)
            raise TimeoutError from None
    return status


def _ports(status: Status) -> Iterator[str]:
    for pool in status["pools"]:
        for each in pool.get("port_mappings") or pool.get("forwards", ()):
            last = f"-{each['end_port']}" if each["end_port"] > each["port"] else ""
            yield f"{each['port']}{last}/{each['protocol']}"


def _pools(status: Status) -> Iterator[str]:
    for pool in status["pools"]:
        yield from (pool["name"], pool.get("label", ""))
    yield from _ports(status)


complete_pools = _completer(_pools)
complete_gateways = _completer(lambda status: (each["name"] for each in status["gateways"]))
complete_servers = _completer(lambda status: (each["name"] for each in status["edges"]))
complete_orchestrators = _completer(lambda status: (each["name"] for each in status["orchestrators"]))
complete_problems = _completer(lambda status: (x for each in status["verdict"]["problems"] for x in each["ids"]))
