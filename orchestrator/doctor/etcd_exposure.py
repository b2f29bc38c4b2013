"""Checks that an etcd client can do no more than its role allows."""

import asyncio
from urllib.parse import urlsplit

from fsm.ports import Clock
from orchestrator.config.sections import Etcd
from orchestrator.doctor.finding import Finding, ok, skipped, warn
from orchestrator.store.connect import as_daemon, read_credentials
from orchestrator.store.etcd.auth import EtcdAuth
from orchestrator.store.etcd.cluster import open_cluster
from orchestrator.store.etcd.ports import members_at_peer_port, tls_context
from orchestrator.store.port import StoreError

ACCESS_PART, PEERS_PART = "etcd access", "etcd peers"
FIX = "run 'bgplb site apply' and follow its steps; for a manual setup see docs/upgrades.md#securing-an-older-site"
LOCAL_HOSTS = ("localhost", "127.0.0.1", "::1")


async def check_exposure(role: str, etcd: Etcd, clock: Clock) -> list[Finding]:
    """Check that etcd's access control is on, and that no etcd peer port accepts this client's certificate.

    Both faults are only warnings: fixing them involves `bgplb site join`, which waits until no check fails.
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
    urls = sorted(url for member in members for url in member.peer_urls if urlsplit(url).hostname not in LOCAL_HOSTS)
    responses = await asyncio.gather(*(asyncio.to_thread(members_at_peer_port, url, context) for url in urls))
    if exposed := [url for url, response in zip(urls, responses, strict=True) if response is not None]:
        text = f"the peer port accepts clients, which bypasses access control: {', '.join(exposed)}"
        return [*findings, warn(PEERS_PART, text, FIX)]
    return [*findings, ok(PEERS_PART, "no peer port accepts a client from this host")]
