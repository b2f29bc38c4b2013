"""The page of timers and thresholds states the values of the code."""

import pytest

from dataplane.probe import prober, window
from dataplane.wireguard import resolver
from fsm import types
from fsm.pool import finishing, table, view
from fsm.records.finishing import DEFAULT_DRAIN_S
from orchestrator.agent import bursts
from orchestrator.edge import reset_guard as edge_guard
from orchestrator.edge import routes, shared_outage
from orchestrator.gateway import forwards, preconditions, tunnels
from orchestrator.leader import backlog
from orchestrator.store.port import MAX_TXN_OPS
from tests.support.repository.pages import read_page

PAGE = " ".join(read_page("docs/reference/timers.md").text.split())
# The deadline doubles with each wait.
DELETION_WAIT_MS = (table.DEADLINES_MS[types.PoolState.TERMINATING] or 0) * (2**view.MAX_WITHDRAWAL_WAITS - 1)
STATEMENTS = [
    *(f"| {p.multiplier} x {p.interval_ms} ms | {p.probe_interval_ms} ms |" for p in types.PROFILES.values()),
    f"plus {window.JITTER_FACTOR} times the jitter. That allowance is at least {window.MIN_TOLERANCE_S * 1000:g} ms",
    f"| {window.FAILING_AFTER} replies in a row",
    f"| unfit | {types.PROBE_UNFIT_AFTER} probes",
    f"| {window.LOSSY_AT} of the last {window.WINDOW} probes are lost, until that falls to {window.LOSSY_UNTIL}.",
    f"lossy path | {window.LOSSY_FAILING_AFTER} probes",
    f"| ready | {types.PROBE_SETTLED_AFTER} probes",
    f"lost {prober.FULL_SIZE_MISSES} times in a row, or {prober.FULL_SIZE_MISSES_CONGESTED} times",
    f"delayed by {window.QUEUE_MINIMUM_S * 1000:g} ms",
    f"for {window.STANDING_QUEUE_S * 1000:g} ms on end",
    f"last {window.BASE_PERIOD_S / 60:g} to {window.BASE_PERIOD_S / 30:g} minutes",
    f"congested for {prober.CONGESTED_HOLD_S:g} s",
    f"any packet within {prober.QUIET_S * 1000:g} ms",
    f"stream of {prober.STREAM_PACKETS_PER_S:,} packets",
    f"replies for at most {prober.MAX_SILENCE_S:g} s",
    f"probes pass | planned move after {types.FLAP_MOVE_AFTER_MS / 1000:g} s",
    f"move` | planned move after {types.SUSPECT_MOVE_AFTER_MS / 1000:g} s",
    f"impaired | planned move after {types.PARTIAL_MOVE_AFTER_MS / 1000:g} s",
    f"at most {DEFAULT_DRAIN_S:,} s, or `connectionDrainSeconds`; {finishing.IMPAIRED_LIMIT_S} s once",
    f"length, at most {shared_outage.MAX_GRACE_S:g} s",
    f"after {types.DAMPING_FREE_MOVES} moves in {types.DAMPING_WINDOW_MS / 1000:g} s",
    f"waits {types.DAMPING_INITIAL_MS / 1000:g} s, doubling up to {types.DAMPING_MAX_MS / 1000:g} s",
    f"still announces | {DELETION_WAIT_MS / 1000:g} s",
    f"One holds {MAX_TXN_OPS - 2} operations",
    f"after {tunnels.RESET_AFTER_S:g} s; every {tunnels.FAST_RETRY_S:g} s",
    f"later every {tunnels.SLOW_RETRY_S:g} s",
    f"a new source port after {tunnels.FIRST_CHANGE_AFTER * tunnels.ONE_WAY_INTERVAL_S:g} s",
    f"is resolved | every {resolver.REFRESH_S:g} s",
    f"marks | every {preconditions.SCAN_INTERVAL_S:g} s",
    f"{edge_guard.MAX_RULES:,} port ranges, and {edge_guard.MAX_RESERVED_PORTS} ports",
    f"| gateway | {forwards.MAX_GUARD_RULES} rules",
    f"objects from {routes.MIN_SHARED_ROUTES} prefixes",
    f"{backlog.GRACE_PER_MOVE_S * 1000:g} ms for each pool in transition beyond {backlog.MOVES_WITHOUT_GRACE},",
    f"{backlog.GRACE_PER_POOL_S * 1000:g} ms for each pool beyond {backlog.POOLS_WITHOUT_GRACE:,}",
    f"more than {bursts.BURST_MIN_POOLS} pools | It lasts {bursts.PAUSE_FACTOR} times",
    f"at most {bursts.MAX_PAUSE_S:g} s or {bursts.PAUSE_PER_POOL_S * 1000:g} ms a pool",
    f"{bursts.COOLDOWN_PER_RECORD_S * 1000:g} ms for each pool beyond {bursts.COOLDOWN_MIN_RECORDS}.",
]


@pytest.mark.parametrize("statement", STATEMENTS)
def test_timers_page_states_the_values_in_the_code(statement: str) -> None:
    assert statement in PAGE
