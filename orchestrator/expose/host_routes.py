"""Derives what a LAN host routes via session addresses: its exposed ports, and its outbound traffic. No I/O."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from ipaddress import ip_address

from dataplane.host.sockets import REMOTE
from fsm.numbers import RouteTable, RulePriority
from fsm.overlap import intersects, span
from fsm.records import PoolSpec
from fsm.records.outbound import INTERNAL_NETWORKS
from fsm.records.return_routes import CHECK_SOURCES, PortNotice, ReturnRoute, next_hop, return_routes
from fsm.records.two_way import ScriptCheck, covers

OWN_ROUTES = "lookup main suppress_prefixlength 7"
_LOCAL, _LISTED, _OTHER_SOURCES, _UNBOUND, _END = RulePriority.ROUTED_HOST[2:]
_NOT_CONFINED, _CONFINED = RulePriority.CONFINED_HOST


@dataclass(frozen=True)
class HostRoutes:
    """What one address of a host needs."""

    host: str
    mtu: int
    ports: tuple[PortNotice, ...] = ()
    """The ports that are exposed now. The host starts with these, and learns of changes from the gateways."""
    outbound_hops: tuple[str, ...] = ()
    """The session addresses of the pools that list it as an outbound source."""
    outbound: tuple[str, ...] = ()
    """Lines for `ip -batch` that lead all its internet traffic to those addresses' tables."""
    excluded: tuple[str, ...] = ()
    """The destinations of its IP version that keep the home line."""
    other_version: tuple[str, ...] = ()
    """Lines for `ip -batch` in the other IP version, which keep an outbound host off the home line there too."""
    refused: str = ""
    """An address of that version to which the host must then have no route by the home line."""

    @property
    def next_hops(self) -> tuple[str, ...]:
        """Empty if the host needs nothing."""
        return tuple(dict.fromkeys((*(each.next_hop for each in self.ports), *self.outbound_hops)))


def host_routes(host: str, pools: Iterable[PoolSpec], mtu: int) -> HostRoutes:
    """Return what the host with this address needs for `pools`, whose tunnels have that `mtu`."""
    needed = [(route, pool) for pool in pools for route in _routes_of(host, pool)]
    routes = [route for route, _ in needed]
    usable = (route for i, route in enumerate(routes) if not any(conflict(route, y) for y in routes[:i]))
    ports = tuple(dict.fromkeys(PortNotice.of(x.forward, x.next_hop) for x in usable if x.forward))
    listed = {x.next_hop: pool.outbound.excluded for x, pool in needed if pool.outbound and not x.forward}
    if not listed:
        return HostRoutes(host, mtu, ports)
    version, excluded = ip_address(host).version, [prefix for each in listed.values() for prefix in each]
    commands = (
        *(x for hop, prefixes in listed.items() for x in _outbound(host, hop, _of_version(prefixes, version))),
        # An IPv6 host has further addresses that nobody has chosen, and programs such as browsers bind to each.
        *(_confinement(host, 6, excluded) if version == 6 else ()),
    )
    remote = REMOTE[10 - version]
    return HostRoutes(
        host,
        mtu,
        ports,
        tuple(listed),
        tuple(dict.fromkeys(commands)),
        _of_version(excluded, version),
        tuple(dict.fromkeys(_confinement(host, 10 - version, excluded))),
        "" if covers(excluded, remote) else remote,
    )


def conflict(one: ReturnRoute, other: ReturnRoute) -> bool:
    """Return whether the replies of one port would have to take two ways."""
    a, b = one.forward, other.forward
    if a is None or b is None or one.next_hop == other.next_hop or (a.to, a.protocol) != (b.to, b.protocol):
        return False
    return a.to_port <= b.translated(b.end_port) and b.to_port <= a.translated(a.end_port)


def not_routed(version: int) -> tuple[str, ...]:
    """Return the destinations that never take a session address."""
    return _of_version((*INTERNAL_NETWORKS, "224.0.0.0/3", "fe80::/10", "ff00::/8"), version)


def _of_version(prefixes: Iterable[str], version: int) -> tuple[str, ...]:
    return tuple(each for each in prefixes if (":" in each) == (version == 6))


def _routes_of(host: str, pool: PoolSpec) -> list[ReturnRoute]:
    routes = [each for each in return_routes(pool.forwards, (), pool.session_addresses) if each.host == host]
    listed = any(intersects(span(host), span(each.source)) for each in pool.outbound_sources)
    hop = next_hop(pool.session_addresses, host)
    return [*routes, ReturnRoute(host, hop)] if listed and hop else routes


def _confinement(host: str, version: int, excluded: Iterable[str]) -> Iterator[str]:
    """Yield the commands that refuse what would take the default route. Another script's routes come before them."""
    table = RouteTable.CONFINED_HOST[int(ip_address(host)) % len(RouteTable.CONFINED_HOST)]
    for prefix in (*not_routed(version), CHECK_SOURCES[version], *_of_version(excluded, version)):
        yield f"route add throw {prefix} table {table} proto kernel"
    yield f"route add unreachable default metric 4096 table {table} proto kernel"
    yield f"rule add {OWN_ROUTES} pref {_NOT_CONFINED} protocol kernel"
    yield f"rule add lookup {table} pref {_CONFINED} protocol kernel"


def _outbound(host: str, hop: str, excluded: Iterable[str]) -> Iterator[str]:
    table = RouteTable.ROUTED_HOST[int(ip_address(hop)) % len(RouteTable.ROUTED_HOST)]
    yield from (f"route add throw {prefix} table {table} proto kernel" for prefix in excluded)
    yield from (f"rule add {rule} protocol kernel" for rule in _outbound_rules(host, hop, f"lookup {table}"))


def _outbound_rules(host: str, hop: str, lookup: str) -> Iterator[str]:
    yield f"to {ScriptCheck(host, hop, inverted=True).check_source} blackhole pref {RulePriority.ROUTED_PORTS[0]}"
    yield f"{OWN_ROUTES} pref {_LOCAL}"
    yield f"from {host} {lookup} pref {_LISTED}"
    if ":" in host:  # no IPv6 rule matches just the sockets that have no source yet
        yield from (f"from {half} goto {_END} pref {_OTHER_SOURCES}" for half in ("::/1", "8000::/1"))
        yield f"iif lo {lookup} pref {_UNBOUND}"
        yield f"nop pref {_END}"
    else:
        yield f"from 0.0.0.0/32 iif lo {lookup} pref {_UNBOUND}"
        yield f"not iif lo {lookup} pref {_OTHER_SOURCES}"  # containers, before they are masqueraded
