"""What the parts of the Kubernetes controller read: the leader's state, and the cluster's objects."""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from fsm.records import Request
from orchestrator.config.problems import Problem
from orchestrator.kube.api.informer import Informer
from orchestrator.kube.api.resources import Object, Resource
from orchestrator.kube.egress_controller import EgressController
from orchestrator.kube.inputs.endpoints import Endpoints
from orchestrator.kube.inputs.nodes import CiliumNode, ClusterNode
from orchestrator.kube.inputs.pods import Pods
from orchestrator.kube.inputs.service_probes import SourcePolicies
from orchestrator.kube.metallb.ownership import ForeignPools
from orchestrator.kube.services.allocation import ServiceController
from orchestrator.kube.services.in_use import AddressesInUse
from orchestrator.manifests.loader import Intent
from orchestrator.store.cache import StoreCache
from orchestrator.store.claims import ClaimBook

POLL_INTERVAL_S = 0.25
"""The polling interval for store changes and leadership."""


@dataclass(frozen=True, slots=True)
class LeaderHandle:
    """The callbacks and etcd cache through which the controller reads the leader's state and submits configuration."""

    leads: Callable[[], bool]
    cache: StoreCache
    synced_s: Callable[[], float]
    """The last instant at which the store's copy was known to be current."""
    conflicts: Callable[[], Iterable[Problem]]
    submit: Callable[[Intent | None], None]
    """Submits the cluster's desired configuration, or None when it is no longer known."""
    send: Callable[[Request], Awaitable[object]]
    """Writes an operator's request to etcd. Raises StoreError."""
    unrenewed: Callable[[], Sequence[str]] = tuple
    """The daemons whose heartbeat is awaited after a start or stall."""
    claims: ClaimBook = field(default_factory=ClaimBook)


@dataclass(frozen=True, slots=True)
class Informers:
    """The informers of one leadership term. `objects` has bgplb's own kinds, without those of egress."""

    objects: Mapping[Resource, Informer[Object]]
    metallb: Informer[Object]
    advertisements: tuple[Informer[Object], ...]
    nodes: Informer[ClusterNode]
    services: ServiceController
    endpoints: Endpoints
    egress: EgressController
    pods: Pods | None = None
    policies: SourcePolicies | None = None
    cilium_nodes: Informer[CiliumNode] | None = None
    foreign_pools: ForeignPools = field(default_factory=ForeignPools)

    @property
    def informers(self) -> tuple[Informer[Any], ...]:
        """All but those of EndpointSlices, Pods, NetworkPolicies and CiliumNodes, whose errors are handled apart."""
        core: tuple[Informer[Any], ...] = *self.objects.values(), self.metallb, self.nodes, self.services.informer
        return *core, self.services.external_ips, *self.advertisements, *self.egress.informers

    @property
    def listed(self) -> bool:
        """Whether all of `objects` have been listed."""
        return all(informer.listed for informer in self.objects.values())

    def policy_checksums(self) -> Mapping[str, int] | None:
        """See `SourcePolicies`; None until the first attempt to list them has ended."""
        if self.policies is None:
            return {}
        return self.policies.checksums if self.policies.informer.synced or self.policies.informer.error else None

    def used(self) -> AddressesInUse | None:
        """The addresses that Services use; None until the Services have been listed."""
        return self.services.used if self.services.informer.synced and self.services.external_ips.synced else None
