"""Runs a setup workflow for a command: checks for root, and prints what the workflow reports."""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from enum import StrEnum
from functools import partial
from typing import Annotated, Any

import typer

from orchestrator.cli.results import Result
from orchestrator.client.environment import Environment, silence_grpc
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.site.environment import SetupEnv
lazy from orchestrator.site.setup.changes import host_changes

OpenFirewallOption = Annotated[
    bool, typer.Option("--open-firewall", help="Add the firewall rules that this host needs, instead of printing them.")
]


def reporting(env: Environment) -> SetupEnv:
    """Return `env` for a workflow, with reports on stdout and progress on stderr. Call it before importing one."""
    silence_grpc()
    report, progress = partial(print, flush=True), partial(print, file=sys.stderr, flush=True)
    fields: dict[str, Any] = {**vars(env), "report": report, "progress": progress}
    return SetupEnv(**fields)


@contextmanager
def as_root(env: Environment, action: str = "run this command") -> Iterator[SetupEnv]:
    """Require root, use a umask that lets the services read new folders, and raise expected failures as BgplbError."""
    if not env.is_root():
        raise BgplbError(ExitCode.PREREQUISITE, f"only root may {action}: use sudo")
    from orchestrator.site.errors import expected_errors

    umask = os.umask(0o022)
    try:
        with expected_errors():
            yield reporting(env)
    finally:
        os.umask(umask)


@contextmanager
def changing_host(env: Environment, action: str = "run this command") -> Iterator[tuple[SetupEnv, Result]]:
    """Like `as_root`, with a result that says after the block what has changed on this host."""
    result: Result = {}
    with as_root(env, action) as root_env, host_changes(env.etc) as changes:
        yield replace(root_env, note_change=changes.append), result
    result |= {"changed": bool(changes), "changes": changes}


class Role(StrEnum):
    """What a host joins as."""

    GATEWAY = "gateway"
    SERVER = "server"
    COMPUTE = "compute"
