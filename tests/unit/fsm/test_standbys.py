"""How many ready standbys a group requires, and the conditions when there are fewer."""

from dataclasses import replace

import pytest

from fsm.records import Condition
from fsm.types import PoolState
from tests.support.fsm.world import ModelWorld, settled

THREE = ("gw-a", "gw-b", "gw-c")


def standby_conditions(world: ModelWorld) -> list[Condition]:
    return [c for c in world.machine.conditions if c.type in ("NoStandby", "FewStandbys")]


def world_with_standbys(standbys: int, *out_of_service: str) -> ModelWorld:
    """A pool at gw-a in a group of three that wants so many standbys, with some of them drained."""
    world = settled(gateways=THREE)
    world.group = replace(world.group, standbys=standbys)
    for name in out_of_service:
        world.drain(name)
    world.run(1)
    assert (world.state, world.machine.owner) == (PoolState.ACTIVE_HEALTHY, "gw-a")
    return world


@pytest.mark.parametrize(
    ("standbys", "out_of_service", "condition"),
    [
        (0, (), None),
        (0, ("gw-b", "gw-c"), None),
        (1, (), None),
        (1, ("gw-b",), None),
        (1, ("gw-b", "gw-c"), "NoStandby"),
        (2, (), None),
        (2, ("gw-b",), "FewStandbys"),
        (2, ("gw-b", "gw-c"), "NoStandby"),
        (3, (), "FewStandbys"),
    ],
)
def test_too_few_ready_standbys_raise_a_condition(
    standbys: int, out_of_service: tuple[str, ...], condition: str | None
) -> None:
    world = world_with_standbys(standbys, *out_of_service)
    assert [c.type for c in standby_conditions(world)] == ([condition] if condition else [])


def test_standby_condition_gives_the_count_and_the_reasons() -> None:
    (condition,) = standby_conditions(world_with_standbys(2, "gw-c"))
    assert condition.message == "1 of 2 are ready; gw-c: drained"
    (condition,) = standby_conditions(world_with_standbys(3))
    assert condition.message == "2 of 3 are ready; no other gateway"
    (condition,) = standby_conditions(world_with_standbys(2, "gw-b", "gw-c"))
    assert condition.message == "gw-b: drained; gw-c: drained"


def test_standby_shortage_condition_clears_when_enough_standby_gateways_are_ready() -> None:
    world = world_with_standbys(2, "gw-b")
    world.undrain("gw-b")
    world.run()
    assert standby_conditions(world) == []


def test_move_target_does_not_count_as_a_standby() -> None:
    world = world_with_standbys(2)
    world.power_cut("gw-a")
    world.reconcile()
    assert world.machine.target == "gw-b"
    assert [c.message for c in standby_conditions(world)] == ["1 of 2 are ready; gw-b: taking over"]


def test_stranded_pool_reports_no_standby_even_if_none_is_required() -> None:
    world = world_with_standbys(0, "gw-b", "gw-c")
    for name in THREE:
        world.power_cut(name)
    world.run(1)
    assert world.state == PoolState.STRANDED and [c.reason for c in standby_conditions(world)] == ["OwnerUnfit"]


@pytest.mark.parametrize("drained", [(), ("gw-b",), ("gw-b", "gw-c")])
def test_no_detour_may_lead_to_a_drained_standby(drained: tuple[str, ...]) -> None:
    record = world_with_standbys(1, *drained).machine
    allowed = {plan.target for plan in record.plan} - {*record.unfit_standbys}
    assert allowed == {"gw-b", "gw-c"} - {*drained}
