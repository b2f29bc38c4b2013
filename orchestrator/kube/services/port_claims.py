"""Assigns ports of the edges' own address to the Services of pools with `sharedPorts`. No I/O."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from fsm.records import PoolSpec
from fsm.records.claims import release_command
from fsm.records.cluster import PortClaim
from fsm.records.forwarding import PortMapping, format_ports
from fsm.text import name_list
from orchestrator.kube.services.claims import KeptPorts, Port, holdings
from orchestrator.kube.services.service import MAX_PORTS, Service
from orchestrator.kube.services.service_annotations import Reason

MAX_CLAIMS = 256
"""Derived mappings per pool. Each is an nftables rule on the edge, and part of every routing command for the pool."""


@dataclass(frozen=True, slots=True)
class PoolMember:
    """A Service with its addresses in one pool."""

    service: Service
    pool: PoolSpec
    addresses: tuple[str, ...]

    @property
    def seniority(self) -> tuple[str, str]:
        """A sort key that puts the oldest Service first."""
        return self.service.created, self.service.key


@dataclass(slots=True)
class Assignment:
    """The granted claims by pool, and the reasons for the denied ones by pool and Service."""

    claims: dict[str, list[PortClaim]] = field(default_factory=dict)
    denied: dict[tuple[str, str], list[Reason]] = field(default_factory=dict)


def assign(
    members: Iterable[PoolMember],
    fixed: Iterable[PoolSpec],
    stored: Mapping[str, PoolSpec],
    kept: KeptPorts | None = None,
) -> Assignment:
    """Decide which of their ports the Services `members` get. Each port is decided separately.

    The port mappings of the pools `fixed` take precedence. Then a port stays with the Service that has it according to
    the specs in etcd (`stored`) or had it when it vanished (`kept`), and a free one goes to the oldest Service.
    """
    mapped: dict[str, list[tuple[str, PortMapping]]] = {}
    for pool in fixed:
        mapped.setdefault(pool.gateway_ref, []).extend((pool.name, each) for each in pool.port_mappings)
    kept = kept or KeptPorts()
    held = holdings(stored.values()) | kept.preferred
    requests = [
        (member, (member.pool.gateway_ref, *port))
        for member in sorted(members, key=lambda each: each.seniority)
        for port in member.service.ports
    ]
    requests.sort(key=lambda request: (request[0].service.key, request[1]) not in held)
    result, holders = Assignment(), dict[Port, str]()
    for member, port in requests:
        key, claims = member.service.key, result.claims.setdefault(member.pool.name, [])
        reason = _forbidden(member, port, mapped.get(port[0], ())) or _unavailable(member, port, holders, len(claims))
        if reason is None and (key, port) not in held and (owner := kept.withheld.get(port)):
            text = f"port {port[2]}/{port[1]} is kept for the Service {owner}, which the cluster has lost"
            reason = "PortTaken", f"{text}; restore it, or run {release_command(f'Service/{owner}')}"
        if reason is not None:
            result.denied.setdefault((member.pool.name, key), []).append(reason)
            continue
        holders[port] = key
        claims += (PortClaim(key, PortMapping("", port[1], port[2], port[2], to)) for to in member.addresses)
    for claims in result.claims.values():
        claims.sort(key=lambda each: (each.mapping.port, each.mapping.protocol, each.mapping.to))
    return result


def _forbidden(member: PoolMember, port: Port, mapped: Sequence[tuple[str, PortMapping]]) -> Reason | None:
    """Return why the administrator's manifests deny the Service this port, or None."""
    (_, protocol, number), pool = port, member.pool
    if not any(each.includes(protocol, number) for each in pool.shared_ports):
        ranges = (f"{format_ports('', each.port, each.end_port)}/{each.protocol}" for each in pool.shared_ports)
        allowed = name_list(ranges)
        return "PortNotAllowed", f"port {number}/{protocol} is not in sharedPorts of EIPPool {pool.name} ({allowed})"
    holder = next((name for name, each in mapped if each.protocol == protocol and number in each.ports), None)
    return ("PortTaken", f"port {number}/{protocol} is in portMappings of EIPPool {holder}") if holder else None


def _unavailable(member: PoolMember, port: Port, holders: Mapping[Port, str], claims: int) -> Reason | None:
    """Return why other Services leave no room for this port, or None. The pool has `claims` mappings so far."""
    label = f"port {port[2]}/{port[1]}"
    if holders.get(port, member.service.key) != member.service.key:
        return "PortTaken", f"{label} belongs to the Service {holders[port]}"
    if claims + len(member.addresses) > MAX_CLAIMS:
        return "TooManyPorts", f"{label} exceeds the {MAX_CLAIMS} shared ports of EIPPool {member.pool.name}"
    return None


def excess_port_reasons(service: Service) -> list[Reason]:
    return [("TooManyPorts", f"only its first {MAX_PORTS} ports can be shared")] if service.more_ports else []
