"""Builds the nftables rules that limit an edge's port mappings to their allowed clients. No I/O.

The chain ``allow_lists`` runs before DNAT. It checks packets to a filtered port, on its public address or its pool
address, and what a service sends from such a port outside a known flow, as after its flow was ended.

Each distinct filter has a chain for either direction, which returns or drops. Established flows pass at the first rule;
`dataplane.conntrack.edge_flows` ends those that a filter no longer allows.
"""

from collections.abc import Collection, Iterator, Sequence

from dataplane.nft.matches import (
    NOT_OPENING,
    any_tunnel,
    arrives_at,
    destination,
    destination_ports,
    family,
    not_hairpin,
    source,
    source_ports,
)
from dataplane.nft.rules import Chain, base_chain
from dataplane.nft.syntax import addresses, interfaces, rule
from fsm.numbers import Priority
from fsm.records.address_lists import ListRef, Lists
from fsm.records.forwarding import PortMapping, merged
from fsm.records.outbound import SourceNat
from fsm.records.two_way import PublicPorts


def allow_list_rules(
    mappings: Sequence[PortMapping],
    source_nat: Sequence[SourceNat],
    interface_prefix: str,
    lists: Lists | None = None,
    sets: Collection[str] = (),
) -> list[Chain]:
    """Return the chains for `mappings`, of which the first match counts. `source_nat` has the hairpin sources.

    A long list that is not among the table's `sets` allows nobody, or denies everybody. `lists` has its content.
    """
    restricted = [each for each in mappings if each.is_filtered]
    if not restricted:
        return []
    distinct = {_filter_of(each): each for each in restricted}
    names = {key: f"allow_{n}" for n, key in enumerate(distinct)}
    checks = ["ct state established,related accept"]
    for each in restricted:
        name = names[_filter_of(each)]
        checks += f"{_to_service(each)} jump {name}", f"{_from_service(each)} jump {name}_out"
    checks += not_hairpin(source_nat, interface_prefix)
    for each in mappings:
        if each.is_filtered:
            checks.append(f"{arrives_at(each)} goto {names[_filter_of(each)]}")
        elif each.address:  # it takes precedence over a restricted mapping of all addresses
            checks.append(f"{arrives_at(each)} accept")
    chains = [base_chain("allow_lists", "filter", "prerouting", Priority.ALLOW_LISTS, checks)]
    for key, each in distinct.items():
        hairpin = _hairpin(each, source_nat, interface_prefix, lists)
        chains.append(Chain(names[key], [*hairpin, *_refusals(each, "saddr", sets, "drop")]))
        chains.append(Chain(f"{names[key]}_out", [*_refusals(each, "daddr", sets, "drop")]))
    return chains


def gateway_list_rules(
    filters: Sequence[tuple[Sequence[str], Sequence[PortMapping]]], exempt: Sequence[str], sets: Collection[str]
) -> list[Chain]:
    """Return a gateway's chains that apply the lists of mappings to the packets from some tunnels.

    `filters` pairs the tunnels with one pool's mappings. They check every packet, so that a flow that has slipped in
    ends. A gateway cannot tell apart the mappings of one port of the pool, so there a client passes if any admits it.
    """
    checks = ["meta l4proto tcp ct direction reply accept", *(f"{source(prefix)} accept" for prefix in exempt)]
    chains: list[Chain] = []
    for devices, mappings in (each for each in filters if each[0]):
        from_tunnel = f"iifname {interfaces(devices)}"
        for each in mappings:
            name = f"allow_{len(chains)}"
            chains.append(Chain(name, [*_refusals(each, "saddr", sets, "return"), "accept"]))
            checks.append(f"{from_tunnel} {_to_service(each)} jump {name}")
        checks += (f"{from_tunnel} {_to_service(each)} drop" for each in mappings)
    return [base_chain("allow_lists", "filter", "prerouting", Priority.ALLOW_LISTS, checks), *chains]


def _filter_of(mapping: PortMapping) -> object:
    return mapping.version, mapping.sources, mapping.deny, mapping.allow_lists, mapping.deny_lists


def _to_service(mapping: PortMapping) -> str:
    return f"{destination(mapping.to)} {destination_ports(mapping.protocol, mapping.port, mapping.end_port)}"


def _from_service(mapping: PortMapping) -> str:
    """Match what the service sends from its port, except to the edge itself or to open a TCP connection."""
    ports = source_ports(mapping.protocol, mapping.port, mapping.end_port)
    return rule(source(mapping.to), ports, NOT_OPENING if mapping.protocol == "tcp" else "", "fib daddr type != local")


def _hairpin(
    mapping: PortMapping, source_nat: Sequence[SourceNat], interface_prefix: str, lists: Lists | None
) -> Iterator[str]:
    """Judge a pool's outbound connections by the public address that they are about to get."""
    for each in source_nat:
        if each.version == mapping.version:
            verdict = "return" if each.to and mapping.allows(each.to, lists) else "drop"
            yield f"iifname {any_tunnel(interface_prefix)} {source(each.source)} {verdict}"


def _refusals(mapping: PortMapping, field: str, sets: Collection[str], verdict: str) -> Iterator[str]:
    """Yield the rules that give `verdict` to the clients that are not allowed, whose address is in `field`."""

    def operands(prefixes: tuple[str, ...], refs: tuple[ListRef, ...]) -> list[str]:
        inline = [addresses(merged(prefixes))] if prefixes else []
        names = (set_name(each.digest, mapping.version) for each in refs)
        return [*inline, *(f"@{name}" for name in names if name in sets)]

    client = f"{family(mapping.version)} {field}"
    if any(each.ranges and set_name(each.digest, mapping.version) not in sets for each in mapping.deny_lists):
        yield verdict
        return
    for denied in operands(mapping.deny, mapping.deny_lists):
        yield f"{client} {denied} {verdict}"
    if mapping.sources or mapping.allow_lists:
        yield rule(*(f"{client} != {allowed}" for allowed in operands(mapping.sources, mapping.allow_lists)), verdict)


def set_name(digest: str, version: int) -> str:
    return f"v{version}_{digest}"


def hairpin_sources(
    source_nat: Sequence[SourceNat], egress: Collection[str], two_way: Sequence[PublicPorts]
) -> tuple[SourceNat, ...]:
    """Return who may reach the mappings through a tunnel. Tenants have their public address already."""
    services = dict.fromkeys(SourceNat(each.pool, each.public) for each in two_way)
    return *source_nat, *services, *(SourceNat(prefix, prefix.partition("/")[0]) for prefix in sorted(egress))
