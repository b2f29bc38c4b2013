"""Derives the routes, policy rules and nftables rules that take a LAN host's packets to a session address. No I/O.

Policy rules route by the source port, which needs no conntrack entry and outlives a flush of nftables. Marks add what
only conntrack knows: containers' published ports, and ICMP errors. Only validated addresses and numbers enter the text.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from ipaddress import ip_address

from dataplane.host.sockets import REMOTE
from fsm._numbers import Mark, RouteTable, RulePriority, Snat
from fsm.overlap import intersects, span
from fsm.records import PoolSpec
from fsm.records._two_way import ScriptCheck, covers, host_ports, is_routed_by_port
from fsm.records.forwarding import Forward
from fsm.records.outbound import INTERNAL_NETWORKS
from fsm.records.return_routes import CHECK_SOURCES, ReturnRoute, next_hop, return_routes

_LOCAL_REPLIES, _REPLIES, _LOCAL, _LISTED, _OTHER_SOURCES, _UNBOUND, _END = RulePriority.ROUTED_HOST
_LOCAL_PORTS, _BOUND_PORTS, _OTHER_PORTS, _UNBOUND_PORTS, _PORTS_END = RulePriority.ROUTED_PORTS
_NOT_CONFINED, _CONFINED = RulePriority.CONFINED_HOST
_OWN_ROUTES = "lookup main suppress_prefixlength 7"
_BIT = hex(Mark.TUNNEL_CLIENT)
_FLAG = f"ct mark & {_BIT}"
_PROTOCOLS = {"tcp": 6, "udp": 17}
_AFTER_MAIN = RulePriority.ROUTED_HOST_FALLBACK
_MAX_RULE_PORT = 65534
_NOT_ROUTED = (*INTERNAL_NETWORKS, "224.0.0.0/3", "fe80::/10", "ff00::/8")


@dataclass(frozen=True)
class HostRoutes:
    """What one address of a host needs. All is empty if it needs nothing."""

    host: str
    next_hops: tuple[str, ...]
    commands: tuple[str, ...]
    """Lines for `ip -batch`. Tables precede the rules that select them.

    Repeating an `add` changes nothing, whereas `replace` would wake route monitors and reset learnt path MTUs.
    systemd-networkd deletes foreign rules and routes unless their protocol is `kernel`.
    """
    marks: tuple[str, ...]
    """nftables rules."""
    containers: tuple[str, ...] = ()
    """Further content of that table, which only containers need and an old nft may reject."""
    udp_ranges: tuple[str, ...] = ()
    """The ranges of ports, as FIRST-LAST, that the kernel should not give to the host's own clients."""
    lookups: tuple[tuple[str, str], ...] = ()
    """Arguments of `ip route get`, each with the next hop that it must show."""
    other_version: tuple[str, ...] = ()
    """Lines for `ip -batch` in the other IP version, which keep an outbound host off the home line there too."""
    refused: str = ""
    """An address of that version to which the host must then have no route by the home line."""
    remembering: tuple[str, ...] = ()
    """nftables rules after routing, which keep the clients' connections off the home line once their route is gone."""


def host_routes(host: str, pools: Iterable[PoolSpec], mtu: int) -> HostRoutes:
    """Return what the host with this address needs for `pools`, whose tunnels have that `mtu`."""
    needed = [(route, pool) for pool in pools for route in _routes_of(host, pool)]
    tables = (x for route, pool in needed for x in _table(route, pool.outbound.excluded if pool.outbound else (), mtu))
    routes = [route for route, _ in needed]
    usable = [route for i, route in enumerate(routes) if not any(conflict(route, y) for y in routes[:i])]
    excluded = [x for route, pool in needed if pool.outbound and not route.forward for x in pool.outbound.excluded]
    udp = [(route, route.forward) for route in usable if route.forward and route.forward.protocol == "udp"]
    version, is_outbound = ip_address(host).version, any(route.forward is None for route in routes)
    other_version = _confinement(host, 10 - version, excluded) if is_outbound else ()
    commands = (
        *(f"route add {x} proto kernel" for x in tables),
        *(f"rule add {x} protocol kernel" for route, _ in needed for x in _rules(route)),
        *(f"rule add {x} protocol kernel" for route in usable for x in _port_rules(route, excluded)),
        # An IPv6 host has further addresses that nobody has chosen, and programs such as browsers bind to each.
        *(_confinement(host, 6, excluded) if is_outbound and version == 6 else ()),
    )
    return HostRoutes(
        host,
        tuple(route.next_hop for route in routes),
        tuple(dict.fromkeys(commands)),
        tuple(dict.fromkeys(x for route in usable for x in _marks(route))),
        tuple(_containers(host, udp)),
        tuple(_ports(forward) for _, forward in udp if forward.port != forward.end_port),
        tuple(dict.fromkeys((x, route.next_hop) for route in usable for x in _lookups(route))),
        tuple(dict.fromkeys(other_version)),
        remote if is_outbound and not covers(excluded, remote := REMOTE[10 - version]) else "",
        tuple(_remembering(host, usable)),
    )


