"""`bgplb restore`: rebuild a server from a backup, with the steps of `bgplb init`."""

import sys
import uuid
from functools import partial
from typing import Annotated

import typer

from orchestrator.cli.environment import environment
from orchestrator.cli.setup.backup import STANDARD_STREAM
from orchestrator.cli.setup.common import OpenFirewallOption, as_root
from orchestrator.cli.setup.init import LocalAddressOption, move_instructions, parse_endpoint, running_message
from orchestrator.cli.setup.reset import reset
from orchestrator.cli.setup.token import DEFAULT_TTL, invitation
from orchestrator.client.environment import Environment
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.config.servers import ListedServer
from orchestrator.site.server import Server


def restore(
    ctx: typer.Context,
    file: Annotated[str, typer.Argument(metavar="FILE", help="What 'bgplb backup' wrote, or - for standard input.")],
    address: Annotated[
        str | None,
        typer.Option(
            metavar="HOST",
            help="Public IP address or host name. Default: as before if it fits this host, else the default route's.",
        ),
    ] = None,
    local_address: LocalAddressOption = None,
    open_firewall: OpenFirewallOption = False,
    force: Annotated[
        bool, typer.Option("--force", help="Replace the site on this host, after what 'bgplb reset' does.")
    ] = False,
    new_keys: Annotated[
        bool, typer.Option("--new-keys", help="After a leak: replace the CA and all keys. Other hosts must join again.")
    ] = False,
) -> None:
    """Make this host the server of a backup's site, with its CA, gateways, exposures and history.

    Stop the old server first. The gateways return by themselves if the address or host name is the same; otherwise
    this prints the command to run on each. A damaged or newer backup changes nothing. Running it again completes an
    interrupted run.

    \b
    Examples:
      bgplb restore bgplb.tar.gz --open-firewall
      bgplb restore bgplb.tar.gz --address edge.example.net
    """
    with as_root(environment(ctx)) as env:
        from orchestrator.site.setup.restore import notes_after_restore, read_backup, restore_server, saved_servers
        from orchestrator.site.setup.server import ServerOptions

        if file == STANDARD_STREAM and sys.stdin.isatty():
            raise BgplbError(ExitCode.BAD_INPUT, f"FILE {file!r}: standard input is a terminal; redirect it")
        backup, digest = read_backup(file, sys.stdin.buffer if file == STANDARD_STREAM else None)
        options = ServerOptions(address and parse_endpoint(address), local_address, open_firewall)
        reset_first = partial(reset, ctx, yes=True) if force else None
        done = restore_server(env, backup, digest, options, str(uuid.uuid4()), reset_first, new_keys)
        print(running_message(done.server, done.openings), *notes_after_restore(env, done.server, new_keys), sep="\n")
        if new_keys:
            print(_rejoin_message(env, done.server, open_firewall))
    if done.server.kubernetes and len(saved_servers(backup)) > 1:
        print(_as_only_server(done.server))
    elif not new_keys:
        print(move_instructions(done.before, done.server) or _reconnect_message(done.server))
    elif done.server.kubernetes:
        print(move_instructions(done.before, done.server))
    elif done.server.endpoint != done.before.endpoint:
        print(f"The address was {done.before.endpoint}; update the DNS records that lead to it.")
    if not done.passable:
        text = "restored, but no client is served until you add the firewall rules above"
        raise BgplbError(ExitCode.CHECK_FAILED, text)


def _rejoin_message(env: Environment, server: Server, open_firewall: bool) -> str:
    command = invitation(env, open_firewall=open_firewall)
    if server.kubernetes:
        text = f"After 'helm uninstall', which deletes the nodes' keys, run this within {DEFAULT_TTL}, with your values"
        return f"{text}:\n\n{command}"
    text = f"After 'bgplb reset', run this on each gateway within {DEFAULT_TTL}, with the options of its first join"
    return f"{text}:\n\n{command}"


def _as_only_server(server: Server) -> str:
    """Return the commands for a cluster that still lists the backup's other servers."""
    from orchestrator.site.servers.edges import cluster_commands

    own = ListedServer(name=server.name, address=server.address, public=server.endpoint, voter=True)
    return cluster_commands(server, [own])


def _reconnect_message(server: Server) -> str:
    when = "" if server.endpoint == server.address else f" once {server.endpoint} leads to this host"
    return f"The gateways return by themselves{when}. To wait for them: bgplb status --wait 60"
