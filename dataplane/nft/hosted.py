"""Builds the table ``inet bgplb_hosted``, for a gateway's own services whose clients another gateway forwards. No I/O.

Such a connection's conntrack entry would need the same reply tuple as the replica of the owner's, so it has the zone
`TRANSIT`. A container's has another reply tuple, and its replies could not find that zone, so it keeps the default one.

``publishedN``  address . protocol . port that a container engine translates
``clientsN``    the connections to ports that the gateway's own clients may use too, which no policy rule can select
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from dataplane.conntrack.stale import PROTOCOL_NUMBERS
from dataplane.nft.matches import family
from dataplane.nft.syntax import address, quoted, transport
from fsm.numbers import NftTable, Priority, Zone
from fsm.overlap import aggregate
from fsm.records.forwarding import Forward, format_ports
from fsm.records.two_way import host_ports

TABLE = f"inet {NftTable.HOSTED}"
KEPT_SETS = [f"{name}{version}" for name in ("published", "clients") for version in (4, 6)]
_TRANSIT = f"ct zone set {Zone.TRANSIT}"
_ABOUT_UDP_PORT = {
    4: "icmp type destination-unreachable @th,136,8 17 @th,240,16",
    6: "icmpv6 type destination-unreachable @th,112,8 17 @th,400,16",
}
"""Match the protocol and the destination port of the packet that an ICMP error quotes."""
_CHAINS = {
    "arriving": f"filter hook prerouting priority {Priority.ZONES}",
    "answering": f"filter hook output priority {Priority.ZONES}",
    "own": f"route hook output priority {Priority.MARKS}",
    "containers": f"filter hook prerouting priority {Priority.MARKS}",
    "forwarded": f"filter hook forward priority {Priority.FILTER}",
    "delivered": f"filter hook input priority {Priority.FILTER}",
    "leaving": f"filter hook postrouting priority {Priority.GUARDS}",
}


@dataclass(frozen=True)
class HostedPort:
    """A forward to this gateway's address, whose replies take `next_hop` unless it `is_held` here."""

    forward: Forward
    next_hop: str
    is_held: bool
    mark: int
    """Selects the next hop's routing table."""
    has_rule: bool
    """Whether a policy rule selects that table by the source port."""


def script(ports: Sequence[HostedPort], direct: Sequence[str], lan: str, tunnels: str) -> str:
    """Render the table. `direct` are the clients' networks that keep their route, and `tunnels` a pattern of names."""
    rules = [rule for each in ports for rule in _rules(each, direct, lan, tunnels)]
    lines = [f"table {TABLE} {{"]
    for version in (4, 6):
        ip, options = family(version), "size 65535; flags dynamic,timeout"
        lines.append(
            f"set published{version} {{ typeof {ip} daddr . meta l4proto . udp dport; {options}; timeout 5m; }}"
        )
        key = f"{ip} saddr . meta l4proto . udp sport . udp dport"
        lines.append(f"set clients{version} {{ typeof {key}; {options}; timeout 5d; }}")
    for name, hook in _CHAINS.items():
        lines += (f"chain {name} {{ type {hook};", *dict.fromkeys(rule for chain, rule in rules if chain == name), "}")
    return "\n".join((*lines, "}\n"))


def _rules(port: HostedPort, direct: Sequence[str], lan: str, tunnels: str) -> Iterator[tuple[str, str]]:
    forward, span = port.forward, host_ports(port.forward)
    version, protocol, ports = forward.version, transport(forward.protocol), format_ports("", span[0], span[-1])
    ip, published = family(version), f"@published{version}"
    host, next_hop = address(forward.to), address(port.next_hop)
    near = f"{{ {', '.join(each for each in aggregate(direct) if (':' in each) == (version == 6))} }}"
    to_service = f"{ip} daddr {host} {protocol} dport {ports}"
    target = f"{ip} daddr . meta l4proto . th dport"
    # nft can parse a tracked port only after a match that tells it the IP version and the protocol.
    service = f"ct original {ip} daddr {host} ct original proto-dst {ports}"
    replies = f"ct direction reply {ip} daddr != {near} ct protocol {PROTOCOL_NUMBERS[protocol]} {service}"

    request = f"iifname {quoted(lan)} {to_service} {ip} saddr != {near}"
    yield "arriving", f"{request} {target} != {published} {_TRANSIT}"
    if port.has_rule:
        yield "answering", f"{protocol} sport {ports} rt {ip} nexthop {next_hop} {_TRANSIT}"
    else:
        clients = f"@clients{version}"
        yield "arriving", f"{request} update {clients} {{ {ip} saddr . meta l4proto . th sport . th dport }}"
        if not port.is_held:
            known = f"{ip} daddr . meta l4proto . th dport . th sport {clients}"
            yield "answering", f"{ip} saddr {host} {protocol} sport {ports} {known} {_TRANSIT}"
    if protocol == "udp" and not port.is_held:
        error = f"{ip} saddr {host} {ip} daddr != {near} {_ABOUT_UDP_PORT[version]} {ports}"
        yield "answering", f"{error} {_TRANSIT}"
    for chain in ("own", "containers"):
        yield chain, f"{replies} meta mark set {port.mark:#x}"
    yield "leaving", f"{replies} rt {ip} nexthop != {next_hop} drop"

    # The first packet that shows a container may have the wrong zone. Its retransmission has the right one.
    original = f"ct original {ip} daddr . meta l4proto . ct original proto-dst"
    translated = f"ct status dnat ct direction original {protocol} dport != 0 {service}"
    yield "forwarded", f"{translated} update {published} {{ {original} }}"
    yield "forwarded", f"{translated} ct zone {Zone.TRANSIT} drop"
    yield "delivered", f'iifname != "lo" {to_service} ct state new delete {published} {{ {target} }}'
    # Until the agent has adapted a container's entries to a move, its packets would be answered with a reset.
    yield "delivered", f"iifname {quoted(tunnels)} {to_service} ct state established {target} {published} drop"
    yield "leaving", f"{translated} ct original {ip} saddr != {near} ct state new ct status snat drop"
