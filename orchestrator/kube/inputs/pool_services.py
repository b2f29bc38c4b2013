"""Records in each pool's spec what its Services require: local endpoints, shared ports and outbound pods.

The result is stored in etcd, so it stays as it is while the API server is unreachable, also under a new leader.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import inf

from fsm.derived import Derived
from fsm.health.local_traffic import local_services
from fsm.overlap import PrefixIndex, span
from fsm.records import PoolSpec
from fsm.records.cluster import LocalService, PoolServices
from fsm.records.service_probes import INTERVAL_S, MAX_INTERVAL_S
from orchestrator.kube.api.informer import ObjectKey
from orchestrator.kube.api.resources import POOLS
from orchestrator.kube.inputs.endpoints import Endpoint
from orchestrator.kube.inputs.service_probes import is_proxied
from orchestrator.kube.services.claims import KeptPorts
from orchestrator.kube.services.in_use import AddressesInUse
from orchestrator.kube.services.outbound import PodView, assign_sources
from orchestrator.kube.services.port_claims import Assignment, PoolMember, assign, excess_port_reasons
from orchestrator.kube.services.service import MAX_PORTS, Service
from orchestrator.kube.services.service_annotations import Reason
from orchestrator.manifests.loader import Intent

STARTING_S = 0.5
"""How long a gateway's first ready endpoint counts as starting.

