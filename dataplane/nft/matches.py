"""The nftables expressions that the rules for port forwarding, allow-lists and an edge's source NAT share."""

from collections.abc import Iterator, Sequence

from dataplane.nft.rules import Json, is_, meta, prefix_of
from fsm.records.forwarding import PortRule, merged
from fsm.records.outbound import SourceNat

_LOOPBACK = {4: "127.0.0.0/8", 6: "::1/128"}


def family(version: int) -> str:
    return "ip" if version == 4 else "ip6"


def address(version: int, field: str) -> Json:
    return {"payload": {"protocol": family(version), "field": field}}


def port(protocol: str, field: str) -> Json:
    return {"payload": {"protocol": protocol, "field": field}}


def span(first: int, last: int) -> Json | int:
    return first if first == last else {"range": [first, last]}


def one_of(values: Sequence[object]) -> object:
    """Build the operand for any of `values`, which must not overlap."""
    return values[0] if len(values) == 1 else {"set": list(values)}


def ct_state(*states: str) -> Json:
    return is_({"ct": {"key": "state"}}, list(states), "in")


def syn(operator: str) -> Json:
    """Match TCP packets that open a connection (`==`), or the other TCP packets (`!=`)."""
    return is_({"&": [port("tcp", "flags"), {"|": ["syn", "ack"]}]}, "syn", operator)


def from_tunnel(interface_prefix: str) -> Json:
    return is_(meta("iifname"), f"{interface_prefix}*")


def arrives_at(rule: PortRule) -> list[Json]:
    """Match the packets that `rule` translates."""
    ports, destination = (
        is_(port(rule.protocol, "dport"), span(rule.port, rule.end_port)),
        address(rule.version, "daddr"),
    )
    if rule.address:
        return [is_(destination, rule.address), ports]
    local = is_({"fib": {"result": "type", "flags": ["daddr"]}}, "local")
    return [is_(destination, prefix_of(_LOOPBACK[rule.version]), "!="), ports, local]


def not_hairpin(source_nat: Sequence[SourceNat], interface_prefix: str) -> Iterator[list[Json]]:
    """Yield rules that accept what arrives through the tunnels, except the outbound connections in `source_nat`.

    BGP, BFD and replies to probes belong to the edge whatever is mapped.
    """
    tunnel, accept = from_tunnel(interface_prefix), {"accept": None}
    if not source_nat:
        yield [tunnel, accept]
        return
    for version in (4, 6):
        prefixes = merged(tuple(each.source for each in source_nat if each.version == version))
        if sources := [prefix_of(each) for each in prefixes]:
            yield [tunnel, is_(address(version, "saddr"), one_of(sources), "!="), accept]
        else:
            yield [tunnel, is_(meta("nfproto"), f"ipv{version}"), accept]
