"""Parses tenant-controlled Services into records of bounded size.

The API server allows 256 KiB of annotations and tens of thousands of ports, labels and field managers. The rest of this
package sees Services only through `read_service`.
"""

from collections.abc import Callable, Hashable, Iterable, Iterator
from functools import cache, lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import cast
from zlib import crc32

import msgspec

from dataplane.range_text import address_number
from fsm.records.service_probes import INTERVAL_S, MAX_INTERVAL_S
from orchestrator.kube.api.resources import BasicMetadata
from orchestrator.manifests.manifests import GROUP

ADDRESS_CHANGED = f"{GROUP}/AddressChanged"
"""The type of the condition that says why a Service does not have its previous address."""


def valid_addresses(texts: Iterable[str]) -> Iterator[str]:
    """Yield the valid IP addresses among `texts`, in canonical form."""
    for text in filter(None, texts):  # most Services request no address
        try:
            yield str(ip_address(text.strip()))
        except ValueError:
            continue


Address = IPv4Address | IPv6Address

CHECK_SOURCES: tuple[Address, ...] = (IPv4Address("169.254.77.2"), IPv6Address("fd62:6770:6c62::2"))
UNSPECIFIED: tuple[Address, ...] = (IPv4Address(0), IPv6Address(0))
"""The source that Calico's eBPF data plane sees within connect()."""

_SOURCES = (*CHECK_SOURCES, *UNSPECIFIED)
_SOURCES_BY_VERSION = {
    version: [(int(each), each.max_prefixlen, each) for each in _SOURCES if each.version == version]
    for version in (4, 6)
}


def admitted_sources(ranges: Iterable[str]) -> set[Address]:
    """Return those of `CHECK_SOURCES` and `UNSPECIFIED` that are in one of the ranges. Invalid ranges admit nothing.

    A Service can have 80,000 ranges, for which `ipaddress` would hold up the leader several times as long.
    """
    admitted: set[Address] = set()
    for text in ranges:
        address, _, length = text.partition("/")
        version = 6 if ":" in address else 4
        try:
            network, prefix_bits = address_number(version, address), int(length)
        except ValueError:
            continue
        for number, bits, source in _SOURCES_BY_VERSION[version]:
            if 0 <= prefix_bits <= bits - (network ^ number).bit_length():
                admitted.add(source)
    return admitted


POOL_ANNOTATION, METALLB_ANNOTATION = f"{GROUP}/eip-pool", "metallb.io/address-pool"
ADDRESSES_ANNOTATION = "metallb.io/loadBalancerIPs"
PINNED_ANNOTATION = f"{GROUP}/pinned"
"""A copy of the addresses that bgplb has requested. Unlike the field manager, it survives an export."""
ANNOTATION_MANAGER = "bgplb-pool"
"""The field manager of the annotations that pass a Service's pool and address to MetalLB."""
VERSIONS = {"IPv4": 4, "IPv6": 6}
WAITING = f"{GROUP}/Waiting"
"""The type of the condition that explains why a Service has no address. It is removed when no reason applies."""
SERVED = f"{GROUP}/Served"
"""The type of the condition that says whether clients reach a Local or port-sharing Service."""
PUBLIC_ANNOTATION = f"{GROUP}/public-address"
"""Where clients reach a port-sharing Service. `status.loadBalancer` belongs to MetalLB."""
OUTBOUND_ANNOTATION = f"{GROUP}/outbound"
OUTBOUND_VALUES = {"true": (4, 6), "IPv4": (4,), "IPv6": (6,)}
"""The IP versions for which each value makes the Service's pods use its address as their source."""
PROBE_ANNOTATION = f"{GROUP}/probe-interval"
"""The seconds between an edge's probes of the Service, or `off`."""
MAX_SELECTOR_LABELS = 64

MAX_NAME_LENGTH = 64
"""Pool names are cut to this length, one above the maximum, so that a truncated name never matches a real pool."""
MAX_ADDRESSES_LENGTH = 100
"""The maximum length read from a list of requested addresses, which has at most one per family."""
MAX_CLASS_LENGTH = 320
"""The maximum length read from a `loadBalancerClass`, which has the format of a label key."""
MAX_MESSAGE_LENGTH = 1000
MAX_ASSIGNED = 8
"""The maximum number of assigned addresses read per Service. MetalLB assigns one per family."""
MAX_PORTS = 64
"""The maximum number of ports read per Service."""


class Served(msgspec.Struct, frozen=True):
    """The reason and message of a Service's Served condition, and its public address if it has one."""

    reason: str
    message: str
    address: str = ""


