"""Lists every `bgplb` command from its parsers, for tests that must cover all of them."""

from collections.abc import Iterator
from typing import Any

import typer.main

from orchestrator.cli.main import app

LAB = ("lab", "verify")
"""The commands that are tested in a lab."""


def command_paths(command: Any, path: tuple[str, ...] = ()) -> Iterator[str]:
    """The words of every runnable command, including groups that are commands themselves, such as the agents."""
    context = type(command).context_class(command)
    names = command.list_commands(context) if hasattr(command, "list_commands") else []
    for name in names:
        yield from command_paths(command.get_command(context, name), (*path, name))
    if not names or (path and command.invoke_without_command):
        yield " ".join(path)


ALL_COMMANDS = frozenset(command_paths(typer.main.get_command(app)))
LAB_COMMANDS = frozenset(each for each in ALL_COMMANDS if each.split()[0] in LAB)
NON_LAB_COMMANDS = ALL_COMMANDS - LAB_COMMANDS
