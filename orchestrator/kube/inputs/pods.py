"""An informer for Pods, which runs only once a pool allows outbound Services.

Sources come from Pods and not from EndpointSlices, which may be written by hand and name any address.
"""

import asyncio
from collections.abc import Callable, Iterator
from ipaddress import ip_address
from typing import NoReturn

import msgspec

from fsm.ports import Clock
from fsm.records.cluster import is_pod_address
from orchestrator.kube.api.client import Api
from orchestrator.kube.api.informer import Informer
from orchestrator.kube.api.resources import BasicMetadata, Resource

PODS = Resource("v1", "Pod", "pods")
RUNNING = "status.phase!=Succeeded,status.phase!=Failed"
"""A finished pod keeps its address in its status, although another pod may have it now."""
AGENT_NAMESPACE, AGENT_SET = "bgplb-nodes", "outbound"
_AGENT_LABEL = ("app.kubernetes.io/name", f"bgplb-{AGENT_SET}")

Labels = frozenset[tuple[str, str]]


class Pod(msgspec.Struct, frozen=True):
    """A pod, reduced to what makes it an outbound source. `ready` is only read for bgplb's outbound agents."""

    metadata: BasicMetadata
    labels: Labels = frozenset()
    node: str = ""
    addresses: tuple[str, ...] = ()
    host_network: bool = False
    ready: bool = False


class _Metadata(BasicMetadata, frozen=True):
    labels: dict[str, str] = msgspec.field(default_factory=dict)


class _Spec(msgspec.Struct, rename="camel", frozen=True):
    node_name: str = ""
    host_network: bool = False


class _Entry(msgspec.Struct, frozen=True, gc=False):
    """A condition, or an address."""

    type: str = ""
    status: str = ""
    ip: str = ""


class _Status(msgspec.Struct, frozen=True):
    addresses: tuple[_Entry, ...] = msgspec.field(name="podIPs", default=())
    conditions: tuple[_Entry, ...] = ()


class _RawPod(msgspec.Struct, frozen=True):
    metadata: _Metadata = _Metadata()
    spec: _Spec = _Spec()
    status: _Status = _Status()


_decode = msgspec.json.Decoder(_RawPod).decode


def read_pod(data: bytes | msgspec.Raw) -> Pod:
    """Parse a Pod from the API server's JSON. Raises msgspec.MsgspecError."""
    raw = _decode(data)
    head, labels = raw.metadata, frozenset(raw.metadata.labels.items())
    given = () if raw.spec.host_network else raw.status.addresses[:2]
    is_agent = head.namespace == AGENT_NAMESPACE and _AGENT_LABEL in labels and head.deletion_timestamp is None
    return Pod(
        BasicMetadata(head.name, head.namespace, head.uid, head.resource_version, 0, head.creation_timestamp),
        labels,
        raw.spec.node_name,
        tuple(str(ip_address(each.ip)) for each in given if is_pod_address(each.ip)),
        raw.spec.host_network,
        is_agent and any((each.type, each.status) == ("Ready", "True") for each in raw.status.conditions),
    )


class PodIndex:
    """Pods by namespace and by address."""

    def __init__(self) -> None:
        self._namespaces: dict[str, dict[str, Pod]] = {}
        self._addresses: dict[str, dict[str, Pod]] = {}

    def update(self, old: Pod | None, new: Pod | None) -> None:
        for index, key, uid in self._entries(old):
            index.get(key, {}).pop(uid, None)
            if not index.get(key):
                index.pop(key, None)
        for index, key, uid in self._entries(new):
            assert new is not None
            index.setdefault(key, {})[uid] = new

    def _entries(self, pod: Pod | None) -> Iterator[tuple[dict[str, dict[str, Pod]], str, str]]:
        if pod is not None:
            yield self._namespaces, pod.metadata.namespace, pod.metadata.uid
            yield from ((self._addresses, address, pod.metadata.uid) for address in pod.addresses)

    def selected(self, namespace: str, selector: Labels) -> list[Pod]:
        """Return the namespace's pods that have all these labels, oldest first."""
        return sorted((x for x in self._namespaces.get(namespace, {}).values() if selector <= x.labels), key=_age)

    def has_address(self, pod: Pod, address: str) -> bool:
        """Return whether no newer pod has the address too. A terminating pod's status may be out of date."""
        return max(self._addresses[address].values(), key=_age) is pod

    def agent_nodes(self) -> set[str]:
        """Return the nodes that have a ready outbound agent."""
        return {pod.node for pod in self._namespaces.get(AGENT_NAMESPACE, {}).values() if pod.ready}


def _age(pod: Pod) -> tuple[str, str]:
    return pod.metadata.creation_timestamp, pod.metadata.name


class Pods:
    """The cluster's pods. They stay as last seen while the API server is unreachable."""

    def __init__(self, api: Api, clock: Clock, changed: Callable[[str], None]) -> None:
        """`changed` receives the namespace of a pod that has changed in a way that can matter."""
        self._changed = changed
        self.index = PodIndex()
        self.needed = asyncio.Event()
        """Set it to start the informer."""
        self.informer = Informer(api, PODS, read_pod, clock, self._on_pod, selector=RUNNING)

    async def run(self) -> NoReturn:
        await self.needed.wait()
        await self.informer.run()

    def _on_pod(self, old: Pod | None, new: Pod | None) -> None:
        self.index.update(old, new)
        if _essentials(old) != _essentials(new) and (pod := new or old) is not None:
            self._changed(pod.metadata.namespace)


def _essentials(pod: Pod | None) -> tuple[object, ...]:
    has_traffic = pod is not None and (pod.addresses or pod.host_network)
    return (pod.labels, pod.node, pod.addresses, pod.ready) if pod is not None and has_traffic else ()
