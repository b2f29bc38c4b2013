"""Builds the nftables NAT rules of port forwarding on edges and gateways, and an edge's source NAT. No I/O.

An edge forwards to pool addresses, and a gateway to services. The source NAT gives a pool's outbound connections a
public address.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from ipaddress import ip_address, ip_network
from itertools import pairwise

from dataplane.nft.allow_lists import allow_list_rules, hairpin_sources
from dataplane.nft.matches import (
    NOT_OPENING,
    any_tunnel,
    arrives_at,
    by_family,
    destination,
    family,
    family_of,
    nat,
    not_hairpin,
    source,
    source_ports,
)
from dataplane.nft.rules import Chain, Map, base_chain, ruleset_of
from dataplane.nft.syntax import address, addresses, one_of, span, transport
from dataplane.nft.two_way import edge_rules
from fsm import overlap
from fsm.numbers import Dnat, Mark, Priority, Snat
from fsm.records.forwarding import Forward, PortMapping, PortRule
from fsm.records.outbound import INTERNAL_NETWORKS, SourceNat
from fsm.records.two_way import PublicPorts, covers

_ORIGINAL_PORT = "ct original proto-dst"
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
    chains = source_nat_rules(source_nat, mappings, own, interface_prefix)
    if mappings:
        dnat_rules = [f"{arrives_at(mapping)} {_dnat(mapping)}" for mapping in mappings]
        if connected:
            dnat_rules.insert(0, f"tcp dport {one_of(sorted(connected))} {NOT_OPENING} accept")
        hairpin = hairpin_sources(source_nat, egress, two_way)
        arriving = [*not_hairpin(hairpin, interface_prefix), *dnat_rules]
        chains += edge_rules(two_way, interface_prefix)
        chains.append(base_chain("mappings", "nat", "prerouting", Dnat.FORWARDS, arriving))
        chains.append(base_chain("mappings_output", "nat", "output", Dnat.FORWARDS, dnat_rules))
        chains += allow_list_rules(mappings if with_filters else (), hairpin, interface_prefix)
    return ruleset_of(*chains, maps=_port_maps(mappings)) if chains else None


def marking_rules(prefixes: Sequence[str], bit: int = TRANSLATING_MARK) -> str:
    """Render an edge's rules that set the leak guard's mark `bit` for `prefixes`, which must not overlap.

    Packets to them get it too, for a firewall that checks their reverse path in its forward chain.
    """
    mark = f"meta mark set meta mark | {bit:#x}"
    rules: list[str] = []
    for ip in ("ip", "ip6"):
        if same := [prefix for prefix in prefixes if family_of(prefix) == ip]:
            operand = _hashable(same)
            rules += f"{ip} saddr {operand} {mark} accept", f"{ip} daddr {operand} {mark}"
    return ruleset_of(base_chain("source_nat_mark", "filter", "prerouting", Priority.GUARDS, rules))


def _hashable(prefixes: Sequence[str]) -> str:
    """List small prefixes by address: the kernel hashes a set without ranges, which takes half as long."""
    networks = list(map(ip_network, prefixes))
    if len(networks) > 1 and sum(each.num_addresses for each in networks) <= _MAX_HASHED:
        return addresses(str(each) for network in networks for each in network)
    return addresses(prefixes)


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
    chains = _dnat_chains("forwards", "prerouting", forwards, local)
    if from_lan := list(_from_lan([x for x in forwards if not x.masquerade and x not in local], lan_subnets)):
        chains.append(base_chain("lan_clients", "nat", "postrouting", Snat.LAN_CLIENTS, from_lan))
    if known:
        chains += _dnat_chains("own_forwards", "output", known, local)
    chains.append(base_chain("forwards_out", "nat", "postrouting", Snat.FORWARDS, masqueraded))
    return ruleset_of(*chains, maps=_port_maps(forwards))


def _from_lan(forwards: Sequence[Forward], lan_subnets: Collection[str]) -> Iterator[str]:
    """Yield at most one rule for each IP version, since every new connection passes them."""
    subnets = by_family(overlap.aggregate(lan_subnets))
    for ip, pools in by_family(sorted({each.address for each in forwards})).items():
        if ip in subnets:
            yield f"{ip} saddr {subnets[ip]} ct original {ip} daddr {pools} masquerade"


def _dnat_chains(name: str, hook: str, forwards: Sequence[Forward], local: Collection[Forward]) -> list[Chain]:
    """Return the chains that translate `forwards` on one hook."""
    first = [rule for each in forwards for rule in _arriving(each, local=each in local)]
    last = [
        f"{_after_translation(each)} {action}"
        for each in forwards
        if each in local
        for action in ("fib daddr type != local drop", *_dnat_as_rewritten(each))
    ]
    chains = [base_chain(name, "nat", hook, Dnat.FORWARDS, first)]
    if last:
        chains.append(base_chain(f"{name}_local", "nat", hook, Dnat.LOCAL_FORWARDS, last))
    return chains


def _masquerade_all(forwards: Sequence[Forward], limits: Mapping[Forward, range]) -> Iterator[str]:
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


def _masquerade(same: Sequence[Forward], ports: range | None) -> Iterator[str]:
    if ports:  # a client with a privileged port keeps one, because NFS servers check that
        unprivileged = f"{transport(same[0].protocol)} sport >= {ports[0]}"
        # A busy client's consecutive ports would form a block in which the kernel finds none for others, so it would
        # reuse one that the service has in TIME_WAIT.
        scattered = f"masquerade to :{span(ports[0], ports[-1])} random,fully-random"
        yield f"{_after_translation(*same)} {unprivileged} {scattered}"
    yield f"{_after_translation(*same)} masquerade"


def _after_translation(*same: Forward) -> str:
    """Several forwards must be single ports with one protocol and host."""
    rule, pools = same[0], addresses(sorted({each.address for each in same}, key=overlap.span))
    ranges = sorted({(each.to_port, each.translated(each.end_port)) for each in same})
    ports = one_of(span(first, last) for first, last in ranges)
    return f"ct original {family(rule.version)} daddr {pools} {destination(rule.to)} {_port(rule)} {ports}"


def _arriving(rule: Forward, *, local: bool) -> Iterator[str]:
    if not local:
        yield f"{arrives_at(rule)} {_dnat(rule)}"
        return
    changes = f"{family(rule.version)} daddr set {address(rule.to)}"
    if rule.to_port != rule.port:
        changes += f" {_port(rule)} set {_translated_port(rule)}"
    for statements in _keeping_no_checksum(rule, changes):
        yield f"{arrives_at(rule)} {statements} accept"


def _keeping_no_checksum(rule: Forward, changes: str) -> Iterator[str]:
    """Yield alternatives that make `changes`. With a UDP port, nft would adjust a checksum of 0, which means "none"."""
    if (rule.protocol, rule.version) == ("udp", 4) and rule.to_port != rule.port:
        yield f"udp checksum 0 {changes} udp checksum set 0"
    yield changes


def _dnat_as_rewritten(rule: Forward) -> Iterator[str]:
    """Restore the destination first.

    Writing an IPv6 address, or a UDP port with Debian 13's nft, leaves a wrong receive checksum until it is undone.
    """
    restore = f"{family(rule.version)} daddr set {address(rule.address)}"
    if rule.protocol != "udp":
        yield f"{restore} {nat('dnat', rule.to, _port(rule))}"
        return
    changes = restore if rule.to_port == rule.port else f"{restore} udp dport set {_ORIGINAL_PORT}"
    for statements in _keeping_no_checksum(rule, changes):
        yield f"{_ORIGINAL_PORT} {span(rule.port, rule.end_port)} {statements} {_dnat(rule)}"


def _dnat(rule: PortRule) -> str:
    return nat("dnat", rule.to, _translated_port(rule) if _is_shifted(rule) else "")


def _is_shifted(rule: PortRule) -> bool:
    return rule.translated(rule.port) != rule.port


def _translated_port(rule: PortRule) -> str:
    return str(rule.translated(rule.port)) if rule.port == rule.end_port else _port_map(rule).lookup


def _port_maps(rules: Iterable[PortRule]) -> list[Map]:
    """Return the maps that `_translated_port` looks up."""
    return [_port_map(rule) for rule in rules if rule.port != rule.end_port and _is_shifted(rule)]


def _port_map(rule: PortRule) -> Map:
    """Given a range, the kernel would pick any port of it."""
    return Map.of(_port(rule), _port(rule), ((number, rule.translated(number)) for number in rule.ports))


def _port(rule: PortRule) -> str:
    return f"{transport(rule.protocol)} dport"


_FIRST_UNPRIVILEGED = 1024


def source_nat_rules(
    source_nat: Sequence[SourceNat], mappings: Sequence[PortMapping], own: Collection[str], interface_prefix: str
) -> list[Chain]:
    """Return the chains that translate `source_nat`, and drop what would leave untranslated.

    An entry without `to` only drops. `own` lists the edge's addresses.
    """
    if not source_nat:
        return []
    tunnels, translations = any_tunnel(interface_prefix), list[str]()
    # A client that connects to the pool address itself gets its replies from that address.
    guards = [f"oifname {tunnels} accept", "ct direction reply accept"]
    for each in source_nat:
        untranslated = source(each.source)
        if each.to:
            here = {each.to, ""} if each.to in own else {each.to}
            exposed = [mapping for mapping in mappings if mapping.version == each.version and mapping.address in here]
            translations += (f"iifname {tunnels} {untranslated} {rule}" for rule in _translations(each, exposed))
            untranslated += f" {family(each.version)} saddr != {address(each.to)}"
        guards.append(f"{untranslated} drop")
    return [
        base_chain("source_nat", "nat", "postrouting", Snat.EDGE, translations),
        base_chain("source_nat_guard", "filter", "postrouting", Priority.AFTER_SNAT, guards),
    ]


def _translations(rule: SourceNat, exposed: Sequence[PortMapping]) -> Iterator[str]:
    """Keep the source port unless it is `exposed`: the peer's packets to that port would then count as replies.

    A service keeps its own exposed port, as SIP needs, and as a TCP connection does whose conntrack entry was lost.
    """
    snat = nat("snat", rule.to)
    for each in exposed:
        if ip_address(each.to) in ip_network(rule.source):
            service = f"{source(each.to)} {source_ports(each.protocol, each.port, each.end_port)}"
            yield f"{service} {NOT_OPENING} {snat}" if each.protocol == "tcp" else f"{service} {snat}"
    for protocol in ("tcp", "udp"):
        taken = [each.ports for each in exposed if each.protocol == protocol]
        if taken and (free := _longest_gap(taken)):
            # The kernel keeps a port that lies in the range, and stays in the range if it must choose another.
            moved = one_of(span(run[0], run[-1]) for run in _runs([*taken, free]))
            yield f"{protocol} sport {moved} {nat('snat', rule.to, span(free[0], free[-1]))}"
    yield snat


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
