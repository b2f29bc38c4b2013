"""The control plane that all tests here share: `kubernetes`, a `tests.support.kubernetes.cluster.ControlPlane`.

    def test_a_namespace_can_be_made(kubernetes: ControlPlane) -> None:
        kubernetes.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "mine"}})
        assert kubernetes.get("namespace", "mine")["status"]["phase"] == "Active"

Each worker starts it once, on loopback, with real TLS and RBAC. `kubernetes.kubeconfig("jane")` is a client's file
for a user of that name, `kubernetes.account_kubeconfig(NAMESPACE, NAME)` for a ServiceAccount by its token;
`kubernetes.url` and `kubernetes.ca` are for other clients. Ask for the fixture `controllers` where a test needs what
the controller-manager does (EndpointSlices, deletion of namespaces, ServiceAccounts in new ones), and for `api` where
it needs our own kinds.

Tests share it, so they use names of their own and remove cluster-wide objects. A test that kills or freezes the API
server needs its own ControlPlane: the fixture `own_kubernetes`.
"""

from collections.abc import Iterator

import pytest

from tests.contract.kubernetes.chart import CHART, objects
from tests.support.kubernetes.cluster import ControlPlane


def pytest_itemcollected(item: pytest.Item) -> None:
    """The first test waits for the shared servers to start, which is not its own time."""
    item.add_marker(pytest.mark.timeout(300, func_only=True))
    if item.get_closest_marker("smoke") or item.get_closest_marker("quick") or not item.get_closest_marker("slow"):
        item.add_marker(pytest.mark.early("kubernetes"))  # one worker starts them for all of CI's tests


def running() -> Iterator[ControlPlane]:
    made = ControlPlane()
    try:
        made.start()
        yield made
    finally:
        made.close()


@pytest.fixture(scope="session")
def kubernetes() -> Iterator[ControlPlane]:
    """A control plane without controllers."""
    yield from running()


@pytest.fixture(scope="session")
def controllers(kubernetes: ControlPlane) -> ControlPlane:
    """The shared control plane, with the controller manager running."""
    kubernetes.start_controllers()
    return kubernetes


@pytest.fixture(scope="session")
def api(kubernetes: ControlPlane) -> ControlPlane:
    """The shared control plane, with bgplb's CRDs."""
    kubernetes.install_crds()
    return kubernetes


@pytest.fixture(scope="session")
def accounts(api: ControlPlane) -> ControlPlane:
    """The shared control plane, with the chart's accounts and RBAC rules but not its admission policies."""
    api.install_metallb()
    kinds = ("Namespace", "ServiceAccount", "Role", "RoleBinding", "ClusterRole", "ClusterRoleBinding")
    api.kubectl("apply", "--server-side", "-f", str(CHART.parent / "base" / "namespace.yaml"))
    for kind in kinds:
        api.apply(*(each for each in objects("--set=nodes=true") if each["kind"] == kind))
    return api


@pytest.fixture(scope="session")
def metallb(controllers: ControlPlane, api: ControlPlane) -> ControlPlane:
    """The shared control plane, with MetalLB's controller."""
    api.install_metallb()
    api.start_metallb()
    return api


@pytest.fixture
def own_kubernetes() -> Iterator[ControlPlane]:
    """A private control plane for a test that injects faults."""
    yield from running()
