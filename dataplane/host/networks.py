"""Reads a host's own networks from its links and routes: their prefixes, its uplinks, and the interfaces of guests.

Guests are containers, virtual machines and VPNs. bgplb takes no address range that overlaps a network in use.
"""

import re
from collections.abc import Collection, Iterable
from contextlib import closing
from ipaddress import ip_interface, ip_network
from typing import NamedTuple

from dataplane.model import TABLE_LOCAL, TABLE_MAIN, Address, Link, Route
from dataplane.netlink.reader import RtnetlinkReader
from fsm.overlap import intersects, span

_MIN_PREFIX_LENGTH = {4: 8, 6: 16}
"""Shorter routes lead to the internet: the default route, and the halves into which VPN clients split it."""

CONFIGURED_ORIGINS = 3, 4, 9, 16
"""The route protocols boot, static, ra and dhcp."""


class HostNetwork(NamedTuple):
    """A network that a host reaches. `address` is the host's own in it, or "" if the network is only a route."""

    prefix: str
    device: str
    address: str = ""
    via: str = ""

    def __str__(self) -> str:
        if self.address:
            return f"{self.prefix} on {self.device}"
        return f"the route to {self.prefix} " + (f"via {self.via}" if self.via else f"on {self.device}")


def foreign_networks(
    links: Iterable[Link], addresses: Iterable[Address], routes: Iterable[Route] = ()
) -> list[HostNetwork]:
    """Return the networks of these addresses, then those of these routes. No I/O.

    Left out are bgplb's interfaces and routes, loopback, link-local and multicast networks, routes to the internet,
    and routes that discard. A session address is included, because it is on one of the host's interfaces.
    """
    ours = {link.name for link in links if link.ours}
    interfaces = [(address.device, ip_interface(address.cidr)) for address in addresses]
    attached = {HostNetwork(str(ip.network), device, str(ip.ip)) for device, ip in interfaces}
    connected = {(network.prefix, network.device) for network in attached}
    routed = {
        HostNetwork(route.prefix, route.device or "", via=route.via or "")
        for route in routes
        if route.kind == "unicast" and not route.ours and (route.prefix, route.device) not in connected
        if (network := ip_network(route.prefix)).prefixlen >= _MIN_PREFIX_LENGTH[network.version]
    }
    return [net for net in (*sorted(attached), *sorted(routed)) if net.device not in ours and _routable(net.prefix)]


def _routable(prefix: str) -> bool:
    network = ip_network(prefix)
    return not (network.is_loopback or network.is_link_local or network.is_multicast)


def host_networks(namespace: str | None = None, *, routes: bool = True, learned: bool = True) -> list[HostNetwork]:
    """Read a host's `foreign_networks`, from every routing table that a policy rule uses. Raises KernelError.

    With `routes` False only addresses are read, and with `learned` False no routes of routing protocols. Both stay
    fast on a router with a full BGP table.
    """
    with closing(RtnetlinkReader(namespace)) as reader:
        links = reader.read_links()
        tables = {TABLE_MAIN, *(rule.table for rule in reader.read_rules())} - {0, TABLE_LOCAL} if routes else ()
        protocols = (0,) if learned else CONFIGURED_ORIGINS
        all_routes = [route for table in tables for protocol in protocols for route in reader.read(table, protocol)]
        return foreign_networks(links.values(), reader.read_addresses(links), all_routes)


def routers(namespace: str | None = None) -> set[str]:
    """Return the next hops of the configured routes in the main table, also of default routes. Raises KernelError."""
    with closing(RtnetlinkReader(namespace)) as reader:
        return {
            route.via for protocol in CONFIGURED_ORIGINS for route in reader.read(TABLE_MAIN, protocol) if route.via
        }


def overlapping(prefix: str, networks: Iterable[HostNetwork]) -> list[HostNetwork]:
    """Return those of `networks` that share an address with `prefix`, which may also be a single address."""
    target = span(prefix)
    return [entry for entry in networks if intersects(target, span(entry.prefix))]


def default_devices(namespace: str | None = None) -> tuple[str, ...]:
    """Return the interfaces of the configured default routes. Raises KernelError."""
    with closing(RtnetlinkReader(namespace)) as reader:
        routes = [route for protocol in CONFIGURED_ORIGINS for route in reader.read(TABLE_MAIN, protocol)]
    return tuple(sorted({route.device for route in routes if route.device and route.prefix.endswith("/0")}))


GUEST_KINDS = (
    *("bridge", "netkit", "vxlan", "geneve", "ipip"),
    *("tun", "wireguard", "amneziawg", "ovpn", "ovpn-dco", "xfrm", "vti", "vti6", "ppp"),
)
GUEST_PREFIXES = ("veth", "lxc", "cali", "cilium_", "eni", "fwpr", "ve-", "vb-", "vz-", "vboxnet", "vmnet")
"""The host's ends of links to guests. The kind does not tell, because a container's own eth0 is a veth too."""
_CARD_KINDS = ("", "bond", "team", "dsa", "vlan", "macvlan", "ipvlan")
_DOCKER = re.compile(r"docker0|docker_gwbridge|br-[0-9a-f]{12}")
_CLUSTER = re.compile(r"cni0|flannel|cali|cilium_|kube-")
_SHARED = re.compile(r"10\.42\.\d+\.1/24")
"""The address that NetworkManager gives a card on which it shares a connection."""


def wired_bridges(links: Collection[Link]) -> set[str]:
    """Return the bridges that lead out of the machine, because a network card is among their ports."""
    bridges = {link.name for link in links if link.kind == "bridge"}
    return {link.master for link in links if link.master in bridges and _is_card(link)}


def guests(links: Collection[Link]) -> set[str]:
    """Return the names of other programs' guest interfaces."""
    found = {x.name for x in links if not x.ours and (x.kind in GUEST_KINDS or x.name.startswith(GUEST_PREFIXES))}
    return found - wired_bridges(links)


def hotspots(addresses: Collection[Address]) -> set[str]:
    """Return the cards whose neighbours are guests. NetworkManager turns forwarding on for them at run time."""
    return {each.device for each in addresses if _SHARED.fullmatch(each.cidr)}


def docker_bridges(links: Collection[Link]) -> set[str]:
    return {link.name for link in links if link.kind == "bridge" and _DOCKER.fullmatch(link.name)}


def is_cluster_node(links: Collection[Link]) -> bool:
    """Whether a CNI plugin or kube-proxy has made one of the interfaces."""
    return any(_CLUSTER.match(link.name) for link in links)


def _is_card(link: Link) -> bool:
    if link.name.startswith(GUEST_PREFIXES):
        return False
    return link.kind in _CARD_KINDS or (link.kind == "veth" and link.name.startswith(("eth", "en")))
