"""The gateway DaemonSet and the uninstall hooks: what the chart renders, and the hooks against a real API server."""

import asyncio
import json
import shlex
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trustme
from structlog.testing import capture_logs

from orchestrator.config.pod import PORT, NodeFiles, node_config
from orchestrator.config.servers import ListedServer
from orchestrator.daemons import succession
from orchestrator.kube.api.client import Api
from orchestrator.kube.uninstall import Uninstall
from orchestrator.process.clock import BootClock
from orchestrator.site.server import HELM_UPGRADE
from orchestrator.site.servers.edges import cluster_commands
from tests.contract.kubernetes.chart import CHART, helm, objects
from tests.support.kubernetes.cluster import ControlPlane

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

SERVER = "--set=server=203.0.113.10:8443"
HOOKS = "--set=uninstallHooks=true"
HOST = NodeFiles(Path("/host"))


def chart_object(kind: str, name: str, *options: str) -> dict[str, Any]:
    (found,) = (each for each in objects(SERVER, *options) if (each["kind"], each["metadata"]["name"]) == (kind, name))
    return found


def hooks() -> list[dict[str, Any]]:
    found = [each for each in objects(SERVER, HOOKS) if "helm.sh/hook" in each["metadata"].get("annotations", {})]
    return sorted(found, key=lambda each: int(each["metadata"]["annotations"]["helm.sh/hook-weight"]))


def test_a_private_ca_for_health_checks_reaches_the_agent_and_restarts_it() -> None:
    pem = trustme.CA().cert_pem.bytes().decode()
    option = f"--set=gateways.healthCheckCA={pem}"
    plain, pod = (chart_object("DaemonSet", "gateway", *given)["spec"]["template"] for given in ((), (option,)))
    (agent,) = pod["spec"]["containers"]
    (file,) = (Path(each["value"]) for each in agent["env"] if each["name"] == "SSL_CERT_FILE")
    assert {"name": "config", "mountPath": str(file.parent), "readOnly": True} in agent["volumeMounts"]
    assert chart_object("ConfigMap", "gateway", option)["data"][file.name] == pem
    assert plain["metadata"] != pod["metadata"] and "SSL_CERT_FILE" not in str(plain)


