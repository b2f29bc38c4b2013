"""`bgplb token`: create, list and revoke the tokens with which gateways, servers and compute nodes join."""

import shlex
from dataclasses import replace
from datetime import timedelta
from typing import Annotated

import typer

from orchestrator.cli.durations import parse_duration
from orchestrator.cli.environment import command_group, environment
from orchestrator.cli.output import Format, FormatOption, print_structured, table
from orchestrator.cli.setup._token_note import note_hidden_token
from orchestrator.cli.setup.common import Role, as_root
from orchestrator.client.environment import Environment
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.site.join.client import JoinClient
from orchestrator.site.join.protocol import Token
from orchestrator.site.server import Server
from orchestrator.site.setup.host import host_name, require_server, utc_now
from orchestrator.site.setup.tokens import create_token, has_cluster, revoke_token, server_registry

DEFAULT_TTL, MAX_TTL = "24h", timedelta(days=365)
HAS_CLUSTER = "a cluster has joined, and needs no further token; to replace it, run 'bgplb cluster remove' first"
HELM = "helm install bgplb deploy/kubernetes/chart --namespace bgplb-system --create-namespace --set image=IMAGE"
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
) -> None:
    """Create a token, and print the join command with it. The server keeps only its digest.

    After 'bgplb init --kubernetes' it prints a helm command, and the token admits one cluster.

    Whoever has a token for servers can get the key of the site's CA. The first such token restarts etcd, to open its
    peer port. If this server was set up with --open-firewall, that port is opened in the firewall too.

    \b
    Example:
      bgplb token create --ttl 30m --uses 1
    """
    with as_root(environment(ctx)) as env:
        if role is Role.SERVER:
            from orchestrator.site.servers.invitation import invite_server

            only = "" if name is None else host_name(name)
            token = invite_server(replace(env, report=env.progress), parse_ttl(ttl), uses or 1, only)
            print(_command_line(require_server(env), token, only), "--role server")
            note_hidden_token()
            env.progress(f"warning: {_SERVER_WARNING} If it leaks before it is used: bgplb token revoke {token.id}")
            return
        if role is Role.COMPUTE:
            only = "" if name is None else host_name(name)
            token = create_token(env, parse_ttl(ttl), uses or 0, only, compute=True)
            print(_command_line(require_server(env), token, only), "--role compute")
            note_hidden_token()
            return
        if require_server(env).kubernetes and (uses or name):
            text = "--uses and --name are for gateways; this server's tokens admit one cluster"
            raise BgplbError(ExitCode.BAD_INPUT, text)
        if has_cluster(env):
            raise BgplbError(ExitCode.REFUSED, HAS_CLUSTER)
        print(join_command(env, parse_ttl(ttl), uses or 0, "" if name is None else host_name(name)))
        note_hidden_token(require_server(env).kubernetes)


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
def revoke(
    ctx: typer.Context, token: Annotated[str, typer.Argument(metavar="ID", help="A token's ID, or the whole token.")]
) -> None:
    """Revoke a token. What has joined with it stays until 'bgplb gateway remove' or 'bgplb cluster remove'.

    \b
    Example:
      bgplb token revoke 3f9c21ab
    """
    with as_root(environment(ctx)) as env:
        revoke_token(env, id_ := token.partition(".")[0])
    print(f"token {id_} revoked")


def parse_ttl(text: str) -> timedelta:
    """Parse the value of --ttl. Raises BgplbError."""
    return parse_duration(text, "--ttl", MAX_TTL)


def join_command(env: Environment, ttl: timedelta, uses: int = 0, name: str = "") -> str:
    """Record a new token and return the command line that uses it."""
    server, token = require_server(env), create_token(env, ttl, uses, name)
    if server.kubernetes:
        values = f"server={JoinClient(server.endpoint, server.port)}", f"token={token.text()}"
        return " ".join([HELM, *(f"--set {shlex.quote(value)}" for value in values)])
    return _command_line(server, token, name)


def _command_line(server: Server, token: Token, name: str) -> str:
    argv = ["bgplb", "join", str(JoinClient(server.endpoint, server.port)), "--token", token.text()]
    return shlex.join([*argv, "--name", name] if name else argv)
