"""Sites and requests for the tests of where a pool is placed."""

from dataclasses import replace

import pytest

from fsm.pool.affinity import REJOIN_AFTER_S
from fsm.records.cluster import LocalService, PoolServices
from fsm.records.forwarding import Forward
from fsm.records.return_routes import gateway_digest
from tests.support.leader.model import KEYS, WEB, Gateway, World, group, pool, settled

NAS, TWO, THREE = "192.168.1.20", ("gw-a", "gw-b"), ("gw-a", "gw-b", "gw-c")


def port(number, host=NAS, **fields):
    forward = Forward(f"192.0.2.{number}", "tcp", number, number, host, number)
    return pool(f"p{number}", f"{forward.address}/32", forwards=(forward,), **fields)


@pytest.fixture(autouse=True)
def failing(monkeypatch):
    """The (pool, gateway) pairs whose health check fails."""
    pairs, plain = set(), Gateway.pool_report

    def report(self, name):
        result, command = "failing" if (name, self.name) in pairs else "passing", self.commands[name]
        return replace(
            plain(self, name), service=result, forwarded=gateway_digest(command.forwards, (), outbound=False)
        )

    monkeypatch.setattr(Gateway, "pool_report", report)
    return pairs


async def wait(world, leader, seconds=REJOIN_AFTER_S + 5):
    for _ in range(int(seconds / 5)):
        await world.round(leader, ticks=11, step_s=0.5)
        leader.reconcile_all()
    await world.round(leader, ticks=2)


async def request(world, leader, *words, alone=False):
    asked = world.submit(*words)
    world.put(KEYS.request(asked), replace(world.answer(asked), alone=alone))
    await world.round(leader, ticks=3)
    return world.answer(asked)


def moves(world, name="web"):
    return [
        each.move_reason or each.event
        for each in world.history(name)
        if each.from_state == "ActiveHealthy" != each.to_state
    ]


def conditions(world, name="web"):
    return {each.type: each.message for each in world.machine(name).conditions}


def holders(world, name="web"):
    """Return the gateways that forward the pool and check its service."""
    return sorted(x.name for x in world.gateways.values() if name in x.commands and x.commands[name].forwards)


def with_shop(*gateways, mixed=False, pool=WEB):
    return pool.with_services(PoolServices((LocalService("shops/shop", "192.0.2.10", gateways),), mixed))


def web(spread, **fields):
    return replace(WEB, spread=spread, **fields)


async def site(*pools, gateways=THREE, edges=("edge-1",), **fields):
    world = World(gateways, edges)
    for edge in world.edges.values():
        edge.autonomous = True
    return await settled(group(*gateways, edges=edges, **fields), *pools, world=world)
