"""What clients expect at a server's address, and what its edge's reports say about each of these services."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from functools import lru_cache

from fsm.health.availability import blocks
from fsm.health.skipped import ALL_ADDRESSES, NO_FAMILY
from fsm.records import EdgePoolReport, EdgeReport, PathFault, PoolSpec
from fsm.records.forwarding import digest, unfiltered_digest
from fsm.types import Probe


@dataclass(frozen=True, slots=True)
class Service:
    """Ports that every server exposes, such as `443/tcp`. Without `ports`, it stands for a whole IP version."""

    version: int
    ports: str = ""
    pool: str = ""
    pool_address: str = ""
    digest: str = ""
    """What an edge reports once it has applied the pool's port mappings."""
    restricted: bool = False
    """Whether a list or a limit may drop another server's probe."""
    unfiltered: str | None = None
    """`digest` without the lists and limits. A server that is slower to load a list still serves its clients."""

    @property
    def name(self) -> str:
        if not self.ports:
            return f"IPv{self.version}"
        return self.ports if self.version == 4 else f"{self.ports} over IPv6"

    def is_among(self, ports: Collection[str]) -> bool:
        """Return whether a client of these ports or ranges uses this service. No ports mean all."""
        if not ports or not self.ports:
            return True
        first, last, protocol = parse_ports(self.ports)
        return any(low <= last and first <= high and other == protocol for low, high, other in map(parse_ports, ports))


def parse_ports(text: str) -> tuple[int, int, str]:
    """Return the first port, the last port and the protocol of `443/tcp` or `5000-5010/udp`."""
    numbers, protocol = text.split("/")
    ends = numbers.split("-")
    return int(ends[0]), int(ends[-1]), protocol


def services_of(pools: Iterable[PoolSpec]) -> tuple[Service, ...]:
    """Return the services of one group's pools. A port of a particular address is not expected at every server."""
    pools = [pool for pool in pools if not pool.deleted]
    found = []
    for pool in pools:
        applied = digest(pool.port_mappings, pool.proxy_neighbors, pool.source_nat)
        unfiltered = unfiltered_digest(pool.port_mappings, pool.proxy_neighbors, pool.source_nat)
        for each in (mapping for mapping in pool.port_mappings if not mapping.address):
            restricted = each.is_filtered or each.is_limited
            found.append(Service(each.version, each.label, pool.name, each.to, applied, restricted, unfiltered))
    in_use = {6 if ":" in prefix else 4 for pool in pools for prefix in pool.addresses} or {4, 6}
    without_ports = in_use - {service.version for service in found}
    return *found, *map(Service, sorted(without_ports))


@lru_cache(maxsize=64)
def failing(services: tuple[Service, ...], faults: tuple[PathFault, ...]) -> Mapping[str, PathFault]:
    """Return the fault that certainly stops each service, if there is one."""
    # A missing family comes last and so wins, because it explains every other fault of that family.
    ordered = sorted(faults, key=lambda fault: fault.kind == NO_FAMILY)
    return {service.name: fault for fault in ordered for service in services if _stops(fault, service)}


def _stops(fault: PathFault, service: Service) -> bool:
    if fault.mapping and fault.mapping != service.ports:
        return False
    if service.ports:
        return blocks(fault, [service.pool_address])
    return fault.certain and (not fault.prefixes or ALL_ADDRESSES[service.version] in fault.prefixes)


def unproved(services: Iterable[Service], edge: EdgeReport, pools: Mapping[str, EdgePoolReport]) -> dict[str, str]:
    """Return what is missing for each service whose path from the edge to a gateway is not proved."""
    found = {}
    for service in (each for each in services if each.ports):
        pool = pools.get(service.pool)
        if pool is None or (pool.mapped != service.digest and pool.unfiltered != service.unfiltered):
            found[service.name] = "its port mapping is not applied"
        elif not pool.installed or (owner := pool.owner or "") not in edge.gateways:
            found[service.name] = "its pool has no route"
        else:
            path = edge.gateways[owner].for_family(f"ipv{service.version}")
            if path.probe not in (Probe.PASSING, Probe.DOUBTFUL) or path.new_connections == Probe.FAILING:
                found[service.name] = f"the probes of {owner} do not pass"
    return found
