"""Reads links, addresses, policy rules and routes with kernel-side filtering and a minimal parser.

The kernel serves dumps synchronously, so nothing blocks. With a thousand pools, a general parser (40 microseconds per
route, a millisecond per link) would dominate the cost of a read.
"""

import socket
import struct
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache, partial
from typing import Any

from dataplane.host.namespace import in_namespace
from dataplane.model import ROUTE_PROTOCOL, TABLE_MAIN, Address, Link, Route, RouteKind, Rule
from dataplane.netlink import srv6
from dataplane.netlink.nexthops import Nexthops
from dataplane.netlink.own_routes import OwnRoutes
from dataplane.netlink.transport import NetlinkSocket, kernel_error
from dataplane.netlink.wire import (
    IFADDRMSG,
    IFINFOMSG,
    RTM_GETADDR,
    RTM_GETLINK,
    RTM_GETROUTE,
    RTM_GETRULE,
    RTMSG,
    attributes,
    dump_request,
)

_KINDS: dict[int, RouteKind] = {1: "unicast", 6: "blackhole", 7: "unreachable", 9: "throw"}
_NUMBER, _ATTRIBUTE = struct.Struct("=I"), struct.Struct("=HH")
_RTA_DST, _RTA_OIF, _RTA_GATEWAY, _RTA_PRIORITY, _RTA_PREFSRC, _RTA_METRICS, _RTA_TABLE = 1, 4, 5, 6, 7, 8, 15
_RTA_NH_ID = 30
_RTAX_LOCK, _RTAX_MTU = 1, 2
_FRA_DST, _FRA_SRC, _FRA_IIFNAME, _FRA_GOTO, _FRA_PRIORITY, _FRA_FWMARK = 1, 2, 3, 4, 6, 10
_FRA_SUPPRESS_PREFIXLEN, _FRA_TABLE, _FRA_FWMASK, _FRA_PROTOCOL = 14, 15, 16, 21
_FR_ACT_BLACKHOLE, _FRA_IP_PROTO, _FRA_SPORT_RANGE, _FRA_DPORT_RANGE = 6, 22, 23, 24
_ALL = b"\xff\xff\xff\xff"
_IFF_UP = 0x1
_IFLA_IFNAME, _IFLA_MTU, _IFLA_LINKINFO, _IFLA_IFALIAS, _IFLA_INFO_KIND = 3, 4, 18, 20, 1
_IFLA_MASTER, _IFLA_INFO_DATA, _IFLA_VRF_TABLE = 10, 2, 1
_IFA_ADDRESS, _IFA_LOCAL = 1, 2
_IFLA_ADDRESS, _IFLA_GROUP = 1, 27
_TUN_KINDS = ("tun", "wireguard")
_UNSPECIFIED: dict[int, str] = {socket.AF_INET: "0.0.0.0", socket.AF_INET6: "::"}


class RtnetlinkReader:
    """Reads one namespace's links, addresses, rules and routes over a persistent socket, opened on first use."""

    def __init__(self, namespace: str | None = None) -> None:
        self._namespace = namespace
        self._socket = NetlinkSocket(socket.NETLINK_ROUTE, namespace, strict=True)
        self._nexthops = Nexthops(namespace)
        self._own = OwnRoutes(partial(self._dump_routes, TABLE_MAIN, ROUTE_PROTOCOL), namespace)
        self._routes: dict[tuple[int, int], tuple[list[bytes], dict[int, str | None], frozenset[Route]]] = {}
        self._rules: tuple[list[bytes], frozenset[Rule]] = ([], frozenset())
        """Caches of the last raw dumps and their parsed results, so that an unchanged dump is not parsed again."""

    def read(self, table: int, protocol: int = 0) -> frozenset[Route]:
        """Return the IPv4 and IPv6 routes in `table`, filtered by route protocol number unless `protocol` is 0.

        Kinds that we never make (multicast, multipath and others) are left out. Raises KernelRefused with the kernel's
        errno; KernelTimeout when the table changes faster than it can be read.
        """
        is_own = (table, protocol) == (TABLE_MAIN, ROUTE_PROTOCOL)
        messages = self._own.read() if is_own else self._dump_routes(table, protocol)
        names: dict[int, str | None] = {}
        with in_namespace(self._namespace):
            before, cached_names, routes = self._routes.get((table, protocol), ([], {}, frozenset()))
            if messages != before or any(self._device(index) != name for index, name in cached_names.items()):
                parsed = [self._named(body, names) for body in messages]
                routes = frozenset(route for route in parsed if route is not None and route.table == table)
                self._routes[table, protocol] = messages, names, routes
            return routes

    def _dump_routes(self, table: int, protocol: int) -> list[bytes]:
        return self._dump(f"read routes of table {table}", RTM_GETROUTE, _UNSPECIFIED, table, protocol)

    def _named(self, body: bytes, names: dict[int, str | None]) -> Route | None:
        """Parse a route and resolve its interface name, using `names` as a cache."""
        prefix, rest = _split(body)
        number = _interface(rest)
        if number and number not in names:
            names[number] = self._device(number)
        return _route(prefix, rest, names[number] if number else None)

    def _device(self, number: int) -> str | None:
        """Resolve a result of `_interface` to an interface name."""
        if number > 0:
            return _name(number)
        return next((nexthop.device for nexthop in self._nexthops.read() if nexthop.id == -number), None)

    def read_rules(self) -> frozenset[Rule]:
        """Return all policy rules, ignoring selectors that bgplb never sets, such as oif. Raises as `read` does."""
        messages = self._dump("read rules", RTM_GETRULE, _UNSPECIFIED)
        if messages != self._rules[0]:
            self._rules = messages, frozenset(_rule(body) for body in messages)
        return self._rules[1]

    def read_links(self) -> dict[int, Link]:
        """Return all interfaces by index. wireguard-go's kind, TUN, counts as ``wireguard``. Raises as `read` does."""
        found = [parse_link(body) for body in self._dump("read links", RTM_GETLINK, [socket.AF_UNSPEC])]
        names = {index: link.name for index, link, _ in found}
        return {index: replace(link, master=names.get(master, "")) if master else link for index, link, master in found}

    def read_addresses(self, links: Mapping[int, Link]) -> set[Address]:
        """Return all addresses (the local end on point-to-point links), named by `links`. Raises as `read` does."""
        parsed = map(_address, self._dump("read addresses", RTM_GETADDR, _UNSPECIFIED))
        return {
            Address(links[i].name, cidr, peer if links[i].ours else "") if i in links else Address(f"#{i}", cidr)
            for i, cidr, peer in parsed
        }

    def close(self) -> None:
        """Close the sockets; they open again when needed."""
        self._own.close()
        self._nexthops.close()
        self._socket.close()

    def _dump(self, op: str, kind: int, families: Iterable[int], table: int = 0, protocol: int = 0) -> list[bytes]:
        bodies: list[bytes] = []
        try:
            for family in families:
                with suppress(FileNotFoundError):  # ENOENT: the table has never had a route
                    bodies += self._socket.request(dump_request(kind, family, 0, table, protocol))
        except OSError as error:
            raise kernel_error(error, op) from error
        return bodies


