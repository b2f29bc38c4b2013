"""Reads the objects of a cluster that a take-over concerns."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import msgspec
from msgspec.json import Decoder

from fsm.ports import Clock
from fsm.text import name_list
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.kube.api.client import Api
from orchestrator.kube.api.informer import Lister
from orchestrator.kube.api.resources import GROUPS, POOLS, SERVICES, Json, Metadata, Object, Resource
from orchestrator.kube.metallb import advertisements
from orchestrator.kube.services.allocation import LOAD_BALANCER_SELECTOR
from orchestrator.kube.services.service import Service, read_service


class AnnotatedMetadata(Metadata, frozen=True):
    annotations: dict[str, str] = msgspec.field(default_factory=dict)


class Annotated(Object, frozen=True):
    """An object with its annotations, which the controller does not keep."""

    metadata: AnnotatedMetadata = msgspec.field(default_factory=AnnotatedMetadata)


@dataclass(frozen=True, slots=True)
class Advertisement:
    resource: Resource
    metadata: Metadata
    spec: Json

    @property
    def title(self) -> str:
        return f"{self.resource.kind} {self.metadata.name}"


@dataclass(frozen=True, slots=True)
class Inventory:
    """A cluster's objects, by name where they have no namespace of their own."""

    group: str
    """The API group of bgplb's CRDs."""
    address_pools: Mapping[str, Annotated]
    advertisements: Sequence[Advertisement]
    services: Sequence[Service]
    pools: Mapping[str, Annotated]
    edge_gateways: Sequence[str]

    def address_pool(self, name: str) -> Annotated:
        """Raises BgplbError if there is none."""
        if name not in self.address_pools:
            text = f"there is no IPAddressPool {name!r}; MetalLB has: {name_list(self.address_pools)}"
            raise BgplbError(ExitCode.NOT_FOUND, text)
        return self.address_pools[name]

    def services_of(self, name: str) -> list[Service]:
        """Return the Services to which MetalLB has given an address of this IPAddressPool."""
        return [each for each in self.services if each.addresses and each.allocated_from == name]

    def announcing(self, name: str) -> list[Advertisement]:
        labels = self.address_pools[name].metadata.labels
        return [each for each in self.advertisements if advertisements.selects_any(each.spec, (name,), labels)]

    def key(self, name: str) -> str:
        """Return the key of one of bgplb's annotations."""
        return f"{self.group}/{name}"


async def read_inventory(api: Api, clock: Clock, namespace: str) -> Inventory:
    """`namespace` is MetalLB's, by default the only one with IPAddressPools. Raises ApiError and BgplbError."""
    lister, decode = Lister(api, clock), Decoder(Annotated).decode
    address_pools = await lister.read(advertisements.ADDRESS_POOLS.in_namespace(namespace), decode)
    if lister.missing:
        raise BgplbError(ExitCode.PREREQUISITE, "the cluster has no MetalLB, or one without IPAddressPools")
    namespaces = {each.metadata.namespace for each in address_pools}
    if len(namespaces) > 1:
        text = f"there are IPAddressPools in {name_list(namespaces)}; name MetalLB's with --namespace"
        raise BgplbError(ExitCode.BAD_INPUT, text)
    found = [
        Advertisement(resource, each.metadata, each.spec)
        for resource in (advertisements.resources(*namespaces) if namespaces else ())
        for each in await lister.read(resource, decode)
    ]
    return Inventory(
        api.group,
        {each.metadata.name: each for each in address_pools},
        found,
        await lister.read(SERVICES, partial(read_service, group=api.group), LOAD_BALANCER_SELECTOR),
        {each.metadata.name: each for each in await lister.read(POOLS, decode)},
        [each.metadata.name for each in await lister.read(GROUPS, decode)],
    )
