"""Fragments the IPv4 datagrams that a BPF program redirects into a tunnel, past the MTU of the tunnel's route.

The kernel fragments only what it routes, so they take a detour that bypasses the host's firewall, as the redirect does:

    tunnel's qdisc -> responder's veth -> a route with that MTU in the responder's namespace -> veth -> tunnel

The veth also defers the packet. Routed within the qdisc's filter, it would deadlock an older kernel on its return.

An ICMP error would not help: the datagram already has the Service's address, and Cilium passes no error on to the pod.
IPv6 is left alone, because only its sender may fragment it, and a whole packet still arrives over most uplinks.
"""

import errno
import socket
from contextlib import closing
from dataclasses import dataclass
from ipaddress import ip_interface

from dataplane.diff import AddRoute, AddRule, DeleteRoute, DeleteRule, Op
from dataplane.errors import DataplaneError, KernelRefused
from dataplane.host.namespace import in_namespace
from dataplane.host.socket_filter import ALL, IS, LOAD_1, LOAD_2, LOAD_4, NOTHING, RETURN, Instruction
from dataplane.model import Route, Rule
from dataplane.netlink import diversion
from dataplane.netlink.netlink import Netlink, set_ipv4_forwarding
from dataplane.netlink.transport import NetlinkSocket, kernel_error
from dataplane.nft import inventory, program
from dataplane.nft.owned import OwnedTable
from dataplane.nft.syntax import address, quoted
from dataplane.probe.responder import ProbeNamespace
from fsm.numbers import NftTable, Priority, RouteTable, RulePriority

TABLE = f"netdev {NftTable.FRAGMENTS}"
_DONT_FRAGMENT = 0x4000
_GREATER = 0x25
_IP_LENGTH, _IP_ID_AND_FLAGS, _IP_PROTOCOL, _MARK = 2, 4, 9, 0xFFFF_F014


@dataclass(frozen=True)
class TunnelLimit:
    """A tunnel's interface, its edge's IPv4 address, the mark of the replies that the kernel routes, and their MTU."""

    device: str
    edge: str
    mark: int
    mtu: int


def _selector(limit: TunnelLimit) -> list[Instruction]:
    """Build the classic BPF program that selects the packets for the detour."""
    # Each row loads a value and compares it. The packet stays if the result is not the one in the last column.
    conditions = (
        (LOAD_1, _IP_PROTOCOL, IS, socket.IPPROTO_UDP, True),
        (LOAD_2, _IP_LENGTH, _GREATER, limit.mtu, True),
        (LOAD_4, _MARK, IS, limit.mark, False),  # a batch of datagrams is as long after the detour as before
        # Linux sets Don't Fragment by default, but omits the ID only for a program that forbids fragments, such as a
        # QUIC server. That one probes the path itself, and fragments with equal IDs could not be told apart.
        (LOAD_4, _IP_ID_AND_FLAGS, IS, _DONT_FRAGMENT, False),
    )
    code: list[Instruction] = []
    for load, offset, compare, value, wanted in conditions:
        code += [(load, 0, 0, offset), (compare, int(wanted), int(not wanted), value), (RETURN, 0, 0, NOTHING)]
    return [*code, (RETURN, 0, 0, ALL)]


def host_table(limit: TunnelLimit, responder: ProbeNamespace, tunnel_index: int, responder_index: int) -> str:
    """The first `fwd` adds the Ethernet header, and the mark keeps it from matching again."""
    inside = responder.inside_address(4)
    send = f"meta mark set {limit.mark} fwd ip to"
    there = f"ip protocol 17 ip daddr != {inside} meta mark != {limit.mark} {send} {inside} device {responder_index}"
    back = f"ip protocol 17 ip saddr != {inside} {send} {address(limit.edge)} device {tunnel_index}"
    no_redirects = "icmp type redirect drop"  # the responder sends them because the packets leave as they came
    return _table(responder.host_device, egress=[there], ingress=[back, no_redirects])


def responder_table(responder: ProbeNamespace) -> str:
    """Clear Don't Fragment. Recent kernels support that only on the ingress hook."""
    return _table(responder.inside_device, ingress=[f"ip protocol 17 ip frag-off {_DONT_FRAGMENT} ip frag-off set 0"])


