"""Runs the egress policies' state machines and derives each node's SNAT config and egress routes. No I/O."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from itertools import islice

from fsm.effects import Write
from fsm.places import DesiredPlace, SpecPlace
from fsm.policy import core
from fsm.policy.table import PolicyEvent, Trigger
from fsm.policy.view import InnerAddresses, PolicyView, display_name
from fsm.records import EgressPolicySpec, GatewayEgress, NetworkGatewaySpec, WayOut
from orchestrator.leader.writes import Batch
from orchestrator.store.cache import Knowledge
from orchestrator.store.egress import policy_view
from orchestrator.store.keys import EGRESS_POLICY_KIND, NETWORK_GATEWAY_KIND, Keys

POLICIES_PER_PASS = 250
"""Limits how long a failover can wait behind policy changes. Committing them starts the next pass."""

DELETION = Trigger(PolicyEvent.DELETE_REQUESTED, "the manifest was deleted")


def accepted(
    known: Knowledge,
    gateways: Iterable[NetworkGatewaySpec],
    policies: Iterable[EgressPolicySpec],
    deleted: Collection[tuple[str, str]] = (),
    now_ms: int = 0,
) -> Iterator[Write]:
    """Yield the etcd writes that store the NetworkGateway and policy manifests and advance the policies' states.

    `deleted` holds the (kind, name) of deleted objects.

    A NetworkGateway without egress is not stored, so no leader of any version can assign a policy to it.
    """
    view = policy_view(known)
    going = {name for kind, name in deleted if kind == NETWORK_GATEWAY_KIND}
    for gateway in gateways:
        if not gateway.locator:
            going.add(gateway.name)
        if (record := gateway if gateway.locator else None) != view.gateways.get(gateway.name):
            yield Write(SpecPlace(NETWORK_GATEWAY_KIND, gateway.name), record)
    unreadable = (key.partition(f"/spec/{NETWORK_GATEWAY_KIND}/")[2] for key in known.problems)
    if any(name and name not in view.gateways for name in unreadable):
        return  # that NetworkGateway would look deleted, and its policies would lose their routes
    view = replace(view, gateways={name: each for name, each in view.gateways.items() if name not in going})
    yield from islice(_advanced(known, view, policies, deleted, now_ms), POLICIES_PER_PASS)


def _advanced(
    known: Knowledge,
    view: PolicyView,
    manifests: Iterable[EgressPolicySpec],
    deleted: Collection[tuple[str, str]],
    now_ms: int,
) -> Iterator[Write]:
    stored, wanted = known.egress_policies(), {policy.name: policy for policy in manifests}
    addresses = InnerAddresses(stored.values())
    for name, before in {**wanted, **stored}.items():
        policy = core.handle(before, DELETION if (EGRESS_POLICY_KIND, name) in deleted else None, view, now_ms)
        policy = core.settle(policy, wanted.get(name), view, addresses, now_ms)
        if policy is not stored.get(name) or core.finished(policy):
            yield _save(policy)


def transition(known: Knowledge, policy: EgressPolicySpec, trigger: Trigger, now_ms: int) -> Write:
    """Apply one event, such as an operator's request, to an egress policy and return the resulting etcd write."""
    return _save(core.handle(policy, trigger, policy_view(known), now_ms))


def _save(policy: EgressPolicySpec) -> Write:
    return Write(SpecPlace(EGRESS_POLICY_KIND, policy.name), None if core.finished(policy) else policy)


def guarded(batch: Batch, known: Knowledge, keys: Keys) -> Batch:
    """Return `batch` made conditional on the egress policies that it writes being unchanged in etcd.

    A late or concurrent write then cannot undo a policy's state transition.
    """
    unchanged = []
    for place in (write.place for write in batch.writes):
        if isinstance(place, SpecPlace) and place.kind == EGRESS_POLICY_KIND:
            key = keys.at(place)
            unchanged.append((key, known.mod_revision(key)))
    return replace(batch, unchanged=tuple(unchanged)) if unchanged else batch


def log_fields(policy: EgressPolicySpec) -> Iterator[dict[str, object]]:
    """Yield the log fields of each of the policy's latest transitions: those that share the last one's timestamp."""
    for entry in policy.history:
        if entry.at_ms == policy.history[-1].at_ms:
            step = {"from": entry.from_state, "to": entry.to_state, "trigger": entry.event, "cause": entry.cause}
            yield {"machine": f"egress-policy/{display_name(policy.name)}", **step, "seq": entry.seq}


def orders(known: Knowledge) -> dict[DesiredPlace, GatewayEgress | WayOut]:
    """Return the desired SNAT configuration of all gateways and egress routes of all compute nodes, by store key."""
    found: dict[DesiredPlace, GatewayEgress | WayOut] = {}
    view, groups, pools = policy_view(known), known.groups(), known.pool_specs()
    return_sids: dict[str, dict[str, str]] = defaultdict(dict)
    for policy in known.egress_policies().values():
        for node, place in policy.places.items():
            if (route := view.route(policy, node)) is not None:
                return_sids[policy.gateway] |= dict.fromkeys(route.inner, place.sid)
                found[DesiredPlace("node", node, "tenant", policy.name)] = route
    for gateway in view.gateways.values():
        pool = pools.get(gateway.pool)
        group = groups.get(pool.gateway_ref) if pool is not None else None
        if pool is None or group is None:
            continue
        snat = GatewayEgress(gateway.locator, pool.addresses, gateway.inner, return_sids[gateway.name])
        found |= {DesiredPlace("node", node, "egress", gateway.name): snat for node in group.gateways}
    return found


def told(known: Knowledge) -> Iterator[Write]:
    """Yield the writes that bring the nodes' desired egress state in etcd up to date."""
    wanted = orders(known)
    yield from (Write(place, value) for place, value in wanted.items() if known.egress.get(place) != value)
    yield from (Write(place, None) for place in known.egress if place not in wanted)
