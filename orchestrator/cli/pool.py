"""`bgplb pool`: move, hold and release pools, accept the loss of a standby, and list their addresses."""

from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer

from orchestrator.cli.completion import complete_gateways, complete_pools
from orchestrator.cli.environment import ConfigOption, ReasonOption, SocketOption, command_group, environment
from orchestrator.cli.moves import ConnectionsOption, DryRun, Yes, move_pool, preview_move
from orchestrator.cli.output import Format, print_structured, table
from orchestrator.cli.results import Result, answered, with_result
from orchestrator.client.environment import Environment, query_daemon
from orchestrator.client.errors import BgplbError, ExitCode
lazy from orchestrator.client.pool_names import KnownPool, resolve_pool
lazy from orchestrator.client.requests import submit
lazy from orchestrator.status.document import PoolStatus

app = command_group("Move a pool to another gateway, pause its failover, or list its addresses.")

Pool = Annotated[
    str, typer.Argument(metavar="POOL", autocompletion=complete_pools, help="The pool's name, label or port.")
]
Movable = Annotated[
    str,
    typer.Argument(
        metavar="POOL", autocompletion=complete_pools, help="The pool's name, label or port; POOL.N for a shard."
    ),
]
AloneOption = Annotated[bool, typer.Option("--alone", help="Leave the other pools of the same backend where they are.")]


@app.command()
@with_result
def drain(
    ctx: typer.Context,
    pool: Movable,
    reason: ReasonOption = "",
    to: Annotated[
        str | None,
        typer.Option(
            "--to",
            metavar="GATEWAY",
            autocompletion=complete_gateways,
            help="Target gateway. Default: the best one that is ready.",
        ),
    ] = None,
    config: ConfigOption = None,
    alone: AloneOption = False,
    connections: ConnectionsOption = None,
    dry_run: DryRun = False,
    yes: Yes = False,
) -> Result:
    """Move a pool off its gateway.

    No connection breaks. Those that cannot follow the pool stay on the old gateway until they end, and the command
    says how many. It is refused if no other gateway is ready.

    \b
    Examples:
      bgplb pool drain external-ip-pool-1 --reason "kernel update on gw-a"
      bgplb pool drain external-ip-pool-1 --to gw-b --reason "kernel update on gw-a"
    """
    if dry_run:
        preview_move(environment(ctx), config, pool, to, alone=alone)
        return {}
    return move_pool(environment(ctx), config, "drain", pool, reason, to, connections, alone=alone)


@app.command()
@with_result
def move(
    ctx: typer.Context,
    pool: Movable,
    to: Annotated[
        str, typer.Option("--to", metavar="GATEWAY", autocompletion=complete_gateways, help="Target gateway.")
    ],
    reason: ReasonOption = "",
    config: ConfigOption = None,
    alone: AloneOption = False,
    connections: ConnectionsOption = None,
    dry_run: DryRun = False,
    yes: Yes = False,
) -> Result:
    """Move a pool to the gateway that you name.

    No connection breaks. Those that cannot follow the pool stay on the old gateway until they end, and the command
    says how many. With --connections it waits for those of this pool or resets them, also if the pool has moved
    already. Ctrl-C ends none.

    \b
    Examples:
      bgplb pool move external-ip-pool-1 --to gw-b --reason "gw-b has the bigger link"
      bgplb pool move external-ip-pool-1 --to gw-b --reason "gw-a is slow" --connections end
    """
    if dry_run:
        preview_move(environment(ctx), config, pool, to, alone=alone)
        return {}
    return move_pool(environment(ctx), config, "move", pool, reason, to, connections, alone=alone)


@app.command()
@with_result
def hold(ctx: typer.Context, pool: Pool, reason: ReasonOption = "", config: ConfigOption = None) -> Result:
    """Pause failover until you release the pool. It stays where it is, even if its gateway dies.

    A move in progress completes first.

    \b
    Example:
      bgplb pool hold external-ip-pool-1 --reason "fibre work until noon"
    """
    return answered(submit(environment(ctx), config, "hold", pool, reason), "pool")


@app.command()
@with_result
def release(ctx: typer.Context, pool: Pool, reason: ReasonOption = "", config: ConfigOption = None) -> Result:
    """End a hold: failover works again.

    \b
    Example:
      bgplb pool release external-ip-pool-1 --reason "fibre work done"
    """
    return answered(submit(environment(ctx), config, "release", pool, reason), "pool")


@app.command()
@with_result
def accept(ctx: typer.Context, pool: Pool, reason: ReasonOption = "", config: ConfigOption = None) -> Result:
    """Accept that a pool's service no longer runs on a standby, so that the status is OK again.

    A service is expected on every gateway on which its health check has passed. This drops the standbys on which the
    check does not pass now. If it passes there later, the service is expected there again.

    \b
    Example:
      bgplb pool accept expose-tcp-443 --reason "nginx runs only on gw-a now"
    """
    return answered(submit(environment(ctx), config, "accept", pool, reason), "pool")


@app.command()
def addresses(
    ctx: typer.Context,
    pool: Pool,
    output: Annotated[Format, typer.Option("-o", "--output", help="Format: table, json or yaml.")] = Format.TABLE,
    socket: SocketOption = None,
) -> None:
    """Show which service has which address of a pool, and how many are free.

    It needs an orchestrator in a cluster: run it with your kubeconfig, or in that pod.

    \b
    Examples:
      bgplb pool addresses external-ip-pool-1
      bgplb pool addresses external-ip-pool-1 -o json
    """
    ask = partial(_query_orchestrator, environment(ctx), socket)
    try:
        found = ask({"cmd": "addresses", "pool": pool})
    except BgplbError as error:
        pools: list[PoolStatus] = []
        with suppress(BgplbError):
            pools = ask({"cmd": "status"}).get("pools", []) if error.code == ExitCode.REFUSED else []
        if not pools or (name := resolve_pool(pool, map(KnownPool.of_status, pools))) == pool:
            raise
        found = ask({"cmd": "addresses", "pool": name})
    if print_structured(found, output):
        return
    counts = ", ".join(f"{free} of {found['of'][kind]} {kind} addresses free" for kind, free in found["free"].items())
    print(f"{found['pool']}: {counts}")
    rows = [(each["address"], each["services"], each["reserved"]) for each in found["addresses"]]
    table(("ADDRESS", "SERVICE", "RESERVED FOR"), rows, "No addresses are allocated.")
    for what, label in (("excluded", "Excluded"), ("leaving", "Pending removal (still in use)")):
        if found[what]:
            print(f"{label}: {', '.join(found[what])}")
    if claimed := found.get("claimed"):
        print(f"Claimed (see 'bgplb claim list'): {', '.join(claimed)}")


def _query_orchestrator(env: Environment, socket: Path | None, request: dict[str, object]) -> dict[str, Any]:
    """Query the orchestrator at `socket`, or else the first local one that responds. Raises BgplbError."""
    paths = [socket] if socket is not None else sorted(set(env.run.glob("*.sock")) - set(env.run.glob("*.agent.sock")))
    text = f"no orchestrator runs here: no admin socket in {env.run}; try --socket"
    last_error = BgplbError(ExitCode.UNREACHABLE, text)
    for path in paths:
        try:
            return query_daemon(path, request)
        except BgplbError as error:
            last_error = error
    raise last_error
