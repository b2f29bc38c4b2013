"""Finds a cluster's load balancers, and the Services that bgplb, MetalLB and the others take from each other."""

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field

import msgspec
from msgspec.json import Decoder

from fsm.overlap import intersects, span
from fsm.ports import Clock
from fsm.text import printable
from orchestrator.doctor.finding import Finding, fail, ok, warn
from orchestrator.doctor.platforms import DAEMON_SETS, Item, Platform
from orchestrator.kube.api.client import Api, ApiError
from orchestrator.kube.api.informer import Lister
from orchestrator.kube.api.resources import DEPLOYMENTS, EVENTS, POOLS, SERVICES, BasicMetadata, Json, Object, Resource
from orchestrator.kube.metallb.advertisements import ADDRESS_POOLS, EXCLUDE_SELECTOR, resources, selects_any
from orchestrator.kube.metallb.classes import RECOMMENDED_CLASS, class_text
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


PART = "load balancer"
PAGE = "see docs/guides/load-balancers.md"
GIVE_CLASS = f"give MetalLB and its own Services a loadBalancerClass that nothing else uses; {PAGE}"


class BalancerChecks:
    """The checks of one cluster."""

    def __init__(self, cluster: Balancers) -> None:
        self._cluster = cluster
        self._in_eip_pool = served_from(cluster.services, cluster.eip_pools)
        self._in_metallb = served_from(cluster.services, cluster.address_pools)
        self._others = [each for each in cluster.services if not each.pool]
        self._allocated = [each for each in cluster.services if each.allocated and each.key in self._in_metallb]
        if cluster.controllers:
            self._classes = {cluster.controllers[cluster.namespace]}
        else:
            self._classes = {each.balancer for each in self._allocated}
        self._serves = " or ".join(map(class_text, sorted(self._classes)))

    def harm(self, *, servicelb: bool) -> list[Finding]:
        """Check every Service. `servicelb` says that k3s' own load balancer is still on."""
        found = []
        classless = [each for each in self._others if not each.balancer and self._is_served_elsewhere(each)]
        if classless and servicelb:
            text = f"turning ServiceLB off removes the addresses of {self._names(classless)}"
            found.append(warn(PART, text, "move them to MetalLB in the same step; see docs/guides/k3s.md"))
        if self._classes:
            found += [*self._erased(), *self._ignored(), *self._contested(), *self._captured()]
            return found or [ok(PART, f"MetalLB serves the Services with {self._serves}, and harms no other")]
        if classless and self._cluster.controllers is not None:
            text = f"found no MetalLB; one without a class would erase the addresses of {self._names(classless)}"
            found.append(warn(PART, text, f"install it with `loadBalancerClass: {RECOMMENDED_CLASS}`; {PAGE}"))
        return found

    def preparation(self, metallb_namespace: str) -> Iterator[Finding]:
        """What to do before bgplb is installed, if that is to use `metallb_namespace`."""
        namespace = self._cluster.namespace
        if self._classes:
            yield ok("metallb", f"give bgplb's Services {self._serves}")
        if namespace != metallb_namespace:
            yield warn("metallb", f"it runs in {namespace}", f"install the chart with metallbNamespace={namespace}")
        for name, spec in sorted(self._cluster.advertisements.items()):
            if selects_any(spec, ()):
                fix = f"list its pools in ipAddressPools, or exclude ours: {EXCLUDE_SELECTOR}"
                yield warn("metallb", f"{name} would also announce bgplb's pools", fix)

    def _erased(self) -> Iterator[Finding]:
        """MetalLB erases every address outside its pools from the Services of its class."""
        erased, pending = [], []
        for service in (each for each in self._others if each.balancer in self._classes):
            is_pending = not self._addresses(service)
            if self._is_served_elsewhere(service) or (is_pending and service.metadata.uid in self._cluster.cleared):
                erased.append(service)
            elif is_pending:
                pending.append(service)
        fix = f"if another load balancer should serve them, {GIVE_CLASS}"
        if erased:
            yield fail(PART, f"MetalLB erases addresses outside its pools from {self._names(erased)}", fix)
        if pending:
            yield warn(PART, f"MetalLB gives no address to {self._names(pending)}, and erases any other", fix)

    def _ignored(self) -> Iterator[Finding]:
        """Services that count on MetalLB without having its class."""
        every_class = self._classes | set((self._cluster.controllers or {}).values())
        ignored = [each for each in self._cluster.services if each.pool and each.balancer not in self._classes]
        ignored += [each for each in self._allocated if not each.pool and each.balancer not in every_class]
        if ignored:
            text = f"MetalLB serves only Services with {self._serves}, so it ignores {self._names(ignored)}"
            yield fail(PART, text, f"recreate them with {self._serves}; {PAGE}")

    def _contested(self) -> Iterator[Finding]:
        if "" in self._classes and self._cluster.rivals:
            classless = [each for each in self._cluster.services if not each.balancer]
            rivals = " and ".join(self._cluster.rivals)
            text = (
                f"MetalLB competes with {rivals} for Services without a class: {self._names(classless) or 'none yet'}"
            )
            report = warn if all(map(self._addresses, classless)) else fail
            yield report(PART, text, GIVE_CLASS)

    def _captured(self) -> Iterator[Finding]:
        """Services that have an address of an EIPPool without naming it."""
        inside = [each for each in self._others if each.key in self._in_eip_pool]
        if foreign := [each for each in inside if each.balancer not in self._classes and not each.allocated]:
            text = f"an EIPPool includes the addresses that another load balancer gave to {self._names(foreign)}"
            yield fail(PART, text, "remove them from the EIPPool's `addresses`")
        # With nowhere else to get an address, automatic assignment is what the user wants.
        foreign_pools = (pool for pool in self._cluster.address_pools if not is_managed(pool))
        has_choice = any(pool.spec.get("autoAssign", True) for pool in foreign_pools)
        automatic = (each for each in inside if each.allocated and not (each.asked or each.requested_pool))
        if captured := [each for each in automatic if has_choice or each.metadata.uid in self._cluster.cleared]:
            fix = "set `autoAssign: false` in the EIPPool and recreate them, or name the pool in those that need it"
            yield warn(PART, f"an EIPPool publishes Services that name no pool: {self._names(captured)}", fix)

    def _addresses(self, service: Service) -> str:
        return " ".join(sorted(service.addresses)) or printable(self._cluster.hostnames.get(service.key, ""))

    def _is_served_elsewhere(self, service: Service) -> bool:
        return bool(self._addresses(service)) and service.key not in self._in_metallb

    def _names(self, services: Iterable[Service]) -> str:
        """All of them, however many, because each needs attention."""
        addresses = sorted((each.key, self._addresses(each)) for each in services)
        return ", ".join(f"{key} ({address})" if address else key for key, address in addresses)
