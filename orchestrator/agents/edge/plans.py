"""Decides which pools an edge fails over without the leader, and to which gateways. No I/O.

A failover plan, sent by the leader in advance, names a standby gateway and the epoch that the pool gets there.
"""

from collections.abc import Mapping

from fsm.fence import Accepted, standing
from fsm.records import EdgePool, GatewayWitness, Plan
from fsm.types import Feature, Heartbeat, Judgement, Probe, Session, family_of
from fsm.witness import answers, evidence_of, judge, lacking

_FAMILIES = ("", Feature.IPV4, Feature.IPV6)


def next_plans(command: EdgePool) -> tuple[Plan, ...]:
    """Return the failover plans (pre-approved moves to a standby) in a pool's command that can still be executed.

    The result is empty for a deleted or ownerless pool.
    """
    return () if command.deleted or command.owner is None else standing(command.plan, command.epoch)


def is_dead(gateway: GatewayWitness) -> bool:
    """Whether this edge's own observation shows that the gateway is dead. An unknown state does not count."""
    return judge(gateway, Heartbeat.FRESH) is Judgement.DEAD


def due_plans(pools: Mapping[str, Accepted], witnesses: Mapping[str, GatewayWitness]) -> dict[str, int]:
    """Find the pools that must fail over because this edge sees their gateway as dead and a standby as usable.

    Maps each to the epoch of the chosen plan. An unknown state never counts as dead: nothing moves if BIRD is
    unresponsive or all BGP sessions fail together.
    """
    if not any(observed.session == Session.DOWN for observed in witnesses.values()):
        return {}
    by_family = {family: {name: observed.over(family) for name, observed in witnesses.items()} for family in _FAMILIES}
    dead = {
        f: {name for name, observed in found.items() if is_dead(observed) and not observed.awaited}
        for f, found in by_family.items()
    }
    # A dual-stack pool that no gateway serves in full follows the family that still works.
    dual = next((family for family in _FAMILIES if any(map(answers, by_family[family].values()))), "")
    due = {}
    for pool, accepted in pools.items():
        command = accepted.command
        family = family_of(command.prefixes) or dual
        if command.owner in dead[family] and (plan := choice(next_plans(command), by_family[family])) is not None:
            due[pool] = plan.epoch
    return due


def choice(plans: tuple[Plan, ...], witnesses: Mapping[str, GatewayWitness]) -> Plan | None:
    """Choose from `plans` a failover to the first healthy standby, or else to the first standby that replies.

    Returns None if there is neither, or while an otherwise healthy target has an overdue probe reply. In that case the
    next probe decides.
    """
    observed = {plan: witnesses.get(plan.target, GatewayWitness()) for plan in plans}
    healthy = [plan for plan, w in observed.items() if w.session == Session.UP and not lacking(w)]
    for plan in healthy:
        if observed[plan].probe == Probe.PASSING:
            return plan
    if any(observed[plan].probe == Probe.DOUBTFUL for plan in healthy):
        return None
    return next((plan for plan, w in observed.items() if answers(w)), None)


def told_of(pool: str, accepted: Accepted) -> dict[str, object]:
    """Return the log fields for an executed failover: pool, new owner, epoch and the old owner's observed health."""
    command, evidence = accepted.command, evidence_of(accepted.left) if accepted.left is not None else {}
    return {"pool": pool, "owner": command.owner, "epoch": command.epoch, "evidence": evidence}


def carried_out(
    pools: Mapping[str, Accepted], routed: Mapping[str, str | None], devices: Mapping[str, str]
) -> dict[str, int]:
    """Find the pools that the kernel already routes to a standby gateway instead of their recorded owner.

    Maps each to the epoch of that plan. `routed` maps prefixes, and `devices` gateways, to tunnel interfaces.
    """
    found: dict[str, int] = {}
    for pool, accepted in pools.items():
        command = accepted.command
        through = {routed.get(prefix) for prefix in command.prefixes}
        for plan in next_plans(command):
            if plan.target in devices and plan.target != command.owner and through == {devices[plan.target]}:
                found.setdefault(pool, plan.epoch)
    return found
