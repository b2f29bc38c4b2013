"""`bgplb gateway drain` returns only once the edges confirm that the gateway has no pools."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from fsm.records import Condition, EdgePoolReport, GatewayDrain, PoolRecord
from orchestrator.cli.operate.drain_progress import await_drained
from orchestrator.client.errors import BgplbError
from orchestrator.store.port import Delete, Put
from orchestrator.store.schema.records import decode
from tests.cli.conftest import Run
from tests.cli.fakes import KEYS, POOL, FakeSite

SAFE = "gw-a carries nothing: safe to reboot\n"
DRAIN = ("gateway", "drain", "gw-a", "--reason", "new disks")


@pytest.fixture
def later(cli_site: FakeSite, monkeypatch: pytest.MonkeyPatch) -> Callable[[float, Callable[[], None]], None]:
    """Schedule an action after a delay. The drain request is already recorded."""
    cli_site.put(KEYS.spec("GatewayDrain", "gw-a"), GatewayDrain("gw-a", "new disks", "operator"))
    report(cli_site, "gw-a")
    due: list[tuple[float, Callable[[], None]]] = []
    sleep = cli_site.clock.sleep

    async def passing(seconds: float) -> None:
        await sleep(seconds)
        for at_s, happen in [one for one in due if one[0] <= cli_site.clock.now()]:
            due.remove((at_s, happen))
            happen()

    monkeypatch.setattr(cli_site.clock, "sleep", passing)
    return lambda seconds, happen: due.append((cli_site.clock.now() + seconds, happen))


def report(fake_site: FakeSite, owner: str, withdrawn: bool = True, lingering: bool = False) -> None:
    """Write the edge's pool report."""
    said = EdgePoolReport(8, owner, withdrawn=withdrawn, installed=withdrawn, lingering=lingering)
    fake_site.put(KEYS.observed("edge", "edge-1", "pool", POOL), said)


def change(fake_site: FakeSite, **fields: object) -> None:
    """The pool's record, as the leader writes it."""
    key = KEYS.machine("pool", POOL)
    record = decode(fake_site.server.items[key].value, PoolRecord, key)
    fake_site.put(key, replace(record, **fields))  # type: ignore[arg-type]


def test_gateway_drain_waits_until_the_edge_confirms_the_move(
    bgplb: Run, cli_site: FakeSite, later: Callable[..., None]
) -> None:
    began = cli_site.clock.now()
    later(1, lambda: change(cli_site, owner="gw-b"))
    later(3, lambda: report(cli_site, "gw-b", withdrawn=False))
    later(5, lambda: report(cli_site, "gw-b", lingering=True))
    later(6, lambda: report(cli_site, "gw-b"))
    result = bgplb(*DRAIN)
    assert (result.exit_code, result.stdout) == (0, "done\n" + SAFE)
    message = f"gw-a still carries {POOL}, because its move has not finished\n"
    assert result.stderr == message, "reported once, after two seconds"
    assert 6 <= cli_site.clock.now() - began < 7


@pytest.mark.parametrize(
    ("record", "why"),
    [
        ({"conditions": (Condition("NoStandby", "NoneReady", "gw-b: session not up"),)}, "gw-b: session not up"),
        ({"state": "Held"}, f"it is held ('bgplb pool release {POOL}' ends the hold)"),
    ],
)
def test_unfinished_gateway_drain_exits_7_with_the_reason(
    bgplb: Run, cli_site: FakeSite, later: Callable[..., None], record: dict[str, object], why: str
) -> None:
    change(cli_site, **record)
    began = cli_site.clock.now()
    result = bgplb(*DRAIN, "--timeout", "20")
    assert result.exit_code == 7 and SAFE not in result.stdout
    assert result.stderr.splitlines()[-1] == f"bgplb: NOT SAFE: still carries {POOL}, because {why}"
    assert 20 <= cli_site.clock.now() - began < 21


STUCK = (Condition("DrainPending", "NoHandover", "no other gateway can take it"),)


def test_gateway_drain_that_cannot_finish_waits_a_minute_by_default(
    bgplb: Run, cli_site: FakeSite, later: Callable[..., None]
) -> None:
    change(cli_site, conditions=STUCK)
    began = cli_site.clock.now()
    result = bgplb(*DRAIN)
    assert result.exit_code == 7 and 60 <= cli_site.clock.now() - began < 61
    assert "because no other gateway can take it" in result.stderr


def test_a_program_can_ask_to_fail_at_once(cli_site: FakeSite, later: Callable[..., None]) -> None:
    change(cli_site, conditions=STUCK)
    with pytest.raises(BgplbError, match="cannot hand over"):
        await_drained(cli_site.environment, None, "gw-a", None)


def test_gateway_drain_names_the_obstacle_at_once_and_waits_for_its_end(
    bgplb: Run, cli_site: FakeSite, later: Callable[..., None]
) -> None:
    change(cli_site, conditions=STUCK)
    later(1, lambda: change(cli_site, owner="gw-b", conditions=()))
    later(1, lambda: report(cli_site, "gw-b"))
    result = bgplb(*DRAIN)
    assert result.exit_code == 0 and "because no other gateway can take it" in result.stderr


@pytest.mark.parametrize("nonsense", [False, True])
def test_gateway_drain_is_not_safe_without_an_edge_report(
    bgplb: Run, cli_site: FakeSite, later: Callable[..., None], nonsense: bool
) -> None:
    change(cli_site, owner="gw-b")
    key = KEYS.observed("edge", "edge-1", "pool", POOL)
    if nonsense:
        cli_site.server.commit([Put(key, b"[" * 2000)])
    else:
        cli_site.server.items.pop(key)
    result = bgplb(*DRAIN, "--timeout", "1")
    assert result.exit_code == 7
    assert "because edge-1 does not report where it sends the pool" in result.stderr


def test_gateway_drain_fails_if_the_gateway_is_undrained_meanwhile(
    bgplb: Run, cli_site: FakeSite, later: Callable[..., None]
) -> None:
    later(3, lambda: cli_site.server.commit([Delete(KEYS.spec("GatewayDrain", "gw-a"))]))
    result = bgplb(*DRAIN)
    assert result.exit_code == 6
    assert "NOT SAFE: gw-a was undrained meanwhile" in result.stderr
