"""Runs the controller on a real or a fake API server."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from tests.contract.kubernetes.fake_api import FakeApiServer, serving
from tests.support.daemons.replicas import Orchestrators
from tests.support.kubernetes.cluster import ControlPlane
from tests.support.kubernetes.kubectl import EVERY, Operator, delete_all_objects


@pytest.fixture
async def fake_server(tmp_path: Path) -> AsyncIterator[tuple[FakeApiServer, Path]]:
    server = FakeApiServer(*(replace(each, namespace="").path for each in EVERY))
    async with serving(server.answer, tmp_path) as config:
        yield server, config


@pytest.fixture
def real(kubernetes: ControlPlane) -> Iterator[ControlPlane]:
    """The real API server. bgplb's objects are deleted after the test."""
    install_crds_and_wait(kubernetes)
    yield kubernetes
    asyncio.run(delete_all_objects(kubernetes.kubeconfig()))


@pytest.fixture(params=["fake", "real"])
async def config(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Path]:
    """A kubeconfig for an API server with bgplb's CRDs, parametrized over the fake and the real one."""
    if request.param == "fake":
        server = FakeApiServer(*(replace(each, namespace="").path for each in EVERY))
        async with serving(server.answer, tmp_path) as file:
            yield file
    else:
        yield request.getfixturevalue("real").kubeconfig()


def install_crds_and_wait(kubernetes: ControlPlane) -> None:
    """Install the CRDs and wait until they are served."""
    kubernetes.install_crds()


@asynccontextmanager
async def running_operator(config: Path, folder: Path, patch: pytest.MonkeyPatch) -> AsyncIterator[Operator]:
    """An operator with dedicated orchestrators."""
    made = Operator(config, Orchestrators(folder, patch))
    try:
        yield made
    finally:
        await made.orchestrators.close()
        await made.api.close()


@pytest.fixture
async def operator_on_fake_api(
    fake_server: tuple[FakeApiServer, Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[tuple[Operator, FakeApiServer]]:
    """An operator on a fake API server that fails on demand."""
    async with running_operator(fake_server[1], tmp_path, monkeypatch) as made:
        yield made, fake_server[0]
