"""`bgplb store`: initialise etcd, or accept one that was emptied, restored or replaced.

An epoch is a number that rises with each assignment of a pool to a gateway, so that stale ones can be rejected.
"""

import uuid
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from orchestrator.cli.environment import CliError, ConfigOption, Environment, Exit, environment, with_store

if TYPE_CHECKING:
    from orchestrator.config.cli import CliConfig
    from orchestrator.store.generation import Meta
    from orchestrator.store.keys import Keys
    from orchestrator.store.port import Store
    from orchestrator.store.recovery import Standing

WAIT_S = 10.0
POLL_S = 0.25
OBEYED_WITHIN_S = 10.0
WRITERS = ("orchestrator.yaml", "site/etcd-root.yaml")
"""A cluster's server has only the second."""

app = typer.Typer(
    no_args_is_help=True,
    rich_markup_mode=None,
    help="Accept an etcd that was emptied, restored or replaced.",
)


@app.command()
def init(ctx: typer.Context, config: ConfigOption = None) -> None:
    """Initialise an unused etcd. Rarely needed: the first leader does this automatically.

    Run it as root on the server or an orchestrator. Elsewhere, give an orchestrator's credentials with --config.

    \b
    Example:
      bgplb store init
    """
    env = environment(ctx)

    async def run(store: "Store", cli: "CliConfig") -> str:
        from orchestrator.store.keys import Keys
        from orchestrator.store.recovery import establish, look

        keys = Keys(cli.etcd.prefix)
        state = await look(store, keys)
        if state.meta is not None:
            raise CliError(Exit.REFUSED, f"etcd is already initialised, with generation {state.meta.generation}")
        refusing = ", ".join(f"{agent.role} {agent.name}" for agent in state.refusing())
        if refusing:
            text = f"these daemons used a different etcd and reject this one: {refusing}; run 'bgplb store accept'"
            raise CliError(Exit.REFUSED, text)
        meta = _new_meta(env, state)
        if not await establish(store, keys, state, meta, state.silent(())):
            raise CliError(Exit.REFUSED, "another client initialised etcd concurrently")
        return meta.generation

    print(f"the store has generation {with_store(env, config or _writer_config(env), run)}")


@app.command()
def accept(
    ctx: typer.Context,
    edges: Annotated[
        list[str] | None,
        typer.Option("--edge", metavar="NAME", help="Wait for this edge's report. May be repeated."),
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
    env = environment(ctx)

    async def run(store: "Store", cli: "CliConfig") -> None:
        from orchestrator.store.keys import Keys
        from orchestrator.store.recovery import establish, outlast

        keys = Keys(cli.etcd.prefix)
        await outlast(store, keys, env.clock)
        state = await _await_edge_epochs(env, store, keys, edges or [], without or [])
        meta = _new_meta(env, state)
        if not await establish(store, keys, state, meta, without or []):
            raise CliError(Exit.REFUSED, "etcd changed at the same moment: run the command again")
        for agent in sorted(state.agents, key=lambda a: (a.role, a.name)):
            if agent.role == "edge":
                print(f"edge {agent.name}: highest epoch {agent.highest_epoch}")
        print(f"the next epoch is {state.highest_epoch() + 1}; the store has generation {meta.generation}")
        await _await_acceptance(env, store, keys)

    with_store(env, config or _writer_config(env), run)


def _writer_config(env: Environment) -> Path | None:
    """Return this host's configuration that may write the store's identity, as cli.yaml's operator may not."""
    return next((file for name in WRITERS if env.is_root() and (file := env.etc / name).is_file()), None)


def _new_meta(env: Environment, state: "Standing") -> "Meta":
    created = datetime.fromtimestamp(env.wall_ms() // 1000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    return state.next_meta(str(uuid.uuid4()), created)


async def _await_edge_epochs(
    env: Environment, store: "Store", keys: "Keys", edges: list[str], without: list[str]
) -> "Standing":
    """Wait for every edge not in `without` to report its highest fencing epoch, and return etcd's recovery state.

    Raises CliError if an edge does not report within WAIT_S, or if no daemon rejects this etcd, in which case there is
    nothing to recover from.
    """
    from orchestrator.store.recovery import look

    deadline = env.clock.now() + WAIT_S
    while True:
        state = await look(store, keys)
        silent = [name for name in state.silent(edges) if name not in without]
        accounted_for = state.edges - set(silent) or without
        if state.refusing() and not silent and accounted_for:
            return state
        if env.clock.now() >= deadline:
            break
        await env.clock.sleep(POLL_S)
    if not state.refusing():
        text = "no daemon refuses this etcd, so there is nothing to accept; are the daemons running ('bgplb status')?"
        raise CliError(Exit.REFUSED, text)
    if silent:
        text = f"the highest epoch of {', '.join(silent)} is not known: start its agent, or give --without NAME"
        raise CliError(Exit.REFUSED, text)
    text = "no edge has reported its highest epoch: start the edge agents, or skip an edge with --without NAME"
    raise CliError(Exit.REFUSED, text)


async def _await_acceptance(env: Environment, store: "Store", keys: "Keys") -> None:
    """Wait until no daemon rejects the restored or replaced etcd. On timeout, raises CliError naming those that do."""
    from orchestrator.store.recovery import look

    deadline = env.clock.now() + OBEYED_WITHIN_S
    while refusing := (await look(store, keys)).refusing():
        if env.clock.now() >= deadline:
            names = "; ".join(f"{agent.role} {agent.name}: {agent.refuses}" for agent in refusing)
            raise CliError(Exit.TIMED_OUT, f"accepted, but still refused by {names}")
        await env.clock.sleep(POLL_S)
    print("all registered daemons have accepted it")
