"""The cluster's part in the Service probe: which Services the edges probe, and what explains a probe that fails."""

from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from math import inf
from zlib import crc32

import msgspec

from fsm.derived import changed_keys
from fsm.health.cluster import UNEVEN_AFTER_S, uneven_pods
from fsm.hold_down import HoldDown
from fsm.keys import MachineId
from fsm.overlap import aggregate, span
from fsm.ports import Clock
from fsm.records import HealthCheck, NodeReport, PoolSpec
from fsm.records.cluster import MAX_IN_USE, ClusterReport, PodTarget, PoolServices
from fsm.records.service_probes import INTERVAL_S, MAX_TARGETS, MAX_WATCHED, Doubt, Outcome, ServiceTarget
from orchestrator.kube.api.client import Api
from orchestrator.kube.api.informer import Informer, ObjectKey
from orchestrator.kube.api.resources import BasicMetadata, Resource
from orchestrator.kube.inputs.endpoints import Endpoint
from orchestrator.kube.services.in_use import AddressesInUse
from orchestrator.kube.services.service import Service
from orchestrator.store.cache import StoreCache

MAX_CANDIDATES = 64
"""The Services that are considered for each pool and address family, lowest addresses first."""
EXTERNAL_INTERVAL_S = 60
"""For endpoints that are not pods. Such a host may limit the new connections from a gateway's address."""
UPDATE_INTERVAL_S = 1.0
"""A new choice is written to etcd, so tenants must not cause one more often."""


@dataclass(frozen=True, slots=True)
class Candidates:
    """The cached objects to choose from. `policies` is `SourcePolicies.checksums`."""

    services: Mapping[ObjectKey, Service]
    used: AddressesInUse
    endpoints: Callable[[ObjectKey], Iterable[Endpoint]]
    policies: Mapping[str, int]
    calico_ebpf: bool = False
    guarded: Container[str] = ()
    """The namespaces that have any NetworkPolicy."""
    missed: Container[ObjectKey] = ()
    """The Services with a pod that does not answer a gateway."""
    no_kube_proxy: bool = False


class TargetSelector:
    """Chooses the few Services of each pool that edges probe. No I/O.

    Keeps each pool's choice until one of its addresses is reported as `changed`.
    """

    def __init__(self) -> None:
        self.changed: set[str] = set()
        self.changed_namespaces: set[str] = set()
        """Those whose NetworkPolicies have changed."""
        self._updated_s = -UPDATE_INTERVAL_S
        self._pools: Mapping[str, PoolSpec] = {}
        self._context: object = None
        self._inputs: dict[str, object] = {}
        self._chosen: dict[str, PoolServices] = {}

    @property
    def due_s(self) -> float:
        """When `select` must be called again, to take up `changed`."""
        return self._updated_s + UPDATE_INTERVAL_S if self.changed or self.changed_namespaces else inf

    def select(
        self, pools: Iterable[PoolSpec], gateways: Mapping[str, Collection[str]], cluster: Candidates, now_s: float
    ) -> dict[str, PoolServices]:
        """Return what to probe for each pool, or of the last with its name. `gateways` is by group."""
        changed = AddressesInUse()
        if is_due := now_s >= self.due_s:
            guarded = (x for key, x in cluster.services.items() if key[0] in self.changed_namespaces)
            changed.update("", frozenset(), frozenset(self.changed).union(*(each.addresses for each in guarded)))
            self.changed, self.changed_namespaces, self._updated_s = set(), set(), now_s
        nodes = {group: frozenset(names) for group, names in gateways.items()}
        before, self._pools = self._pools, {pool.name: pool for pool in pools}
        plugin = cluster.calico_ebpf, cluster.no_kube_proxy
        context = nodes, plugin
        names = {*before, *self._pools} if is_due or context != self._context else changed_keys(before, self._pools)
        self._context = context
        for name in names:
            if (pool := self._pools.get(name)) is None:
                del self._inputs[name], self._chosen[name]
                continue
            members = nodes.get(pool.gateway_ref, frozenset())
            inputs = pool.addresses, pool.health_check, members, plugin
            if inputs != self._inputs.get(name) or any(changed.count(span(prefix)) for prefix in pool.addresses):
                self._inputs[name], self._chosen[name] = inputs, _choose(pool, members, cluster)
        return self._chosen.copy()


