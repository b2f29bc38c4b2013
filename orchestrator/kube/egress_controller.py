"""Watches NetworkGateways, NetworkEgressPolicies and namespaces, and schedules their status updates."""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

from msgspec.json import Decoder

from fsm.places import MachinePlace, ObservedPlace, Place, SpecPlace
from fsm.ports import Clock
from orchestrator.kube import egress_status, patches
from orchestrator.kube.client import Api
from orchestrator.kube.informer import Followed
from orchestrator.kube.resources import NAMESPACES, POLICIES, WAYS_OUT, Node, Object, Resource
from orchestrator.kube.source import key_of
from orchestrator.kube.status import AT_REST
from orchestrator.kube.workqueue import Subject
from orchestrator.store.cache import Knowledge

KINDS = (WAYS_OUT.kind, POLICIES.kind)
POLICIES_WAIT_S = 2.0
"""The longest time for which policies wait for a move to finish and for their NetworkGateway's status."""
OLD_CRD_S = 60.0
"""How long `status.state` is left out after the API server rejected it as unknown."""


class Tenancy:
    """Watches NetworkGateways, NetworkEgressPolicies and namespaces, and plans the status writes of the first two.

    It calls `changed` when the desired configuration may have changed, and `look` to queue an object's status update.
    """

    def __init__(
        self,
        api: Api,
        clock: Clock,
        known: Knowledge,
        vpc_label: str,
        changed: Callable[[], None],
        look: Callable[[Subject], None],
        look_now: Callable[[Subject], None] | None = None,
    ) -> None:
        self._known, self._vpc_label, self._changed, self._enqueue = known, vpc_label, changed, look
        self._enqueue_now = look_now or look
        self._clock, self._old_crd_until_s = clock, float("-inf")
        self._waiting_since_s: dict[str, float] = {}
        self._namespaces = Followed(api, NAMESPACES, Decoder(Node).decode, clock, self._namespace_changed)
        self._informers = {
            each: Followed(api, each, Decoder(Object).decode, clock, partial(self._object_changed, each))
            for each in (WAYS_OUT, POLICIES)
        }

    @property
    def followed(self) -> tuple[Followed[Any], ...]:
        """The informers for namespaces, NetworkGateways and NetworkEgressPolicies, which the caller must run."""
        return (self._namespaces, *self._informers.values())

    @property
    def known(self) -> bool:
        """Whether all informers have synced. A missing CRD counts as synced: Helm does not upgrade CRDs."""
        return self._namespaces.known and all(each.known or each.absent for each in self._informers.values())

    def absent(self, followed: Followed[Any]) -> bool:
        """Whether this informer watches an egress CRD that is not installed."""
        return followed.absent and followed in self._informers.values()

    def stated(self) -> list[tuple[Resource, Object]]:
        """Return all cached NetworkGateways, and the NetworkEgressPolicies whose namespace owns the VPC they name."""
        objects = ((resource, each) for resource, found in self._informers.items() for each in found.objects.values())
        return [(resource, each) for resource, each in objects if resource is WAYS_OUT or self._owns(each)]

    def learn(self, resource: Resource, answer: bytes) -> bool:
        """Cache the API server's response to a write. Returns False if the resource is not an egress kind."""
        followed = self._informers.get(resource.within(""))
        if followed is not None:
            followed.learn(answer)
        return followed is not None

    def crd_outdated(self) -> None:
        """Stop writing NetworkEgressPolicy `status.state` for `OLD_CRD_S` seconds, as the installed CRD rejected it."""
        self._old_crd_until_s = self._clock.now() + OLD_CRD_S

    def plan(
        self, subject: Subject, problems: Mapping[tuple[str, str], tuple[str, ...]], now: str
    ) -> Iterable[patches.Write]:
        """Return the API writes that update the status of the queued NetworkGateway or NetworkEgressPolicy."""
        kind, name = subject
        if kind == WAYS_OUT.kind:
            found = self._informers[WAYS_OUT].get(name)
            return egress_status.for_way_out(found, self._known, problems, now) if found is not None else ()
        namespace, _, own = name.partition(".")
        policy = self._informers[POLICIES].get(own, namespace)
        if policy is None:
            return ()
        if self._waits_for_gateway(name):
            self._enqueue(subject)
            return ()
        with_state = self._clock.now() >= self._old_crd_until_s
        return egress_status.for_policy(policy, self._known, self._owns(policy), problems, now, with_state)

    def _waits_for_gateway(self, name: str) -> bool:
        """Return whether to postpone a NetworkEgressPolicy's status write because its egress address is failing over.

        The write waits up to `POLICIES_WAIT_S` for the NetworkGateway's status to name the new node, so that a failover
        costs only one write per policy.
        """
        policy = self._known.egress_policies().get(name)
        gateway = self._known.network_gateways().get(policy.gateway) if policy else None
        if gateway is None:
            return False
        pool, shown = self._known.pools.get(gateway.pool), self._informers[WAYS_OUT].get(gateway.name)
        if not pool or not shown or (pool.state in AT_REST and shown.status.get("servingGatewayNode") == pool.owner):
            self._waiting_since_s.pop(gateway.name, None)
            return False
        now = self._clock.now()
        return now - self._waiting_since_s.setdefault(gateway.name, now) < POLICIES_WAIT_S

    def saw(self, place: Place) -> None:
        """Queue the objects whose status depends on a changed etcd key."""
        match place:
            case MachinePlace("pool", name):
                self._enqueue_gateways({g.name for g in self._known.network_gateways().values() if g.pool == name})
            case SpecPlace("NetworkGateway", name):
                self._enqueue_gateways({name})
            case ObservedPlace(agent=node, type="egress"):
                for name in self._known.network_gateways():
                    self._enqueue((WAYS_OUT.kind, name))
                for policy in self._known.egress_policies().values():
                    if node in policy.places or not policy.places:
                        self._enqueue((POLICIES.kind, policy.name))
            case SpecPlace("NetworkEgressPolicy"):  # status.policies counts them
                for name in self._known.network_gateways():
                    self._enqueue((WAYS_OUT.kind, name))

    def _enqueue_gateways(self, names: set[str]) -> None:
        """Queue immediate status updates for the named NetworkGateways, and delayed ones for their egress policies."""
        for name in names:
            self._enqueue_now((WAYS_OUT.kind, name))
        for policy in self._known.egress_policies().values() if names else ():
            if policy.gateway in names:
                self._enqueue((POLICIES.kind, policy.name))

    def _owns(self, policy: Object) -> bool:
        namespace = self._namespaces.get(policy.metadata.namespace)
        return egress_status.owns(namespace, policy.spec.get("vpcRef"), self._vpc_label)

    def _namespace_changed(self, before: Node | None, now: Node | None) -> None:
        if before is None or now is None or before.metadata.labels != now.metadata.labels:
            self._changed()
            named = (now or before or Node()).metadata.name
            for namespace, name in self._informers[POLICIES].objects:
                if namespace == named:
                    self._enqueue((POLICIES.kind, f"{namespace}.{name}"))

    def _object_changed(self, resource: Resource, before: Object | None, now: Object | None) -> None:
        if before is None or now is None or before.spec != now.spec or _deleting(before) != _deleting(now):
            self._changed()
        if (found := now or before) is not None:
            self._enqueue((resource.kind, key_of(found)))


def _deleting(found: Object) -> bool:
    return found.metadata.deletion_timestamp is not None
