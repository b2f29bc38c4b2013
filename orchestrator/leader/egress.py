"""Runs the egress policies' state machines, and yields the writes and desired state that follow from them. No I/O.

After a restore, it also maintains `EgressRecovery` from the hosts' reports; see `fsm.egress.recovery`.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from itertools import islice

from fsm.egress import core
from fsm.egress.recovery import UNVERIFIED, merge_claims
from fsm.egress.srv6 import PROBE_REPLIES, sid
from fsm.egress.table import PolicyEvent, Trigger
from fsm.egress.view import InnerAddressAllocator, PolicyView, display_name
from fsm.keys import DesiredKey, SpecKey
from fsm.overlap import aggregate
from fsm.pool.effects import Write
from fsm.records import EdgeGatewaySpec, EgressPolicySpec, EgressReport, EgressRoute, GatewayEgress, NetworkGatewaySpec
from fsm.records.egress import NO_EGRESS, RECOVERY_KIND, InnerClaim, PathProbe, ProbedGateway
from orchestrator.leader.transactions import Batch
from orchestrator.store.cache import StoreCache
from orchestrator.store.egress import policy_view
from orchestrator.store.schema.keys import EGRESS_POLICY_KIND, NETWORK_GATEWAY_KIND, Keys
from orchestrator.store.schema.records import encode

POLICIES_PER_PASS = 250
"""Limits how long a failover can wait behind policy changes. Committing them starts the next pass."""

DELETION = Trigger(PolicyEvent.DELETE_REQUESTED, "the manifest was deleted")


def spec_writes(
    cache: StoreCache,
    gateways: Iterable[NetworkGatewaySpec],
    policies: Iterable[EgressPolicySpec],
    deleted: Collection[tuple[str, str]] = (),
    now_ms: int = 0,
) -> Iterator[Write]:
    """Yield the etcd writes that store the NetworkGateway and policy manifests and advance the policies' states.

    `deleted` holds the (kind, name) of deleted objects.

    A NetworkGateway without egress is not stored, so no leader of any version can assign a policy to it.
    """
    view = policy_view(cache)
    removed = {name for kind, name in deleted if kind == NETWORK_GATEWAY_KIND}
    for gateway in gateways:
        if not gateway.locator:
            removed.add(gateway.name)
        stored = view.gateways.get(gateway.name)
        if stored is not None and stored.max_connections is None:
            gateway = replace(gateway, default_enforced=stored.default_enforced)
        if (record := gateway if gateway.locator else None) != stored:
            yield Write(SpecKey(NETWORK_GATEWAY_KIND, gateway.name), record)
    unreadable = (key.partition(f"/spec/{NETWORK_GATEWAY_KIND}/")[2] for key in cache.problems)
    if any(name and name not in view.gateways for name in unreadable):
        return  # that NetworkGateway would look deleted, and its policies would lose their routes
    view = replace(view, gateways={name: spec for name, spec in view.gateways.items() if name not in removed})
    yield from islice(_policy_writes(cache, view, policies, deleted, now_ms), POLICIES_PER_PASS)


def _policy_writes(
    cache: StoreCache,
    view: PolicyView,
    manifests: Iterable[EgressPolicySpec],
    deleted: Collection[tuple[str, str]],
    now_ms: int,
) -> Iterator[Write]:
    stored, desired = cache.egress_policies(), {policy.name: policy for policy in manifests}
    addresses = InnerAddressAllocator(stored.values(), view.desired, view.recovery)
    for name, before in {**desired, **stored}.items():
        if name not in stored and before.gateway:  # a remembered assignment is adopted by a transition
            before = replace(before, gateway="")
        policy = core.handle(before, DELETION if (EGRESS_POLICY_KIND, name) in deleted else None, view, now_ms)
        policy = core.settle(policy, desired.get(name), view, addresses, now_ms)
        if policy is not stored.get(name) or core.is_finished(policy):
            yield _save(policy)


def transition(cache: StoreCache, policy: EgressPolicySpec, trigger: Trigger, now_ms: int) -> Write:
    """Apply one event, such as an operator's request, to an egress policy and return the resulting etcd write."""
    return _save(core.handle(policy, trigger, policy_view(cache), now_ms))


