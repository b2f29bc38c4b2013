"""MetalLB's class, and what doctor says about the Services of other load balancers."""

import asyncio
import json
import re
import shlex
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import yaml
from bgplb_lab import cluster as lab_cluster
from bgplb_lab import metallb
from typer.testing import CliRunner

from orchestrator.cli.environment import Environment
from orchestrator.cli.main import app
from orchestrator.doctor.balancers import BalancerChecks, Balancers
from orchestrator.kube.api.resources import BasicMetadata, Metadata, Object
from orchestrator.kube.metallb.classes import RECOMMENDED_CLASS
from orchestrator.kube.metallb.ownership import MANAGED_LABELS
from orchestrator.kube.services.service import ADDRESSES_ANNOTATION, POOL_ANNOTATION, Service
from tests.contract.kubernetes.admitted_objects import advertisement
from tests.contract.kubernetes.chart import objects
from tests.contract.kubernetes.metallb import serve as serve_by_metallb
from tests.contract.kubernetes.operators import running_operator
from tests.contract.kubernetes.platforms import cilium_config, daemon_set, k3s
from tests.support.kubernetes.cluster import ControlPlane
from tests.support.kubernetes.kubectl import OURS, address, annotations
from tests.support.pinned import pinned
from tests.support.repository.pages import pages, read_page
from tests.support.waiting import until

pytestmark = pytest.mark.slow

PAGE = read_page("docs/guides/load-balancers.md")


@pytest.mark.quick
def test_the_lab_runs_metallb_with_the_manuals_values() -> None:
    (values,) = map(yaml.safe_load, read_page("docs/start/kubernetes.md").section("MetalLB").blocks("yaml"))
    assert values == metallb.VALUES
    outside_a_pod = ("-kubeconfig", "-namespace", "-port", "-disable-cert-rotation")
    options = [each for each in lab_cluster.METALLB.argv if each.startswith("-") and not each.startswith(outside_a_pod)]
    assert options == [f"-lb-class={RECOMMENDED_CLASS}"]


def test_the_manual_installs_the_metallb_chart_that_the_tests_use() -> None:
    version = yaml.safe_load(Path(pinned("metallb-chart"), "Chart.yaml").read_text())["version"]
    command = f"helm install {metallb.RELEASE} metallb/metallb --version {version} --namespace {metallb.NAMESPACE} "
    assert command in read_page("docs/start/kubernetes.md").section("MetalLB").text


@pytest.mark.quick
def test_every_service_in_the_manual_has_metallbs_class() -> None:
    blocks = [block for page in pages() for language in ("sh", "yaml") for block in page.blocks(language)]
    services = [block for block in blocks if re.search(r'type"?: "?LoadBalancer|/eip-pool"?:', block)]
    assert services
    assert [block for block in services if RECOMMENDED_CLASS not in block] == []


def shop(given: str = "", **fields: Any) -> Service:
    return Service(BasicMetadata("shop", "default", "uid"), addresses=frozenset(given.split()), **fields)


PUBLIC = Object(Metadata(labels=dict(MANAGED_LABELS)), {"addresses": ["192.0.2.0/26"]})
LAN = Object(spec={"addresses": ["nonsense", "10.10.0.100 - 10.10.0.110"]})
CLASSLESS = Balancers(controllers={"lb": ""}, namespace="lb", address_pools=[PUBLIC, LAN], eip_pools=[PUBLIC])
CLASSED = replace(CLASSLESS, controllers={"lb": "mine"})
ONLY_PUBLIC = replace(CLASSLESS, address_pools=[PUBLIC])


