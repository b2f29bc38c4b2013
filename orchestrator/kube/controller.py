"""The Kubernetes controller. On the leader, it reads custom resources and writes their status.

It only reads the leader's cache of etcd and passes the desired configuration to the leader. If the controller fails,
the leader continues with the configuration already in etcd.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from logging import WARNING
from typing import NoReturn

from msgspec.json import Decoder

from fsm.keys import Key
from fsm.ports import Clock
from fsm.shards import pool_name
from orchestrator.config.orchestrator import Kubernetes
from orchestrator.kube.api.client import Api
from orchestrator.kube.api.informer import Informer
from orchestrator.kube.api.resources import GROUPS, NODES, PEERS, POOLS, ROUTES, SERVICES, Json, Object, Resource
from orchestrator.kube.api.workqueue import WorkItem
from orchestrator.kube.egress_controller import EgressController
from orchestrator.kube.inputs.end_requests import EndRequests
from orchestrator.kube.inputs.endpoints import Endpoints
from orchestrator.kube.inputs.intent_feed import IntentFeed
from orchestrator.kube.inputs.nodes import CILIUM_NODES, CiliumNode, ClusterNode, address_problems
from orchestrator.kube.inputs.pods import Pods
from orchestrator.kube.inputs.service_probes import SourcePolicies
from orchestrator.kube.metallb import advertisements
from orchestrator.kube.metallb.address_ranges import range_text
from orchestrator.kube.metallb.ownership import ForeignPools
from orchestrator.kube.services.allocation import LOAD_BALANCER_SELECTOR, PoolLookup, ServiceController
from orchestrator.kube.services.in_use import AddressesInUse, read_external_ips
from orchestrator.kube.services.occupancy import occupancy
from orchestrator.kube.services.service import read_service
from orchestrator.kube.status.pools import RESERVED_SUFFIX
from orchestrator.kube.status.status_writer import StatusWriter
from orchestrator.kube.views import POLL_INTERVAL_S, Informers, LeaderHandle
from orchestrator.manifests.addresses import prefixes_of
from orchestrator.process.process import wait_first
from orchestrator.store.port import Change
from orchestrator.store.schema.keys import Keys
from orchestrator.tasks.main_loops import main_loop

RETRY_S = 1.0


@dataclass(eq=False, repr=False)
class Controller:
    """Runs the Kubernetes integration whenever this replica is the leader."""

    settings: Kubernetes
    keys: Keys
    leader: LeaderHandle
    clock: Clock
    wall_ms: Callable[[], int]
    lease_ttl_ms: int
    log: Callable[..., None]
    term: Term | None = field(default=None, init=False)
    """The controller state of the current leadership term; None on a follower."""
    _changed: set[str] = field(default_factory=set, init=False)
    publish_problems: Callable[[tuple[str, ...]], None] = lambda problems: None
    _progress: int = field(default=0, init=False)
    """It stands still if the tasks of a term do not end, which would prevent the next."""

    def on_changes(self, changes: Iterable[Change]) -> None:
        """Note which etcd keys changed. The Kubernetes status updates follow later, so that they delay no failover."""
        if self.term is not None:
            ignored = (self.keys.heartbeats_prefix, self.keys.histories_prefix)
            self._changed |= {change.key for change in changes if not change.key.startswith(ignored)}

    def changed_keys(self) -> Iterator[Key]:
        """Yield, in parsed form, the etcd keys that changed since the last call."""
        keys, self._changed = self._changed, set()
        for key in keys:
            with suppress(ValueError):
                yield self.keys.parse(key)

    def problems(self) -> tuple[str, ...]:
        """Return the current errors in reading from or writing to the Kubernetes API; empty on a follower."""
        return self.term.problems() if self.term is not None else ()

    async def addresses(self, name: str) -> Json:
        """Report a pool's address usage. Raises KeyError for an unknown pool, ApiError if listing Services fails.

        A follower has no Service cache, so it lists the Services for this call.
        """
        pool = self.leader.cache.pool_specs()[name]
        used = self.term.used() if self.term is not None else None
        if used is None:
            used, api = AddressesInUse(), Api(self.settings.kubeconfig, self.settings.api_group)
            lister = Informer(api, SERVICES, read_service, self.clock, lambda *_: None, selector=LOAD_BALANCER_SELECTOR)
            external_ips = Informer(api, SERVICES, read_external_ips, self.clock, lambda *_: None)
            try:
                await lister.relist()
                await external_ips.relist()
            finally:
                await api.close()
            for (namespace, service), each in lister.objects.items():
                used.update(f"{namespace}/{service}", frozenset(), each.addresses)
            for listing in external_ips.objects.values():
                used.update_listed(None, listing)
        buckets = self.leader.cache.claim_buckets().values()
        return occupancy(pool, used, (each for bucket in buckets for each in bucket.claims.items()))

    @main_loop(lambda self: self._progress)
    async def run(self) -> NoReturn:
        """Run the informers and work queues whenever this replica is the leader, restarting them after any error."""
        while True:
            self._progress += 1
            if self.leader.leads():
                api = Api(self.settings.kubeconfig, self.settings.api_group)
                try:
                    self.term = Term(self, api)
                    await self.term.run()
                except Exception as error:  # noqa: BLE001 - the leader must keep running without Kubernetes
                    self.log(
                        "restarting the Kubernetes controller", level=WARNING, reason=f"{type(error).__name__}: {error}"
                    )
                finally:
                    self.term = None
                    self.publish_problems(())
                    self.leader.submit(None)
                    await api.close()
            await self.clock.sleep(RETRY_S)


class Term:
    """Runs the informers and work queues while this replica is the leader, and routes the informers' events."""

    def __init__(self, controller: Controller, api: Api) -> None:
        self._controller, self._cache, self._clock = controller, controller.leader.cache, controller.clock
        self._pods = Pods(api, self._clock, lambda namespace: self._feed.pods_changed(namespace))
        self._policies = SourcePolicies(api, self._clock, lambda namespace: self._feed.policies_changed(namespace))
        self._cilium_nodes = Informer(api, CILIUM_NODES, Decoder(CiliumNode).decode, self._clock, self._cilium_changed)
        self._ends = EndRequests(api, controller.leader.send, self._clock, controller.wall_ms, controller.log)
        self._foreign_pools = ForeignPools()
        self._watched: Informers = self._watch(api)
        self._feed: IntentFeed = IntentFeed(
            self._watched,
            controller.leader,
            self._clock,
            self._enqueue,
            lease_ttl_ms=controller.lease_ttl_ms,
            follow_nodes=controller.settings.follow_nodes,
            wall_ms=controller.wall_ms,
        )
        ports = self._clock, controller.wall_ms, controller.log
        self._writer: StatusWriter = StatusWriter(api, self._watched, self._feed, controller.leader, *ports)

    def _watch(self, api: Api) -> Informers:
        controller, clock = self._controller, self._clock
        settings, label = controller.settings, controller.settings.vpc_label_prefix

        def informer_for(resource: Resource) -> Informer[Object]:
            changed = self._input_changed if resource in (POOLS, GROUPS) else self._output_changed
            return Informer(api, resource, Decoder(Object).decode, clock, partial(changed, resource))

        objects = {each: informer_for(each) for each in (POOLS, GROUPS, PEERS, ROUTES)}
        pools = PoolLookup(
            lambda name: self._cache.pool_specs().get(name),
            lambda name: not objects[POOLS].listed or objects[POOLS].get(name) is not None,
            lambda: self._writer.metallb_unavailable(),
            settings.load_balancer_class,
            lambda name: (objects[POOLS].get(name) or Object()).status if objects[POOLS].listed else None,
            controller.leader.claims,
            objects[POOLS].get,
            lambda name: (self._watched.metallb.get(name) or Object()).spec.get("addresses", ()),
            lambda name: self._feed.has_caught_up(name),
            lambda: self._cache.pool_specs().values(),
            self._foreign_pools.assign_automatically,
        )
        address_pools = advertisements.ADDRESS_POOLS.in_namespace(settings.metallb_namespace)
        return Informers(
            objects,
            Informer(api, address_pools, Decoder(Object).decode, clock, self._address_pool_changed),
            tuple(
                Informer(api, each, Decoder(Object).decode, clock, self._advertisement_changed)
                for each in advertisements.resources(settings.metallb_namespace)
            ),
            Informer(api, NODES, Decoder(ClusterNode).decode, clock, self._node_changed),
            ServiceController(api, clock, controller.wall_ms, controller.log, pools, self._addresses_changed),
            Endpoints(api, clock, lambda key: self._feed.endpoints_changed(key)),
            EgressController(
                api, clock, self._cache, label, lambda: self._feed.invalidate(), self._enqueue, self._enqueue_now
            ),
            self._pods,
            self._policies,
            self._cilium_nodes,
            self._foreign_pools,
        )

    def problems(self) -> tuple[str, ...]:
        """The distinct errors of the informers, the work queue and the Nodes, ignoring absent optional CRDs."""
        watched, writer = self._watched, self._writer
        errors = [
            informer.error
            for informer in watched.informers
            if informer.error
            and not (informer.absent and informer in (watched.metallb, *watched.advertisements))
            and not watched.egress.is_absent(informer)
        ]
        errors += [*writer.metallb_problems(), watched.endpoints.problem(), writer.queue.error]
        errors += [] if self._pods.informer.forbidden else [self._pods.informer.error]  # else shown on Services
        errors += address_problems(self._cache.groups().values(), self._cache.pool_specs().values(), watched.nodes.get)
        errors += self._feed.exceeded_limits()
        return tuple(f"Kubernetes: {text}" for text in dict.fromkeys(errors) if text)

    def used(self) -> AddressesInUse | None:
        """The addresses that Services use; None until the Services have been listed."""
        return self._watched.used()

    async def run(self) -> None:
        """Run the informers and work queues until this replica loses leadership."""
        await wait_first(
            asyncio.create_task(self._until_leadership_lost(), name="leadership"),
            asyncio.create_task(self._publish_problems(), name="problems"),
            asyncio.create_task(self._feed.run(), name="cluster intent"),
            asyncio.create_task(self._writer.run(self._controller.changed_keys), name="store changes"),
            asyncio.create_task(self._writer.queue.run(), name="status work queue"),
            asyncio.create_task(self._writer.address_pools.queue.run(), name="MetalLB work queue"),
            asyncio.create_task(self._watched.services.queue.run(), name="Service work queue"),
            asyncio.create_task(self._watched.endpoints.informer.run(), name="endpointslices"),
            asyncio.create_task(self._ends.run(), name="requests to end connections"),
            asyncio.create_task(self._pods.run(), name="pods"),
            asyncio.create_task(self._policies.informer.run(), name="networkpolicies"),
            asyncio.create_task(self._cilium_nodes.run(), name="ciliumnodes"),
            *(asyncio.create_task(each.run(), name=each.resource.plural) for each in self._watched.informers),
        )

    async def _until_leadership_lost(self) -> None:
        while self._controller.leader.leads():
            self._controller._progress += 1  # noqa: SLF001
            await self._clock.sleep(POLL_INTERVAL_S)

    async def _publish_problems(self) -> NoReturn:
        """Publish the problems that outlast a retry, so that followers and `bgplb status` have them too."""
        before: tuple[str, ...] = ()
        while True:
            problems = self.problems()
            self._controller.publish_problems(problems if before else ())
            before = problems
            await self._clock.sleep(RETRY_S)

    def _enqueue(self, subject: WorkItem) -> None:
        self._writer.queue.add(subject)

    def _enqueue_now(self, subject: WorkItem) -> None:
        self._writer.queue.add(subject, 0.0)

    def _input_changed(self, resource: Resource, old: Object | None, new: Object | None) -> None:
        if old is None or new is None or _intent_fields(old) != _intent_fields(new):
            self._feed.invalidate()
        if resource is POOLS:
            self._ends.on_change(resource, _name(old, new), new)
        self._enqueue_now((resource.kind, _name(old, new)))

    def _output_changed(self, resource: Resource, old: Object | None, new: Object | None) -> None:
        name = _name(old, new)
        if resource is PEERS:
            self._ends.on_change(resource, name, new)
        self._enqueue((PEERS.kind if resource is PEERS else POOLS.kind, name))

    def _address_pool_changed(self, old: Object | None, new: Object | None) -> None:
        """Queue the IPAddressPool's EIPPool, and at once those whose addresses a foreign one has taken or freed."""
        name = _name(old, new)
        self._enqueue((POOLS.kind, name.removesuffix(RESERVED_SUFFIX)))
        changed = self._foreign_pools.update(name, new)
        for prefix in (prefix for each in changed for prefix in prefixes_of(range_text(each))):
            for machine in self._cache.prefix_index().holders(prefix):
                self._enqueue_now((POOLS.kind, pool_name(machine.name)))

    def _advertisement_changed(self, old: Object | None, new: Object | None) -> None:
        """Queue every EIPPool for a status update when a MetalLB advertisement is added, changed or deleted."""
        if old is None or new is None or old.spec != new.spec:
            for name in self._cache.pools:
                self._enqueue((POOLS.kind, pool_name(name)))

    def _node_changed(self, old: ClusterNode | None, new: ClusterNode | None) -> None:
        if (
            old is None
            or new is None
            or (old.metadata.labels, old.status.addresses) != (new.metadata.labels, new.status.addresses)
        ):
            self._feed.invalidate()
        elif (old.spec, old.not_ready, old.metadata.annotations) != (new.spec, new.not_ready, new.metadata.annotations):
            self._feed.wake.set()

    def _cilium_changed(self, old: CiliumNode | None, new: CiliumNode | None) -> None:
        if old is None or new is None or old.spec != new.spec:
            self._feed.wake.set()

    def _addresses_changed(self, addresses: Iterable[str]) -> None:
        """Queue a status update for the EIPPools that contain `addresses`, whose Services have changed."""
        self._feed.wake.set()
        prefixes = self._cache.prefix_index()
        for address in addresses:
            self._feed.targets.changed.add(address)
            for machine in prefixes.holders(address):
                self._enqueue((POOLS.kind, machine.name))


def _intent_fields(obj: Object) -> tuple[object, ...]:
    """The fields whose change requires rebuilding the desired configuration."""
    metadata = obj.metadata
    return obj.spec, metadata.generation, metadata.finalizers, metadata.deletion_timestamp, metadata.uid


def _name(old: Object | None, new: Object | None) -> str:
    return (new or old or Object()).metadata.name