def _save(policy: EgressPolicySpec) -> Write:
    return Write(SpecKey(EGRESS_POLICY_KIND, policy.name), None if core.is_finished(policy) else policy)


def with_policy_guards(batch: Batch, cache: StoreCache, keys: Keys) -> Batch:
    """Return `batch` made conditional on the egress policies that it writes being unchanged in etcd.

    A late or concurrent write then cannot undo a policy's state transition.
    """
    unchanged = []
    for key_ref in (write.key for write in batch.writes):
        if isinstance(key_ref, SpecKey) and key_ref.kind in (EGRESS_POLICY_KIND, RECOVERY_KEY.kind):
            key = keys.path(key_ref)
            unchanged.append((key, cache.mod_revision(key)))
    return replace(batch, unchanged=(*batch.unchanged, *unchanged)) if unchanged else batch


def log_fields(policy: EgressPolicySpec) -> Iterator[dict[str, object]]:
    """Yield the log fields of each of the policy's latest transitions: those that share the last one's timestamp."""
    for entry in policy.history:
        if entry.at_ms == policy.history[-1].at_ms:
            step = {"from": entry.from_state, "to": entry.to_state, "trigger": entry.event, "cause": entry.cause}
            yield {"machine": f"egress-policy/{display_name(policy.name)}", **step, "seq": entry.seq}


def desired_writes(cache: StoreCache) -> Iterator[Write]:
    """Yield the writes that bring the nodes' desired egress state in etcd up to date."""
    yield from recovery_writes(cache)
    desired = desired_state(cache)
    yield from (Write(key, value) for key, value in desired.items() if cache.egress.get(key) != value)
    yield from (Write(key, None) for key in cache.egress if key not in desired)


Desired = dict[DesiredKey, GatewayEgress | EgressRoute]

MAX_RECORD_BYTES = 1_000_000
"""A backup takes values of up to 1 MiB, and etcd requests of up to 1.5 MiB."""


def desired_state(cache: StoreCache) -> Desired:
    """Return the desired SNAT configuration of all gateways and egress routes of all compute nodes, by store key.

    The stored desired state is an input too. It remembers the probes' addresses, and for each gateway the inner
    addresses that it may still have translations for.
    """
    desired: Desired = {}
    view, groups, pools = policy_view(cache), cache.groups(), cache.pool_specs()
    return_sids: dict[str, dict[str, str]] = defaultdict(dict)
    holders: dict[str, dict[str, str]] = defaultdict(dict)
    nodes: dict[str, set[str]] = defaultdict(set)
    unverified: dict[str, list[str]] = defaultdict(list)
    generations = defaultdict[str, str](lambda: UNVERIFIED if view.recovery else cache.meta.generation)
    generations |= dict.fromkeys(view.recovery.verified if view.recovery else (), cache.meta.generation)
    for policy in cache.egress_policies().values():
        for node, slot in policy.places.items():
            if (route := view.route(policy, node)) is not None:
                holder = f"{display_name(policy.name)} {policy.vpc}/{policy.attachment} {node}"
                return_sids[policy.gateway] |= dict.fromkeys(route.inner, slot.sid)
                holders[policy.gateway] |= dict.fromkeys(route.inner, holder)
                nodes[policy.gateway].add(node)
                desired[DesiredKey("node", node, "tenant", policy.name)] = replace(route, generation=generations[node])
                unverified[policy.gateway] += route.inner if generations[node] == UNVERIFIED else ()
    addresses = InnerAddressAllocator(cache.egress_policies().values(), view.desired, view.recovery)
    for gateway in view.gateways.values():
        pool = pools.get(gateway.pool)
        group = groups.get(pool.gateway_ref) if pool is not None else None
        if pool is None or group is None:
            continue
        snat = GatewayEgress(
            gateway.locator,
            pool.addresses,
            gateway.inner,
            return_sids[gateway.name],
            holders=holders[gateway.name],
            connection_limit=gateway.connection_limit,
            limit_enforced=gateway.limit_enforced,
            unverified=aggregate(unverified[gateway.name]),
        )
        stored = {node: view.probe(node, gateway.name) for node in sorted(nodes[gateway.name])}
        probes = _probes(cache, gateway, group, stored, snat, addresses)
        desired |= {DesiredKey("node", node, "tenant", gateway.name): route for node, (route, _) in probes.items()}
        snat = _with_probes(snat, probes)
        desired |= {DesiredKey("node", node, "egress", gateway.name): snat for node in group.gateways}
    reserved = _reserved(cache, desired) if cache.meta.generation else None
    desired |= dict(_with_releases(cache, desired, keep=bool(reserved and reserved.prefixes)))
    for key, value in desired.items():
        if isinstance(value, GatewayEgress):
            desired[key] = _fitted(replace(value, generation=generations[key.agent], reserved=reserved))
    return desired


