"""Reads Kubernetes Nodes: their addresses, which gateways are in maintenance or NotReady, and which pods they probe."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from ipaddress import ip_address, ip_network
from itertools import islice

import msgspec

from dataplane.probe.responder import ProbeNamespace
from fsm.health import platform_settings as settings
from fsm.health.cluster import Path, path_of
from fsm.hold_down import HoldDown
from fsm.pool.desired import tunnel_addresses, tunnel_ipv6_addresses
from fsm.records import EdgeGatewaySpec, PoolSpec
from fsm.records.cluster import MAX_HOST_BACKENDS, Backend, PodTarget, is_pod_address
from fsm.types import Feature
from orchestrator.kube.api.resources import GROUPS, BasicMetadata, Metadata, Node, Resource
from orchestrator.kube.inputs.endpoints import Endpoint
from orchestrator.manifests.loader import Intent

EXCLUDE_LABEL = "node.kubernetes.io/exclude-from-external-load-balancers"
NOT_READY_S = 15.0
"""How long a Node must be NotReady while another gateway's is Ready.

After a control plane outage all Nodes may be NotReady, and their kubelets report back within 10 s of each other.
"""
SAMPLE_INTERVAL_S = 3.0
"""The shortest time between two changes of the probed pods, however fast pods come and go."""


class _Spec(msgspec.Struct, frozen=True):
    unschedulable: bool = False
    pod_cidrs: tuple[str, ...] = msgspec.field(default=(), name="podCIDRs")


class _Condition(msgspec.Struct, frozen=True):
    type: str = ""
    status: str = ""


class _Address(msgspec.Struct, frozen=True):
    address: str = ""


class _NodeInfo(msgspec.Struct, rename="camel", frozen=True):
    os_image: str = ""


class _Status(msgspec.Struct, rename="camel", frozen=True):
    conditions: tuple[_Condition, ...] = ()
    addresses: tuple[_Address, ...] = ()
    node_info: _NodeInfo = _NodeInfo()


class _Annotations(msgspec.Struct, frozen=True):
    calico_ipv4: str = msgspec.field(default="", name="projectcalico.org/IPv4Address")
    calico_ipv6: str = msgspec.field(default="", name="projectcalico.org/IPv6Address")
    flannel_ipv4: str = msgspec.field(default="", name="flannel.alpha.coreos.com/public-ip")
    flannel_ipv6: str = msgspec.field(default="", name="flannel.alpha.coreos.com/public-ipv6")
    calico_ipip: str = msgspec.field(default="", name="projectcalico.org/IPv4IPIPTunnelAddr")
    calico_vxlan_ipv4: str = msgspec.field(default="", name="projectcalico.org/IPv4VXLANTunnelAddr")
    calico_vxlan_ipv6: str = msgspec.field(default="", name="projectcalico.org/IPv6VXLANTunnelAddr")


class _Metadata(Metadata, frozen=True):
    annotations: _Annotations = _Annotations()


class ClusterNode(Node, frozen=True):
    """A Node with its cordon flag, conditions and addresses."""

    metadata: _Metadata = _Metadata()
    spec: _Spec = _Spec()
    status: _Status = _Status()

    @property
    def not_ready(self) -> bool:
        """Whether its Ready condition is False or Unknown."""
        return any(each.type == "Ready" and each.status != "True" for each in self.status.conditions)


@dataclass(slots=True)
class NodeLifecycle:
    """Records the state of the gateways' Nodes and pods in EdgeGateway specs. `node` looks up a cached Node.

    The result is stored with the EdgeGateway's spec in etcd, so it stays as it is while the API server is unreachable.
    """

    node: Callable[[str], ClusterNode | None]
    endpoints: Callable[[], Sequence[Endpoint] | None] = lambda: None
    """Returns the ready endpoints of the Services that use pools, sorted; None while they are unknown."""
    _since_s: HoldDown[str] = field(default_factory=HoldDown)
    _overdue: frozenset[str] = frozenset()
    _pods: dict[str, tuple[PodTarget, ...]] = field(default_factory=dict)
    _sample_due_s: float = float("-inf")
    _sample_stale: bool = True
    backends: Callable[[Collection[str]], Iterable[Backend]] = lambda _: ()
    """Returns the backends that the Services of pools have at these addresses."""
    crowded: tuple[str, ...] = field(default=(), init=False)
    """The gateways that have more ports of `hostNetwork` pods than they admit."""
    _host_backends: dict[str, tuple[Backend, ...]] = field(default_factory=dict)
    node_addresses: Callable[[PodTarget], Iterable[str]] = lambda _: ()
    """Returns the addresses that a pod's node has in the pod network."""
    marked: Callable[[PodTarget], PodTarget] = lambda pod: pod
    """Returns a pod with `uneven` and `excused` set."""

    def tick(self, groups: Collection[EdgeGatewaySpec], now_s: float, connected: bool) -> bool:
        """Track NotReady Nodes and choose the pods to probe. Returns True if `apply` has something new to record."""
        return self._track_not_ready(groups, now_s, connected) | self._sample_pods(groups, now_s)

    def _sample_pods(self, groups: Collection[EdgeGatewaySpec], now_s: float) -> bool:
        if not (groups and self._sample_stale) or now_s < self._sample_due_s or (ready := self.endpoints()) is None:
            return False
        self._sample_stale, self._sample_due_s = False, now_s + SAMPLE_INTERVAL_S
        before = self._pods
        self._pods = {g.name: self._targets(ready, before.get(g.name, g.pods or ()), g.gateways) for g in groups}
        return self._find_host_backends(groups) or self._pods != before

    def _targets(
        self, ready: Iterable[Endpoint], before: Iterable[PodTarget], gateways: Collection[str]
    ) -> tuple[PodTarget, ...]:
        pods = sample_pods(ready, [PodTarget(pod.address, pod.node, pod.port) for pod in before], gateways)
        targets = {pod.address: self.marked(pod) for pod in pods}
        for pod in pods:
            for address in islice(self.node_addresses(pod), SAMPLED_PER_NODE):
                targets.setdefault(address, PodTarget(address, pod.node, is_node=True))
        return tuple(targets.values())

    def _find_host_backends(self, groups: Iterable[EdgeGatewaySpec]) -> bool:
        nodes = {name: node for group in groups for name, node in self._nodes(group).items()}
        own = {name: {each.address for each in node.status.addresses} for name, node in nodes.items()}
        found = sorted(set(self.backends(set(filter(is_pod_address, set().union(*own.values()))))))
        before = self._host_backends
        by_node = {name: tuple(each for each in found if each.address in own[name]) for name in nodes}
        self._host_backends = {name: backends[:MAX_HOST_BACKENDS] for name, backends in by_node.items()}
        self.crowded = tuple(name for name, backends in by_node.items() if len(backends) > MAX_HOST_BACKENDS)
        return self._host_backends != before

    def _track_not_ready(self, groups: Iterable[EdgeGatewaySpec], now_s: float, connected: bool) -> bool:
        """Track how long each gateway's Node has been NotReady; return True if one has just reached `NOT_READY_S`.

        Timers are reset while the API server is not `connected`, and in an EdgeGateway whose Nodes are all NotReady.
        """
        suspects: list[str] = []
        for group in groups if connected else ():
            nodes = self._nodes(group)
            if not all(node.not_ready for node in nodes.values()):
                suspects += (name for name, node in nodes.items() if node.not_ready)
        self._since_s.track(suspects, now_s)
        before = self._overdue
        self._overdue = frozenset(self._since_s.lasted(NOT_READY_S, now_s))
        return bool(self._overdue - before)

    def apply(self, intent: Intent, stored: Mapping[str, EdgeGatewaySpec]) -> Intent:
        """Return the desired configuration with the cordoned and NotReady Nodes recorded in each EdgeGateway's spec.

        If an EdgeGateway's latest edit was rejected, they are recorded in its spec from etcd (`stored`). Call this
        whenever endpoints change: a later `tick` then chooses the pods again.
        """
        self._sample_stale = True
        groups = {
            name: group.as_declared()
            for name, group in stored.items()
            if (GROUPS.kind, name) in intent.refused and not group.deleted
        }
        groups |= {group.name: group for group in intent.edge_gateways}
        updated = tuple(self._with_node_state(group, stored.get(name, group)) for name, group in groups.items())
        return replace(intent, edge_gateways=updated)

    def _nodes(self, group: EdgeGatewaySpec) -> dict[str, ClusterNode]:
        return {name: node for name in group.gateways if (node := self.node(name)) is not None}

    def _with_node_state(self, group: EdgeGatewaySpec, stored: EdgeGatewaySpec) -> EdgeGatewaySpec:
        nodes = self._nodes(group)
        deleted = set(group.gateways) - nodes.keys()  # these keep their last state
        cordoned = {name: reason for name, reason in stored.cordoned.items() if name in deleted}
        excluded = [name for name, node in nodes.items() if EXCLUDE_LABEL in node.metadata.labels]
        if len(excluded) < len(nodes):  # kubeadm labels all control plane nodes, which may be the only gateways
            cordoned |= dict.fromkeys(excluded, "its Node is excluded from load balancers")
        cordoned |= {name: "its Node is cordoned" for name, node in nodes.items() if node.spec.unschedulable}
        failing = deleted | {name for name, node in nodes.items() if node.not_ready}
        not_ready = failing & self._overdue.union(stored.nodes_not_ready)
        pods = self._pods.get(group.name, stored.pods or ()) if nodes else stored.pods
        known = {**stored.host_backends, **self._host_backends}
        group = replace(group, host_backends={name: known[name] for name in group.gateways if known.get(name)})
        return replace(group, cordoned=cordoned, nodes_not_ready=tuple(sorted(not_ready)), pods=pods)


