"""An edge's view of a router with two lines: when it moves a tunnel, and what it records and reports."""

import random
from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from dataplane.probe.prober import ProbeState
from dataplane.probe.window import ProbeStats
from fsm.health.lines import address_of
from fsm.records.telemetry import MAX_CHANGES
from orchestrator.edge.lines import TunnelLines
from orchestrator.edge.state import EdgeState
from orchestrator.store.schema.records import decode, encode
from tests.support.agents.fakes import KEYS, make_tunnel_config

MAIN, BACKUP, NEW = "198.51.100.2", "203.0.113.77", "198.51.100.9"
TICK_S, HOUR_S, DAY_S = 6, 3600, 86400
PASSING, FAILING = ProbeStats("passing", 0, 60, True, 0.0, 0.01), ProbeStats("failing", 9, 0, False, None, None)


class TwoLineTunnel:
    """The edge's controller, with a model of gw-a's router. `line` gives a new flow's address; None loses it."""

    def __init__(self, source: str = MAIN) -> None:
        self.now_s, self.port, self.probes, self.moves, self.works = 0.0, 40000, 0, 0, True
        self.reports: list[Any] = []
        self.line: Callable[[], str | None] = lambda: source
        self.moves_to: Callable[[], str | None] = lambda: self.line()
        self.state = EdgeState("key", make_tunnel_config("edge", "edge-1"))
        session = SimpleNamespace(reports=SimpleNamespace(set=lambda _key, report: self.reports.append(report)))
        clock = SimpleNamespace(now=lambda: self.now_s)
        self.runtime = SimpleNamespace(
            name="edge-1", keys=KEYS, store_session=session, clock=clock, log=lambda *_, **__: None
        )
        self.tunnels = SimpleNamespace(endpoints={}, links={"gw-a": SimpleNamespace(device="g1")})
        self.persisted = self.health = self
        self.set_source(source)
        self.restart()

    def restart(self) -> None:
        self.state = decode(encode(self.state), EdgeState)
        self.lines = TunnelLines(self, lambda: round(1000 * (1e9 + self.now_s)), self._new_probe)  # type: ignore[arg-type]

    def save_async(self, state: EdgeState) -> None:
        self.state = state

    def probe(self, _gateway: str) -> ProbeState:
        return ProbeState(PASSING, "passing", 0) if self.works else ProbeState(FAILING, "failing", 0)

    def _new_probe(self, _port: int, _current: str, flows: int) -> Any:
        async def sources(*_: str) -> list[str]:
            self.probes += 1
            return [source for _ in range(flows) if (source := self.line())]

        def consent() -> None:
            if source := self.moves_to():
                self.moves += 1
                self.set_source(source)

        return SimpleNamespace(sources=sources, consent=consent)

    def set_source(self, address: str) -> None:
        self.port += 1
        self.tunnels.endpoints = {"gw-a": f"[{address}]:{self.port}" if ":" in address else f"{address}:{self.port}"}

    def prefer(self, address: str) -> None:
        self.line = lambda: address

    async def switch(self, address: str, seconds: float = 60) -> None:
        """The tunnel's line fails, and everything continues from `address`."""
        self.prefer(address)
        self.set_source(address)
        await self.run(seconds)

    async def run(self, seconds: float, until: Callable[[], bool] = lambda: False) -> float:
        began_s = self.now_s
        while self.now_s - began_s < seconds and not until():
            self.state = replace(self.state, endpoints=self.tunnels.endpoints)
            await self.lines.after_apply()
            self.lines.report()
            await self.lines.probe()
            self.now_s += TICK_S
        return self.now_s - began_s

    async def returns_after_s(self, address: str, limit_s: float = HOUR_S) -> float:
        self.prefer(address)
        return await self.run(limit_s, lambda: self.lines.source_of("gw-a") == address)

    def notes(self) -> list[str]:
        return [warning.detail for warning in self.lines.warnings()]

    def changes(self) -> list[tuple[str, str, bool]]:
        return [(each.before, each.after, each.followed) for each in self.reports[-1].changes]