class Service(msgspec.Struct, frozen=True):
    """A Service of type LoadBalancer."""

    metadata: BasicMetadata = BasicMetadata()
    pool: str = ""
    """The EIPPool named in the Service's annotation."""
    metallb_pool: str | None = None
    """The value of MetalLB's pool annotation; empty if the requested address determines the pool."""
    legacy_pool: str = ""
    """The value of MetalLB's older pool annotation."""
    asked: tuple[str, ...] = ()
    """The addresses that the Service requests."""
    ours: frozenset[str] = frozenset()
    """The names of the annotations that bgplb manages."""
    versions: tuple[int, ...] = (4,)
    """The IP versions in `spec.ipFamilies`."""
    balancer: str = ""
    """Its `loadBalancerClass`."""
    addresses: frozenset[str] = frozenset()
    """The addresses assigned to the Service."""
    waits: tuple[str, str] | None = None
    """The (reason, message) of the Service's current Waiting condition."""
    overrides_pin: bool = False
    """`asked` comes from `spec.loadBalancerIP` or MetalLB's older annotation, to which bgplb's own must give way."""
    allocated: bool = False
    """MetalLB has recorded an allocation on it."""
    created: str = ""
    local: bool = False
    """Its `externalTrafficPolicy` is Local."""
    ports: tuple[tuple[str, int], ...] = ()
    """Its first ports, as (protocol in lower case, number)."""
    more_ports: bool = False
    served: Served | None = None
    outbound: str | None = None
    """The value of the outbound annotation, unless that is absent or `false`."""
    selector: frozenset[tuple[str, str]] = frozenset()
    """Only read with `outbound`; empty if it has too many labels."""
    restricted: tuple[tuple[int, int], ...] = ()
    """If it has source ranges: its first TCP ports, as (port, node port or 0)."""
    admits_check: tuple[int, ...] = ()
    """The IP versions in which those ranges include the source of the gateways' health checks."""
    admits_unspecified: tuple[int, ...] = ()
    """The IP versions in which they include the unspecified address, the source that Calico sees within connect()."""
    admits_all: tuple[int, ...] = ()
    """The IP versions in which they include every address."""
    ranges_checksum: int = 0
    """A hash of the ranges; 0 if there are none."""
    probe_interval: str = ""
    """The value of the probe annotation."""
    dsr: bool = False
    """It asks Cilium for direct server return."""
    prefers_dual: bool = False
    """Its `ipFamilyPolicy` is PreferDualStack."""
    sharing: int = 0
    """A hash of what MetalLB compares between Services on one address; 0 without a sharing key."""
    address_changed: tuple[str, str] | None = None
    """The (reason, message) of its AddressChanged condition."""
    cilium_proxy: bool = False
    """Cilium made it for a Gateway or an Ingress."""
    allocated_from: str = ""
    """MetalLB's pool of its addresses."""
    marked: bool = False
    """It has the annotation `PINNED_ANNOTATION`."""
    restored: bool = False
    """bgplb's annotations were applied from an export, so another field manager owns them."""
    outdated: frozenset[str] = frozenset()
    """Those of bgplb's conditions that describe another generation, by their type in the default API group."""
    has_ingress: bool = False
    """Some load balancer has given it an address or a host name."""

    @property
    def probe_interval_s(self) -> int | None:
        """0 if the probe is turned off; None if the annotation is absent or invalid."""
        text = self.probe_interval
        if text.isdecimal() and INTERVAL_S <= int(text) <= MAX_INTERVAL_S:
            return int(text)
        return 0 if text == "off" else None

    @property
    def requested_pool(self) -> str:
        """The IPAddressPool that MetalLB takes the Service to name, if any."""
        return self.legacy_pool if self.metallb_pool is None else self.metallb_pool

    @property
    def key(self) -> str:
        """NAMESPACE/NAME"""
        return f"{self.metadata.namespace}/{self.metadata.name}"


class _Annotations(msgspec.Struct, frozen=True):
    pool: str = msgspec.field(name=POOL_ANNOTATION, default="")
    public: str = msgspec.field(name=PUBLIC_ANNOTATION, default="")
    outbound: str = msgspec.field(name=OUTBOUND_ANNOTATION, default="false")
    probe_interval: str = msgspec.field(name=PROBE_ANNOTATION, default="")
    pinned: str = msgspec.field(name=PINNED_ANNOTATION, default="")
    forwarding_mode: str = msgspec.field(name="service.cilium.io/forwarding-mode", default="")
    source_ranges: str = msgspec.field(name="service.beta.kubernetes.io/load-balancer-source-ranges", default="")
    metallb_pool: str | None = msgspec.field(name=METALLB_ANNOTATION, default=None)
    legacy_pool: str = msgspec.field(name="metallb.universe.tf/address-pool", default="")
    addresses: str = msgspec.field(name=ADDRESSES_ANNOTATION, default="")
    legacy_addresses: str = msgspec.field(name="metallb.universe.tf/loadBalancerIPs", default="")
    sharing_key: str | None = msgspec.field(name="metallb.io/allow-shared-ip", default=None)
    legacy_sharing_key: str = msgspec.field(name="metallb.universe.tf/allow-shared-ip", default="")
    allocated_from: str = msgspec.field(name="metallb.io/ip-allocated-from-pool", default="")


