"""Makes etcd refuse the certificates of removed users at the TLS layer, and tests that each member does."""

import asyncio
import ssl
from collections.abc import Collection, Iterator, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import partial
from operator import not_
from pathlib import Path
from tempfile import TemporaryDirectory

from cryptography.hazmat.primitives.asymmetric import ec

from dataplane.errors import DataplaneError
from dataplane.host import atomic_file
from orchestrator.config.etcd_service import etcd_service
from orchestrator.config.servers import read_servers
from orchestrator.pki.authority import CA, serial_of
from orchestrator.pki.crl import revoked_serials, update_crl
from orchestrator.pki.folder import Folder, read_certificate
from orchestrator.pki.keys import key_pem
from orchestrator.site import install, systemd
from orchestrator.site.environment import SetupEnv
from orchestrator.site.etcd.members import RETRY_S, START_TIMEOUT_S
from orchestrator.site.etcd.settings import CRL_FILE, ENV_FILE, crl_setting
from orchestrator.site.host_bundle import File, crl_file
from orchestrator.site.join.access import EtcdAccess
from orchestrator.site.server import SITE_FILE
from orchestrator.site.servers.roster import StoredRoster
from orchestrator.site.setup.host import setup_lock, utc_now
from orchestrator.site.shared.transaction import read_ca_key
from orchestrator.site.waiting import wait_until
from orchestrator.store.auth import ROOT
from orchestrator.store.etcd import advisories
from orchestrator.store.etcd.cluster import is_healthy
from orchestrator.store.etcd.login import Credentials
from orchestrator.store.etcd.ports import server_version, tls_context
from orchestrator.store.port import StoreError

SERVER_TIMEOUT_S = 20.0


@dataclass
class Certificates:
    """The certificates to revoke: all that were issued to the etcd `users`, and those with other known `serials`."""

    users: set[str] = field(default_factory=set)
    serials: set[int] = field(default_factory=set)
    unlisted_until: list[datetime] = field(default_factory=list)
    """The latest expiry times of certificates that may exist, and whose serial numbers nobody recorded."""


@dataclass
class Outcome:
    """`gaps` are the ways in which the holder may still reach etcd; `risks` are the known faults of its version."""

    gaps: list[str] = field(default_factory=list)
    risks: list[str] = field(default_factory=list)


def lock_out(env: SetupEnv, site_file: Path, access: EtcdAccess, certificates: Certificates) -> Outcome:
    """Revoke `certificates`, and restart this host's etcd member to end their connections.

    A step that fails becomes a gap, so that the caller still deletes the etcd users.
    """
    outcome, pki, now = Outcome(), site_file.parent / "pki", utc_now(env)
    if (until := max(certificates.unlisted_until, default=now)) > now:
        outcome.gaps.append(
            f"certificates whose serial numbers were not recorded may pass TLS until {until:%Y-%m-%d}; "
            "if the host was stolen, see docs/reference/etcd.md#certificates-from-earlier-versions"
        )
    if not (certificates.users or certificates.serials):
        return outcome
    try:
        with Folder(pki).lock():
            crl = update_crl(pki, now, add={*certificates.serials, *map(serial_of, certificates.users)})
        if site_file.resolve() == (env.etc / SITE_FILE).resolve() and read_servers(env.etc):
            if late := asyncio.run(_update_servers(env, pki, access)):
                outcome.gaps += late
            else:
                _check_members(env, site_file, access.endpoints, certificates.users, outcome)
            return outcome
        with setup_lock(env):
            if reason := asyncio.run(_update_member(env, pki, access, crl)):
                outcome.gaps.append(f"connections that are open stay open: {reason}")
        _check_members(env, site_file, access.endpoints, certificates.users, outcome)
    except (OSError, ValueError, DataplaneError, StoreError, install.InstallConflict) as error:
        outcome.gaps.append(f"etcd may still accept the certificates: {error}; see docs/reference/etcd.md#revocation")
    return outcome