def _split(body: bytes) -> tuple[tuple[int, bytes], bytes]:
    """Separate a route's prefix, as (length, address), from the rest of its message, which many routes share."""
    start = RTMSG.size
    while start + _ATTRIBUTE.size <= len(body):
        length, kind = _ATTRIBUTE.unpack_from(body, start)
        end = start + max((length + 3) & ~3, _ATTRIBUTE.size)
        if kind == _RTA_DST:
            return (body[1], body[start + _ATTRIBUTE.size : start + length]), body[:start] + body[end:]
        start = end
    return (body[1], b""), body


@lru_cache(maxsize=4096)
def _interface(body: bytes) -> int:
    """Return the output interface index in a unicast route message, or 0 if it has none or is not unicast.

    With `net.ipv4.nexthop_compat_mode` off, a route may name only its nexthop object. The result is then minus its id.
    """
    _family, _length, _src, _tos, _table, _protocol, _scope, type_, _flags = RTMSG.unpack_from(body)
    attrs = dict(attributes(body, RTMSG.size))
    if _KINDS.get(type_) != "unicast":
        return 0  # ignore the `lo` that the kernel reports for IPv6 blackhole routes
    return _number(attrs[_RTA_OIF]) if _RTA_OIF in attrs else -_number(attrs.get(_RTA_NH_ID, bytes(4)))


@lru_cache(maxsize=65536)
def _route(prefix: tuple[int, bytes], rest: bytes, device: str | None) -> Route | None:
    """Build a route; None for kinds we never create. Cached, since each is reread every few seconds."""
    fields, (length, address) = _route_fields(rest, device), prefix
    if fields is None:
        return None
    return Route(f"{socket.inet_ntop(rest[0], address) if address else _UNSPECIFIED[rest[0]]}/{length}", **fields)


@lru_cache(maxsize=4096)
def _route_fields(body: bytes, device: str | None) -> dict[str, Any] | None:
    family, _length, _src, _tos, table, protocol, _scope, type_, _flags = RTMSG.unpack_from(body)
    kind = _KINDS.get(type_)
    if family not in _UNSPECIFIED or kind is None:
        return None
    attrs = dict(attributes(body, RTMSG.size))
    gateway = attrs.get(_RTA_GATEWAY)
    if kind == "unicast" and gateway is None and device is None:
        return None
    return {
        "table": _number(attrs[_RTA_TABLE]) if _RTA_TABLE in attrs else table,
        "device": device,
        "via": _text(family, gateway),
        "mtu_lock": _locked_mtu(attrs[_RTA_METRICS]) if _RTA_METRICS in attrs else None,
        "protocol": protocol,
        "kind": kind,
        "source": _text(family, attrs.get(_RTA_PREFSRC)),
        "metric": _number(attrs[_RTA_PRIORITY]) if _RTA_PRIORITY in attrs else None,
        "encap": srv6.decode(attrs),
        "nexthop": _number(attrs.get(_RTA_NH_ID, bytes(4))),
    }


