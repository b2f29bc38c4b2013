"""The Helm chart is valid, and the kustomize base matches its rendered output."""

import importlib.util
import shutil
from pathlib import Path

import pytest
import yaml

from orchestrator.config.files import parse
from orchestrator.config.orchestrator import OrchestratorConfig
from orchestrator.notify import receivers
from orchestrator.process.http import PROBE_PATHS
from orchestrator.version import RELEASE
from tests.contract.kubernetes.chart import ALL_PODS, CHART, helm, objects
from tests.support.monitoring_files import ALERTS
from tests.support.pinned import pinned

pytestmark = [pytest.mark.slow, pytest.mark.smoke]


@pytest.mark.parametrize(("given", "expected"), [("", f"bgplb:{RELEASE}"), ("example.net/own:1", "example.net/own:1")])
def test_every_container_has_the_releases_image_unless_another_is_given(given: str, expected: str) -> None:
    pods = (
        x["spec"]["template"]["spec"]
        for x in objects(f"--set={ALL_PODS},image={given}")
        if "template" in x.get("spec", {})
    )
    assert {x["image"] for pod in pods for x in (*pod.get("initContainers", ()), *pod["containers"])} == {expected}


def test_chart_passes_helm_lint() -> None:
    done = helm("lint", "--strict", str(CHART))
    assert "0 chart(s) failed" in done.stdout, done.stdout + done.stderr


def test_kustomize_base_matches_the_rendered_chart() -> None:
    spec = importlib.util.spec_from_file_location("generate", CHART.parent / "generate.py")
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    base = (CHART.parent / "base" / "objects.yaml").read_text()
    assert base == module.rendered(pinned("helm"), CHART), "`make crds` renews it"


@pytest.mark.parametrize(
    ("option", "said"),
    [
        ("orchestrators=4", "at '/orchestrators': value must be one of 0, 1, 2, 3"),
        ("token=abc", "token: needs the value `server`"),
        ("server=https://edge.example.net", "at '/server'"),
        ("sessionAddressRanges=10.10.0.200-210", "sessionAddressRanges: needs the value `server`"),
        ("sessionAddressRanges=lan", "at '/sessionAddressRanges'"),
        ("sessionAddressRanges={10.10.0.200,10.10.0}", "at '/sessionAddressRanges/1'"),
        ("image.tag=1", "at '/image': got object, want string"),
        ("resources.limit.cpu=1", "additional properties 'limit' not allowed"),
        ("imagePullSecrets={registry}", "at '/imagePullSecrets/0'"),
        ("podMonitor.interval=often", "at '/podMonitor/interval'"),
        ("prometheusNamespace=Monitoring", "at '/prometheusNamespace'"),
        ("replicas=3", "additional properties 'replicas' not allowed"),
    ],
)
def test_invalid_chart_value_is_reported(option: str, said: str) -> None:
    done = helm("template", str(CHART), "--set", option)
    assert done.returncode != 0
    assert said in done.stderr


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ("", []),
        ("10.10.0.200-210", ["10.10.0.200-210"]),
        ("{10.10.0.192/28,fd10::200-fd10::2ff}", ["10.10.0.192/28", "fd10::200-fd10::2ff"]),
    ],
)
def test_the_enroller_gets_the_ranges_only_if_they_are_set(value: str, expected: list[str]) -> None:
    rendered = objects("--set=server=203.0.113.10", f"--set=sessionAddressRanges={value}")
    (enroller,) = (each for each in rendered if (each["kind"], each["metadata"]["name"]) == ("Deployment", "enroller"))
    (container,) = enroller["spec"]["template"]["spec"]["containers"]
    assert container.get("args", []) == [f"--session-range={each}" for each in expected]


