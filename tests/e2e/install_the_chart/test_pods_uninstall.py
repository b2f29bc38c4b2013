"""Uninstalling with a pool in use, on real nodes. The tests share one cluster and run in order."""

from collections.abc import Iterator
from hashlib import sha256

import pytest
import yaml
from bgplb_lab import addresses, cluster, kubectl
from bgplb_lab.errors import LabError
from bgplb_lab.faults import catalog as faults
from bgplb_lab.pods import chart, events
from bgplb_lab.topology import ProxyMode

from tests.support.kubernetes.kubectl import condition_of
from tests.support.lab.rented_server import RentedServerLab

pytestmark = [pytest.mark.alone, pytest.mark.root, pytest.mark.lab, pytest.mark.chaos, pytest.mark.timeout(600)]

OURS = f"--namespace={chart.NODE_NAMESPACE}"


class SmallLab(RentedServerLab):
    def helm_install(self, *options: str) -> None:
        super().helm_install("--set=orchestrators=1", r"--set=nodeSelector.kubernetes\.io/hostname=worker-1", *options)


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SmallLab]:
    with SmallLab.running("unin", tmp_path_factory.mktemp("uninstall"), ProxyMode.IPTABLES) as lab:
        yield lab


def assert_detached(lab: SmallLab) -> None:
    left = kubectl.get(lab, "eippools,edgegateways,tunnelpeers,routeadvertisements")["items"]
    found = [(condition_of(each, "Ready"), each["metadata"].get("finalizers")) for each in left]
    assert found == [("Unknown Uninstalled", None)] * 2


def test_metallbs_webhook_judges_the_labs_pools(lab: SmallLab) -> None:
    metadata = {"name": "overlapping", "namespace": "metallb-system"}
    pool = {"apiVersion": "metallb.io/v1beta1", "kind": "IPAddressPool", "metadata": metadata}
    with pytest.raises(LabError, match="overlaps"):
        kubectl.apply(lab, cluster.serialise([pool | {"spec": {"addresses": [f"{addresses.SERVICE}/32"]}}]))


def test_helm_uninstalls_with_a_pool_in_use_and_a_new_installation_serves_the_same_addresses(lab: SmallLab) -> None:
    before = kubectl.addresses(lab)
    chart.helm(lab, "uninstall", "bgplb", "--wait")
    assert_detached(lab)
    assert [line for node in lab.topology.kubelets for line in events.leftovers(lab, node)] == []
    assert kubectl.addresses(lab) == before

    lab.helm_install()
    chart.wait_for_rollout(lab, chart.NAMESPACE, chart.ORCHESTRATORS)
    chart.wait_for_rollout(lab, chart.NODE_NAMESPACE, chart.GATEWAYS)
    lab.wait_ok()
    kubectl.kubectl(lab, "wait", "--for=condition=Ready", "eippools,edgegateways", "--all")
    assert kubectl.addresses(lab) == before
    assert kubectl.wait_reachable(lab, *addresses.SERVICES)


def test_new_keys_reach_the_nodes_and_keep_the_addresses(lab: SmallLab) -> None:
    def keys() -> set[str]:
        files = "wireguard.key", "pki/etcd.key", "pki/ca.pem"
        paths = (lab.path_in(node, f"/var/lib/bgplb/{file}") for node in lab.topology.gateways for file in files)
        return {sha256(path.read_bytes()).hexdigest() for path in paths}

    before, old_keys = kubectl.addresses(lab), keys()
    lab.server.type("bgplb backup /root/site.tar.gz")
    chart.helm(lab, "uninstall", "bgplb", "--wait")
    lab.install_as_printed(lab.server.type("bgplb restore /root/site.tar.gz --force --new-keys --open-firewall"))
    chart.wait_for_rollout(lab, chart.NAMESPACE, chart.ORCHESTRATORS)
    chart.wait_for_rollout(lab, chart.NODE_NAMESPACE, chart.GATEWAYS)
    lab.wait_ok()
    assert kubectl.wait_reachable(lab, *addresses.SERVICES)
    assert kubectl.addresses(lab) == before and old_keys.isdisjoint(keys())


def test_unordered_hooks_end_despite_a_dead_node_and_leave_everything_deletable(lab: SmallLab) -> None:
    """Argo CD creates the hooks in any order, recreates a missing one, and waits until all are healthy."""
    faults.inject(lab, "power-cut", "gw-b")
    hooks = [each for each in yaml.safe_load_all(chart.helm(lab, "get", "hooks", "bgplb")) if "pre-delete" in str(each)]
    kubectl.apply(lab, cluster.serialise([each for each in hooks if each["metadata"]["name"] != "stop-all"]))
    cleanup = ("pods", OURS, "--selector=app.kubernetes.io/name=bgplb-cleanup")
    lab.server.wait(lambda: str(kubectl.get(lab, *cleanup)).count("Unschedulable") == 2, "the clean-up to wait", 60)
    kubectl.apply(lab, cluster.serialise(hooks))
    kubectl.kubectl(lab, "wait", OURS, "--for=condition=Complete", "--timeout=240s", "jobs", "--all", timeout_s=250)
    assert kubectl.get(lab, OURS, "daemonset/cleanup")["status"]["desiredNumberScheduled"] == 0
    assert events.leftovers(lab, "gw-a") == []
    assert_detached(lab)

    kubectl.kubectl(lab, "delete", "--filename=-", given=cluster.serialise(hooks))
    chart.helm(lab, "uninstall", "bgplb", "--no-hooks", "--wait")
    kubectl.kubectl(lab, "delete", "--timeout=50s", f"--filename={chart.CHART}/crds")
