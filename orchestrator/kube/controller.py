"""The Kubernetes controller. On the leader, it reads custom resources and writes their status.

It only reads the leader's cache of etcd and passes the desired configuration to the leader. If the controller fails,
the leader continues with the configuration already in etcd.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from math import inf
from typing import Any, NoReturn

from msgspec.json import Decoder

from fsm.overlap import span
from fsm.places import AgentPlace, DesiredPlace, MachinePlace, ObservedPlace, Place, SpecPlace
from fsm.ports import Clock
from orchestrator.config.orchestrator import Kubernetes
from orchestrator.config.problems import Problem
from orchestrator.daemon.clock import iso
from orchestrator.daemon.process import first_end
from orchestrator.intent.loader import Before, Intent
from orchestrator.kube import advertisements, egress_controller, patches, status
from orchestrator.kube.allocation import BALANCERS, Allocation, Pools
from orchestrator.kube.client import Api, ApiError
from orchestrator.kube.egress_controller import Tenancy
from orchestrator.kube.endpoints import Endpoint, Endpoints
from orchestrator.kube.in_use import AddressesInUse
from orchestrator.kube.informer import Followed, Key
from orchestrator.kube.metallb_queue import MetalLBQueue
from orchestrator.kube.node_lifecycle import ClusterNode, NodeLifecycle
from orchestrator.kube.occupancy import occupancy
from orchestrator.kube.pool_services import Cluster, ServiceTracker
from orchestrator.kube.resources import (
    GROUPS,
    NODES,
    PEERS,
    POOLS,
    ROUTES,
    SERVICES,
    Json,
    Object,
    Resource,
)
from orchestrator.kube.service import Served, Service, read_service
from orchestrator.kube.service_status import served
from orchestrator.kube.source import Accepted, fit, state_intent
from orchestrator.kube.status import RESERVED
from orchestrator.kube.workqueue import Mirror, Subject
from orchestrator.store.cache import Knowledge
from orchestrator.store.keys import Keys
from orchestrator.store.port import Change

LOOK_S = 0.25
"""The polling interval for store changes and leadership."""
GATEWAYS_S = 1.0
"""The interval at which gateway health is evaluated for status updates."""
RETRY_S = 1.0
REST_S = 0.05
"""The minimum interval between two computations of the desired configuration, which tenants can trigger."""
OLD_PEER_CRD_S = 600.0
"""How long handshake times are left out after an outdated TunnelPeer CRD rejected them."""
TOO_OLD_S = 60.0
"""How long writes to MetalLB pause after it rejects an unknown field. They then resume, in case it was upgraded."""


@dataclass(frozen=True, slots=True)
class Leader:
    """The callbacks and etcd cache through which the controller reads the leader's state and submits configuration."""

    leads: Callable[[], bool]
    knowledge: Knowledge
    seen_s: Callable[[], float]
    """The last instant at which the store's copy was known to be current."""
    conflicts: Callable[[], Iterable[Problem]]
    offer: Callable[[Intent | None], None]
    """Submits the cluster's desired configuration, or None when it is no longer known."""


class Controller:
    """Runs the Kubernetes integration whenever this replica is the leader."""

    def __init__(
        self,
        settings: Kubernetes,
        keys: Keys,
        leader: Leader,
        clock: Clock,
        wall_ms: Callable[[], int],
        lease_ttl_ms: int,
        log: Callable[..., None],
    ) -> None:
        self.settings, self.keys, self.leader, self.clock = settings, keys, leader, clock
        self.wall_ms, self.lease_ttl_ms, self.log = wall_ms, lease_ttl_ms, log
        self._touched: set[str] = set()
        self.term: Term | None = None
        """The controller state of the current leadership term; None on a follower."""

    def saw(self, changes: Iterable[Change]) -> None:
        """Note which etcd keys changed. The Kubernetes status updates follow later, so that they delay no failover."""
        if self.term is not None:
            ignored = (self.keys.heartbeats_prefix, self.keys.histories_prefix)
            self._touched |= {change.key for change in changes if not change.key.startswith(ignored)}

    def touched(self) -> Iterator[Place]:
        """Yield, in parsed form, the etcd keys that changed since the last call."""
        keys, self._touched = self._touched, set()
        for key in keys:
            try:
                yield self.keys.parse(key)
            except ValueError:
                continue

    def problems(self) -> tuple[str, ...]:
        """Return the current errors in reading from or writing to the Kubernetes API; empty on a follower."""
        return self.term.problems() if self.term is not None else ()

    async def addresses(self, name: str) -> Json:
        """Report a pool's address usage. Raises KeyError for an unknown pool, ApiError if listing Services fails.

        A follower has no Service cache, so it lists the Services for this call.
        """
        pool = self.leader.knowledge.pool_specs()[name]
        used = self.term.used() if self.term is not None else None
        if used is None:
            used, api = AddressesInUse(), Api(self.settings.kubeconfig, self.settings.api_group)
            try:
                found = Followed(api, SERVICES, read_service, self.clock, lambda *_: None, selector=BALANCERS)
                await found.read()
            finally:
                await api.close()
            for (namespace, service), each in found.objects.items():
                used.change(f"{namespace}/{service}", frozenset(), each.addresses)
        return occupancy(pool, used)

    async def run(self) -> NoReturn:
        """Run the informers and work queues whenever this replica is the leader, restarting them after any error."""
        while True:
            if self.leader.leads():
                api = Api(self.settings.kubeconfig, self.settings.api_group)
                try:
                    self.term = Term(self, api)
                    await self.term.run()
                except Exception as error:  # noqa: BLE001 - the leader must keep running without Kubernetes
                    self.log("restarting the Kubernetes controller", reason=f"{type(error).__name__}: {error}")
                finally:
                    self.term = None
                    self.leader.offer(None)
                    await api.close()
            await self.clock.sleep(RETRY_S)


