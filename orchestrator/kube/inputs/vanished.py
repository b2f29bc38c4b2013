"""Keeps the claims of objects that have left the cluster without being deleted, and closes claimed addresses.

A vanished EIPPool or EdgeGateway stays in service. A vanished NetworkGateway or policy loses its routes like a deleted
one, and keeps only its addresses or its assignment.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from math import inf

from fsm.egress.table import PolicyState
from fsm.egress.view import display_name
from fsm.overlap import PrefixIndex, Span, aggregate, intersects, span
from fsm.records import EgressPolicySpec, NetworkGatewaySpec, PoolSpec
from fsm.records.claims import MAX_CLOSED, SERVING_KINDS, Claim, release_command
from orchestrator.config.problems import Problem
from orchestrator.kube.api.resources import GROUPS, NETWORK_GATEWAYS, POLICIES, POOLS, Object
from orchestrator.kube.services.claims import PREFIX
from orchestrator.kube.services.in_use import format_address
from orchestrator.kube.status.egress_status import GATEWAY_FIELD, dated_assignment, published_assignment
from orchestrator.kube.views import Informers
from orchestrator.manifests.loader import Intent
from orchestrator.process.clock import iso
from orchestrator.store.cache import StoreCache
from orchestrator.store.claims import ClaimBook


@dataclass(eq=False)
class VanishedObjects:
    watched: Informers
    cache: StoreCache
    book: ClaimBook
    wall_ms: Callable[[], int]

    def apply(self, intent: Intent, objects: Mapping[tuple[str, str], Object]) -> Intent:
        """Update the claims, and adjust the desired configuration for them. `objects` are its egress objects."""
        serving = dict(self._still_serving())
        for owner, claim in (*serving.items(), *self._losing_routes(intent, objects)):
            since_ms = self.book.vanished.get(owner, claim).vanished_ms or self.wall_ms()
            self.book.put(owner, replace(claim, vanished_ms=since_ms))
        for owner in list(self.book.vanished):
            if owner not in serving if owner.startswith(SERVING_KINDS) else self._is_over(owner, objects):
                self.book.put(owner, None)
        self.watched.egress.forget_deletions()
        policies = (self._assigned(each, objects[POLICIES.kind, each.name]) for each in intent.egress_policies)
        gateways = tuple(map(self._with_previous_limit, intent.network_gateways))
        intent = replace(intent, egress_policies=tuple(policies), network_gateways=gateways)
        return self._without_successors(intent, serving)

    def _still_serving(self) -> Iterator[tuple[str, Claim]]:
        pools, groups = self.watched.objects[POOLS].objects, self.watched.objects[GROUPS].objects
        for name, pool in self.cache.pool_specs().items():
            if ("", name) not in pools and not pool.deleted:
                yield f"{POOLS.kind}/{name}", Claim(pool.addresses)
        for name, group in self.cache.groups().items():
            if ("", name) not in groups and not group.deleted:
                yield f"{GROUPS.kind}/{name}", Claim()

    def _losing_routes(self, intent: Intent, objects: Mapping[tuple[str, str], Object]) -> Iterator[tuple[str, Claim]]:
        for kind, name in set(intent.deleting or ()).difference(objects, self.watched.egress.deleted):
            if kind == POLICIES.kind and (policy := self._live_policy(name)) is not None:
                yield f"{kind}/{display_name(name)}", Claim(gateway=policy.gateway, assigned_ms=policy.assigned_ms)
            elif kind == NETWORK_GATEWAYS.kind and (gateway := self.cache.network_gateways().get(name)) is not None:
                pool = self.cache.pool_specs().get(gateway.pool)
                addresses = tuple(prefix.partition("/")[0] for prefix in pool.addresses) if pool is not None else ()
                only_warns = gateway.max_connections is None and not gateway.default_enforced
                yield f"{kind}/{name}", Claim(addresses, gateway.pool, limit_only_warns=only_warns)

    def _live_policy(self, name: str) -> EgressPolicySpec | None:
        policy = self.cache.egress_policies().get(name)
        return policy if policy is not None and policy.gateway and policy.state != PolicyState.TERMINATING else None

    def _is_over(self, owner: str, objects: Mapping[tuple[str, str], Object]) -> bool:
        """Whether an egress object was deleted, or is back with what it claimed in both etcd and the cluster."""
        kind, _, name = owner.partition("/")
        ref = kind, name.replace("/", ".")
        if ref not in objects:
            return ref in self.watched.egress.deleted
        if kind == NETWORK_GATEWAYS.kind:
            return name in self.cache.network_gateways()
        policy = self._live_policy(ref[1])
        if policy is None or policy.assigned_ms < self.book.vanished[owner].assigned_ms:
            return False
        return published_assignment(objects[ref]).gateway == policy.gateway

    def _with_previous_limit(self, gateway: NetworkGatewaySpec) -> NetworkGatewaySpec:
        claim = self.book.vanished.get(f"{NETWORK_GATEWAYS.kind}/{gateway.name}")
        return replace(gateway, default_enforced=False) if claim is not None and claim.limit_only_warns else gateway

    def _assigned(self, policy: EgressPolicySpec, obj: Object) -> EgressPolicySpec:
        """Return the policy with the latest assignment that its claim or its status remembers."""
        claim = self.book.vanished.get(f"{POLICIES.kind}/{display_name(policy.name)}")
        if claim is None and (live := self._live_policy(policy.name)) and live.gateway == obj.status.get(GATEWAY_FIELD):
            return policy
        at_ms, gateway = dated_assignment(obj, self.cache.meta.restored_ms, iso(self.wall_ms()) or "")
        if claim is not None and claim.assigned_ms >= at_ms:
            at_ms, gateway = claim.assigned_ms, claim.gateway
        return replace(policy, gateway=gateway, assigned_ms=at_ms) if gateway else policy

    def _without_successors(self, intent: Intent, serving: Mapping[str, Claim]) -> Intent:
        """Refuse the pools that want a prefix of a vanished one. MetalLB would reject the overlap."""
        if not serving:
            return intent
        index = PrefixIndex({prefix: {owner} for owner, claim in serving.items() for prefix in claim.addresses})
        refused, pools = dict(intent.refused), []
        for pool in intent.pools:
            title, record = f"{POOLS.kind}/{pool.name}", self.cache.pools.get(pool.name)
            wanted = set(pool.addresses).difference(record.addresses if record and record.owner else ())
            if holder := min((owner for x in wanted for owner in index.holders(x) if owner != title), default=""):
                fix = f"restore that pool instead, or run {release_command(holder)}"
                text = f"overlaps {holder}, which the cluster has lost but the edges still serve; {fix}"
                refused[POOLS.kind, pool.name] = (Problem("", title, "spec.addresses", "", text),)
            else:
                pools.append(pool)
        return replace(intent, pools=tuple(pools), refused=refused)


PROXY_SYNC_S = 1.5
"""How long an address stays closed after its claim has ended, so that kube-proxy forgets an interim holder."""


@dataclass(eq=False)
class ClosedAddresses:
    """Chooses the claimed addresses that the edges close to clients.

    MetalLB cannot keep an address for one Service, so another may have it for a moment while it returns to its owner.
    """

    outstanding: Callable[[PoolSpec], Iterable[tuple[str, tuple[str, ...]]]]
    """A pool's addresses that wait for their owners, with those."""
    is_in_use: Callable[[Span], bool] = lambda block: True
    """Whether a Service may have an address in that range."""
    left_open: dict[str, int] = field(default_factory=dict)
    """The number of claimed addresses that `MAX_CLOSED` leaves open, for the pools that have any."""
    due_s: float = inf
    """When `update` must be called again."""
    _opens_s: dict[tuple[str, str], float] = field(default_factory=dict)
    """By (pool, address)."""

    def update(self, claimed: Iterable[PoolSpec], now_s: float) -> dict[str, tuple[str, ...]]:
        """Return the closed prefixes by pool. `claimed` includes every pool that has a claimed address."""
        self._opens_s = {key: min(at_s, now_s + PROXY_SYNC_S) for key, at_s in self._opens_s.items() if at_s > now_s}
        pools = {pool.name: pool for pool in claimed}
        for pool in pools.values():
            other_uses = _other_uses(pool)
            for address, owners in self.outstanding(pool):
                if address not in other_uses and all(owner.startswith(PREFIX) for owner in owners):
                    self._opens_s[pool.name, address] = inf
        self.due_s = min(self._opens_s.values(), default=inf)
        by_pool: dict[str, list[str]] = {}
        for name, address in self._opens_s:
            by_pool.setdefault(name, []).append(address)
        closed, self.left_open = {}, {}
        for name, addresses in by_pool.items():
            prefixes = aggregate(addresses)
            if len(prefixes) > MAX_CLOSED and name in pools:
                prefixes = self._widened(prefixes, pools[name])
            closed[name] = prefixes[:MAX_CLOSED]
            if len(prefixes) > MAX_CLOSED:
                first_open = span(prefixes[MAX_CLOSED])[:2]
                self.left_open[name] = sum(span(each)[:2] >= first_open for each in addresses)
        return closed

    def _widened(self, prefixes: Sequence[str], pool: PoolSpec) -> tuple[str, ...]:
        """Get down to `MAX_CLOSED` prefixes, if possible, by also closing the fewest unused addresses between them."""
        own = [span(each) for each in aggregate(pool.addresses)]
        mapped = (each.to for each in pool.port_mappings)
        stay_open = [span(each) for each in {*_other_uses(pool), *mapped, *pool.excluded}]
        unused = [
            block
            for block in _common_blocks(prefixes)
            if any(version == block[0] and first <= block[1] and block[2] <= last for version, first, last in own)
            if not self.is_in_use(block) and not any(intersects(block, each) for each in stay_open)
        ]
        # Blocks nest, so taken from the smallest up, each one replaces exactly two prefixes.
        unused.sort(key=lambda block: block[2] - block[1])
        return aggregate((*prefixes, *map(_as_prefix, unused[: len(prefixes) - MAX_CLOSED])))


def left_open_text(count: int) -> str:
    """Explain a pool's entry in `ClosedAddresses.left_open`."""
    return (
        f"{count} of its claimed addresses stay open to clients, because the edges close at most {MAX_CLOSED} prefixes "
        "of a pool; restore their Services, or release the claims that 'bgplb claim list' shows"
    )


def _other_uses(pool: PoolSpec) -> set[str]:
    """The addresses that carry other traffic than that of Services."""
    outbound = pool.outbound.hosts if pool.outbound else ()
    return {each.address for each in pool.forwards} | {each.to for each in outbound}


def _common_blocks(prefixes: Sequence[str]) -> Iterator[Span]:
    """Yield the longest prefix that contains both, for each two neighbours of the same IP version."""
    for (version, first, _), (next_version, _, last) in pairwise(map(span, prefixes)):
        if version == next_version:
            host_mask = (1 << (first ^ last).bit_length()) - 1
            yield version, first & ~host_mask, first | host_mask


def _as_prefix(block: Span) -> str:
    version, first, last = block
    return f"{format_address(version, first)}/{(32 if version == 4 else 128) - (last - first).bit_length()}"
