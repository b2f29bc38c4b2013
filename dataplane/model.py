"""Value types that describe the actual and the desired network state of a kernel.

All are frozen and hashable, in one canonical spelling (addresses and prefixes as :mod:`ipaddress` prints them), so that
two states are equal exactly when the kernels are.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from ipaddress import ip_address, ip_interface, ip_network
from typing import Literal

from fsm.numbers import DeviceGroup, RulePriority

ROUTE_PROTOCOL = 77
"""Route and rule protocol number that marks what is ours (rtnetlink ``rtm_protocol``, 0..255)."""

LAST_RULES = RulePriority.LAST
FABRIC_RULE = RulePriority.FABRIC
OUTBOUND_RULES = tuple(RulePriority.OUTBOUND)
POD_RULES = tuple(RulePriority.GATEWAY_PODS)
_RETURN_RULES = range(RulePriority.BY_MARK, RulePriority.SOURCE_INDEX.stop)
RULE_PRIORITIES = frozenset(
    {FABRIC_RULE, *_RETURN_RULES, *OUTBOUND_RULES, *POD_RULES, *LAST_RULES, *RulePriority.NO_IPV4_ROUTE}
)
"""The only rule priorities that we use; a rule is ours when its priority is in here *and* its protocol is 77."""

UNMATCHABLE_PORT = 65535
"""The port that no rule can match: the kernel refuses it."""

ALIAS_PREFIX = "bgplb:"
"""An interface is ours exactly when its alias (``ip link show``: ``alias``) begins with this."""

TABLE_MAIN = 254
TABLE_LOCAL = 255

Family = Literal["ipv4", "ipv6"]
RouteKind = Literal["unicast", "blackhole", "unreachable", "throw"]
LinkKind = Literal["wireguard", "veth", "dummy", "bridge"]

_IPV6_DEFAULT_METRIC = 1024


@lru_cache(maxsize=65536)
def canonical(prefix: str) -> tuple[str, Family]:
    """Return an IP prefix's canonical text and address family. Cached, as each reconciliation sees the same ones."""
    network = ip_network(prefix)
    return str(network), "ipv4" if network.version == 4 else "ipv6"


@lru_cache(maxsize=4096)
def _interface(cidr: str) -> str:
    return str(ip_interface(cidr))


@dataclass(frozen=True)
class Route:
    """One route. ``prefix`` must have no host bits (ValueError).

    ``mtu_lock``: bytes, shown by iproute2 as ``mtu lock N``: path MTU discovery may not lower or raise it.
    ``metric`` None means the kernel's default (0 for IPv4, 1024 for IPv6).
    """

    prefix: str
    table: int
    device: str | None = None
    via: str | None = None
    mtu_lock: int | None = None
    protocol: int = ROUTE_PROTOCOL
    kind: RouteKind = "unicast"
    source: str | None = None
    metric: int | None = None
    encap: str | None = None
    """The route's SRv6 encapsulation or action; see :mod:`dataplane.netlink.srv6`."""
    nexthop: int = field(default=0, compare=False)
    """The id of the `Nexthop` that supplies `device`, or 0. It does not change where packets go."""
    onlink: bool = field(default=False, compare=False)
    """Write only: `via` need not be in a subnet of `device`."""

    def __post_init__(self) -> None:
        prefix, family = canonical(self.prefix)
        object.__setattr__(self, "prefix", prefix)
        for name in ("via", "source"):
            if (value := getattr(self, name)) is not None:
                object.__setattr__(self, name, str(ip_address(value)))
        default = _IPV6_DEFAULT_METRIC if family == "ipv6" else 0
        if self.metric == default:
            object.__setattr__(self, "metric", None)
        if self.kind == "unicast" and self.device is None and self.via is None:
            raise ValueError(f"route {self.prefix}: a unicast route needs a device or a next hop")

    @property
    def family(self) -> Family:
        return canonical(self.prefix)[1]

    @property
    def key(self) -> tuple[int, str, int | None]:
        """The (table, prefix, metric) that identifies the route in the kernel, where it must be unique."""
        return (self.table, self.prefix, self.metric)

    @property
    def ours(self) -> bool:
        """Whether the route has bgplb's protocol number."""
        return self.protocol == ROUTE_PROTOCOL


@dataclass(frozen=True)
class Nexthop:
    """A kernel nexthop object: an output interface that routes of one address family refer to by `id`."""

    id: int
    family: Family
    device: str