def test_gateway_pod_has_minimal_privileges() -> None:
    pod = chart_object("DaemonSet", "gateway")["spec"]["template"]["spec"]
    (_, bird), (agent,) = pod["initContainers"], pod["containers"]
    assert bird["restartPolicy"] == "Always", "BIRD must outlast the handover"
    assert pod["automountServiceAccountToken"] is False
    assert pod["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
    for container, special in ((bird, "NET_BIND_SERVICE"), (agent, "SYS_ADMIN")):
        assert container["securityContext"] == {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"], "add": ["NET_ADMIN", "NET_RAW", special, "SYS_NICE"]},
        }
    on_host = {each["name"]: each["hostPath"]["path"] for each in pod["volumes"] if "hostPath" in each}
    mounted = {each["mountPath"]: on_host[each["name"]] for each in agent["volumeMounts"] if each["name"] in on_host}
    needed = map(str, (HOST.state, HOST.network_lock, HOST.net_sysctls, "/dev/net/tun"))
    assert f"/host{mounted.pop(str(HOST.certificates))}" == str(HOST.pod_certificates)
    assert f"/host{mounted.pop('/run')}" == str(HOST.pod_run)
    assert mounted == {path: path.removeprefix("/host") for path in needed}


@pytest.mark.parametrize("name", ["gateway", "enrolment"])
def test_only_an_init_container_sees_the_nodes_etc_and_cannot_write_it(name: str) -> None:
    pod = chart_object("DaemonSet", name)["spec"]["template"]["spec"]
    (etc,) = (each for each in pod["volumes"] if each.get("hostPath", {}).get("path", "").startswith("/etc"))
    assert etc["hostPath"] == {"path": "/etc", "type": "Directory"}
    users = [
        (container["name"], mount.get("readOnly"), container["securityContext"]["capabilities"])
        for container in (*pod["initContainers"], *pod["containers"])
        for mount in container["volumeMounts"]
        if mount["name"] == etc["name"]
    ]
    assert users == [("prepare", True, {"drop": ["ALL"]})]


@pytest.mark.parametrize("options", [(), ("--is-upgrade",), ("--include-crds", "--kube-version=1.34.0")])
def test_rendered_chart_has_no_uninstaller(options: tuple[str, ...]) -> None:
    names = {each["metadata"]["name"] for each in objects(SERVER, *options)}
    assert "gateway" in names and not names & {each["metadata"]["name"] for each in hooks()}


def test_helm_renders_the_uninstaller_for_a_cluster_unless_it_is_turned_off(kubernetes: ControlPlane) -> None:
    connected = (SERVER, "--dry-run=server", "--take-ownership", f"--kubeconfig={kubernetes.kubeconfig()}")
    assert all(each in objects(*connected) for each in hooks())
    assert "helm.sh/hook" not in str(objects(*connected, "--set=uninstallHooks=false"))


def test_chart_values_give_a_valid_gateway_config_and_changing_them_restarts_the_pods(tmp_path: Path) -> None:
    (values := tmp_path / "values.yaml").write_text("gateways: {config: {marks: {mask: 0xf0000000}}}")
    (shared := tmp_path / "shared.yaml").write_text(
        chart_object("ConfigMap", "gateway", f"-f{values}")["data"]["shared.yaml"]
    )
    _, config = node_config(shared, HOST, "gw-a", "10.10.0.11", (), public=False)
    assert (config.etcd.endpoints, config.marks.mask) == (("https://203.0.113.10:2379",), 0xF000_0000)
    assert chart_object("DaemonSet", "gateway", f"-f{values}")["spec"] != chart_object("DaemonSet", "gateway")["spec"]


def test_the_command_that_a_joining_server_prints_restarts_no_gateway_pod() -> None:
    addresses = [f"203.0.113.{10 + number}" for number in range(3)]
    servers = [ListedServer(name=f"s{n}", address=each, public=each, voter=True) for n, each in enumerate(addresses)]

    def printed(listed: list[ListedServer]) -> list[str]:
        text = cluster_commands(SimpleNamespace(port=8443, group="default"), listed)
        return shlex.split(text.partition(HELM_UPGRADE)[2].splitlines()[0])

    pods = chart_object("DaemonSet", "gateway")
    for voters in (servers[:1], servers):
        assert chart_object("DaemonSet", "gateway", *printed(voters)) == pods
        etcd = json.loads(chart_object("ConfigMap", "gateway", *printed(voters))["data"]["shared.yaml"])["etcd"]
        assert etcd == {"discover": True, "endpoints": [f"https://{each.public}:2379" for each in voters]}
    assert chart_object("DaemonSet", "gateway", *printed(servers[1:])) != pods, "as after a restore elsewhere"
    by_hand = [f"--set=gateways.etcdEndpoints[0]=https://{each}:2379" for each in addresses[:2]]
    assert chart_object("DaemonSet", "gateway", by_hand[0]) != chart_object("DaemonSet", "gateway", by_hand[1])


def test_gateway_pods_readiness_probe_targets_the_metrics_listen_address() -> None:
    monitored = "--set=podMonitor.enabled=true"
    for options, host in (((), "127.0.0.1"), ((monitored,), None)):
        (agent,) = chart_object("DaemonSet", "gateway", *options)["spec"]["template"]["spec"]["containers"]
        probe = agent["readinessProbe"]["httpGet"]
        assert (probe["path"], probe.get("host"), probe["port"]) == ("/standbyz", host, PORT)
        assert ("--public-metrics" in agent["command"]) == (host is None)
    assert chart_object("PodMonitor", "gateway", monitored)["spec"]["namespaceSelector"] == {
        "matchNames": ["bgplb-nodes"]
    }


def test_a_new_gateway_pod_starts_beside_the_old_one_and_announces_itself() -> None:
    spec = chart_object("DaemonSet", "gateway")["spec"]
    pod = spec["template"]["spec"]
    assert spec["updateStrategy"]["rollingUpdate"] == {"maxUnavailable": 0, "maxSurge": 1}
    assert not any("ports" in each for each in (*pod["initContainers"], *pod["containers"])), (
        "it would not be scheduled"
    )
    (sign,) = (each for each in pod["volumes"] if each["name"] == "arriving")
    assert f"/host{sign['hostPath']['path']}" == str(HOST.pod_run / succession.ARRIVING.name)
    assert "arriving" in (each["name"] for each in pod["initContainers"][0]["volumeMounts"])
    assert pod["terminationGracePeriodSeconds"] > succession.START_S + succession.DAEMONS_S


def test_pods_that_hold_a_port_end_before_their_successors_start(kubernetes: ControlPlane) -> None:
    def strategy_with(container: dict[str, Any]) -> dict[str, int]:
        head = {"name": "gateway-old", "labels": {"app.kubernetes.io/name": "bgplb-gateway"}}
        spec = {"serviceAccountName": "old", "containers": [{"name": "agent", "image": "i", **container}]}
        assert kubernetes.call("POST", pods, {"metadata": head, "spec": spec})[0] == 201
        try:
            connected = ("--dry-run=server", "--take-ownership", f"--kubeconfig={kubernetes.kubeconfig()}")
            objects.cache_clear()
            return dict(chart_object("DaemonSet", "gateway", *connected)["spec"]["updateStrategy"]["rollingUpdate"])
        finally:
            kubernetes.call("DELETE", f"{pods}/gateway-old")

    pods = "/api/v1/namespaces/bgplb-nodes/pods"
    kubernetes.apply(chart_object("Namespace", "bgplb-nodes"))
    kubernetes.apply(
        {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "old", "namespace": "bgplb-nodes"}}
    )
    assert strategy_with({"ports": [{"containerPort": PORT}]}) == {"maxUnavailable": 1, "maxSurge": 0}
    assert strategy_with({}) == {"maxUnavailable": 0, "maxSurge": 1}


