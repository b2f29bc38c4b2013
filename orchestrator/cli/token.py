"""`bgplb token`: create, list and revoke the tokens with which gateways, servers and compute nodes join."""

import shlex
from collections.abc import Sequence
from dataclasses import replace
from datetime import timedelta
from textwrap import indent
from typing import Annotated

import typer

from orchestrator.build import released_chart
from orchestrator.cli.durations import parse_duration
from orchestrator.cli.environment import command_group, environment
from orchestrator.cli.output import Format, FormatOption, print_structured, table
from orchestrator.cli.results import Result, with_result
from orchestrator.cli.setup_steps import Role, as_root
from orchestrator.cli.terminal import is_typed
from orchestrator.client.environment import Environment
from orchestrator.client.errors import BgplbError, ExitCode
lazy from orchestrator.site.join.client import JoinClient
lazy from orchestrator.site.join.protocol import Token
lazy from orchestrator.site.server import CHART, Server
lazy from orchestrator.site.setup.host import host_name, require_server, utc_now
lazy from orchestrator.site.setup.tokens import create_token, has_cluster, revoke_token, server_registry

DEFAULT_TTL, MAX_TTL = "24h", timedelta(days=365)
HAS_CLUSTER = "a cluster has joined, and needs no further token; to replace it, run 'bgplb cluster remove' first"
_SERVER_WARNING = "whoever has this token can get the key of the site's CA, and so control the site for good."

app = command_group("Create, list and revoke join tokens.")


@app.command()
def create(
    ctx: typer.Context,
    ttl: Annotated[str, typer.Option(metavar="DURATION", help="Lifetime, such as 90s, 30m, 24h or 7d.")] = DEFAULT_TTL,
    uses: Annotated[
        int | None,
        typer.Option(metavar="N", min=1, help="Number of hosts that may use it. Default: any, or one server."),
    ] = None,
    name: Annotated[str | None, typer.Option("--name", metavar="NAME", help="Admit only a host of this name.")] = None,
    role: Annotated[Role, typer.Option(help="What the token admits.")] = Role.GATEWAY,
    output: FormatOption = Format.TABLE,
) -> None:
    """Create a token, and print it with the join command. The server keeps only its digest.

    On a terminal, the command asks for the token. In a script it is one line, with the token as an argument.

    After 'bgplb init --kubernetes' it prints a helm command, and the token admits one cluster.

    Whoever has a token for servers can get the key of the site's CA. The first such token restarts etcd, to open its
    peer port. If this server was set up with --open-firewall, that port is opened in the firewall too.

    \b
    Example:
      bgplb token create --ttl 30m --uses 1
    """
    with as_root(environment(ctx)) as env:
        only = "" if name is None else host_name(name)
        options = ["--name", only] if only else []
        if role is Role.SERVER:
            from orchestrator.site.servers.invitation import invite_server

            token = invite_server(replace(env, report=env.progress), parse_ttl(ttl), uses or 1, only)
            _print_token(token, host_command(require_server(env), token, [*options, "--role", "server"]), output)
            env.progress(f"warning: {_SERVER_WARNING} If it leaks before it is used: bgplb token revoke {token.id}")
            return
        if role is Role.COMPUTE:
            token = create_token(env, parse_ttl(ttl), uses or 0, only, compute=True)
            _print_token(token, host_command(require_server(env), token, [*options, "--role", "compute"]), output)
            return
        if require_server(env).kubernetes and (uses or name):
            text = "--uses and --name are for gateways; this server's tokens admit one cluster"
            raise BgplbError(ExitCode.BAD_INPUT, text)
        if has_cluster(env):
            raise BgplbError(ExitCode.REFUSED, HAS_CLUSTER)
        server, token = require_server(env), create_token(env, parse_ttl(ttl), uses or 0, only)
        command = cluster_command(server, token) if server.kubernetes else host_command(server, token, options)
        _print_token(token, command, output)


def _print_token(token: Token, command: str, output: Format) -> None:
    result = {"schema": 1, "changed": True, "id": token.id, "token": token.text()}
    if not print_structured(result | {"command": command.partition("\n")[0]}, output):
        print(command)


@app.command("list")
def list_tokens(ctx: typer.Context, output: FormatOption = Format.TABLE) -> None:
    """List the tokens, and the hosts that have used them.

    \b
    Example:
      bgplb token list
    """
    with as_root(environment(ctx)) as env:
        rows = [
            {
                "id": id_,
                "state": token.state(utc_now(env)),
                "expires": f"{token.expires:%Y-%m-%dT%H:%M:%SZ}",
                "max_uses": token.uses or None,
                "name": token.name or None,
                "used_by": token.used_by,
                "role": token.role,
            }
            for id_, token in server_registry(env).read().tokens.items()
        ]
    if not print_structured({"tokens": rows}, output):
        columns = ["ID", "STATE", "EXPIRES", "MAX USES", "NAME", "USED BY", "ROLE"]
        table(columns, [[*row.values()] for row in rows], "no tokens")


@app.command()
@with_result
def revoke(
    ctx: typer.Context, token: Annotated[str, typer.Argument(metavar="ID", help="A token's ID, or the whole token.")]
) -> Result:
    """Revoke a token. What has joined with it stays until 'bgplb gateway remove' or 'bgplb cluster remove'.

    \b
    Example:
      bgplb token revoke 3f9c21ab
    """
    with as_root(environment(ctx)) as env:
        changed = revoke_token(env, id_ := token.partition(".")[0])
    print(f"token {id_} revoked")
    return {"changed": changed, "id": id_}


def parse_ttl(text: str) -> timedelta:
    """Parse the value of --ttl. Raises BgplbError."""
    return parse_duration(text, "--ttl", MAX_TTL)


def invitation(env: Environment, *, open_firewall: bool) -> str:
    """Record a token with the default limits, and return the indented command for the gateways or the cluster."""
    server, token = require_server(env), create_token(env, parse_ttl(DEFAULT_TTL), uses=0, name="")
    options = ["--open-firewall"] if open_firewall else []
    return indent(cluster_command(server, token) if server.kubernetes else host_command(server, token, options), "    ")


def host_command(server: Server, token: Token, options: Sequence[str]) -> str:
    """Return the command that joins a host.

    A person gets one that asks for the token, so that pasting it leaves none in the shell's history or the process
    list. A script gets one line that it can run.
    """
    start = ["bgplb", "join", str(JoinClient(server.endpoint, server.port)), "--token"]
    if not is_typed():
        return shlex.join([*start, token.text(), *options])
    return f"{shlex.join([*start, '-', *options])}\n\nIt asks for this token:\n{token.text()}"


def cluster_command(server: Server, token: Token) -> str:
    """Return the command that joins a cluster, in the two forms of `host_command`."""
    image = "" if released_chart() else " --set image=IMAGE"
    install = f"helm install bgplb {CHART} --namespace bgplb-system --create-namespace"
    start = f"{install}{image} --set {shlex.quote(f'server={JoinClient(server.endpoint, server.port)}')}"
    if not is_typed():
        return f"{start} --set token={token.text()}"
    return f"{start} --set-file token=/dev/stdin\n\nPaste this token, then press Enter and Ctrl-D:\n{token.text()}"
