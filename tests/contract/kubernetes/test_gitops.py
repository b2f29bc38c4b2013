"""Helm and kubectl destroy no key and see no drift: the real API server and join endpoint, and the chart's RBAC."""

import asyncio
import json
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import yaml

from orchestrator.daemons.enrolment import utc_now
from orchestrator.doctor.cluster import check_cluster
from orchestrator.doctor.finding import Finding, Severity
from orchestrator.kube.api.client import Api
from orchestrator.kube.api.resources import GROUPS, PEERS, POOLS, ROUTES
from orchestrator.kube.enrolment.secrets import IDENTITY, LOGINS
from orchestrator.process.clock import BootClock
from orchestrator.site.join.client import JoinClient
from orchestrator.site.join.cluster import ClusterMember
from orchestrator.site.join.protocol import Token
from tests.contract.kubernetes.chart import CHART, MUTATING, helm, objects, option
from tests.contract.kubernetes.conftest import running
from tests.contract.kubernetes.guide import NODES, SYSTEM, GuideRunner
from tests.contract.kubernetes.operators import running_operator
from tests.support.etcd.cluster import EtcdCluster
from tests.support.etcd.cluster_site import new_token
from tests.support.etcd.joinable_site import HOST, JoinableSite
from tests.support.etcd.server import server as server
from tests.support.kubernetes.cluster import ControlPlane, Refused
from tests.support.kubernetes.kubectl import GROUP, WEB, delete_all_objects, ready
from tests.support.releases import PREVIOUS, unpack
from tests.support.repository.pages import read_page
from tests.support.waiting import until

pytestmark = pytest.mark.slow

OWN, SPARES = (IDENTITY.name, LOGINS.name), (IDENTITY.spare, LOGINS.spare)
FORCE = ("--force-replace", "--server-side=false")
LABEL = "--selector=app.kubernetes.io/part-of=bgplb"
SECRETS = f"/api/v1/namespaces/{SYSTEM}/secrets"
WARNINGS = f"/api/v1/namespaces/{SYSTEM}/configmaps/enroller-warnings"
WORKLOADS = "daemonsets,deployments,statefulsets"
KINDS = (
    f"{WORKLOADS},configmaps,serviceaccounts,roles,rolebindings,clusterroles,clusterrolebindings,pdb,networkpolicies,"
    "validatingadmissionpolicies,validatingadmissionpolicybindings,"
    "mutatingadmissionpolicies,mutatingadmissionpolicybindings"
)
EVERYTHING = (
    option({"uninstallHooks": False}),
    "--set=outboundServices.enabled=true,networkPolicies.enabled=true,notificationsSecret=mine",
)


@pytest.fixture(scope="module")
def cluster() -> Iterator[ControlPlane]:
    for made in running():
        made.install_crds()
        for name in (SYSTEM, "metallb-system"):
            made.kubectl("create", "namespace", name)
        yield made


def released(version: str, folder: Path) -> Path:
    unpack(version, folder, "deploy/kubernetes/chart")
    return folder / "deploy/kubernetes/chart"