def _table(device: str, **rules_by_hook: list[str]) -> str:
    lines = [program.removal(TABLE), f"add table {TABLE}"]
    for hook, rules in rules_by_hook.items():
        base = f"type filter hook {hook} device {quoted(device)} priority {Priority.FRAGMENTS};"
        lines.append(f"add chain {TABLE} on_{hook} {{ {base} }}")
        lines += (f"add rule {TABLE} on_{hook} {rule}" for rule in rules)
    return "\n".join([*lines, ""])


class Fragmenter:
    """Keeps the qdisc and a table in the host's `namespace`, and a table and the route in the responder's."""

    def __init__(self, responder: ProbeNamespace, namespace: str | None = None) -> None:
        self._responder = responder
        self._namespace = namespace
        self._installed: tuple[TunnelLimit, str] | None = None
        self._is_clean = False
        self._host_table, self._responder_table = OwnedTable(TABLE, namespace), OwnedTable(TABLE, responder.name)

    async def ensure(self, limit: TunnelLimit | None) -> None:
        """Install or repair the detour, or remove it if `limit` is None. Raises DataplaneError."""
        if limit is None and self._is_clean and not await self._host_table.has_drifted():
            return
        with closing(NetlinkSocket(socket.NETLINK_ROUTE, self._namespace)) as sock:
            if limit is None:
                if diversion.interfaces(sock) or TABLE in inventory.tables(self._namespace):
                    await self._remove(sock)
                await self._host_table.remove()  # from now on, its return is noticed
                self._is_clean = True
                return
            self._is_clean = False
            try:
                await self._install(sock, limit)
            except DataplaneError:
                await self._remove(sock)  # a part of the detour would lose what arrives without it
                raise

    async def _install(self, sock: NetlinkSocket, limit: TunnelLimit) -> None:
        tunnel = _index(limit.device, self._namespace)
        responder = _index(self._responder.host_device, self._namespace)
        table = host_table(limit, self._responder, tunnel, responder)
        await self._route(limit.mtu)
        has_rules = await self._host_table.is_applied() and await self._responder_table.is_applied()
        if self._installed == (limit, table) and has_rules and diversion.has_filter(sock, tunnel):
            return
        for index in diversion.interfaces(sock) - {tunnel}:
            diversion.remove(sock, index)
        self._set_forwarding(enabled=True)
        await self._responder_table.ensure(responder_table(self._responder))
        await self._host_table.ensure(table)
        diversion.divert(sock, tunnel, _selector(limit), responder)
        self._installed = (limit, table)

    async def _remove(self, sock: NetlinkSocket) -> None:
        self._installed = None
        for index in diversion.interfaces(sock):
            diversion.remove(sock, index)
        await self._host_table.remove()
        await self._responder_table.remove()
        self._set_forwarding(enabled=False)
        await self._route(None)

    async def _route(self, mtu: int | None) -> None:
        """Route what the responder forwards, but not its own replies: those to the MTU probes must stay whole."""
        device = self._responder.inside_device
        host = str(ip_interface(self._responder.outside[0]).ip)
        rule = Rule("ipv4", RulePriority.FRAGMENTS, RouteTable.FRAGMENTS, iif=device)
        routes = {Route("0.0.0.0/0", RouteTable.FRAGMENTS, device, via=host, mtu_lock=mtu)} if mtu else set()
        netlink = Netlink(self._responder.name)
        try:
            actual = await netlink.read([RouteTable.FRAGMENTS])
            ops: list[Op] = [*map(DeleteRoute, actual.routes - routes), *map(AddRoute, routes - actual.routes)]
            if bool(routes) != (rule in actual.rules):
                ops.append(AddRule(rule) if routes else DeleteRule(rule))
            await netlink.apply(ops)
        finally:
            await netlink.close()

    def _set_forwarding(self, *, enabled: bool) -> None:
        """Use netlink, because /proc/sys is read-only in a pod."""
        index = _index(self._responder.inside_device, self._responder.name)
        with closing(NetlinkSocket(socket.NETLINK_ROUTE, self._responder.name)) as sock:
            try:
                sock.request(set_ipv4_forwarding(index, enabled))
            except OSError as error:
                raise kernel_error(error, f"set forwarding in {self._responder.name}") from error


def _index(device: str, namespace: str | None) -> int:
    with in_namespace(namespace):
        try:
            return socket.if_nametoindex(device)
        except OSError as error:
            raise KernelRefused(errno.ENODEV, f"find interface {device}") from error
