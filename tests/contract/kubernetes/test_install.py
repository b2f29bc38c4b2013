"""Runs the commands of docs/start/kubernetes.md and its manual setup on a real cluster."""

import asyncio
import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from orchestrator.client.errors import ExitCode
from orchestrator.site.join.access import KEYS
from tests.contract.kubernetes.guide import NODES, SYSTEM, GuideRunner
from tests.contract.kubernetes.pods import Pods
from tests.support.daemons.replicas import Orchestrators
from tests.support.etcd.cluster import EtcdCluster
from tests.support.etcd.cluster_site import is_refused
from tests.support.etcd.joinable_site import JoinableSite
from tests.support.etcd.server import PUBLIC, cluster_server, helm_values
from tests.support.kubernetes.cluster import ControlPlane, Refused
from tests.support.leader.model import other
from tests.support.repository.pages import install_steps, read_page
from tests.support.repository.sources import REPOSITORY
from tests.support.waiting import eventually, until

pytestmark = pytest.mark.slow

PAGE, MANUAL = read_page("docs/start/kubernetes.md"), read_page("docs/guides/kubernetes-manual.md")
RESTRICTED = "pod-security.kubernetes.io/enforce=restricted"


def test_kustomize_base_is_admitted_with_a_custom_image(accounts: ControlPlane, tmp_path: Path) -> None:
    """The page's own file, in a folder beside the clone's."""
    (tmp_path / "deploy").symlink_to(REPOSITORY / "deploy")
    (tmp_path / "cluster").mkdir()
    (file,) = [body for body in MANUAL.blocks("yaml") if "resources:" in body]
    (tmp_path / "cluster" / "kustomization.yaml").write_text(file)
    options = ("--server-side", "--force-conflicts", "--dry-run=server", "--output=yaml")
    found = accounts.kubectl("apply", *options, "-k", str(tmp_path / "cluster"))
    assert "image: registry.example.net/bgplb:VERSION" in found


async def fails_over(cluster: ControlPlane, orchestrators: Orchestrators) -> None:
    """Check that the pool moves and that an event reports it."""
    owner = orchestrators.state()[1] or ""
    orchestrators.world.power_cut(owner)
    await eventually(lambda: orchestrators.state() == ("ActiveHealthy", other(owner)), "it has moved")
    orchestrators.world.power_on(owner)
    words = ("events", "--namespace=default", "--field-selector=reason=Moved")
    async with asyncio.timeout(20):
        while not (await asyncio.to_thread(cluster.get, *words))["items"]:
            await asyncio.sleep(0.2)


async def admitted(cluster: ControlPlane) -> None:
    """Check that the orchestrators' pods are admitted where more privileged pods are rejected."""
    names: set[str] = set()
    async with asyncio.timeout(30):
        while not {"orch-1", "orch-2", "orch-3"} <= names:
            found = (await asyncio.to_thread(cluster.get, "pods", "--namespace=bgplb-system"))["items"]
            names = {each["metadata"]["name"] for each in found}
            await asyncio.sleep(0.2)
    with pytest.raises(Refused, match='violates PodSecurity "restricted'):
        cluster.kubectl("run", "other", "--image=other", "--namespace=bgplb-system", "--dry-run=server")


@pytest.fixture
def empty(own_kubernetes: ControlPlane) -> ControlPlane:
    """A cluster with three nodes and MetalLB, and nothing of ours."""
    own_kubernetes.start_controllers()
    own_kubernetes.install_metallb()
    own_kubernetes.start_metallb()
    for name in ("gw-a", "gw-b", "worker-1"):
        own_kubernetes.apply({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}})
    return own_kubernetes


@pytest.fixture
def etcd(tmp_path: Path) -> Iterator[EtcdCluster]:
    with cluster_server(tmp_path / "server") as made:
        yield made


