"""Guards and actions of the pool state machine. They only read and modify a `PoolDraft`.

`fsm.pool.desired` derives the agents' desired state from the resulting record.
"""

from dataclasses import dataclass, replace

from fsm.fence import plan_chain
from fsm.health.local_traffic import MAX_ENDPOINT_BACKOFF_MS
from fsm.pool.events import Event, MoveReason
from fsm.records import Plan, PoolRecord
from fsm.types import DAMPING_FREE_MOVES, DAMPING_INITIAL_MS, DAMPING_MAX_MS, DAMPING_WINDOW_MS, Instant, PoolState

S = PoolState

MAX_RECORDED_PLANS = 8
"""How many plan epochs `PoolRecord.plans_told` keeps. Must exceed the number of executed plans that an edge reports."""


@dataclass(slots=True)
class PoolDraft:
    """The working copy of a pool's record during one transition. `epoch_counter` is the last allocated epoch."""

    state: str
    record: PoolRecord
    event: Event
    instant: Instant
    epoch_counter: int
    deleted: bool = False

    def update(self, **fields: object) -> None:
        self.record = self.record.updated(**fields)


# ---- guards ------------------------------------------------------------------------------------------------------


def has_target(draft: PoolDraft) -> bool:
    return draft.event.target is not None


def not_switched(draft: PoolDraft) -> bool:
    return not draft.record.switched


def same_target(draft: PoolDraft) -> bool:
    """Return whether the event names the gateway that the pool is already moving to, and no edge lost its state."""
    return draft.event.target is not None and draft.event.target == draft.record.target and not draft.event.targets


def leaves_connections(draft: PoolDraft) -> bool:
    """Return whether the edges are yet to switch, and the gateway that they leave can keep its connections."""
    return not_switched(draft) and bool(draft.event.former)


def is_serving(draft: PoolDraft) -> bool:
    return draft.event.is_serving


def not_announcing(draft: PoolDraft) -> bool:
    return not draft.record.announce


def was_pending(draft: PoolDraft) -> bool:
    return draft.record.held_from == S.PENDING


def was_stranded(draft: PoolDraft) -> bool:
    return draft.record.held_from == S.STRANDED


def was_idle(draft: PoolDraft) -> bool:
    return draft.record.held_from == S.IDLE


# ---- actions -----------------------------------------------------------------------------------------------------


def start_move(draft: PoolDraft) -> None:
    """Start moving the pool to the event's target gateway under a new epoch, and discard its failover plans.

    Independent edges keep theirs, as the reserve, until they are told to switch. The new epoch supersedes them all.
    """
    if draft.record.reserve:
        draft.update(reserve=plan_chain((*draft.record.plan, *draft.record.reserve), draft.record.epoch))
    draft.epoch_counter += 1
    draft.update(
        target=draft.event.target, base_epoch=draft.record.epoch, epoch=draft.epoch_counter, switched=False, plan=()
    )


def start_failover(draft: PoolDraft) -> None:
    """Start failing the pool over to the gateway named in the event.

    If the edge's next pre-authorised failover plan names the same gateway, its epoch is reused, so that leader and edge
    agree whichever acts first.
    """
    plans = plan_chain(draft.record.plan, draft.record.epoch)
    if plans and plans[0].target == draft.event.target:
        _adopt_epoch(draft, plans[0].target, plans[0].epoch)
    else:
        start_move(draft)


def _adopt_epoch(draft: PoolDraft, target: str | None, epoch: int) -> None:
    """Set the pool's target gateway and epoch to those of a failover plan, keeping the plans that follow that one."""
    remaining = plan_chain(draft.record.plan, epoch)
    draft.update(target=target, base_epoch=draft.record.epoch, epoch=epoch, switched=False, plan=remaining)
    _mark_recorded(draft, epoch)


def _mark_recorded(draft: PoolDraft, epoch: int) -> None:
    """Note that the history has the plan with this epoch, so that an edge's report does not add it again."""
    draft.update(plans_told=tuple(sorted({*draft.record.plans_told, epoch}))[-MAX_RECORDED_PLANS:])


def assign_first_owner(draft: PoolDraft) -> None:
    """Start assigning a new pool to its first gateway, under a new epoch.

    Failovers with lower epochs are kept out of its history: an edge may still report those of a deleted pool of the
    same name.
    """
    start_move(draft)
    _mark_recorded(draft, draft.epoch_counter)


def arm_plans(draft: PoolDraft) -> None:
    """Pre-authorise the edge to fail the pool over to each of the event's gateways in turn, reserving an epoch each."""
    plans: list[Plan] = []
    base = draft.record.epoch
    for target in (*draft.event.targets, *draft.event.reserve):
        draft.epoch_counter += 1
        plans.append(Plan(target, draft.epoch_counter, base))
        base = draft.epoch_counter
    count = len(draft.event.targets)
    draft.update(plan=tuple(plans[:count]), reserve=tuple(plans[count:]))


def supersede_epoch(draft: PoolDraft) -> None:
    """Give the pool a new epoch, so that the leader's next command overrides any failover by an edge.

    This is needed even if the record has no pre-authorised failover, because the revocation of an earlier one may not
    have reached the edge. During a planned move `base_epoch` is kept, since the edges use it until the target is
    prepared.
    """
    if draft.record.epoch:
        draft.epoch_counter += 1
        base_epoch = draft.record.base_epoch if draft.state == S.DRAINING else draft.record.epoch
        draft.update(epoch=draft.epoch_counter, base_epoch=base_epoch, plan=())


