"""The stores that the contract suite runs against, and the servers behind them."""

import uuid
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass

import pytest

from orchestrator.process.clock import BootClock
from orchestrator.store.etcd.client import EtcdStore
from orchestrator.store.port import Store
from tests.support.etcd.cluster import EtcdCluster, patient_store, running
from tests.support.etcd.fake import FakeEtcd


@dataclass(frozen=True)
class StoreHarness:
    """One store under test."""

    store: Store
    client: Callable[[], Store]
    """Another client of the same server."""
    compact: Callable[[int], None]
    prefix: str
    """A prefix that no other test uses."""


@pytest.fixture(scope="session")
def one_member() -> Iterator[EtcdCluster]:
    """A real etcd of one member, which no test may break."""
    with running(1) as cluster:
        yield cluster


@pytest.fixture(scope="session")
def three_members() -> Iterator[EtcdCluster]:
    """A shared three-member etcd. Tests that inject faults use `fault_cluster`."""
    with running(3) as cluster:
        yield cluster


@pytest.fixture
def fault_cluster(three_members: EtcdCluster) -> Iterator[EtcdCluster]:
    """The three-member etcd, healthy at the start of the test and repaired afterwards."""
    try:
        yield three_members
    finally:
        three_members.heal()


@pytest.fixture
def prefix() -> str:
    """A unique key prefix for each test."""
    return f"/test-{uuid.uuid4()}/"


@pytest.fixture(params=["fake", "one member", "three members"])
async def backend(request: pytest.FixtureRequest, prefix: str) -> AsyncIterator[StoreHarness]:
    """The same suite for the fake and for real etcd."""
    if request.param == "fake":
        server = FakeEtcd(BootClock())
        yield StoreHarness(server.client(), server.client, server.compact, prefix)
        await server.close()
        return
    cluster: EtcdCluster = request.getfixturevalue("one_member" if request.param == "one member" else "three_members")
    stores: list[EtcdStore] = []

    def client() -> Store:
        stores.append(patient_store(cluster.endpoints))
        return stores[-1]

    yield StoreHarness(client(), client, cluster.compact, prefix)
    for store in stores:
        await store.close()