class Deployed(JoinableSite):
    """A server, a token, and a cluster in which the enroller runs only when a test says so."""

    cluster: ControlPlane
    joining_token: Token

    def helm(self, command: str, *words: object) -> str:
        if command not in ("rollback", "uninstall"):
            words += (f"--set=server={self.client},token={self.joining_token.text()}",)
        config = f"--kubeconfig={self.cluster.kubeconfig()}"
        done = helm(command, "bgplb", *map(str, words), f"--namespace={SYSTEM}", config)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def connect(self, config: Path) -> Api:
        self.push_async_callback((api := Api(config)).close)
        return api

    def enroller(self, server: JoinClient | None = None) -> ClusterMember:
        api = self.connect(self.cluster.account_kubeconfig(SYSTEM, "bgplb-enroller"))
        return ClusterMember(
            api, SYSTEM, server or self.client, self.joining_token, BootClock(), utc_now, session_ranges=()
        )

    @asynccontextmanager
    async def enroller_running(self, server: JoinClient | None = None) -> AsyncIterator[None]:
        member = self.enroller(server)
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(member.run()), group.create_task(member.watch())]
            yield
            for task in tasks:
                task.cancel()

    async def install(self, chart: Path = CHART) -> dict[str, str]:
        self.helm("install", chart, f"--skip-crds={chart != CHART}")
        await self.enroller().refresh()
        keys = self.keys(SPARES)
        assert len(keys) == 4
        return keys

    async def join_with_spares_only(self) -> dict[str, str]:
        """Leave the Secrets as 0.5.0 and earlier do, whose Role does not allow this enroller's own."""
        api = self.connect(self.cluster.kubeconfig())
        await ClusterMember(
            api, SYSTEM, self.client, self.joining_token, BootClock(), utc_now, session_ranges=()
        ).refresh()
        self.delete(*OWN)
        keys = self.keys(SPARES)
        assert len(keys) == 4
        return keys

    async def readmit(self) -> None:
        await self.run("cluster remove")
        self.joining_token = await new_token(self)

    def data(self, name: str) -> dict[str, str]:
        return self.cluster.call("GET", f"{SECRETS}/{name}")[1].get("data", {})

    def keys(self, names: tuple[str, str] = OWN) -> dict[str, str]:
        return {entry: text for name in names for entry, text in self.data(name).items() if entry.endswith(".key")}

    def overwrite(self, name: str, data: dict[str, str]) -> None:
        secret = self.cluster.call("GET", f"{SECRETS}/{name}")[1]
        assert self.cluster.call("PUT", f"{SECRETS}/{name}", secret | {"data": data})[0] == 200

    def delete(self, *names: str) -> None:
        for name in names:
            assert self.cluster.call("DELETE", f"{SECRETS}/{name}")[0] == 200

    def warns(self) -> bool:
        return self.cluster.call("GET", WARNINGS)[0] == 200

    async def doctor(self) -> Finding:
        findings = await check_cluster(self.connect(self.cluster.kubeconfig()), BootClock(), "metallb-system")
        (finding,) = (each for each in findings if each.part == "keys")
        return finding

    def remove_node_namespace(self) -> None:
        """In place of the controller manager."""
        path = f"/api/v1/namespaces/{NODES}"
        self.cluster.call("DELETE", path)
        self.cluster.call("PUT", f"{path}/finalize", self.cluster.call("GET", path)[1] | {"spec": {"finalizers": []}})


@pytest.fixture
async def site(cluster: ControlPlane, server: tuple[Path, EtcdCluster]) -> AsyncIterator[Deployed]:
    async with Deployed(*server) as made:
        made.cluster = cluster
        await made.readmit()
        yield made
    cluster.kubectl("delete", KINDS, "--all-namespaces", LABEL, "--wait=false")
    cluster.kubectl("delete", "secrets,configmaps,eg", "--all", f"--namespace={SYSTEM}", "--wait=false")
    made.remove_node_namespace()


@pytest.mark.parametrize("options", [(), FORCE], ids=["plain", "forced"])
async def test_keys_survive_an_upgrade_from_the_previous_release_and_a_rollback(
    site: Deployed, tmp_path: Path, options: tuple[str, ...]
) -> None:
    keys = await site.install(released(PREVIOUS, tmp_path))
    site.cluster.kubectl("delete", "eg", "default")
    for command in (("upgrade", CHART), ("rollback", 1), ("upgrade", CHART)):
        site.helm(*command, *options)
        assert site.keys() == keys, command
        assert (await site.doctor()).word is (Severity.WARN if options else Severity.OK), "forcing empties the spares"
        await site.enroller().refresh()
        assert site.keys() == site.keys(SPARES) == keys, command
    assert site.cluster.get("eg")["items"] == [], "the operator has deleted it"


@pytest.mark.parametrize(("version", "options"), [("0.4.0", FORCE), ("0.5.0", FORCE), ("0.5.0", ())])
async def test_keys_that_only_the_spares_have_survive_an_upgrade(
    site: Deployed, tmp_path: Path, version: str, options: tuple[str, ...]
) -> None:
    site.helm("install", released(version, tmp_path), "--skip-crds")
    keys = await site.join_with_spares_only()
    assert (site.keys(), (await site.doctor()).word) == ({}, Severity.WARN)
    site.cluster.kubectl("delete", "eg", "default")
    for _ in range(2):
        site.helm("upgrade", CHART, *options)
        assert site.keys() == keys
    await site.enroller().refresh()
    assert (await site.doctor()).word is Severity.OK
    assert site.cluster.get("eg")["items"] == [], "the operator has deleted it"


async def test_a_forced_upgrade_keeps_a_later_key_that_only_the_spare_has(site: Deployed) -> None:
    """That is what a cluster has that returned to 0.5.0 and then joined again."""
    first = await site.install()
    outdated = {name: site.data(name) for name in OWN}
    await site.readmit()
    await site.enroller().refresh()
    for name, data in outdated.items():
        site.overwrite(name, data)
    second = site.keys(SPARES)
    assert second != first == site.keys()
    site.helm("upgrade", CHART, *FORCE)
    assert site.keys() == second


