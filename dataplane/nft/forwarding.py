"""Builds the nftables port forwarding rules: to pool addresses on an edge, and to services on a gateway. No I/O."""

from collections.abc import Collection, Iterator, Mapping, Sequence

from dataplane.nft.rules import Json, chain, is_, meta, prefix_of, rules, ruleset_of
from fsm.records.forwarding import Forward, PortMapping, PortRule

_BEFORE_DSTNAT = -101
"""Only a connection's first DNAT counts, and that of another program must not divert an exposed port unnoticed."""
_AFTER_DSTNAT = 100
"""After the DNAT of container engines, kube-proxy and firewalls."""
_SRCNAT = 100
"""After the source NAT to a pool's session address, which therefore takes precedence."""
_LOOPBACK = {4: "127.0.0.0/8", 6: "::1/128"}


def mapping_rules(mappings: Sequence[PortMapping], interface_prefix: str) -> str | None:
    """Render an edge's rules that DNAT incoming and locally generated traffic to pool addresses.

    The first matching rule wins.
    """
    if not mappings:
        return None
    dnat_rules = [[*_matches(mapping), _dnat(mapping)] for mapping in mappings]
    # BGP, BFD and replies to probes arrive through the tunnels, and belong to the edge whatever is mapped.
    tunnels: list[Json] = [is_(meta("iifname"), f"{interface_prefix}*"), {"accept": None}]
    hooks = {"mappings": "prerouting", "mappings_output": "output"}
    chains = [chain(name, "nat", hook, _BEFORE_DSTNAT) for name, hook in hooks.items()]
    return ruleset_of(chains, [*rules("mappings", [tunnels, *dnat_rules]), *rules("mappings_output", dnat_rules)])


def forward_rules(
    forwards: Sequence[Forward], local: Collection[Forward] = (), nat_ports: Mapping[Forward, range] | None = None
) -> str | None:
    """Render a gateway's rules that DNAT ports of pool addresses to services, and masquerade where configured.

    A service on the gateway itself always sees the client's address, because local delivery skips postrouting.

    The forwards in `local` go to an address of the gateway, where a container's port may be published by DNAT. A
    connection gets only one DNAT, so the first packet is merely rewritten, to look like one from the LAN. If another
    program's rule then translates it, conntrack joins the pool address directly to the container. Otherwise a last
    chain adds our DNAT, or drops the packet if the gateway has lost the address, which another device may now have.

    `nat_ports` limits the source ports after masquerading, for the forwards that it lists.
    """
    if not forwards:
        return None
    limits = nat_ports or {}
    masqueraded = [rule for each in forwards if each.masquerade for rule in _masquerade(each, limits.get(each))]
    first = [rule for each in forwards for rule in _arriving(each, local=each in local)]
    lost: list[Json] = [is_({"fib": {"result": "type", "flags": ["daddr"]}}, "local", "!="), {"drop": None}]
    last = [
        [*_after_translation(each), *action]
        for each in forwards
        if each in local
        for action in (lost, _dnat_as_rewritten(each))
    ]
    return ruleset_of(
        [
            chain("forwards", "nat", "prerouting", _BEFORE_DSTNAT),
            *([chain("forwards_local", "nat", "prerouting", _AFTER_DSTNAT)] if last else []),
            chain("forwards_out", "nat", "postrouting", _SRCNAT),
        ],
        [*rules("forwards", first), *rules("forwards_local", last), *rules("forwards_out", masqueraded)],
    )


def _masquerade(rule: Forward, ports: range | None) -> Iterator[list[Json]]:
    if ports:  # a client with a privileged port keeps one, because NFS servers check that
        source = is_({"payload": {"protocol": rule.protocol, "field": "sport"}}, ports[0], ">=")
        yield [*_after_translation(rule), source, {"masquerade": {"port": _span(ports[0], ports[-1])}}]
    yield [*_after_translation(rule), {"masquerade": None}]


def _after_translation(rule: Forward) -> list[Json]:
    return [
        is_({"ct": {"key": f"{_family(rule)} daddr", "dir": "original"}}, rule.address),
        is_(_destination(rule), rule.to),
        is_(_port(rule), _span(rule.to_port, rule.translated(rule.end_port))),
    ]


def _arriving(rule: Forward, *, local: bool) -> Iterator[list[Json]]:
    if not local:
        yield [*_matches(rule), _dnat(rule)]
        return
    changes = [_assign(_destination(rule), rule.to)]
    if rule.to_port != rule.port:
        changes.append(_assign(_port(rule), _translated_port(rule)))
        if (rule.protocol, rule.version) == ("udp", 4):  # nft would adjust a checksum of 0, which means "none"
            checksum = {"payload": {"protocol": "udp", "field": "checksum"}}
            yield [*_matches(rule), is_(checksum, 0), *changes, _assign(checksum, 0), {"accept": None}]
    yield [*_matches(rule), *changes, {"accept": None}]


def _dnat_as_rewritten(rule: Forward) -> list[Json]:
    """Restore the address first: writing an IPv6 address leaves a wrong receive checksum until it is undone."""
    target = {"family": _family(rule), "addr": rule.to, "port": _port(rule)}
    return [_assign(_destination(rule), rule.address), {"dnat": target}]


def _assign(key: Json, value: object) -> Json:
    return {"mangle": {"key": key, "value": value}}


def _matches(rule: PortRule) -> list[Json]:
    ports = is_(_port(rule), _span(rule.port, rule.end_port))
    if rule.address:
        return [is_(_destination(rule), rule.address), ports]
    local = is_({"fib": {"result": "type", "flags": ["daddr"]}}, "local")
    return [is_(_destination(rule), prefix_of(_LOOPBACK[rule.version]), "!="), ports, local]


def _dnat(rule: PortRule) -> Json:
    target: Json = {"family": _family(rule), "addr": rule.to}
    if rule.translated(rule.port) != rule.port:
        target["port"] = _translated_port(rule)
    return {"dnat": target}


def _translated_port(rule: PortRule) -> Json | int:
    # Given a range, the kernel would pick any port of it.
    pairs = [[port, rule.translated(port)] for port in rule.ports]
    return pairs[0][1] if len(pairs) == 1 else {"map": {"key": _port(rule), "data": {"set": pairs}}}


def _family(rule: PortRule) -> str:
    return "ip" if rule.version == 4 else "ip6"


def _destination(rule: PortRule) -> Json:
    return {"payload": {"protocol": _family(rule), "field": "daddr"}}


def _port(rule: PortRule) -> Json:
    return {"payload": {"protocol": rule.protocol, "field": "dport"}}


def _span(first: int, last: int) -> Json | int:
    return first if first == last else {"range": [first, last]}
