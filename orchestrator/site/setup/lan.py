"""Finds the LAN of a gateway that joins without --lan-address.

The networks of containers, guests and VPNs are left out.
"""

import json
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from ipaddress import IPv4Interface, IPv6Interface, ip_address, ip_interface, ip_network
from itertools import islice
from typing import Any, NamedTuple

from dataplane.conntrack import query
from dataplane.errors import DataplaneError
from dataplane.firewall import host_firewall
from dataplane.host.networks import GUEST_PREFIXES, routers
from dataplane.host.programs import run
from dataplane.host.sysctl import Sysctls
from dataplane.model import ALIAS_PREFIX
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.config.node_agent import Lan
from orchestrator.site.environment import SetupEnv
from orchestrator.site.local_network import Uplink

_PRIVATE = tuple(map(ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7")))
_CGNAT = ip_network("100.64.0.0/10")


@dataclass(frozen=True)
class Network:
    """One of this host's addresses, with what is known about its network."""

    device: str
    interface: IPv4Interface | IPv6Interface
    is_tunnel: bool = False
    """PPP or a VPN."""
    routers: tuple[str, ...] = ()
    has_hosts: bool = False
    """The neighbour table has a host on it that is no router."""
    is_translated: bool = False
    """This host is the NAT router through which it reaches the uplink."""

    @property
    def address(self) -> str:
        return str(self.interface.ip)

    @property
    def is_private(self) -> bool:
        return any(self.interface.ip in each for each in _PRIVATE)

    @property
    def is_link(self) -> bool:
        """Whether it only leads elsewhere: a tunnel, a provider's CGNAT range, or a subnet without room for hosts."""
        is_cgnat = self.interface.ip in _CGNAT and not self.has_hosts
        return self.is_tunnel or is_cgnat or self.interface.network.num_addresses <= 4

    @property
    def has_router_address(self) -> bool:
        """Whether this host has the subnet's first or last address, and knows no other router there."""
        network = self.interface.network
        return self.interface.ip in (network[0] + 1, network[-1] - 1) and not self.routers

    def __str__(self) -> str:
        return f"{self.interface} on {self.device}"


class Choice(NamedTuple):
    """`best` is None if only the user can tell. With several `candidates`, the user should confirm it."""

    best: Network | None
    candidates: tuple[Network, ...]
    reason: str = ""
    """Why the uplink's network is not taken for the LAN."""


def choose_lan(uplink: Network, others: Sequence[Network], targets: Sequence[str] = ()) -> Choice:
    """Choose between the network of the route to the server, and this host's other physical networks.

    The uplink's network stays the default unless there is evidence against it. `targets` are hosts of the LAN.
    """
    lans = tuple(each for each in others if not each.is_link)
    named = [x for x in (uplink, *lans) if targets and all(ip_address(t) in x.interface.network for t in targets)]
    if named or not lans:
        best = next(iter(named), uplink)
        return Choice(best, (best,), "" if best is uplink else "--target is in another network")
    behind = [each for each in lans if each.is_translated]
    if uplink.is_link or (behind and not uplink.is_private):
        private = tuple(each for each in lans if each.is_private or each.is_translated) or lans
        served = tuple(each for each in private if each.is_translated or each.has_router_address)
        candidates = served if behind else private
        return Choice(candidates[0] if len(candidates) == 1 else None, candidates, f"{uplink} is only an uplink")
    # A router behind the provider's looks like a host of the LAN with a hotspot, so its NAT is no evidence.
    return Choice(uplink, (uplink, *lans))


class LanUnclear(BgplbError):
    """The user has to say which of the host's networks is the LAN."""

    choice: Choice


async def find_lan(env: SetupEnv, route: Uplink, targets: tuple[str, ...] = (), *, can_ask: bool = False) -> Lan:
    """Return the LAN of a host that reaches the server by `route`.

    Raises LanUnclear if there is no likely one or, with `can_ask`, more than one.
    """
    try:
        networks = await read_networks(route.address)
    except DataplaneError as error:
        env.progress(f"warning: taking {route.address} for the LAN address, as no other can be read: {error}")
        networks = None
    if networks is None:
        return Lan(address=route.address, targets=targets or route.routers)
    best, candidates, reason = choice = choose_lan(*networks, targets)
    if best is None or (can_ask and len(candidates) > 1):
        text = f"cannot tell which network is the services' LAN{reason and f', because {reason}'}; give one of:"
        options = (f"  --lan-address {each.address}   ({each})" for each in candidates)
        unclear = LanUnclear(ExitCode.BAD_INPUT, "\n".join([text, *options]))
        unclear.choice = choice
        raise unclear
    if others := ", ".join(str(each) for each in candidates if each is not best):
        env.progress(f"warning: taking {best} for the services' LAN; if it is {others}, repeat with --lan-address")
    if best.address == route.address:
        return Lan(address=route.address, targets=targets or route.routers)
    env.report(f"taking {best} for the services' LAN, because {reason}")
    return Lan(address=best.address, targets=targets or best.routers)


Link = dict[str, Any]
"""An interface as `ip -json -details address` prints it."""

_TUNNELS = ("tun", "wireguard", "vxlan", "geneve", "gretap", "ip6gretap")
_SOURCE_NAT = re.compile(r'\b(masquerade|snat|xt target "?(MASQUERADE|SNAT))\b')
_SRC_NAT_STATUS, _MAX_FLOWS = 0x10, 5000


async def read_networks(address: str) -> tuple[Network, list[Network]] | None:
    """Return the network of the uplink's `address`, and the other IPv4 networks. Raises DataplaneError.

    None if no interface has the address.
    """
    links: list[Link] = json.loads(await run("ip", "-json", "-details", "address", "show"))
    next_hops, found = sorted(routers()), list(_networks(links))
    found = [replace(x, routers=tuple(y for y in next_hops if ip_address(y) in x.interface.network)) for x in found]
    if (uplink := next((each for each in found if each.address == address), None)) is None:
        return None
    physical = {link["ifname"] for link in links if _is_physical(link, links)}
    others: list[Network] = []
    for each in found:
        is_ipv6 = each.interface.version == 6  # its addresses change, and most LANs have IPv4 too
        is_known = any(each.interface.ip in x.interface.network for x in (uplink, *others) if not x.is_link)
        if each.device in physical and not (is_ipv6 or is_known or each is uplink or each.is_link):
            others.append(each)
    if not others:
        return uplink, []
    neighbours = json.loads(await run("ip", "-json", "neighbour", "show", "dev", uplink.device) or "[]")
    hosts = (ip_address(each["dst"]) for each in neighbours if "lladdr" in each and each["dst"] not in next_hops)
    uplink = replace(uplink, has_hosts=any(each in uplink.interface.network for each in hosts))
    translated = await _translated(uplink, others)
    return uplink, [replace(each, is_translated=each in translated) for each in others]


def _networks(links: Sequence[Link]) -> Iterator[Network]:
    for link in links:
        for each in (x for x in link.get("addr_info", ()) if x.get("scope") == "global" and not x.get("temporary")):
            if not (interface := ip_interface((each["local"], each["prefixlen"]))).is_link_local:
                yield Network(link["ifname"], interface, _is_tunnel(link))


def _kind(link: Link) -> str:
    return str(link.get("linkinfo", {}).get("info_kind", ""))


def _is_tunnel(link: Link) -> bool:
    return link.get("link_type") not in ("ether", "infiniband") or _kind(link) in _TUNNELS


def _is_physical(link: Link, links: Sequence[Link]) -> bool:
    """Whether the interface has a carrier, and leads out of this machine. A bridge or VLAN does if a lower one does."""
    if "LOWER_UP" not in link["flags"] or link.get("ifalias", "").startswith(ALIAS_PREFIX):
        return False
    if _kind(link) == "bridge":
        return any(_is_physical(port, links) for port in links if port.get("master") == link["ifname"])
    if _kind(link) in ("vlan", "macvlan", "ipvlan") and "link" in link:
        return any(_is_physical(lower, links) for lower in links if lower["ifname"] == link["link"])
    return not (_is_tunnel(link) or _kind(link) == "dummy" or link["ifname"].startswith(GUEST_PREFIXES))


async def _translated(uplink: Network, others: Sequence[Network]) -> set[Network]:
    """Return the networks that this host masquerades as `uplink`, by its flows or else by its rules."""
    name = "net.ipv4.ip_forward"
    if Sysctls().read([name]).get(name) != "1":
        return set()
    found: set[Network] = set()
    with suppress(OSError):  # the flows also show the rules of iptables-legacy
        flows = islice(query.entries(_SRC_NAT_STATUS, _SRC_NAT_STATUS), _MAX_FLOWS)
        sources = {ip_address(each.source) for each in flows if each.answered == uplink.interface.ip.packed}
        found = {x for x in others if any(y in x.interface.network for y in sources - {x.interface.ip})}
    with suppress(DataplaneError):
        rules = list(filter(_SOURCE_NAT.search, (await host_firewall.list_ruleset()).splitlines()))
        found |= {x for x in others if x.has_router_address and any(_covers(rule, x, uplink) for rule in rules)}
    return found


def _covers(rule: str, network: Network, uplink: Network) -> bool:
    """Whether a source NAT rule applies from `network` to `uplink`. Those of Docker, libvirt and VPNs do not."""
    if re.search(r"\b(mark|ct|dport|saddr !=) |\bdaddr (?!!=)|xt match", rule):
        return False
    for key, device in (("iif", network.device), ("oif", uplink.device)):
        if found := re.search(rf"\b{key}(?:name)? (!= )?(\{{.*?\}}|\S+)", rule):
            names = re.findall(r'"([^"]+)"', found[2])
            is_named = any(device.startswith(x[:-1]) if x.endswith("*") else device == x for x in names)
            if is_named == bool(found[1]):
                return False
    sources = re.search(r"\bsaddr (\{.*?\}|\S+)", rule)
    prefixes = re.findall(r"\b\d+\.\d+\.\d+\.\d+/\d+", sources[1]) if sources else ["0.0.0.0/0"]
    return any(network.interface.ip in ip_network(each, strict=False) for each in prefixes)