def _reserved(cache: StoreCache, desired: Desired) -> InnerClaim:
    """Return what gateways must know, besides their own tenants, to tell a restored store what may be in use."""
    retired = [route for policy in cache.egress_policies().values() for route in policy.retired]
    hosts = {key.agent for key in desired}.union(route.node for route in retired)
    hosts.update(key.agent for key in cache.egress if key.type == "egress")
    own, recovery = InnerClaim(tuple(x for route in retired for x in route.inner), (*hosts,)), cache.egress_recovery()
    return merge_claims((own, recovery.held if recovery else None))


def _fitted(snat: GatewayEgress) -> GatewayEgress:
    """Return `snat` with as many of its holders' names as fit. Forwarding and isolation do not need them."""
    excess = len(encode(snat)) - MAX_RECORD_BYTES
    if excess <= 0:
        return snat
    holders = dict(snat.holders)
    while holders and excess > 0:
        address, holder = holders.popitem()
        excess -= len(f'"{address}":"{holder}",')
    return replace(snat, holders=holders)


def _probes(
    cache: StoreCache,
    gateway: NetworkGatewaySpec,
    group: EdgeGatewaySpec,
    stored: Mapping[str, EgressRoute | None],
    snat: GatewayEgress,
    addresses: InnerAddressAllocator,
) -> dict[str, tuple[EgressRoute, str]]:
    """Return the probe route and its SID for replies of each node in `stored` that can probe, or is silent and did."""
    families = {":" in address for address in snat.addresses}
    known = {each.name: each for route in stored.values() if route and route.probe for each in route.probe.gateways}
    targets = tuple(filter(None, (_target(cache, group, name, known.get(name)) for name in group.gateways)))
    keys = (DesiredKey("node", name, "egress", gateway.name) for name in group.gateways)
    sids = next((x.tenants for key in keys if isinstance(x := cache.egress.get(key), GatewayEgress)), {})
    probes = {}
    for node, before in stored.items() if targets else ():
        if (report := cache.attachments.get(node)) is not None:
            reply_sid = sid(report.locator, PROBE_REPLIES) if report.locator else ""
        else:
            reply_sid = sids.get(before.inner[0], "") if before else ""
        if before and before.probe and not snat.tenants.keys().isdisjoint((*before.inner, *before.probe.direct)):
            before = None  # a tenant got the same address in the same pass
        if reply_sid and (pair := addresses.allocate_probe(gateway, before, families)):
            route = EgressRoute("", "", gateway.locator, pair[0], probe=PathProbe(pair[1], targets))
            probes[node] = route, reply_sid
    return probes


def _target(cache: StoreCache, group: EdgeGatewaySpec, name: str, before: ProbedGateway | None) -> ProbedGateway | None:
    """Return the gateway `name` as a target, or None if it cannot pass probes. A silent one stays as it was."""
    report, config = (
        cache.attachments.get(name),
        cache.tunnel_configs.get(DesiredKey("node", name, "group", group.name)),
    )
    locator = report.locator if report is not None else before.locator if before else ""
    edges = tuple(x for each in (config.tunnels if config else ()) for x in (each.edge_ipv4, each.edge_ipv6) if x)
    return ProbedGateway(name, locator, edges) if locator and edges else None