async def started(source: str = MAIN) -> TwoLineTunnel:
    await (site := TwoLineTunnel(source)).run(60)
    return site


async def test_a_tunnel_that_keeps_its_address_is_rarely_probed_and_stores_nothing() -> None:
    site = await started()
    site.set_source(MAIN)  # only its port changes
    await site.run(HOUR_S)
    assert (site.probes, site.moves, site.reports, site.state.sources, site.notes()) == (7, 0, [], {}, [])


@pytest.mark.parametrize("outage_s", [6, 18, 42, 10 * DAY_S])
@pytest.mark.parametrize("main", [MAIN, NEW], ids=["same address", "new address"])
async def test_a_tunnel_returns_after_an_outage_of_any_length(outage_s: int, main: str) -> None:
    site = await started()
    await site.switch(BACKUP, TICK_S)
    site.now_s += outage_s
    await site.run(outage_s % 100)
    assert 30 <= await site.returns_after_s(main) <= 72
    assert (site.moves, site.notes()) == (1, [])
    assert site.changes() == [(MAIN, BACKUP, False), (BACKUP, main, True)]


@pytest.mark.parametrize("noticed", [True, False])
async def test_a_restart_on_the_backup_line_forgets_nothing(noticed: bool) -> None:
    site = await started()
    await site.switch(BACKUP, 60 * noticed)
    site.restart()
    await site.run(60)
    assert site.changes() == [(MAIN, BACKUP, False)] and site.notes()
    assert await site.returns_after_s(MAIN) <= 72


async def test_a_site_that_began_on_the_backup_line_leaves_it_too() -> None:
    site = await started(BACKUP)
    assert await site.returns_after_s(MAIN) <= 640 and not site.notes()


async def test_a_daily_change_of_address_gets_one_note_and_no_move() -> None:
    site, noted = await started(), []
    for day in range(MAX_CHANGES + 5):
        await site.switch(f"192.0.2.{day}")
        noted += site.notes()
        site.now_s += DAY_S
        assert not site.notes()
    assert noted == [f"within the last hour, the source address of gw-a changed from {MAIN} to 192.0.2.0"]
    assert (site.moves, len(site.changes())) == (0, MAX_CHANGES)
    site.now_s += 30 * DAY_S
    await site.switch(BACKUP)
    assert site.notes(), "that address had proved static"


async def test_a_known_backup_line_is_noted_for_a_week() -> None:
    site = await started()
    await site.switch(BACKUP)
    await site.returns_after_s(MAIN)
    await site.switch(BACKUP)
    site.now_s += 6 * DAY_S
    assert site.notes() == [f"the router of gw-a uses its backup line {BACKUP} instead of {MAIN}"]
    site.now_s += DAY_S
    assert not site.notes()


async def test_the_note_ends_if_the_router_itself_takes_the_tunnel_back() -> None:
    site = await started()
    await site.switch(BACKUP)
    await site.switch(MAIN)
    assert (site.notes(), site.moves) == ([], 0)


@pytest.mark.parametrize(
    "lines",
    [[MAIN, BACKUP], [f"192.0.2.{n}" for n in range(8)], [MAIN, None, None], [None]],
    ids=["balanced", "address pool", "lossy", "dead or filtered"],
)
async def test_a_tunnel_stays_unless_all_new_flows_take_one_working_line(lines: list[str | None]) -> None:
    site, chance = await started(), random.Random(1)
    await site.switch(BACKUP)
    site.line = lambda: chance.choice(lines)
    await site.run(2 * HOUR_S)
    assert site.moves == 0


async def test_a_line_that_did_not_receive_is_taken_soon_after_it_does() -> None:
    site = await started()
    await site.switch(BACKUP)
    site.moves_to = lambda: None
    assert await site.returns_after_s(MAIN) == HOUR_S
    site.moves_to = lambda: MAIN
    assert await site.returns_after_s(MAIN) <= 72


