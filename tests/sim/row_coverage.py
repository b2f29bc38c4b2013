"""Steers a pool to a given row of its transition table. Random faults reach only a third of the rows.

To reach a row, the pool must enter its state, and its event must occur during that state.
"""

from dataclasses import dataclass, replace

from fsm.pool.events import PoolEvent as E
from fsm.pool.table import FORMER_OWNER_EVENTS, POOL
from fsm.types import PoolState as S

Row = tuple[str, str, str]

UNREACHABLE_ROWS: dict[Row, str] = {
    (S.DRAINING, E.DEADLINE_PASSED, S.STRANDED): "a drain that takes too long is forced, to its own target at least",
}
"""Rows that cannot be reached, each with the reason why its event is never derived."""

ROWS: frozenset[Row] = frozenset(
    (str(source), str(row.event), str(row.dest))
    for row in POOL.rows
    for source in row.sources
    if S.IDLE not in (source, row.dest) and row.event not in (E.BECAME_USED, E.SHARDS_MERGED, *FORMER_OWNER_EVENTS)
).difference(UNREACHABLE_ROWS)
"""The (from, event, to) steps that a simulated pool's history can contain.

The rows for former owners are the same in every state, and have the trials of `tests.sim.connections`.
"""


@dataclass(frozen=True)
class Step:
    """A fault or operator action, run `after_s` seconds after the start or after a pool has entered `state`.

    `victim` and `duration_scale` are as in `FaultContext`.
    """

    kind: str
    after_s: float = 0.0
    victim: str = ""
    state: str = ""
    duration_scale: float = 1.0
    from_s: float = 0.0
    """The step is inactive until this many seconds into the trial."""


OWNER_DIES = Step("power_cut", 0.2, "owner")
KERNEL_REFUSES = Step("kernel_refuses", duration_scale=1.5)
UNREADY = (Step("simultaneous_power_cut", duration_scale=1.5), Step("create", 0.3))
"""Creates a pool while no gateway is ready."""

ENTERED_BY: dict[str, tuple[Step, ...]] = {
    S.PENDING: UNREADY,
    S.ACTIVE_HEALTHY: (),
    S.FAILURE_DETECTED: (Step("create_with_route_conflict"),),
    S.WITHDRAWN: (Step("create_with_route_conflict"),),
    S.PEER_UPDATED: (Step("freeze", 0.0, "target"), OWNER_DIES),
    S.STANDBY_ADVERTISING: (OWNER_DIES, Step("bird_killed", 0.0, "edge", S.STANDBY_ADVERTISING, duration_scale=2.0)),
    S.STRANDED: (Step("simultaneous_power_cut", duration_scale=1.5),),
    S.DRAINING: (Step("freeze", 0.0, "target"), Step("drain", 0.1)),
    S.HELD: (Step("hold", duration_scale=2.0),),
    S.TERMINATING: (KERNEL_REFUSES, Step("delete", 0.1)),
}
"""Steps that bring a pool into each state and keep it there."""

TRIGGERED_BY: dict[str, tuple[Step, ...]] = {
    E.ADDRESSES_CHANGED: (Step("renumber"),),
    E.DELETE_REQUESTED: (Step("delete"),),
    E.EDGE_RENEWED: (Step("edge_state_lost"),),
    E.HOLD_REQUESTED: (Step("hold"),),
    E.MOVE_WANTED: (Step("drain"),),
    E.NUMBER_REFUSED: (Step("take_over_prefixes"),),
    E.OWNER_UNFIT: (Step("power_cut", 0.0, "owner"),),
    E.PLAN_EXECUTED: (Step("power_cut", 0.0, "owner"),),
    E.TARGET_LOST: (Step("power_cut", 0.0, "target"),),
}
"""Steps that trigger each event. The other events occur by themselves if the state lasts."""

SUPERSEDED_MID_MOVE = (
    Step("power_cut", 0.0, "target", duration_scale=3.0),
    Step("create_with_route_conflict", 2.0, duration_scale=4.0),
    Step("take_over_prefixes", 4.5, "newest", duration_scale=0.3),
)
"""A new pool that cannot be placed, and has no other candidate, gets a prefix that is fenced at a higher epoch."""
EDGE_DISCONNECTED = Step("store_cut", 0.0, "edge", duration_scale=0.8)
STUCK_DRAIN = (Step("kernel_refuses", duration_scale=5.0), Step("drain", 0.1))
WITHIN_A_MOVE = (S.WITHDRAWN, S.PEER_UPDATED, S.STANDBY_ADVERTISING)