async def usual_steps(cluster: ControlPlane, person: GuideRunner, site: JoinableSite, pods: Pods) -> None:
    """The server is real but has no edge agent, and the gateways get certificates but run no agent."""
    (install,), (label,) = install_steps()[3:5]
    install = install.replace("chart/bgplb-*.tgz", "deploy/kubernetes/chart")  # as under "From a clone"
    printed = await site.run("token create")
    hidden = re.sub(r"--set token=\S+", "--set-file token=/dev/stdin", printed.strip())
    assert re.sub(r"server=\S+", "server=SERVER", hidden.replace(" --set image=IMAGE", "")) == install
    token, endpoint = helm_values(printed)["token"], site.etcd.endpoints[0]
    install = f"echo {token} | {hidden.replace(PUBLIC, str(site.client))} --set gateways.etcdEndpoints[0]={endpoint}"
    await asyncio.to_thread(person.type, f"{install}\n{label}")
    pods.start("deployment/enroller", SYSTEM, "enroller")
    for node in ("gw-a", "gw-b"):
        pods.start("daemonset/enrolment", NODES, node, node)
    await asyncio.to_thread(until, lambda: pods.secret("orchestrator-logins"), "the orchestrators' logins", 90)
    pods.start("statefulset/orch", SYSTEM, "orch-1")
    for node, other_node in (("gw-a", "gw-b"), ("gw-b", "gw-a")):
        etc = pods.folder / node / "etc/bgplb"
        await asyncio.to_thread(until, (etc / "etcd.pem").exists, f"{node}'s certificate", 90)
        assert (etc / "ca.pem").read_bytes() == site.ca
        store = site.store((etc / "etcd.pem").read_text(), (etc / "etcd.key").read_text())
        assert [await is_refused(store, KEYS.heartbeat("node", name)) for name in (node, other_node)] == [False, True]
    status = json.loads(await site.run(f"status -o json --config {site.etc}/site/etcd-root.yaml", 1))
    assert [each["name"] for each in (*status["edges"], *status["gateways"])] == ["server", "gw-a", "gw-b"]
    assert "kubectl label node gw-a" in await site.run("gateway remove gw-a", ExitCode.REFUSED)
    assert "violate" not in cluster.run("label", "--dry-run=server", "namespace", SYSTEM, RESTRICTED).stderr

    secrets = {name: pods.secret(name) for name in ("cluster", "orchestrator-logins")}
    await asyncio.to_thread(person.type, install.replace("helm install", "helm upgrade") + " --set orchestrators=2")
    assert {name: pods.secret(name) for name in secrets} == secrets
    private = [(site.etc / f"site/pki/{name}.key").read_text() for name in ("ca", "root")]
    assert not [key for key in private for data in secrets.values() if key in data.values()]
    logs = "".join(pods.log(name) for name in ("enroller", "orch-1", "gw-a"))
    assert token.split(".")[1] not in logs
    assert "PRIVATE KEY" not in logs
    asked = f"auth can-i --as=system:serviceaccount:{SYSTEM}:bgplb-enroller --namespace={SYSTEM}"
    for call in ("get secret/join-token", "list secrets", "create secrets", "patch eg/other", "delete eg/default"):
        assert cluster.run(*f"{asked} {call}".split()).stdout.strip() == "no"

    await asyncio.to_thread(person.type, "kubectl delete --timeout=60s eg --all")
    await asyncio.to_thread(pods.stop)
    person.type(f"kubectl delete pods --all --force --namespace {NODES}")
    await asyncio.to_thread(person.type, f"helm uninstall bgplb --namespace {SYSTEM} --no-hooks --wait")
    assert pods.secret("cluster") == secrets["cluster"]
    await site.run("cluster remove")
    person.type("kubectl label node --all networking.example.net/gateway-")


@pytest.mark.timeout(400, func_only=True)
async def test_kubernetes_guide_installs_serves_and_uninstalls(
    empty: ControlPlane, etcd: EtcdCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """First the usual steps, then the manual setup. No pod or leader has other rights than the pages give it."""
    person, said, pods = GuideRunner(empty, tmp_path / "clone"), "", Pods(empty, tmp_path / "pods")
    uninstall = read_page("docs/guides/daily-kubernetes.md").section("Uninstall")
    check, *later = *PAGE.blocks("sh"), *uninstall.blocks("sh")
    assert "bgplb is not installed yet" in await asyncio.to_thread(person.type, check)
    async with JoinableSite(tmp_path / "server", etcd) as site:
        site.callback(pods.stop)
        await usual_steps(empty, person, site, pods)
    orchestrators = Orchestrators(tmp_path, monkeypatch)
    try:
        for block in (*MANUAL.blocks("sh"), *later):
            if "kubectl delete service" in block:
                await fails_over(empty, orchestrators)
            said += await asyncio.to_thread(person.type, block)
            if "> kubernetes.yaml" in block:
                await orchestrators.start("orch-1", kubernetes={"kubeconfig": str(person.folder / "kubernetes.yaml")})
            if "--set image" in block:
                await admitted(empty)
            if "kubectl label" in block and "gateway=true" in block:
                two = ("--for=jsonpath={.status.desiredNumberScheduled}=2", "--timeout=30s")
                empty.kubectl("wait", *two, "--namespace=bgplb-nodes", "daemonset/enrolment")
    finally:
        await orchestrators.close()
    shown = [line.split() for line in said.splitlines()]
    assert PAGE.blocks("text")[0].splitlines()[0].split() in shown
    assert re.search(r"^shop +LoadBalancer +\S+ +192\.0\.2\.\d+ ", said, re.MULTILINE)
    left = empty.kubectl("get", "crd,namespaces,clusterroles,roles,ipaddresspools.metallb.io", "--all-namespaces")
    assert "metallb" in left
    assert not re.findall(r".*(?:bgplb|networking\.example\.net|ipaddresspool.*web).*", left)
