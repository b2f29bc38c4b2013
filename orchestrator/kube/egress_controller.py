"""Watches NetworkGateways, NetworkEgressPolicies and namespaces, and schedules their status updates."""

from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from typing import Any

from msgspec.json import Decoder

from fsm.hold_down import HoldDown
from fsm.keys import Key, MachineKey, ObservedKey, SpecKey
from fsm.ports import Clock
from orchestrator.kube.api.client import Api
from orchestrator.kube.api.informer import Informer
from orchestrator.kube.api.resources import NAMESPACES, NETWORK_GATEWAYS, POLICIES, Node, Object, Resource
from orchestrator.kube.api.workqueue import WorkItem
from orchestrator.kube.inputs.source import key_of
from orchestrator.kube.status import egress_status, patches
from orchestrator.kube.status.egress_status import GATEWAY_FIELD
from orchestrator.kube.status.pools import STEADY_STATES
from orchestrator.store.cache import StoreCache

KINDS = (NETWORK_GATEWAYS.kind, POLICIES.kind)
POLICIES_WAIT_S = 2.0
"""The longest time for which policies wait for a move to finish and for their NetworkGateway's status."""


class EgressController:
    """Watches NetworkGateways, NetworkEgressPolicies and namespaces, and plans the status writes of the first two.

    It calls `changed` when the desired configuration may have changed, and `enqueue` to queue a status update.
    """

    def __init__(
        self,
        api: Api,
        clock: Clock,
        cache: StoreCache,
        vpc_label: str,
        changed: Callable[[], None],
        enqueue: Callable[[WorkItem], None],
        enqueue_now: Callable[[WorkItem], None] | None,
    ) -> None:
        self._cache, self._vpc_label, self._changed, self._enqueue = cache, vpc_label, changed, enqueue
        self._enqueue_now = enqueue_now or enqueue
        self._clock = clock
        self.deleted: set[WorkItem] = set()
        """The objects that were seen being deleted, as opposed to missing from a list."""
        self._waiting = HoldDown[str]()
        self._namespaces = Informer(api, NAMESPACES, Decoder(Node).decode, clock, self._namespace_changed)
        self._informers = {
            each: Informer(api, each, Decoder(Object).decode, clock, partial(self._object_changed, each))
            for each in (NETWORK_GATEWAYS, POLICIES)
        }

    @property
    def informers(self) -> tuple[Informer[Any], ...]:
        """The informers for namespaces, NetworkGateways and NetworkEgressPolicies, which the caller must run."""
        return (self._namespaces, *self._informers.values())

    @property
    def listed(self) -> bool:
        """Whether all informers have synced. A missing CRD counts as synced, as only egress needs these."""
        return self._namespaces.listed and all(each.listed or each.absent for each in self._informers.values())

    def is_absent(self, informer: Informer[Any]) -> bool:
        """Whether this informer watches an egress CRD that is not installed."""
        return informer.absent and informer in self._informers.values()

    def declared_objects(self) -> list[tuple[Resource, Object]]:
        """Return all cached NetworkGateways, and the NetworkEgressPolicies whose namespace owns the VPC they name."""
        objects = ((resource, each) for resource, found in self._informers.items() for each in found.objects.values())
        return [(resource, each) for resource, each in objects if resource is NETWORK_GATEWAYS or self._owns(each)]

    def on_response(self, resource: Resource, response: bytes) -> bool:
        """Cache the API server's response to a write. Returns False if the resource is not an egress kind."""
        informer = self._informers.get(resource.in_namespace(""))
        if informer is not None:
            informer.update(response)
        return informer is not None

    def forget_deletions(self) -> None:
        """Drop the objects from `deleted` that etcd no longer has."""
        specs = self._cache.accepted_specs()
        self.deleted = {(kind, name) for kind, name in self.deleted if name in specs[kind]}

    def plan(
        self,
        subject: WorkItem,
        problems: Mapping[tuple[str, str], tuple[str, ...]],
        now: str,
        unconfirmed: Collection[str] = (),
    ) -> Iterable[patches.Write]:
        """Return the API writes that update the status of the queued NetworkGateway or NetworkEgressPolicy."""
        kind, name = subject
        if kind == NETWORK_GATEWAYS.kind:
            obj = self._informers[NETWORK_GATEWAYS].get(name)
            return egress_status.for_network_gateway(obj, self._cache, problems, now, unconfirmed) if obj else ()
        namespace, _, local_name = name.partition(".")
        policy = self._informers[POLICIES].get(local_name, namespace)
        if policy is None:
            return ()
        if self._waits_for_gateway(name):
            self._enqueue(subject)
            return ()
        return egress_status.for_policy(policy, self._cache, self._owns(policy), problems, now, unconfirmed)

    def _waits_for_gateway(self, name: str) -> bool:
        """Return whether to postpone a NetworkEgressPolicy's status write because its egress address is failing over.

        The write waits up to `POLICIES_WAIT_S` for the NetworkGateway's status to name the new node, so that a failover
        costs only one write per policy.
        """
        policy = self._cache.egress_policies().get(name)
        gateway = self._cache.network_gateways().get(policy.gateway) if policy else None
        if gateway is None:
            return False
        pool, published = self._cache.pools.get(gateway.pool), self._informers[NETWORK_GATEWAYS].get(gateway.name)
        serving = published.status.get("servingGatewayNode") if published else None
        moving = bool(pool and published and (pool.state not in STEADY_STATES or serving != pool.owner))
        overdue = self._waiting.observe(gateway.name, moving, self._clock.now(), POLICIES_WAIT_S)
        return moving and not overdue

    def on_key_changed(self, key: Key) -> None:
        """Queue the objects whose status depends on a changed etcd key."""
        match key:
            case MachineKey("pool", name):
                self._enqueue_gateways({g.name for g in self._cache.network_gateways().values() if g.pool == name})
            case SpecKey("NetworkGateway", name):
                self._enqueue_gateways({name})
            case ObservedKey(agent=node, type="egress"):
                for name in self._cache.network_gateways():
                    self._enqueue((NETWORK_GATEWAYS.kind, name))
                for policy in self._cache.egress_policies().values():
                    pool = self._cache.pools.get(policy.pool)
                    if node in policy.places or not policy.places or (pool is not None and pool.owner == node):
                        self._enqueue((POLICIES.kind, policy.name))
            case SpecKey("NetworkEgressPolicy"):  # status.policies counts them
                for name in self._cache.network_gateways():
                    self._enqueue((NETWORK_GATEWAYS.kind, name))

    def _enqueue_gateways(self, names: set[str]) -> None:
        """Queue immediate status updates for the named NetworkGateways, and delayed ones for their egress policies."""
        for name in names:
            self._enqueue_now((NETWORK_GATEWAYS.kind, name))
        for policy in self._cache.egress_policies().values() if names else ():
            if policy.gateway in names:
                self._enqueue((POLICIES.kind, policy.name))

    def _owns(self, policy: Object) -> bool:
        namespace = self._namespaces.get(policy.metadata.namespace)
        return egress_status.owns(namespace, policy.spec.get("vpcRef"), self._vpc_label)

    def _namespace_changed(self, old: Node | None, new: Node | None) -> None:
        if old is None or new is None or old.metadata.labels != new.metadata.labels:
            self._changed()
            changed_name = (new or old or Node()).metadata.name
            for namespace, name in self._informers[POLICIES].objects:
                if namespace == changed_name:
                    self._enqueue((POLICIES.kind, f"{namespace}.{name}"))

    def _object_changed(self, resource: Resource, old: Object | None, new: Object | None) -> None:
        if old is None or new is None or _inputs(old) != _inputs(new):
            self._changed()
        if (obj := new or old) is not None:
            subject = resource.kind, key_of(obj)
            self._enqueue(subject)
            if new is not None:
                self.deleted.discard(subject)
            elif not self._informers[resource].replacing:
                self.deleted.add(subject)


def _inputs(obj: Object) -> tuple[object, ...]:
    return obj.spec, obj.metadata.deletion_timestamp is not None, obj.status.get(GATEWAY_FIELD)