def _restored(state: S, then: Step) -> tuple[Step, ...]:
    """Restore a backup taken in that state, so that only the edges know the result of `then`."""
    return (*ENTERED_BY[state], Step("restore", state=state, duration_scale=2.5), then)


def _restored_without_prefix(state: S) -> tuple[Step, ...]:
    """The backup contains a pool whose prefixes an edge has since accepted for another pool."""
    return _restored(state, Step("hand_over_prefixes", 0.01, state=state))


SPECIAL_STEPS: dict[tuple[str, str, str] | tuple[str, str], tuple[Step, ...]] = {
    (S.PENDING, E.DELETE_REQUESTED): (*UNREADY, Step("delete", 1.3, "newest")),
    (S.PENDING, E.HOLD_REQUESTED): (*UNREADY, Step("hold", 1.3, "newest")),
    (S.HELD, E.HOLD_RELEASED, S.PENDING): (*UNREADY, Step("hold", 1.3, "newest", duration_scale=0.1)),
    (S.HELD, E.HOLD_RELEASED, S.STRANDED): (
        Step("simultaneous_power_cut", duration_scale=1.5), Step("hold", 0.5, duration_scale=0.1)
    ),
    (S.DRAINING, E.TARGET_LOST, S.FAILURE_DETECTED): (*STUCK_DRAIN, Step("power_cut", 1.0, "target")),
    (S.DRAINING, E.TARGET_LOST, S.STRANDED): (*STUCK_DRAIN, Step("simultaneous_power_cut", 1.0)),
    # The next leader finds all gateways dead at once. Otherwise the first detected failure would decide.
    (S.DRAINING, E.OWNER_UNFIT, S.STRANDED): (
        *STUCK_DRAIN, Step("kill_all_orchestrators", 0.9), Step("simultaneous_power_cut", 1.0, duration_scale=4.0)
    ),
    (S.DRAINING, E.DEADLINE_PASSED, S.FAILURE_DETECTED): STUCK_DRAIN,
    # A target that one edge of two reaches is not dead, and does not answer either. The other gateway is drained, not
    # dead: an edge that reaches nobody is not asked.
    **{
        (state, E.DEADLINE_PASSED, S.STRANDED): (
            Step("drain_gateway", 0.0, "target", duration_scale=4.0),
            Step("create_with_route_conflict", 1.0, duration_scale=3.0),
            Step("link_cut", after_s, "newest", duration_scale=4.0),
        )
        for state, after_s in {S.WITHDRAWN: 1.6, S.FAILURE_DETECTED: 2.6}.items()
    },
    (S.STANDBY_ADVERTISING, E.DEADLINE_PASSED): (
        Step("freeze", 0.0, "target", duration_scale=3.0), replace(OWNER_DIES, duration_scale=4.0),
        Step("link_cut", 0.0, "owner", S.PEER_UPDATED, duration_scale=6.0),
    ),
    (S.STANDBY_ADVERTISING, E.DEADLINE_PASSED, S.STRANDED): (
        Step("drain_gateway", 0.1, "owner", duration_scale=4.0),
        Step("bird_killed", 0.0, "edge", S.STANDBY_ADVERTISING, duration_scale=2.0),
        Step("link_cut", 0.0, "owner", S.STANDBY_ADVERTISING, duration_scale=6.0),
    ),
    (S.TERMINATING, E.DEADLINE_PASSED): (Step("kernel_refuses", duration_scale=12.0), Step("delete", 0.1)),
    (S.FAILURE_DETECTED, E.NUMBER_REFUSED): SUPERSEDED_MID_MOVE,
    # While a disconnected edge executes a plan, the record advances to a higher epoch.
    (S.ACTIVE_HEALTHY, E.PLAN_SUPERSEDED): (EDGE_DISCONNECTED, Step("renumber", 0.2), Step("power_cut", 1.0, "owner")),
    (S.HELD, E.PLAN_SUPERSEDED): (
        EDGE_DISCONNECTED, Step("renumber", 0.2), Step("hold", 0.9, duration_scale=2.0),
        Step("power_cut", 1.0, "owner", duration_scale=0.2),
    ),
    (S.TERMINATING, E.PLAN_SUPERSEDED): (
        EDGE_DISCONNECTED, Step("delete", 0.2), Step("power_cut", 0.9, "owner"),
        Step("kernel_refuses", 1.8, duration_scale=6.0)
    ),
    (S.DRAINING, E.PLAN_SUPERSEDED): (EDGE_DISCONNECTED, Step("drain", 0.2), Step("power_cut", 0.3, "owner")),
    (S.FAILURE_DETECTED, E.PLAN_SUPERSEDED): (
        EDGE_DISCONNECTED, Step("renumber", 0.2), Step("lan_cut", 1.0, "owner"), Step("power_cut", 1.4, "owner")
    ),
    (S.STRANDED, E.PLAN_SUPERSEDED): (EDGE_DISCONNECTED, Step("renumber", 0.2), Step("staggered_power_cut", 1.0)),
    **{
        (s, E.PLAN_EXECUTED): _restored(s, Step("drain", 0.5, state=S.ACTIVE_HEALTHY))
        for s in (S.FAILURE_DETECTED, *WITHIN_A_MOVE)
    },
    **{(s, E.NUMBER_REFUSED): _restored_without_prefix(s) for s in (*WITHIN_A_MOVE, S.DRAINING)},
    # The first restore resets an edge that started with this store, so the second one finds it unchanged.
    **{
        (state, E.NUMBER_REFUSED): (
            Step("restore"), *(replace(step, after_s=step.after_s + 12.0) for step in entered),
            Step("restore", 13.0, duration_scale=2.5), Step("hand_over_prefixes", 13.1),
        )
        for state, entered in {
            S.ACTIVE_HEALTHY: (),
            S.HELD: (Step("hold", duration_scale=4.0),),
            S.STRANDED: (Step("simultaneous_power_cut", duration_scale=6.0),),
        }.items()
    },
    (S.HELD, E.OUTAGE_MEASURED): (OWNER_DIES, Step("hold", state=S.FAILURE_DETECTED)),
    (S.HELD, E.PLAN_EXECUTED): (
        EDGE_DISCONNECTED, Step("hold", 0.2, duration_scale=16.0), Step("power_cut", 0.5, "owner")
    ),
}  # fmt: skip
"""Steps for the rows that need more than entering the state and triggering the event."""

