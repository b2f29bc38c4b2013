"""`bgplb renew`: renew the certificates of a host that `init` or `join` has set up."""

import asyncio
from typing import TYPE_CHECKING, Annotated

import typer

from orchestrator.cli.environment import CliError, Environment, Exit, environment
from orchestrator.cli.host_setup import as_root, exclusive, today
from orchestrator.pki.authority import OTHERS_DAYS
from orchestrator.site.errors import folder_errors

if TYPE_CHECKING:
    from orchestrator.site.host_bundle import File


def renew(
    ctx: typer.Context, force: Annotated[bool, typer.Option("--force", help="Renew them whatever their age.")] = False
) -> None:
    """Renew this host's certificates that are past half their lifetime, even if expired. Nothing is restarted.

    bgplb-renew.timer runs this on hosts that 'bgplb init' or 'bgplb join' has set up.

    \b
    Example:
      bgplb renew --force
    """
    env = environment(ctx)
    with as_root(env):
        from orchestrator.pki.keys import end_of
        from orchestrator.site.install import replace_files
        from orchestrator.site.join.membership import FILE
        from orchestrator.site.server import SITE_FILE

        if not (is_gateway := (env.etc / FILE).exists()) and not (env.etc / SITE_FILE).exists():
            text = "this host was not set up by 'bgplb init' or 'bgplb join'; use 'bgplb pki renew' where its CA is"
            raise CliError(Exit.NOT_FOUND, text)
        with exclusive(env):
            files = _from_server(env, force) if is_gateway else _from_own_ca(env, force)
            replace_files(env.etc, files)
        for name, file in sorted(files.items()):
            print(f"{env.etc / name}: renewed until {end_of(file.text):%Y-%m-%d}")
        if not files:
            print("no certificate is due")


def _from_server(env: Environment, force: bool) -> "dict[str, File]":
    from orchestrator.daemon import state_file
    from orchestrator.pki.keys import is_due
    from orchestrator.site.host_bundle import File
    from orchestrator.site.join.membership import Membership

    if (member := Membership.read(env.etc)) is None:
        return {}
    if not force and not is_due(
        state_file.read(env.etc / member.certificate_file) or b"", member.key.encode(), today(env)
    ):
        return {}
    return {member.certificate_file: File(asyncio.run(member.request()).certificate)}


def _from_own_ca(env: Environment, force: bool) -> "dict[str, File]":
    from orchestrator.pki.folder import Folder, renew_folder
    from orchestrator.site.renewal import outdated_copies
    from orchestrator.site.server import SITE_FILE
    from orchestrator.store.auth import ROOT

    pki = (env.etc / SITE_FILE).with_name("pki")
    with folder_errors(pki), Folder(pki).alone():
        for name in renew_folder(pki, today(env), OTHERS_DAYS, force=force):
            if name != f"{ROOT}.pem" and not (env.etc / name).exists():
                print(f"{pki / name}: renewed; 'bgplb site apply' and 'bgplb site join' bring it to its host")
        return outdated_copies(pki, env.etc)
