"""The numbers and names that bgplb takes in the kernel, where all features and other programs share them.

Each class lists one kind, in the kernel's order. `make docs` turns the docstrings into docs/reference/kernel.md. The
module is in `fsm` because both `dataplane` and `birdctl` need it.

Kernel objects outlive an agent, so a changed number must also work across an upgrade and a rollback.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from fsm.shards import MAX_SPREAD

TUNNEL_RANGES = {"ipv4": "10.77.0.0/16", "ipv6": "fd77::/48"}
"""The default private ranges of a site's tunnels, by IP version."""
POOL_RANGES = {4: "10.79.0.0/16", 6: "fd79::/112"}
"""Where exposures get their pool addresses."""


class Mark:
    """Bits of the packet mark and the connection mark. Agents preserve all other bits."""

    DEFAULT_MASK = 0xFF00_0000
    """The default of `marks.mask`. A gateway gives the value J + 1 to the connections from edge J and to their replies,
    and the two highest values to outbound pods and to replies that keep their usual route. An edge gives the value N
    to the packets of shard N, and the highest values to those that stay with former owners. While there are any, it
    gives the value J + 1 to their pools' connections through gateway J."""
    CNI_SAFE_MASK = 0x70
    """Bits that Calico, Cilium and kube-proxy leave alone. A gateway beside those plugins uses them by default, and a
    worker marks its outbound pods with them."""
    LEAK_GUARD = 0x10
    """Tells an edge's policy rules that its nftables table is in place. If the edge has shards and its mask contains
    this bit, it takes the mask's highest bit instead, provided that four bits remain."""
    SPARE_LEAK_GUARDS = (0x8, 0x80)
    """Otherwise the edge takes the first of these that is outside its mask."""
    ROUTED_HOST = 0x4D00_0000
    """A routed host replaces the whole mark of its replies. The session address varies the first and last byte, and the
    bits between them, which kube-proxy, Podman and Tailscale use, are 0."""
    HOSTED = range(0x4D00_0000, 0xFE00_0000, 0x100_0000)
    """A gateway gives its own services' replies one of these for each next hop, while another gateway owns the pool."""
    OWN_CONNECTION = 0x1000
    """A routed host sets this bit on a TCP connection that it opens from an exposed port, which keeps its route."""
    TUNNEL_CLIENT = 0x80_0000
    """A routed host sets this bit in the connection mark of a client that it has answered through a gateway."""


class Zone:
    """Conntrack zones. A tenant's zone is the number of its routing table."""

    PROBES = 254
    """A compute node's path probes. No tenant has this zone, because it is the number of the main table."""
    TRANSIT = 10077
    """Packets between the owner, or its clients, and a backend on a standby. In the default zone, their entry would
    need the same reply tuple as the replica of the owner's entry."""
    PODS = 10078
    """A standby's outbound pods. It covers only the original direction, so that replies need no rule."""


class DeviceGroup:
    """Interface groups, as `ip link` shows them."""

    TUNNELS = 10077
    """An agent's tunnels. Rules that only count match this, because it is cheaper than a name. Filters match names.
    On an edge with allow or deny lists, the bits above the low 14 hold a hash of those lists."""


class LogGroup:
    """Groups of `nfnetlink_log`."""

    SYNS = 10077
    """An edge agent receives the clients' SYNs here. If another program has the group, the agent does without them."""


