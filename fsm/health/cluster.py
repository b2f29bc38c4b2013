"""Compares the gateways of a Kubernetes cluster: does each have a synced kube-proxy, and does it reach pods?

A gateway is impaired only if another one does better. Dead pods, an outdated list of pods and a cluster without
kube-proxy affect all gateways alike, so they move nothing.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace

from fsm.records.cluster import ClusterReport, PodTarget
from fsm.text import name_list
from fsm.types import Feature, Impairment

NO_KUBE_PROXY = "kube-proxy has not programmed its Services"

Path = tuple[str, str]
"""(node, address family). One answer, from a pod or from the node's address among them, proves the path."""


def path_of(pod: PodTarget) -> Path:
    return pod.node, _family(pod.address)


def _family(address: str) -> str:
    return Feature.IPV6 if ":" in address else Feature.IPV4


def addresses_by_path(pods: Iterable[PodTarget]) -> dict[Path, set[str]]:
    by_path: dict[Path, set[str]] = {}
    for pod in pods:
        by_path.setdefault(path_of(pod), set()).add(pod.address)
    return by_path


def for_family(report: ClusterReport, family: str) -> ClusterReport:
    """Return the report without what concerns the other address family."""
    reached, missed = (tuple(pod for pod in pods if _family(pod) == family) for pods in (report.reached, report.missed))
    return replace(report, reached=reached, missed=missed, unsynced=(family,) * (family in report.unsynced))


def find_impairments(
    name: str, pods: Sequence[PodTarget], reports: Mapping[str, ClusterReport], observers: Iterable[str]
) -> dict[str, str]:
    """Return each way in which the gateway `name` serves Services worse than another gateway, message to code.

    `observers` are the live gateways. A dead one's last report still shows that the cluster uses kube-proxy, but not
    that a pod is alive.
    """
    own = reports.get(name)
    if own is None:
        return {}
    found: dict[str, str] = {}
    synced = [report for report in reports.values() if report.kube_proxy]
    if any(own.kube_proxy is False or {*own.unsynced} > {*other.unsynced} for other in synced):
        found[NO_KUBE_PROXY] = Impairment.NO_KUBE_PROXY
    if own.missed:
        lost = set[Path]()
        unexcused = [replace(pod, excused=False) for pod in pods]
        for other in (peer for peer in observers if peer in reports):
            if own.kube_proxy and reports[other].kube_proxy is False:
                continue  # it serves nothing, whatever it reaches
            worse = _lost_paths(own, other, reports[other], pods)
            # A broken overlay cuts both ways: each of two gateways may miss the other's pods, and one reports it first.
            better = _lost_paths(_worst_case(reports[other], pods), name, own, unexcused)
            if _severity(worse, other) > _severity(better, name):
                lost |= worse
        if lost:
            found[f"it cannot reach the pods on {name_list({node for node, _ in lost})}"] = Impairment.PODS_UNREACHABLE
    return found


def _severity(lost: set[Path], observer: str) -> tuple[int, int]:
    """Return a sort key for lost paths. Those to third nodes break a tie: they show whose side is broken."""
    return len(lost), sum(node != observer for node, _ in lost)


def _worst_case(report: ClusterReport, pods: Iterable[PodTarget]) -> ClusterReport:
    """Return the report as it will be if every pod with an unsteady result turns out to be lost."""
    unsteady = tuple(pod.address for pod in pods if pod.address not in (*report.reached, *report.missed))
    return replace(report, missed=report.missed + unsteady, expected=report.expected + unsteady)


def _lost_paths(
    own: ClusterReport, observer: str, observer_report: ClusterReport, pods: Sequence[PodTarget]
) -> set[Path]:
    """Return the paths on which one gateway misses every address while the gateway `observer` reaches one."""
    silent = {path for path, addresses in addresses_by_path(pods).items() if addresses.issubset(own.missed)}
    reached = (pod for pod in pods if pod.address in observer_report.reached)
    return silent & {path_of(pod) for pod in reached if _should_answer(pod, own, observer)}


def _should_answer(pod: PodTarget, own: ClusterReport, observer: str) -> bool:
    """Return whether a pod that answers the gateway `observer` should also answer the one that reports `own`."""
    if pod.node == observer:  # no policy blocks a pod's own node
        return pod.address in own.expected and not pod.excused
    # With kube-proxy, a policy that singles out a gateway also blocks that gateway's clients.
    return bool(own.kube_proxy) or not pod.excused


UNEVEN_AFTER_S = 30.0
"""Nodes apply a new policy at different moments. This outlasts the difference."""


def uneven_pods(services: Iterable[Collection[PodTarget]], reports: Mapping[str, ClusterReport]) -> set[str]:
    """Return the pods that a gateway misses although it reaches the same Service on another node.

    A policy treats a Service's pods alike, except on the gateway's own node. The edges' probe would not notice these
    pods, because the others answer it.

    Pods that are silent although their node answers impair no gateway, because a network policy may admit clients and
    not the probe. Edges try the Service instead.
    """
    found = set[str]()
    for pods in services:
        for gateway, report in reports.items():
            remote = [pod for pod in pods if pod.port and pod.node != gateway]
            working = {path_of(pod) for pod in remote if pod.address in report.reached}
            families = {family for _, family in working}
            missed = (pod for pod in remote if pod.address in report.missed and path_of(pod) not in working)
            found.update(pod.address for pod in missed if path_of(pod)[1] in families)
    return found
