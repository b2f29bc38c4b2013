"""From the store to Kubernetes: keeps status, derived objects and MetalLB's pools in line with etcd."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any

from fsm.keys import AgentKey, DesiredKey, Key, MachineKey, ObservedKey, SpecKey
from fsm.ports import Clock
from fsm.records.claims import CLAIMS_KIND
from fsm.shards import pool_name
from orchestrator.kube import egress_controller
from orchestrator.kube.api.client import Api, ApiError
from orchestrator.kube.api.resources import GROUPS, PEERS, POOLS, ROUTES
from orchestrator.kube.api.workqueue import DOWN_PAUSE_S, WorkItem, WorkQueue
from orchestrator.kube.inputs.end_requests import LABEL
from orchestrator.kube.inputs.intent_feed import IntentFeed
from orchestrator.kube.metallb import advertisements
from orchestrator.kube.metallb.metallb_queue import MetalLBQueue
from orchestrator.kube.status import patches
from orchestrator.kube.status import pools as status
from orchestrator.kube.status.connections import gateway_limits
from orchestrator.kube.status.pools import RESERVED_SUFFIX
from orchestrator.kube.views import POLL_INTERVAL_S, Informers, LeaderHandle
from orchestrator.process.clock import iso
from orchestrator.status.availability import confirmed_gateways
from orchestrator.tasks.main_loops import main_loop

GATEWAY_INTERVAL_S = 1.0
"""The interval at which gateway health is evaluated for status updates."""
CONFIRMED_FOR_S = 5.0
"""How long a gateway counts as working after it was last observed to, so that a failover needs no extra writes."""
OLD_METALLB_PAUSE_S = 60.0
"""How long writes to MetalLB pause after it rejects an unknown field. They then resume, in case it was upgraded."""


class StatusWriter:
    """Plans the writes of two work queues. MetalLB's is separate, so that its webhook cannot hold up the other."""

    def __init__(
        self,
        api: Api,
        watched: Informers,
        feed: IntentFeed,
        leader: LeaderHandle,
        clock: Clock,
        wall_ms: Callable[[], int],
        log: Callable[..., None],
    ) -> None:
        self._watched, self._feed, self._leader, self._cache = watched, feed, leader, leader.cache
        self._clock, self._wall_ms = clock, wall_ms
        self._views: status.GatewayViews = {}
        self._peers: dict[str, Any] = {}
        self._session_inputs: dict[str, object] = {}
        """By gateway, what the condition SurvivesPowerCut of its pools depends on besides their own records."""
        self._end_label = api.in_group(LABEL)
        self._confirmed_s: dict[str, float] = {}
        """When each gateway was last observed to work, unless that is more than CONFIRMED_FOR_S ago."""
        self._unconfirmed: set[str] = set()
        self._is_live = False
        """Whether the gateways were evaluated since the last start or stall."""
        self._postponed: set[WorkItem] = set()
        self._overlaps: dict[str, list[str]] = {}
        """By EIPPool, the IPAddressPools of other names that have some of its addresses."""
        self._old_metallb = float("-inf"), ""
        """Until when MetalLB counts as too old, and the field that it did not know."""
        self.address_pools = MetalLBQueue(api, self._plan, self._on_metallb_response, clock, wall_ms, log)
        self.queue = WorkQueue(api, self._status_writes, self._on_response, clock, wall_ms, log)

    @main_loop()
    async def run(self, changed_keys: Callable[[], Iterable[Key]]) -> None:
        """Queue status updates for custom resources affected by etcd changes. Polls, so as not to delay failover."""
        while not self._watched.listed:
            await self._clock.sleep(POLL_INTERVAL_S)
        for resource in (POOLS, GROUPS, PEERS, ROUTES):  # items queued before the informers synced were skipped
            for _, name in self._watched.objects[resource].objects:
                self.queue.add((POOLS.kind if resource is ROUTES else resource.kind, name), 0.0)
        evaluated_s, metallb = float("-inf"), self._watched.metallb
        services, endpoints = self._watched.services, self._watched.endpoints
        available: tuple[bool, ...] = ()
        while True:
            before = available
            available = metallb.listed, not self.metallb_unavailable()[0], services.informer.synced, endpoints.synced
            if pods := self._watched.pods:
                available += pods.informer.synced, pods.informer.forbidden
            available += self._watched.policy_checksums() is None, services.external_ips.synced
            if available != before:
                self._feed.wake.set()
                for name in self._cache.pools:
                    self.queue.add((POOLS.kind, pool_name(name)))
            accepted = False
            for key in changed_keys():
                if (subject := _affected_object(key)) is not None:
                    self.queue.add(subject)
                self._watched.egress.on_key_changed(key)
                if isinstance(key, AgentKey):
                    self._feed.invalidate()  # a gateway without a Node is kept while its agent is registered
                accepted |= isinstance(key, SpecKey) and key.kind != CLAIMS_KIND
            self._feed.tick()
            for name in services.claim_sync.tick(self._cache.pool_specs().values(), self._clock.now()):
                self.queue.add((POOLS.kind, name), 0.0)
            if accepted:
                self._feed.wake.set()
                self._feed.update_problems()
            if self._leader.unrenewed():
                self._is_live = False
            elif not self._is_live or self._clock.now() - evaluated_s >= GATEWAY_INTERVAL_S:
                evaluated_s, self._is_live = self._clock.now(), True
                self._update_gateways()
                self._update_unconfirmed()
                while self._postponed:
                    self.queue.add(self._postponed.pop(), 0.0)
                services.update_served(partial(self._feed.served, unconfirmed=self._unconfirmed))
                if self._feed.endpoints_stale:
                    self._feed.wake.set()
            await self._clock.sleep(POLL_INTERVAL_S)

    def _update_gateways(self) -> None:
        """Recompute each gateway's health, and queue updates for the TunnelPeers and EdgeGateways that it changes."""
        self._views = status.gateway_views(self._cache, self._leader.synced_s())
        groups = self._cache.groups().values()
        peers = {name: status.tunnel_peer(self._cache, g, self._views[name]) for g in groups for name in g.gateways}
        for name in peers.keys() | self._peers.keys():
            if peers.get(name) != self._peers.get(name):
                self.queue.add((PEERS.kind, name))
                for group in groups:
                    if name in group.gateways:
                        self.queue.add((GROUPS.kind, group.name))
        self._peers = peers
        before = self._session_inputs
        self._session_inputs = {
            name: (g.session_ranges, g.lans, gateway_limits(self._cache, name)) for g in groups for name in g.gateways
        }
        if self._session_inputs != before:
            for name, record in self._cache.pools.items():
                if self._session_inputs.get(record.owner or "") != before.get(record.owner or ""):
                    self.queue.add((POOLS.kind, pool_name(name)))

    def _update_unconfirmed(self) -> None:
        """Find the gateways that are not observed to work, and queue the pools of those for which that has changed."""
        now = self._clock.now()
        recent = {name: at_s for name, at_s in self._confirmed_s.items() if now - at_s < CONFIRMED_FOR_S}
        self._confirmed_s = recent | dict.fromkeys(confirmed_gateways(self._cache, self._leader.synced_s()), now)
        before, self._unconfirmed = self._unconfirmed, self._views.keys() - self._confirmed_s.keys()
        if changed := before ^ self._unconfirmed:
            for name in (name for name, record in self._cache.pools.items() if record.owner in changed):
                self.queue.add((POOLS.kind, pool_name(name)))
                self._watched.egress.on_key_changed(MachineKey("pool", name))

    def _status_writes(self, subject: WorkItem) -> Iterable[patches.Write]:
        """Return an object's writes. After a start or stall, its status stays as it is until there is live data."""
        writes = self.address_pools.other_writes(subject) if subject[0] == POOLS.kind else self._plan(subject)
        if self._is_live and not self._leader.unrenewed():
            return writes
        self._postponed.add(subject)
        return (write for write in writes if write.subresource != "status")

    def _plan(self, subject: WorkItem) -> Iterable[patches.Write]:
        kind, name = subject
        if not self._watched.listed:
            return ()
        if kind == POOLS.kind:
            self._watched.services.enqueue_pool(name)
        if kind in egress_controller.KINDS:
            return self._watched.egress.plan(
                subject, self._feed.problems, iso(self._wall_ms()) or "", self._unconfirmed
            )
        metallb = self._watched.metallb
        pools, groups, peers, routes = (self._watched.objects[each] for each in (POOLS, GROUPS, PEERS, ROUTES))
        unavailable = self.metallb_unavailable()
        cluster = patches.ClusterObjects(metallb.resource, unavailable, pools, groups, peers, routes, metallb)
        now = iso(self._wall_ms()) or ""
        planner = {POOLS.kind: patches.for_pool, GROUPS.kind: patches.for_group, PEERS.kind: patches.for_peer}[kind]
        context = patches.StatusContext(now, self._feed.problems, self._watched.used(), self._views)
        generation = self._feed.processed_generation(subject)
        context = replace(context, processed_generation=generation, unconfirmed=self._unconfirmed)
        context = replace(context, end_label=self._end_label)
        if kind == POOLS.kind:
            by_kind = {each.resource.kind: each.objects.values() for each in self._watched.advertisements}
            announced = advertisements.selecting(name, by_kind, metallb.get(name))
            context = replace(context, foreign=self._find_overlaps(name))
            released, assigned = self._watched.services.address_records(name)
            error = self.address_pools.errors().get(name, "")
            context = replace(context, released=released, assigned=assigned, announced=announced, metallb_error=error)
            context = replace(context, offer=self._watched.services.offer(name), left_open=self._feed.left_open(name))
        return planner(name, self._cache, cluster, context)

    def _find_overlaps(self, name: str) -> list[str]:
        """Return the IPAddressPools of others that have addresses which the pool's own would get."""
        spec, foreign = self._cache.pool_specs().get(name), self._watched.foreign_pools
        self._overlaps.pop(name, None)
        if spec is None or spec.deleted or not foreign:
            return []
        desired = status.address_pools(spec, self._watched.services.used).values()
        overlapping = foreign.overlapping(entry for each in desired for entry in each["addresses"])
        if others := [each for each in overlapping if each != name]:  # a namesake is the normal start of a take-over
            self._overlaps[name] = others
        return overlapping

    def metallb_problems(self) -> Iterator[str]:
        """Describe what keeps pools from MetalLB."""
        yield from self.address_pools.errors().values()
        yield from (f"EIPPool {name}: {patches.overlap_text(others)}" for name, others in self._overlaps.items())

    def _on_metallb_response(self, write: patches.Write, response: bytes | ApiError) -> None:
        """MetalLB assigns addresses as soon as its webhook is back, so withholding claimed ones must not back off."""
        is_down = isinstance(response, ApiError) and response.code >= 500
        if is_down and (offer := self._watched.services.offer(write.name)) is not None and offer.withheld:
            self.address_pools.queue.add((POOLS.kind, write.name), DOWN_PAUSE_S)
        self._on_response(write, response)

    def _on_response(self, write: patches.Write, response: bytes | ApiError) -> None:
        """Cache the object that a Kubernetes write returned, or note that MetalLB does not know a field."""
        metallb = self._watched.metallb
        if isinstance(response, bytes):
            if not self._watched.egress.on_response(write.resource, response):
                self._watched.objects.get(write.resource, metallb).update(response)
        elif write.resource == metallb.resource:
            if response.unknown_field:
                self._old_metallb = self._clock.now() + OLD_METALLB_PAUSE_S, response.unknown_field
            self.queue.add((POOLS.kind, write.name.removesuffix(RESERVED_SUFFIX)))

    def metallb_unavailable(self) -> tuple[str, str]:
        """Return the (reason, message) why MetalLB cannot allocate addresses; empty strings if no cause is known."""
        if (metallb := self._watched.metallb).absent:
            return "MetalLBAbsent", "MetalLB is not installed here"
        until_s, field = self._old_metallb
        if self._clock.now() < until_s:
            return "MetalLBTooOld", f"its IPAddressPools have no {field}: upgrade MetalLB and its CRDs"
        return ("", "") if metallb.listed or not metallb.error else ("MetalLBUnknown", metallb.error)


def _affected_object(key: Key) -> WorkItem | None:
    match key:
        case MachineKey("pool", name) | SpecKey("EIPPool", name) | ObservedKey(_, _, "pool", name):
            return POOLS.kind, pool_name(name)
        case SpecKey("EdgeGateway", name) | DesiredKey(_, _, "group", name):
            return GROUPS.kind, name
        case SpecKey("NetworkGateway" | "NetworkEgressPolicy" as kind, name):
            return kind, name
    return None