class Priority:
    """Priorities of nftables chains of the types `filter` and `route`. The lowest on a hook runs first.

    Among equal priorities, the order depends on which table was written last. A chain that sets a mark or a zone
    therefore avoids the standard priorities. A chain that only drops packets or lowers the MSS works in either order.
    """

    COUNT_FIRST = -500
    """Counts requests as they enter the forward hook, while they may be getting lost."""
    COUNT_ARRIVED = -350
    """Counts the replies that reach an edge, before any firewall, while they may be getting lost."""
    PORT_NOTICES = -320
    """Records the gateways' port notices on a routed host, before its firewall and connection tracking."""
    SHARD_REPLIES = -310
    """Marks replies with their shard, before a reverse path filter at `raw`."""
    ZONES = -301
    """Selects conntrack zones. The first zone that a packet gets counts, so this precedes `raw`."""
    DRILL = -300
    """Silences the tunnels during a failover drill."""
    GATEWAY_BUDGETS = -195
    """Refuses a gateway's clients under conntrack pressure, before they count as requests to a service."""
    ARRIVALS = -192
    """Records what reaches an edge's public ports, and drops the gateways' probes before anything counts them."""
    COUNT_TRACKED = -190
    """Counts packets after conntrack, which runs at -200, and before any DNAT."""
    MANGLE = -150
    """Clamps the MSS, filters what an edge forwards from its tunnels, and resets Services' lost connections."""
    MARKS = -149
    """Sets the marks of edges and shards after `mangle`, where Tailscale and wg-quick overwrite the whole mark. A
    gateway's tunnel filter shares the chain."""
    KEPT_REPLIES = -148
    """Drops a former owner's packets on an edge, unless they belong to its own connections."""
    TUNNEL_FILTER = -140
    """Filters an edge's tunnels before any DNAT."""
    ROUTED_HOST = -140
    """Marks a routed host's replies. An older script updates the chains in place, which rules out another priority."""
    ALLOW_LISTS = -110
    """Checks clients before any DNAT. Unlike a NAT chain, it also sees invalid and untracked packets."""
    AFTER_DNAT = -90
    """Marks outbound pods and counts an edge's traffic, both by the translated destination."""
    CLIENT_LIMITS = -89
    """Applies an edge's limits and budgets, before the forwarding checks could take the drops for a firewall's."""
    REPLY_GUARD = -88
    """Releases a service's packets that no other chain has marked for a tunnel, and remembers its clients."""
    REPLIES_TO_SELF = -87
    """Keeps a gateway from delivering locally a reply that must first pass an edge."""
    FILTER = 0
    """Drops packets by their route or their final destination."""
    BEFORE_SNAT = 90
    """Limits the tenants' connections. It also counts local deliveries, before IPVS takes them at 98 or 99."""
    AFTER_SNAT = 200
    """Drops what would leave an edge untranslated."""
    SHARD_REQUESTS = 290
    """Marks requests with their shard, after the DNAT to the pool's address."""
    KEPT_REQUESTS = 291
    """Marks the requests of a former owner's connections, in place of their shard."""
    GUARDS = 300
    """Sets the leak guard's mark on an edge. Other hosts drop what would leave untranslated or by the wrong route. A
    gateway clamps the MSS of what enters a tunnel in the same chain."""
    FRAGMENTS = 310
    """Passes Cilium's large replies to the probe responder, and their fragments back to the tunnel."""
    COUNT_LAST = 2_000_000_000
    """Counts what has passed the NAT and all filters."""


class Dnat:
    """Priorities of DNAT chains. Only a connection's first DNAT counts, and other programs use `dstnat`, -100.

    They order only the NAT chains. Among the other chains, the kernel runs all DNAT at -100 and all source NAT at 100.
    """

    TENANTS = -199
    """Gives a tenant's flow a DNAT that changes nothing, so that the host's own rules never see it."""
    ARRIVALS = -199
    """Takes the place of the filter chain of that name on an edge without allow or deny lists."""
    COUNT = -198
    """Counts new TCP connections, and translates nothing. Unlike a filter chain, it costs later packets nothing."""
    LOST = -102
    """Leads packets of lost connections to the probe responder, which answers them with a reset."""
    FORWARDS = -101
    """Translates exposed ports, probes and route checks, which another program must not divert unnoticed."""
    LOCAL_FORWARDS = 100
    """Translates a forward to the gateway itself, unless a container engine, kube-proxy or a firewall has done so."""


class Snat:
    """Priorities of source NAT chains. Only a connection's first one counts, and other programs use `srcnat`, 100."""

    LAN_CLIENTS = 91
    """Masquerades a client on the gateway's LAN, to which a backend that sees its clients would reply directly."""
    PORTLESS = 92
    """Lists the tenants' new flows of protocols without ports, and translates nothing."""
    GENERATION = 93
    """Drops new connections to an edge's mapped ports while its rules are a copy with other lists."""
    TWO_WAY = 94
    """Gives what a service sends from an exposed UDP port the pool's port on a gateway, and the public one on an edge.
    A routed host gives a container's datagrams their published port."""
    OUTBOUND = 95
    """Gives outbound hosts and pods their pool's address as they enter a tunnel."""
    KEEP_SOURCE = 96
    """Exempts from masquerading the clients that a backend must see, and pods on their way to the pool's owner."""
    CHECKS = 97
    """Masquerades health checks instead of giving them the session address, so that standbys get replies too."""
    TENANTS = 97
    """Translates tenants to their inner address on a compute node, and to the public one on a gateway."""
    SESSIONS = 98
    """Translates clients to their pool's session address."""
    FORWARDS = 99
    """Masquerades the remaining clients of forwards, to the ports that the reset guard covers."""
    EDGE = 99
    """Gives outbound connections an edge's public address."""
    PROXY_REPLACEMENT = 105
    """Masquerades what an eBPF kube-proxy replacement has translated, unless another chain has done so."""
    SYN_LOG = 110
    """Copies clients' SYNs to an edge's agent, and translates nothing."""


