"""Manages links, addresses, routes and rules over persistent rtnetlink sockets.

Links and addresses are changed on the side thread, because the kernel can take tens of milliseconds for that. For
speed, :mod:`dataplane.netlink.route_writer` writes routes and rules and :mod:`dataplane.netlink.reader` does all
reading on the caller's thread.
"""

import errno
import socket
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import nullcontext
from ipaddress import ip_interface, ip_network

from dataplane.diff import (
    AddAddress,
    AddRoute,
    AddRule,
    CreateLink,
    DeleteAddress,
    DeleteLink,
    DeleteRoute,
    DeleteRule,
    Op,
    ReplaceRoute,
    RouteOp,
    SetGroup,
    SetLink,
)
from dataplane.errors import Conflict, KernelError, KernelRefused, KernelTimeout
from dataplane.host.loop_thread import in_side_thread
from dataplane.host.namespace import in_namespace, open_namespace
from dataplane.model import ROUTE_PROTOCOL, TABLE_MAIN, Address, KernelState, Link, Route
from dataplane.netlink import link_requests, wire
from dataplane.netlink.nexthops import Nexthops
from dataplane.netlink.reader import RtnetlinkReader
from dataplane.netlink.route_writer import Attempt, Change, RouteWriter
from dataplane.netlink.transport import NetlinkSocket
from dataplane.netlink.wire import IFINFOMSG, attribute, number

DEADLINE_S = 2.0

_ABSENT = frozenset({errno.ENOENT, errno.ESRCH, errno.ENODEV, errno.EADDRNOTAVAIL})
_LOCAL_ROUTE_LIFETIME_S = 2
"""The lifetime of the temporary local route that `add_local_route` adds."""
_LINK_LOCAL = ip_network("fe80::/10")