@pytest.mark.quick
@pytest.mark.parametrize(
    ("cluster", "service", "said"),
    [
        (Balancers(controllers={}), shop("10.10.0.9"), "warn found no MetalLB"),
        (Balancers(controllers={}), shop("10.10.0.9", allocated=True), "warn found no MetalLB"),
        (Balancers(controllers={}), shop("10.10.0.9", balancer="other"), ""),
        (Balancers(controllers=None), shop("10.10.0.9"), ""),
        (CLASSLESS, shop("10.10.0.9"), "FAIL MetalLB erases"),
        (CLASSLESS, shop(), "warn MetalLB gives no address"),
        (CLASSLESS, shop("10.10.0.9", balancer="other"), ""),
        (CLASSLESS, shop("10.10.0.100", allocated=True), ""),
        (CLASSLESS, shop(pool="web", balancer="mine"), "FAIL MetalLB serves only Services with no loadBalancerClass"),
        (CLASSLESS, shop("192.0.2.1", allocated=True), "warn an EIPPool publishes"),
        (CLASSLESS, shop("192.0.2.1", allocated=True, metallb_pool="web"), ""),
        (ONLY_PUBLIC, shop("192.0.2.1", allocated=True), ""),
        (replace(ONLY_PUBLIC, cleared=frozenset({"uid"})), shop("192.0.2.1", allocated=True), "warn an EIPPool"),
        (replace(CLASSLESS, cleared=frozenset({"uid"})), shop("10.10.0.100", allocated=True), ""),
        (replace(CLASSLESS, rivals=["kube-vip"]), shop(pool="web"), "FAIL MetalLB competes with kube-vip"),
        (replace(CLASSED, rivals=["kube-vip"]), shop("10.10.0.9"), ""),
        (CLASSED, shop(), ""),
        (CLASSED, shop("192.0.2.1"), "FAIL an EIPPool includes"),
        (CLASSED, shop("10.10.0.100", allocated=True), "FAIL MetalLB serves only"),
        (replace(CLASSED, controllers={"lb": "mine", "second": ""}), shop("10.10.0.100", allocated=True), ""),
    ],
)
def test_doctor_names_a_service_only_if_it_is_harmed(cluster: Balancers, service: Service, said: str) -> None:
    findings = BalancerChecks(replace(cluster, services=[service])).harm(servicelb=False)
    alarms = [f"{each.word} {each.text}" for each in findings if each.word != "ok"]
    assert [each.startswith(said) and "default/shop" in each for each in alarms] == [True] * bool(said), alarms


@pytest.fixture
def doctor(own_kubernetes: ControlPlane, tmp_path: Path) -> Callable[[], str]:
    """Runs the command, and returns its warnings and failures about the cluster."""

    def run() -> str:
        words = ["doctor", f"--kubeconfig={own_kubernetes.kubeconfig()}", "--output=json"]
        done = CliRunner().invoke(app, words, obj=Environment(etc=tmp_path / "laptop"), catch_exceptions=False)
        parts = ("cluster", "load balancer", "metallb", "Service")
        found = (each for each in json.loads(done.stdout)["findings"] if each["part"] in parts)
        return "\n".join(f"{each['word']} {each['text']}" for each in found if each["word"] in ("warn", "FAIL"))

    return run


def serve(cluster: ControlPlane, name: str, pool: str = "", **ingress: str) -> None:
    """Create a Service without a class, and give it an address as another load balancer would."""
    metadata = {"name": name, "annotations": {POOL_ANNOTATION: pool} if pool else {}}
    spec = {"type": "LoadBalancer", "ports": [{"port": 80}]}
    assert cluster.call("POST", OURS.path, {"metadata": metadata, "spec": spec})[0] in (201, 409)
    if ingress:
        status = json.dumps({"status": {"loadBalancer": {"ingress": [ingress]}}})
        cluster.kubectl("patch", "service", name, "--subresource=status", "-p", status)


def deploy_metallb(cluster: ControlPlane, *options: str, namespace: str = "metallb-system") -> None:
    """Apply the Deployment of MetalLB's manifest. Without a kubelet, nothing starts."""
    documents = Path(pinned("metallb-manifest")).read_text().split("\n---\n")
    (deployment,) = (yaml.safe_load(each) for each in documents if "\nkind: Deployment\n" in each)
    deployment["metadata"]["namespace"] = namespace
    deployment["spec"]["template"]["spec"]["containers"][0]["args"] += options
    cluster.apply(deployment)


def test_doctor_predicts_the_addresses_that_metallb_erases(own_kubernetes: ControlPlane, doctor: Any) -> None:
    cluster = own_kubernetes
    assert doctor() == ""
    serve(cluster, "cloud", hostname="lb.example.net")
    serve(cluster, "lan", ip="10.10.0.9")
    both = "default/cloud (lb.example.net), default/lan (10.10.0.9)"
    assert doctor() == f"warn found no MetalLB; one without a class would erase the addresses of {both}"

    cluster.install_metallb()
    deploy_metallb(cluster, "--lb-class", RECOMMENDED_CLASS)
    assert doctor() == ""
    cluster.apply(k3s("server"), advertisement({}))
    assert doctor().splitlines() == [
        f"warn turning ServiceLB off removes the addresses of {both}",
        "warn L2Advertisement/all would also announce bgplb's pools",
    ]
    exclusion = yaml.safe_load(PAGE.section("An existing MetalLB").blocks("yaml")[0])
    cluster.apply(k3s("server --disable servicelb"), advertisement(exclusion))
    deploy_metallb(cluster)
    assert doctor() == f"FAIL MetalLB erases addresses outside its pools from {both}"

    cluster.apply(advertisement({"addresses": ["192.0.2.0/26"], "autoAssign": False}) | {"kind": "IPAddressPool"})
    cluster.start_metallb(lb_class="")
    erased = [
        "FAIL MetalLB erases addresses outside its pools from default/lan",
        "warn MetalLB gives no address to default/cloud, and erases any other",
    ]
    until(lambda: doctor().splitlines() == erased, within_s=60, interval_s=0.2)