class RulePriority:
    """Priorities of policy rules. Keep your own rules out of 10077 to 10114, because traffic may skip that range."""

    FABRIC = 977
    """SRv6 packets leave their VRF, and path probes select their tables, before the rule for VRFs at 1000."""
    BY_MARK = 10077
    """A gateway's return path by mark, and its reset guard. Replies to clients that used no tunnel skip to 10099,
    and with egress so do packets from a tunnel."""
    BY_SOURCE = 10078
    """A gateway's unmarked replies from a pool to pods and LAN hosts take the main table. Tenants' packets get their
    tunnel."""
    SOURCE_INDEX = range(10079, 10100)
    """Its other unmarked replies get a tunnel, behind an index of `goto` rules if an IP version has more than 16
    aggregated prefixes."""
    RESET_GUARD = (10077, 10078, 10079, 10099)
    """An edge's reset guard."""
    SHARDS = RESET_GUARD[-1]
    """A shard's mark selects its table. In a reverse path lookup, the reset guard would skip an earlier rule."""
    FORMER_OWNERS = SHARDS
    """Likewise, a former owner's mark selects its table."""
    OUTBOUND = range(10100, 10104)
    """A gateway's outbound hosts and routed ports. They follow the return path, so a reply goes to its own edge."""
    GATEWAY_PODS = range(10104, 10109)
    """A gateway's own outbound pods."""
    WORKER_PODS = range(10110, 10115)
    """A worker's outbound pods. Their agent may share the node with a gateway's."""
    FRAGMENTS = 10115
    """Only in the probe responder's namespace: selects the table for Cilium's large replies."""
    ROUTED_PORTS = range(20071, 20076)
    """A routed host's exposed ports. These rules need neither conntrack nor nftables."""
    ROUTED_HOST = range(20076, 20083)
    """A routed host. Each kind of rule has its own, or the kernel would take one for a duplicate of a narrower one."""
    CONFINED_HOST = (20083, 20084)
    """Refuses an outbound host's internet traffic in the other IP version, and from its other IPv6 addresses."""
    LAST = (32764, 32765)
    """An edge's leak and loop guards, a gateway's loop and reply guards and the routing guard, after other programs'
    rules and just before the main table."""
    ROUTED_HOST_FALLBACK = 32770
    """Gives a routed host's replies a route if the main table has none."""
    NO_IPV4_ROUTE = (32771, 32772, 32773)
    """Only on a gateway without an IPv4 default route: gives `rp_filter` a way back to the tunnels' clients."""


class RouteTable:
    """Routing tables. Keep the settings under `tables` and the tenants' tables out of the fixed ranges."""

    FIRST = 10077
    """The default of `tables.first`, the first of 65 tables. A gateway has one for each edge, and the last for its loop
    guard. An edge has the first for its leak guard, and `tables.first` + N for each shard N above 0."""
    SIGNAL = 10177
    """The default of `tables.signal`, in which an edge's BIRD signals changes."""
    GATEWAY_PODS = range(20200, 21000)
    """A gateway's outbound pods: one table that discards packets, then one for each session address."""
    WORKER_PODS = range(21200, 22000)
    """The same on a worker."""
    ROUTED_HOST = range(77_000_000, 77_065_536)
    """A routed host has one for each session address."""
    CONFINED_HOST = range(77_100_000, 77_165_536)
    """An outbound host has one for each listed address. It has no route to the internet."""
    HOSTED = range(77_200_000, 77_265_536)
    """A gateway has one for each next hop via which its own services reply."""
    PROBES = range(100_770_000, 100_770_251)
    """A compute node's path probes: the table of their VRF, then one for each path."""
    GATEWAY_SERVICES = 100_771_000
    """Leads into a tunnel what a gateway's own services send from UDP ports that map both ways."""
    FRAGMENTS = 100_771_001
    """Only in the probe responder's namespace: has the route that fragments Cilium's large replies."""
    REPLY_GUARD = 100_771_002
    """Leads what exposed services send to the internet to a dead end, unless nftables has marked it."""
    NO_IPV4_ROUTE = 100_771_003
    """Has routes to a dead end, on a gateway without an IPv4 default route."""
    ROUTING_SINK = 100_771_010
    """Discards what a host would route from one of its IPv4 subnets to another."""
    FORMER_OWNERS = range(100_772_000, 100_772_255)
    """An edge has one for each gateway, with the prefixes for which that is a former owner."""


