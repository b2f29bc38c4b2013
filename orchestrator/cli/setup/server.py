"""`bgplb server`: list and remove the servers of a site."""

import asyncio
import uuid
from typing import Annotated

import typer

from orchestrator.cli.environment import command_group, environment
from orchestrator.cli.output import Format, FormatOption, print_structured, table
from orchestrator.cli.setup.common import as_root
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.site.join.protocol import NAME_RULE, is_name
from orchestrator.site.setup.host import require_server

app = command_group("List and remove servers. 'bgplb token create --role server' adds one.")


@app.command("list")
def list_servers(ctx: typer.Context, output: FormatOption = Format.TABLE) -> None:
    """List the servers and their roles in etcd. It works without etcd; 'bgplb status' shows their health.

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
    if not print_structured({"servers": rows}, output):
        table(["NAME", "ADDRESS", "ETCD"], [[*row.values()] for row in rows], "no servers")


@app.command()
def remove(
    ctx: typer.Context, names: Annotated[list[str], typer.Argument(metavar="NAME...", help="The servers to remove.")]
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
        from orchestrator.site.servers.follower import Follower
        from orchestrator.site.shared.secret_files import share
        from orchestrator.store.tasks import run_until_first_exit

        asyncio.run(run_until_first_exit({"roster": Follower(env).run(), "secrets": share(env)}))