async def test_the_hold_down_grows_while_the_main_line_flaps_and_then_recovers() -> None:
    site, waits = await started(), []
    for _ in range(7):
        await site.switch(BACKUP, 12)
        waits.append(await site.returns_after_s(MAIN))
    assert all(0 <= wait - hold <= 60 for wait, hold in zip(waits, (30, 60, 120, 240, 480, 960, 960), strict=True))
    await site.run(606)
    await site.switch(BACKUP)
    assert await site.returns_after_s(MAIN) <= 72


async def probes_in_an_hour(site: TwoLineTunnel) -> int:
    before = site.probes
    await site.run(HOUR_S)
    return site.probes - before


async def test_frequent_probes_end_with_the_return_or_after_a_month() -> None:
    site = await started()
    await site.switch(BACKUP)
    await site.returns_after_s(MAIN)
    assert await probes_in_an_hour(site) == 6
    await site.switch(NEW)
    assert await probes_in_an_hour(site) == 120
    site.now_s += 30 * DAY_S
    assert await probes_in_an_hour(site) == 6


async def test_a_tunnel_that_followed_its_router_to_the_backup_line_returns_as_quickly() -> None:
    site = await started()
    await site.returns_after_s(BACKUP)
    assert await site.returns_after_s(MAIN) <= 72


async def test_a_gateway_that_never_answers_is_rarely_asked() -> None:
    site = TwoLineTunnel()
    site.line = lambda: None
    await site.run(60)
    site.set_source(BACKUP)
    await site.run(600)
    assert await probes_in_an_hour(site) == 6


async def test_a_long_outage_ends_quickly_even_after_flapping() -> None:
    site = await started()
    for _ in range(4):
        await site.switch(BACKUP, 12)
        await site.returns_after_s(MAIN)
    await site.switch(BACKUP, HOUR_S / 2)
    assert await site.returns_after_s(MAIN) <= 72


async def test_moves_without_effect_become_rare() -> None:
    site = await started()
    await site.switch(BACKUP)
    site.moves_to = lambda: BACKUP
    await site.returns_after_s(MAIN, 2 * HOUR_S)
    assert 5 < site.moves <= 12 and len(site.changes()) == 1


async def test_a_silent_tunnel_is_not_probed_and_restarts_the_hold_down() -> None:
    site = await started()
    await site.switch(BACKUP)
    await site.returns_after_s(MAIN, 24)
    site.works, probes = False, site.probes
    await site.run(600)
    assert site.probes == probes
    site.works = True
    assert 30 <= await site.returns_after_s(MAIN) <= 42


async def test_temporary_ipv6_addresses_are_one_line() -> None:
    site = await started("2001:db8:1::a")
    await site.switch("2001:db8:1::b")
    site.prefer("2001:db8:1::c")
    await site.run(HOUR_S)
    assert (site.moves, site.reports, site.lines.source_of("gw-a")) == (0, [], "2001:db8:1::b")
    await site.switch("2001:db8:2::a")
    assert await site.returns_after_s("2001:db8:1::d") <= 72


async def test_a_removed_gateway_leaves_nothing() -> None:
    site = await started()
    await site.switch(BACKUP)
    site.state = replace(site.state, base=replace(site.state.base, tunnels=()))
    await site.run(TICK_S)
    assert (site.state.sources, site.reports[-1], site.notes()) == ({}, None, [])


async def test_a_probe_that_the_kernel_refuses_is_logged_once() -> None:
    site, logged = await started(), []
    await site.switch(BACKUP)
    site.runtime.log = lambda event, **_: logged.append(event)

    def refuse() -> None:
        raise PermissionError

    site.line = refuse
    await site.run(300)
    assert logged == ["line probe failed"]


def test_endpoints_are_reduced_to_plain_addresses() -> None:
    endpoints = "[::ffff:192.0.2.1]:1", "[fe80::1%eth0]:1", "edge.example:1", ""
    assert list(map(address_of, endpoints)) == ["192.0.2.1", "fe80::1", "", ""]