async def test_a_reinstallation_has_the_same_keys_and_an_edge_gateway(site: Deployed) -> None:
    keys = await site.install()
    site.cluster.kubectl("delete", "eg", "default")
    site.helm("uninstall", "--no-hooks")
    site.remove_node_namespace()
    assert await site.install() == keys
    assert site.cluster.get("eg", "default")


async def test_rendered_manifests_migrate_while_pruning(site: Deployed, tmp_path: Path) -> None:
    def apply(chart: Path) -> None:
        site.cluster.kubectl("apply", "--prune", LABEL, "--filename=-", given=site.helm("template", chart))

    apply(released("0.5.0", tmp_path))
    keys = await site.join_with_spares_only()
    apply(CHART)
    await site.enroller().refresh()
    assert site.keys() == keys


def altered(wanted: Any, live: Any, path: str) -> Iterator[str]:
    """The fields that the API server has dropped or rewritten. Argo CD would show them as drift."""
    if isinstance(wanted, dict) and isinstance(live, dict):
        for key, value in wanted.items():
            yield from altered(value, live.get(key, "absent"), f"{path}.{key}")
    elif isinstance(wanted, list) and isinstance(live, list) and len(wanted) == len(live):
        for pair in zip(wanted, live, strict=True):
            yield from altered(*pair, f"{path}[]")
    elif wanted != live:
        yield f"{path}: {wanted} became {live}"


@pytest.mark.parametrize("side", ["--server-side=false", "--server-side=true"])
async def test_applying_pruning_and_replacing_again_changes_nothing(site: Deployed, side: str) -> None:
    render = ("template", CHART, "--include-crds", f"--api-versions={MUTATING}", *EVERYTHING)
    text = site.helm(*render)
    assert site.helm(*render) == text
    wanted = [each for each in yaml.safe_load_all(text) if each]

    def kubectl(*words: str) -> str:
        done = site.cluster.run(*words, "--filename=-", given=text)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def state() -> list[object]:
        workloads = site.cluster.get(WORKLOADS, "--all-namespaces")["items"]
        own = [site.cluster.call("GET", f"{SECRETS}/{name}") for name in OWN]
        return [*own, *((each["metadata"]["uid"], each["spec"]) for each in workloads)]

    kubectl("apply", side)
    await site.enroller().refresh()
    before = state()
    live = json.loads(kubectl("get", "--output=json"))["items"]
    assert list(altered(wanted, live, "")) == []
    kubectl("diff", side)
    prune = ("--prune", LABEL) if side.endswith("false") else ()  # kubectl prunes by label only on the client side
    assert "pruned" not in kubectl("apply", side, *prune)
    assert json.loads(kubectl("get", "--output=json"))["items"] == live
    kubectl("replace")
    assert state() == before
    await site.enroller().refresh()
    assert state() == before
    assert site.keys(SPARES) == site.keys()


