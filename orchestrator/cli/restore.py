"""`bgplb restore`: rebuild a server from a backup, with the steps of `bgplb init`."""

import asyncio
import sys
import uuid
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fsm.listing import few
from orchestrator.cli import host_setup, init
from orchestrator.cli.backup import STANDARD_STREAM
from orchestrator.cli.environment import CliError, Environment, Exit, environment
from orchestrator.cli.host_setup import OpenFirewallOption
from orchestrator.cli.reset import reset
from orchestrator.cli.server_address import LocalAddressOption, after_move, move, new_location, parse_endpoint
from orchestrator.pki.authority import OTHERS_DAYS
from orchestrator.site.errors import folder_errors

if TYPE_CHECKING:
    from orchestrator.site.backup.archive import Backup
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
    env = environment(ctx)
    with host_setup.as_root(env):
        from orchestrator.site import firewall
        from orchestrator.site.backup.restore import Progress, load_etcd
        from orchestrator.site.server import server_of

        backup, digest = _read(file)
        progress = None if force else Progress.read(env.etc)
        step = progress.step if progress and progress.digest == digest else ""
        saved = server_of(env.etc, backup.site())
        current = host_setup.require_server(env) if step in ("services", "done") else saved
        location = new_location(current, address and parse_endpoint(address), local_address)
        if force:
            asyncio.run(init.check_host(env, None, saved.kubernetes))
            open_firewall |= (env.etc / firewall.ADDED).exists()  # the reset removes those rules
            reset(ctx, yes=True)
        if not step:
            _require_no_site(env)
        units = asyncio.run(init.check_host(env, None if step else saved.port, saved.kubernetes))
        with host_setup.exclusive(env):
            made = f"{saved.name}'s backup of {backup.header.created:%Y-%m-%d %H:%M} UTC"
            if step == "done":
                print(f"{made} is already restored here; to discard all changes since then, give --force", flush=True)
            else:
                print(f"restoring {made}", flush=True)
            if step in ("", "files"):
                _write_files(env, backup, digest)
            server = move(env, current, location) if location else current

            def fill_etcd() -> None:
                asyncio.run(load_etcd(backup, init.root_access(env), str(uuid.uuid4()), host_setup.today(env)))

            init.set_up(env, server, units, None if step == "done" else fill_etcd)
            Progress(digest, "done").save(env.etc)
            openings = init.firewall_openings(env, server)
            passable = host_setup.check_firewall(env, openings, add=open_firewall)
        print(init.running_at(server, openings), *_notes(env, server), sep="\n")
        print(after_move(saved, server) or _gateways_return(server))
        if not passable:
            raise CliError(
                Exit.CHECK_FAILED, "restored, but no client is served until you add the firewall rules above"
            )


def _read(file: str) -> "tuple[Backup, str]":
    """Return the checked backup and the SHA-256 of its file."""
    from orchestrator.site.backup.archive import MAX_BYTES, BadBackup, unpack

    if file == STANDARD_STREAM and sys.stdin.isatty():
        raise CliError(Exit.BAD_INPUT, f"FILE {file!r}: standard input is a terminal; redirect it")
    try:
        with sys.stdin.buffer if file == STANDARD_STREAM else Path(file).open("rb") as stream:
            data = stream.read(MAX_BYTES)
        return unpack(data), sha256(data).hexdigest()
    except (OSError, BadBackup) as error:
        why = error.strerror if isinstance(error, OSError) else error
        raise CliError(Exit.BAD_INPUT, f"{file}: {why}; nothing was changed") from error


def _require_no_site(env: Environment) -> None:
    from orchestrator.site.install import RECORD

    if (env.etc / RECORD).exists():
        text = "this host already belongs to a site; nothing was changed. To delete that site here, give --force"
        raise CliError(Exit.REFUSED, text)
    host_setup.require_unconfigured(env)


def _write_files(env: Environment, backup: "Backup", digest: str) -> None:
    """Write the backup's files for this host's users. Certificates that have aged in the backup are renewed."""
    from orchestrator.pki.folder import renew_folder
    from orchestrator.site import systemd
    from orchestrator.site.backup.restore import Progress, write_files
    from orchestrator.site.server import SITE_FILE
    from orchestrator.store.connect import UNIT_USER

    asyncio.run(systemd.create_users(UNIT_USER, systemd.JOIN_USER))
    Progress(digest).save(env.etc)
    write_files(env.etc, backup)
    with folder_errors(pki := (env.etc / SITE_FILE).with_name("pki")):
        list(renew_folder(pki, host_setup.today(env), OTHERS_DAYS))
    Progress(digest, "services").save(env.etc)


def _notes(env: Environment, server: "Server") -> list[str]:
    """Return what the operator should check: the gateways that have access, and exposures on other addresses."""
    from orchestrator.site.gateway_lists import valid_manifests
    from orchestrator.site.join.registry import Registry
    from orchestrator.site.local_network import addresses
    from orchestrator.site.server import RECORDS

    records = Registry(env.etc / RECORDS).read()
    joined = records.cluster.nodes if records.cluster else records.gateways
    notes = [
        f"Gateways: {few(sorted({*joined, *(each.name for each in server.site.gateways)}))}. "
        "Any that joined after the backup must join again; remove again any that you removed after it."
    ]
    pools = () if server.kubernetes else valid_manifests(server.manifests).pools
    if foreign := {each.address for pool in pools for each in pool.port_mappings} - {"", *addresses()}:
        notes.append(f"note: ports are exposed on {few(sorted(foreign))}, which your provider must route to this host")
    return notes


def _gateways_return(server: "Server") -> str:
    when = "" if server.endpoint == server.address else f" once {server.endpoint} leads to this host"
    return f"The gateways return by themselves{when}. To wait for them: bgplb status --wait 60"
