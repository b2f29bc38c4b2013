"""Decides which of a node's pods must wait before they reach the internet. No I/O.

A pod sends before the kubelet reports its address, so an unknown address may be an outbound pod's. It passes only
while another pod is starting on the node and no outbound pod is. So other pods do not wait, and an agent that is slow
or cut off from the API server fails closed.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass

from dataplane.nft.pod_outbound import Hold
from fsm.overlap import span
from orchestrator.kube.inputs.pods import Pod
from orchestrator.kube.services.service import OUTBOUND_VALUES, Service

_REFUSALS = ("OutboundNotAllowed", "OutboundFamilyMissing", "OutboundTooManyPods")
"""The reasons of the condition `Served` for which a pod's rules never come."""


@dataclass(frozen=True, slots=True)
class NodePods:
    """A node's pods, while the cluster has an outbound Service."""

    addresses: frozenset[str]
    outbound: frozenset[str]
    """Those of `addresses` that must be steered."""
    starts_outbound: bool
    """Whether a pod that must be steered has no address yet."""
    starts_other: bool

    @property
    def has_outbound(self) -> bool:
        return self.starts_outbound or bool(self.outbound)

    def hold(self, steered: Collection[str]) -> Hold:
        """`steered` are the addresses whose rules the node has."""
        is_explained = self.starts_other and not self.starts_outbound
        return Hold(self.outbound.difference(steered), None if is_explained else self.addresses)


def node_pods(pods: Iterable[Pod], services: Iterable[Service]) -> NodePods | None:
    """Sort one node's pods by the Services that select them. Returns None if no Service asks for outbound traffic."""
    asking = [each for each in services if each.outbound in OUTBOUND_VALUES and each.selector and not _is_refused(each)]
    if not asking:
        return None
    addresses, outbound, starting = set[str](), set[str](), set[bool]()
    for pod in (each for each in pods if not each.host_network):
        selecting = (x for x in asking if x.metadata.namespace == pod.metadata.namespace and x.selector <= pod.labels)
        versions = {version for service in selecting for version in OUTBOUND_VALUES[service.outbound or ""]}
        addresses.update(pod.addresses)
        outbound.update(each for each in pod.addresses if span(each)[0] in versions)
        if not pod.addresses:
            starting.add(bool(versions))
    return NodePods(frozenset(addresses), frozenset(outbound), True in starting, False in starting)


def _is_refused(service: Service) -> bool:
    return service.served is not None and service.served.reason in _REFUSALS