class NftTable:
    """The agents' nftables tables, in the family `inet`. A routed host has the table `bgplb_routes_ADDRESS`."""

    MAIN = "bgplb"
    """Marks, NAT and filters. The agent replaces it as a whole, in one transaction."""
    LISTS = "bgplb_lists"
    """An edge's long address lists. While it exists, it also has all allow and deny rules. A gateway has it while it
    enforces the lists that an edge has missed."""
    DRILL = "bgplb_silence"
    """Exists only during a failover drill."""
    PATH = "bgplb_path"
    """The counters of the forwarding checks."""
    TRAFFIC = "bgplb_traffic"
    """The counters of each pool's traffic."""
    WORKER_PODS = "bgplb_pods"
    """A worker's outbound pods. It belongs to the outbound agent, so `cleanup` leaves it alone."""
    LIMITS = "bgplb_limits"
    """The tenants' connection limits on a compute node."""
    PORTLESS = "bgplb_portless"
    """The tenants' latest flows of protocols without ports, on a compute node or a gateway with egress."""
    CLIENTS = "bgplb_clients"
    """The limits of port mappings, and the budgets of busy clients. It exists only while there are any."""
    ARRIVALS = "bgplb_arrivals"
    """The probes and clients that reach an edge's public ports. It exists while the agent runs and maps a port."""
    FLOWS = "bgplb_flows"
    """The open TCP connections of an edge that maps no port, and so needs no conntrack."""
    SYNS = "bgplb_syns"
    """Copies clients' SYNs to the agent of an edge with several gateways, while that runs."""
    ROUTING = "bgplb_routing"
    """The routing guard. It exists only if bgplb has turned IP forwarding on."""
    REPLIES = "bgplb_replies"
    """The clients of a gateway's own services. After `cleanup` it stays until the next boot, if it has any."""
    HOSTED = "bgplb_hosted"
    """Exists on a gateway whose own address is the target of a pool with a next hop."""
    FRAGMENTS = "bgplb_fragments"
    """In the family `netdev`. It keeps the tunnel's MTU on a gateway where Cilium translates Services."""
    DEVICES = "bgplb_devices"
    """In the family `netdev`. It lets clients' packets leave a gateway only for their backend's MAC addresses."""


NFT_TABLES: tuple[str, ...] = tuple(table for name, table in vars(NftTable).items() if name.isupper())
NETDEV_TABLES = (NftTable.FRAGMENTS, NftTable.DEVICES)
ROUTED_HOST_NFT_PREFIX = "bgplb_routes_"


class EdgeMarks(NamedTuple):
    """The mark bits for the shard's index, and the leak guard's bit. They never overlap."""

    shards: int
    guard: int


def edge_marks(mask: int) -> EdgeMarks:
    """Divide an edge's bits without costing it a shard. `mask` is `marks.mask`, or 0 if the edge has no shards."""
    if not mask & Mark.LEAK_GUARD:
        return EdgeMarks(mask, Mark.LEAK_GUARD)
    if 2 ** mask.bit_count() > MAX_SPREAD:
        highest = 1 << (mask.bit_length() - 1)
        return EdgeMarks(mask & ~highest, highest)
    return EdgeMarks(mask, next(bit for bit in Mark.SPARE_LEAK_GUARDS if not bit & mask))


def table_overlap(tables: Collection[int], others: Mapping[str, Iterable[int]]) -> str:
    """Name the first of `others` that is among `tables`, as in "signal is 10177". Returns "" if there is none."""
    return next((f"{name} is {table}" for name, taken in others.items() for table in taken if table in tables), "")