class _Labels(msgspec.Struct, frozen=True):
    ingress: str = msgspec.field(name="cilium.io/ingress", default="")
    gateway: str = msgspec.field(name="io.cilium.gateway/owning-gateway", default="")


class _Metadata(BasicMetadata, rename="camel", frozen=True):
    labels: _Labels = _Labels()
    annotations: _Annotations = _Annotations()
    managed_fields: msgspec.Raw = msgspec.Raw()


class _Ingress(msgspec.Struct, frozen=True, gc=False):
    ip: str = ""


class _LoadBalancer(msgspec.Struct, frozen=True):
    ingress: list[_Ingress] = []


class _Condition(msgspec.Struct, frozen=True, gc=False):
    type: str = ""
    reason: str = ""
    message: str = ""
    generation: int = msgspec.field(name="observedGeneration", default=0)


class _Status(msgspec.Struct, rename="camel", frozen=True):
    load_balancer: _LoadBalancer = _LoadBalancer()
    conditions: list[_Condition] = []


class _Port(msgspec.Struct, frozen=True, gc=False):
    protocol: str = "TCP"
    port: int = 0
    node_port: int = msgspec.field(name="nodePort", default=0)


class _Spec(msgspec.Struct, rename="camel", frozen=True):
    load_balancer_class: str = ""
    load_balancer_ip: str = msgspec.field(name="loadBalancerIP", default="")
    ip_families: list[str] = []
    ip_family_policy: str = ""
    external_traffic_policy: str = ""
    ports: list[_Port] = []
    selector: dict[str, str] = {}
    load_balancer_source_ranges: list[str] = []


class _RawService(msgspec.Struct, frozen=True):
    metadata: _Metadata = _Metadata()
    spec: _Spec = _Spec()
    status: _Status = _Status()


_OURS, _NEXT = f'"manager":"{ANNOTATION_MANAGER}"'.encode(), b'{"manager":'


@cache
def _decoder(group: str) -> Callable[[bytes | msgspec.Raw], _RawService]:
    """Build a decoder that reads the pool annotation of this API group and skips unrelated ones unparsed."""

    class Annotations(_Annotations, frozen=True):
        pool: str = msgspec.field(name=f"{group}/eip-pool", default="")
        public: str = msgspec.field(name=f"{group}/public-address", default="")
        outbound: str = msgspec.field(name=f"{group}/outbound", default="false")
        probe_interval: str = msgspec.field(name=f"{group}/probe-interval", default="")
        pinned: str = msgspec.field(name=f"{group}/pinned", default="")

    class Metadata(_Metadata, frozen=True):
        annotations: Annotations = Annotations()

    class RawService(_RawService, frozen=True):
        metadata: Metadata = Metadata()

    return msgspec.json.Decoder(RawService).decode