SAMPLED_NODES, SAMPLED_PER_NODE = 4, 2
"""The sample's size for each address family. With two pods, one faulty pod does not discredit the path to its node."""


def sample_pods(
    endpoints: Iterable[Endpoint], before: Collection[PodTarget], gateways: Collection[str]
) -> tuple[PodTarget, ...]:
    """Return the pods to probe, keeping those from `before` that are still ready.

    Nodes that are not `gateways` come first, because they show on whose side a path between two gateways is broken.

    The choice is stable, because each change is written to etcd.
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
        for path in ranked[:SAMPLED_NODES]:
            chosen += sorted(by_path[path].values(), key=lambda pod: (not pod.port, pod not in before, pod))[
                :SAMPLED_PER_NODE
            ]
    return tuple(sorted(chosen))


CILIUM_NODES = Resource("cilium.io/v2", "CiliumNode", "ciliumnodes")


class _CiliumAddress(msgspec.Struct, frozen=True):
    type: str = ""
    ip: str = ""


class _CiliumHealth(msgspec.Struct, frozen=True):
    ipv4: str = ""
    ipv6: str = ""


class _CiliumSpec(msgspec.Struct, frozen=True):
    addresses: tuple[_CiliumAddress, ...] = ()
    health: _CiliumHealth = _CiliumHealth()


class CiliumNode(msgspec.Struct, frozen=True):
    """Has the addresses of a node's `cilium_host` and of its health endpoint."""

    metadata: BasicMetadata = BasicMetadata()
    spec: _CiliumSpec = _CiliumSpec()


