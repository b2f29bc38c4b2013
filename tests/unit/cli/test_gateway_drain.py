"""`bgplb gateway drain` returns only once the edges confirm that the gateway has no pools, and says what
remains. So do `pool move` and the status.
"""

import json
from collections.abc import Callable
from dataclasses import replace

import pytest

from fsm.records import Condition, EdgePoolReport, GatewayDrain, HistoryEntry, PoolRecord
from fsm.records.finishing import Finishing, Remaining
from orchestrator.cli.drain_progress import await_drained
from orchestrator.client.errors import BgplbError
from orchestrator.leader.metrics import ReplicaSnapshot, replica_metrics
from orchestrator.store.port import Delete, Put
from orchestrator.store.schema.records import decode
from tests.support.cli.fakes import KEYS, NOON_MS, POOL, FakeSite
from tests.support.cli.fixtures import Run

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


FORMER = Finishing("gw-a", 8, 3600, ends_ms=NOON_MS + 3_600_000)
LEFT = f"gw-a still answers 12 open connections of {POOL}, until 2030-03-17 18:46 UTC at the latest"
MOVE = ("pool", "move", POOL, "--to", "gw-b", "--reason", "test")


def leave(fake_site: FakeSite, connections: int | None = 12) -> None:
    """The pool has moved to gw-b, and the edge has counted what stays on gw-a."""
    change(fake_site, owner="gw-b", standby="gw-a", finishing=(FORMER,))
    remaining = () if connections is None else (Remaining("gw-a", 8, connections),)
    said = EdgePoolReport(8, "gw-b", withdrawn=True, installed=True, remaining=remaining)
    fake_site.put(KEYS.observed("edge", "edge-1", "pool", POOL), said)


def verbs(fake_site: FakeSite) -> list[tuple[str, str, str | None]]:
    return [(each.verb, each.subject, each.target) for each in fake_site.leader.requests]


@pytest.mark.parametrize(("options", "waited_s"), [((), 30), (("--timeout", "7200"), 30), (("--timeout", "5"), 5)])
def test_a_drain_gives_connections_a_short_time_and_then_succeeds_without_calling_it_safe(
    bgplb: Run, cli_site: FakeSite, later: Callable[..., None], options: tuple[str, ...], waited_s: int
) -> None:
    leave(cli_site, None)
    later(1, lambda: leave(cli_site))
    began = cli_site.clock.now()
    result = bgplb(*DRAIN, *options)
    assert result.exit_code == 0 and waited_s <= cli_site.clock.now() - began < waited_s + 2
    assert f"{LEFT}; a reboot would reset them" in result.stdout and "safe" not in result.stdout
    assert result.stderr == f"{LEFT}; waiting up to {waited_s} s (Ctrl-C ends none of them)\n"
    assert verbs(cli_site) == [("gateway-drain", "gw-a", None)]


@pytest.mark.parametrize(("options", "lasts_s"), [((), 10), (("--connections", "wait"), 200)])
def test_a_drain_is_safe_once_the_connections_have_ended(
    bgplb: Run, cli_site: FakeSite, later: Callable[..., None], options: tuple[str, ...], lasts_s: int
) -> None:
    leave(cli_site)
    later(lasts_s, lambda: change(cli_site, finishing=()))
    began = cli_site.clock.now()
    assert bgplb(*DRAIN, *options).stdout == "done\n" + SAFE
    assert lasts_s <= cli_site.clock.now() - began < lasts_s + 2 and len(verbs(cli_site)) == 1


def test_a_drain_that_was_told_to_wait_fails_at_its_timeout(
    bgplb: Run, cli_site: FakeSite, later: Callable[..., None]
) -> None:
    leave(cli_site)
    result = bgplb(*DRAIN, "--connections", "wait", "--timeout", "90")
    assert result.exit_code == 7 and f"NOT SAFE: {LEFT}" in result.stderr and len(verbs(cli_site)) == 1


def test_a_wait_ends_if_no_leader_enforces_the_limit(
    bgplb: Run, cli_site: FakeSite, later: Callable[..., None]
) -> None:
    leave(cli_site)
    change(cli_site, finishing=(replace(FORMER, ends_ms=NOON_MS - 120_000),))
    assert bgplb(*DRAIN, "--connections", "wait").exit_code == 7


def test_a_drained_gateway_that_takes_its_pool_back_during_the_wait_is_not_safe(
    bgplb: Run, cli_site: FakeSite, later: Callable[..., None]
) -> None:
    leave(cli_site)
    later(5, lambda: change(cli_site, owner="gw-a", finishing=()))
    result = bgplb(*DRAIN)
    assert result.exit_code == 7 and SAFE not in result.stdout


def test_an_interrupted_wait_ends_nothing(bgplb: Run, cli_site: FakeSite, later: Callable[..., None]) -> None:
    def interrupt() -> None:
        raise KeyboardInterrupt

    leave(cli_site)
    later(5, interrupt)
    result = bgplb(*DRAIN, "--connections", "wait")
    assert result.exit_code and SAFE not in result.stdout and len(verbs(cli_site)) == 1


