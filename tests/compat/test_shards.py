"""A rollback to 0.4.0 with an active-active pool, and the upgrade after it."""

import asyncio
import pickle
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from fsm.records import EdgePool
from orchestrator.store.port import Put
from tests.agents.edge_world import EdgeWorld
from tests.agents.test_edge_shards import BOTH, POOL, PREFIX, apply, routes, shard, spread
from tests.compat.releases import unpack
from tests.compat.rolled_back import EDGES
from tests.leader.model import KEYS, MAIL, World, group, settled
from tests.leader.test_shard_placement import TWO, owners, site, web

pytestmark = pytest.mark.many


async def leave_state(folder):
    world, _ = await site(web(2), MAIL, gateways=TWO, edges=EDGES)
    (folder / "store").write_bytes(pickle.dumps({key: item.value for key, item in world.server.items.items()}))
    async with spread(edge := EdgeWorld(folder)):
        edge.journal._saved = None  # so that both the snapshot and the journal have shards
        await apply(edge, shard(1, "gw-b", 3))
        await apply(edge, shard(2, "gw-b", 5))


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder, source = tmp_path_factory.mktemp("state"), tmp_path_factory.mktemp("release")
    asyncio.run(leave_state(folder))
    unpack("0.4.0", source, "fsm", "birdctl", "dataplane", "orchestrator", "tests")
    command = [sys.executable, "-c", Path(__file__).with_name("rolled_back.py").read_text(), folder]
    done = subprocess.run(command, cwd=source, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    (folder / "output").write_text(done.stdout)
    return folder


def opened(path):
    world = World(edges=EDGES)
    for item in pickle.loads(path.read_bytes()).items():
        world.server.commit([Put(*item)])
    return world


async def test_an_old_leader_sends_all_clients_to_shard_0_until_a_new_one_leads(folder):
    before, world = owners(opened(folder / "store")), opened(folder / "led")
    key = KEYS.desired("edge", "edge-1", "pool", "web")
    assert (world.read(key, EdgePool).spread, world.state()) == (1, ("ActiveHealthy", before[0]))
    await settled(group(edges=EDGES), web(2), MAIL, world=world)
    assert (world.read(key, EdgePool).spread, owners(world)) == (2, before)


async def test_the_shards_of_a_pool_that_an_old_leader_deleted_are_removed(folder):
    world = opened(folder / "deleted")
    assert len(owners(world)) == 1
    await settled(group(edges=EDGES), MAIL, world=world)
    assert world.leftovers() == []


async def test_an_old_edge_uses_shard_0_and_spreads_again_after_its_upgrade(folder):
    assert (folder / "output").read_text().splitlines() == ["['bgplb-g0'] {'gw-a'}"] * 2
    world = EdgeWorld(folder)
    world.revision = 2000
    async with world.running() as agent:
        await apply(world, ("web", replace(POOL, spread=2)), shard(1, "gw-b", 7))
        await agent.runtime.reconcile()
        assert (routes(world), world.senders(PREFIX), set(agent.state.fence.pools)) == ("ab", BOTH, {"web", "web.1"})