def _choose(pool: PoolSpec, gateways: Collection[str], cluster: Candidates) -> PoolServices:
    """Prefer Services that must answer through any gateway, and then different Services to several ports of one."""
    targets, missing = list[ServiceTarget](), []
    doubted: list[tuple[bool, list[ServiceTarget]]] = []
    for version in (4, 6):
        found = _services_in((prefix for prefix in pool.addresses if span(prefix)[0] == version), cluster)
        ports = [(service.local, list(_targets(service, address, gateways, cluster))) for address, service in found]
        best = _best(ports)
        targets += best
        # The pool's own probe says all there is to say about its only Service.
        needless = ("", Doubt.BLOCKED) if len(found) == 1 else ("",)
        doubted += ((local, each) for local, each in ports if each and each[0].doubt not in needless)
        if found and not best:
            missing.append((version, all(service.probe_interval_s == 0 for _, service in found)))
    doubted.sort(key=lambda pair: (not pair[0], list[str](Doubt).index(pair[1][0].doubt)))
    if pool.health_check is not None and (checked := _checked_target(pool.health_check, gateways, cluster)):
        doubted.insert(0, (False, [checked]))
    watched = tuple(x for _, each in doubted[:MAX_WATCHED] for x in each)
    chosen = PoolServices(targets=tuple(targets), watched=watched, in_use=_in_use(pool, cluster))
    if not missing:
        return chosen
    version, disabled = missing[0]
    reason = "their probe is turned off" if disabled else "none has both a TCP port and a ready endpoint"
    return replace(chosen, unprobed=f"over IPv{version}, {reason}" if targets else reason)


def _in_use(pool: PoolSpec, cluster: Candidates) -> tuple[str, ...]:
    """Return the Services' addresses as prefixes, except those that are a whole prefix of the pool."""
    wide = (each for each in map(span, pool.addresses) if each[1] != each[2])
    return aggregate(address for each in wide for address, _ in cluster.used.holders(each))[:MAX_IN_USE]


def _services_in(prefixes: Iterable[str], cluster: Candidates) -> list[tuple[str, Service]]:
    """Return the first MAX_CANDIDATES as (address, Service)."""
    holders = (each for prefix in prefixes for each in cluster.used.holders(span(prefix)))
    keys = ((address, name.partition("/")[::2]) for address, names in holders for name in names)
    return [(a, cluster.services[key]) for a, key in islice(keys, MAX_CANDIDATES) if key in cluster.services]


def _checked_target(check: HealthCheck, gateways: Collection[str], cluster: Candidates) -> ServiceTarget | None:
    """Return the port of a pool's health check, if a policy may drop that check without the gateway noticing."""
    for address, service in _services_in([check.address], cluster):
        may_drop = cluster.no_kube_proxy or service.metadata.namespace in cluster.guarded
        if may_drop and ("tcp", check.port) in service.ports:
            target = next(_targets(service, address, gateways, cluster), None)
            # A slower probe would delay the move after a real failure.
            if target is not None and not target.is_optional and target.interval_s == INTERVAL_S:
                return replace(target, port=check.port, doubt=str(Doubt.CHECKED))
    return None


def _best(services: Iterable[tuple[bool, Sequence[ServiceTarget]]]) -> list[ServiceTarget]:
    """Return the targets that prove a pool's path. Each Service is given as (whether it is Local, its targets)."""
    ranked = [
        ((bool(x.source_filter), x.interval_s, bool(x.policy_gateways), local, position), x)
        for local, targets in services
        for position, x in enumerate(targets)
        if not x.is_optional
    ]
    # A proxy answers on the gateway itself, which would hide a broken path to the pods.
    ranked = [pair for pair in ranked if pair[1].doubt != Doubt.PROXY] or ranked
    best = [replace(target, doubt="") for _, target in sorted(ranked, key=lambda pair: pair[0])[:MAX_TARGETS]]
    return [each for each in best if each.interval_s == best[0].interval_s]  # an edge may stay with any of them