def conflict(one: ReturnRoute, other: ReturnRoute) -> bool:
    """Return whether the replies of one port would have to take two ways."""
    a, b = one.forward, other.forward
    if a is None or b is None or one.next_hop == other.next_hop or (a.to, a.protocol) != (b.to, b.protocol):
        return False
    return a.to_port <= b.translated(b.end_port) and b.to_port <= a.translated(a.end_port)


def _routes_of(host: str, pool: PoolSpec) -> list[ReturnRoute]:
    routes = [each for each in return_routes(pool.forwards, (), pool.session_addresses) if each.host == host]
    listed = any(intersects(span(host), span(each.source)) for each in pool.outbound_sources)
    hop = next_hop(pool.session_addresses, host)
    return [*routes, ReturnRoute(host, hop)] if listed and hop else routes


def _table_number(route: ReturnRoute) -> int:
    return RouteTable.ROUTED_HOST[int(ip_address(route.next_hop)) % len(RouteTable.ROUTED_HOST)]


def _mark(route: ReturnRoute) -> str:
    high, low = ip_address(route.next_hop).packed[-2:]
    return hex(Mark.ROUTED_HOST ^ (high << 24 | low))


def _table(route: ReturnRoute, excluded: Iterable[str], mtu: int) -> Iterator[str]:
    """Yield a table that leads to the next hop, or nowhere: never to the home router, except for private networks."""
    table = f"table {_table_number(route)}"
    yield from (f"throw {each} {table}" for each in (*_NOT_ROUTED, *excluded) if (":" in each) == (":" in route.host))
    yield f"unreachable default metric 4096 {table}"
    yield f"default via {route.next_hop} src {route.host} mtu {mtu} {table}"


def _confinement(host: str, version: int, excluded: Iterable[str]) -> Iterator[str]:
    """Yield the commands that refuse what would take the default route. Another script's routes come before them."""
    table = RouteTable.CONFINED_HOST[int(ip_address(host)) % len(RouteTable.CONFINED_HOST)]
    for prefix in (*_NOT_ROUTED, CHECK_SOURCES[version], *excluded):
        if (":" in prefix) == (version == 6):
            yield f"route add throw {prefix} table {table} proto kernel"
    yield f"route add unreachable default metric 4096 table {table} proto kernel"
    yield f"rule add {_OWN_ROUTES} pref {_NOT_CONFINED} protocol kernel"
    yield f"rule add lookup {table} pref {_CONFINED} protocol kernel"


def _rules(route: ReturnRoute) -> Iterator[str]:
    lookup = f"lookup {_table_number(route)}"
    if forward := route.forward:
        yield f"fwmark {_mark(route)} {_OWN_ROUTES} pref {_LOCAL_REPLIES}"
        yield f"fwmark {_mark(route)} {lookup} pref {_REPLIES}"
        # A reply needs some route before it can be marked, and a home without IPv6 has no default route.
        if ports := _selector(forward):
            yield f"{ports} {lookup} pref {_AFTER_MAIN}"
            if not is_routed_by_port(forward):
                yield f"{ports} lookup main pref {_NOT_CONFINED}"
        if route.checked_by_ping:
            yield f"to {route.check_source} {lookup} pref {_AFTER_MAIN}"
        return
    current = ScriptCheck(route.host, route.next_hop, inverted=True)
    yield f"to {current.check_source} blackhole pref {_LOCAL_PORTS}"
    yield f"{_OWN_ROUTES} pref {_LOCAL}"
    yield f"from {route.host} {lookup} pref {_LISTED}"
    if ":" in route.host:  # no IPv6 rule matches just the sockets that have no source yet
        yield from (f"from {half} goto {_END} pref {_OTHER_SOURCES}" for half in ("::/1", "8000::/1"))
        yield f"iif lo {lookup} pref {_UNBOUND}"
        yield f"nop pref {_END}"
    else:
        yield f"from 0.0.0.0/32 iif lo {lookup} pref {_UNBOUND}"
        yield f"not iif lo {lookup} pref {_OTHER_SOURCES}"  # containers, before they are masqueraded