def read_service(data: bytes | msgspec.Raw, group: str = GROUP) -> Service:
    """Parse a Service from the API server's JSON. Raises msgspec.MsgspecError."""
    raw = _decoder(group)(data)
    head, annotations, spec = raw.metadata, raw.metadata.annotations, raw.spec
    assigned = raw.status.load_balancer.ingress[:MAX_ASSIGNED]
    managed, marker = bytes(head.managed_fields), f'"f:{group}/pinned"'.encode()
    fields = managed.partition(_OURS)[2].partition(_NEXT)[0]
    is_our_pin = bool(annotations.pinned) and annotations.pinned == annotations.addresses
    ours = frozenset(
        each for each in (METALLB_ANNOTATION, ADDRESSES_ANNOTATION) if is_our_pin or each.encode() in fields
    )
    other = annotations.legacy_addresses or spec.load_balancer_ip
    overrides_pin = bool(other) and (not annotations.addresses or ADDRESSES_ANNOTATION in ours)
    requested = (other if overrides_pin else annotations.addresses)[:MAX_ADDRESSES_LENGTH].split(",", 2)[:2]
    served_type, public = SERVED.replace(GROUP, group), annotations.public[:MAX_MESSAGE_LENGTH]
    served = next((each for each in raw.status.conditions if each.type == served_type), None)
    outbound = None if annotations.outbound == "false" else annotations.outbound[:MAX_NAME_LENGTH]
    selects = outbound is not None and len(spec.selector) <= MAX_SELECTOR_LABELS
    stated = spec.load_balancer_source_ranges or annotations.source_ranges.split(",")
    ranges = list(filter(None, map(str.strip, stated)))
    admitted = admitted_sources(ranges)
    closed = spec.ports[:MAX_PORTS] if ranges else []
    return Service(
        metadata=BasicMetadata(head.name, _shared(head.namespace), head.uid, head.resource_version, head.generation),
        pool=_shared(annotations.pool[:MAX_NAME_LENGTH]),
        metallb_pool=annotations.metallb_pool[:MAX_NAME_LENGTH] if annotations.metallb_pool is not None else None,
        legacy_pool=_shared(annotations.legacy_pool[:MAX_NAME_LENGTH]),
        asked=tuple(valid_addresses(requested)),
        ours=_shared(ours),
        versions=_shared(tuple(VERSIONS[each] for each in spec.ip_families[:2] if each in VERSIONS) or (4,)),
        balancer=_shared(spec.load_balancer_class[:MAX_CLASS_LENGTH]),
        addresses=frozenset(valid_addresses(each.ip for each in assigned)),
        waits=_reason(raw.status, WAITING.replace(GROUP, group)),
        overrides_pin=overrides_pin,
        allocated=bool(annotations.allocated_from and assigned),
        created=head.creation_timestamp,
        local=spec.external_traffic_policy == "Local",
        ports=_shared(tuple(dict.fromkeys((each.protocol.lower(), each.port) for each in spec.ports[:MAX_PORTS]))),
        more_ports=len(spec.ports) > MAX_PORTS,
        served=Served(served.reason, served.message[:MAX_MESSAGE_LENGTH], public) if served is not None else None,
        outbound=outbound,
        admits_check=tuple(each.version for each in CHECK_SOURCES if each in admitted),
        admits_unspecified=tuple(each.version for each in UNSPECIFIED if each in admitted),
        admits_all=tuple(version for version, every in ((4, "0.0.0.0/0"), (6, "::/0")) if every in ranges),
        ranges_checksum=crc32(",".join(ranges).encode()),
        probe_interval=annotations.probe_interval[:MAX_NAME_LENGTH],
        dsr=annotations.forwarding_mode.lower() == "dsr",
        cilium_proxy=bool(head.labels.ingress or head.labels.gateway) and not spec.selector,
        selector=frozenset(spec.selector.items()) if selects else _shared(frozenset()),
        restricted=tuple((each.port, each.node_port) for each in closed if each.protocol == "TCP"),
        prefers_dual=spec.ip_family_policy == "PreferDualStack",
        sharing=_sharing(annotations, spec),
        address_changed=_reason(raw.status, ADDRESS_CHANGED.replace(GROUP, group)),
        allocated_from=_shared(annotations.allocated_from[:MAX_NAME_LENGTH]),
        marked=bool(annotations.pinned),
        restored=is_our_pin and (marker not in fields or managed.count(marker) > 1),
        has_ingress=bool(assigned),
        outdated=_shared(_outdated_conditions(raw, group)),
    )


def _shared[T: Hashable](value: T) -> T:
    """Return an equal object that other Services already use, to save memory."""
    return cast(T, _first_equal(value))


@lru_cache(maxsize=1024)
def _first_equal(value: Hashable) -> Hashable:
    return value


def _reason(status: _Status, kind: str) -> tuple[str, str] | None:
    found = next((each for each in status.conditions if each.type == kind), None)
    return (found.reason, found.message[:MAX_MESSAGE_LENGTH]) if found is not None else None


def _outdated_conditions(raw: _RawService, group: str) -> frozenset[str]:
    outdated = {each.type for each in raw.status.conditions if each.generation != raw.metadata.generation}
    return frozenset(kind for kind in (WAITING, SERVED, ADDRESS_CHANGED) if kind.replace(GROUP, group) in outdated)


def _sharing(annotations: _Annotations, spec: _Spec) -> int:
    """Services on one address need the same key and, if they are Local, the same selector."""
    key = annotations.legacy_sharing_key if annotations.sharing_key is None else annotations.sharing_key
    if not key:
        return 0
    return hash((key, frozenset(spec.selector.items() if spec.external_traffic_policy == "Local" else ())))
