"""Builds the nftables port forwarding rules: to pool addresses on an edge, and to services on a gateway. No I/O."""

from collections.abc import Sequence

from dataplane.nft.rules import Json, chain, is_, meta, prefix_of, rules, ruleset_of
from fsm.records.forwarding import Forward, PortMapping, PortRule

_BEFORE_DSTNAT = -101
"""Only a connection's first DNAT counts, and that of another program must not divert an exposed port unnoticed."""
_SRCNAT = 100
"""After the source NAT to a pool's session address, which therefore takes precedence."""
_LOOPBACK = {4: "127.0.0.0/8", 6: "::1/128"}


def mapping_rules(mappings: Sequence[PortMapping], interface_prefix: str) -> str | None:
    """Render an edge's rules that DNAT incoming and locally generated traffic to pool addresses.

    The first matching rule wins.
    """
    if not mappings:
        return None
    given = [[*_matches(each), _dnat(each)] for each in mappings]
    # BGP, BFD and replies to probes arrive through the tunnels, and belong to the edge whatever is mapped.
    tunnels: list[Json] = [is_(meta("iifname"), f"{interface_prefix}*"), {"accept": None}]
    return ruleset_of(
        [
            chain("mappings", "nat", "prerouting", _BEFORE_DSTNAT),
            chain("mappings_output", "nat", "output", _BEFORE_DSTNAT),
        ],
        [*rules("mappings", [tunnels, *given]), *rules("mappings_output", given)],
    )


def forward_rules(forwards: Sequence[Forward]) -> str | None:
    """Render a gateway's rules that DNAT ports of pool addresses to services, and masquerade where configured.

    A service on the gateway itself always sees the client's address, because local delivery skips postrouting.
    """
    if not forwards:
        return None
    masqueraded: list[list[Json]] = [
        [
            is_({"ct": {"key": f"{_family(each)} daddr", "dir": "original"}}, each.address),
            is_(_destination(each), each.to),
            is_(_port(each), _span(each.to_port, each.translated(each.end_port))),
            {"masquerade": None},
        ]
        for each in forwards
        if each.masquerade
    ]
    return ruleset_of(
        [chain("forwards", "nat", "prerouting", _BEFORE_DSTNAT), chain("forwards_out", "nat", "postrouting", _SRCNAT)],
        [
            *rules("forwards", ([*_matches(each), _dnat(each)] for each in forwards)),
            *rules("forwards_out", masqueraded),
        ],
    )


def _matches(rule: PortRule) -> list[Json]:
    ports = is_(_port(rule), _span(rule.port, rule.end_port))
    if rule.address:
        return [is_(_destination(rule), rule.address), ports]
    local = is_({"fib": {"result": "type", "flags": ["daddr"]}}, "local")
    return [is_(_destination(rule), prefix_of(_LOOPBACK[rule.version]), "!="), ports, local]


def _dnat(rule: PortRule) -> Json:
    target: Json = {"family": _family(rule), "addr": rule.to}
    if rule.translated(rule.port) != rule.port:
        # Given a range, the kernel would pick any port of it.
        pairs = [[port, rule.translated(port)] for port in rule.ports]
        target["port"] = pairs[0][1] if len(pairs) == 1 else {"map": {"key": _port(rule), "data": {"set": pairs}}}
    return {"dnat": target}


def _family(rule: PortRule) -> str:
    return "ip" if rule.version == 4 else "ip6"


def _destination(rule: PortRule) -> Json:
    return {"payload": {"protocol": _family(rule), "field": "daddr"}}


def _port(rule: PortRule) -> Json:
    return {"payload": {"protocol": rule.protocol, "field": "dport"}}


def _span(first: int, last: int) -> Json | int:
    return first if first == last else {"range": [first, last]}