def record_move(draft: PoolDraft) -> None:
    """Record a move for flap damping.

    The third move within a minute starts a back-off. Each further move doubles it, and a quiet period resets it.
    A move after endpoints limits it to a few seconds, so that deployments cannot hold up a failover.
    """
    now, record = draft.instant.now_s, draft.record
    recent = (*(m for m in record.moves_s if m > now - DAMPING_WINDOW_MS / 1000), now)
    quiet = not record.moves_s or now - record.moves_s[-1] > max(DAMPING_WINDOW_MS, 2 * record.backoff_ms) / 1000
    backoff = 0 if quiet else 2 * record.backoff_ms
    if len(recent) >= DAMPING_FREE_MOVES:
        backoff = max(backoff, DAMPING_INITIAL_MS)
    longest_ms = MAX_ENDPOINT_BACKOFF_MS if draft.event.reason == MoveReason.ENDPOINTS else DAMPING_MAX_MS
    draft.update(moves_s=recent, backoff_ms=min(backoff, longest_ms))


def adopt_plan(draft: PoolDraft) -> None:
    """Record the target gateway and epoch of a failover that an edge executed without the leader."""
    if draft.event.epoch is None:
        raise ValueError("an executed plan without its epoch")
    _adopt_epoch(draft, draft.event.target, draft.event.epoch)


def record_superseded(draft: PoolDraft) -> None:
    """Note in the pool's record that an edge failed it over under an epoch that the leader had already superseded."""
    if draft.event.epoch is None:
        raise ValueError("a superseded plan without its epoch")
    plan = {
        "epoch": draft.event.epoch,
        "target": draft.event.target or "",
        "edge": draft.event.evidence.get("edge", ""),
    }
    draft.update(superseded={**plan, "by_epoch": draft.record.epoch, "at_ms": draft.instant.wall_ms})
    _mark_recorded(draft, draft.event.epoch)


def update_prefixes(draft: PoolDraft) -> None:
    """Store the pool's changed prefixes under a new epoch, and discard its failover plans.

    Edges might reject the old epoch for a prefix that another pool held under a higher one.
    """
    draft.epoch_counter += 1
    draft.update(addresses=draft.event.addresses, epoch=draft.epoch_counter, base_epoch=draft.record.epoch, plan=())


def switch_edges(draft: PoolDraft) -> None:
    """Mark a planned move as switched, so that the edges are told to route to the prepared target gateway."""
    draft.update(switched=True)
    if draft.event.reserve:
        arm_plans(draft)


def add_former_owners(draft: PoolDraft) -> None:
    """Let the event's gateways keep their open connections from the pool's current epoch on, each up to its limit."""
    now, epoch = draft.instant, draft.record.epoch
    added = (
        replace(each, epoch=epoch, ends_ms=now.wall_ms + each.limit_s * 1000, deadline_s=now.now_s + each.limit_s)
        for each in draft.event.former
    )
    drop_former_owners(draft)
    draft.update(finishing=(*draft.record.finishing, *added))


def drop_former_owners(draft: PoolDraft) -> None:
    """Take the event's gateways out of the edges' command, which needs no new epoch and so leaves the plans alone."""
    dropped = {each.gateway for each in draft.event.former}
    draft.update(finishing=tuple(each for each in draft.record.finishing if each.gateway not in dropped))


def drop_all_former_owners(draft: PoolDraft) -> None:
    draft.update(finishing=())


def release_udp_flows(draft: PoolDraft) -> None:
    named = draft.event.former
    draft.update(finishing=tuple(replace(x, keeps_udp=False) if x in named else x for x in draft.record.finishing))


def promote_target(draft: PoolDraft) -> None:
    """Make the move's target gateway the pool's owner, and record the previous owner."""
    draft.update(previous=draft.record.owner, owner=draft.record.target, target=None)


def abort_move(draft: PoolDraft) -> None:
    """Abort the pool's move. If the edges were already told to route to the target gateway, it becomes the owner.

    A route is thus never withdrawn without a replacement. Remaining plans stay based on the epoch sent to the edges.
    """
    if draft.state == S.DRAINING and not draft.record.switched:
        cancel_planned_move(draft)
    elif not draft.event.sent:
        clear_target(draft)
    else:
        draft.update(owner=draft.record.target, target=None)


def cancel_planned_move(draft: PoolDraft) -> None:
    """Abort a planned move before the edges have switched, keeping the owner under a new epoch.

    Neither existing epoch can be reused: the move's epoch identifies the target, and the target's agent, having
    accepted it, would reject the previous one.
    """
    draft.epoch_counter += 1
    draft.update(target=None, epoch=draft.epoch_counter, switched=False, plan=())


def save_held_state(draft: PoolDraft) -> None:
    """Save the pool's state so that it can be restored when the hold ends.

    The failover plans are revoked at the edges but stay in the record, so that one executed before the revocation is
    still adopted.
    """
    draft.update(held_from=draft.state)


def clear_held_state(draft: PoolDraft) -> None:
    draft.update(held_from=None)


def start_announcing(draft: PoolDraft) -> None:
    draft.update(announce=True)


def stop_announcing(draft: PoolDraft) -> None:
    draft.update(announce=False)


def count_retry(draft: PoolDraft) -> None:
    """Count a retry of the pool's move or deletion, which doubles its next timeout. No new epoch is allocated."""
    draft.update(retries=draft.record.retries + 1)


def clear_target(draft: PoolDraft) -> None:
    draft.update(target=None, switched=False)


def delete_record(draft: PoolDraft) -> None:
    draft.deleted = True
