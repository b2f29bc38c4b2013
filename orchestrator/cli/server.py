"""`bgplb server`: list, drain and remove the servers of a site."""

from functools import partial
from typing import Annotated
lazy import asyncio
lazy import uuid

import typer

from orchestrator.cli.completion import complete_servers
from orchestrator.cli.durations import not_nan
from orchestrator.cli.environment import ConfigOption, ReasonOption, command_group, environment
from orchestrator.cli.output import Format, FormatOption, print_structured, table
from orchestrator.cli.results import Result, answered, with_result
from orchestrator.cli.setup_steps import as_root
from orchestrator.client.errors import BgplbError, ExitCode
lazy from orchestrator.client.interrupts import leaves_behind
lazy from orchestrator.client.requests import submit
lazy from orchestrator.client.server_drain import await_drained
lazy from orchestrator.client.status import ask_local_orchestrator
lazy from orchestrator.site.join.protocol import NAME_RULE, is_name
lazy from orchestrator.site.setup.host import require_server

app = command_group("List, drain and remove servers. 'bgplb token create --role server' adds one.")

_Server = Annotated[str, typer.Argument(metavar="SERVER", autocompletion=complete_servers, help="Name of the server.")]


@app.command("list")
def list_servers(ctx: typer.Context, output: FormatOption = Format.TABLE) -> None:
    """List the servers, their roles in etcd and their states. It works without etcd.

    \b
    Example:
      bgplb server list
    """
    with as_root(environment(ctx)) as env:
        server = require_server(env)
    rows = [
        {"name": each.name, "address": each.public, "etcd": "voter" if each in server.etcd_hosts else "learner"}
        for each in sorted(server.all_hosts, key=lambda each: each.name)
    ]
    status = ask_local_orchestrator(env, None, {"cmd": "status"}) or {}
    states = {each["name"]: each for each in status.get("servers", ())}
    for row in rows:
        row |= {key: states.get(row["name"], {}).get(key, "") for key in ("state", "cause")}
    if not print_structured({"servers": rows}, output):
        table(["NAME", "ADDRESS", "ETCD", "STATE", "WHY"], [[*row.values()] for row in rows], "no servers")


@app.command("drain")
@with_result
def _drain(
    ctx: typer.Context,
    server: _Server,
    reason: ReasonOption = "",
    wait: Annotated[bool, typer.Option("--wait/--no-wait", help="Wait out the TTL, or return at once.")] = True,
    timeout_s: Annotated[
        float,
        typer.Option(
            "--timeout",
            metavar="SECONDS",
            min=0,
            callback=not_nan,
            help="Maximum time to wait for the records' removal.",
        ),
    ] = 60.0,
    ttl_s: Annotated[
        int, typer.Option("--ttl", metavar="SECONDS", min=0, help="The TTL of records that a webhook keeps.")
    ] = 0,
    config: ConfigOption = None,
) -> Result:
    """Take a server out of DNS for maintenance, and wait until resolvers have forgotten it.

    It keeps forwarding, so open connections last until you reboot it. It stays out until you undrain it, unless all
    other servers fail. Exit code 6: no other server can take its clients. Exit code 7: a record could not be removed
    in time; the drain continues.

    \b
    Example:
      bgplb server drain server-2 --reason "new kernel" && ssh server-2 reboot
    """
    env = environment(ctx)
    result = answered(submit(env, config, "server-drain", server, reason), "server")
    if wait:
        with leaves_behind(f"{server} stays drained until 'bgplb server undrain {server}'"):
            await_drained(env, config, server, timeout_s, ttl_s, partial(print, flush=True))
        print(f"{server} gets no new clients: safe to reboot")
    return result | {"safe_to_reboot": wait}


@app.command("undrain")
@with_result
def _undrain(ctx: typer.Context, server: _Server, reason: ReasonOption = "", config: ConfigOption = None) -> Result:
    """Let a drained server back into DNS, once it has proved its ports.

    \b
    Example:
      bgplb server undrain server-2 --reason "kernel is in"
    """
    return answered(submit(environment(ctx), config, "server-undrain", server, reason), "server")


@app.command("accept")
@with_result
def _accept(ctx: typer.Context, server: _Server, reason: ReasonOption = "", config: ConfigOption = None) -> Result:
    """Let a server into DNS although the other hosts cannot connect to its exposed ports.

    Use it if a firewall admits clients but not those hosts. It lasts until the server is removed.

    \b
    Example:
      bgplb server accept server-2 --reason "only the CDN may connect"
    """
    return answered(submit(environment(ctx), config, "server-accept", server, reason), "server")


@app.command()
@with_result
def remove(
    ctx: typer.Context,
    names: Annotated[
        list[str], typer.Argument(metavar="NAME...", autocompletion=complete_servers, help="The servers to remove.")
    ],
) -> None:
    """Remove a server, running or lost, from the edges and from etcd. Run it on a server that stays.

    If etcd has lost its quorum and you name all other servers, the site continues from this server's copy of the data.
    A removed server stops its services once it reaches another. Running this again completes an interrupted run.

    \b
    Example:
      bgplb server remove server-2
    """
    if invalid := [name for name in names if not is_name(name)]:
        raise BgplbError(ExitCode.BAD_INPUT, f"NAME {invalid[0][:64]!r}: must be {NAME_RULE}")
    with as_root(environment(ctx)) as env:
        from orchestrator.site.servers.edges import cluster_commands
        from orchestrator.site.servers.removal import remove_servers

        remaining = remove_servers(env, names, str(uuid.uuid4()))
        for name in names:
            print(f"{name} is removed. It has the site's CA key until you run 'bgplb reset' there or erase its disk.")
        if (server := require_server(env)).kubernetes:
            print(cluster_commands(server, remaining))


@app.command()
def follow(ctx: typer.Context) -> None:
    """Apply changes of the site's servers to this one. bgplb-server.service runs this while there are several.

    \b
    Example:
      bgplb server follow
    """
    with as_root(environment(ctx)) as env:
        from orchestrator.process.progress import with_progress
        from orchestrator.site.servers.follower import Follower
        from orchestrator.site.shared.secret_files import share
        from orchestrator.tasks.tasks import run_until_first_exit

        asyncio.run(with_progress(run_until_first_exit({"roster": Follower(env).run(), "secrets": share(env)})))
