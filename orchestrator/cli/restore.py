"""`bgplb restore`: rebuild a server from a backup, with the steps of `bgplb init`."""

import os
import select
import sys
import uuid
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from orchestrator.cli.backup import STANDARD_STREAM
from orchestrator.cli.environment import environment
from orchestrator.cli.init import LocalAddressOption, move_instructions, parse_endpoint, running_message
from orchestrator.cli.recovery import key_message, new_key
from orchestrator.cli.reset import reset
from orchestrator.cli.results import Result, with_result
from orchestrator.cli.setup_steps import OpenFirewallOption, changing_host
from orchestrator.cli.terminal import is_typed, read_secret
from orchestrator.cli.token import DEFAULT_TTL, invitation
from orchestrator.client.environment import Environment
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.config.servers import ListedServer
from orchestrator.site.description import JOIN_PORT
from orchestrator.site.recovery.keys import PREFIX, RecoveryKey
from orchestrator.site.server import Server

_MAX_KEY_BYTES = 1024


@with_result
def restore(
    ctx: typer.Context,
    file: Annotated[
        str | None,
        typer.Argument(metavar="[FILE]", help="What 'bgplb backup' wrote, a gateway's copy, or - for standard input."),
    ] = None,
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
    trusted: Annotated[
        str | None,
        typer.Option("--from", metavar="GATEWAY", help="Without FILE: take this gateway's word if no other calls."),
    ] = None,
    port: Annotated[
        int | None,
        typer.Option("--port", metavar="PORT", min=1, max=65535, help="Without FILE: the join port. Default: 7443."),
    ] = None,
    timeout_s: Annotated[
        int,
        typer.Option("--timeout", metavar="SECONDS", min=0, help="Without FILE: maximum time to wait for gateways."),
    ] = 600,
) -> Result:
    """Make this host the server of a lost server's site, with its CA, gateways, exposures and history.

    Without FILE, it asks for the recovery key, or reads it from standard input, and takes the newest backup that the
    gateways bring. They call by themselves if the address or host name is the same; otherwise run 'bgplb join' with
    this host's address on each. Hosts that were removed after the backup stay removed.

    Stop the old server first. A wrong key, or a damaged or newer backup, changes nothing. Running it again completes an
    interrupted run.

    \b
    Examples:
      bgplb restore --open-firewall
      bgplb restore bgplb.tar.gz --open-firewall
      bgplb restore bgplb.tar.gz --address edge.example.net
    """
    _check_source(file, has_gateway_options=bool(trusted or port), force=force)
    with changing_host(environment(ctx)) as (env, result):
        from orchestrator.site.recovery import saving
        from orchestrator.site.recovery.gathering import Hearing
        from orchestrator.site.setup import restore as steps
        from orchestrator.site.setup.server import ServerOptions

        options = ServerOptions(address and parse_endpoint(address), local_address, open_firewall)
        is_confirmed = _has_pressed_enter if is_typed() else None
        hearing, lists = Hearing(str(uuid.uuid4()), open_firewall, timeout_s, trusted or "", is_confirmed), None
        if file is None:
            backup, digest, lists = steps.backup_from_gateways(env, _ask_key, port or JOIN_PORT, hearing)
        elif file != STANDARD_STREAM:
            backup, digest = steps.read_backup(file, None, _ask_key)
        elif sys.stdin.isatty():
            raise BgplbError(ExitCode.BAD_INPUT, f"FILE {file!r}: standard input is a terminal; redirect it")
        else:
            backup, digest = steps.read_backup(file, sys.stdin.buffer)
        reset_first, generation = partial(reset, ctx, yes=True) if force else None, str(uuid.uuid4())
        done = steps.restore_server(env, backup, digest, options, generation, reset_first, new_keys, lists, hearing)
        notes = steps.notes_after_restore(env, done.server, new_keys)
        print(running_message(done.server, done.openings), *notes, sep="\n")
        if (new_keys or is_typed()) and (key := new_key(env)):  # a script's output may go to a log
            print(key_message(key), flush=True)
        elif file is not None and not saving.lacks_key(env):
            print("The recovery key is that of the backup's time. If you lack it, run: bgplb recovery key --replace")
        saving.save(env)  # its notice makes each returning gateway hand its revocations back
        if new_keys:
            print(_rejoin_message(env, done.server, open_firewall))
    _print_next_steps(done.before, done.server, len(steps.saved_servers(backup)), new_keys=new_keys)
    if not done.passable:
        text = "restored, but no client is served until you add the firewall rules above"
        raise BgplbError(ExitCode.CHECK_FAILED, text)
    return result


def _check_source(file: str | None, *, has_gateway_options: bool, force: bool) -> None:
    if file is not None and has_gateway_options:
        raise BgplbError(ExitCode.BAD_INPUT, "--from and --port are for a restore from the gateways; leave FILE out")
    if file is None and force:
        raise BgplbError(ExitCode.BAD_INPUT, "--force needs FILE; for the gateways' backup, run 'bgplb reset' first")
    if file is not None and file.upper().startswith(f"{PREFIX}-") and not Path(file).exists():
        raise BgplbError(ExitCode.BAD_INPUT, "FILE looks like the recovery key; leave it out, and it is asked for")


def _print_next_steps(before: Server, server: Server, saved_servers: int, *, new_keys: bool) -> None:
    if server.kubernetes and saved_servers > 1:
        print(_as_only_server(server))
    elif not new_keys:
        print(move_instructions(before, server) or _reconnect_message(server))
    elif server.kubernetes:
        print(move_instructions(before, server))
    elif server.endpoint != before.endpoint:
        print(f"The address was {before.endpoint}; update the DNS records that lead to it.")


def _ask_key() -> RecoveryKey:
    try:
        return RecoveryKey.parse(read_secret("Recovery key", _MAX_KEY_BYTES))
    except ValueError as error:
        raise BgplbError(ExitCode.BAD_INPUT, f"the recovery key {error}; nothing was changed") from None


def _has_pressed_enter() -> bool:
    """Consume all lines that have been typed."""
    typed = b""
    while select.select([sys.stdin], [], [], 0)[0] and (line := os.read(sys.stdin.fileno(), _MAX_KEY_BYTES)):
        typed += line
    return bool(typed)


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
