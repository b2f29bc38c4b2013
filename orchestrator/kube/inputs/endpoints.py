"""An informer for EndpointSlices, indexed by Service.

A cluster has thousands of slices and few of them belong to a pool's Services, so they are cached in packed form.
"""

from collections.abc import Callable, Container, Iterator

import msgspec

from fsm.ports import Clock
from fsm.records.cluster import MAX_HOST_BACKENDS, Backend
from orchestrator.kube.api.client import Api
from orchestrator.kube.api.informer import Informer, ObjectKey
from orchestrator.kube.api.resources import SLICES, BasicMetadata

SERVICE_LABEL = "kubernetes.io/service-name"
WITH_CLUSTER_IP = f"{SERVICE_LABEL},!service.kubernetes.io/headless"
"""The label selector for the slices that kube-proxy uses."""
VERSIONS = {"IPv4": 4, "IPv6": 6}
NOT_PERMITTED = (
    "may not list and watch endpointslices.discovery.k8s.io, so pools do not follow the endpoints of Services;"
    " apply the chart's ClusterRole bgplb-orchestrator"
)


class Endpoint(msgspec.Struct, frozen=True, array_like=True, order=True, gc=False):
    """A backend that kube-proxy sends traffic to. `node` is empty if it is not on a Node."""

    address: str
    node: str = ""
    ready: bool = True
    """False if it is terminating but still serves. kube-proxy uses those only while it has no ready one."""
    port: int = 0
    """Its lowest TCP port, or 0."""

    @property
    def version(self) -> int:
        return 6 if ":" in self.address else 4


class Slice(msgspec.Struct, frozen=True, gc=False):
    """An EndpointSlice, reduced to its Service's name and its serving endpoints in MessagePack."""

    metadata: BasicMetadata
    service: str
    packed: bytes
    details: bytes = msgspec.msgpack.encode(((), ()))
    """Also packed: its (protocol, port) pairs, and the addresses of the endpoints that do not serve."""


class _Conditions(msgspec.Struct, frozen=True, gc=False):
    ready: bool | None = None
    serving: bool | None = None
    terminating: bool | None = None


class _Endpoint(msgspec.Struct, rename="camel", frozen=True, gc=False):
    addresses: tuple[str, ...] = ()
    conditions: _Conditions = _Conditions()
    node_name: str | None = None


class _Port(msgspec.Struct, frozen=True, gc=False):
    protocol: str = "TCP"
    port: int | None = None


class _Labels(msgspec.Struct, frozen=True):
    service: str = msgspec.field(name=SERVICE_LABEL, default="")


class _Metadata(BasicMetadata, frozen=True):
    labels: _Labels = _Labels()


class _RawSlice(msgspec.Struct, rename="camel", frozen=True):
    metadata: _Metadata = _Metadata()
    address_type: str = ""
    endpoints: tuple[_Endpoint, ...] | None = None
    ports: tuple[_Port, ...] | None = None


_decode = msgspec.json.Decoder(_RawSlice).decode
_unpack = msgspec.msgpack.Decoder(tuple[Endpoint, ...]).decode
_unpack_details = msgspec.msgpack.Decoder(tuple[list[tuple[str, int]], list[str]]).decode


def read_slice(data: bytes | msgspec.Raw) -> Slice:
    """Parse an EndpointSlice from the API server's JSON. Raises msgspec.MsgspecError."""
    raw = _decode(data)
    head, endpoints, idle = raw.metadata, [], list[str]()
    tcp = (each.port for each in raw.ports or () if each.protocol == "TCP" and each.port)
    port = min((each for each in tcp if 0 < each < 65536), default=0)
    for each in raw.endpoints or () if raw.address_type in VERSIONS else ():
        ready = each.conditions.ready is not False  # the API defines an absent `ready` or `serving` as true
        if each.addresses and (ready or (each.conditions.terminating and each.conditions.serving is not False)):
            endpoints.append(Endpoint(each.addresses[0], each.node_name or "", ready, port))
        else:
            idle += each.addresses[:1]
    ports = [(x.protocol.lower(), x.port) for x in raw.ports or () if x.port and 0 < x.port < 65536]
    ports = ports[: MAX_HOST_BACKENDS + 1]  # one more than a gateway admits shows that there are too many
    details = msgspec.msgpack.encode((ports, sorted(idle)))
    brief = BasicMetadata(head.name, head.namespace, head.uid, head.resource_version)
    return Slice(brief, head.labels.service, msgspec.msgpack.encode(sorted(endpoints)), details)


class Endpoints:
    """The serving endpoints of every Service. They stay as last seen while the API server is unreachable."""

    def __init__(self, api: Api, clock: Clock, changed: Callable[[ObjectKey], None]) -> None:
        """`changed` receives the (namespace, name) of a Service whose endpoints changed."""
        self._changed = changed
        self._slices: dict[ObjectKey, dict[str, Slice]] = {}
        self.informer = Informer(api, SLICES, read_slice, clock, self._on_slice, labels=WITH_CLUSTER_IP)

    @property
    def synced(self) -> bool:
        """Whether all slices have been listed and indexed."""
        return self.informer.synced and not self.informer.absent

    def problem(self) -> str:
        """Why the slices cannot be read; empty if they can."""
        error = "" if self.informer.absent else self.informer.error
        return NOT_PERMITTED if error and self.informer.forbidden else error

    def of(self, service: ObjectKey) -> Iterator[Endpoint]:
        """Yield the serving endpoints of the Service (namespace, name)."""
        for each in self._slices.get(service, {}).values():
            yield from _unpack(each.packed)

    def backends(self, service: ObjectKey, addresses: Container[str]) -> Iterator[Backend]:
        """Yield the Service's backends at `addresses`, also those that are not ready yet."""
        for each in self._slices.get(service, {}).values():
            ports, idle = _unpack_details(each.details)
            found = (x for x in (*idle, *(endpoint.address for endpoint in _unpack(each.packed))) if x in addresses)
            yield from (Backend(address, *port) for address in set(found) for port in ports)

    def _on_slice(self, old: Slice | None, new: Slice | None) -> None:
        if old and new and (old.service, old.packed, old.details) == (new.service, new.packed, new.details):
            return
        if old is not None and (slices := self._slices.get(_service(old))) is not None:
            slices.pop(old.metadata.name, None)
            if not slices:
                del self._slices[_service(old)]
        if new is not None:
            self._slices.setdefault(_service(new), {})[new.metadata.name] = new
        for service in {_service(each) for each in (old, new) if each is not None}:
            self._changed(service)


def _service(slice_: Slice) -> ObjectKey:
    return slice_.metadata.namespace, slice_.service
