"""Reads the objects that show which load balancers a cluster has, and which Services they serve."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

import msgspec
from msgspec.json import Decoder

from fsm.overlap import intersects, span
from fsm.ports import Clock
from orchestrator.doctor.platform_objects import DAEMON_SETS, Item, Platform
from orchestrator.kube.api.client import Api, ApiError
from orchestrator.kube.api.informer import Lister
from orchestrator.kube.api.resources import DEPLOYMENTS, EVENTS, POOLS, SERVICES, BasicMetadata, Json, Object, Resource
from orchestrator.kube.metallb.advertisements import ADDRESS_POOLS, resources
from orchestrator.kube.metallb.ownership import is_managed, spans_of
from orchestrator.kube.services.allocation import LOAD_BALANCER_SELECTOR
from orchestrator.kube.services.service import Service, read_service

CILIUM_POOLS = tuple(
    Resource(f"cilium.io/{version}", "CiliumLoadBalancerIPPool", "ciliumloadbalancerippools")
    for version in ("v2", "v2alpha1")
)


class _Event(msgspec.Struct, frozen=True):
    metadata: BasicMetadata = BasicMetadata()
    regarding: BasicMetadata = BasicMetadata()


@dataclass(slots=True)
class Balancers:
    """A cluster's load balancers and their Services."""

    services: Sequence[Service] = ()
    hostnames: dict[str, str] = field(default_factory=dict)
    """By Service: the name that a cloud's load balancer has in place of an address."""
    controllers: dict[str, str] | None = None
    """The class of each MetalLB controller, by namespace; None without the right to list Deployments."""
    namespace: str = ""
    """That of the MetalLB which bgplb uses, or would use."""
    address_pools: Sequence[Object] = ()
    advertisements: dict[str, Json] = field(default_factory=dict)
    """Specs by KIND/NAME."""
    cleared: frozenset[str] = frozenset()
    """The UIDs of the Services whose address MetalLB has erased, for as long as the cluster keeps events."""
    rivals: Sequence[str] = ()
    """Other load balancers that are set up to take Services without a class."""
    eip_pools: Sequence[Object] = ()
    has_bgplb: bool = False
    """Its EIPPool CRD or one of its Deployments exists."""


def served_from(services: Sequence[Service], pools: Sequence[Object]) -> set[str]:
    """The keys of the Services that have an address in one of these EIPPools or IPAddressPools."""
    ranges = [each for pool in pools for each in spans_of(pool)]
    held = ((service.key, span(address)) for service in services for address in service.addresses)
    return {key for key, address in held if any(intersects(address, each) for each in ranges)}


async def read_balancers(api: Api, clock: Clock, platform: Platform, metallb_namespace: str) -> Balancers:
    """Raises ApiError, except for a missing kind or for a right that the orchestrators' account lacks."""
    found = Balancers()
    item = Decoder(Item).decode
    custom = Decoder(Object).decode
    lister = Lister(api, clock)
    read = lister.read

    def service(data: bytes | msgspec.Raw) -> Service:
        parsed = read_service(data, api.group)
        for ingress in item(data).status.get("loadBalancer", {}).get("ingress", ()):
            if "hostname" in ingress:
                found.hostnames[parsed.key] = ingress["hostname"]
        return parsed

    found.services = await read(SERVICES, service, LOAD_BALANCER_SELECTOR)
    found.eip_pools = await read(POOLS, custom)
    found.has_bgplb = POOLS not in lister.missing
    try:
        deployments = await read(DEPLOYMENTS, item)
        found.controllers = dict(_metallb_controllers(deployments))
        found.has_bgplb |= any(each.metadata.labels.get("app.kubernetes.io/part-of") == "bgplb" for each in deployments)
        events = await read(EVENTS.in_namespace(""), Decoder(_Event).decode, "reason=ClearAssignment")
        found.cleared = frozenset(each.regarding.uid for each in events)
        cilium_pools = await read(CILIUM_POOLS[0], item) or await read(CILIUM_POOLS[1], item)
        found.rivals = sorted({*_cilium(platform, cilium_pools), *_kube_vip(await read(DAEMON_SETS, item))})
    except ApiError as error:
        if error.code != 403:
            raise
    namespaces = sorted(found.controllers or [metallb_namespace], key=lambda name: name != metallb_namespace)
    found.address_pools = [pool for name in namespaces for pool in await read(ADDRESS_POOLS.in_namespace(name), custom)]
    found.namespace = next((each.metadata.namespace for each in filter(is_managed, found.address_pools)), namespaces[0])
    for resource in resources(found.namespace):
        for each in await read(resource, custom):
            found.advertisements[f"{resource.kind}/{each.metadata.name}"] = each.spec
    return found


def _metallb_controllers(deployments: Sequence[Item]) -> Iterator[tuple[str, str]]:
    """Yield (namespace, class). A mirror may rename the image, and a chart the labels."""
    for deployment in deployments:
        for container in deployment.spec["template"]["spec"]["containers"]:
            is_metallb = "metallb" in container.get("image", "") or "metallb" in deployment.metadata.labels.values()
            if is_metallb and container["name"] in ("controller", "metallb-controller"):
                words = " ".join((*container.get("command", ()), *container.get("args", ())))
                classes = re.findall(r"-lb-class[= ](\S*)", words)
                yield deployment.metadata.namespace, classes[-1] if classes else ""


def _cilium(platform: Platform, pools: Sequence[Item]) -> Iterator[str]:
    """LB-IPAM is dormant until it has a pool."""
    config = platform.cilium
    if config is None:
        return
    default = config.get("default-lb-service-ipam", "lbipam")
    if default == "lbipam" and pools and config.get("enable-lb-ipam") != "false":
        yield "Cilium's LB-IPAM"
    if default == "nodeipam":
        yield "Cilium's Node IPAM"


def _kube_vip(daemon_sets: Sequence[Item]) -> Iterator[str]:
    """Many clusters use it only for the API server's address."""
    for container in (each for daemons in daemon_sets for each in daemons.spec["template"]["spec"]["containers"]):
        enabled = {each["name"] for each in container.get("env", ()) if each.get("value") == "true"}
        if "kube-vip" in container.get("image", "") and "svc_enable" in enabled and "lb_class_only" not in enabled:
            yield "kube-vip"
