"""Brings the pool of a `World` into a given state."""

from dataclasses import replace

from fsm.types import PoolState
from tests.support.fsm.world import ModelWorld, settled

S = PoolState
UNPLANNED = [S.FAILURE_DETECTED, S.WITHDRAWN, S.PEER_UPDATED, S.STANDBY_ADVERTISING, S.ACTIVE_HEALTHY]
THREE = ("gw-a", "gw-b", "gw-c")


def conditions(world: ModelWorld) -> set[str]:
    return {c.type for c in world.machine.conditions}


def advance(world: ModelWorld, state: str) -> None:
    """Let leader and agents take turns until the machine is in that state, and no further."""
    for _ in range(12):
        world.reconcile()
        if world.state == state:
            return
        world.run_agents()
    raise AssertionError(f"{state} was not reached: {world.states()}")


def stall_gateways(world: ModelWorld) -> None:
    """Stop automatic confirmations, so that the pool advances one state at a time."""
    for gateway in world.gateways.values():
        gateway.applies_commands = False


def reach(world: ModelWorld, state: str) -> None:
    """Like `advance`, but hide announcements, so that the same pass does not leave StandbyAdvertising."""
    for _ in range(12):
        world.reconcile()
        if world.state == state:
            return
        world.run_agents()
        for gateway in world.gateways.values():
            gateway.announcing = set()
        world.tick(0)
    raise AssertionError(f"{state} was not reached: {world.states()}")


def pending() -> ModelWorld:
    world = ModelWorld()
    for name in world.gateways:
        world.power_on(name)
    world.run()
    return world


def stranded() -> ModelWorld:
    world = settled()
    world.power_cut("gw-b")
    world.run(4)
    world.power_cut("gw-a")
    world.run(1)
    return world


def held() -> ModelWorld:
    world = settled()
    world.hold()
    world.run()
    return world


def idle() -> ModelWorld:
    world = settled()
    world.spec = replace(world.spec, empty=True)
    world.reconcile()
    return world
