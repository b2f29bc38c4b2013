"""`bgplb doctor --kubeconfig` finds the settings that k3s, Talos, Calico and Cilium lack."""

import json
import shlex
from pathlib import Path
from typing import Any

import msgspec
import pytest
from typer.testing import CliRunner

from fsm.health import platform_settings as settings
from orchestrator.cli.environment import Environment
from orchestrator.cli.main import app
from orchestrator.doctor.platforms import AgentSettings, Item, Platform, check_platform
from tests.contract.kubernetes.chart import objects
from tests.contract.kubernetes.platforms import REPLACEMENT, cilium_config, daemon_set, k3s, node
from tests.support.kubernetes.cluster import ControlPlane
from tests.support.repository.pages import read_page

EBPF = {"bpfEnabled": True, "bpfL3IfacePattern": "^wg0$|^bgplb-e.*"}
TWO_EDGES = [{"edges": [{}, {}]}]


def nodes(*items: dict[str, Any], **fields: Any) -> Platform:
    return Platform(msgspec.convert(items, list[Item]), **fields)


def calico(felix: dict[str, Any], env: str = "A=", version: str = "v3.31.7", **fields: Any) -> Platform:
    name, _, value = env.partition("=")
    container = {"image": f"calico/node:{version}", "env": [{"name": name, "value": value}]}
    return Platform(calico=container, felix={"default": felix}, **fields)


def cilium(config: dict[str, str], **fields: Any) -> Platform:
    return Platform(cilium=REPLACEMENT | config, **fields)


TALOS = node({}, system="Talos (v1.11.0)")
CASES = [
    (nodes(node({})), None),
    (nodes(k3s("server --disable traefik")), settings.K3S_SERVICELB),
    (nodes(k3s("server --disable traefik,servicelb"), k3s("agent")), None),
    (nodes(k3s("server --disable servicelb --disable traefik")), None),
    (nodes(node({"k3s.io/node-args": "{"})), settings.K3S_SERVICELB),
    (nodes(node({}, "10.77.0.1")), settings.KUBELET_NODE_ADDRESS),
    (nodes(node({}, "10.77.0.1"), groups=[{"tunnel": {"ipv4": "10.99.0.0/16"}}]), None),
    (nodes(node({}, "10.77.0.1", "Talos (v1.11.0)")), settings.TALOS_NODE_ADDRESS),
    (nodes(node({"projectcalico.org/IPv6Address": "fd77::1/127"})), settings.CALICO_NODE_ADDRESS),
    (nodes(node({"projectcalico.org/IPv4Address": "10.10.0.12/8"})), None),
    (nodes(node({"flannel.alpha.coreos.com/public-ip": "10.77.1.1"})), settings.FLANNEL_NODE_ADDRESS),
    (nodes(TALOS, cilium={}), None),
    (nodes(TALOS, cilium={}, groups=TWO_EDGES), settings.TALOS_MARKS),
    (nodes(TALOS, cilium={}, groups=TWO_EDGES, agents=AgentSettings(marks={"mask": 15})), None),
    (calico({}, version="v3.32.0"), None),
    (calico({}, "IP_AUTODETECTION_METHOD=cidr=192.168.0.0/16, 10.0.0.0/8"), settings.CALICO_NODE_ADDRESS),
    (calico({}, "IP_AUTODETECTION_METHOD=cidr=10.10.0.0/24"), None),
    (calico({}, "IP6_AUTODETECTION_METHOD=interface=eth.*,b.*"), settings.CALICO_NODE_ADDRESS),
    (calico({}, "IP_AUTODETECTION_METHOD=interface=eth.*"), None),
    (calico({"mtuIfacePattern": ".*"}), settings.CALICO_MTU),
    (calico({"mtuIfacePattern": r"\pL"}), "compare it with docs/guides/calico.md"),
    (calico({"bpfEnabled": False}, "FELIX_BPFENABLED=true"), settings.CALICO_TUNNELS),
    (calico(EBPF | {"bpfL3IfacePattern": "bgplb-e0"}, groups=TWO_EDGES), settings.CALICO_TUNNELS),
    (Platform(gateways=["a", "b"], calico={}, felix={"node.b": {"bpfEnabled": True}}), settings.CALICO_TUNNELS),
    (calico(EBPF, version="v3.32.1"), settings.CALICO_PORT),
    (calico(EBPF, version="v3.32.10"), None),
    (calico(EBPF, version="v3.32.1", groups=[{"tunnel": {"portBase": 51830}}]), None),
    (cilium({}), None),
    (cilium({"devices": "eth+"}), settings.CILIUM_TUNNELS),
    (cilium({"devices": "!bgplb+ +"}), settings.CILIUM_TUNNELS),
    (cilium({"devices": "eth+ bgplb-e+"}), None),
    (cilium({"devices": "eth+", "force-device-detection": "true"}), None),
    (cilium({"devices": "eth+", "kube-proxy-replacement": "false"}), None),
    (cilium({"bpf-lb-mode": "hybrid"}), settings.CILIUM_DSR),
    (cilium({"bpf-lb-acceleration": "native"}), settings.CILIUM_XDP),
    (cilium({"enable-bpf-tproxy": "true", "enable-gateway-api": "true"}), settings.CILIUM_TPROXY),
]