class Term:
    """Runs the Kubernetes informers and work queues for one continuous period in which this replica is the leader."""

    def __init__(self, controller: Controller, api: Api) -> None:
        self._controller, self._cache, self._clock = controller, controller.leader.knowledge, controller.clock
        self._wake, self._intent_stale = asyncio.Event(), False
        self._intent: Intent | None = None
        self._problems: Mapping[Subject, tuple[str, ...]] = {}
        self._views: status.Views = {}
        self._peers: dict[str, Any] = {}
        self._too_old = float("-inf"), ""
        """Until when MetalLB counts as too old, and the field that it did not know."""
        self._old_peer_crd_until_s = float("-inf")
        ports = self._clock, controller.wall_ms, controller.log
        self._address_pools = MetalLBQueue(api, self._plan, self._on_response, *ports)
        self._queue = Mirror(api, self._status_writes, self._on_response, *ports)
        pools = Pools(
            lambda name: self._cache.pool_specs().get(name),
            lambda name: not self._objects[POOLS].known or self._objects[POOLS].get(name) is not None,
            self._without_metallb,
            controller.settings.load_balancer_class,
        )
        self._services = Allocation(api, *ports, pools, self._addresses_changed)
        metallb = Resource(
            "metallb.io/v1beta1", "IPAddressPool", "ipaddresspools", controller.settings.metallb_namespace
        )

        def follow(resource: Resource) -> Followed[Object]:
            changed = self._input_changed if resource in (POOLS, GROUPS) else self._output_changed
            return Followed(api, resource, Decoder(Object).decode, self._clock, partial(changed, resource))

        self._objects = {each: follow(each) for each in (POOLS, GROUPS, PEERS, ROUTES, metallb)}
        self._metallb = self._objects[metallb]
        self._advertisements = [
            Followed(api, each, Decoder(Object).decode, self._clock, self._advertisement_changed)
            for each in advertisements.resources(controller.settings.metallb_namespace)
        ]
        self._nodes = Followed(api, NODES, Decoder(ClusterNode).decode, self._clock, self._node_changed)
        self._endpoints = Endpoints(api, self._clock, self._endpoints_changed)
        self._endpoints_stale, self._tracker = False, ServiceTracker()
        self._lifecycle = NodeLifecycle(self._nodes.get, endpoints=self._ready_endpoints)
        label = controller.settings.vpc_label_prefix
        self._egress = Tenancy(
            api,
            self._clock,
            self._cache,
            label,
            self._invalidate_intent,
            self._queue.look,
            partial(self._queue.look, after_s=0.0),
        )
        self._informers: tuple[Followed[Any], ...] = (
            *self._objects.values(), self._nodes, self._services.followed, *self._advertisements,
            *self._egress.followed,
        )  # fmt: skip

    def problems(self) -> tuple[str, ...]:
        """The distinct errors of the informers and the work queue, ignoring optional CRDs that are not installed."""
        errors = [
            each.trouble
            for each in self._informers
            if each.trouble
            and not (each.absent and each in (self._metallb, *self._advertisements))
            and not self._egress.absent(each)
        ]
        errors += [*self._address_pools.errors().values(), self._endpoints.problem()]
        return tuple(f"Kubernetes: {text}" for text in dict.fromkeys([*errors, self._queue.trouble]) if text)

    async def run(self) -> None:
        """Run the informers and work queues until this replica loses leadership."""
        await first_end(
            asyncio.create_task(self._until_leadership_lost(), name="leadership"),
            asyncio.create_task(self._follow_intent(), name="cluster intent"),
            asyncio.create_task(self._follow_store(), name="store changes"),
            asyncio.create_task(self._queue.run(), name="status work queue"),
            asyncio.create_task(self._address_pools.queue.run(), name="MetalLB work queue"),
            asyncio.create_task(self._services.mirror.run(), name="Service work queue"),
            asyncio.create_task(self._endpoints.followed.run(), name="endpointslices"),
            *(asyncio.create_task(each.run(), name=each.resource.plural) for each in self._informers),
        )

    async def _until_leadership_lost(self) -> None:
        while self._controller.leader.leads():
            await self._clock.sleep(LOOK_S)

    # ---- from Kubernetes to the leader -------------------------------------------------------------------------------

    def _input_changed(self, resource: Resource, before: Object | None, now: Object | None) -> None:
        if before is None or now is None or _intent_fields(before) != _intent_fields(now):
            self._invalidate_intent()
        if before is None and now is not None:
            self._services.memory.learn(now.metadata.name, now.status.get("released", ()))
        self._queue.look((resource.kind, _name(before, now)), 0.0)

    def _output_changed(self, resource: Resource, before: Object | None, now: Object | None) -> None:
        name = _name(before, now)
        self._queue.look((PEERS.kind, name) if resource is PEERS else (POOLS.kind, name.removesuffix(RESERVED)))

    def _advertisement_changed(self, before: Object | None, now: Object | None) -> None:
        """Queue every EIPPool for a status update when a MetalLB advertisement is added, changed or deleted."""
        if before is None or now is None or before.spec != now.spec:
            for name in self._cache.pools:
                self._queue.look((POOLS.kind, name))

    def _node_changed(self, before: ClusterNode | None, now: ClusterNode | None) -> None:
        if before is None or now is None or before.metadata.labels != now.metadata.labels:
            self._invalidate_intent()
        elif (before.spec, before.not_ready) != (now.spec, now.not_ready):
            self._wake.set()

    def _endpoints_changed(self, key: Key) -> None:
        service = self._services.followed.objects.get(key)
        if service is not None and service.addresses:
            self._endpoints_stale = True
            if service.local:  # its pool may have to move at once
                self._wake.set()

    def _ready_endpoints(self) -> list[Endpoint] | None:
        """Return the ready endpoints of the Services that have an address of a pool, sorted; None while unknown."""
        if not (self._endpoints.known and self._services.followed.synced):
            return None
        prefixes = (span(prefix) for pool in self._cache.pool_specs().values() for prefix in pool.addresses)
        names = {name for prefix in prefixes for _, held in self._services.used.holders(prefix) for name in held}
        services = self._services.followed.objects
        # A Local Service never uses another node's pods, so its NetworkPolicies may rightly keep gateways out.
        keys = (key for name in names if (key := name.partition("/")[::2]) in services and not services[key].local)
        return sorted({each for key in keys for each in self._endpoints.of(key) if each.ready})

    def _addresses_changed(self, addresses: Iterable[str]) -> None:
        """Queue a status update for the EIPPools that contain `addresses`, which Services just gained or released."""
        self._wake.set()
        prefixes = self._cache.told_prefixes()
        for address in addresses:
            for machine in prefixes.holders(address):
                self._queue.look((POOLS.kind, machine.name))

    def _on_response(self, write: patches.Write, response: bytes | ApiError) -> None:
        """Cache the object that a Kubernetes write returned, or note an outdated CRD if a field was unknown."""
        if isinstance(response, bytes):
            if not self._egress.learn(write.resource, response):
                self._objects[write.resource].learn(response)
        elif response.unknown_field == "status.state" and write.resource.kind in egress_controller.KINDS:
            self._egress.crd_outdated()
        elif response.unknown_field.endswith(status.HANDSHAKE_TIME):
            self._old_peer_crd_until_s = self._clock.now() + OLD_PEER_CRD_S
        elif write.resource == self._metallb.resource:
            if response.unknown_field:
                self._too_old = self._clock.now() + TOO_OLD_S, response.unknown_field
            self._queue.look((POOLS.kind, write.name.removesuffix(RESERVED)))

    def _without_metallb(self) -> tuple[str, str]:
        """Return the (reason, message) why MetalLB cannot allocate addresses; empty strings if no cause is known."""
        if self._metallb.absent:
            return "MetalLBAbsent", "MetalLB is not installed here"
        until_s, field = self._too_old
        if self._clock.now() < until_s:
            return "MetalLBTooOld", f"its IPAddressPools have no {field}: upgrade MetalLB and its CRDs"
        return (
            ("", "") if self._metallb.known or not self._metallb.trouble else ("MetalLBUnknown", self._metallb.trouble)
        )

    def _invalidate_intent(self) -> None:
        """Schedule rebuilding the desired configuration from the cluster's objects."""
        self._intent_stale = True
        self._wake.set()

    async def _follow_intent(self) -> None:
        """Submit the cluster's desired configuration to the leader whenever it changes."""
        wanted, nodes = (self._objects[POOLS], self._objects[GROUPS]), self._nodes
        stated, before = Intent(), Before()
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(
                    None if self._tracker.due_s == inf else self._tracker.due_s - self._clock.now()
                ):
                    await self._wake.wait()
            self._wake.clear()
            self._endpoints_stale = False
            # Poll, because the last informer to sync triggers no callback if its list is empty.
            while not (all(each.known for each in (*wanted, nodes)) and self._egress.known):
                await self._clock.sleep(LOOK_S)
            if self._intent_stale:
                self._intent_stale = False
                pools, groups = (tuple(each.objects.values()) for each in wanted)
                given = (pools, groups, tuple(nodes.objects.values()), self._accepted())
                # Validating a thousand pools takes about 100 ms, too long to block the leader's event loop.
                ttl_ms, egress_objects = self._controller.lease_ttl_ms, self._egress.stated()
                stated = await asyncio.to_thread(state_intent, *given, ttl_ms, before, egress_objects)
            intent = self._with_services(fit(stated, self.used(), self._cache.pool_specs()))
            if self._controller.settings.follow_nodes:
                intent = self._lifecycle.apply(intent, self._cache.groups())
            if intent != self._intent:
                self._intent = intent
                self._controller.leader.offer(intent)
                self._update_problems()
            await self._clock.sleep(REST_S)

    def _with_services(self, intent: Intent) -> Intent:
        """Return the desired configuration with the endpoints and ports of each pool's Services."""
        gateways = {group.name: set(group.gateways) for group in self._cache.groups().values()}
        for group in intent.edge_gateways:
            gateways.setdefault(group.name, set()).update(group.gateways)
        services, endpoints = self._services.followed, self._endpoints.of if self._endpoints.known else None
        cluster = Cluster(services.objects, self._services.used, endpoints) if services.synced else None
        return self._tracker.apply(intent, self._cache.pool_specs(), gateways, cluster, self._clock.now())

    def _served(self, service: Service) -> Served | None:
        """Return the Served condition that a Service should have, or None if it needs none."""
        if self._tracker.pools is None:
            return service.served
        pool = self._tracker.pools.get(service.key)
        return served(service, pool, self._tracker.refused[service.key], self._cache) if pool is not None else None

    def used(self) -> AddressesInUse | None:
        """The addresses assigned to Services; None until the Services have been listed."""
        return self._services.used if self._services.followed.known else None

    def _accepted(self) -> Accepted:
        known = self._cache
        names = {(kind, name) for kind, found in known.accepted().items() for name in found}
        gateways = {
            group.name: [name for name in group.stated().gateways if ("node", name) in known.agents]
            for group in known.groups().values()
        }
        return Accepted(names, gateways)

    def _update_problems(self) -> None:
        """Collect each custom resource's validation errors and conflicts, and queue a status update if they changed."""
        found: dict[Subject, list[str]] = defaultdict(list)
        refused = self._intent.refused.values() if self._intent is not None else ()
        for problem in (*chain(*refused), *self._controller.leader.conflicts()):
            kind, _, name = problem.object.partition("/")
            found[kind, name].append(str(Problem("", "", problem.field, problem.value, problem.allowed)))
        before, self._problems = self._problems, {subject: tuple(texts) for subject, texts in found.items()}
        for subject in before.keys() | self._problems.keys():
            if before.get(subject) != self._problems.get(subject):
                self._queue.look(subject)

    # ---- from the store to Kubernetes --------------------------------------------------------------------------------

    async def _follow_store(self) -> None:
        """Queue status updates for custom resources affected by etcd changes. Polls, so as not to delay failover."""
        while not all(each.known for each in self._objects.values() if each is not self._metallb):
            await self._clock.sleep(LOOK_S)
        for resource in (POOLS, GROUPS, PEERS, ROUTES):  # items queued before the informers synced were skipped
            for _, name in self._objects[resource].objects:
                self._queue.look((POOLS.kind if resource is ROUTES else resource.kind, name), 0.0)
        evaluated_s, metallb = float("-inf"), self._metallb
        available: tuple[bool, ...] = ()
        while True:
            before, available = (
                available,
                (metallb.known, not self._without_metallb()[0], self._services.followed.synced, self._endpoints.known),
            )
            if available != before:
                self._wake.set()
                for name in self._cache.pools:
                    self._queue.look((POOLS.kind, name))
            accepted = False
            for place in self._controller.touched():
                if (subject := _affected_object(place)) is not None:
                    self._queue.look(subject)
                self._egress.saw(place)
                if isinstance(place, AgentPlace):
                    self._invalidate_intent()  # a gateway without a Node is kept while its agent is registered
                accepted |= isinstance(place, SpecPlace)
            if self._lifecycle.tick(self._cache.groups().values(), self._clock.now(), not self._nodes.trouble):
                self._wake.set()
            if accepted:
                self._wake.set()
                self._update_problems()
            if self._clock.now() - evaluated_s >= GATEWAYS_S:
                evaluated_s = self._clock.now()
                self._update_gateways()
                self._services.report(self._served)
                if self._endpoints_stale:
                    self._wake.set()
            await self._clock.sleep(LOOK_S)

    def _update_gateways(self) -> None:
        """Recompute each gateway's health, and queue updates for the TunnelPeers and EdgeGateways that it changes."""
        self._views = status.views(self._cache, self._controller.leader.seen_s())
        groups = self._cache.groups().values()
        peers = {name: status.peer(self._cache, g, self._views[name]) for g in groups for name in g.gateways}
        for name in peers.keys() | self._peers.keys():
            if peers.get(name) != self._peers.get(name):
                self._queue.look((PEERS.kind, name))
                for group in groups:
                    if name in group.gateways:
                        self._queue.look((GROUPS.kind, group.name))
        self._peers = peers

    def _status_writes(self, subject: Subject) -> Iterable[patches.Write]:
        return self._address_pools.other_writes(subject) if subject[0] == POOLS.kind else self._plan(subject)

    def _plan(self, subject: Subject) -> Iterable[patches.Write]:
        """Return the API writes that bring the queued Kubernetes object in line with the state in etcd."""
        kind, name = subject
        if not all(each.known for each in self._objects.values() if each is not self._metallb):
            return ()
        if kind == POOLS.kind:
            self._services.look_at(name)
        if kind in egress_controller.KINDS:
            return self._egress.plan(subject, self._problems, iso(self._controller.wall_ms()) or "")
        metallb = self._metallb
        pools, groups, peers, routes = (self._objects[each] for each in (POOLS, GROUPS, PEERS, ROUTES))
        present = patches.Present(metallb.resource, self._without_metallb(), pools, groups, peers, routes, metallb)
        now = iso(self._controller.wall_ms()) or ""
        planner = {POOLS.kind: patches.for_pool, GROUPS.kind: patches.for_group, PEERS.kind: patches.for_peer}[kind]
        context = patches.Beside(now, self._problems, self.used(), self._views)
        if kind == POOLS.kind:
            theirs = {each.resource.kind: each.objects.values() for each in self._advertisements}
            announced = advertisements.taking(name, theirs)
            released, error = self._services.memory.told(name), self._address_pools.errors().get(name, "")
            context = replace(context, released=released, announced=announced, metallb_error=error)
        elif self._clock.now() < self._old_peer_crd_until_s:
            context = replace(context, handshake_times=False)
        return planner(name, self._cache, present, context)


def _intent_fields(found: Object) -> tuple[object, ...]:
    """Return the fields of an EIPPool or EdgeGateway whose change requires rebuilding the desired configuration."""
    return found.spec, found.metadata.finalizers, found.metadata.deletion_timestamp, found.metadata.uid


def _name(before: Object | None, now: Object | None) -> str:
    return (now or before or Object()).metadata.name


def _affected_object(place: Place) -> Subject | None:
    """Return the (kind, name) of the Kubernetes object whose status depends on the parsed etcd key `place`, or None."""
    match place:
        case MachinePlace("pool", name) | SpecPlace("EIPPool", name) | ObservedPlace(_, _, "pool", name):
            return POOLS.kind, name
        case SpecPlace("EdgeGateway", name) | DesiredPlace(_, _, "group", name):
            return GROUPS.kind, name
        case SpecPlace("NetworkGateway" | "NetworkEgressPolicy" as kind, name):
            return kind, name
    return None