def test_a_drain_ends_the_connections_on_request(bgplb: Run, cli_site: FakeSite, later: Callable[..., None]) -> None:
    leave(cli_site)
    later(1, lambda: change(cli_site, finishing=()))
    assert bgplb(*DRAIN, "--connections", "end").stdout == "done\nended 12 open connections on gw-a\n" + SAFE
    assert verbs(cli_site)[1:] == [("end-connections", "gw-a", "gw-a")]
    assert bgplb(*DRAIN, "--connections", "end", "--no-wait").exit_code == 3


def test_a_move_says_what_remains_and_its_hint_ends_that(
    bgplb: Run, cli_site: FakeSite, later: Callable[..., None]
) -> None:
    later(1, lambda: leave(cli_site))
    said = bgplb(*MOVE).stdout.splitlines()
    assert said[:2] == ["done", LEFT]
    later(1, lambda: change(cli_site, finishing=()))
    result = bgplb(*said[2].partition(": bgplb ")[2].replace("wait|", "").split())
    assert result.exit_code == 0 and "ended 12 open connections on gw-a" in result.stdout
    assert verbs(cli_site) == [("move", POOL, "gw-b"), ("end-connections", POOL, None)]


def test_a_move_that_does_not_happen_ends_nothing(bgplb: Run, cli_site: FakeSite) -> None:
    assert bgplb(*MOVE, "--connections", "end").exit_code == 7 and len(verbs(cli_site)) == 1


def test_the_status_shows_what_remains_without_a_problem(bgplb: Run, cli_site: FakeSite) -> None:
    leave(cli_site)
    change(cli_site, conditions=(Condition("FinishingConnections", "PlannedMove", "without a count"),))
    result = bgplb("status")
    assert result.exit_code == 0 and f"note: {LEFT}" in result.stdout and "without a count" not in result.stdout
    assert "A failure of gw-a resets the connections that remain there." in result.stdout
    assert "12 remaining connections" in result.stdout
    status = json.loads(bgplb("status", "-o", "json").stdout)
    (former,) = status["pools"][0]["former_owners"]
    assert (former["gateway"], former["connections"], former["until"][:16]) == ("gw-a", 12, "2030-03-17T18:46")
    assert [each.get("remaining_connections") for each in status["gateways"]] == [12, None]
    assert "problems" not in status["verdict"], "only problems are notified"


@pytest.mark.parametrize(
    ("event", "finished", "ended", "row"),
    [
        ("ConnectionsFinished", 5, 0, "connections finished"),
        ("ConnectionsEnded", 5, 7, "connections reset"),
        ("ConnectionsFinished", 0, 0, None),
    ],
)
def test_the_history_says_how_connections_ended_and_what_remains(
    bgplb: Run, cli_site: FakeSite, event: str, finished: int, ended: int, row: str | None
) -> None:
    def stories() -> list[str]:
        return [each["what"] for each in json.loads(bgplb("history", "-o", "json").stdout)["stories"]]

    before, key = stories(), KEYS.machine("pool", POOL)
    seq = decode(cli_site.server.items[key].value, PoolRecord, key).seq
    last = decode(cli_site.server.items[KEYS.history("pool", POOL, seq)].value, HistoryEntry, key)
    evidence = {"gateway": "gw-b", "finished": str(finished), "ended": str(ended)}
    entry = replace(last, seq=seq + 1, event=event, evidence=evidence, from_state=last.to_state, at_ms=NOON_MS + 1000)
    cli_site.put(KEYS.history("pool", POOL, seq + 1), entry)
    change(cli_site, seq=seq + 1, conditions=(Condition("FinishingConnections", "PlannedMove", ""),))
    leave(cli_site)
    assert stories() == before + [row] * bool(row)
    assert bgplb("history").stdout.endswith(f"now: {LEFT}\n")


def test_the_metrics_sum_up_a_pools_shards_and_edges() -> None:
    pools = {name: PoolRecord(name, "ActiveHealthy", owner="gw-b", finishing=(FORMER,)) for name in ("web", "web.1")}
    reports = [EdgePoolReport(8, "gw-b", remaining=(Remaining("gw-a", 8, number),)) for number in (1, 2)]
    metrics = replica_metrics(ReplicaSnapshot(pools=pools, edge_reports=lambda _: reports))
    samples = [(x.name, x.labels, x.value) for metric in metrics for x in metric.samples if "remaining" in x.name]
    assert samples == [
        ("bgplb_pool_remaining_connections", {"pool": "web", "gateway": "gw-a"}, 6),
        ("bgplb_pool_remaining_until_seconds", {"pool": "web", "gateway": "gw-a"}, FORMER.ends_ms / 1000),
    ]
