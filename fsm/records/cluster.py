"""Records about a Kubernetes cluster: what a pool's Services require, and whether a gateway can serve them.

The leader stores the requirements in the pool's spec.
"""

from dataclasses import dataclass
from enum import StrEnum
from ipaddress import ip_address
from typing import Annotated

from fsm.records.forwarding import PortMapping
from fsm.records.limits import Address, AtMost, Name
from fsm.records.outbound import SourceNat
from fsm.records.service_probes import ServiceTarget

OUTBOUND_PODS = "outbound-pods"
"""The capability of a node agent that steers its outbound pods, and the kind of its faults in doing so."""
MAX_IN_USE = 256
"""The most prefixes that list a pool's addresses in use. An edge checks one address of each pool prefix in any case."""


@dataclass(frozen=True, slots=True)
class PortRange:
    """The `tcp` or `udp` ports `port` to `end_port`."""

    protocol: str
    port: int
    end_port: int

    def includes(self, protocol: str, port: int) -> bool:
        """Return whether the port is in this range."""
        return protocol == self.protocol and self.port <= port <= self.end_port


@dataclass(frozen=True, slots=True)
class LocalService:
    """One address of a Service with `externalTrafficPolicy: Local`, and the gateways that have an endpoint for it."""

    name: str
    """NAMESPACE/NAME"""
    address: str
    ready: tuple[str, ...] = ()
    starting: tuple[str, ...] = ()
    """Their endpoint has only just become ready, so their kube-proxy may not have programmed it."""
    terminating: tuple[str, ...] = ()
    """All their endpoints are terminating, but one still serves."""
    proxied: bool = False
    """A proxy on every node serves it, so it needs no endpoint."""

    @property
    def gateways(self) -> tuple[str, ...]:
        """The gateways through which clients reach the Service."""
        return *self.ready, *self.starting, *self.terminating


@dataclass(frozen=True, slots=True)
class PortClaim:
    """A port of the edges' own address that belongs to the Service NAMESPACE/NAME."""

    service: str
    mapping: PortMapping


@dataclass(frozen=True, slots=True)
class PoolServices:
    """The Services that influence a pool's placement, port mappings or probes."""

    local: tuple[LocalService, ...] = ()
    mixed: bool = False
    """Besides `local`, the pool carries traffic that any gateway can serve."""
    claims: tuple[PortClaim, ...] = ()
    """Their mappings are also in the pool's `port_mappings`."""
    refused: tuple[str, ...] = ()
    """Why Services do not get what they ask for; the first few messages."""
    outbound: tuple[SourceNat, ...] = ()
    """The pods whose outbound traffic leaves from their Service's address."""
    check_node_port: int = 0
    """The node port that gateways check instead of the pool's address, which `loadBalancerSourceRanges` closes."""
    targets: tuple[ServiceTarget, ...] = ()
    """What the edges probe."""
    unprobed: str = ""
    """Why an address family that has Services has no target."""
    watched: tuple[ServiceTarget, ...] = ()
    """The Services for which another's answer proves nothing, so that the edges probe each of them."""
    closed: tuple[str, ...] = ()
    """The prefixes that wait for vanished Services, and to which the edges forward nothing."""
    in_use: tuple[str, ...] = ()
    """The Services' addresses, joined into prefixes."""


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


class Replacement(StrEnum):
    CALICO = "calico"
    CILIUM = "cilium"


@dataclass(frozen=True, slots=True)
class ReplacementReport:
    """The `Replacement` that serves a gateway's Services; `plugin` is empty if there is none."""

    plugin: Name = ""
    attached: bool | None = False
    """Whether it has a program on any of the gateway's tunnels; None if the agent cannot tell."""
