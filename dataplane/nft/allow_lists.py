"""Builds the nftables rules that limit an edge's port mappings to their allowed clients. No I/O.

``allow_lists``      before DNAT, checks packets to a restricted port, on its public address or its pool address
``allow_lists_out``  checks what a service sends from such a port outside a known flow, as after its flow was ended

Each distinct list has a chain with one interval set for either direction, which returns or drops. Established flows
skip the check; `dataplane.conntrack.edge_flows` ends those that a list no longer allows.
"""

from collections.abc import Iterator, Sequence

from dataplane.nft.matches import address, arrives_at, ct_state, from_tunnel, not_hairpin, one_of, port, span, syn
from dataplane.nft.rules import Json, chain, is_, prefix_of, regular_chains, rules
from fsm._numbers import Priority
from fsm.records.forwarding import PortMapping, merged
from fsm.records.outbound import SourceNat


def allow_list_rules(
    mappings: Sequence[PortMapping], source_nat: Sequence[SourceNat], interface_prefix: str
) -> tuple[list[Json], list[Json]]:
    """Return (chains, rules) for `mappings`, of which the first match counts. `source_nat` has the hairpin sources."""
    restricted = [each for each in mappings if each.sources]
    if not restricted:
        return [], []
    names = {sources: f"allow_{n}" for n, sources in enumerate(dict.fromkeys(each.sources for each in restricted))}
    known: list[Json] = [ct_state("established", "related"), {"accept": None}]
    inbound, outbound = [known], [known, [syn("=="), {"accept": None}]]
    for each in restricted:
        name = names[each.sources]
        inbound.append([*_at_pool_address(each, "d"), {"jump": {"target": name}}])
        outbound.append([*_at_pool_address(each, "s"), {"jump": {"target": f"{name}_out"}}])
    inbound += not_hairpin(source_nat, interface_prefix)
    for each in mappings:
        if each.sources:
            inbound.append([*arrives_at(each), {"goto": {"target": names[each.sources]}}])
        elif each.address:  # it takes precedence over a restricted mapping of all addresses
            inbound.append([*arrives_at(each), {"accept": None}])
    chains = [
        chain("allow_lists", "filter", "prerouting", Priority.ALLOW_LISTS),
        chain("allow_lists_out", "filter", "forward", Priority.FILTER),
    ]
    listed = [*rules("allow_lists", inbound), *rules("allow_lists_out", outbound)]
    for sources, each in {each.sources: each for each in restricted}.items():
        name = names[sources]
        chains += regular_chains(name, f"{name}_out")
        listed += rules(name, [*_hairpin(each, source_nat, interface_prefix), _drop_others(each, "saddr")])
        listed += rules(f"{name}_out", [_drop_others(each, "daddr")])
    return chains, listed


def _at_pool_address(mapping: PortMapping, end: str) -> list[Json]:
    """Match the mapping's pool address and ports as a packet's source (`s`) or destination (`d`)."""
    ports = span(mapping.port, mapping.end_port)
    return [is_(address(mapping.version, f"{end}addr"), mapping.to), is_(port(mapping.protocol, f"{end}port"), ports)]


def _hairpin(mapping: PortMapping, source_nat: Sequence[SourceNat], interface_prefix: str) -> Iterator[list[Json]]:
    """Judge a pool's outbound connections by the public address that they are about to get."""
    for each in source_nat:
        if each.version == mapping.version:
            source = is_(address(each.version, "saddr"), prefix_of(each.source))
            verdict = "return" if each.to and mapping.allows(each.to) else "drop"
            yield [from_tunnel(interface_prefix), source, {verdict: None}]


def _drop_others(mapping: PortMapping, field: str) -> list[Json]:
    allowed = one_of([prefix_of(each) for each in merged(mapping.sources)])
    return [is_(address(mapping.version, field), allowed, "!="), {"drop": None}]
