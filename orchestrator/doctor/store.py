"""Checks of etcd as seen from this host: its health, and that a client can do no more than its role allows."""

import asyncio
import ssl
from collections.abc import Callable, Sequence
from pathlib import Path
from urllib.parse import urlsplit

from cryptography.x509 import load_der_x509_crl

from fsm.ports import Clock
from orchestrator.config.sections import DaemonConfig, Etcd
from orchestrator.doctor.finding import Finding, fail, ok, skipped, warn
from orchestrator.store.connect import as_daemon, read_credentials
from orchestrator.store.etcd import advisories
from orchestrator.store.etcd.auth import EtcdAuth
from orchestrator.store.etcd.cluster import open_cluster
from orchestrator.store.etcd.ports import members_at_peer_port, server_version, tls_context
from orchestrator.store.etcd_faults import tls_fault
from orchestrator.store.identity.generation import require_format
from orchestrator.store.known_members import KnownMembers
from orchestrator.store.port import Store, StoreError, Unavailable
from orchestrator.store.schema.keys import Keys
from orchestrator.store.schema.records import UnsupportedFormat

SLOW_READ_MS = 100
"""Read latency that triggers a warning. At a few hundred ms, renewals of a 3 s lease start to be late."""


def with_discovered_members[Config](config: Config) -> Config:
    """Return a configuration with the endpoints that its agent uses now."""
    if not isinstance(config, DaemonConfig) or not config.etcd.discover:
        return config
    endpoints = KnownMembers.read(config.state_dir).endpoints(config.etcd.endpoints)
    return config.model_copy(update={"etcd": config.etcd.model_copy(update={"endpoints": endpoints})})


async def check_etcd(
    etcd: Etcd, open_store: Callable[[Etcd, Clock], Store], clock: Clock, now_ms: int
) -> list[Finding]:
    """Check etcd's quorum, members and read latency, and that a leader has initialised the store."""
    store, keys = open_store(etcd, clock), Keys(etcd.prefix)
    try:
        await store.get(keys.meta)  # connects, which takes several round trips
        began_s = clock.now()
        found = await store.get(keys.meta)
        took_ms = round((clock.now() - began_s) * 1000)
        unreachable = await store.silent_members()
        if found is not None:
            require_format(found.value, found.key)
    except UnsupportedFormat as error:
        return [fail("etcd", str(error), "install the version that last led this site, or a newer one")]
    except Unavailable as error:
        reason = await tls_fault(etcd, now_ms) or str(error)
        return [fail("etcd", reason, "start a majority of its members; pools stay where they are meanwhile")]
    except StoreError as error:
        return [fail("etcd", str(error), "create its user: bgplb site apply, or bgplb etcd bootstrap-auth")]
    finally:
        await store.close()
    count = len(etcd.endpoints)
    if unreachable:
        text = f"{', '.join(unreachable)} does not answer, {count - len(unreachable)} of {count} do"
        findings = [warn("etcd", text, "repair it: the next failure may stop etcd")]
    elif took_ms > SLOW_READ_MS:
        findings = [warn("etcd", f"a read took {took_ms} ms", "check its disks and the network")]
    else:
        findings = [ok("etcd", f"{count} of {count} members answer, a read took {took_ms} ms")]
    if found is None:
        text = f"no orchestrator has initialised {etcd.prefix}"
        findings.append(warn("etcd", text, "start an orchestrator, or correct etcd.prefix, the same for all daemons"))
    return findings


ACCESS_PART, PEERS_PART = "etcd access", "etcd peers"
VERSION_PART, REVOCATION_PART = "etcd version", "etcd revocation"
CRL_SETTING = "ETCD_CLIENT_CRL_FILE"
FIX = (
    "run 'bgplb site apply' and follow its steps; for a manual setup "
    "see docs/guides/secure-etcd.md#secure-the-peer-port"
)
LOCAL_HOSTS = ("localhost", "127.0.0.1", "::1")


async def check_exposure(role: str, etcd: Etcd, clock: Clock) -> list[Finding]:
    """Check that etcd's access control is on, its version is fixed, and no peer port accepts this client.

    These faults are only warnings: fixing them involves `bgplb site join`, which waits until no check fails.
    """
    try:
        with as_daemon(role, etcd):
            login, context = read_credentials(etcd), tls_context(etcd.ca, etcd.cert, etcd.key)
        async with open_cluster(etcd.endpoints, clock, login) as cluster:
            members = await cluster.members()
        access = await EtcdAuth.connect(etcd.endpoints, clock, login.tls)
        await access.close()
    except (StoreError, OSError) as error:
        return [skipped(ACCESS_PART, f"access control and peer ports are not checked: {error}", "repair etcd first")]
    if access.enabled:
        findings = [ok(ACCESS_PART, "access control is on")]
    else:
        findings = [warn(ACCESS_PART, "access control is off: any client of etcd can change all keys", FIX)]
    findings += await _check_versions(etcd.endpoints, context)
    urls = sorted(url for member in members for url in member.peer_urls if urlsplit(url).hostname not in LOCAL_HOSTS)
    responses = await asyncio.gather(*(asyncio.to_thread(members_at_peer_port, url, context) for url in urls))
    if exposed := [url for url, response in zip(urls, responses, strict=True) if response is not None]:
        text = f"the peer port accepts clients, which bypasses access control: {', '.join(exposed)}"
        return [*findings, warn(PEERS_PART, text, FIX)]
    return [*findings, ok(PEERS_PART, "no peer port accepts a client from this host")]


async def _check_versions(endpoints: Sequence[str], context: ssl.SSLContext) -> list[Finding]:
    """Judge each version that a member runs by etcd's advisories. Fixes that a distribution backported do not show."""
    answers = await asyncio.gather(*(asyncio.to_thread(server_version, url, context) for url in endpoints))
    if not (versions := sorted({each for each in answers if each})):
        return [
            skipped(VERSION_PART, "no member tells its version", "compare 'etcd --version' with docs/reference/etcd.md")
        ]
    return [
        warn(VERSION_PART, text, advisories.FIX)
        if (text := advisories.describe(version))
        else ok(VERSION_PART, f"etcd {version} has the security fixes that bgplb knows of")
        for version in versions
    ]


def check_revocation_list(etc: Path) -> list[Finding]:
    """Check that the etcd member which bgplb set up on this host, if any, has a revocation list that it can read."""
    try:
        settings = dict(line.partition("=")[::2] for line in (etc / "etcd.env").read_text().splitlines())
    except OSError, ValueError:
        return []
    repeat = "repeat 'bgplb init' here, or 'bgplb site apply' and 'bgplb site join'"
    if not (name := settings.get(CRL_SETTING, "").strip("\"' ")):
        if not (etc / "joined.json").exists():  # a manual setup has no command that revokes
            return []
        return [warn(REVOCATION_PART, "etcd has no revocation list, so a removed gateway passes TLS", repeat)]
    try:
        revoked, status = load_der_x509_crl((file := Path(name)).read_bytes()), file.stat()
    except OSError, ValueError:
        text = f"{name} is missing or damaged, so etcd refuses all new connections"
        return [fail(REVOCATION_PART, text, f"remove it, and {repeat}")]
    if status.st_uid == status.st_gid == 0 and not status.st_mode & 0o004:
        return [fail(REVOCATION_PART, f"etcd cannot read {name}, and refuses all new connections", f"chmod 644 {name}")]
    return [ok(REVOCATION_PART, f"revoked serial numbers: {len(revoked)}")]
