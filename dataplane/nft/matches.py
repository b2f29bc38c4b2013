"""The nftables matches and statements that several rule builders share. No I/O."""

from collections.abc import Iterable, Iterator, Sequence

from dataplane.nft.syntax import address, addresses, quoted, span, transport
from fsm.records.forwarding import PortRule, merged
from fsm.records.outbound import SourceNat

OPENING, NOT_OPENING = "tcp flags & (syn | ack) == syn", "tcp flags & (syn | ack) != syn"
"""The TCP packets that open a connection, and the other TCP packets."""
_LOOPBACK = {4: "127.0.0.0/8", 6: "::1"}
_ALL_BITS = 0xFFFFFFFF


def family(version: int) -> str:
    return "ip" if version == 4 else "ip6"


def family_of(prefix: str) -> str:
    return "ip6" if ":" in prefix else "ip"


def by_family(prefixes: Iterable[str]) -> dict[str, str]:
    """Return the operand that matches the `prefixes` of "ip", and that of "ip6", if there are any."""
    same: dict[str, list[str]] = {"ip": [], "ip6": []}
    for prefix in prefixes:
        same[family_of(prefix)].append(prefix)
    return {ip: addresses(listed) for ip, listed in same.items() if listed}


def source(prefix: str) -> str:
    return f"{family_of(prefix)} saddr {address(prefix)}"


def destination(prefix: str) -> str:
    return f"{family_of(prefix)} daddr {address(prefix)}"


def source_ports(protocol: str, first: int, last: int) -> str:
    return f"{transport(protocol)} sport {span(first, last)}"


def destination_ports(protocol: str, first: int, last: int) -> str:
    return f"{transport(protocol)} dport {span(first, last)}"


def masked(key: str, mask: int) -> str:
    return key if mask == _ALL_BITS else f"{key} & {mask:#x}"


def set_bits(key: str, value: int, mask: int) -> str:
    """Replace the bits of a mark that are under `mask`, and keep the others."""
    if mask == _ALL_BITS:
        return f"{key} set {value:#x}"
    others = f"{key} & {~mask & _ALL_BITS:#x}"
    return f"{key} set {others} | {value:#x}" if value else f"{key} set {others}"


def nat(kind: str, to: str, port: str = "") -> str:
    """Translate the source (`snat`) or the destination (`dnat`). `port` is a number, a range or an expression."""
    ip, host = family_of(to), address(to)
    if not port:
        return f"{kind} {ip} to {host}"
    return f"{kind} {ip} to {host if ip == 'ip' else f'[{host}]'}:{port}"


def any_tunnel(interface_prefix: str) -> str:
    return quoted(f"{interface_prefix}*")


def arrives_at(rule: PortRule) -> str:
    """Match the packets that `rule` translates."""
    ports = destination_ports(rule.protocol, rule.port, rule.end_port)
    if rule.address:
        return f"{destination(rule.address)} {ports}"
    return f"{family(rule.version)} daddr != {_LOOPBACK[rule.version]} {ports} fib daddr type local"


def not_hairpin(source_nat: Sequence[SourceNat], interface_prefix: str) -> Iterator[str]:
    """Yield rules that accept what arrives through the tunnels, except the outbound connections in `source_nat`.

    BGP, BFD and replies to probes belong to the edge whatever is mapped.
    """
    from_tunnel = f"iifname {any_tunnel(interface_prefix)}"
    if not source_nat:
        yield f"{from_tunnel} accept"
        return
    for version in (4, 6):
        if sources := merged(tuple(each.source for each in source_nat if each.version == version)):
            yield f"{from_tunnel} {family(version)} saddr != {addresses(sources)} accept"
        else:
            yield f"{from_tunnel} meta nfproto ipv{version} accept"