def addresses_beside(pod: str, node: ClusterNode | None, cilium: CiliumNode | None) -> list[str]:
    """Return the addresses of the pod's node that share the path to it. A `hostNetwork` pod has none.

    Packets take the same path to a node's own addresses in the pod network as to its pods, but no pod's network policy
    applies. So they tell a policy from a broken overlay, also on a standby and while there are no clients.
    """
    if node is None or any(each.address == pod for each in node.status.addresses):
        return []
    return [each for each in _candidates(pod, node, cilium) if is_pod_address(each) and (":" in each) == (":" in pod)]


def _candidates(pod: str, node: ClusterNode, cilium: CiliumNode | None) -> Iterator[str]:
    found = node.metadata.annotations
    if cilium is not None:
        yield from (each.ip for each in cilium.spec.addresses if each.type == "CiliumInternalIP")
        yield from (cilium.spec.health.ipv4, cilium.spec.health.ipv6)
    elif (found.calico_ipv4 or found.calico_ipv6) and not (found.flannel_ipv4 or found.flannel_ipv6):
        # Calico ignores podCIDRs, so their first addresses may be on any node.
        yield from (found.calico_ipip, found.calico_vxlan_ipv4, found.calico_vxlan_ipv6)
    else:
        for cidr in node.spec.pod_cidrs:
            with suppress(ValueError):
                if ip_address(pod) in (network := ip_network(cidr)):
                    yield from map(str, islice(network, 2))  # flannel's device, and the pods' bridge


_RESPONDER = frozenset(cidr.partition("/")[0] for cidr in ProbeNamespace().with_ipv6().outside)


def address_problems(
    groups: Iterable[EdgeGatewaySpec], pools: Iterable[PoolSpec], node: Callable[[str], ClusterNode | None]
) -> Iterator[str]:
    """Yield a message, with the setting to change, for each program that has taken an address on a gateway.

    A Node that publishes one of bgplb's addresses as its own cuts off its pods.
    """
    shared = _RESPONDER.union(address for pool in pools for address in pool.session_addresses)
    for group in groups:
        for name, slot in group.slots.items():
            ours = set(_tunnel_addresses(group, slot))
            for program, published, fix in published_addresses(node(name) or ClusterNode()):
                addresses = {each.partition("/")[0] for each in published}
                if taken := " and ".join(sorted(addresses & ours | addresses & shared)):
                    yield f"{program} uses bgplb's {taken} as the address of Node {name}: {fix}"


def _tunnel_addresses(group: EdgeGatewaySpec, slot: int) -> Iterator[str]:
    for edge in group.edge_numbers.values():
        ipv4 = tunnel_addresses(group, slot, edge)[1]
        yield from (ipv4, tunnel_ipv6_addresses(group, slot, edge)[1])
        if group.on_store_loss == "withdraw":
            yield f"{ipv4.rpartition('.')[0]}.{254 - edge}"  # the tunnel's permanent second address


def published_addresses(node: ClusterNode) -> Iterator[tuple[str, Iterable[str], str]]:
    """Yield (program, the addresses that it has chosen, its setting)."""
    chosen, is_talos = node.metadata.annotations, node.status.node_info.os_image.startswith("Talos")
    yield "Calico", (chosen.calico_ipv4, chosen.calico_ipv6), settings.CALICO_NODE_ADDRESS
    yield "flannel", (chosen.flannel_ipv4, chosen.flannel_ipv6), settings.FLANNEL_NODE_ADDRESS
    fix = settings.TALOS_NODE_ADDRESS if is_talos else settings.KUBELET_NODE_ADDRESS
    yield "the kubelet", (each.address for each in node.status.addresses), fix
