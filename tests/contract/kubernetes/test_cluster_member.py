"""The enroller's dealings with a server: the real API server, join endpoint and etcd, and a clock that tests move."""

import asyncio
import base64
import json
import socket
from collections.abc import AsyncIterator
from contextlib import aclosing, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from structlog.testing import capture_logs

from orchestrator.kube.api.client import Api, ApiError
from orchestrator.kube.enrolment.applicant import Enrolment
from orchestrator.kube.enrolment.enroller import Approver, TemporaryFailure
from orchestrator.manifests.manifests import API_VERSION
from orchestrator.pki.authority import Authority
from orchestrator.pki.keys import new_key, node_csr
from orchestrator.process import state_file
from orchestrator.process.certificates import renews_itself
from orchestrator.process.clock import BootClock
from orchestrator.site.join import cluster as joining
from orchestrator.site.join.access import KEYS, EtcdAccess
from orchestrator.site.join.admission import Admission
from orchestrator.site.join.client import JoinClient
from orchestrator.site.join.protocol import Denied, Token, Unreachable
from orchestrator.store.connect import open_store
from orchestrator.store.port import Refused, Unavailable
from tests.contract.kubernetes.enrolment import NODES, ask, conditions
from tests.contract.kubernetes.enrolment import token as pod_login
from tests.support.etcd.cluster import EtcdCluster
from tests.support.etcd.cluster_site import is_refused, new_token
from tests.support.etcd.guarded import section_of
from tests.support.etcd.joinable_site import HOST, JoinableSite
from tests.support.etcd.server import cluster_server
from tests.support.etcd.server import server as server
from tests.support.kubernetes.cluster import ControlPlane
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

NAMESPACE = "joining"


class EnoughTries(Exception):
    pass


class ThreeTries(BootClock):
    """Skips the first two pauses, and ends the caller at the third."""

    pauses = 0

    async def sleep(self, _duration_s: float) -> None:
        self.pauses += 1
        if self.pauses == 3:
            raise EnoughTries


class Installed(JoinableSite):
    """A server without a cluster, and the chart's empty Secrets."""

    cluster: ControlPlane
    api: Api

    def member(self, token: Token | None, days: float = 0, server: JoinClient | None = None) -> joining.ClusterMember:
        """A newly started enroller, whose clock is `days` ahead."""
        today = datetime.now(UTC) + timedelta(days=days)
        return joining.ClusterMember(
            self.api, NAMESPACE, server or self.client, token, ThreeTries(), lambda: today, session_ranges=()
        )

    def logins(self) -> dict[str, str]:
        data = self.cluster.call("GET", f"/api/v1/namespaces/{NAMESPACE}/secrets/{joining.LOGINS_SECRET}")[1].get(
            "data", {}
        )
        return {key: base64.b64decode(value).decode() for key, value in data.items()}

    async def may_lead(self, logins: dict[str, str]) -> bool:
        pair = logins["orch-2.pem"], logins["orch-2.key"]
        return self.passes_tls(*pair) and not await is_refused(self.store(*pair), KEYS.leader)


@pytest.fixture
async def site(api: ControlPlane, server: tuple[Path, EtcdCluster]) -> AsyncIterator[Installed]:
    secrets, group = f"/api/v1/namespaces/{NAMESPACE}/secrets", f"/apis/{API_VERSION}/edgegateways/default"
    api.call("POST", "/api/v1/namespaces", {"metadata": {"name": NAMESPACE}})
    async with Installed(*server) as made:
        made.cluster, made.api = api, Api(api.kubeconfig())
        made.push_async_callback(made.api.close)
        made.callback(api.call, "DELETE", group)
        made.callback(api.call, "DELETE", secrets)
        for name in (joining.IDENTITY_SECRET, joining.LOGINS_SECRET):
            api.call("POST", secrets, {"metadata": {"name": name}})
        await made.run("cluster remove")
        yield made


