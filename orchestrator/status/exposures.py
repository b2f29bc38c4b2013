"""Lists where each forwarded port leads, and from which address each outbound source leaves."""

from collections.abc import Iterator, Sequence

from fsm.overlap import intersects, span
from fsm.records import PoolSpec
from fsm.records.forwarding import format_ports
from orchestrator.status.document import (
    ForwardStatus,
    NameStatus,
    OutboundStatus,
    PoolStatus,
    PortRuleStatus,
    RawStatus,
)
from orchestrator.status.names import address_of, with_address


def exposures(status: RawStatus) -> list[dict[str, str]]:
    """Return the `public` address and ports, the `target` and the `pool` of each forwarded port range in a status.

    One with a backup backend also has `backup`.
    """
    rows = []
    for pool in status["pools"]:
        mappings, forwards, names = _with_endpoint(status, pool), pool.get("forwards", ()), pool.get("names", ())
        backups = _paths(mappings, list(map(_to_backup, forwards)), names)
        for (public, target), (_, backup) in zip(_paths(mappings, forwards, names), backups, strict=True):
            row = {"public": public, "target": target, "pool": pool["name"]}
            rows.append(row if backup == target else row | {"backup": backup})
    return rows


def _to_backup(forward: ForwardStatus) -> ForwardStatus:
    port = forward.get("backup_port")
    return forward | {"to": forward.get("backup", ""), "to_port": port} if port else forward


def _with_endpoint(status: RawStatus, pool: PoolStatus) -> list[PortRuleStatus]:
    """Return the pool's port mappings. One without an address gets that of each server, if the IP versions match."""
    edges = [edge for edge in status.get("edges", ()) if edge["group"] == pool["group"]]
    endpoints = [edge.get("endpoint", "") for edge in edges if len(edges) == 1 or edge.get("independent")]
    return [
        each | {"address": address}
        for each in pool.get("port_mappings", ())
        for address in public_addresses(each["address"], endpoints, ipv6=":" in each["to"])
    ]


def public_addresses(address: str, endpoints: Sequence[str], *, ipv6: bool) -> list[str]:
    """Return where clients reach a port mapping of `address`. "" stands for edges whose address is not known."""
    return list(dict.fromkeys(address or (each if (":" in each) == ipv6 else "") for each in endpoints or [""]))


def _paths(
    mappings: Sequence[PortRuleStatus], forwards: Sequence[ForwardStatus], names: Sequence[NameStatus] = ()
) -> Iterator[tuple[str, str]]:
    """Yield (public, target) for each port mapping, and for each forward that clients reach without one."""
    for mapping in mappings:
        followed = [forward for forward in forwards if _leads_to(mapping, forward)]
        for forward in followed:
            first, last = max(mapping["port"], forward["port"]), min(mapping["end_port"], forward["end_port"])
            yield _public(mapping, first, last), _target(forward, first, last, names)
        if not followed:
            ports = mapping["port"], mapping["end_port"]
            yield _public(mapping, *ports), format_ports(mapping["to"], *ports)
    for forward in forwards:
        if not any(_leads_to(mapping, forward) for mapping in mappings):
            ports = forward["port"], forward["end_port"]
            yield _public(forward, *ports), _target(forward, *ports, names)


def _leads_to(mapping: PortRuleStatus, forward: ForwardStatus) -> bool:
    same = (mapping["to"], mapping["protocol"]) == (forward["address"], forward["protocol"])
    return same and mapping["port"] <= forward["end_port"] and forward["port"] <= mapping["end_port"]


def _public(rule: PortRuleStatus, first: int, last: int) -> str:
    return f"{format_ports(rule['address'] or 'edge', first, last)}/{rule['protocol']}"


def _target(forward: ForwardStatus, first: int, last: int, names: Sequence[NameStatus] = ()) -> str:
    shift = forward["to_port"] - forward["port"]
    address = address_of(names, forward["to"], 6 if ":" in forward["address"] else 4)
    return with_address(format_ports(forward["to"] or "gateway", first + shift, last + shift), address)


def outbound_sources(spec: PoolSpec) -> list[OutboundStatus]:
    edge = spec.outbound.edge if spec.outbound else ()
    public = {
        address: next((each.to for each in edge if intersects(span(each.source), span(address))), None)
        for address in {each.to for each in spec.outbound_sources}
    }
    return [{"source": x.source, "address": x.to, "public_address": public[x.to]} for x in spec.outbound_sources]
