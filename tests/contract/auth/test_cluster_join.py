"""What the server gives a Kubernetes cluster and what it withholds, with the real join endpoint and a real etcd."""

import asyncio
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from orchestrator.client.errors import ExitCode
from orchestrator.config.sections import Etcd
from orchestrator.pki.keys import build_csr, new_key
from orchestrator.process.clock import BootClock
from orchestrator.site.generate import read
from orchestrator.site.host_bundle import bundle_files
from orchestrator.site.join.access import KEYS
from orchestrator.site.join.protocol import CLUSTER, Denied, JoinReply, JoinRequest, LoginRequest, Token, Unreachable
from orchestrator.site.join.registry import Registry
from orchestrator.site.server import SITE_FILE
from orchestrator.store.connect import open_store
from orchestrator.store.etcd.client import EtcdStore
from orchestrator.store.port import Refused, StoreError
from tests.support.etcd.cluster_site import is_refused, new_token, site
from tests.support.etcd.joinable_site import JoinableSite
from tests.support.etcd.server import PUBLIC, helm_values
from tests.support.etcd.server import server as server

pytestmark = pytest.mark.slow

__all__ = ["site"]


class Cluster:
    """The holder of a cluster's key."""

    def __init__(self, site: JoinableSite) -> None:
        self.site, self.csr = site, build_csr(CLUSTER, new_key()).decode()

    async def ask(self, token: Token | None = None, *logins: LoginRequest) -> JoinReply:
        proof = (token.id, token.secret) if token else ("", "")
        return await self.site.client.join(self.site.ca.decode(), JoinRequest(self.csr, *proof, logins=logins))

    async def certificate(self, role: Any, name: str, key: bytes) -> str:
        """The CSR asks to be root, which must have no effect."""
        return (await self.ask(None, LoginRequest(role, name, build_csr("root", key).decode()))).certificates[0]

    async def login(self, role: str, name: str, key: bytes = b"") -> EtcdStore:
        key = key or new_key()
        return self.site.store(await self.certificate(role, name, key), key.decode())


@pytest.fixture
async def cluster(site: JoinableSite) -> Cluster:
    made = Cluster(site)
    await made.ask(await new_token(site))
    return made


async def test_server_for_kubernetes_runs_no_orchestrator_and_refuses_expose_and_gateway_joins(
    site: JoinableSite,
) -> None:
    machine = read(site.etc / SITE_FILE).bundle("server", "orchestrator", site.etc / "site/pki")
    assert list(machine.units) == ["etcd", "bgplb-bird", "bgplb-edge-agent"]
    assert {name for name in bundle_files(machine, site.etc) if name.endswith(".yaml")} == {
        "cli.yaml",
        "edge-agent.yaml",
    }
    assert helm_values(await site.run("token create"))["server"] == PUBLIC
    assert "create a Service" in await site.run("expose list", ExitCode.REFUSED)
    with pytest.raises(Denied, match="kubectl label node"):
        await site.host("gw-a").request(await new_token(site))


async def test_etcd_users_issued_to_a_kubernetes_cluster_have_only_their_roles_permissions(cluster: Cluster) -> None:
    keys = KEYS.leader, *(KEYS.heartbeat(*who) for who in (("node", "gw-a"), ("node", "gw-b"), ("edge", "server")))
    for role, name, allowed in (("orchestrator", "orch-1", keys[0]), ("node", "gw-a", keys[1])):
        store = await cluster.login(role, name)
        assert [key for key in (*keys, "/foreign") if not await is_refused(store, key)] == [allowed]
    for role, name in (("orchestrator", "server"), ("node", "server"), ("node", "gw_a"), ("node", "../edge")):
        with pytest.raises(Denied, match="must be"):
            await cluster.login(role, name)
    for role in ("edge", "operator", "root"):
        with pytest.raises(Unreachable, match="400"):
            await cluster.login(role, "server")