async def test_enroller_logs_each_kind_of_cluster_join_failure_once(site: Installed) -> None:
    good, expired = await new_token(site), await new_token(site, -2)
    closed = site.enter_context(socket.socket())
    closed.bind((HOST, 0))
    for token, client, said in (
        (None, site.client, "set the chart's value `token`"),
        (replace(good, secret="0" * 32), site.client, "the token is wrong"),
        (replace(good, pin="0" * 64), site.client, "another CA"),
        (expired, site.client, "has expired"),
        (good, JoinClient(HOST, closed.getsockname()[1]), "Connection refused"),
    ):
        with capture_logs() as logs, pytest.raises(EnoughTries):
            await site.member(token, server=client).run()
        (line,) = (each for each in logs if each["log_level"] == "error")
        assert said in line["error"]
        assert ("network-policies.md" in line.get("hint", "")) == (client is not site.client)
    assert site.logins() == {}


@pytest.mark.parametrize(("code", "hinted"), [(0, True), (403, False)])
async def test_enroller_points_to_network_policies_if_the_api_server_does_not_answer(site, monkeypatch, code, hinted):
    monkeypatch.setattr(site.api, "call", AsyncMock(side_effect=ApiError(code, "failed")))
    with capture_logs() as logs, pytest.raises(EnoughTries):
        await site.member(None).run()
    assert ["hint" in each for each in logs if each["log_level"] == "error"] == [hinted]


async def test_enroller_recovers_and_renews_without_the_join_token(
    site: Installed, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_: object) -> None:
        raise Refused("etcd is full")

    token = await new_token(site)
    with monkeypatch.context() as patch, pytest.raises(Unreachable):  # after the server has taken the token
        patch.setattr(EtcdAccess, "set_cluster_users", fail)
        await site.member(token).refresh()
    await site.run(f"token revoke {token.id}")
    await site.member(token).refresh()
    first = site.logins()
    assert site.cluster.get("eg", "default")["spec"]["nodeSelector"] == {"networking.example.net/gateway": "true"}
    site.cluster.kubectl("delete", "eg", "default")
    await site.member(None, days=44).refresh()
    assert site.logins() == first
    await site.member(token, days=46).refresh()
    renewed = site.logins()
    assert {name for name in first if first[name] != renewed[name]} == {"orch-1.pem", "orch-2.pem", "orch-3.pem"}
    assert (await site.may_lead(first), await site.may_lead(renewed)) == (True, True)
    assert site.cluster.run("get", "eg", "default").returncode != 0, "the operator has deleted it"


async def test_enroller_writes_the_charts_ranges_only_when_they_change(site: Installed) -> None:
    async def after_start(*ranges: str) -> list[str] | None:
        now = datetime.now(UTC)
        await joining.ClusterMember(site.api, NAMESPACE, site.client, token, BootClock(), lambda: now, ranges).refresh()
        return site.cluster.get("eg", "default")["spec"].get("sessionAddressRanges")

    def edit(entry: str) -> None:
        patch = json.dumps({"spec": {"sessionAddressRanges": [entry]}})
        site.cluster.kubectl("patch", "eg", "default", "--type=merge", f"--patch={patch}")

    token = await new_token(site)
    assert await after_start("10.10.0.200/29") == ["10.10.0.200/29"]
    assert site.cluster.get("eg", "default")["metadata"]["generation"] == 1, "it was never without them"
    edit("10.10.0.100-110")
    assert await after_start("10.10.0.200/29") == ["10.10.0.100-110"]
    assert await after_start("10.10.0.200/29", "fd10::200/124") == ["10.10.0.200/29", "fd10::200/124"]
    assert await after_start() is None
    edit("10.10.0.7")
    assert await after_start() == ["10.10.0.7"]


async def test_enroller_brings_an_extended_ca_to_the_orchestrators_and_nodes(site: Installed) -> None:
    await site.member(await new_token(site)).refresh()
    later = datetime.now(UTC) + timedelta(days=6 * 365)
    extended = Authority("bgplb-ca", later, 3650, (None, site.key), backdate=True).pem
    site._admission = Admission(site.etc, extended.encode(), site.key, BootClock(), lambda: datetime.now(UTC))
    member, csr = site.member(None), x509.load_pem_x509_csr(node_csr("gw-a", new_key()))
    assert (await member.issue("gw-a", csr)).decode().endswith(extended)
    await member.refresh()
    site._admission = Admission(site.etc, site.ca, site.key, BootClock(), lambda: datetime.now(UTC))
    await site.member(None).refresh()  # from a server that has not extended its copy yet
    assert site.logins()["ca.pem"] == extended and await site.may_lead(site.logins())


