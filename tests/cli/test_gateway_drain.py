"""`bgplb gateway drain` is done when the edges read back that the gateway is empty, and not when that was ordered."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from fsm.records import Condition, EdgePoolReport, GatewayDrain, PoolRecord
from orchestrator.store.port import Delete, Put
from orchestrator.store.records import decode
from tests.cli.conftest import Run
from tests.cli.stand_ins import KEYS, POOL, Stage

SAFE = "gw-a carries nothing: safe to reboot\n"
DRAIN = ("gateway", "drain", "gw-a", "--reason", "new disks")


@pytest.fixture
def later(on_stage: Stage, monkeypatch: pytest.MonkeyPatch) -> Callable[[float, Callable[[], None]], None]:
    """Something that happens so many seconds from now. The order is noted already."""
    on_stage.put(KEYS.spec("GatewayDrain", "gw-a"), GatewayDrain("gw-a", "new disks", "operator"))
    report(on_stage, "gw-a")
    due: list[tuple[float, Callable[[], None]]] = []
    sleep = on_stage.clock.sleep

    async def passing(seconds: float) -> None:
        await sleep(seconds)
        for at_s, happen in [one for one in due if one[0] <= on_stage.clock.now()]:
            due.remove((at_s, happen))
            happen()

    monkeypatch.setattr(on_stage.clock, "sleep", passing)
    return lambda seconds, happen: due.append((on_stage.clock.now() + seconds, happen))


def report(stage: Stage, owner: str, withdrawn: bool = True, lingering: bool = False) -> None:
    """What the edge reads back."""
    said = EdgePoolReport(8, owner, withdrawn=withdrawn, installed=withdrawn, lingering=lingering)
    stage.put(KEYS.observed("edge", "edge-1", "pool", POOL), said)


def change(stage: Stage, **fields: object) -> None:
    """The pool's record, as the leader writes it."""
    key = KEYS.machine("pool", POOL)
    record = decode(stage.server.items[key].value, PoolRecord, key)
    stage.put(key, replace(record, **fields))  # type: ignore[arg-type]


def test_it_waits_for_the_edge_and_not_for_the_order(bgplb: Run, on_stage: Stage, later: Callable[..., None]) -> None:
    began = on_stage.clock.now()
    later(1, lambda: change(on_stage, owner="gw-b"))
    later(3, lambda: report(on_stage, "gw-b", withdrawn=False))
    later(5, lambda: report(on_stage, "gw-b", lingering=True))
    later(6, lambda: report(on_stage, "gw-b"))
    result = bgplb(*DRAIN)
    assert (result.exit_code, result.stdout) == (0, "done\n" + SAFE)
    told = f"gw-a still carries {POOL}, because its move has not finished\n"
    assert result.stderr == told, "told once, after two seconds"
    assert 6 <= on_stage.clock.now() - began < 7


@pytest.mark.parametrize(
    ("record", "why"),
    [
        ({"conditions": (Condition("NoStandby", "NoneReady", "gw-b: session not up"),)}, "gw-b: session not up"),
        ({"state": "Held"}, f"it is held ('bgplb pool release {POOL}' ends the hold)"),
    ],
)
def test_one_that_stays_is_code_7_with_the_reason(
    bgplb: Run, on_stage: Stage, later: Callable[..., None], record: dict[str, object], why: str
) -> None:
    change(on_stage, **record)
    began = on_stage.clock.now()
    result = bgplb(*DRAIN, "--timeout", "20")
    assert result.exit_code == 7 and SAFE not in result.stdout
    assert result.stderr.splitlines()[-1] == f"bgplb: NOT SAFE: still carries {POOL}, because {why}"
    assert 20 <= on_stage.clock.now() - began < 21


@pytest.mark.parametrize("nonsense", [False, True])
def test_an_edge_that_says_nothing_proves_nothing(
    bgplb: Run, on_stage: Stage, later: Callable[..., None], nonsense: bool
) -> None:
    change(on_stage, owner="gw-b")
    key = KEYS.observed("edge", "edge-1", "pool", POOL)
    if nonsense:
        on_stage.server.commit([Put(key, b"[" * 2000)])
    else:
        on_stage.server.items.pop(key)
    result = bgplb(*DRAIN, "--timeout", "1")
    assert result.exit_code == 7
    assert "because edge-1 does not report where it sends the pool" in result.stderr


def test_one_that_is_undrained_meanwhile_is_not_safe(bgplb: Run, on_stage: Stage, later: Callable[..., None]) -> None:
    later(3, lambda: on_stage.server.commit([Delete(KEYS.spec("GatewayDrain", "gw-a"))]))
    result = bgplb(*DRAIN)
    assert result.exit_code == 6
    assert "NOT SAFE: gw-a was undrained meanwhile" in result.stderr