class Netlink:
    """The rtnetlink client of one namespace. It guarantees no order between calls from concurrent tasks."""

    def __init__(
        self,
        namespace: str | None = None,
        deadline_s: float = DEADLINE_S,
        make_link: Callable[[Link], Awaitable[None]] | None = None,
    ) -> None:
        """Set up an rtnetlink client whose sockets open on first use.

        `make_link` performs :class:`~dataplane.diff.CreateLink`, which rtnetlink alone can't do for WireGuard.
        `deadline_s` only appears in the error for a lost reply: the kernel replies within the call that sends.
        """
        self._namespace = namespace
        self._deadline_s = deadline_s
        self._make_link = make_link
        self._socket = NetlinkSocket(socket.NETLINK_ROUTE, namespace)
        self._writer, self._reader = RouteWriter(namespace), RtnetlinkReader(namespace)
        self.nexthops = Nexthops(namespace)

    async def read(self, tables: Iterable[int]) -> KernelState:
        """Return the namespace's links, addresses and policy rules, and the routes in `tables`.

        Of the main table only routes with our protocol are read: it may hold a full BGP table. A foreign route in the
        place of ours is then refused by the kernel when ours is added.
        """
        links = self._reader.read_links()
        addresses = self._reader.read_addresses(links)
        routes: set[Route] = set()
        for table in tables:
            routes |= self._reader.read(table, ROUTE_PROTOCOL if table == TABLE_MAIN else 0)
        return KernelState(
            links=frozenset(links.values()),
            addresses=frozenset(a for a in addresses if ip_interface(a.cidr).ip not in _LINK_LOCAL),
            routes=frozenset(routes),
            rules=self._reader.read_rules(),
        )

    async def link(self, name: str) -> Link | None:
        """Return the network interface with this name, or None if it does not exist."""
        return next((link for link in self._reader.read_links().values() if link.name == name), None)

    async def routes(self, table: int, protocol: int = 0) -> frozenset[Route]:
        """Return the routes in `table`, filtered in the kernel by route protocol number unless `protocol` is 0."""
        return self._reader.read(table, protocol)

    async def apply(self, ops: Iterable[Op]) -> None:
        """Apply link, address, route and rule operations in order. Any other operation raises TypeError.

        Deleting an absent object succeeds. The first failure raises KernelRefused or KernelTimeout; earlier operations
        stay applied.
        """
        for op in ops:
            await self._perform(op)

    async def change_routes(self, ops: Sequence[RouteOp]) -> None:
        """Apply route and rule operations in order as a batch, without yielding to the event loop.

        A failure does not stop the others. The first one raises Conflict or KernelRefused, and the caller must then
        read the state back.
        """
        try:
            self._writer.write_all([_change(op) for op in ops])
        except KernelRefused as error:
            if error.errno != errno.EEXIST:
                raise
            assert isinstance(error.op, Attempt) and isinstance(error.op.what, Route)  # EEXIST is ignored for rules
            problem = f"route {error.op.what.prefix} in table {error.op.what.table} belongs to another program"
            raise Conflict((f"{problem}: remove it, or choose another table",)) from error

    async def delete_link(self, name: str) -> None:
        """Remove an interface; no error when it is gone already."""
        op = f"delete interface {name}"
        await self._call(op, lambda: link_requests.delete_link(self._index(name)), missing_ok=True)

    async def create_link(self, name: str, kind: str) -> None:
        """Make an interface of that kind. Raises KernelRefused(EOPNOTSUPP) when this kernel lacks the kind."""
        await self._call(f"create {kind} interface {name}", lambda: link_requests.create_link(name, kind))

    async def create_vrf(self, name: str, table: int) -> None:
        await self._call(f"create VRF {name} with table {table}", lambda: link_requests.create_vrf(name, table))

    async def set_master(self, name: str, master: str) -> None:
        """Put an interface into a VRF or bridge. It loses its IPv6 addresses."""
        op = f"put interface {name} into {master}"
        await self._call(op, lambda: link_requests.set_master(self._index(name), self._index(master)))

    async def create_veth(self, link: Link, peer: str, peer_namespace: str | None = None) -> None:
        """Create a veth pair, with the peer in `peer_namespace` if given."""
        with nullcontext() if peer_namespace is None else open_namespace(peer_namespace) as descriptor:
            op = f"create veth {link.name} with peer {peer}"
            await self._call(op, lambda: link_requests.create_veth(link.name, peer, descriptor))
        await self._set_link(link)

    async def close(self) -> None:
        """Close the sockets; they open again when needed."""
        self._writer.close()
        self._reader.close()
        self.nexthops.close()
        await in_side_thread(self._close())

    async def _close(self) -> None:
        self._socket.close()

    async def _perform(self, op: Op) -> None:
        match op:
            case AddRoute() | ReplaceRoute() | DeleteRoute() | AddRule() | DeleteRule():
                await self.change_routes([op])
            case AddAddress(address):
                await self._address("add", address)
            case DeleteAddress(address):
                await self._address("del", address)
            case CreateLink(link) if link.kind in ("dummy", "bridge"):
                await self.create_link(link.name, link.kind)
            case CreateLink(link):
                if self._make_link is None:
                    raise KernelError(f"interface {link.name} does not exist: create it before applying the rest")
                await self._make_link(link)
            case SetLink(link):
                await self._set_link(link)
            case SetGroup(name, group):
                await self._call(op, lambda: link_requests.set_group(self._index(name), group))
            case DeleteLink(name):
                await self.delete_link(name)
            case _:
                raise TypeError(f"{op} is not about links, addresses, routes or rules")

    async def _address(self, verb: str, address: Address) -> None:
        encode = link_requests.add_address if verb == "add" else link_requests.delete_address
        await self._call(
            f"{verb} {address}",
            lambda: encode(address, self._index(address.device)),
            missing_ok=verb == "del",
            exist_ok=verb == "add",
        )

    async def lease_address(self, address: Address, seconds: int | None) -> bool:
        """Add or refresh an address with a lifetime of `seconds`; None makes it permanent.

        Returns False if the interface does not exist. Raises KernelRefused or KernelTimeout.
        """
        return await self._call(
            f"set lifetime of {address}",
            lambda: link_requests.lease_address(address, seconds, self._index(address.device)),
            missing_ok=True,
        )

    async def add_local_route(self, address: Address) -> None:
        """Add a local route, valid for two seconds, for an IPv6 address that is about to be added while traffic flows.

        The kernel sends from a new address immediately, but adds its local route slightly later. Without this route,
        the reply to the first neighbour solicitation is lost, and the retry takes a second. Raises KernelRefused or
        KernelTimeout.
        """
        await self._call(
            f"add local route for {address}",
            lambda: link_requests.add_local_route(address, _LOCAL_ROUTE_LIFETIME_S, self._index(address.device)),
            missing_ok=True,
        )

    async def _set_link(self, link: Link) -> None:
        await self._call(f"set {link}", lambda: link_requests.set_link(link, self._index(link.name)))

    def _index(self, name: str) -> int:
        with in_namespace(self._namespace):
            try:
                return socket.if_nametoindex(name)
            except OSError as error:
                raise OSError(error.errno or errno.ENODEV, f"no interface {name}") from error

    async def _call(
        self, op: object, encode: Callable[[], bytes], *, missing_ok: bool = False, exist_ok: bool = False
    ) -> bool:
        """Encode and send one request on the side thread, and translate its errors.

        Returns True on success, and False if the object is missing and `missing_ok` is set, or already exists and
        `exist_ok` is set.
        """
        try:
            await in_side_thread(self._exchange(encode))
        except OSError as error:
            if (missing_ok and error.errno in _ABSENT) or (exist_ok and error.errno == errno.EEXIST):
                return False
            if error.errno in (errno.EAGAIN, errno.ENOBUFS):
                raise KernelTimeout(op, self._deadline_s) from error
            raise KernelRefused(error.errno or 0, op, error.strerror or "") from error
        return True

    async def _exchange(self, encode: Callable[[], bytes]) -> None:
        self._socket.request(encode())


def _change(op: RouteOp) -> Change:
    match op:
        case AddRoute(what) | AddRule(what):
            return "add", what
        case ReplaceRoute(route):
            return "replace", route
        case DeleteRoute(what) | DeleteRule(what):
            return "del", what


_IFLA_AF_SPEC, _IFLA_INET_CONF, _DEVCONF_FORWARDING = 26, 1, 1


def set_ipv4_forwarding(index: int, enabled: bool) -> bytes:
    """Set an interface's IPv4 forwarding."""
    setting = attribute(socket.AF_INET, attribute(_IFLA_INET_CONF, number(_DEVCONF_FORWARDING, enabled)))
    body = IFINFOMSG.pack(socket.AF_UNSPEC, 0, index, 0, 0) + attribute(_IFLA_AF_SPEC, setting)
    return wire.message(wire.RTM_NEWLINK, wire.ACK, body)
