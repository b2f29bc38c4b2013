"""The chart's gateways with egress, and its compute nodes, from the values in docs/guides/egress.md."""

import json
from pathlib import Path
from typing import Any

import pytest

from orchestrator.config.pod import NodeFiles, node_config
from orchestrator.kube.api.client import Api
from orchestrator.kube.uninstall import Uninstall
from orchestrator.process.clock import BootClock
from tests.contract.kubernetes.chart import ABSENT, CHART, helm, objects, option
from tests.support.kubernetes.cluster import ControlPlane
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

NODE_1, GW_A = "compute/perNode/node-1/egress", "gateways/perNode/gw-a/egress"


def render(changes: dict[str, Any] | None = None) -> dict[tuple[str, str], Any]:
    return {(each["kind"], each["metadata"]["name"]): each for each in objects(option(changes or {}))}


def pod(name: str, changes: dict[str, Any] | None = None) -> Any:
    return render(changes)["DaemonSet", name]["spec"]["template"]


def config_of(folder: Path, role: str, node: str):
    """What the pod's command makes of its ConfigMap."""
    for name, text in render()["ConfigMap", role]["data"].items():
        (folder / name).write_text(text)
    command = pod(role)["spec"]["containers"][0]["command"]
    shared, own = (folder / Path(command[command.index(word) + 1]).name for word in ("run", "--per-node"))
    more = {"public": False, "per_node": own, "compute": "--compute" in command}
    return node_config(shared, NodeFiles(Path("/host")), node, "10.10.0.11", ("10.10.0.1",), **more)[1]


def test_each_node_gets_the_shared_fabric_and_its_own_settings(tmp_path: Path) -> None:
    for letter in "ab":
        egress = config_of(tmp_path, "gateway", f"gw-{letter}").egress
        assert (egress.address, egress.locator) == (f"2001:db8:f0::{letter}", f"2001:db8:500{letter}::/48")
        assert (egress.interface, egress.router_asn, egress.mtu) == ("eth2", 64520, 1600)
    config = config_of(tmp_path, "compute", "node-1")
    assert config.is_compute_node(has_tunnels=False)
    assert (config.egress.locator, config.egress.tenants[0].table) == ("2001:db8:50c1::/48", 1001)
    assert config.etcd.endpoints == ("https://203.0.113.10:2379",)


@pytest.mark.parametrize(
    ("changes", "restarted"),
    [
        ({f"{NODE_1}/tenants": []}, set()),
        ({"compute/perNode/node-2": {"egress": {"locator": "2001:db8:50c2::/48"}}}, set()),
        ({"compute/config/egress/mtu": 9000}, {"compute"}),
        ({f"{GW_A}/address": "2001:db8:f0::c"}, {"gateway"}),
    ],
)
def test_a_change_restarts_only_the_pods_that_need_it(changes: dict[str, Any], restarted: set[str]) -> None:
    assert render(changes) != render()
    names = ("gateway", "enrolment", "compute", "compute-enrolment")
    assert {name for name in names if pod(name, changes) != pod(name)} == restarted


def test_gateway_pods_without_per_node_values_keep_their_checksum_beside_compute_pods() -> None:
    """The value is that of the chart before it had `perNode`. Another would move every pool in an upgrade."""
    found = pod("gateway", {"gateways": ABSENT})
    assert found["metadata"]["annotations"]["checksum/config"].startswith("23d6866fd526a33a")
    assert found == pod("gateway", {"gateways": ABSENT, "compute": ABSENT})


def test_compute_pods_have_no_bird_tunnel_device_or_token() -> None:
    spec = pod("compute")["spec"]
    assert [each["name"] for each in (*spec["initContainers"], *spec["containers"])] == ["prepare", "agent"]
    assert spec["containers"][0]["securityContext"] == {
        "allowPrivilegeEscalation": False,
        "readOnlyRootFilesystem": True,
        "capabilities": {"drop": ["ALL"], "add": ["NET_ADMIN", "NET_RAW", "SYS_ADMIN"]},
    }
    (prepare,) = spec["initContainers"]
    assert prepare["command"][-1] == "--compute"
    assert prepare["volumeMounts"][0] == {"name": "host-etc", "mountPath": "/host/etc"}, "for the unit"
    assert "host-etc" not in str(spec["containers"])
    assert spec["automountServiceAccountToken"] is False
    assert "/dev/net/tun" not in str(spec)


