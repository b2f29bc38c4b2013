"""The traffic that a host's firewall must admit for bgplb, and where in a chain the rule for it belongs. Pure."""

from dataclasses import dataclass, replace
from typing import Literal

from dataplane.firewall.evaluation import Drop, Packets, obstacles
from dataplane.nft.listing import Chain, FilterRule
from fsm.numbers import POOL_RANGES, TUNNEL_RANGES
from fsm.overlap import span

TUNNEL_PREFIX = "bgplb-"
_LANS = {4: ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"), 6: ("fd00::/8",)}
_SELECTORS = ("saddr", "daddr", "dport")


@dataclass(frozen=True, slots=True)
class Opening:
    """`count` consecutive ports that must accept packets from the internet, or only from bgplb's tunnels."""

    protocol: str
    port: int
    count: int = 1
    in_tunnel: bool = False
    version: int = 4
    tunnel_range: str = ""
    """The IPv4 sources of packets in a tunnel, if not the default range."""
    lan: str = ""
    """The prefix from which alone the ports are opened, if any."""
    device: str = ""
    """The interface on which alone they are opened, if any. It may end in `*`."""
    address: str = ""
    """The host's address to which the packets go, if known. A rule for other destinations then does not count."""
    arrives_on: tuple[str, ...] = ()
    """The interfaces on which the packets are expected. They only select firewalld's zones."""

    @property
    def interface(self) -> str:
        return self.device or (f"{TUNNEL_PREFIX}*" if self.in_tunnel else "")

    def packets(self) -> list[Packets]:
        """Return the class of packets to each port."""
        source = (self.tunnel_range or TUNNEL_RANGES["ipv4"]) if self.in_tunnel else self.lan
        iif = (self.interface.replace("*", "0"),) if self.interface else ()
        packets = Packets(self.version, self.protocol, iif, dnat=False, public=not source, not_via=TUNNEL_PREFIX)
        packets = replace(packets, saddr=span(source) if source else None)
        packets = replace(packets, daddr=span(self.address) if self.address else None)
        return [replace(packets, dport=port) for port in range(self.port, self.port + self.count)]

    def ports(self, separator: str) -> str:
        """Format the port or range."""
        return str(self.port) if self.count == 1 else f"{self.port}{separator}{self.port + self.count - 1}"


@dataclass(frozen=True, slots=True)
class Transit:
    """The packets that a host forwards from (`in`) or to (`out`) the interfaces whose names start with `prefix`."""

    direction: Literal["in", "out"]
    prefix: str = TUNNEL_PREFIX

    def packets(self, version: int) -> Packets:
        tunnel = (f"{self.prefix}0",)
        iif, oif = (tunnel, ()) if self.direction == "in" else ((), tunnel)
        return Packets(version, "tcp", iif, oif, not_via=self.prefix)

    def requests(self, version: int) -> list[Packets]:
        """Return a public client's requests: to a pool on an edge, and to each range that a gateway's LAN may have."""
        destinations = _LANS[version] if self.direction == "in" else (POOL_RANGES[version],)
        return [replace(self.packets(version), daddr=span(each), public=True) for each in destinations]


@dataclass(frozen=True, slots=True)
class Flow:
    """Packets of tenant egress that no port describes.

    - `srv6`: outer packets to the prefix `segments`, which arrive on the fabric interface `device` (input), or leave
      through it (forward). The kernel passes a packet for one of its own SIDs through the input hook.
    - `echo`: echo requests that arrive on `device`, which may end in `*`.
    - `replies`: packets of established connections.
    """

    kind: Literal["srv6", "echo", "replies"]
    hook: Literal["input", "forward"]
    version: int = 6
    device: str = ""
    segments: str = ""

    def packets(self) -> list[Packets]:
        """Return their class. Tenants' interfaces come and go, so a rule that names some of them does not count."""
        device, tenant = (self.device.replace("*", "0"),), ("any-tenant",)
        packets = Packets(self.version, dnat=False, ordinary=True, not_via=TUNNEL_PREFIX)
        if self.kind == "echo":
            return [replace(packets, protocol="icmp" if self.version == 4 else "ipv6-icmp", iif=device)]
        if self.kind == "replies":
            return [replace(packets, iif=tenant, oif=tenant, reply=True, public=True)]
        iif, oif = (device, ()) if self.hook == "input" else (tenant, device)
        return [replace(packets, protocol="ipv6", iif=iif, oif=oif, daddr=span(self.segments), untracked=True)]


EGRESS_PROBES = tuple(Flow("echo", "input", version, f"{TUNNEL_PREFIX}*") for version in (4, 6))
"""What an edge must answer, so that compute nodes can check their tenants' path."""


def fabric_traffic(
    device: str, segments: str, router: str, address: str | None, *, tenants: bool, bgp: bool = False
) -> list[Opening | Flow]:
    """Return what a host with the fabric interface `device` must admit, besides the traffic of its tunnels.

    A gateway has BFD between its `address` and `router`. With `bgp` the router may connect too, instead of waiting.
    `tenants` says whether the host is a compute node.
    """
    traffic: list[Opening | Flow] = [Flow("srv6", "input", 6, device, segments)]
    if address is not None:
        ports = [("udp", 3784), *[("tcp", 1179)] * bgp]
        traffic += (Opening(*port, version=6, lan=router, device=device, address=address) for port in ports)
    if tenants:
        traffic += [Flow("srv6", "forward", 6, device, segments), *(Flow("replies", "forward", v) for v in (4, 6))]
    return traffic


def versions(chain: Chain) -> tuple[int, ...]:
    return {"ip": (4,), "ip6": (6,)}.get(chain.family, (4, 6))


def blocking_rules(chain: Chain, traffic: Opening | Transit | Flow) -> list[FilterRule]:
    """Return the rules of `chain` that may drop the traffic of an ordinary client, or make it leave the chain."""
    if not isinstance(traffic, Transit):
        return [rule for packets in traffic.packets() for rule in obstacles(chain, packets)]
    found = list[FilterRule]()
    for version in versions(chain):
        for protocol in ("tcp", "udp"):
            by_range = [obstacles(chain, replace(each, protocol=protocol)) for each in traffic.requests(version)]
            if all(any(rule.verdict != "return" for rule in rules) for rules in by_range):  # else one range is denied
                found += (rule for rules in by_range for rule in rules)
            packets = replace(traffic.packets(version), protocol=protocol, public=True)
            found += obstacles(chain, packets)
            found += obstacles(chain, replace(packets, reply=True, saddr=span(POOL_RANGES[version])))
    return found


def last_deny_rule(chain: Chain, traffic: Opening | Transit | Flow, drop: Drop | None) -> FilterRule | None:
    """Return the rule of `chain` that the rule for `traffic` must follow, or None if it can come first.

    It follows the operator's rules against certain clients, addresses or ports, and jumps to chains that may get
    some, as fail2ban's do. It precedes the first rule that blocks ordinary clients, and `drop`.
    """
    blocking, last = blocking_rules(chain, traffic), None
    for rule in chain.rules:
        if rule in blocking or (drop and drop.rule and (rule == drop.rule or drop.chain in chain.below(rule))):
            break
        selective = rule.opaque or any(match.key.endswith(_SELECTORS) for match in rule.matches)
        if rule.verdict in ("jump", "goto") or (rule.verdict == "drop" and selective):
            last = rule
    else:
        return last
    return None if last and last.handle == rule.handle else last  # the entries of a verdict map share one handle