async def _update_servers(env: SetupEnv, pki: Path, access: EtcdAccess) -> list[str]:
    """Put the CRL's serial numbers in the roster, and wait until each server has applied them. Returns the gaps."""

    async def pending() -> list[str]:
        roster = await stored.read()
        return [each.name for each in roster.servers if each.revocations < len(roster.revoked)]

    serials = {f"{each:x}" for each in revoked_serials(pki)}
    async with aclosing(access.store()) as store:
        stored = StoredRoster(store, read_ca_key(env.etc))
        servers = (await stored.change(lambda roster: roster.revoked.update(serials))).servers
        env.progress("restarting etcd on one server after the other to end open connections; traffic continues")
        late = await wait_until(env.clock, pending, not_, SERVER_TIMEOUT_S * len(servers), RETRY_S)
    text = "each server refuses new ones while it is up, and ends the others once all voting members are up"
    return [f"connections to etcd on {', '.join(late)} may still be open; {text}"] if late else []


def _has_same_ca(etc: Path, pki: Path) -> bool:
    """Compare the keys, because only one of the certificates may have been extended yet."""
    try:
        return read_certificate(etc / f"{CA}.pem").public_key() == read_certificate(pki / f"{CA}.pem").public_key()
    except OSError, ValueError:
        return False


async def _update_member(env: SetupEnv, pki: Path, access: EtcdAccess, crl: str) -> str:
    """Give this host's etcd member the CRL, and restart it. Returns why it was not restarted, or ""."""
    record, settings = install.read_record(env.etc), env.etc / ENV_FILE
    is_member = record is not None and ENV_FILE in record.files
    if record is None or not is_member or not _has_same_ca(env.etc, pki):
        return "this host runs no etcd member of the site, so none was restarted"
    files = {CRL_FILE: crl_file(crl)}  # before the setting that names it
    text, setting = atomic_file.read(settings).decode(), crl_setting(env.etc)
    if setting not in text and install.digest(settings) == record.files[ENV_FILE]:
        files[ENV_FILE] = File(text + setting)
    install.write_record(env.etc, replace(record, restart=tuple(sorted({*record.restart, "etcd"}))))
    install.replace_files(env.etc, files)
    if not systemd.is_running() or str(settings) not in await systemd.show("etcd", "EnvironmentFiles"):
        return f"{etcd_service().unit} does not load {settings}; restart etcd yourself"

    async def all_serve() -> bool:
        return all([await is_healthy(each, env.clock, Credentials(access.tls)) for each in access.endpoints])

    if len(access.endpoints) > 1 and not await all_serve():
        command = f"systemctl restart {etcd_service().name}"
        return f"a member is down, so a restart could cost the quorum; repair it, then run '{command}' here"
    env.progress("restarting etcd on this host to end open connections; traffic continues")
    await systemd.systemctl("restart", "etcd")
    if (record := install.read_record(env.etc)) is not None:
        install.write_record(env.etc, replace(record, restart=tuple(each for each in record.restart if each != "etcd")))
    await wait_until(env.clock, all_serve, bool, START_TIMEOUT_S, RETRY_S)
    return ""


def _check_members(
    env: SetupEnv, site_file: Path, endpoints: Sequence[str], users: Collection[str], outcome: Outcome
) -> None:
    """Add to `outcome` the members that accept one of the `users`, and the faults of the members' versions."""
    pki = site_file.parent / "pki"
    root = tls_context(pki / f"{CA}.pem", pki / f"{ROOT}.pem", pki / f"{ROOT}.key")
    probes = list(_probes(pki, users, utc_now(env)))
    versions = {url: server_version(url, root) for url in endpoints}
    pending = [url for url in endpoints if not versions[url] or any(map(partial(server_version, url), probes))]
    if pending:
        outcome.gaps.append(
            f"etcd at {', '.join(pending)} still accepts the certificates, or is down; run 'bgplb site apply "
            f"{site_file}', then 'bgplb site join' on those hosts, one at a time. "
            "If you have edited etcd.env, see docs/reference/etcd.md#revocation"
        )
    faults = {advisories.describe(version) for version in versions.values() if version}
    outcome.risks += [f"{text}; {advisories.FIX}" for text in sorted(faults) if text]


def _probes(pki: Path, users: Collection[str], now: datetime) -> Iterator[ssl.SSLContext]:
    """Yield a TLS client for each user, with a throwaway certificate that has the user's serial number."""
    authority, key = Folder(pki).authority(now, 1), ec.generate_private_key(ec.SECP256R1())
    with TemporaryDirectory() as folder:  # the ssl module loads keys only from files
        file = Path(folder, "probe.pem")
        for user in users:
            atomic_file.write(file, authority.certify(user, key.public_key()).encode() + key_pem(key), durable=False)
            yield tls_context(pki / f"{CA}.pem", file, None)