@pytest.mark.parametrize(("platform", "setting"), CASES)
def test_doctor_names_only_the_missing_setting(platform: Platform, setting: str | None) -> None:
    fixes = [each.cure for each in check_platform(platform) if each.cure not in ("", settings.TALOS_FIREWALL)]
    assert [fix.rpartition("otherwise ")[2] for fix in fixes] == ([setting] if setting else [])


@pytest.mark.parametrize("name", [name for name in vars(settings) if name.isupper()])
def test_the_page_of_a_setting_has_its_names_and_values(name: str) -> None:
    fix, _, page = getattr(settings, name).rpartition("; see ")
    assert [word for word in fix.split("`")[1::2] if word not in read_page(page).text] == []


FELIX_CRD = """
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: felixconfigurations.crd.projectcalico.org}
spec:
  group: crd.projectcalico.org
  scope: Cluster
  names: {kind: FelixConfiguration, plural: felixconfigurations}
  versions:
    - name: v1
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
"""
FELIX = {"apiVersion": "crd.projectcalico.org/v1", "kind": "FelixConfiguration", "metadata": {"name": "default"}}


@pytest.mark.slow
def test_doctor_checks_a_cluster_before_and_after_the_installation(
    own_kubernetes: ControlPlane, tmp_path: Path
) -> None:
    cluster = own_kubernetes

    def doctor(user: str = "admin") -> dict[str, tuple[str, str]]:
        words = ["doctor", f"--kubeconfig={cluster.kubeconfig(user)}", "--output=json"]
        done = CliRunner().invoke(app, words, obj=Environment(etc=tmp_path), catch_exceptions=False)
        return {each["part"]: (each["word"], each["cure"]) for each in json.loads(done.stdout)["findings"]}

    plugins = ("k3s", "Calico", "Cilium")
    assert not doctor().keys() & {*plugins, "platform"}
    cluster.kubectl("apply", "-f", "-", given=FELIX_CRD)
    cluster.kubectl("wait", "--for=condition=Established", "crd", "--all")
    cluster.apply(
        *(k3s("server"), daemon_set("calico-node"), FELIX | {"spec": {"bpfEnabled": True}}),
        *(daemon_set("cilium-agent"), cilium_config({"devices": "eth0"}), cilium_config({}, "default")),
    )
    fixes = settings.K3S_SERVICELB, settings.CALICO_TUNNELS, settings.CILIUM_TUNNELS
    assert list(map(doctor().get, plugins)) == [("FAIL", fix) for fix in fixes]
    assert doctor("nobody")["platform"][0] == "skipped"

    (patch,) = read_page("docs/guides/calico.md").section("The eBPF data plane").blocks("sh")
    cluster.kubectl(*shlex.split(patch)[1:])
    cluster.apply(k3s("server --disable servicelb"), cilium_config({"devices": "eth0 bgplb-e+"}))
    assert list(map(doctor().get, plugins)) == [("ok", "")] * 3

    cluster.kubectl("create", "service", "loadbalancer", "web", "--tcp=80")
    for allowed, finding in (("0.0.0.0/0", settings.CALICO_RANGES), ("0.0.0.0/1", "")):
        cluster.kubectl("patch", "service/web", "-p", json.dumps({"spec": {"loadBalancerSourceRanges": [allowed]}}))
        assert doctor()["Calico"][1] == finding

    cluster.install_crds()
    chart = objects("--set=server=203.0.113.10,gateways.config.wireguard.interface_prefix=lb-")
    wanted = (("Namespace", "bgplb-nodes"), ("ConfigMap", "gateway"))
    cluster.apply(*(each for each in chart if (each["kind"], each["metadata"]["name"]) in wanted))
    assert "`lb-e+`" in doctor()["Cilium"][1]