def test_chart_renders_no_gateway_or_cleanup_workloads_when_agents_run_on_the_hosts() -> None:
    names = {each["metadata"]["name"] for each in objects(SERVER, HOOKS, "--set=gateways.inPods=false")}
    assert {"enrolment", "stop-all"} <= names and not names & {"gateway", "cleanup", "await-purge"}


@pytest.mark.parametrize(("option", "said"), [("nodes=false", "`nodes`"), ("nodes=true", "`gateways.etcdEndpoints`")])
def test_gateway_pods_without_a_server_need_more_chart_values(option: str, said: str) -> None:
    done = helm("template", str(CHART), "--set=gateways.inPods=true", f"--set={option}")
    assert done.returncode != 0 and said in done.stderr


def test_chart_uninstall_hooks_stop_the_gateway_pods_before_purging_the_nodes() -> None:
    assert [each["metadata"]["name"] for each in hooks()][-3:] == ["stop-all", "cleanup", "await-purge"]


async def test_chart_uninstall_reports_a_dead_node_and_finishes_without_it(kubernetes: ControlPlane) -> None:
    namespace = "gateway-pods"
    text = json.dumps([*hooks(), chart_object("DaemonSet", "gateway"), chart_object("DaemonSet", "enrolment")])
    # Controllers may be running: they must neither adopt this test's pods nor make any.
    text = text.replace('name": "bgplb-', 'name": "unused-').replace("example.net/gateway", "example.net/unused")
    text = text.replace('"backoffLimit"', '"suspend": true, "backoffLimit"')
    kubernetes.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}})
    kubernetes.apply(*json.loads(text.replace("bgplb-nodes", namespace)))
    pods, sets = f"/api/v1/namespaces/{namespace}/pods", f"/apis/apps/v1/namespaces/{namespace}/daemonsets"

    def put_status(path: str, status: dict[str, Any]) -> None:
        found = kubernetes.call("GET", path)[1]
        del found["metadata"]["resourceVersion"]
        code, answer = kubernetes.call("PUT", f"{path}/status", found | {"status": found["status"] | status})
        assert code == 200, answer

    def left(path: str) -> set[str]:
        return {each["metadata"]["name"] for each in kubernetes.call("GET", path)[1]["items"]}

    def ends(node: str, exit_code: int) -> None:
        container = {"name": "c", "image": "i", "lastState": {"terminated": {"exitCode": exit_code}}}
        put_status(f"{pods}/cleanup-{node}", {"containerStatuses": [container]})

    for name in ("gateway-dead", "enrolment-dead", "cleanup-dead", "cleanup-good", "other-good"):
        kind, node = name.split("-")
        head = {"name": name, "labels": {"app.kubernetes.io/name": f"bgplb-{kind}"}}
        spec = {"nodeName": node, "serviceAccountName": "uninstall", "containers": [{"name": "c", "image": "i"}]}
        assert kubernetes.call("POST", pods, {"metadata": head, "spec": spec})[0] == 201
    put_status(f"{sets}/cleanup", {"observedGeneration": 1, "desiredNumberScheduled": 2})
    api = Api(kubernetes.account_kubeconfig(namespace, "uninstall"))
    try:
        await Uninstall(api, BootClock(), namespace, 0).stop()
        assert (left(sets), left(pods)) == ({"cleanup"}, {"cleanup-dead", "cleanup-good", "other-good"})
        ends("good", 0)
        ends("dead", 6)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(Uninstall(api, BootClock(), namespace, 600).finish(), 0.7)
        assert left(sets) == {"cleanup"}
        with capture_logs() as logged:
            await Uninstall(api, BootClock(), namespace, 0).finish()
    finally:
        await api.close()
    assert [line["node"] for line in logged if line["event"] == "node not cleaned"] == ["dead"]
    assert (left(sets), left(pods)) == (set(), {"other-good"})