def _selector(forward: Forward) -> str:
    """Return a policy rule's match of the source ports, or "" if no rule can match them."""
    last = min(host_ports(forward)[-1], _MAX_RULE_PORT)
    return f"ipproto {forward.protocol} sport {forward.to_port}-{last}" if forward.to_port <= last else ""


def _port_rules(route: ReturnRoute, excluded: Iterable[str]) -> Iterator[str]:
    """Yield the rules for what the host's own sockets send from exposed ports. They leave its other addresses alone."""
    if (forward := route.forward) is None or not is_routed_by_port(forward):
        return
    lookup = f"lookup {_table_number(route)}"
    if forward.protocol == "udp":
        for inverted, action in ((False, lookup), (True, "blackhole")):
            check = ScriptCheck(route.host, route.next_hop, forward, inverted)
            yield f"to {check.check_source} {action} pref {_LOCAL_PORTS}"
    if not _selector(forward):
        return
    ports = f"iif lo {_selector(forward)}"
    if forward.protocol == "tcp":
        ports += f" fwmark 0/{Mark.OWN_CONNECTION:#x}"
    for prefix in excluded:
        if (":" in prefix) == (":" in route.host):
            yield f"to {prefix} {ports} goto {_PORTS_END} pref {_LOCAL_PORTS}"
    yield f"{ports} {_OWN_ROUTES} pref {_LOCAL_PORTS}"
    yield f"from {route.host} {ports} {lookup} pref {_BOUND_PORTS}"
    if forward.protocol == "udp" and ":" in route.host:
        yield from (f"from {half} goto {_PORTS_END} pref {_OTHER_PORTS}" for half in ("::/1", "8000::/1"))
        yield f"{ports} {lookup} pref {_UNBOUND_PORTS}"
    elif forward.protocol == "udp":
        yield f"from 0.0.0.0/32 {ports} {lookup} pref {_UNBOUND_PORTS}"
    yield f"nop pref {_PORTS_END}"


def _lookups(route: ReturnRoute) -> Iterator[str]:
    to_client = f"{ReturnRoute(route.host, route.next_hop).check_source} from {route.host}"
    if (forward := route.forward) is None:
        yield to_client
        return
    yield f"{to_client} mark {_mark(route)}"
    if is_routed_by_port(forward) and _selector(forward):
        yield f"{to_client} ipproto {forward.protocol} sport {forward.to_port}"


def _family(host: str) -> str:
    return "ip6" if ":" in host else "ip"


def _ports(forward: Forward) -> str:
    return "-".join(map(str, dict.fromkeys((forward.to_port, host_ports(forward)[-1]))))


def _marks(route: ReturnRoute) -> Iterator[str]:
    if (forward := route.forward) is None:
        return
    family = _family(route.host)
    ports = _ports(forward)
    mark = f"meta mark set {_mark(route)}"
    reply = f"ct direction reply ct original {family} daddr {route.host}"
    protocol = f"ct protocol {_PROTOCOLS[forward.protocol]}"
    yield f"{reply} meta l4proto {forward.protocol} ct original proto-dst {ports} {mark}"
    yield f"ct state related {reply} {protocol} ct original proto-dst {ports} {mark}"
    if route.checked_by_ping:
        yield f"{reply} {family} daddr {route.check_source} {mark}"
    if forward.protocol == "udp":
        yield f"ct state related {protocol} {_started_from(forward)} {mark}"
        if host_ports(forward)[-1] > _MAX_RULE_PORT:
            yield f"{family} saddr {route.host} udp sport {_MAX_RULE_PORT + 1} {mark}"
    elif is_routed_by_port(forward):  # peer-to-peer programs connect from the port that they listen on
        own = f"{family} saddr {route.host} tcp sport {ports}"
        bit = hex(Mark.OWN_CONNECTION)
        yield f"{own} tcp flags & (syn|ack) == syn ct mark set ct mark | {bit}"
        yield f"{own} ct mark & {bit} != 0 meta mark set meta mark | {bit}"


