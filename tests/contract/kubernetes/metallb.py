"""A cluster with MetalLB's controller and ours."""

from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from orchestrator.kube.api.resources import SERVICES
from orchestrator.kube.services.service import POOL_ANNOTATION
from tests.contract.kubernetes.operators import running_operator
from tests.support.kubernetes.cluster import ControlPlane
from tests.support.kubernetes.kubectl import OURS, Operator, delete_all_objects

INGRESS = replace(SERVICES, namespace="ingress-system")


@pytest.fixture(scope="module")
def cluster(metallb: ControlPlane) -> Iterator[ControlPlane]:
    """A cluster with the example's namespace, which another test may have left terminating."""
    metallb.kubectl("wait", "--for=delete", "--timeout=60s", "namespace/ingress-system")
    metallb.kubectl("create", "namespace", "ingress-system")
    yield metallb
    metallb.kubectl("delete", "--wait=false", "namespace", "ingress-system")


@pytest.fixture
async def operator(cluster: ControlPlane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Operator]:
    """An operator with an orchestrator and no pools, because MetalLB assigns nothing while two pools overlap."""
    clear(cluster)
    async with running_operator(cluster.kubeconfig(), tmp_path, monkeypatch) as made:
        await made.start()
        yield made
    clear(cluster)
    await delete_all_objects(cluster.kubeconfig())


def clear(cluster: ControlPlane) -> None:
    for namespace in ("default", "ingress-system"):
        # In one request: kubectl needs about a minute to delete 200 Services singly.
        cluster.kubectl("delete", f"--raw=/api/v1/namespaces/{namespace}/services?fieldSelector=spec.type=LoadBalancer")
    cluster.kubectl("delete", "ipaddresspools", "--all", "--namespace=metallb-system")


def reports_addresses_used(count: int) -> Callable[[Any], bool]:
    """Whether a pool says that so many of its addresses are in use."""
    return lambda pool: pool.get("status", {}).get("addressesUsed") == count


async def serve(operator: Operator, name: str, pool: str, **labels: str) -> None:
    """Apply a Service that has only bgplb's pool annotation."""
    metadata = {"name": name, "labels": labels, "annotations": {POOL_ANNOTATION: pool} if pool else {}}
    spec = {"type": "LoadBalancer", "loadBalancerClass": "metallb.io/metallb", "ports": [{"port": 80}]}
    body = {"apiVersion": OURS.api_version, "kind": OURS.kind, "metadata": metadata, "spec": spec}
    await operator.api.apply(f"{OURS.path}/{name}", body, "kubectl")
