"""Recognises the interfaces of guests, that is, of containers, virtual machines and VPNs. No I/O."""

import re
from collections.abc import Collection

from dataplane.model import Address, Link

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
