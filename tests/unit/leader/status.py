"""What `bgplb status` and `bgplb history` say about a World, and a World whose status is OK."""

from dataclasses import replace

from fsm.records import HealthCheck
from orchestrator.status import view
from orchestrator.status.history import summaries
from orchestrator.status.verdict import verdict
from tests.support.leader.model import KEYS, WEB, group, settled


def status(world):
    before = dict(world.server.items)
    world.put(KEYS.leader, {"name": "orchestrator-1"})
    world.run_agents()
    found = view.status(
        world.server.items, KEYS, view.cache_from_snapshots(before, world.server.items, KEYS), revision=1, age_ms=0
    )
    return found | {"verdict": verdict(found)}


CHECKED = replace(WEB, health_check=HealthCheck("192.0.2.10", 443))


def conditions(world, pool="web"):
    return {each.type for each in world.machine(pool).conditions}


def status_verdict(world):
    """The level and full text of the verdict that `bgplb status` derives from etcd."""
    found = status(world)["verdict"]
    return found["word"], "\n".join([found["text"], *found["reasons"]])


def moves(world):
    dump = world.dump(20)
    return [story["what"] for story in summaries(dump["machines"]) if story["moved"]]


async def settled_on_gw_a(*pools):
    """A settled world with these pools on gw-a."""
    world, leader = await settled(group(), *pools)
    for pool in pools:
        world.submit("move", pool.name, "gw-a")
    await world.round(leader, ticks=8)
    assert status_verdict(world)[0] == "OK", status_verdict(world)
    return world, leader
