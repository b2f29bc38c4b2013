"""A leader with a fifth of a core: a thousand pools move while reports keep changing and a client keeps querying."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import msgspec
import pytest

from orchestrator.process.admin_client import AdminError, query_admin
from orchestrator.store.etcd.client import EtcdStore
from orchestrator.store.port import Store
from tests.contract.daemons.quota import quota, throttled
from tests.support.agents.fakes import RealClock
from tests.support.daemons.box import Daemon
from tests.support.daemons.fake_agents import KEYS, FakeAgents
from tests.support.daemons.orchestrators import (
    Manifest,
    OrchestratorProcesses,
    edge_gateway,
    in_background,
    manifest,
    write_manifests,
)
from tests.support.etcd.cluster import EtcdCluster
from tests.support.waiting import eventually

POOLS = 1000
PERCENT = 20
CHURN_S = 15.0
MOVED_WITHIN_S = 120.0

pytestmark = [pytest.mark.chaos, pytest.mark.alone]


def pool(number: int) -> Manifest:
    addresses = [f"198.18.{number // 256}.{number % 256}/32"]
    return manifest("EIPPool", f"many-{number:04d}", aggregate="198.18.0.0/15", addresses=addresses, gatewayRef="group")


async def owners(store: Store) -> dict[str, int]:
    """The number of stable pools on each gateway."""
    found: dict[str, int] = {}
    for kv in (await store.list(f"{KEYS.machines_prefix}pool/")).items:
        record = msgspec.json.decode(kv.value)
        if record["state"] == "ActiveHealthy":
            found[record["owner"]] = found.get(record["owner"], 0) + 1
    return found


async def query_forever(path: Path) -> None:
    """Query the full state in a loop."""
    while True:
        for request in ({"cmd": "status"}, {"cmd": "dump", "history": 20}):
            with suppress(AdminError):  # the query may time out
                await asyncio.to_thread(query_admin, path, request)
        await asyncio.sleep(0.5)


class BusySite:
    """A leader, a second replica and fake agents, with all pools stable."""

    def __init__(self, store: Store, replicas: OrchestratorProcesses) -> None:
        self.store, self.crowd, self.replicas = store, FakeAgents(store, ("gw-a", "gw-b")), replicas

    @property
    def leader(self) -> Daemon:
        return self.replicas.running["orch-1"]

    async def begin(self) -> None:
        async def settled() -> bool:
            return sum((await owners(self.store)).values()) == POOLS

        async def is_there(key: str) -> bool:
            return await self.store.get(key) is not None

        await eventually(settled, "all pools are placed", 120.0, 0.2)
        assert (await owners(self.store)).get("gw-a", 0) > POOLS / 4
        self.replicas.start("orch-2")
        await eventually(lambda: is_there(KEYS.agent("orchestrator", "orch-2")), "a rival", 20.0, 0.2)

    async def move_all_pools(self) -> None:
        """First every report changes once a second for some time, and then half of the pools have to move."""

        async def moved() -> bool:
            return await owners(self.store) == {"gw-b": POOLS}

        self.crowd.churn = POOLS // 4
        await asyncio.sleep(CHURN_S)
        await self.crowd.cut("gw-a")
        await eventually(moved, "all pools are at gw-b", MOVED_WITHIN_S, 0.2)

    @asynccontextmanager
    async def leader_unchanged(self) -> AsyncIterator[None]:
        """Check that no election takes place during the block."""
        before = await self.store.get(KEYS.leader)
        yield
        after = await self.store.get(KEYS.leader)
        assert before is not None and after is not None
        assert before.create_revision == after.create_revision, after.value
        assert self.leader.events("leadership ended") == self.leader.events("lease lost") == []


@pytest.fixture
async def site(etcd: EtcdCluster, tmp_path: Path) -> AsyncIterator[BusySite]:
    store = EtcdStore(etcd.endpoints, RealClock())
    manifests = write_manifests(tmp_path, [edge_gateway(), *map(pool, range(POOLS))])
    made = BusySite(store, OrchestratorProcesses(tmp_path, etcd.endpoints, manifests=manifests))
    try:
        made.replicas.start("orch-1")
        async with in_background(made.crowd.run()):
            await made.begin()
            yield made
    finally:
        made.replicas.close()
        await store.close()


async def test_leader_keeps_leadership_with_a_fifth_of_a_core(site: BusySite) -> None:
    async with site.leader_unchanged():
        with quota(site.leader.process.pid, PERCENT) as group:
            await site.move_all_pools()
            assert throttled(group) > 20, "it was not short of time at all: this shows nothing"


async def test_leader_keeps_leadership_under_heavy_status_queries(site: BusySite) -> None:
    socket = site.replicas.folder / "run/orch-1.sock"
    async with site.leader_unchanged(), in_background(query_forever(socket)):
        await site.move_all_pools()