@lru_cache(maxsize=65536)
def _rule(body: bytes) -> Rule:
    """Parse a policy rule. Cached, since a gateway has one per prefix and rereads them every few seconds."""
    family, to_length, source_length, _tos, table, _r1, _r2, action, _flags = RTMSG.unpack_from(body)
    attrs = dict(attributes(body, RTMSG.size))
    source, to = _text(family, attrs.get(_FRA_SRC)), _text(family, attrs.get(_FRA_DST))
    return Rule(
        family="ipv6" if family == socket.AF_INET6 else "ipv4",
        priority=_number(attrs[_FRA_PRIORITY]) if _FRA_PRIORITY in attrs else 0,
        table=_number(attrs[_FRA_TABLE]) if _FRA_TABLE in attrs else table,
        source=f"{source}/{source_length}" if source else None,
        fwmark=_number(attrs[_FRA_FWMARK]) if _FRA_FWMARK in attrs else None,
        fwmask=_number(attrs[_FRA_FWMASK]) if _FRA_FWMASK in attrs else None,
        to=f"{to}/{to_length}" if to else None,
        iif=_string(attrs[_FRA_IIFNAME]) if _FRA_IIFNAME in attrs else None,
        min_prefix_length=_number(length) + 1 if (length := attrs.get(_FRA_SUPPRESS_PREFIXLEN, _ALL)) != _ALL else 0,
        protocol=attrs[_FRA_PROTOCOL][0] if _FRA_PROTOCOL in attrs else 0,
        goto=_number(attrs[_FRA_GOTO]) if _FRA_GOTO in attrs else 0,
        tcp=attrs.get(_FRA_IP_PROTO) == bytes((socket.IPPROTO_TCP,)),
        udp=attrs.get(_FRA_IP_PROTO) == bytes((socket.IPPROTO_UDP,)),
        icmp=attrs.get(_FRA_IP_PROTO) in (bytes((socket.IPPROTO_ICMP,)), bytes((socket.IPPROTO_ICMPV6,))),
        source_ports=struct.unpack("=HH", attrs[_FRA_SPORT_RANGE]) if _FRA_SPORT_RANGE in attrs else None,
        blackhole=action == _FR_ACT_BLACKHOLE,
        destination_port=struct.unpack("=HH", attrs[_FRA_DPORT_RANGE])[0] if _FRA_DPORT_RANGE in attrs else None,
    )


def parse_link(body: bytes) -> tuple[int, Link, int]:
    """Parse a link message into (index, link, index of its master or 0)."""
    _family, _kind, index, flags, _change = IFINFOMSG.unpack_from(body)
    attrs = dict(attributes(body, IFINFOMSG.size))
    info = dict(attributes(attrs.get(_IFLA_LINKINFO, b""), 0))
    kind = _string(info.get(_IFLA_INFO_KIND))
    vrf = dict(attributes(info.get(_IFLA_INFO_DATA, b""), 0)) if kind == "vrf" else {}
    link = Link(
        name=_string(attrs.get(_IFLA_IFNAME)),
        kind="wireguard" if kind in _TUN_KINDS else kind,
        mtu=_number(attrs[_IFLA_MTU]) if _IFLA_MTU in attrs else 0,
        alias=_string(attrs.get(_IFLA_IFALIAS)),
        up=bool(flags & _IFF_UP),
        group=_number(attrs[_IFLA_GROUP]) if _IFLA_GROUP in attrs else None,
        vrf_table=_number(vrf[_IFLA_VRF_TABLE]) if _IFLA_VRF_TABLE in vrf else 0,
        mac=attrs.get(_IFLA_ADDRESS, b"").hex(":") if kind == "bridge" else "",
    )
    return index, link, _number(attrs[_IFLA_MASTER]) if _IFLA_MASTER in attrs else 0


def _address(body: bytes) -> tuple[int, str, str]:
    """Parse an address message into (interface index, CIDR, peer or "")."""
    family, length, _flags, _scope, index = IFADDRMSG.unpack_from(body)
    attrs = dict(attributes(body, IFADDRMSG.size))
    remote = _text(family, attrs.get(_IFA_ADDRESS)) or ""
    local = _text(family, attrs.get(_IFA_LOCAL)) or remote
    return index, f"{local}/{length}", "" if remote == local else remote


@lru_cache(maxsize=64)
def _locked_mtu(metrics: bytes) -> int | None:
    attrs = dict(attributes(metrics, 0))
    if not _number(attrs.get(_RTAX_LOCK, b"\0\0\0\0")) & 1 << _RTAX_MTU or _RTAX_MTU not in attrs:
        return None
    return _number(attrs[_RTAX_MTU])


def _text(family: int, value: bytes | None) -> str | None:
    return None if value is None else socket.inet_ntop(family, value)


def _string(value: bytes | None) -> str:
    return (value or b"").rstrip(b"\0").decode(errors="replace")


def _number(value: bytes) -> int:
    return int(_NUMBER.unpack(value)[0])


def _name(index: int) -> str | None:
    try:
        return socket.if_indextoname(index)
    except OSError:
        return None
