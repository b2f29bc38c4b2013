"""Chooses the few ready pods that gateways probe. The choice is stable, because each change is written to etcd."""

from collections.abc import Collection, Iterable

from fsm.health.cluster import Path, path_of
from fsm.records.cluster import PodTarget, is_pod_address
from fsm.types import Feature
from orchestrator.kube.inputs.endpoints import Endpoint

NODES, PER_NODE = 4, 2
"""The sample's size for each address family. With two pods, one faulty pod does not discredit the path to its node."""


def sample(
    endpoints: Iterable[Endpoint], before: Collection[PodTarget], gateways: Collection[str]
) -> tuple[PodTarget, ...]:
    """Return the pods to probe, keeping those from `before` that are still ready.

    Nodes that are not `gateways` come first, because they show on whose side a path between two gateways is broken.
    """
    by_path: dict[Path, dict[str, PodTarget]] = {}
    for each in endpoints:
        if each.node and is_pod_address(each.address):
            pod = PodTarget(each.address, each.node, each.port)
            pods = by_path.setdefault(path_of(pod), {})
            if pod in before or not pods.setdefault(pod.address, pod).port:  # a pod may serve several Services
                pods[pod.address] = pod
    sampled, chosen = set(map(path_of, before)), []
    for family in (Feature.IPV4, Feature.IPV6):
        ranked = sorted((p for p in by_path if p[1] == family), key=lambda p: (p[0] in gateways, p not in sampled, p))
        for path in ranked[:NODES]:
            chosen += sorted(by_path[path].values(), key=lambda pod: (not pod.port, pod not in before, pod))[:PER_NODE]
    return tuple(sorted(chosen))
