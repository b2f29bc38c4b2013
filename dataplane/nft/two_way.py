"""Builds the nftables rules by which a datagram from a service's exposed port leaves from the public port. No I/O.

They reverse the DNAT of a gateway and an edge, so a flow gets the same translation whichever side sends first.
Each states the port, so the kernel drops a packet that cannot have it, instead of choosing another for good.

``two_way``         the source NAT, which sees only a flow's first packet
``two_way_errors``  drops ICMP errors about such flows that a gateway would send by the home line
``two_way_edges``   with several edges, sends such a flow through the edge that its peer last used
"""

from collections.abc import Collection, Iterable, Iterator, Sequence

from dataplane.nft.matches import (
    any_tunnel,
    by_family,
    destination,
    destination_ports,
    family,
    nat,
    set_bits,
    source,
    source_ports,
)
from dataplane.nft.rules import Chain, Map, MarkedTunnel, base_chain, ruleset_of
from dataplane.nft.syntax import address, interfaces, quoted
from fsm.numbers import Priority, Snat
from fsm.records.forwarding import Forward
from fsm.records.outbound import INTERNAL_NETWORKS
from fsm.records.two_way import PublicPorts, RoutedPort, host_ports

_SOURCE_PORT = "udp sport"


def edge_rules(exposed: Sequence[PublicPorts], interface_prefix: str) -> list[Chain]:
    """Return an edge's chain, if any. Its private networks keep seeing the pool's address."""
    if not exposed:
        return []
    rules, private = [f"iifname != {any_tunnel(interface_prefix)} accept"], by_family(INTERNAL_NETWORKS)
    for ip in sorted({family(each.version) for each in exposed}):
        rules.append(f"ct original {ip} daddr {private[ip]} accept")
    for each in exposed:
        ports = source_ports("udp", each.ports[0], each.ports[-1])
        rules.append(f"{source(each.pool)} {ports} {nat('snat', each.public, _SOURCE_PORT)}")
    return [base_chain("two_way", "nat", "postrouting", Snat.TWO_WAY, rules)]


def gateway_rules(
    mapped: Sequence[RoutedPort], while_held: Collection[RoutedPort], guarded: Sequence[Forward], tunnels: Sequence[str]
) -> str | None:
    """Render a gateway's source NAT of the `mapped` UDP ports.

    Those in `while_held` are translated only while it has their session address, and otherwise left to the host's
    outbound pool. Any other flow that a `guarded` port starts into a tunnel is dropped, because its conntrack entry
    would be in the way of the client's next packet.
    """
    if not tunnels or not (mapped or guarded):
        return None
    rules, maps = [f"oifname != {interfaces(tunnels)} accept"], []
    for routed in mapped:
        forward = routed.forward
        if forward.port == forward.end_port:
            public_port = str(forward.port)
        elif forward.port == forward.to_port:
            public_port = _SOURCE_PORT
        else:
            pairs = ((forward.translated(number), number) for number in forward.ports)
            maps.append(Map.of(_SOURCE_PORT, _SOURCE_PORT, pairs))
            public_port = maps[-1].lookup
        rules += _translation(routed, nat("snat", forward.address, public_port), while_held=routed in while_held)
    rules += (f"{_from_host(forward)} drop" for forward in guarded)
    return ruleset_of(base_chain("two_way", "nat", "postrouting", Snat.TWO_WAY, rules), maps=maps)


def _translation(routed: RoutedPort, snat: str, *, while_held: bool) -> Iterator[str]:
    forward = routed.forward
    if not while_held:
        yield f"{_from_host(forward)} {snat}"
        return
    # `fib` can only look up an address in the packet, as in `dataplane.nft.sessions`.
    ip = family(forward.version)
    is_held = f"{ip} saddr set {address(routed.next_hop)} fib saddr type local"
    restore = f"{ip} saddr set {address(forward.to)}"
    yield f"{_from_host(forward)} {is_held} {restore} {snat}"
    yield f"{source(routed.next_hop)} ct original {source(forward.to)} {restore}"


def error_rules(pool_addresses: Collection[str], tunnels: Sequence[str]) -> str | None:
    """Render a gateway's guard for flows that leave from `pool_addresses`. No mark routes ICMP errors to a peer."""
    if not pool_addresses or not tunnels:
        return None
    astray = f"ct state related ct direction original oifname != {interfaces(tunnels)}"
    drops = [f"{astray} {match} drop" for match in _leaving_from(pool_addresses)]
    return ruleset_of(base_chain("two_way_errors", "filter", "postrouting", Priority.GUARDS, drops))


def edge_choice_rules(
    forwards: Sequence[Forward],
    tunnels: Sequence[MarkedTunnel],
    avoided: Collection[str],
    mask: int,
    *,
    with_output: bool,
) -> str | None:
    """Render the mirror image of a gateway's connection marks, for the flows that the services of `forwards` start.

    A client accepts answers only from the edge that it asked. The tunnel interfaces in `avoided` attract no flow.
    `with_output` includes the services on the gateway itself.
    """
    if not forwards or len(tunnels) < 2:
        return None
    entry = [f"{match} goto two_way_flow" for match in _leaving_from(each.address for each in forwards)]
    flow = [f"ct direction reply {_to_host(each)} jump two_way_learn" for each in forwards]
    # The usual rules have taken the peer's packet for a reply that must go into the tunnel.
    from_edge = f"iifname {interfaces(each.device for each in tunnels)}"
    flow += f"ct direction reply {from_edge} {set_bits('meta mark', 0, mask)}", f"{from_edge} accept"
    for each in tunnels:
        if each.device not in avoided:
            flow.append(f"ct mark & {mask:#x} == {each.mark:#x} {set_bits('meta mark', each.mark, mask)}")
    learn = [f"iifname {quoted(each.device)} {set_bits('ct mark', each.mark, mask)}" for each in tunnels]
    chains = [base_chain("two_way_edges", "filter", "prerouting", Priority.AFTER_DNAT, entry)]
    if with_output:
        chains.append(base_chain("two_way_output", "route", "output", Priority.AFTER_DNAT, entry))
    return ruleset_of(*chains, Chain("two_way_flow", flow), Chain("two_way_learn", learn))


def _leaving_from(pool_addresses: Iterable[str]) -> Iterator[str]:
    """Yield, for each IP version, a match of the flows whose source NAT gave them one of these addresses."""
    ordered = sorted(set(pool_addresses), key=lambda each: (len(each), each))
    return (f"ct reply {ip} daddr {operand}" for ip, operand in by_family(ordered).items())


def _from_host(forward: Forward) -> str:
    ports = host_ports(forward)
    return f"{source(forward.to)} {source_ports(forward.protocol, ports[0], ports[-1])}"


def _to_host(forward: Forward) -> str:
    ports = host_ports(forward)
    return f"{destination(forward.to)} {destination_ports(forward.protocol, ports[0], ports[-1])}"
