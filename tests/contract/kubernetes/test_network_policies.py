"""The chart's NetworkPolicies cover each of its pods, and allow only what that pod needs."""

import re
import shutil
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.contract.kubernetes.chart import ALL_PODS, CHART, SERVER, helm, objects
from tests.support.kubernetes.cluster import ControlPlane

pytestmark = pytest.mark.slow

ENABLED = "--set=networkPolicies.enabled=true"
NARROWED = (
    "networkPolicies.apiServerPorts={16443},networkPolicies.apiServerCIDRs={10.0.0.0/29},"
    "networkPolicies.serverCIDRs={203.0.113.10/32,2001:db8::1/128}"
)
PROMETHEUS = "networkPolicies.metricsFrom[0].podSelector.matchLabels.app=prometheus"
API = {"TCP 443", "TCP 6443"}
DNS = {"UDP 53", "TCP 53"}
RECEIVERS = {"TCP 25", "TCP 80", "TCP 443", "TCP 465", "TCP 587"}
WORKLOADS = ("CronJob", "DaemonSet", "Deployment", "Job", "Pod", "ReplicaSet", "StatefulSet")


def policies(values: str) -> dict[str, Any]:
    found = objects(ENABLED, f"--set={values}")
    return {each["metadata"]["name"]: each for each in found if each["kind"] == "NetworkPolicy"}


def egress(values: str, pod: str) -> set[str]:
    """What a pod may reach, as `PROTOCOL PORTS [CIDR]`."""
    allowed = set()
    for rule in policies(values)[f"bgplb-{pod}"]["spec"]["egress"]:
        cidrs = [peer["ipBlock"]["cidr"] for peer in rule.get("to", ())] or [""]
        for port in rule["ports"]:
            numbers = "-".join(str(port[key]) for key in ("port", "endPort") if key in port)
            allowed |= {f"{port['protocol']} {numbers} {cidr}".strip() for cidr in cidrs}
    return allowed


def test_policies_are_off_by_default() -> None:
    assert "NetworkPolicy" not in {each["kind"] for each in objects(f"--set={ALL_PODS}")}


def test_these_tests_render_every_workload_of_the_chart(tmp_path: Path) -> None:
    """A workload behind a new value would escape the next test. Add that value to ALL_PODS."""
    copy = shutil.copytree(CHART, tmp_path / "chart")
    markers = set()
    for template in (copy / "templates").rglob("*.*"):
        lines = template.read_text().splitlines()
        for index, line in enumerate(lines):
            if line.strip().startswith("containers:"):
                marker = f"# workload {template.name}:{index + 1}"
                markers.add(marker)
                lines[index] = f"{marker}\n{line}"
        template.write_text("\n".join(lines))
    rendered = helm("template", str(copy), f"--set={ALL_PODS}").stdout
    assert set(re.findall(r"# workload \S+", rendered)) == markers != set()


@pytest.mark.parametrize(
    "values",
    [ALL_PODS, f"{ALL_PODS},gateways.inPods=false", f"{SERVER},gateways.inPods=false", "nodes=false", "nodes=true"],
)
def test_each_pod_outside_the_hosts_network_has_a_policy_and_each_policy_a_pod(values: str) -> None:
    needed = set()
    for workload in (each for each in objects(ENABLED, f"--set={values}") if each["kind"] in WORKLOADS):
        pod = workload["spec"].get("jobTemplate", workload)["spec"].get("template", workload)
        if not pod["spec"].get("hostNetwork"):
            needed.add((workload["metadata"]["namespace"], pod["metadata"]["labels"]["app.kubernetes.io/name"]))
            hooks = workload["metadata"].get("annotations", {}).get("helm.sh/hook", "")
            assert not re.search("pre-install|pre-upgrade|post-delete", hooks), "the policies may not exist then"
    covered = set()
    for name, policy in policies(values).items():
        assert policy["spec"]["podSelector"] == {"matchLabels": {"app.kubernetes.io/name": name}}
        assert policy["spec"]["policyTypes"] == ["Ingress", "Egress"]
        covered.add((policy["metadata"]["namespace"], name))
    assert covered == needed


