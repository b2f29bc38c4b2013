"""An informer for EndpointSlices, indexed by Service.

A cluster has thousands of slices and few of them belong to a pool's Services, so they are cached in packed form.
"""

from collections.abc import Callable, Iterator

import msgspec

from fsm.ports import Clock
from orchestrator.kube.client import Api
from orchestrator.kube.informer import Followed, Key
from orchestrator.kube.resources import SLICES, Head

SERVICE_LABEL = "kubernetes.io/service-name"
WITH_CLUSTER_IP = f"{SERVICE_LABEL},!service.kubernetes.io/headless"
"""The label selector for the slices that kube-proxy uses."""
VERSIONS = {"IPv4": 4, "IPv6": 6}
NOT_PERMITTED = (
    "may not list and watch endpointslices.discovery.k8s.io, so pools do not follow the endpoints of Services;"
    " upgrade the ClusterRole bgplb-orchestrator"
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

    metadata: Head
    service: str
    packed: bytes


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


class _Metadata(Head, frozen=True):
    labels: _Labels = _Labels()


class _RawSlice(msgspec.Struct, rename="camel", frozen=True):
    metadata: _Metadata = _Metadata()
    address_type: str = ""
    endpoints: tuple[_Endpoint, ...] | None = None
    ports: tuple[_Port, ...] | None = None


_decode = msgspec.json.Decoder(_RawSlice).decode
_unpack = msgspec.msgpack.Decoder(tuple[Endpoint, ...]).decode


def read_slice(data: bytes | msgspec.Raw) -> Slice:
    """Parse an EndpointSlice from the API server's JSON. Raises msgspec.MsgspecError."""
    raw = _decode(data)
    head, found = raw.metadata, []
    tcp = (each.port for each in raw.ports or () if each.protocol == "TCP" and each.port)
    port = min((each for each in tcp if 0 < each < 65536), default=0)
    for each in raw.endpoints or () if raw.address_type in VERSIONS else ():
        ready = each.conditions.ready is not False  # the API defines an absent `ready` or `serving` as true
        if each.addresses and (ready or (each.conditions.terminating and each.conditions.serving is not False)):
            found.append(Endpoint(each.addresses[0], each.node_name or "", ready, port))
    brief = Head(head.name, head.namespace, head.uid, head.resource_version)
    return Slice(brief, head.labels.service, msgspec.msgpack.encode(sorted(found)))


class Endpoints:
    """The serving endpoints of every Service. They stay as last seen while the API server is unreachable."""

    def __init__(self, api: Api, clock: Clock, changed: Callable[[Key], None]) -> None:
        """Set up the informer. `changed` receives the (namespace, name) of a Service whose endpoints changed."""
        self._changed = changed
        self._slices: dict[Key, dict[str, bytes]] = {}
        self.followed = Followed(api, SLICES, read_slice, clock, self._on_slice, labels=WITH_CLUSTER_IP)

    @property
    def known(self) -> bool:
        """Whether all slices have been listed and indexed."""
        return self.followed.synced and not self.followed.absent

    def problem(self) -> str:
        """Why the slices cannot be read; empty if they can."""
        trouble = "" if self.followed.absent else self.followed.trouble
        return NOT_PERMITTED if trouble and self.followed.forbidden else trouble

    def of(self, service: Key) -> Iterator[Endpoint]:
        """Yield the serving endpoints of the Service (namespace, name)."""
        for packed in self._slices.get(service, {}).values():
            yield from _unpack(packed)

    def _on_slice(self, before: Slice | None, now: Slice | None) -> None:
        if before is not None and now is not None and (before.service, before.packed) == (now.service, now.packed):
            return
        if before is not None and (slices := self._slices.get(_service(before))) is not None:
            slices.pop(before.metadata.name, None)
            if not slices:
                del self._slices[_service(before)]
        if now is not None:
            self._slices.setdefault(_service(now), {})[now.metadata.name] = now.packed
        for service in {_service(each) for each in (before, now) if each is not None}:
            self._changed(service)


def _service(found: Slice) -> Key:
    return found.metadata.namespace, found.service