@dataclass(frozen=True)
class Rule:
    """One policy rule. ``fwmark`` is compared under ``fwmask`` (None: all 32 bits). A mask alone matches 0.

    ``iif`` is the input interface. ``min_prefix_length`` is the shortest prefix that a matching route may have, so 1
    excludes the default route. It equals ``suppress_prefixlength`` plus one.
    """

    family: Family
    priority: int
    table: int
    source: str | None = None
    fwmark: int | None = None
    fwmask: int | None = None
    to: str | None = None
    iif: str | None = None
    min_prefix_length: int = 0
    protocol: int = ROUTE_PROTOCOL
    goto: int = 0
    """The priority at which a matching packet continues. `table` is then 0; a rule with neither does nothing."""
    tcp: bool = False
    """Whether it matches only TCP."""
    source_ports: tuple[int, int] | None = None
    """The first and last source port that it matches."""
    destination_port: int | None = None
    blackhole: bool = False
    """Whether it discards what it matches. `table` and `goto` are then 0."""
    udp: bool = False
    """Whether it matches only UDP."""
    icmp: bool = False
    """Whether it matches only the ICMP of its family."""

    def __post_init__(self) -> None:
        for name in ("source", "to"):
            if (value := getattr(self, name)) is not None:
                object.__setattr__(self, name, canonical(value)[0])
        if self.fwmark is not None and self.fwmask is None:
            object.__setattr__(self, "fwmask", 0xFFFFFFFF)

    @property
    def ours(self) -> bool:
        """Whether the rule has bgplb's protocol number and one of its priorities."""
        return self.protocol == ROUTE_PROTOCOL and self.priority in RULE_PRIORITIES


_KERNEL = 2
"""Protocol number of rules that the kernel made itself (``RTPROT_KERNEL``)."""
DEFAULT_RULES = frozenset(
    {
        Rule("ipv4", 32766, TABLE_MAIN, protocol=_KERNEL),
        Rule("ipv4", 32767, 253, protocol=_KERNEL),
        Rule("ipv6", 32766, TABLE_MAIN, protocol=_KERNEL),
    }
)
"""The default rules of a new namespace, except those at priority 0, which a flush leaves in place."""


@dataclass(frozen=True)
class Address:
    """An address on a device, with its prefix length, e.g. ``10.77.0.0/31``."""

    device: str
    cidr: str
    peer: str = ""
    """The address of the other end, for a point-to-point address. It is read only on bgplb's interfaces."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "cidr", _interface(self.cidr))


@dataclass(frozen=True)
class Link:
    """A network interface. ``mtu`` is in bytes. Foreign interfaces may have a ``kind`` outside `LinkKind`."""

    name: str
    kind: LinkKind | str
    mtu: int
    alias: str = ""
    up: bool = True
    master: str = field(default="", compare=False)
    """Read only: the VRF or bridge that the interface belongs to."""
    vrf_table: int = field(default=0, compare=False)
    """Read only: the routing table, if the interface is a VRF."""
    group: int | None = field(default=None, compare=False)
    """Read only: the interface group, if it is known."""
    mac: str = field(default="", compare=False)
    """Read only: the MAC address, if the interface is a bridge."""

    @property
    def ours(self) -> bool:
        """Whether the interface has bgplb's alias prefix."""
        return self.alias.startswith(ALIAS_PREFIX)

    @property
    def wanted_group(self) -> int | None:
        """The group that `SetLink` gives it, if any."""
        return DeviceGroup.TUNNELS if self.ours and self.kind == "wireguard" else None


ADDRESS_HOLDER = Link("lo-bgplb", "bridge", 1500, f"{ALIAS_PREFIX}local addresses", up=False)
"""Has a gateway's addresses on a Kubernetes node. Calico and Cilium skip names that begin with "lo", and Talos skips
interfaces that are down. The addresses are local all the same. More kernels have bridges than dummy interfaces."""


@dataclass(frozen=True)
class KernelState:
    """The actual or desired state of one network namespace.

    ``nft`` is the rule set of table ``inet bgplb`` (see :mod:`dataplane.nft.rules`), None if it is absent.
    ``sysctls`` maps dotted names to values; a desired state lists only the required ones.
    """

    links: frozenset[Link] = frozenset()
    addresses: frozenset[Address] = frozenset()
    routes: frozenset[Route] = frozenset()
    rules: frozenset[Rule] = frozenset()
    sysctls: Mapping[str, str] = field(default_factory=dict)
    nft: str | None = None