async def test_enroller_renews_by_the_servers_clock_and_not_endlessly_by_its_own(site: Installed) -> None:
    await (fast := site.member(await new_token(site), days=200)).refresh()
    first = site.logins()
    await fast.refresh()
    assert site.logins() == first
    site._admission = Admission(site.etc, site.ca, site.key, BootClock(), lambda: datetime.now(UTC) + timedelta(46))
    await site.member(None).refresh()
    assert site.logins() != first and await site.may_lead(site.logins())


async def test_enroller_reports_a_server_that_stays_unreachable(site: Installed) -> None:
    await (member := site.member(await new_token(site))).refresh()
    assert await member._warning(Unreachable("port closed")) is None
    member._refreshed_s -= joining.LASTING_S
    warning = await member._warning(Unreachable("port closed"))
    assert warning.urgent and "port closed" in warning.detail


async def test_a_new_token_moves_the_cluster_to_a_server_with_new_keys(site: Installed, tmp_path: Path) -> None:
    await site.member(await new_token(site)).refresh()
    before = site.logins()
    etcd = await asyncio.to_thread(site.enter_context, cluster_server(tmp_path))
    async with Installed(tmp_path, etcd) as renewed:
        await site.member(await new_token(renewed), server=renewed.client).refresh()
        assert (await renewed.may_lead(before), await renewed.may_lead(site.logins())) == (False, True)
    assert {name for name, value in site.logins().items() if before[name] == value} == {"installation"}


async def test_a_token_for_new_keys_counts_even_while_a_server_with_the_old_ones_answers(site, tmp_path, monkeypatch):
    await site.member(token := await new_token(site)).refresh()
    before = site.logins()
    await site.member(replace(token, id="0" * 8, pin="0" * 64), days=46).refresh()
    assert site.logins() != before, "a mistyped token stops no renewal"
    ask_any = joining.ask_any
    monkeypatch.setattr(joining, "ask_any", lambda servers, ask: ask_any([*servers, site.client], ask))
    etcd = await asyncio.to_thread(site.enter_context, cluster_server(tmp_path))
    async with Installed(tmp_path, etcd) as renewed:
        await site.member(await new_token(renewed), server=renewed.client).refresh()
        assert await renewed.may_lead(site.logins())


async def test_a_cluster_that_was_off_until_after_the_cas_end_reaches_etcd_again(site, accounts, tmp_path) -> None:
    """The node's store stays open meanwhile, as its agent's does. The server's clock is ahead when it renews."""
    now, node = datetime.now(UTC), "returning"
    ended = Authority("bgplb-ca", now - timedelta(days=3651), 3650, (None, site.key)).pem.encode()
    site._admission = Admission(site.etc, site.ca, site.key, BootClock(), lambda: now - timedelta(days=200))
    await site.member(await new_token(site)).refresh()
    member, api = site.member(None), Api(pod_login(accounts, node))
    site.push_async_callback(api.close)
    site.callback(accounts.kubectl, "delete", "node", node)
    site.callback(accounts.kubectl, "delete", "csr", "--all")
    key = new_key()
    chain = await member.issue(node, x509.load_pem_x509_csr(node_csr(node, key)))
    expired = x509.load_pem_x509_certificate(chain)
    assert expired.not_valid_before_utc > now - timedelta(days=201), "a node of 0.6.0 needs its real start"
    files = {"ca": tmp_path / "ca.pem", "cert": tmp_path / "etcd.pem", "key": tmp_path / "etcd.key"}
    for path, content in zip(files.values(), (ended, expired.public_bytes(Encoding.PEM), key), strict=True):
        state_file.write(path, content)
    for secret in (member._identity, member._logins):
        await secret.update({"ca.pem": ended})
    section = section_of({"endpoints": list(site.etcd.endpoints), **{name: str(x) for name, x in files.items()}})
    store = await site.enter_async_context(aclosing(open_store(section, BootClock())))

    async def connects() -> bool:
        with suppress(Unavailable):
            await store.get(KEYS.meta)
            return True
        return False

    assert not await connects() and not await site.may_lead(site.logins())
    site._admission = Admission(site.etc, site.ca, site.key, BootClock(), lambda: now + timedelta(days=30))
    await member.refresh()
    assert site.logins()["ca.pem"] == site.ca.decode() and await site.may_lead(site.logins())
    enrolment = Enrolment(api, BootClock(), node, tmp_path, lambda: now)
    for pod in (Approver(site.api, BootClock(), member.issue, NODES, [node]), enrolment):
        site.push_async_callback(asyncio.wait, [task := asyncio.create_task(pod.run())])
        site.callback(task.cancel)
    await eventually(connects, within_s=60, interval_s=0.2)
    assert renews_itself(section)