kube-proxy programs a change at once, or up to 1 s later if it has just synced. A pod that is being replaced may also
exit at once. Waiting half of that second bounds the outage in both cases.
"""
MAX_LOCAL_ADDRESSES = 256
"""Local Service addresses that one pool follows. This bounds the size of its spec."""
MAX_REFUSALS = 8
DIRECT_RETURN = (
    "with DSR, the replies of pods on other nodes bypass the tunnel; remove the annotation "
    "service.cilium.io/forwarding-mode, or set externalTrafficPolicy to Local"
)
CHECK_BLOCKED = (
    "loadBalancerSourceRanges keeps out the pool's health check, and there is no node port to check instead; "
    "set allocateLoadBalancerNodePorts, or allow 169.254.77.2/32 and fd62:6770:6c62::2/128 "
    "(with Calico's eBPF data plane, 0.0.0.0/32 and ::/128)"
)
CHECK_UNREAD = f"with loadBalancerSourceRanges, the port of the pool's health check must be among its first {MAX_PORTS}"


@dataclass(frozen=True, slots=True)
class Cluster:
    """The cached Services, the addresses that they use and their endpoints. `endpoints` is None while unknown."""

    services: Mapping[ObjectKey, Service]
    used: AddressesInUse
    endpoints: Callable[[ObjectKey], Iterable[Endpoint]] | None
    pods: PodView = field(default_factory=PodView)
    calico_ebpf: bool = False


class ServiceTracker:
    """Derives `PoolSpec.services` and the port mappings of shared ports."""

    def __init__(self) -> None:
        self._ready_s: dict[tuple[str, str], float] = {}
        """Since when a gateway has had a ready endpoint, by (Service address, gateway)."""
        self._specs = Derived[str, PoolSpec](_combined)
        self._demanding = Derived[ObjectKey, Service](lambda service: service if _concerns_any_pool(service) else None)
        self._addresses = Derived[str, tuple[str, ...]](lambda pool: pool.addresses)
        self._indexed: tuple[object, PrefixIndex[str] | None] = None, None
        self.kept_ports = KeptPorts()
        self.due_s = inf
        """When `apply` must be called again, because an endpoint stops counting as starting."""
        self.pools: dict[str, str] | None = None
        """The pool of each Service that requires something, by NAMESPACE/NAME; None until the Services are known."""
        self.refused: dict[str, list[Reason]] = {}
        """What these Services were denied."""
        self.outbound_namespaces: set[str] = set()
        """The namespaces of the Services that ask for outbound traffic."""

    def apply(
        self,
        intent: Intent,
        stored: Mapping[str, PoolSpec],
        gateways: Mapping[str, Collection[str]],
        cluster: Cluster | None,
        now_s: float,
        targets: Mapping[str, PoolServices] | None = None,
        closed: Mapping[str, tuple[str, ...]] | None = None,
    ) -> Intent:
        """Return the desired configuration with each pool's Services recorded. `gateways` is by EdgeGateway.

        While `cluster` is None, pools keep what their specs in etcd (`stored`) have, and likewise for `targets`,
        the result of `TargetSelector`, and for `closed`. A pool whose latest edit was rejected is updated from its
        stored spec.
        """
        live = stored
        if deleted := {pool.name for pool in stored.values() if pool.deleted}:
            live = {name: pool for name, pool in stored.items() if name not in deleted}
        kept = [live[name] for kind, name in intent.refused if kind == POOLS.kind and name in live]
        pools = {pool.name: pool.as_declared() for pool in (*kept, *intent.pools)}
        if cluster is None:
            services = {name: live[name].services for name in pools if name in live}
        else:
            services = dict(self._derive(pools, live, gateways, cluster, now_s))
        chosen = dict(targets) if targets is not None else {name: pool.services for name, pool in live.items()}
        if closed is None:
            closed = {name: pool.closed for name, pool in live.items() if pool.closed}
        specs = self._specs.of(pools, services, chosen, closed)
        return replace(intent, pools=tuple(map(specs.__getitem__, pools)), closed=closed)

    def _members(self, pools: Mapping[str, PoolSpec], cluster: Cluster) -> dict[str, list[PoolMember]]:
        """Return, by pool and oldest first, the Services that have an address of it and require something of it."""
        sharing = _index(pool for pool in pools.values() if pool.shared_ports)
        demanding, by_pool = self._demanding.of(dict(cluster.services)), dict[str, list[PoolMember]]()
        if demanding and (prefixes := self._addresses.of(pools)) is not self._indexed[0]:
            self._indexed = prefixes, _index(pools.values())
        for key, service in (demanding if sharing is None else cluster.services).items():
            index, addresses = self._indexed[1] if key in demanding else sharing, dict[str, dict[int, str]]()
            if index is None:
                continue
            for address in sorted(service.addresses):
                for name in index.holders(address):
                    addresses.setdefault(name, {}).setdefault(span(address)[0], address)
            for name, by_version in addresses.items():
                by_pool.setdefault(name, []).append(PoolMember(service, pools[name], tuple(by_version.values())))
        return {name: sorted(members, key=lambda each: each.seniority) for name, members in by_pool.items()}

    def _derive(
        self,
        pools: Mapping[str, PoolSpec],
        stored: Mapping[str, PoolSpec],
        gateways: Mapping[str, Collection[str]],
        cluster: Cluster,
        now_s: float,
    ) -> Iterator[tuple[str, PoolServices]]:
        members = self._members(pools, cluster)
        sharing = [member for pool_members in members.values() for member in pool_members if member.pool.shared_ports]
        without_manifest = (pool for name, pool in stored.items() if name not in pools)
        ports = (
            assign(sharing, (*pools.values(), *without_manifest), stored, self.kept_ports) if sharing else Assignment()
        )
        outbound = [each for found in members.values() for each in found if each.service.outbound is not None]
        sources = assign_sources(outbound, cluster.pods, gateways, stored)
        self.outbound_namespaces = {member.service.metadata.namespace for member in outbound}
        before, self._ready_s, self.due_s = self._ready_s, {}, inf
        self.pools, self.refused = {}, {}
        for name, pool_members in members.items():
            pool, local, refused = pools[name], list[LocalService](), list[str]()
            previous = {(each.name, each.address): each for each in local_services(stored.get(name))}
            for member in pool_members:
                key = member.service.key
                reasons = [*ports.denied.get((name, key), ()), *sources.denied.get((name, key), ())]
                reasons += _invalid_annotations(member.service)
                if _check_node_port(member, cluster) == 0:
                    reasons.append(("HealthCheckBlocked", CHECK_BLOCKED))
                if _hides_checked_port(member, cluster):
                    reasons.append(("TooManyPorts", CHECK_UNREAD))
                if member.service.dsr and not member.service.local:
                    reasons.append(("DirectServerReturn", DIRECT_RETURN))
                if pool.shared_ports:
                    reasons += excess_port_reasons(member.service)
                if member.service.local and len(local) + len(member.addresses) > MAX_LOCAL_ADDRESSES:
                    text = f"EIPPool {name} follows only {MAX_LOCAL_ADDRESSES} Local addresses"
                    reasons.append(("TooManyServices", text))
                elif member.service.local and cluster.endpoints is None:
                    local += (previous[key, address] for address in member.addresses if (key, address) in previous)
                elif member.service.local and cluster.endpoints is not None:
                    head, nodes = member.service.metadata, gateways.get(pool.gateway_ref, ())
                    endpoints = list(cluster.endpoints((head.namespace, head.name)))
                    proxied = is_proxied(member.service, endpoints)
                    endpoints = [each for each in endpoints if each.node in nodes]
                    for address in member.addresses:
                        last = previous.get((key, address)) or LocalService(key, address)
                        local.append(replace(self._with_gateways(last, endpoints, before, now_s), proxied=proxied))
                self.pools[key], self.refused[key] = name, reasons
                refused += (f"{key}: {message}" for _, message in reasons[:1])
            mixed = bool(local) and _has_other_traffic(pool, local, cluster.used)
            claims = tuple(ports.claims.get(name, ()))
            pods = tuple(sorted(sources.listed.get(name, ())))
            node_port = next(filter(None, (_check_node_port(each, cluster) for each in pool_members)), 0)
            yield name, PoolServices(tuple(local), mixed, claims, tuple(refused[:MAX_REFUSALS]), pods, node_port)

    def _with_gateways(
        self, last: LocalService, endpoints: Sequence[Endpoint], before: Mapping[tuple[str, str], float], now_s: float
    ) -> LocalService:
        """Return the stored entry `last` with the gateways that have `endpoints` now."""
        serving = [each for each in endpoints if each.version == span(last.address)[0]]
        ready, starting = {each.node for each in serving if each.ready}, set()
        for node in ready:
            key = last.address, node
            since_s = self._ready_s[key] = before.get(key, -inf if node in last.ready else now_s)
            if now_s < since_s + STARTING_S:
                starting.add(node)
                self.due_s = min(self.due_s, since_s + STARTING_S)
        return replace(
            last,
            ready=tuple(sorted(ready - starting)),
            starting=tuple(sorted(starting)),
            terminating=tuple(sorted({each.node for each in serving} - ready)),
        )


def _combined(
    pool: PoolSpec | None, services: PoolServices | None, chosen: PoolServices | None, closed: tuple[str, ...] | None
) -> PoolSpec | None:
    if pool is None:
        return None
    if chosen is not None:
        services = replace(services or PoolServices(), targets=chosen.targets, unprobed=chosen.unprobed)
        services = replace(services, watched=chosen.watched, in_use=chosen.in_use)
    return pool.with_services(services).with_closed(closed or ())


def _invalid_annotations(service: Service) -> list[Reason]:
    if not service.probe_interval or service.probe_interval_s is not None:
        return []
    allowed = f"'off', or {INTERVAL_S} to {MAX_INTERVAL_S} seconds as a plain number"
    return [("InvalidAnnotation", f"the annotation probe-interval is {service.probe_interval!r}; allowed: {allowed}")]


def _concerns_any_pool(service: Service) -> bool:
    return (
        service.local
        or service.dsr
        or service.outbound is not None
        or bool(service.restricted or _invalid_annotations(service))
    )


def _blocked_check_port(member: PoolMember, cluster: Cluster) -> int | None:
    """Return the port of the pool's health check, if the check goes to this Service and no source range admits it."""
    check = member.pool.health_check
    admitted = member.service.admits_unspecified if cluster.calico_ebpf else member.service.admits_check
    if check is None or check.address not in member.addresses or span(check.address)[0] in admitted:
        return None
    return check.port


def _check_node_port(member: PoolMember, cluster: Cluster) -> int | None:
    """If the Service's source ranges apply to the pool's health check, return the checked port's node port, or 0."""
    port = _blocked_check_port(member, cluster)
    return None if port is None else dict(member.service.restricted).get(port)


def _hides_checked_port(member: PoolMember, cluster: Cluster) -> bool:
    """Whether a blocked health check may go to one of the ports that were not read, and so gets no node port."""
    service, port = member.service, _blocked_check_port(member, cluster)
    return port is not None and service.more_ports and bool(service.restricted) and port not in dict(service.restricted)


def _index(pools: Iterable[PoolSpec]) -> PrefixIndex[str] | None:
    holders = {prefix: {pool.name} for pool in pools for prefix in pool.addresses}
    return PrefixIndex(holders) if holders else None


def _has_other_traffic(pool: PoolSpec, local: Iterable[LocalService], used: AddressesInUse) -> bool:
    """Return whether the pool has forwards, or addresses in use besides those of the Services `local`."""
    in_use = sum(used.count(span(prefix)) for prefix in pool.addresses)
    return bool(pool.forwards) or in_use > len({each.address for each in local})
