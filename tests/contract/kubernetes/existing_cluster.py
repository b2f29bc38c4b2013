"""A cluster that has nodes and objects before the controller starts."""

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from orchestrator.kube.api.resources import POOLS
from tests.contract.kubernetes.operators import running_operator
from tests.support.kubernetes.cluster import ControlPlane
from tests.support.kubernetes.kubectl import Operator, delete_all_objects, ready


@pytest.fixture
async def operator(api: ControlPlane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Operator]:
    async with running_operator(api.kubeconfig(), tmp_path, monkeypatch) as made:
        yield made
    await delete_all_objects(api.kubeconfig())


async def owned_by(operator: Operator, owner: str) -> None:
    await operator.until(
        POOLS, "web", lambda found: (found["status"]["owner"], ready(found)) == (owner, "ActiveHealthy"), owner
    )


@pytest.fixture
def nodes(api: ControlPlane) -> Iterator[ControlPlane]:
    api.apply(*({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}} for name in ("gw-a", "gw-b")))
    yield api
    api.kubectl("delete", "node", "gw-a", "gw-b")
