"""The Kubernetes controller. On the leader, it reads custom resources and writes their status.

It only reads the leader's cache of etcd and passes the desired configuration to the leader. If the controller fails,
the leader continues with the configuration already in etcd.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import NoReturn

from msgspec.json import Decoder

from fsm.places import Place
from fsm.ports import Clock
from orchestrator.config.orchestrator import Kubernetes
from orchestrator.daemon.process import first_end
from orchestrator.kube import advertisements
from orchestrator.kube.allocation import BALANCERS, Allocation, Pools
from orchestrator.kube.client import Api
from orchestrator.kube.egress_controller import Tenancy
from orchestrator.kube.endpoints import Endpoints
from orchestrator.kube.in_use import AddressesInUse
from orchestrator.kube.informer import Followed
from orchestrator.kube.intent_feed import IntentFeed
from orchestrator.kube.node_lifecycle import ClusterNode
from orchestrator.kube.occupancy import occupancy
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
from orchestrator.kube.service import read_service
from orchestrator.kube.status import RESERVED
from orchestrator.kube.status_writer import StatusWriter
from orchestrator.kube.views import LOOK_S, Leader, Watched
from orchestrator.kube.workqueue import Subject
from orchestrator.store.keys import Keys
from orchestrator.store.port import Change

RETRY_S = 1.0


@dataclass(eq=False, repr=False)
class Controller:
    """Runs the Kubernetes integration whenever this replica is the leader."""

    settings: Kubernetes
    keys: Keys
    leader: Leader
    clock: Clock
    wall_ms: Callable[[], int]
    lease_ttl_ms: int
    log: Callable[..., None]
    term: "Term | None" = field(default=None, init=False)
    """The controller state of the current leadership term; None on a follower."""
    _touched: set[str] = field(default_factory=set, init=False)

    def saw(self, changes: Iterable[Change]) -> None:
        """Note which etcd keys changed. The Kubernetes status updates follow later, so that they delay no failover."""
        if self.term is not None:
            ignored = (self.keys.heartbeats_prefix, self.keys.histories_prefix)
            self._touched |= {change.key for change in changes if not change.key.startswith(ignored)}

    def touched(self) -> Iterator[Place]:
        """Yield, in parsed form, the etcd keys that changed since the last call."""
        keys, self._touched = self._touched, set()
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
    """Runs the informers and work queues while this replica is the leader, and routes the informers' events."""

    def __init__(self, controller: Controller, api: Api) -> None:
        self._controller, self._cache, self._clock = controller, controller.leader.knowledge, controller.clock
        self._watched = self._watch(api)
        self._feed: IntentFeed = IntentFeed(
            self._watched,
            controller.leader,
            self._clock,
            self._look,
            lease_ttl_ms=controller.lease_ttl_ms,
            follow_nodes=controller.settings.follow_nodes,
        )
        ports = self._clock, controller.wall_ms, controller.log
        self._writer: StatusWriter = StatusWriter(api, self._watched, self._feed, controller.leader, *ports)

    def _watch(self, api: Api) -> Watched:
        settings, clock, label = self._controller.settings, self._clock, self._controller.settings.vpc_label_prefix

        def follow(resource: Resource) -> Followed[Object]:
            changed = self._input_changed if resource in (POOLS, GROUPS) else self._output_changed
            return Followed(api, resource, Decoder(Object).decode, clock, partial(changed, resource))

        objects = {each: follow(each) for each in (POOLS, GROUPS, PEERS, ROUTES)}
        pools = Pools(
            lambda name: self._cache.pool_specs().get(name),
            lambda name: not objects[POOLS].known or objects[POOLS].get(name) is not None,
            lambda: self._writer.without_metallb(),
            settings.load_balancer_class,
        )
        return Watched(
            objects,
            follow(Resource("metallb.io/v1beta1", "IPAddressPool", "ipaddresspools", settings.metallb_namespace)),
            tuple(
                Followed(api, each, Decoder(Object).decode, clock, self._advertisement_changed)
                for each in advertisements.resources(settings.metallb_namespace)
            ),
            Followed(api, NODES, Decoder(ClusterNode).decode, clock, self._node_changed),
            Allocation(api, clock, self._controller.wall_ms, self._controller.log, pools, self._addresses_changed),
            Endpoints(api, clock, lambda key: self._feed.endpoints_changed(key)),
            Tenancy(api, clock, self._cache, label, lambda: self._feed.invalidate(), self._look, self._look_now),
        )

    def problems(self) -> tuple[str, ...]:
        """The distinct errors of the informers and the work queue, ignoring optional CRDs that are not installed."""
        watched, writer = self._watched, self._writer
        errors = [
            each.trouble
            for each in watched.informers
            if each.trouble
            and not (each.absent and each in (watched.metallb, *watched.advertisements))
            and not watched.egress.absent(each)
        ]
        errors += [*writer.address_pools.errors().values(), watched.endpoints.problem(), writer.queue.trouble]
        return tuple(f"Kubernetes: {text}" for text in dict.fromkeys(errors) if text)

    def used(self) -> AddressesInUse | None:
        """The addresses assigned to Services; None until the Services have been listed."""
        return self._watched.used()

    async def run(self) -> None:
        """Run the informers and work queues until this replica loses leadership."""
        await first_end(
            asyncio.create_task(self._until_leadership_lost(), name="leadership"),
            asyncio.create_task(self._feed.run(), name="cluster intent"),
            asyncio.create_task(self._writer.run(self._controller.touched), name="store changes"),
            asyncio.create_task(self._writer.queue.run(), name="status work queue"),
            asyncio.create_task(self._writer.address_pools.queue.run(), name="MetalLB work queue"),
            asyncio.create_task(self._watched.services.mirror.run(), name="Service work queue"),
            asyncio.create_task(self._watched.endpoints.followed.run(), name="endpointslices"),
            *(asyncio.create_task(each.run(), name=each.resource.plural) for each in self._watched.informers),
        )

    async def _until_leadership_lost(self) -> None:
        while self._controller.leader.leads():
            await self._clock.sleep(LOOK_S)

    def _look(self, subject: Subject) -> None:
        self._writer.queue.look(subject)

    def _look_now(self, subject: Subject) -> None:
        self._writer.queue.look(subject, 0.0)

    def _input_changed(self, resource: Resource, before: Object | None, now: Object | None) -> None:
        if before is None or now is None or _intent_fields(before) != _intent_fields(now):
            self._feed.invalidate()
        if before is None and now is not None:
            self._watched.services.memory.learn(now.metadata.name, now.status.get("released", ()))
        self._look_now((resource.kind, _name(before, now)))

    def _output_changed(self, resource: Resource, before: Object | None, now: Object | None) -> None:
        name = _name(before, now)
        self._look((PEERS.kind, name) if resource is PEERS else (POOLS.kind, name.removesuffix(RESERVED)))

    def _advertisement_changed(self, before: Object | None, now: Object | None) -> None:
        """Queue every EIPPool for a status update when a MetalLB advertisement is added, changed or deleted."""
        if before is None or now is None or before.spec != now.spec:
            for name in self._cache.pools:
                self._look((POOLS.kind, name))

    def _node_changed(self, before: ClusterNode | None, now: ClusterNode | None) -> None:
        if before is None or now is None or before.metadata.labels != now.metadata.labels:
            self._feed.invalidate()
        elif (before.spec, before.not_ready) != (now.spec, now.not_ready):
            self._feed.wake.set()

    def _addresses_changed(self, addresses: Iterable[str]) -> None:
        """Queue a status update for the EIPPools that contain `addresses`, which Services just gained or released."""
        self._feed.wake.set()
        prefixes = self._cache.told_prefixes()
        for address in addresses:
            for machine in prefixes.holders(address):
                self._look((POOLS.kind, machine.name))


def _intent_fields(found: Object) -> tuple[object, ...]:
    """Return the fields of an EIPPool or EdgeGateway whose change requires rebuilding the desired configuration."""
    return found.spec, found.metadata.finalizers, found.metadata.deletion_timestamp, found.metadata.uid


def _name(before: Object | None, now: Object | None) -> str:
    return (now or before or Object()).metadata.name