DURATION_FACTORS: dict[str, float] = {E.DEADLINE_PASSED: 3.0}
"""Events for which the trouble has to last longer."""


def steps(row: Row) -> tuple[Step, ...]:
    """The steps that make a pool take this row."""
    source, event, dest = row
    own = SPECIAL_STEPS.get(row) or SPECIAL_STEPS.get((source, event))
    if own is not None:
        return own
    brought = TRIGGERED_BY.get(event, ())
    if dest == S.STRANDED and event in (E.OWNER_UNFIT, E.TARGET_LOST, E.DEADLINE_PASSED):
        brought = (Step("simultaneous_power_cut", 0.5 if event == E.DEADLINE_PASSED else 0.0),)
    longer = DURATION_FACTORS.get(event, 1.0)
    way = tuple(replace(step, duration_scale=longer * step.duration_scale) for step in ENTERED_BY[source])
    return (*way, *(replace(step, state=source) for step in brought))


def size(row: Row) -> dict[str, int]:
    """The installation size that a row needs: a single edge always has plans; two in a row need three gateways."""
    _, event, dest = row
    needed = {"gateways": 3} if dest == S.FAILURE_DETECTED else {"gateways": 2} if dest == S.STRANDED else {}
    if event in (E.PLAN_EXECUTED, E.PLAN_SUPERSEDED, E.PLAN_OUTDATED):
        needed["edges"] = 1
    elif event in (E.OWNER_UNFIT, E.TARGET_LOST) or (event == E.DEADLINE_PASSED and dest != row[0]):
        needed["edges"] = 2
    return needed