def _remembering(host: str, routes: Sequence[ReturnRoute]) -> Iterator[str]:
    """Yield the rules that flag each client's connection, and drop its packets on any way but a session address.

    A UDP client may come back from the same port by a forward of the home router, which clears the flag.
    """
    forwards = [route.forward for route in routes if route.forward]
    if not forwards:
        return
    family, version = _family(host), ip_address(host).version
    for route in dict.fromkeys(ReturnRoute(host, route.next_hop) for route in routes if route.forward):
        reply = f"meta mark {_mark(route)} ct direction reply rt {family} nexthop {route.next_hop}"
        yield f"{reply} {_FLAG} == 0 {family} daddr != {CHECK_SOURCES[version]} counter ct mark set ct mark | {_BIT}"
    yield from (f"rt {family} nexthop {hop} accept" for hop in dict.fromkeys(route.next_hop for route in routes))
    udp = (each for each in forwards if each.protocol == "udp")
    yield from former_clients(host, (f"ct original proto-dst != {_ports(each)}" for each in udp))


def former_clients(host: str, closed: Iterable[str] = ()) -> Iterator[str]:
    """Yield the rules for flagged connections that have no route via a gateway. `closed` narrows the UDP ports."""
    flagged = f"{_FLAG} != 0 ct original {_family(host)} daddr {host}"
    yield f"{flagged} ct direction reply drop"
    request = " ".join((f"{flagged} ct direction original ct protocol {_PROTOCOLS['udp']}", *closed))
    yield f"{request} ct mark set ct mark & {~Mark.TUNNEL_CLIENT & 0xFFFFFFFF:#x}"


def _started_from(forward: Forward) -> str:
    """Match the flows that have the forward's target as their source after NAT. nft needs the protocol first."""
    source = f"ct reply {_family(forward.to)} daddr {forward.to} ct reply proto-dst {_ports(forward)}"
    return f"ct direction original {source}"


def _containers(host: str, udp: Sequence[tuple[ReturnRoute, Forward]]) -> Iterator[str]:
    """Yield the sets and chains that reverse a container engine's DNAT of these ports.

    They learn it from the flows that arrive, so they work with any engine and take no other container's traffic.
    """
    if not udp:
        return
    family = _family(host)
    source = f"{family} saddr . udp sport"
    target = f"{family} daddr . udp dport"
    # nft 1.0.6 aborts on the update of a map whose key is longer than an IPv6 address.
    source_key, target_key = ("udp sport", "udp dport") if ":" in host else (source, target)
    options = "size 65535; flags dynamic,timeout; timeout 7d;"
    nat_address = f"[{host}]" if ":" in host else host
    sets = []
    nat = [f"type nat hook postrouting priority {Snat.TWO_WAY};"]
    marks = []
    for route, forward in udp:
        name = f"udp{forward.to_port}"
        sets.append(f"map {name}_ports {{ typeof {source_key} : udp sport; {options} }}")
        sets.append(f"set {name} {{ typeof {source}; {options} }}")
        # nft would leave `meta l4proto udp` out of a saved rule set, which it then could not load.
        arrived = f"ct original {family} daddr {host} udp dport != 0 ct original proto-dst {_ports(forward)}"
        learn = f"update @{name} {{ {target} }} update @{name}_ports {{ {target_key} : ct original proto-dst }}"
        nat.append(f"ct status dnat {arrived} {learn}")
        routed = f"rt {family} nexthop {route.next_hop} {source} @{name}"
        nat.append(f"{routed} snat {family} to {nat_address} : {source_key} map @{name}_ports")
        for flows in ("ct status & confirmed == 0", _started_from(forward)):
            marks.append(f"{source} @{name} {flows} meta mark set {_mark(route)}")
    yield from dict.fromkeys(sets)
    for name, rules in (("published", nat), ("replies", marks)):
        yield from (f"chain {name} {{", *(f"  {rule}" for rule in dict.fromkeys(rules)), "}")
