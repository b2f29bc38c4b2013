"""`bgplb store`: initialise etcd, or accept one that was emptied, restored or replaced."""

import uuid
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from orchestrator.cli.environment import ConfigOption, command_group, environment
from orchestrator.cli.results import with_result
from orchestrator.cli.setup_steps import reporting
from orchestrator.client.environment import Environment, with_store
from orchestrator.site.etcd import generation

WRITER_CONFIGS = ("orchestrator.yaml", "site/etcd-root.yaml")
"""A cluster's server has only the second."""

app = command_group("Accept an etcd that was emptied, restored or replaced.")


@app.command()
@with_result
def init(ctx: typer.Context, config: ConfigOption = None) -> None:
    """Initialise an unused etcd. Rarely needed: the first leader does this automatically.

    Run it as root on the server or an orchestrator. Elsewhere, give an orchestrator's credentials with --config.

    \b
    Example:
      bgplb store init
    """
    env, new = reporting(environment(ctx)), str(uuid.uuid4())
    with_store(env, config or _writer_config(env), partial(generation.initialise, env, new))
    print(f"the store has generation {new}")


@app.command()
@with_result
def accept(
    ctx: typer.Context,
    edges: Annotated[
        list[str] | None, typer.Option("--edge", metavar="NAME", help="Wait for this edge's report. May be repeated.")
    ] = None,
    without: Annotated[
        list[str] | None,
        typer.Option(
            "--without",
            metavar="NAME",
            help="Don't wait for this edge: it is decommissioned, or lost its disk. May be repeated.",
        ),
    ] = None,
    config: ConfigOption = None,
) -> None:
    """Make the daemons accept an etcd that was emptied, restored from a backup, or replaced.

    Until you run this, the daemons refuse that etcd, and traffic stays where it is. The command waits up to 15 s for
    the report of every edge, so that no epoch is used twice. If etcd was emptied, name the edges with --edge.

    Run it as root on the server or an orchestrator. Elsewhere, give an orchestrator's credentials with --config.

    \b
    Example:
      bgplb store accept --edge edge-1
    """
    env, new = reporting(environment(ctx)), str(uuid.uuid4())
    with_store(env, config or _writer_config(env), partial(generation.accept, env, new, edges or [], without or []))
    print("all registered daemons have accepted it")


def _writer_config(env: Environment) -> Path | None:
    """Return this host's configuration that may write the store's identity, as cli.yaml's operator may not."""
    return next((file for name in WRITER_CONFIGS if env.is_root() and (file := env.etc / name).is_file()), None)