def test_chart_pods_have_minimal_privileges() -> None:
    """None is privileged, and only what writes into the host's folder is root, there without any capability."""
    pods = {
        each["metadata"]["name"]: each["spec"]["template"]["spec"]
        for each in objects("--set=nodes=true")
        if "template" in each.get("spec", {})
    }
    assert set(pods) == {"orch", "enroller", "enrolment"}
    for name, pod in pods.items():
        (container,) = pod["containers"]
        rights = container["securityContext"]
        assert rights["capabilities"] == {"drop": ["ALL"]}
        assert rights["readOnlyRootFilesystem"] is True
        assert rights["allowPrivilegeEscalation"] is False
        assert pod["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
        assert pod["securityContext"].get("runAsNonRoot", False) == (name != "enrolment")


@pytest.mark.parametrize("values", [ALL_PODS, "nodes=true"], ids=["in pods", "on the hosts"])
def test_exactly_the_pods_that_write_a_host_path_are_exempt_from_selinux(values: str) -> None:
    """Kubernetes does not relabel a hostPath, so the default container type may not write one."""
    writers, exempt = set(), set()
    for workload in (each for each in objects(f"--set={values}") if "template" in each.get("spec", {})):
        name, pod = workload["metadata"]["name"], workload["spec"]["template"]["spec"]
        on_host = {each["name"] for each in pod.get("volumes", ()) if "hostPath" in each}
        for container in (*pod.get("initContainers", ()), *pod["containers"]):
            if (pod["securityContext"] | container["securityContext"]).get("seLinuxOptions") == {"type": "spc_t"}:
                exempt.add((name, container["name"]))
            if any(each["name"] in on_host and not each.get("readOnly") for each in container.get("volumeMounts", ())):
                writers.add((name, container["name"]))
    assert writers <= exempt
    assert dict(writers).keys() == dict(exempt).keys() >= {"enrolment"}


def test_chart_values_reach_the_pods() -> None:
    values = (
        "nodes=true,imagePullSecrets[0].name=registry,imagePullPolicy=Always,tolerations[0].key=infra,"
        "nodeSelector.role=infra,priorityClassName=,resources.limits.memory=1Gi,enrolmentResources.limits.memory=99Mi,"
        "podLabels.team=net,podAnnotations.note=x,podMonitor.enabled=true,podMonitor.labels.release=prometheus"
    )
    found = {each["kind"]: each for each in objects(f"--set={values}")}
    for kind, memory in {"StatefulSet": "1Gi", "Deployment": "99Mi", "DaemonSet": "99Mi"}.items():
        pod = found[kind]["spec"]["template"]["spec"]
        (container,) = pod["containers"]
        assert (pod["imagePullSecrets"], container["imagePullPolicy"]) == ([{"name": "registry"}], "Always")
        assert container["resources"]["limits"] == {"memory": memory}
        assert "priorityClassName" not in pod
        if kind != "DaemonSet":
            assert (pod["tolerations"], pod["nodeSelector"]) == ([{"key": "infra"}], {"role": "infra"})
    metadata, monitor = found["StatefulSet"]["spec"]["template"]["metadata"], found["PodMonitor"]
    assert (metadata["labels"]["team"], metadata["annotations"]) == ("net", {"note": "x"})
    assert monitor["spec"]["selector"]["matchLabels"].items() <= metadata["labels"].items()
    assert monitor["spec"]["podMetricsEndpoints"] == [{"port": "http", "interval": "15s"}]
    assert monitor["metadata"]["labels"]["release"] == "prometheus"


@pytest.mark.parametrize(
    ("server", "host"),
    [
        ("edge.example.net:8443", "edge.example.net"),
        ("2001:db8::1", "[2001:db8::1]"),
        ("[2001:db8::1]:8", "[2001:db8::1]"),
    ],
)
def test_chart_with_a_server_value_configures_orchestrators_that_do_not_block_node_drains(
    server: str, host: str
) -> None:
    values = f"--set=server={server},metallbNamespace=lb,orchestratorConfig.kubernetes.follow_nodes=false"
    found = {(each["kind"], each["metadata"]["name"]): each for each in objects(values)}
    config = parse(found["ConfigMap", "orchestrators"]["data"]["orch-3.yaml"].encode(), OrchestratorConfig, "")
    assert (config.name, config.etcd.endpoints) == ("orch-3", (f"https://{host}:2379",))
    assert (config.kubernetes.metallb_namespace, config.kubernetes.follow_nodes) == ("lb", False)
    for workload in (("StatefulSet", "orch"), ("Deployment", "enroller")):
        assert "emptyDir" not in str(found[workload])
        assert "DoNotSchedule" not in str(found[workload])


def test_chart_renders_the_same_objects_with_an_earlier_releases_values_file(tmp_path: Path) -> None:
    """`helm upgrade --reuse-values` replaces the chart's values.yaml with the installed release's."""
    copy = shutil.copytree(CHART, tmp_path / "chart")
    values = yaml.safe_load((CHART / "values.yaml").read_text())
    released = ("image", "orchestrators", "nodes", "vpcLabel", "metallbNamespace")
    (copy / "values.yaml").write_text(yaml.safe_dump({name: values[name] for name in released}))
    old, new = (helm("template", str(chart), "--set=nodes=true").stdout for chart in (copy, CHART))
    assert old == new != ""


@pytest.mark.quick
def test_no_rule_uses_a_cel_function_that_is_broken_in_kubernetes_1_32() -> None:
    assert (CHART.parent / "base" / "objects.yaml").read_text().count("containsCIDR") == 0


@pytest.mark.parametrize("server", ["", "192.0.2.1"])
def test_chart_mounts_the_notification_secret_in_the_orchestrators_config_volume(server: str) -> None:
    found = objects(f"--set=notificationsSecret=mine,server={server}")
    (pod,) = (each["spec"]["template"]["spec"] for each in found if each["kind"] == "StatefulSet")
    volume = next(each["projected"] for each in pod["volumes"] if each["name"] == "config")
    assert volume["defaultMode"] == 0o440
    assert "orchestrators" in str(volume["sources"][0])
    assert volume["sources"][-1]["secret"] == {
        "name": "mine",
        "optional": True,
        "items": [{"key": file, "path": file} for file in (receivers.FILE, "dns.yaml")],
    }


@pytest.mark.parametrize(
    ("options", "is_private"),
    [
        ("--set=nodes=true", True),
        ("--set=server=192.0.2.1,orchestratorConfig.http.page=true", True),
        ("--set=podMonitor.enabled=true,publicHttp=false", True),
        ("--set=podMonitor.enabled=true", False),
        ("--set=publicHttp=true", False),
        ("--set=prometheusNamespace=monitoring", False),
        ("--set=networkPolicies.metricsFrom[0].podSelector.matchLabels.app=prometheus", False),
        (r"--set-string=podAnnotations.prometheus\.io/scrape=true", False),
        ("--set=server=192.0.2.1,orchestratorConfig.http.page_names={status.example.net}", False),
    ],
)
def test_other_pods_read_the_orchestrators_only_where_the_values_ask_for_it(options: str, is_private: bool) -> None:
    (pod,) = (each["spec"]["template"]["spec"] for each in objects(options) if each["kind"] == "StatefulSet")
    (container,) = pod["containers"]
    assert ({"name": "BGPLB_PRIVATE_HTTP", "value": "true"} in container["env"]) == is_private
    assert {container[probe]["httpGet"]["path"] for probe in ("readinessProbe", "livenessProbe")} == set(PROBE_PATHS)


def test_nodes_may_label_themselves_on_request() -> None:
    assert "bgplb-node-" in str(objects())
    assert "bgplb-node-" not in str(objects("--set=nodesLabelThemselves=true"))


OPERATOR = "--set=podMonitor.enabled=true"
HAS_MONITORS, HAS_RULES = (f"--api-versions=monitoring.coreos.com/v1/{x}" for x in ("PodMonitor", "PrometheusRule"))


@pytest.mark.parametrize(
    ("options", "kinds"),
    [
        ((), set()),
        ((OPERATOR,), {"PodMonitor", "PrometheusRule"}),
        ((OPERATOR, HAS_MONITORS, HAS_RULES), {"PodMonitor", "PrometheusRule"}),
        ((OPERATOR, HAS_MONITORS), {"PodMonitor"}),
        ((OPERATOR, "--set=prometheusRule.enabled=false"), {"PodMonitor"}),
        (("--set=prometheusRule.enabled=true",), {"PrometheusRule"}),
        (("--set=server=192.0.2.1,prometheusNamespace=monitoring,gateways.publicMetrics=true",), set()),
    ],
)
def test_the_chart_uses_only_those_kinds_of_the_operator_that_it_may(options: tuple[str, ...], kinds: set[str]) -> None:
    assert {each["kind"] for each in objects(*options) if each["apiVersion"].startswith("monitoring.")} == kinds


def test_the_chart_has_the_alert_rules_for_both_kinds_of_prometheus() -> None:
    rendered = objects(OPERATOR, "--set=podMonitor.labels.release=stack,prometheusNamespace=monitoring")
    found = {(each["kind"], each["metadata"]["name"]): each for each in rendered}
    rule, file = found["PrometheusRule", "bgplb"], found["ConfigMap", "bgplb-alerts"]
    expected = yaml.safe_load(ALERTS.read_text())
    assert rule["spec"] == yaml.safe_load(file["data"]["alerts.yaml"]) == expected, "`make crds` renews them"
    assert (rule["metadata"]["labels"]["release"], file["metadata"]["namespace"]) == ("stack", "monitoring")


@pytest.mark.parametrize(
    ("values", "annotated", "monitored"),
    [
        ("prometheusNamespace=monitoring", {"orch": "9177"}, set()),
        ("prometheusNamespace=monitoring,gateways.publicMetrics=true", {"orch": "9177", "gateway": "9179"}, set()),
        ("podMonitor.enabled=true", {}, {"orch", "gateway"}),
        ("podMonitor.enabled=true,gateways.publicMetrics=false", {}, {"orch"}),
    ],
)
def test_gateways_are_scraped_exactly_if_their_metrics_are_open(
    values: str, annotated: dict[str, str], monitored: set[str]
) -> None:
    rendered = objects(f"--set=server=192.0.2.1,{values}")
    pods = {x["metadata"]["name"]: x["spec"]["template"] for x in rendered if "template" in x.get("spec", {})}
    notes = {name: pod["metadata"].get("annotations", {}) for name, pod in pods.items()}
    assert {name: x["prometheus.io/port"] for name, x in notes.items() if "prometheus.io/scrape" in x} == annotated
    assert {each["metadata"]["name"] for each in rendered if each["kind"] == "PodMonitor"} == monitored
    assert ("--public-metrics" in str(pods["gateway"])) == ("gateway" in {*annotated, *monitored})