@pytest.mark.parametrize("server", [{}, {"server": "", "nodes": True, "gateways": {"etcdEndpoints": ["https://a:1"]}}])
def test_the_enroller_is_told_the_listed_compute_nodes(server: dict[str, Any]) -> None:
    found = render(server | {"compute/perNode/removed": None})
    (enroller,) = found["Deployment", "enroller"]["spec"]["template"]["spec"]["containers"]
    assert enroller["args"] == ["--compute-node=node-1"]
    assert "/var/lib/bgplb/pki" in str(found["DaemonSet", "compute-enrolment"])


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({f"{GW_A}/address": "192.0.2.1"}, f"at '/{GW_A}/address'"),
        ({f"{GW_A}/locator": "2001:db8::/128"}, f"at '/{GW_A}/locator'"),
        ({f"{GW_A}/locator": ABSENT}, "missing property 'locator'"),
        ({f"{GW_A}/tenants": []}, "additional properties 'tenants' not allowed"),
        ({f"{NODE_1}/address": "2001:db8:f1::c"}, "additional properties 'address' not allowed"),
        ({f"{NODE_1}/tenants": [{"vpc": "a"}]}, f"at '/{NODE_1}/tenants/0'"),
        ({f"{NODE_1}/locator": "2001:db8:500A::/48"}, "is also that of gateways.perNode.gw-a"),
        ({f"{GW_A}/address": "2001:db8:f0::b"}, "gw-b.egress.address: 2001:db8:f0::b is also that of"),
        ({"compute/perNode/gw-a": {"egress": {"locator": "2001:db8:50c2::/48"}}}, "either a gateway or a compute"),
        ({"compute/perNode/Node_2": None}, "Node_2"),
        ({"compute/config/egress/router": ABSENT}, "compute.config.egress.router: required for compute.perNode.node-1"),
        ({"compute/config/egress/address": "2001:db8:f1::c"}, "compute.config.egress.address: not allowed"),
        ({"gateways/inPods": False}, "gateways.perNode needs gateways.inPods"),
        ({"server": "", "gateways": ABSENT}, "compute.enabled needs `server` or `nodes`"),
    ],
)
def test_invalid_values_are_refused_before_any_pod_changes(changes: dict[str, Any], said: str) -> None:
    done = helm("template", str(CHART), option(changes))
    assert done.returncode != 0 and said in done.stderr, done.stderr


async def test_compute_pods_avoid_gateways_and_the_uninstaller_may_end_them(controllers: ControlPlane) -> None:
    namespace, nodes = "egress-pods", {"eg-plain": {}, "eg-compute": {"compute"}, "eg-both": {"compute", "gateway"}}
    kinds = ("DaemonSet", "ServiceAccount", "Role", "RoleBinding")
    wanted = [
        each
        for (kind, name), each in render().items()
        if kind in kinds and each["metadata"]["namespace"] == "bgplb-nodes" and name != "cleanup"
    ]
    labels = {"pod-security.kubernetes.io/enforce": "privileged"}
    controllers.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace, "labels": labels}})
    for name, roles in nodes.items():  # with labels that no other test's nodes have
        metadata = {"name": name, "labels": {f"networking.example.net/eg-{role}": "true" for role in roles}}
        controllers.apply({"apiVersion": "v1", "kind": "Node", "metadata": metadata})
    text = json.dumps(wanted).replace("bgplb-nodes", namespace).replace("example.net/", "example.net/eg-")
    controllers.apply(*json.loads(text))

    def listed(path: str) -> list[Any]:
        return controllers.call("GET", path)[1]["items"]

    def placed() -> set[tuple[str, str]]:
        found = listed(f"/api/v1/namespaces/{namespace}/pods")
        sets = ((each["metadata"]["ownerReferences"][0]["name"], str(each["spec"]["affinity"])) for each in found)
        return {(name, node) for name, affinity in sets for node in nodes if node in affinity}

    api = Api(controllers.account_kubeconfig(namespace, "uninstall"))
    try:
        await eventually(lambda: len(placed()) >= 4, within_s=60, interval_s=0.2)
        assert placed() == {
            *(("compute", "eg-compute"), ("compute-enrolment", "eg-compute")),
            *(("gateway", "eg-both"), ("enrolment", "eg-both")),
        }
        assert render()["Job", "stop-all"]["spec"]["template"]["spec"]["containers"][0]["command"][-1] == "--compute"
        await Uninstall(api, BootClock(), namespace, 0).stop(compute=True)
        assert listed(f"/apis/apps/v1/namespaces/{namespace}/daemonsets") == []
    finally:
        await api.close()
        controllers.kubectl("delete", "--wait=false", f"namespace/{namespace}", *(f"node/{name}" for name in nodes))