def _targets(service: Service, address: str, gateways: Collection[str], cluster: Candidates) -> Iterator[ServiceTarget]:
    if service.probe_interval_s == 0:
        return
    head, version = service.metadata, span(address)[0]
    endpoints = list(cluster.endpoints((head.namespace, head.name)))
    proxied = is_proxied(service, endpoints)
    endpoints = [each for each in endpoints if each.version == version and not proxied]
    usable = [each for each in endpoints if not service.local or each.node in gateways]
    ready = [each for each in usable if each.ready]
    if ready:
        doubt = (
            Doubt.BLOCKED if head.namespace in cluster.guarded or (head.namespace, head.name) in cluster.missed else ""
        )
    else:
        doubt = Doubt.PROXY if proxied else Doubt.TERMINATING if usable else Doubt.NO_ENDPOINTS
    hosts = tuple(sorted({each.node for each in ready or usable}.intersection(gateways)))
    interval_s = service.probe_interval_s or (INTERVAL_S if all(x.node for x in endpoints) else EXTERNAL_INTERVAL_S)
    # A policy sees the client's address only on the gateway that runs the pod. Towards other nodes, clients and the
    # probe are masqueraded alike.
    policies = cluster.policies.get(head.namespace, 0) if hosts and not cluster.calico_ebpf else 0
    checksum = (policies if service.local else 0) ^ (0 if version in service.admits_all else service.ranges_checksum)
    has_udp = any(protocol == "udp" for protocol, _ in service.ports)
    target = ServiceTarget(service.key, address, 0, interval_s, f"{checksum:x}" if checksum else "", has_udp)
    if service.local:
        target = replace(target, gateways=hosts)
    elif policies:
        target = replace(target, policy_filter=f"{policies:x}", policy_gateways=hosts)
    for port in islice((port for protocol, port in service.ports if protocol == "tcp"), MAX_TARGETS):
        yield replace(target, port=port, doubt=str(doubt))


_CILIUM_PLACEHOLDER = "192.192.192.192"
"""The endpoint that most versions of Cilium give a Gateway or an Ingress. Nothing is ever sent to it."""


def is_proxied(service: Service, endpoints: Sequence[Endpoint]) -> bool:
    """Return whether the Service is one that Cilium's proxy serves on every node."""
    return all(each.address == _CILIUM_PLACEHOLDER for each in endpoints) if endpoints else service.cilium_proxy


NETWORK_POLICIES = Resource("networking.k8s.io/v1", "NetworkPolicy", "networkpolicies")


class Policy(msgspec.Struct, frozen=True, gc=False):
    """A NetworkPolicy, reduced to a hash of its version if it tells outside addresses apart, or else 0."""

    metadata: BasicMetadata
    checksum: int
    version: int = 0
    """The same hash, for any policy."""


class _Block(msgspec.Struct, frozen=True):
    cidr: str = "/0"
    excluded: list[str] = msgspec.field(name="except", default=[])


class _Peer(msgspec.Struct, rename="camel", frozen=True):
    ip_block: _Block = _Block()


class _Rule(msgspec.Struct, frozen=True):
    peers: list[_Peer] = msgspec.field(name="from", default=[])


class _Spec(msgspec.Struct, frozen=True):
    ingress: list[_Rule] = []


class _RawPolicy(msgspec.Struct, frozen=True):
    metadata: BasicMetadata = BasicMetadata()
    spec: _Spec = _Spec()


def read_policy(data: bytes | msgspec.Raw) -> Policy:
    """Parse a NetworkPolicy from the API server's JSON. Raises msgspec.MsgspecError."""
    raw = msgspec.json.decode(data, type=_RawPolicy)
    blocks = (peer.ip_block for rule in raw.spec.ingress for peer in rule.peers)
    filters = any(block.excluded or not block.cidr.endswith("/0") for block in blocks)
    version = crc32(f"{raw.metadata.uid} {raw.metadata.generation}".encode())
    return Policy(raw.metadata, version if filters else 0, version)