def _with_probes(snat: GatewayEgress, probes: Mapping[str, tuple[EgressRoute, str]]) -> GatewayEgress:
    served = {address: reply_sid for route, reply_sid in probes.values() for address in route.inner}
    direct = {x: reply_sid for route, reply_sid in probes.values() if route.probe for x in route.probe.direct}
    return replace(snat, tenants={**snat.tenants, **served, **direct}, probes=(*served,), direct_probes=(*direct,))


def _with_releases(cache: StoreCache, desired: Desired, keep: bool) -> Iterator[tuple[DesiredKey, GatewayEgress]]:
    """Yield each gateway's desired state with the former inner addresses that it or a peer has yet to flush.

    Until its last peer has, a gateway can get new replicas. The record of a deleted NetworkGateway stays, without
    prefixes, for as long as it has such addresses, or `keep` is set.
    """
    listed = {name for group in cache.groups().values() for name in group.gateways}
    stored = {key: x for key, x in cache.egress.items() if isinstance(x, GatewayEgress) and key.agent in listed}
    pending = {key.name for key, before in stored.items() if before.released and not _has_flushed(cache, key, before)}
    for key, before in stored.items():
        now = desired.get(key) or GatewayEgress(before.locator, (), ())
        assert isinstance(now, GatewayEgress)
        gone = before.tenants.keys() - now.tenants.keys()
        released = gone.union(before.released if key.name in pending else ()) - now.tenants.keys()
        released = released if _can_flush(cache, key.agent) else set()
        if released or keep or key in desired:
            release = before.release + bool(released & gone)
            yield key, replace(now, released=tuple(sorted(released)), release=release)


def _can_flush(cache: StoreCache, gateway: str) -> bool:
    """Return False if the gateway will never confirm, because it has no egress."""
    agent = cache.agents.get(("node", gateway))
    return agent is None or NO_EGRESS not in agent.capabilities


def _has_flushed(cache: StoreCache, key: DesiredKey, stored: GatewayEgress) -> bool:
    report = cache.attachments.get(key.agent)
    return not _can_flush(cache, key.agent) or (report is not None and report.flushed.get(key.name) == stored.release)


RECOVERY_KEY = SpecKey(RECOVERY_KIND, "site")


def recovery_writes(cache: StoreCache) -> Iterator[Write]:
    """Yield the write that holds the addresses which gateways remember, and records the hosts that have reported."""
    view = policy_view(cache)
    if (before := view.recovery) is None:
        return
    reports = {host: report for host in cache.attachments if (report := view.current_report(host)) is not None}
    new = reports.keys() - set(before.verified)
    for policy in cache.egress_policies().values() if new else ():
        new -= {node for node in policy.places if node in new and not view.is_in_use(policy, node)}
    verified, forgotten = new.union(before.verified), set(before.forgotten) - reports.keys()
    gateways = {name for group in cache.groups().values() for name in group.gateways}
    held = merge_claims((before.held, *(reports[name].inherited for name in gateways & reports.keys())))
    done = {x for x in held.hosts if x in verified and x in reports and _has_caught_up(reports[x])}
    after = replace(
        before,
        held=_without(held, done | forgotten),
        verified=tuple(sorted(verified)),
        forgotten=tuple(sorted(forgotten)),
    )
    if after != before:
        yield Write(RECOVERY_KEY, after)


def forget_writes(cache: StoreCache, host: str) -> tuple[Write, ...]:
    """Return the write that stops waiting for `host`; none if nothing waits for it."""
    view = policy_view(cache)
    if (before := view.recovery) is None or host not in view.awaited_hosts():
        return ()
    forgotten = tuple(sorted({*before.forgotten, host}))
    return (Write(RECOVERY_KEY, replace(before, held=_without(before.held, {host}), forgotten=forgotten)),)


def _without(claim: InnerClaim, hosts: set[str]) -> InnerClaim:
    remaining = tuple(host for host in claim.hosts if host not in hosts)
    return InnerClaim(claim.prefixes if remaining else (), remaining)


def _has_caught_up(report: EgressReport) -> bool:
    """Return whether the host has nothing left from the lost store."""
    return not (report.outdated or report.flushing)