CILIUM_CRD = """
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: ciliumloadbalancerippools.cilium.io}
spec:
  group: cilium.io
  scope: Cluster
  names: {kind: CiliumLoadBalancerIPPool, plural: ciliumloadbalancerippools}
  versions: [{name: v2alpha1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
"""


def kube_vip(*enabled: str) -> Any:
    made = daemon_set("kube-vip")
    env = [{"name": name, "value": "true"} for name in enabled]
    made["spec"]["template"]["spec"]["containers"][0] |= {"image": "kube-vip:v1.0.0", "env": env}
    return made


def test_doctor_finds_metallb_and_its_rivals_by_their_settings(own_kubernetes: ControlPlane, doctor: Any) -> None:
    cluster = own_kubernetes
    deploy_metallb(cluster, namespace="kube-system")
    cluster.apply(yaml.safe_load(CILIUM_CRD), daemon_set("cilium-agent"), cilium_config({}), kube_vip("cp_enable"))
    cluster.kubectl("wait", "--for=condition=Established", "crd", "--all")
    assert doctor() == "warn it runs in kube-system"
    pool = {"apiVersion": "cilium.io/v2alpha1", "kind": "CiliumLoadBalancerIPPool", "metadata": {"name": "lan"}}
    cluster.apply(pool, kube_vip("svc_enable"))
    assert "warn MetalLB competes with Cilium's LB-IPAM and kube-vip" in doctor()
    cluster.apply(cilium_config({"default-lb-service-ipam": "none"}), kube_vip("svc_enable", "lb_class_only"))
    assert doctor() == "warn it runs in kube-system"

    cluster.kubectl("create", "namespace", "bgplb-system")
    cluster.apply(*(each for each in objects("--set=nodes=true") if each["kind"] == "Deployment"))
    assert doctor() == "FAIL bgplb's CRDs are not installed"


async def test_a_classless_installation_works_and_moves_to_a_class_with_its_addresses(
    own_kubernetes: ControlPlane, doctor: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = own_kubernetes
    cluster.install_crds()
    cluster.install_metallb()
    cluster.apply(*(each for each in objects() if each["apiVersion"].startswith("admissionregistration.")))
    deploy_metallb(cluster)
    cluster.start_metallb(lb_class="")

    def give_metallb_a_class() -> None:
        cluster.kill("metallb-controller")
        deploy_metallb(cluster, f"--lb-class={RECOMMENDED_CLASS}")
        cluster.start_metallb()

    async with running_operator(cluster.kubeconfig(), tmp_path, monkeypatch) as operator:
        await operator.serving()
        for name in ("lower", "shop"):
            serve(cluster, name, "web")
            before = await operator.until(OURS, name, lambda found: ADDRESSES_ANNOTATION in annotations(found), "pin")
        await operator.delete(OURS, "lower")
        assert await asyncio.to_thread(doctor) == ""

        await asyncio.to_thread(give_metallb_a_class)
        assert "so it ignores default/shop (192.0.2.1)" in await asyncio.to_thread(doctor)
        for command in PAGE.section("Change a Service's class").blocks("sh")[0].splitlines():
            await asyncio.to_thread(cluster.kubectl, *shlex.split(command)[1:])
        after = await operator.until(OURS, "shop", address, "it has an address again")
        assert (address(after), after["spec"]["clusterIP"]) == ("192.0.2.1", before["spec"]["clusterIP"])
        assert await asyncio.to_thread(doctor) == ""


async def test_a_service_without_metallbs_class_is_told_so_even_if_it_is_the_first(
    own_kubernetes: ControlPlane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = own_kubernetes
    cluster.install_crds()
    cluster.install_metallb()
    cluster.start_metallb()
    serve(cluster, "pending", "web")
    serve(cluster, "taken", "web", ip="10.10.0.9")
    advice = f"recreate it with loadBalancerClass {RECOMMENDED_CLASS}"
    async with running_operator(cluster.kubeconfig(), tmp_path, monkeypatch) as operator:
        await operator.serving()
        for name in ("pending", "taken"):
            await operator.until(OURS, name, lambda found: f"manual's settings, {advice}" in str(found), "a guess")
        await serve_by_metallb(operator, "shop", "web")
        for name in ("pending", "taken"):
            await operator.until(OURS, name, lambda found: f"{advice}, as MetalLB expects" in str(found), "certainty")
