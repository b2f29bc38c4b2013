"""`bgplb etcd bootstrap-auth` on a real etcd: what it makes, a second run, what it corrects and what it refuses."""

import asyncio
import stat
from contextlib import aclosing

import pytest

from orchestrator.process.clock import BootClock
from orchestrator.process.etcd_warnings import RoleEnforcement
from orchestrator.store.auth import Access, GrantPermission, GrantRole, Range, agent, operator, prefix_range
from orchestrator.store.connect import read_tls
from orchestrator.store.etcd.auth import EtcdAuth
from orchestrator.store.port import Refused
from orchestrator.store.schema.keys import Keys
from tests.support.etcd.guarded import PRINCIPAL_FLAGS, USERS, SecuredEtcd, section_of

pytestmark = pytest.mark.slow

KEYS = Keys()


async def access_of(store: SecuredEtcd) -> EtcdAuth:
    section = section_of(store.section("root"))
    return await EtcdAuth.connect(
        section.endpoints, BootClock(), read_tls(section), section.username, store.passwords.get("root")
    )


def test_bootstrap_auth_is_idempotent(etcd_without_auth: SecuredEtcd) -> None:
    first = etcd_without_auth.bootstrap(*PRINCIPAL_FLAGS, "--enable")
    for user in USERS:
        assert f"user {user}: created" in first
    assert "role bgplb-node-gw-a: may read and write /bgplb/v1/observed/node/gw-a/*" in first
    assert first.index("access control: on") > first.index("user root: has role root")
    assert all(password not in first for password in etcd_without_auth.passwords.values())
    assert etcd_without_auth.bootstrap(*PRINCIPAL_FLAGS, "--enable").splitlines() == ["nothing to do"]


def test_bootstrap_auth_adds_a_user_and_leaves_the_others(etcd_without_auth: SecuredEtcd) -> None:
    etcd_without_auth.bootstrap("--edge", "edge-1", "--enable")
    second = etcd_without_auth.bootstrap("--edge", "edge-2")
    assert "user bgplb-edge-edge-2: created" in second
    assert "edge-1" not in second


async def test_bootstrap_auth_revokes_extra_permissions_and_roles(etcd_without_auth: SecuredEtcd) -> None:
    etcd_without_auth.bootstrap()
    access = await access_of(etcd_without_auth)
    try:
        role, user = "bgplb-edge-edge-1", "bgplb-edge-edge-1"
        before = await access.read()
        assert before.roles[role] == agent(KEYS, "edge", "edge-1").permissions
        for change in (
            GrantPermission(role, prefix_range(KEYS.machines_prefix), Access.BOTH),
            GrantPermission(role, Range(KEYS.agent("edge", "edge-1"), "/bgplb/v1/z"), Access.WRITE),
            GrantPermission(role, prefix_range(KEYS.desired_prefix("edge", "edge-1")), Access.BOTH),
            GrantRole(user, "bgplb-orchestrator"),
        ):
            await access.apply(change, {})
        assert (await access.read()).roles[role] != before.roles[role]
        said = etcd_without_auth.bootstrap(*PRINCIPAL_FLAGS)
        assert f"role {role}: may no longer access /bgplb/v1/machines/*" in said
        assert f"user {user}: no longer has role bgplb-orchestrator" in said
        assert await access.read() == before
    finally:
        await access.close()


async def test_bootstrap_auth_applies_a_changed_password(etcd_without_auth: SecuredEtcd) -> None:
    if etcd_without_auth.login == "certificate":
        pytest.skip("needs a log-in by password")
    etcd_without_auth.bootstrap(*PRINCIPAL_FLAGS, "--enable")
    user = "bgplb-edge-edge-1"
    (etcd_without_auth.folder / "passwords" / user).write_text("another one\n")
    assert etcd_without_auth.bootstrap().splitlines()[0] == f"user {user}: password set"
    store = etcd_without_auth.store(user)
    await store.list(KEYS.desired_prefix("edge", "edge-1"))
    await store.close()
    (etcd_without_auth.folder / "passwords" / user).write_text("a wrong one\n")
    store = etcd_without_auth.store(user)
    with pytest.raises(Refused, match=f"log-in of '{user}'") as caught:
        await store.list(KEYS.desired_prefix("edge", "edge-1"))
    assert "a wrong one" not in str(caught.value)
    await store.close()