@pytest.mark.parametrize(
    ("values", "pod", "beside_the_api"),
    [
        (SERVER, "enrolment", set()),
        (f"{SERVER},uninstallHooks=false", "uninstall", set()),
        (ALL_PODS, "compute-enrolment", set()),
        (SERVER, "enroller", DNS | {"TCP 7443"}),
        ("server=edge.example.net:8443", "enroller", DNS | {"TCP 8443"}),
        ("server=2001:db8::1", "enroller", DNS | {"TCP 7443"}),
        ("server=[2001:db8::1]:8", "enroller", DNS | {"TCP 8"}),
        ("nodes=true", "enroller", DNS | {"TCP 2379"}),
        ("nodes=true", "orchestrator", DNS | RECEIVERS | {"TCP 2379"}),
        (SERVER, "orchestrator", DNS | {"TCP 2379"}),
        (f"{SERVER},notificationsSecret=mine", "orchestrator", DNS | RECEIVERS | {"TCP 2379"}),
        (
            SERVER + ",gateways.etcdEndpoints={https://a.example.net:12379/,https://[2001:db8::2]:2379}",
            "orchestrator",
            DNS | {"TCP 12379", "TCP 2379"},
        ),
    ],
)
def test_pods_reach_only_their_ports_and_by_default_need_no_ip_block(
    values: str, pod: str, beside_the_api: set[str]
) -> None:
    assert egress(values, pod) == API | beside_the_api


def test_cidrs_narrow_the_rules_and_let_orchestrators_probe_the_servers_ports() -> None:
    values = f"{SERVER},{NARROWED}"
    api = {"TCP 16443 10.0.0.0/29"}
    assert egress(values, "enrolment") == api
    assert egress(values, "enroller") == api | DNS | {"TCP 7443 203.0.113.10/32", "TCP 7443 2001:db8::1/128"}
    assert egress(values, "orchestrator") == api | DNS | {"TCP 1-65535 203.0.113.10/32", "TCP 1-65535 2001:db8::1/128"}


def test_an_empty_list_of_notification_ports_opens_none() -> None:
    found = objects(ENABLED, "--set-json=networkPolicies.notificationPorts=[]")
    assert policies(SERVER)["bgplb-orchestrator"] in found


@pytest.mark.parametrize(
    ("option", "peer"),
    [
        ("podMonitor.enabled=false", None),
        ("podMonitor.enabled=true", {"namespaceSelector": {}}),
        ("prometheusNamespace=mon", {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "mon"}}}),
        (PROMETHEUS, {"podSelector": {"matchLabels": {"app": "prometheus"}}}),
    ],
)
def test_only_the_orchestrators_metrics_are_open(option: str, peer: dict[str, Any] | None) -> None:
    ingress = {name: each["spec"].get("ingress") for name, each in policies(f"{SERVER},{option}").items()}
    expected = [{"ports": [{"protocol": "TCP", "port": 9177}], "from": [peer]}] if peer else None
    assert ingress.pop("bgplb-orchestrator") == expected
    assert not any(ingress.values())


def test_policies_are_the_same_with_reused_values_that_lack_them(tmp_path: Path) -> None:
    copy = shutil.copytree(CHART, tmp_path / "chart")
    values = yaml.safe_load((CHART / "values.yaml").read_text())
    del values["networkPolicies"]
    (copy / "values.yaml").write_text(yaml.safe_dump(values))
    old, new = (helm("template", str(chart), ENABLED, "--set=nodes=true").stdout for chart in (copy, CHART))
    assert old == new != ""


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("apiServerPorts", "[]"),
        ("notificationPorts", "[65536]"),
        ("serverCIDRs", '["203.0.113.10"]'),
        ("apiServerCIDRs", '["10.0.0.1/33"]'),
        ("metricsFrom", '[{"namespaceSelector": {"name": "monitoring"}}]'),
    ],
)
def test_an_invalid_value_is_named(field: str, value: str) -> None:
    done = helm("template", str(CHART), f"--set-json=networkPolicies.{field}={value}")
    assert done.returncode != 0
    assert f"at '/networkPolicies/{field}" in done.stderr


@pytest.mark.parametrize("values", [ALL_PODS, f"{ALL_PODS},{NARROWED},{PROMETHEUS}"])
def test_the_api_server_stores_the_policies_as_rendered(accounts: ControlPlane, values: str) -> None:
    """A default or a dropped empty list would show as drift in a GitOps tool."""
    rendered = list(policies(values).values())
    stored = accounts.kubectl("apply", "--dry-run=server", "-o", "yaml", "-f", "-", given=yaml.safe_dump_all(rendered))
    assert [each["spec"] for each in yaml.safe_load(stored)["items"]] == [each["spec"] for each in rendered]
