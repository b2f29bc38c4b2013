"""Chooses the few Services of each pool that edges probe. No I/O."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import islice
from math import inf

from fsm.derived import changed_keys
from fsm.overlap import span
from fsm.records import PoolSpec
from fsm.records.service_probes import INTERVAL_S, MAX_TARGETS, ServiceTarget
from fsm.records.services import PoolServices
from orchestrator.kube.api.informer import ObjectKey
from orchestrator.kube.inputs.endpoints import Endpoint
from orchestrator.kube.services.in_use import AddressesInUse
from orchestrator.kube.services.service import Service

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


class TargetSelector:
    """Keeps each pool's choice until one of its addresses is reported as `changed`."""

    def __init__(self) -> None:
        self.changed: set[str] = set()
        self.changed_namespaces: set[str] = set()
        """Those whose NetworkPolicies have changed."""
        self._updated_s = -UPDATE_INTERVAL_S
        self._pools: Mapping[str, PoolSpec] = {}
        self._context: object = None
        self._inputs: dict[str, tuple[tuple[str, ...], frozenset[str], bool]] = {}
        self._chosen: dict[str, PoolServices] = {}

    @property
    def due_s(self) -> float:
        """When `select` must be called again, to take up `changed`."""
        return self._updated_s + UPDATE_INTERVAL_S if self.changed or self.changed_namespaces else inf

    def select(
        self, pools: Iterable[PoolSpec], gateways: Mapping[str, Collection[str]], cluster: Candidates, now_s: float
    ) -> dict[str, PoolServices]:
        """Return the `targets` and `unprobed` of each pool, or of the last with its name. `gateways` is by group."""
        changed = AddressesInUse()
        if is_due := now_s >= self.due_s:
            local = (x for key, x in cluster.services.items() if x.local and key[0] in self.changed_namespaces)
            changed.update("", frozenset(), frozenset(self.changed).union(*(each.addresses for each in local)))
            self.changed, self.changed_namespaces, self._updated_s = set(), set(), now_s
        nodes = {group: frozenset(names) for group, names in gateways.items()}
        before, self._pools = self._pools, {pool.name: pool for pool in pools}
        context = nodes, cluster.calico_ebpf
        names = {*before, *self._pools} if is_due or context != self._context else changed_keys(before, self._pools)
        self._context = context
        for name in names:
            if (pool := self._pools.get(name)) is None:
                del self._inputs[name], self._chosen[name]
                continue
            inputs = pool.addresses, nodes.get(pool.gateway_ref, frozenset()), cluster.calico_ebpf
            if inputs != self._inputs.get(name) or any(changed.count(span(prefix)) for prefix in pool.addresses):
                self._inputs[name], self._chosen[name] = inputs, _choose(*inputs[:2], cluster)
        return self._chosen.copy()


def _choose(prefixes: tuple[str, ...], gateways: Collection[str], cluster: Candidates) -> PoolServices:
    """Prefer Services that must answer through any gateway, and then different Services to several ports of one."""
    targets, missing = list[ServiceTarget](), []
    for version in (4, 6):
        holders = (each for p in prefixes if span(p)[0] == version for each in cluster.used.holders(span(p)))
        keys = ((address, name.partition("/")[::2]) for address, names in holders for name in names)
        found = [(a, cluster.services[key]) for a, key in islice(keys, MAX_CANDIDATES) if key in cluster.services]
        ranked = [
            ((bool(target.source_filter), target.interval_s, service.local, position), target)
            for address, service in found
            for position, target in enumerate(_targets(service, address, gateways, cluster))
        ]
        best = [target for _, target in sorted(ranked, key=lambda pair: pair[0])[:MAX_TARGETS]]
        targets += (each for each in best if each.interval_s == best[0].interval_s)  # an edge may stay with any of them
        if found and not ranked:
            missing.append((version, all(service.probe_interval_s == 0 for _, service in found)))
    if not missing:
        return PoolServices(targets=tuple(targets))
    version, disabled = missing[0]
    reason = "their probe is turned off" if disabled else "none has both a TCP port and a ready endpoint"
    return PoolServices(targets=tuple(targets), unprobed=f"over IPv{version}, {reason}" if targets else reason)


def _targets(service: Service, address: str, gateways: Collection[str], cluster: Candidates) -> Iterator[ServiceTarget]:
    head, version = service.metadata, span(address)[0]
    nodes = {x.node for x in cluster.endpoints((head.namespace, head.name)) if x.ready and x.version == version}
    local = tuple(sorted(nodes.intersection(gateways))) if service.local else ()
    if service.probe_interval_s == 0 or not (local if service.local else nodes):
        return
    interval_s = service.probe_interval_s or (EXTERNAL_INTERVAL_S if "" in nodes else INTERVAL_S)
    # Otherwise clients are masqueraded, so that a NetworkPolicy cannot tell them from the probe.
    policies = cluster.policies.get(head.namespace, 0) if service.local and not cluster.calico_ebpf else 0
    checksum = policies ^ (0 if version in service.admits_all else service.ranges_checksum)
    has_udp = any(protocol == "udp" for protocol, _ in service.ports)
    for port in islice((port for protocol, port in service.ports if protocol == "tcp"), MAX_TARGETS):
        yield ServiceTarget(service.key, address, port, interval_s, f"{checksum:x}" if checksum else "", has_udp, local)
