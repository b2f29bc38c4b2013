"""Derives the routes, policy rules and nftables rules that take a LAN host's packets to a session address. No I/O.

Replies are recognised by their connection, because a rule on the source port would miss a container's published port
and catch flows that the host starts itself. Only validated addresses and numbers enter the text.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from ipaddress import ip_address

from fsm._numbers import Mark, RouteTable, RulePriority
from fsm.overlap import intersects, span
from fsm.records import PoolSpec
from fsm.records.outbound import INTERNAL_NETWORKS
from fsm.records.return_routes import ReturnRoute, next_hop, return_routes

_LOCAL_REPLIES, _REPLIES, _LOCAL, _LISTED, _OTHER_SOURCES, _UNBOUND, _END = RulePriority.ROUTED_HOST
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


def host_routes(host: str, pools: Iterable[PoolSpec], mtu: int) -> HostRoutes:
    """Return what the host with this address needs for `pools`, whose tunnels have that `mtu`."""
    needed = [(route, pool) for pool in pools for route in _routes_of(host, pool)]
    tables = (x for route, pool in needed for x in _table(route, pool.outbound.excluded if pool.outbound else (), mtu))
    commands = (
        *(f"route add {x} proto kernel" for x in tables),
        *(f"rule add {x} protocol kernel" for route, _ in needed for x in _rules(route)),
    )
    routes = [route for route, _ in needed]
    marks = (
        x for i, route in enumerate(routes) if not any(conflict(route, y) for y in routes[:i]) for x in _marks(route)
    )
    return HostRoutes(host, tuple(route.next_hop for route in routes), tuple(dict.fromkeys(commands)), tuple(marks))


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


def _rules(route: ReturnRoute) -> Iterator[str]:
    lookup, own_routes = f"lookup {_table_number(route)}", "lookup main suppress_prefixlength 7"
    if forward := route.forward:
        yield f"fwmark {_mark(route)} {own_routes} pref {_LOCAL_REPLIES}"
        yield f"fwmark {_mark(route)} {lookup} pref {_REPLIES}"
        # A reply needs some route before it can be marked, and a home without IPv6 has no default route.
        last = min(forward.translated(forward.end_port), _MAX_RULE_PORT)
        yield f"ipproto {forward.protocol} sport {forward.to_port}-{last} {lookup} pref {_AFTER_MAIN}"
        if route.checked_by_ping:
            yield f"to {route.check_source} {lookup} pref {_AFTER_MAIN}"
        return
    yield f"{own_routes} pref {_LOCAL}"
    yield f"from {route.host} {lookup} pref {_LISTED}"
    if ":" in route.host:  # no IPv6 rule matches just the sockets that have no source yet
        yield from (f"from {half} goto {_END} pref {_OTHER_SOURCES}" for half in ("::/1", "8000::/1"))
        yield f"iif lo {lookup} pref {_UNBOUND}"
        yield f"nop pref {_END}"
    else:
        yield f"from 0.0.0.0/32 iif lo {lookup} pref {_UNBOUND}"
        yield f"not iif lo {lookup} pref {_OTHER_SOURCES}"  # containers, before they are masqueraded


def _marks(route: ReturnRoute) -> Iterator[str]:
    if (forward := route.forward) is None:
        return
    family, mark = "ip6" if ":" in route.host else "ip", f"meta mark set {_mark(route)}"
    reply = f"ct direction reply ct original {family} daddr {route.host}"
    ports = "-".join(map(str, dict.fromkeys((forward.to_port, forward.translated(forward.end_port)))))
    yield f"{reply} meta l4proto {forward.protocol} ct original proto-dst {ports} {mark}"
    if route.checked_by_ping:
        yield f"{reply} {family} daddr {route.check_source} {mark}"
