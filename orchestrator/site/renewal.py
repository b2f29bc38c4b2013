"""Renews the certificates of a host that `init` or `join` has set up."""

import asyncio
from dataclasses import replace
from pathlib import Path

from dataplane.host import atomic_file
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.daemon import state_file
from orchestrator.pki.authority import LEAF_DAYS
from orchestrator.pki.folder import Folder, read_certificate, renew_folder
from orchestrator.pki.keys import expiry_of, needs_renewal
from orchestrator.site.environment import SetupEnv
from orchestrator.site.errors import expected_errors, folder_errors
from orchestrator.site.host_bundle import File
from orchestrator.site.install import replace_files
from orchestrator.site.join.client import ask_any
from orchestrator.site.join.membership import FILE, Membership, known_servers
from orchestrator.site.server import PKI, SITE_FILE
from orchestrator.site.setup.host import setup_lock, utc_now
from orchestrator.store.auth import ROOT


@expected_errors()
def renew_host(env: SetupEnv, force: bool) -> None:
    """Renew and install the certificates that are due, or with `force` all of them."""
    if not (is_gateway := (env.etc / FILE).exists()) and not (env.etc / SITE_FILE).exists():
        text = "this host was not set up by 'bgplb init' or 'bgplb join'; use 'bgplb pki renew' where its CA is"
        raise BgplbError(ExitCode.NOT_FOUND, text)
    with setup_lock(env):
        files = _from_server(env, force) if is_gateway else _from_own_ca(env, force)
        replace_files(env.etc, files)
    for name, file in sorted(files.items()):
        env.report(f"{env.etc / name}: renewed until {expiry_of(file.text):%Y-%m-%d}")
    if not files:
        env.report("no certificate is due")


def _from_server(env: SetupEnv, force: bool) -> dict[str, File]:
    if (member := Membership.read(env.etc)) is None:
        return {}
    name = member.certificate_file
    due = force or needs_renewal(state_file.read(env.etc / name) or b"", member.key.encode(), utc_now(env))
    if not due:
        return {}
    servers = known_servers(env.etc, member.server)
    reply = asyncio.run(ask_any(servers, lambda each: replace(member, server=each).request()))
    return {name: File(reply.certificate)}


def _from_own_ca(env: SetupEnv, force: bool) -> dict[str, File]:
    with folder_errors(pki := env.etc / PKI), Folder(pki).lock():
        for name in renew_folder(pki, utc_now(env), LEAF_DAYS, force=force):
            if name != f"{ROOT}.pem" and not (env.etc / name).exists():
                env.report(f"{pki / name}: renewed; 'bgplb site apply' and 'bgplb site join' bring it to its host")
        return outdated_copies(pki, env.etc)


def outdated_copies(pki: Path, etc: Path) -> dict[str, File]:
    """Return the certificates of `pki` whose installed copy in `etc` differs but is for the same key."""
    installed = (path for path in pki.glob("*.pem") if (etc / path.name).exists())
    pairs = ((path, read_certificate(path), read_certificate(etc / path.name)) for path in installed)
    return {
        path.name: File(atomic_file.read(path).decode())
        for path, new, old in pairs
        if new != old and new.public_key() == old.public_key()
    }
