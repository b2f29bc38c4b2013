"""A store and a running daemon use replaced credential files at the next connection or login."""

import asyncio
import secrets
from contextlib import suppress
from pathlib import Path

import pytest

from orchestrator.process.clock import BootClock
from orchestrator.store.connect import read_credentials
from orchestrator.store.etcd.client import EtcdStore
from orchestrator.store.port import StoreError
from orchestrator.store.session.election import ROLE
from tests.contract.auth.renewing import KEYS, LIMIT_S, USER, store, wait_until_writable, works
from tests.support.etcd.cluster import need_etcd
from tests.support.etcd.guarded import PRINCIPAL_FLAGS, SecuredEtcd, section_of

pytestmark = pytest.mark.slow

__all__ = ["store"]

BCRYPT_COST = 13
"""Each step up doubles the work; etcd's own choice is 10."""
ATTEMPT_S = 0.2
"""The timeout of one attempt, which is shorter than such a hash takes on any host."""


def new_password(guarded: SecuredEtcd) -> None:
    """Set a new password in etcd and in the password file."""
    guarded.passwords[USER] = secrets.token_hex(16)


def invalidate_credentials(guarded: SecuredEtcd) -> None:
    """Invalidate USER's credentials and drop their connections, as an etcd restart would."""
    if guarded.login == "certificate":
        guarded.reject_existing_certificates()
        guarded.cluster.kill(0)
        guarded.cluster.start(0)
    else:
        words = guarded.folder / "new"
        words.mkdir()
        (words / USER).write_text(guarded.passwords[USER] + "\n")
        (words / USER).chmod(0o600)
        arguments = ("--orchestrator", "orch-1", "--passwords", str(words))
        done = guarded.bgplb("etcd", "bootstrap-auth", *arguments, config=guarded.config("root", "root"))
        assert done.returncode == 0, done.stderr


def renew(guarded: SecuredEtcd) -> None:
    """Write the new credentials to the configured path."""
    if guarded.login == "certificate":
        guarded.issue_certificate(USER)
    else:
        (guarded.folder / "passwords" / USER).write_text(guarded.passwords[USER] + "\n")


async def test_renewed_credentials_are_used_without_a_restart(etcd_without_auth: SecuredEtcd, store: EtcdStore) -> None:
    assert await works(store)
    new_password(etcd_without_auth)
    invalidate_credentials(etcd_without_auth)
    assert not await works(store), "or it was not useless"
    name = f"{USER}.key" if etcd_without_auth.login == "certificate" else f"passwords/{USER}"
    path = etcd_without_auth.folder / name
    renew(etcd_without_auth)
    path.chmod(0o640)
    await asyncio.sleep(1.1)
    with pytest.raises(StoreError, match=f"{name}: others may read"):
        await store.put(KEYS.leader, b"{}")
    path.chmod(0o600)
    await wait_until_writable(store)


async def test_login_succeeds_when_etcd_hashes_passwords_slowly(tmp_path: Path) -> None:
    """Hashing outlasts one attempt's timeout. Concurrent calls must share one login, or none would finish."""
    need_etcd()
    slow = SecuredEtcd(tmp_path, "password", more_flags=(f"--bcrypt-cost={BCRYPT_COST}",))
    slow.cluster.start_all()
    try:
        slow.bootstrap("--orchestrator", "orch-1", "--enable")
        login = read_credentials(section_of(slow.section(USER)))
        words = (login.tls, login.username, login.password)
        store = EtcdStore(slow.cluster.endpoints, BootClock(), *words, attempt_timeout_s=ATTEMPT_S)
        began = asyncio.get_running_loop().time()
        async with asyncio.timeout(LIMIT_S):
            while not any(await asyncio.gather(*(works(store) for _ in range(8)))):
                pass
        took_s = asyncio.get_running_loop().time() - began
        await store.close()
        assert took_s > ATTEMPT_S, "or it was not slow"
    finally:
        slow.cluster.close()


async def test_daemon_survives_credential_renewal(etcd_without_auth: SecuredEtcd, tmp_path: Path) -> None:
    """Its registration may expire meanwhile, but the same process registers again."""
    etcd_without_auth.bootstrap(*PRINCIPAL_FLAGS, "--enable")
    folder = tmp_path / "daemons"
    running, root = etcd_without_auth.orchestrators(folder), etcd_without_auth.store("root")

    async def last_beat() -> int:
        with suppress(StoreError):
            kv = await root.get(KEYS.heartbeat(ROLE, "orch-1"))
            return kv.mod_revision if kv is not None else 0
        return 0

    async def beats() -> None:
        first = await last_beat()
        async with asyncio.timeout(LIMIT_S):
            while (now := await last_beat()) == 0 or now == first:
                await asyncio.sleep(0.2)

    try:
        running.start("orch-1")
        await beats()
        new_password(etcd_without_auth)
        invalidate_credentials(etcd_without_auth)
        async with asyncio.timeout(LIMIT_S):
            said = {"certificate": "the store does not answer", "password": "check user and password"}
            while said[etcd_without_auth.login] not in (folder / "orch-1.log").read_text():
                await asyncio.sleep(0.2)
        renew(etcd_without_auth)
        if etcd_without_auth.login == "certificate":
            etcd_without_auth.issue_certificate("root")
        await beats()
        running.check()
    finally:
        running.close()
        await root.close()
