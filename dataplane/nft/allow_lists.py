"""Builds the nftables rules that limit an edge's port mappings to their allowed clients. No I/O.

The chain ``allow_lists`` runs before DNAT. It checks packets to a filtered port, on its public address or its pool
address, and what a service sends from such a port outside a known flow, as after its flow was ended.

Each distinct filter has a chain for either direction, which returns or drops. Established flows pass at the first rule;
`dataplane.conntrack.edge_flows` ends those that a filter no longer allows.
"""

from collections.abc import Collection, Iterator, Sequence

from dataplane.nft.matches import address, arrives_at, ct_state, from_tunnel, not_hairpin, one_of, port, span, syn
from dataplane.nft.rules import Json, chain, is_, meta, prefix_of, regular_chains, rules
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
) -> tuple[list[Json], list[Json]]:
    """Return (chains, rules) for `mappings`, of which the first match counts. `source_nat` has the hairpin sources.

    A long list that is not among the table's `sets` allows nobody, or denies everybody. `lists` has its content.
    """
    restricted = [each for each in mappings if each.is_filtered]
    if not restricted:
        return [], []
    distinct = {_filter_of(each): each for each in restricted}
    names = {key: f"allow_{n}" for n, key in enumerate(distinct)}
    checks: list[list[Json]] = [[ct_state("established", "related"), {"accept": None}]]
    for each in restricted:
        name = names[_filter_of(each)]
        checks.append([*_at_pool_address(each, "d"), {"jump": {"target": name}}])
        checks.append([*_from_service(each), {"jump": {"target": f"{name}_out"}}])
    checks += not_hairpin(source_nat, interface_prefix)
    for each in mappings:
        if each.is_filtered:
            checks.append([*arrives_at(each), {"goto": {"target": names[_filter_of(each)]}}])
        elif each.address:  # it takes precedence over a restricted mapping of all addresses
            checks.append([*arrives_at(each), {"accept": None}])
    chains = [chain("allow_lists", "filter", "prerouting", Priority.ALLOW_LISTS)]
    listed = rules("allow_lists", checks)
    for key, each in distinct.items():
        name = names[key]
        chains += regular_chains(name, f"{name}_out")
        listed += rules(name, [*_hairpin(each, source_nat, interface_prefix, lists), *_drops(each, "saddr", sets)])
        listed += rules(f"{name}_out", _drops(each, "daddr", sets))
    return chains, listed


def gateway_list_rules(
    filters: Sequence[tuple[Sequence[str], Sequence[PortMapping]]], exempt: Sequence[str], sets: Collection[str]
) -> list[Json]:
    """Return a gateway's chains and rules that apply the lists of mappings to the packets from some tunnels.

    `filters` pairs the tunnels with one pool's mappings. They check every packet, so that a flow that has slipped in
    ends. A gateway cannot tell apart the mappings of one port of the pool, so there a client passes if any admits it.
    """
    accept: Json = {"accept": None}
    own_connection = [is_(meta("l4proto"), "tcp"), is_({"ct": {"key": "direction"}}, "reply"), accept]
    checks = [own_connection, *([is_(address(6 if ":" in x else 4, "saddr"), prefix_of(x)), accept] for x in exempt)]
    names: list[str] = []
    listed: list[Json] = []
    for devices, mappings in (each for each in filters if each[0]):
        tunnel = is_(meta("iifname"), one_of(sorted(devices)))
        for each in mappings:
            names.append(name := f"allow_{len(names)}")
            refusals = ([*rule[:-1], {"return": None}] for rule in _drops(each, "saddr", sets))
            listed += rules(name, [*refusals, [accept]])
            checks.append([tunnel, *_at_pool_address(each, "d"), {"jump": {"target": name}}])
        checks += ([tunnel, *_at_pool_address(each, "d"), {"drop": None}] for each in mappings)
    base = chain("allow_lists", "filter", "prerouting", Priority.ALLOW_LISTS)
    return [base, *regular_chains(*names), *rules("allow_lists", checks), *listed]


def _filter_of(mapping: PortMapping) -> object:
    return mapping.version, mapping.sources, mapping.deny, mapping.allow_lists, mapping.deny_lists


def _from_service(mapping: PortMapping) -> list[Json]:
    """Match what the service sends from its port, except to the edge itself or to open a TCP connection."""
    forwarded = is_({"fib": {"result": "type", "flags": ["daddr"]}}, "local", "!=")
    return [*_at_pool_address(mapping, "s"), *([syn("!=")] if mapping.protocol == "tcp" else []), forwarded]


def _at_pool_address(mapping: PortMapping, end: str) -> list[Json]:
    """Match the mapping's pool address and ports as a packet's source (`s`) or destination (`d`)."""
    ports = span(mapping.port, mapping.end_port)
    return [is_(address(mapping.version, f"{end}addr"), mapping.to), is_(port(mapping.protocol, f"{end}port"), ports)]


def _hairpin(
    mapping: PortMapping, source_nat: Sequence[SourceNat], interface_prefix: str, lists: Lists | None
) -> Iterator[list[Json]]:
    """Judge a pool's outbound connections by the public address that they are about to get."""
    for each in source_nat:
        if each.version == mapping.version:
            source = is_(address(each.version, "saddr"), prefix_of(each.source))
            verdict = "return" if each.to and mapping.allows(each.to, lists) else "drop"
            yield [from_tunnel(interface_prefix), source, {verdict: None}]


def _drops(mapping: PortMapping, field: str, sets: Collection[str]) -> Iterator[list[Json]]:
    def operands(prefixes: tuple[str, ...], refs: tuple[ListRef, ...]) -> list[object]:
        inline = [one_of([prefix_of(each) for each in merged(prefixes)])] if prefixes else []
        names = (set_name(each.digest, mapping.version) for each in refs)
        return [*inline, *(f"@{name}" for name in names if name in sets)]

    client = address(mapping.version, field)
    if any(each.ranges and set_name(each.digest, mapping.version) not in sets for each in mapping.deny_lists):
        yield [{"drop": None}]
        return
    for denied in operands(mapping.deny, mapping.deny_lists):
        yield [is_(client, denied), {"drop": None}]
    if mapping.sources or mapping.allow_lists:
        yield [*(is_(client, each, "!=") for each in operands(mapping.sources, mapping.allow_lists)), {"drop": None}]


def set_name(digest: str, version: int) -> str:
    return f"v{version}_{digest}"


def hairpin_sources(
    source_nat: Sequence[SourceNat], egress: Collection[str], two_way: Sequence[PublicPorts]
) -> tuple[SourceNat, ...]:
    """Return who may reach the mappings through a tunnel. Tenants have their public address already."""
    services = dict.fromkeys(SourceNat(each.pool, each.public) for each in two_way)
    return *source_nat, *services, *(SourceNat(prefix, prefix.partition("/")[0]) for prefix in sorted(egress))
