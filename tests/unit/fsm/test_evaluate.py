"""A move is confirmed only by reports of its epoch and gateway from every reachable edge."""

from dataclasses import replace

import pytest

from fsm.health.gateway import Liveness
from fsm.pool.evaluate import next_event
from fsm.pool.events import PoolEvent
from fsm.pool.view import PoolView
from fsm.records import EdgePoolReport, NodePoolReport, PoolRecord
from fsm.types import Heartbeat, PoolState
from tests.support.fsm.world import ModelWorld

S, E = PoolState, PoolEvent
NOW_S = 1000.0
MOVED = EdgePoolReport(5, "gw-b", withdrawn=True, installed=True, announced_by=("gw-b",))
PREPARED = NodePoolReport(5, announcing=True, answers=True)
FRESH, STALE = Liveness(Heartbeat.FRESH), Liveness(Heartbeat.STALE, 2.0)


def record(state: str, **changes: object) -> PoolRecord:
    """A pool that is moving from gw-a to gw-b at epoch 5."""
    before = PoolRecord("web", state, owner="gw-a", target="gw-b", epoch=5, base_epoch=3, deadline_s=NOW_S + 1)
    return replace(before, **changes)  # type: ignore[arg-type]


def view(
    *edges: EdgePoolReport | None, node: NodePoolReport | None = None, liveness: tuple[Liveness, ...] = ()
) -> PoolView:
    """A world in which both gateways are ready; each edge with its report, each fresh unless `liveness` says so."""
    names = tuple(f"edge-{n}" for n in range(1, len(edges) + 1))
    world = ModelWorld(edges=names or ("edge-1",))
    return replace(
        world.view(),
        now_s=NOW_S,
        edges=dict(zip(names, liveness or (FRESH,) * len(names), strict=True)),
        edge_reports={name: report for name, report in zip(names, edges, strict=True) if report is not None},
        node_reports={"gw-b": node} if node is not None else {},
    )


def next_event_name(of: PoolRecord, seen: PoolView) -> str | None:
    event = next_event(of, seen)
    return event.name if event else None


EFFECTIVE = [
    (record(S.FAILURE_DETECTED), E.OLD_PATH_REMOVED),
    (record(S.WITHDRAWN), E.NEW_PATH_INSTALLED),
    (record(S.DRAINING, switched=True), E.NEW_PATH_INSTALLED),
]
every_step = pytest.mark.parametrize(("of", "expected"), EFFECTIVE, ids=["withdrawn", "installed", "drained"])


@every_step
def test_move_advances_when_every_edge_confirms(of: PoolRecord, expected: str) -> None:
    assert next_event_name(of, view(MOVED)) == next_event_name(of, view(MOVED, MOVED)) == expected


@every_step
@pytest.mark.parametrize(
    "report",
    [
        None,
        replace(MOVED, epoch=4),
        replace(MOVED, withdrawn=False, installed=False),
    ],
    ids=["no report", "an older epoch", "not done"],
)
def test_move_waits_until_every_live_edge_confirms(
    of: PoolRecord, expected: str, report: EdgePoolReport | None
) -> None:
    assert next_event_name(of, view(report)) is None
    assert next_event_name(of, view(MOVED, report)) is None, "one edge is not all edges"
    assert next_event_name(of, view(MOVED, report, liveness=(FRESH, STALE))) == expected, (
        "a silent edge is not waited for"
    )
    assert next_event_name(of, view(MOVED, report, liveness=(STALE, STALE))) is None, "but somebody has to confirm"


@pytest.mark.parametrize("of", [EFFECTIVE[1][0], EFFECTIVE[2][0]], ids=["installed", "drained"])
def test_edge_report_with_another_owner_does_not_confirm_a_move(of: PoolRecord) -> None:
    assert next_event_name(of, view(replace(MOVED, owner="gw-a"))) is None


@pytest.mark.parametrize(
    ("serves", "expected"), [(3, None), (0, None), (5, E.TARGET_PREPARED), (None, E.TARGET_PREPARED)]
)
def test_old_owner_is_released_once_the_new_one_announces_to_the_fabric(
    serves: int | None, expected: str | None
) -> None:
    """An agent of the previous version does not report that announcement."""
    moved = record(S.PEER_UPDATED, owner="gw-b", target=None, previous="gw-a", switched=True)
    seen = view(MOVED, node=replace(PREPARED, serves=serves))
    assert seen.spec is not None
    seen = replace(seen, spec=replace(seen.spec, locator="2001:db8:50a1::/48"))
    assert next_event_name(moved, seen) == expected


NOT_PREPARED = [
    None,
    replace(PREPARED, epoch=4),
    replace(PREPARED, answers=False),
    replace(PREPARED, announcing=False),
]


@pytest.mark.parametrize("report", NOT_PREPARED, ids=["no report", "another epoch", "no answers", "silent"])
@pytest.mark.parametrize("of", [record(S.DRAINING), record(S.PEER_UPDATED, owner="gw-b", target=None)])
def test_target_is_prepared_only_when_its_own_report_confirms_it(of: PoolRecord, report: NodePoolReport | None) -> None:
    assert next_event_name(of, view(MOVED, node=PREPARED)) == E.TARGET_PREPARED
    assert next_event_name(of, view(MOVED, node=report)) is None


def test_target_of_an_empty_pool_is_prepared_without_announcing() -> None:
    of = record(S.DRAINING, announce=False)
    assert next_event_name(of, view(MOVED, node=replace(PREPARED, announcing=False))) == E.TARGET_PREPARED
    assert next_event_name(of, view(MOVED, node=PREPARED)) is None


ADVERTISING = record(S.STANDBY_ADVERTISING, owner="gw-b", target=None)


def test_pool_counts_as_announced_only_with_the_new_owners_route_and_a_passing_probe() -> None:
    assert next_event_name(ADVERTISING, view(MOVED)) == E.ANNOUNCED
    assert next_event_name(ADVERTISING, view(replace(MOVED, announced_by=("gw-a",)))) is None
    assert next_event_name(ADVERTISING, view(replace(MOVED, epoch=4))) is None
    seen = view(MOVED)
    deaf = {name: replace(gateway, reachable=False) for name, gateway in seen.gateways.items()}
    assert next_event_name(ADVERTISING, replace(seen, gateways=deaf)) is None


STRANDED = record(S.STRANDED, target=None, deadline_s=None)


@pytest.mark.parametrize(
    ("report", "expected"),
    [
        (replace(MOVED, owner="gw-a"), E.OWNER_RECOVERED),
        (replace(MOVED, owner="gw-b"), E.CANDIDATE_READY),
        (replace(MOVED, owner="gw-a", installed=False), E.CANDIDATE_READY),
        (replace(MOVED, owner="gw-a", epoch=4), E.CANDIDATE_READY),
        (None, E.CANDIDATE_READY),
    ],
)
def test_stranded_pool_recovers_in_place_only_if_edges_route_to_its_owner(
    report: EdgePoolReport | None, expected: str
) -> None:
    """A healthy owner that the edges do not route to is an ordinary candidate, and needs a move and a new epoch."""
    assert next_event_name(STRANDED, view(report)) == expected


def test_deletion_takes_priority_in_every_pool_state() -> None:
    for state in S:
        if state != S.TERMINATING:
            assert next_event_name(record(state), replace(view(MOVED), spec=None)) == E.DELETE_REQUESTED
