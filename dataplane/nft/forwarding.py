"""Builds the nftables NAT rules of port forwarding on edges and gateways, and an edge's source NAT. No I/O.

An edge forwards to pool addresses, and a gateway to services. The source NAT gives a pool's outbound connections a
public address.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from ipaddress import ip_address, ip_network
from itertools import pairwise

from dataplane.nft.allow_lists import allow_list_rules, hairpin_sources
from dataplane.nft.matches import address, arrives_at, family, from_tunnel, not_hairpin, one_of, port, span, syn
from dataplane.nft.rules import Json, chain, is_, meta, prefix_of, rules, ruleset_of
from dataplane.nft.two_way import edge_rules
from fsm import overlap
from fsm.numbers import Dnat, Mark, Priority, Snat
from fsm.records.forwarding import Forward, PortMapping, PortRule
from fsm.records.outbound import INTERNAL_NETWORKS, SourceNat
from fsm.records.two_way import PublicPorts, covers

_ORIGINAL_PORT: Json = {"ct": {"key": "proto-dst", "dir": "original"}}
TRANSLATING_MARK = Mark.LEAK_GUARD
_MAX_HASHED = 256


def mapping_rules(
    mappings: Sequence[PortMapping],
    interface_prefix: str,
    source_nat: Sequence[SourceNat] = (),
    own: Collection[str] = (),
    connected: Collection[int] = (),
    egress: Collection[str] = (),
    *,
    with_filters: bool = True,
    two_way: Sequence[PublicPorts] = (),
) -> str | None:
    """Render an edge's rules that DNAT incoming and locally generated traffic to pool addresses, with its allow-lists.

    The first matching rule wins. The outbound connections in `source_nat` get their public address, and reach the
    mappings like any client, as do tenants' from the host prefixes in `egress`. `own` lists the edge's addresses. On
    the TCP ports `connected`, only a SYN starts a translation, because the edge has connections of its own there that
    conntrack may not have seen yet. Datagrams from the ports in `two_way` are treated like outbound connections.
    """
    chains, listed = source_nat_rules(source_nat, mappings, own, interface_prefix)
    if mappings:
        dnat_rules = [[*arrives_at(mapping), _dnat(mapping)] for mapping in mappings]
        if connected:
            dnat_rules.insert(0, [is_(port("tcp", "dport"), one_of(sorted(connected))), syn("!="), {"accept": None}])
        hooks = {"mappings": "prerouting", "mappings_output": "output"}
        hairpin = hairpin_sources(source_nat, egress, two_way)
        filters, filter_rules = allow_list_rules(mappings if with_filters else (), hairpin, interface_prefix)
        reverse_chains, reverse_rules = edge_rules(two_way, interface_prefix)
        chains += reverse_chains
        listed += reverse_rules
        chains += [*(chain(name, "nat", hook, Dnat.FORWARDS) for name, hook in hooks.items()), *filters]
        listed += rules("mappings", [*not_hairpin(hairpin, interface_prefix), *dnat_rules])
        listed += [*rules("mappings_output", dnat_rules), *filter_rules]
    return ruleset_of(chains, listed) if chains else None


def marking_rules(prefixes: Sequence[str], bit: int = TRANSLATING_MARK) -> str:
    """Render an edge's rules that set the leak guard's mark `bit` for `prefixes`, which must not overlap.

    Packets to them get it too, for a firewall that checks their reverse path in its forward chain.
    """
    mark = _assign(meta("mark"), {"|": [meta("mark"), bit]})
    listed: list[list[Json]] = []
    for version in (4, 6):
        if same := _operands([each for each in prefixes if (":" in each) == (version == 6)]):
            source, destination = (is_(address(version, side), one_of(same)) for side in ("saddr", "daddr"))
            listed += [[source, mark, {"accept": None}], [destination, mark]]
    base = chain("source_nat_mark", "filter", "prerouting", Priority.GUARDS)
    return ruleset_of([base], rules("source_nat_mark", listed))


def _operands(prefixes: Sequence[str]) -> list[object]:
    """List small prefixes by address: the kernel hashes a set without ranges, which takes half as long."""
    networks = list(map(ip_network, prefixes))
    if len(networks) > 1 and sum(each.num_addresses for each in networks) <= _MAX_HASHED:
        return [str(each) for network in networks for each in network]
    return list(map(prefix_of, prefixes))


def forward_rules(
    forwards: Sequence[Forward],
    local: Collection[Forward] = (),
    nat_ports: Mapping[Forward, range] | None = None,
    lan_subnets: Collection[str] = (),
    unmapped: Collection[str] = (),
) -> str | None:
    """Render a gateway's rules that DNAT ports of pool addresses to services, and masquerade where configured.

    A service on the gateway itself always sees the client's address, because local delivery skips postrouting.

    The forwards in `local` go to an address of the gateway, where a container's port may be published by DNAT. A
    connection gets only one DNAT, so the first packet is merely rewritten, to look like one from the LAN. If another
    program's rule then translates it, conntrack joins the pool address directly to the container. Otherwise a last
    chain adds our DNAT, or drops the packet if the gateway has lost the address, which another device may now have.

    The gateway's own connections are translated too, because through the edge they would return to the owner from its
    own address. That leaves out private addresses that are not in `unmapped`, to which only an edge's DNAT leads.

    `nat_ports` limits the source ports after masquerading, for the forwards that it lists. Clients in `lan_subnets` are
    always masqueraded, as are those at home that connect to the server's IPv6 address.
    """
    if not forwards:
        return None
    masqueraded = list(_masquerade_all(forwards, nat_ports or {}))
    known = [each for each in forwards if each.address in unmapped or not covers(INTERNAL_NETWORKS, each.address)]
    chains, listed = _dnat_chains("forwards", "prerouting", forwards, local)
    own_chains, own_rules = _dnat_chains("own_forwards", "output", known, local) if known else ([], [])
    if from_lan := list(_from_lan([x for x in forwards if not x.masquerade and x not in local], lan_subnets)):
        chains.append(chain("lan_clients", "nat", "postrouting", Snat.LAN_CLIENTS))
    return ruleset_of(
        [*chains, *own_chains, chain("forwards_out", "nat", "postrouting", Snat.FORWARDS)],
        [*listed, *own_rules, *rules("lan_clients", from_lan), *rules("forwards_out", masqueraded)],
    )


def _from_lan(forwards: Sequence[Forward], lan_subnets: Collection[str]) -> Iterator[list[Json]]:
    """Yield at most one rule for each IP version, since every new connection passes them."""
    for version in (4, 6):
        subnets = [prefix_of(each) for each in overlap.aggregate(lan_subnets) if (":" in each) == (version == 6)]
        pool_addresses = sorted({each.address for each in forwards if each.version == version})
        if subnets and pool_addresses:
            source = is_(address(version, "saddr"), one_of(subnets))
            yield [source, is_(_original_destination(version), one_of(pool_addresses)), {"masquerade": None}]


def _dnat_chains(
    name: str, hook: str, forwards: Sequence[Forward], local: Collection[Forward]
) -> tuple[list[Json], list[Json]]:
    """Return the chains and the rules that translate `forwards` on one hook."""
    first = [rule for each in forwards for rule in _arriving(each, local=each in local)]
    lost: list[Json] = [is_({"fib": {"result": "type", "flags": ["daddr"]}}, "local", "!="), {"drop": None}]
    last = [
        [*_after_translation(each), *action]
        for each in forwards
        if each in local
        for action in (lost, *_dnat_as_rewritten(each))
    ]
    chains = [chain(name, "nat", hook, Dnat.FORWARDS)]
    if last:
        chains.append(chain(f"{name}_local", "nat", hook, Dnat.LOCAL_FORWARDS))
    return chains, [*rules(name, first), *rules(f"{name}_local", last)]


def _masquerade_all(forwards: Sequence[Forward], limits: Mapping[Forward, range]) -> Iterator[list[Json]]:
    """Single ports of one host share their rules, because every new connection passes them all.

    A shared rule matches any of its pool addresses with any of its ports. So it has only the addresses whose ports to
    that host are all treated alike.
    """
    by_address: dict[tuple[str, str, str], list[Forward]] = {}
    for each in forwards:
        by_address.setdefault((each.address, each.protocol, each.to), []).append(each)
    shared: dict[object, list[Forward]] = {}
    for same in by_address.values():
        ports = limits.get(same[0])
        if all(each.masquerade and each.port == each.end_port and limits.get(each) == ports for each in same):
            shared.setdefault((same[0].protocol, same[0].to, ports), []).extend(same)
        else:
            shared |= {each: [each] for each in same if each.masquerade}
    for same in shared.values():
        yield from _masquerade(same, limits.get(same[0]))


def _masquerade(same: Sequence[Forward], ports: range | None) -> Iterator[list[Json]]:
    if ports:  # a client with a privileged port keeps one, because NFS servers check that
        source = is_(port(same[0].protocol, "sport"), ports[0], ">=")
        # A busy client's consecutive ports would form a block in which the kernel finds none for others, so it would
        # reuse one that the service has in TIME_WAIT. Two flags, because nft's versions list a single one differently.
        scattered = {"port": span(ports[0], ports[-1]), "flags": ["random", "fully-random"]}
        yield [*_after_translation(*same), source, {"masquerade": scattered}]
    yield [*_after_translation(*same), {"masquerade": None}]


def _after_translation(*same: Forward) -> list[Json]:
    """Several forwards must be single ports with one protocol and host."""
    rule, addresses = same[0], sorted({each.address for each in same}, key=overlap.span)
    ports = sorted({(each.to_port, each.translated(each.end_port)) for each in same})
    return [
        is_(_original_destination(rule.version), one_of(addresses)),
        is_(_destination(rule), rule.to),
        is_(_port(rule), one_of([span(*each) for each in ports])),
    ]


def _arriving(rule: Forward, *, local: bool) -> Iterator[list[Json]]:
    if not local:
        yield [*arrives_at(rule), _dnat(rule)]
        return
    changes = [_assign(_destination(rule), rule.to)]
    if rule.to_port != rule.port:
        changes.append(_assign(_port(rule), _translated_port(rule)))
    for statements in _keeping_no_checksum(rule, changes):
        yield [*arrives_at(rule), *statements, {"accept": None}]


def _keeping_no_checksum(rule: Forward, changes: list[Json]) -> Iterator[list[Json]]:
    """Yield alternatives that make `changes`. With a UDP port, nft would adjust a checksum of 0, which means "none"."""
    if (rule.protocol, rule.version) == ("udp", 4) and rule.to_port != rule.port:
        checksum = {"payload": {"protocol": "udp", "field": "checksum"}}
        yield [is_(checksum, 0), *changes, _assign(checksum, 0)]
    yield changes


def _dnat_as_rewritten(rule: Forward) -> Iterator[list[Json]]:
    """Restore the destination first.

    Writing an IPv6 address, or a UDP port with Debian 13's nft, leaves a wrong receive checksum until it is undone.
    """
    restore = _assign(_destination(rule), rule.address)
    if rule.protocol != "udp":
        yield [restore, {"dnat": {"family": family(rule.version), "addr": rule.to, "port": _port(rule)}}]
        return
    changes = [restore] if rule.to_port == rule.port else [restore, _assign(_port(rule), _ORIGINAL_PORT)]
    for statements in _keeping_no_checksum(rule, changes):
        yield [is_(_ORIGINAL_PORT, span(rule.port, rule.end_port)), *statements, _dnat(rule)]


def _assign(key: Json, value: object) -> Json:
    return {"mangle": {"key": key, "value": value}}


def _dnat(rule: PortRule) -> Json:
    target: Json = {"family": family(rule.version), "addr": rule.to}
    if rule.translated(rule.port) != rule.port:
        target["port"] = _translated_port(rule)
    return {"dnat": target}


def _translated_port(rule: PortRule) -> Json | int:
    # Given a range, the kernel would pick any port of it.
    pairs = [[number, rule.translated(number)] for number in rule.ports]
    return pairs[0][1] if len(pairs) == 1 else {"map": {"key": _port(rule), "data": {"set": pairs}}}


def _original_destination(version: int) -> Json:
    return {"ct": {"key": f"{family(version)} daddr", "dir": "original"}}


def _destination(rule: PortRule) -> Json:
    return address(rule.version, "daddr")


def _port(rule: PortRule) -> Json:
    return port(rule.protocol, "dport")


_FIRST_UNPRIVILEGED = 1024


def source_nat_rules(
    source_nat: Sequence[SourceNat], mappings: Sequence[PortMapping], own: Collection[str], interface_prefix: str
) -> tuple[list[Json], list[Json]]:
    """Return (chains, rules) that translate `source_nat`, and drop what would leave untranslated.

    An entry without `to` only drops. `own` lists the edge's addresses.
    """
    if not source_nat:
        return [], []
    translations = []
    # A client that connects to the pool address itself gets its replies from that address.
    guards: list[list[Json]] = [
        [is_(meta("oifname"), f"{interface_prefix}*"), {"accept": None}],
        [is_({"ct": {"key": "direction"}}, "reply"), {"accept": None}],
    ]
    for each in source_nat:
        source = address(each.version, "saddr")
        untranslated = [is_(source, prefix_of(each.source))]
        if each.to:
            here = {each.to, ""} if each.to in own else {each.to}
            exposed = [mapping for mapping in mappings if mapping.version == each.version and mapping.address in here]
            translations += [[from_tunnel(interface_prefix), *untranslated, *x] for x in _translations(each, exposed)]
            untranslated.append(is_(source, each.to, "!="))
        guards.append([*untranslated, {"drop": None}])
    chains = [
        chain("source_nat", "nat", "postrouting", Snat.EDGE),
        chain("source_nat_guard", "filter", "postrouting", Priority.AFTER_SNAT),
    ]
    return chains, [*rules("source_nat", translations), *rules("source_nat_guard", guards)]


def _translations(rule: SourceNat, exposed: Sequence[PortMapping]) -> Iterator[list[Json]]:
    """Keep the source port unless it is `exposed`: the peer's packets to that port would then count as replies.

    A service keeps its own exposed port, as SIP needs, and as a TCP connection does whose conntrack entry was lost.
    """
    target = {"family": family(rule.version), "addr": rule.to}
    for each in exposed:
        if ip_address(each.to) in ip_network(rule.source):
            ports = is_(port(each.protocol, "sport"), span(each.port, each.end_port))
            resumed = [syn("!=")] if each.protocol == "tcp" else []
            yield [is_(address(rule.version, "saddr"), each.to), ports, *resumed, {"snat": target}]
    for protocol in ("tcp", "udp"):
        taken = [each.ports for each in exposed if each.protocol == protocol]
        if taken and (free := _longest_gap(taken)):
            # The kernel keeps a port that lies in the range, and stays in the range if it must choose another.
            moved = one_of([span(run[0], run[-1]) for run in _runs([*taken, free])])
            yield [is_(port(protocol, "sport"), moved), {"snat": target | {"port": span(free[0], free[-1])}}]
    yield [{"snat": target}]


def _longest_gap(taken: Sequence[range]) -> range:
    """Return the longest run of unprivileged ports outside `taken`, which may be empty."""
    runs = _runs([range(_FIRST_UNPRIVILEGED), *taken, range(65536, 65537)])
    return max((range(below.stop, above.start) for below, above in pairwise(runs)), key=len, default=range(0))


def _runs(ranges: Sequence[range]) -> list[range]:
    """Merge overlapping and adjacent ranges."""
    runs: list[range] = []
    for each in sorted(ranges, key=lambda each: each.start):
        if runs and each.start <= runs[-1].stop:
            runs[-1] = range(runs[-1].start, max(runs[-1].stop, each.stop))
        else:
            runs.append(each)
    return runs