class SourcePolicies:
    """An informer for NetworkPolicies. Those that admit clients by address may refuse an edge's Service probe.

    `checksums` has one hash for each namespace with such policies. It is empty if they may not be listed.

    The hash covers the namespace's other policies too, because one of those may be what admits the probe.
    """

    def __init__(self, api: Api, clock: Clock, changed: Callable[[str], None]) -> None:
        self._changed = changed
        self.checksums: dict[str, int] = {}
        self.namespaces: dict[str, int] = {}
        """The hash of each namespace that has any policy."""
        self._filters: dict[str, int] = {}
        self.informer = Informer(api, NETWORK_POLICIES, read_policy, clock, self._on_policy)

    def _on_policy(self, old: Policy | None, new: Policy | None) -> None:
        # After a restore of the cluster, the same generation can have another spec.
        unchanged = old and new and (old.version, old.checksum) == (new.version, new.checksum)
        if (policy := new or old) is None or unchanged:
            return
        namespace = policy.metadata.namespace
        for each in filter(None, (old, new)):
            _toggle(self.namespaces, namespace, each.version)
            _toggle(self._filters, namespace, each.checksum)
        self.checksums.pop(namespace, None)
        if namespace in self._filters:
            self.checksums[namespace] = self.namespaces.get(namespace, 1)
        self._changed(namespace)


def _toggle(hashes: dict[str, int], namespace: str, value: int) -> None:
    if combined := hashes.pop(namespace, 0) ^ value:
        hashes[namespace] = combined


class MissedPods:
    """Relates the pods that gateways miss to their Services, and to what the edges get from those. No I/O.

    `endpoints` returns the endpoint addresses of each Service that uses a pool.
    """

    def __init__(self, cache: StoreCache, endpoints: Callable[[], Iterable[tuple[ObjectKey, set[str]]]]) -> None:
        self._cache = cache
        self._endpoints = endpoints
        self._evaluated: object = None
        self._uneven_since = HoldDown[str]()
        self.services: dict[ObjectKey, list[PodTarget]] = {}
        """The probed pods of each Service that has a missed one."""
        self.uneven: set[str] = set()
        """See `PodTarget.uneven`."""
        self.cut_off: set[str] = set()
        """The missed pods whose silence affects clients too."""

    def update(self, now_s: float) -> None:
        groups = self._cache.groups().values()
        pods = {pod.address: pod for group in groups for pod in group.pods or () if not pod.is_node}
        found = ((name, self._cache.reports.get(("node", name))) for group in groups for name in group.gateways)
        reports = {name: each.cluster for name, each in found if isinstance(each, NodeReport) and each.cluster}
        missed = {address for report in reports.values() for address in report.missed if address in pods}
        if (pods, reports) != self._evaluated:
            self._evaluated = pods, reports
            self.services = {
                key: [pods[address] for address in addresses & pods.keys()]
                for key, addresses in (self._endpoints() if missed else ())
                if addresses & missed
            }
            self._uneven_since.track(uneven_pods(self.services.values(), reports), now_s)
        self.uneven = set(self._uneven_since.lasted(UNEVEN_AFTER_S, now_s))
        # Once the pool has moved, the Service answers again. The stored mark keeps the pool from moving back.
        self.cut_off = {address for address in missed if not pods[address].excused}
        if self.cut_off != missed:
            self.cut_off.update(self._of_silent_services(reports))

    def _of_silent_services(self, reports: Mapping[str, ClusterReport]) -> Iterator[str]:
        for gateway, service in self._silent_services():
            if gateway in reports:
                pods = self.services.get(service.partition("/")[::2], ())
                yield from (pod.address for pod in pods if pod.address in reports[gateway].missed)

    def _silent_services(self) -> Iterator[tuple[str, str]]:
        """Yield (gateway, Service) where an edge gets no answer from the Service through the gateway."""
        for name, spec in self._cache.specs_of("pool").items():
            if spec.services is None or (group := self._cache.groups().get(spec.gateway_ref)) is None:
                continue
            edges = (edge.name for edge in group.edges)
            for report in self._cache.edge_pool_reports(MachineId("pool", name), edges).values():
                if report.owner is None or (result := report.service_probe) is None:
                    continue
                silent = [target for target in spec.services.watched if target.label in result.silent]
                if result.outcome == Outcome.FAILING:
                    silent += spec.services.targets
                yield from ((report.owner, target.service) for target in silent)
