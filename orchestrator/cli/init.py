"""`bgplb init`: make this host the server of a new site, with etcd, an orchestrator, the edge and the join endpoint."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from ipaddress import ip_address
from typing import Annotated

import typer
from pydantic import TypeAdapter

from dataplane.firewall.openings import Opening
from orchestrator.build import released_chart
from orchestrator.cli.environment import environment
from orchestrator.cli.output import Format, FormatOption, print_structured
from orchestrator.cli.recovery import key_message, new_key
from orchestrator.cli.setup_steps import OpenFirewallOption, changing_host
from orchestrator.cli.token import DEFAULT_TTL, HAS_CLUSTER, invitation
from orchestrator.client.environment import Environment
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.manifests.fields import ENDPOINT_RULE, Endpoint
from orchestrator.site.join.client import JoinClient
from orchestrator.site.server import LABEL_COMMAND, Server
from orchestrator.site.setup.host import parse_unicast
from orchestrator.site.setup.tokens import has_cluster, has_had_token

LocalAddressOption = Annotated[
    str | None,
    typer.Option(metavar="IP", help="Behind 1:1 NAT: the address on this host. Default: that of the default route."),
]


def init(
    ctx: typer.Context,
    address: Annotated[
        str | None,
        typer.Option(metavar="HOST", help="Public IP address or host name. Default: the address of the default route."),
    ] = None,
    local_address: LocalAddressOption = None,
    name: Annotated[
        str | None, typer.Option("--name", metavar="NAME", help="Name of this server. Default: the host name.")
    ] = None,
    port: Annotated[
        int | None,
        typer.Option("--port", metavar="PORT", min=1, max=65535, help="TCP port for joining. Default: 7443."),
    ] = None,
    open_firewall: OpenFirewallOption = False,
    kubernetes: Annotated[
        bool, typer.Option("--kubernetes", help="Serve a Kubernetes cluster, and print the helm command for it.")
    ] = False,
    output: FormatOption = Format.TABLE,
) -> None:
    """Make this host the server of a new site, and print its recovery key and the command that joins a gateway.

    It starts etcd, an orchestrator and the edge. You may edit /etc/bgplb/site/site.yaml and the manifests in
    /etc/bgplb/manifests. Running it again applies site.yaml and completes an interrupted run, but creates no further
    token. With another --address, it moves the server there. 'bgplb reset' undoes it.

    With --kubernetes, the orchestrators, the gateways and the manifests are in a cluster, which only dials out.

    \b
    Examples:
      bgplb init --open-firewall
      bgplb init --address edge.example.net
      bgplb init --kubernetes --open-firewall
    """
    with changing_host(environment(ctx)) as (env, changes):
        from orchestrator.site.setup.server import ServerOptions, init_server

        public = address and parse_endpoint(address)
        if output in (Format.JSON, Format.YAML):
            env = replace(env, report=env.progress)
        done = init_server(env, ServerOptions(public, local_address, open_firewall, name, port, kubernetes))
        env.report(running_message(done.server, done.openings))
        steps = move_instructions(done.before, done.server) or _next_steps(env, done.server, open_firewall)
        key = new_key(env)  # last, so that no failure keeps it from being shown
    result = {"schema": 1, **changes, "server": done.server.name, "address": done.server.endpoint, "next_steps": steps}
    if not print_structured(result | {"recovery_key": key.text() if key else None}, output):
        print(f"{key_message(key)}\n{steps}" if key else steps)


def _next_steps(env: Environment, server: Server, open_firewall: bool) -> str:
    """Return the commands for the gateways or the cluster. Only the first complete run creates a token."""
    if has_cluster(env):
        return f"note: {HAS_CLUSTER}"
    if has_had_token(env):
        return f"To add {'the cluster' if server.kubernetes else 'a gateway'}, run: bgplb token create"
    command = invitation(env, open_firewall=open_firewall)
    if server.kubernetes:
        where = "in the release's folder" if released_chart() else "in a clone and with your image"
        text = f"Run this for the cluster within {DEFAULT_TTL}, {where}"
        return f"{text}:\n\n{command}\n\nThen label each gateway node:\n\n    {LABEL_COMMAND}"
    return f"Run this on each gateway within {DEFAULT_TTL}:\n\n{command}"


def parse_endpoint(address: str) -> str:
    """Return the value of --address in canonical form."""
    with suppress(ValueError):
        return parse_unicast("--address", str(ip_address(address)))
    try:
        return TypeAdapter(Endpoint).validate_python(address.lower())
    except ValueError:
        raise BgplbError(ExitCode.BAD_INPUT, f"--address {address!r}: must be {ENDPOINT_RULE}") from None


def running_message(server: Server, openings: Sequence[Opening]) -> str:
    """Return the closing message, with the ports that must be reachable from the internet."""
    public = ", ".join(f"{each.protocol.upper()} {each.ports('-')}" for each in openings if not each.in_tunnel)
    return (
        f"\n{server.name} is running at {server.endpoint}. A provider's firewall must allow {public}.\n"
        f"Keep TCP {server.port} open after the gateways have joined: they renew their certificates there."
    )


def move_instructions(before: Server, server: Server) -> str:
    """Return what to run for the gateways or the cluster if the server's public address has changed, or else ""."""
    if server.endpoint == before.endpoint:
        return ""
    target = JoinClient(server.endpoint, server.port)
    moved = f"The address was {before.endpoint}; update the DNS records that lead to it."
    if not server.kubernetes:
        return f"{moved} Run this on each gateway:\n\n    bgplb join {target}"
    from orchestrator.site.servers.edges import helm_command

    patch = f'''[{{"op": "replace", "path": "/spec/edges/0/endpoint", "value": "{server.endpoint}"}}]'''
    return (
        f"{moved} Run this for the cluster:\n\n"
        f"    {helm_command(target, [server.endpoint])}\n"
        f"    kubectl patch edgegateway {server.group} --type json --patch '{patch}'"
    )