def test_bootstrap_auth_rejects_bad_input_before_changing_etcd(etcd_without_auth: SecuredEtcd) -> None:
    root = etcd_without_auth.config("root", "root")
    passwords = etcd_without_auth.folder / "passwords"
    for user in USERS:
        path = passwords / user
        path.write_text("some password\n")
        path.chmod(0o600)

    def fails(*arguments: str) -> str:
        done = etcd_without_auth.bgplb("etcd", "bootstrap-auth", *arguments, "--passwords", str(passwords), config=root)
        assert done.returncode == 3, done.stdout + done.stderr
        assert "some password" not in done.stdout + done.stderr
        return done.stderr

    assert "--edge 'Edge_1'" in fails("--edge", "Edge_1")
    (passwords / "bgplb-edge-edge-1").chmod(0o640)
    assert "bgplb-edge-edge-1: cannot be used: others may read" in fails("--edge", "edge-1")
    (passwords / "bgplb-edge-edge-1").write_text("\n")
    (passwords / "bgplb-edge-edge-1").chmod(0o600)
    assert "is empty" in fails("--edge", "edge-1")
    (passwords / "bgplb-edge-edge-1").unlink()
    (passwords / "notes.txt").touch(mode=0o600)
    assert "notes.txt" in fails("--edge", "edge-1")
    assert stat.S_IMODE((passwords / "root").stat().st_mode) == 0o600


@pytest.mark.quick
def test_agent_role_ranges_cover_no_key_of_a_similarly_named_agent() -> None:
    """The key ranges of agents whose names share a prefix are compared directly."""

    def meets(key: str, range_: Range) -> bool:
        return range_.key <= key < range_.end if range_.end else key == range_.key

    mine = agent(KEYS, "edge", "edge-1").permissions
    for key in (
        KEYS.agent("edge", "edge-10"),
        KEYS.desired("edge", "edge-10", "group", "group"),
        KEYS.heartbeat("edge", "edge-1-b"),
    ):
        assert not any(meets(key, range_) for range_ in mine)
    assert any(meets(KEYS.desired("edge", "edge-1", "pool", "web"), range_) for range_ in mine)
    assert set(operator(KEYS, "a").permissions.values()) == {Access.READ, Access.WRITE}


async def test_only_etcd_3_4_writes_plaintext_passwords_to_disk(auth_enabled: SecuredEtcd) -> None:
    """Passwords pass through etcd's write-ahead log before they are hashed. The database has only hashes."""
    files = [(path.parent.name, path.read_bytes()) for path in auth_enabled.cluster.folder.rglob("*") if path.is_file()]
    assert {"snap", "wal"} <= {folder for folder, _ in files}
    found = {folder for folder, text in files if any(word.encode() in text for word in auth_enabled.passwords.values())}
    store = auth_enabled.store("root")
    version = (await store.status()).version
    await store.close()
    assert found == ({"wal"} if auth_enabled.passwords and version.startswith("3.4.") else set()), version


async def test_an_orchestrator_warns_until_access_control_is_on(etcd_without_auth: SecuredEtcd) -> None:
    async with aclosing(etcd_without_auth.store("bgplb-orchestrator-orch-1")) as store:
        roles = RoleEnforcement(store, BootClock())
        assert "etcd-access" in [each.kind for each in await roles.check() if each.urgent]
        await asyncio.to_thread(etcd_without_auth.bootstrap, *PRINCIPAL_FLAGS, "--enable")
        assert "etcd-access" not in [each.kind for each in await roles.check()]
