"""Records for checking that a gateway can serve Kubernetes Services."""

from dataclasses import dataclass
from ipaddress import ip_address
from typing import Annotated

from fsm.records.limits import Address, AtMost, Name

MAX_PODS = 64
"""The most pod addresses that a gateway probes and reports, over all its EdgeGateways."""
MAX_HOST_BACKENDS = 256
"""The most ports of `hostNetwork` pods that a gateway admits."""


def is_pod_address(text: str) -> bool:
    """Return whether `text` is a unicast address in canonical form that a pod can have, so neither local nor scoped."""
    try:
        address = ip_address(text)
    except ValueError:
        return False
    special = address.is_loopback or address.is_link_local or address.is_multicast or address.is_unspecified
    return str(address) == text and "%" not in text and not (special or address.is_reserved)


@dataclass(frozen=True, slots=True, order=True)
class PodTarget:
    """A ready pod of a pool's Service, which gateways probe. `port` is a TCP port that it serves, or 0."""

    address: str
    node: str
    port: int = 0
    is_node: bool = False
    """It is the node's own address in the pod network, which proves the path whatever the pods' policies say."""
    uneven: bool = False
    """No policy explains its silence; see `fsm.health.cluster`."""
    excused: bool = False
    """A policy may drop the probe and still admit clients, and no edge has found the pod's Service silent."""


@dataclass(frozen=True, slots=True, order=True)
class Backend:
    """One port of a Service's endpoint. `protocol` is in lower case."""

    address: str
    protocol: str
    port: int


@dataclass(frozen=True, slots=True)
class ClusterReport:
    """What a gateway knows about its kube-proxy and the probed pods. A pod with an unsteady result is not listed."""

    kube_proxy: bool | None = None
    """Whether kube-proxy's rules are in the kernel and not known to be stale; None if they could not be read."""
    reached: Annotated[tuple[Address, ...], AtMost(MAX_PODS)] = ()
    missed: Annotated[tuple[Address, ...], AtMost(MAX_PODS)] = ()
    expected: Annotated[tuple[Address, ...], AtMost(MAX_PODS)] = ()
    """The entries of `missed` that should answer: they did before, or kube-proxy sends clients to the probed port."""
    unsynced: Annotated[tuple[Name, ...], AtMost(2)] = ()
    """Address families of the probed pods that have no rules although `kube_proxy` is true."""