async def test_enroller_renews_through_another_server_while_its_own_is_gone(site: Installed) -> None:
    await site.member(await new_token(site)).refresh()
    first = site.logins()
    patch = json.dumps({"stringData": {"servers": site.client.host}})
    site.cluster.kubectl("--namespace", NAMESPACE, "patch", "secret", joining.IDENTITY_SECRET, "--patch", patch)
    closed = site.enter_context(socket.socket())
    closed.bind(("127.0.0.2", site.client.port))
    await site.member(None, days=46, server=JoinClient(*closed.getsockname())).refresh()
    assert site.logins() != first and await site.may_lead(site.logins())


async def test_a_removed_cluster_returns_only_with_a_new_token_and_new_keys(site: Installed) -> None:
    token, spare = await new_token(site), await new_token(site)
    await site.member(token).refresh()
    old = site.logins()
    await site.member(spare).refresh()
    assert site.logins() == old
    await site.run("cluster remove")
    for stale, said in ((token, "was removed"), (spare, "is revoked")):
        with pytest.raises(Denied, match=said):
            await site.member(stale).refresh()
    await site.member(await new_token(site)).refresh()
    new = site.logins()
    assert (await site.may_lead(old), await site.may_lead(new)) == (False, True)
    assert new["orch-2.key"] != old["orch-2.key"]
    key = new_key()
    chain = await site.member(None).issue("gw-a", x509.load_pem_x509_csr(node_csr("gw-a", key)))
    assert not await is_refused(site.store(chain.decode(), key.decode()), KEYS.heartbeat("node", "gw-a"))


async def test_enroller_tells_a_node_why_its_request_is_pending_and_then_answers_it(accounts: ControlPlane) -> None:
    api = Api(accounts.account_kubeconfig("bgplb-system", "bgplb-enroller"))
    issue = AsyncMock(side_effect=TemporaryFailure("port closed"))
    ask(accounts, "delayed", "waiting", pod_login(accounts, "waiting"))
    task = asyncio.create_task(Approver(api, BootClock(), issue, NODES, ["waiting"]).run())
    try:
        async with asyncio.timeout(60):
            while not (said := conditions(accounts, "delayed")):
                await asyncio.sleep(0.2)
            issue.side_effect, issue.return_value = None, accounts.ca.read_bytes()
            while "certificate" not in accounts.get("csr", "delayed")["status"]:
                await asyncio.sleep(0.2)
    finally:
        task.cancel()
        await asyncio.wait([task])
        await api.close()
        accounts.kubectl("delete", "csr/delayed", "node/waiting")
    assert [(each["type"], each["message"]) for each in said] == [("Delayed", "port closed")]


async def test_enroller_approves_only_a_nodes_newest_csr_and_denies_the_older_one(accounts: ControlPlane) -> None:
    """An earlier one has the key from before the node was reinstalled."""
    issued, login, api = list[str](), pod_login(accounts, "reinstalled"), Api(accounts.kubeconfig())

    async def issue(node: str, _csr: x509.CertificateSigningRequest) -> bytes:
        issued.append(node)
        return accounts.ca.read_bytes()

    ask(accounts, "older", "reinstalled", login)
    await asyncio.sleep(1)  # the resolution of creationTimestamp
    ask(accounts, "newer", "reinstalled", login)
    peer = {"apiVersion": API_VERSION, "kind": "TunnelPeer", "metadata": {"name": "reinstalled"}}
    accounts.apply(peer | {"spec": {"gatewayRef": "group", "nodeName": "reinstalled"}})
    task = asyncio.create_task(Approver(api, BootClock(), issue, NODES).run())
    try:
        async with asyncio.timeout(60):
            while not all(said := [conditions(accounts, name) for name in ("older", "newer")]):
                await asyncio.sleep(0.2)
    finally:
        task.cancel()
        await asyncio.wait([task])
        await api.close()
        accounts.kubectl("delete", "tp/reinstalled", "csr/older", "csr/newer", "node/reinstalled")
    assert ([each["type"] for (each,) in said], issued.count("reinstalled")) == (["Denied", "Approved"], 1)