async def test_kubernetes_cluster_join_needs_a_valid_cluster_token_and_a_second_cluster_is_denied(
    site: JoinableSite,
) -> None:
    good, spare, expired, gateways = *[await new_token(site, days) for days in (0, 0, -2)], await new_token(site)
    with (registry := Registry(site.etc / "join")).locked() as records:
        records.add_token(gateways, datetime.now(UTC), timedelta(days=1))
        registry.save(records)
    wrong = replace(good, secret="0" * 32)
    for token, said in ((None, "is wrong"), (wrong, "is wrong"), (expired, "expired"), (gateways, "is for gateways")):
        with pytest.raises(Denied, match=said):
            await Cluster(site).ask(token)
    await (first := Cluster(site)).ask(good)
    await first.ask(good)
    for token in (good, spare):
        with pytest.raises(Denied, match="already has a cluster"):
            await Cluster(site).ask(token)
    assert "cluster remove" in await site.run("token create", ExitCode.REFUSED)


async def test_node_certificate_renewal_keeps_its_etcd_user_and_a_new_key_revokes_the_old_user(
    cluster: Cluster,
) -> None:
    names = [f"ip-10-100-100-100.eu-central-1.compute.internal-{letter}" for letter in "ab"]
    key, own = new_key(), KEYS.heartbeat("node", names[0])
    first, other = await cluster.login("node", names[0], key), await cluster.login("node", names[1])
    await cluster.login("node", names[0], key)
    assert (await is_refused(first, own), await is_refused(other, own)) == (False, True)
    reinstalled = await cluster.login("node", names[0])
    assert (await is_refused(first, own), await is_refused(reinstalled, own)) == (True, False)
    await cluster.site.run(f"gateway remove {names[0]}")
    await other.get(KEYS.meta)
    assert await is_refused(reinstalled, own)


async def test_removed_node_regains_etcd_access_with_a_new_certificate_without_a_restart(
    cluster: Cluster, tmp_path: Path
) -> None:
    files, key = {name: tmp_path / name for name in ("cert", "key")}, new_key()
    files["key"].touch(0o600)
    files["key"].write_bytes(key)
    files["cert"].write_text(old := await cluster.certificate("node", "gw-a", key))
    site, own = cluster.site, KEYS.heartbeat("node", "gw-a")
    running = open_store(Etcd(endpoints=tuple(site.etcd.endpoints), ca=site.etc / "ca.pem", **files), BootClock())
    site.push_async_callback(running.close)
    await running.get(KEYS.meta)
    await site.run("gateway remove gw-a")
    await site.run("gateway remove gw-a", ExitCode.NOT_FOUND)
    files["cert"].write_text(await cluster.certificate("node", "gw-a", key))
    site.etcd.kill(0)  # as the removal does under systemd
    site.etcd.start(0)
    async with asyncio.timeout(30):
        while True:
            with suppress(StoreError):
                await running.delete(own)
                break
            await asyncio.sleep(0.1)
    assert not site.passes_tls(old, key.decode())


async def test_cluster_removal_revokes_its_certificates_and_those_that_a_new_key_replaced(cluster: Cluster) -> None:
    logins = [(role, name, new_key()) for role, name in (("orchestrator", "orch-1"), ("node", "a"), ("node", "a"))]
    pairs = [(await cluster.certificate(*each), each[2].decode()) for each in logins]
    assert [cluster.site.passes_tls(*each) for each in pairs] == [True] * 3
    await cluster.site.run("cluster remove")
    assert [cluster.site.passes_tls(*each) for each in pairs] == [False] * 3


async def test_removed_kubernetes_cluster_stays_locked_out_of_etcd_after_another_cluster_joins(
    site: JoinableSite,
) -> None:
    old, new, first, spare = Cluster(site), Cluster(site), await new_token(site), await new_token(site)
    await old.ask(first)
    logins = ("orchestrator", "orch-1", new_key()), ("node", "gw-a", new_key())
    stores = [await old.login(*each) for each in logins]
    for store in stores:  # a connection that stays open has lost its etcd user
        await store.get(KEYS.meta)
    await site.run("cluster remove")
    assert all([await is_refused(store, KEYS.heartbeat(*each[:2])) for store, each in zip(stores, logins, strict=True)])
    with pytest.raises(Denied, match="is revoked"):
        await new.ask(spare)
    with pytest.raises(Denied, match="was removed"):
        await old.ask(token := await new_token(site))
    await new.ask(token)
    for store, each in zip(stores, logins, strict=True):
        await (await new.login(*each)).get(KEYS.meta)
        with pytest.raises(Refused):
            await store.get(KEYS.meta)