async def test_users_objects_do_not_drift_and_pass_on_no_tracking_label(
    cluster: ControlPlane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tracking = {"labels": {"app.kubernetes.io/instance": "tracked"}}
    tracking["annotations"] = {"argocd.argoproj.io/tracking-id": "tracked"}
    mine = ((GROUPS, "group", GROUP), (POOLS, "web", WEB))
    text = yaml.safe_dump_all(
        {"apiVersion": kind.api_version, "kind": kind.kind, "metadata": {"name": name, **tracking}, "spec": spec}
        for kind, name, spec in mine
    )
    cluster.kubectl("apply", "--server-side", "--filename=-", given=text)
    try:
        async with running_operator(cluster.kubeconfig(), tmp_path, monkeypatch) as operator:
            await operator.start()
            for kind, name in ((ROUTES, "web"), (PEERS, "gw-a")):
                assert "tracked" not in str(await operator.until(kind, name, bool, "it is derived"))
            await operator.until(POOLS, "web", ready, "it is served")
            before = operator.orchestrators.state()
            await asyncio.to_thread(cluster.kubectl, "replace", "--filename=-", given=text)
            for kind, name, spec in mine:
                found = await operator.until(kind, name, lambda x: "finalizers" in x["metadata"], "a new finalizer")
                assert (found["spec"], found["metadata"]["generation"]) == (spec, 1)
            assert operator.orchestrators.state() == before
        cluster.kubectl("diff", "--server-side", "--filename=-", given=text)
    finally:
        await delete_all_objects(cluster.kubeconfig())


def test_no_sync_runs_an_uninstall_job() -> None:
    """Argo CD runs Helm's hooks for install and upgrade on each sync, and kubectl applies all that is rendered."""
    plain = objects("--set=server=203.0.113.10")
    assert "helm.sh/hook" not in json.dumps(plain)
    hooks = [each for each in objects("--set=server=203.0.113.10,uninstallHooks=true") if each not in plain]
    assert {each["metadata"]["annotations"]["helm.sh/hook"] for each in hooks} == {"pre-delete"}
    assert "argocd" not in json.dumps(hooks)


async def test_a_running_enroller_restores_all_secrets_from_memory(site: Deployed) -> None:
    keys = await site.install()
    site.requests.clear()
    async with site.enroller_running():
        await asyncio.to_thread(until, lambda: site.requests, "the enroller's start", 90)
        for garbled in (False, True):
            for layout in (IDENTITY, LOGINS):
                site.overwrite(layout.spare, dict.fromkeys(layout.required, "eA==") if garbled else {})
            site.delete(*OWN)
            await asyncio.to_thread(until, lambda: site.keys() == site.keys(SPARES) == keys, "the keys' return", 90)


async def test_spares_need_no_server_and_lost_logins_are_reported_until_it_is_back(site: Deployed) -> None:
    keys = await site.install()
    closed = site.enter_context(socket.socket())
    closed.bind((HOST, 0))
    down = JoinClient(*closed.getsockname())
    site.delete(*OWN)
    async with site.enroller_running(down):
        await asyncio.to_thread(until, lambda: site.keys() == keys, "the keys' return", 90)
    site.delete(LOGINS.name, LOGINS.spare)
    assert (await site.doctor()).word is Severity.FAIL
    async with site.enroller_running(down):
        await asyncio.to_thread(until, site.warns, "a warning", 90)
    assert "no orchestrator can start (no bgplb server answers" in (await site.doctor()).text
    async with site.enroller_running():
        await asyncio.to_thread(until, lambda: not site.warns(), "the warning's end", 90)
    assert (await site.doctor()).word is Severity.OK


async def test_a_lost_key_is_reported_and_both_fixes_work(site: Deployed, tmp_path: Path) -> None:
    keys = await site.install()
    person = GuideRunner(site.cluster, tmp_path)
    back_up, restore = read_page("docs/guides/gitops.md").section("A lost Secret").blocks("sh")
    person.type(back_up)
    site.delete(IDENTITY.name, IDENTITY.spare)
    assert "bgplb cluster remove" in (await site.doctor()).cure
    async with site.enroller_running():
        await asyncio.to_thread(until, site.warns, "a warning", 90)
        finding = await site.doctor()
        assert (finding.word, "bgplb cluster remove" in finding.cure) == (Severity.FAIL, True)
        person.type(restore)
        await asyncio.to_thread(until, lambda: not site.warns(), "the warning's end", 90)
    assert site.keys() == keys

    site.delete(IDENTITY.name)
    await site.readmit()
    await site.enroller().refresh()
    assert (await site.doctor()).word is Severity.OK


async def test_an_outdated_copy_never_replaces_the_key_that_the_server_knows(site: Deployed) -> None:
    await site.install()
    outdated = [site.data(name) for name in OWN]
    await site.readmit()
    await site.enroller().refresh()
    keys = site.keys()
    for names in (OWN, SPARES):
        for name, data in zip(names, outdated, strict=True):
            site.overwrite(name, data)
        await site.enroller().refresh()
        assert site.keys() == site.keys(SPARES) == keys


async def test_the_enroller_may_create_only_its_own_opaque_secrets(site: Deployed) -> None:
    site.helm("install", CHART)
    login = site.cluster.account_kubeconfig(SYSTEM, "bgplb-enroller")

    def refusal(name: str, kind: str) -> str:
        metadata = {"name": name, "namespace": SYSTEM, "annotations": {"kubernetes.io/service-account.name": "other"}}
        given = json.dumps({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "type": kind})
        return site.cluster.run("apply", "--server-side", "--dry-run=server", "-f-", given=given, config=login).stderr

    token = "kubernetes.io/service-account-token"
    await asyncio.to_thread(
        until, lambda: all("must be Opaque" in refusal(name, token) for name in OWN), "the policy", 90
    )
    assert refusal(IDENTITY.name, "Opaque") == ""
    assert "forbidden" in refusal("other", "Opaque")
    for call in ("get secrets", "create secret generic other", "create configmap other", "delete secret cluster-key"):
        with pytest.raises(Refused, match="forbidden"):
            site.cluster.kubectl(*call.split(), f"--namespace={SYSTEM}", config=login)
