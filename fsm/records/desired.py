"""Desired state that the leader writes and agents converge to, whatever their previous state."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from fsm.records.backends import DeviceRuling
from fsm.records.cluster import Backend, PodTarget
from fsm.records.egress import InnerClaim, PathProbe
from fsm.records.finishing import DetourTerms, FormerOwner, PoolPorts
from fsm.records.forwarding import Forward, PortMapping, digest
from fsm.records.lans import LanSurvey
from fsm.records.limits import Name, Number
from fsm.records.outbound import SourceNat
from fsm.records.schema import SCHEMA
from fsm.records.service_probes import ServiceTarget
from fsm.records.specs import EdgeSpec, HealthCheck
from fsm.records.sync import SyncPeer


@dataclass(frozen=True, slots=True)
class Plan:
    """A pre-authorised failover that an edge executes without the leader.

    If the owner is down and the edge's current epoch is `base`, the edge moves the pool to `target` under `epoch`.
    """

    target: Name
    epoch: Number
    base: Number


@dataclass(frozen=True, slots=True)
class Tunnel:
    """The configuration of one WireGuard tunnel between an edge and a gateway. `public_key` is the peer's."""

    name: str
    slot: int
    public_key: str
    endpoint: str
    port: int
    edge_ipv4: str
    gateway_ipv4: str
    probe_ipv4: str
    edge_asn: int
    gateway_asn: int
    edge_index: int = 0
    edge_ipv6: str = ""
    gateway_ipv6: str = ""
    probe_ipv6: str = ""
    """All three IPv6 addresses are empty if no pool of the group has an IPv6 prefix."""

    def edge_device(self, interface_prefix: str) -> str:
        """Return the name of the tunnel's interface on the edge."""
        return f"{interface_prefix}g{self.slot}"


@dataclass(frozen=True, slots=True)
class TunnelConfig:
    """An agent's tunnel, BGP and BFD configuration for one group of edges and gateways (an EdgeGateway).

    Stored in etcd under `desired/ROLE/AGENT/group/GROUP`.
    """

    tunnels: tuple[Tunnel, ...] = ()
    mtu: int = 1280
    keepalive_s: int = 25
    hold_time_s: int = 15
    bfd_interval_ms: int = 50
    bfd_multiplier: int = 3
    probe_interval_ms: int = 50
    drain_linger_ms: int = 500
    on_store_loss: str = "hold"
    accept: tuple[str, ...] = ()
    """Prefixes that an edge accepts from its gateways: those of all pools."""
    lan_peers: tuple[str, ...] = ()
    schema: int = SCHEMA
    sync_peers: tuple[SyncPeer, ...] | None = None
    """A gateway's peers for conntrack sync: empty if no pool needs it, None on an edge."""
    pods: tuple[PodTarget, ...] | None = None
    """The pods that a gateway probes; None unless it is a Kubernetes Node."""
    host_backends: tuple[Backend, ...] = ()
    """The ports of a gateway's `hostNetwork` pods that serve a pool."""
    max_mtu: int = 0
    path_mtu: int = 0
    """The MTU above `mtu` that probes may try, and the one that they have proven; otherwise 0."""
    independent_edges: tuple[EdgeSpec, ...] = ()
    """All edges of the group, if each fails over by itself (`EdgeGatewaySpec.independent_edges`)."""
    lan: str = ""
    """The name of a gateway's LAN, if that is known."""
    lan_survey: LanSurvey | None = None
    lans: tuple[tuple[str, ...], ...] = ()
    """The gateways of each LAN, if there are several."""
    devices: tuple[DeviceRuling, ...] = ()
    aggregates: tuple[str, ...] = ()
    """On an edge, the prefixes around its pools that the provider routes to it."""

    @property
    def device_mtu(self) -> int:
        return max(self.mtu, self.max_mtu)

    @property
    def route_mtu(self) -> int:
        """The MTU for the pools' traffic."""
        return max(self.mtu, min(self.path_mtu, self.max_mtu))


@dataclass(frozen=True, slots=True)
class EdgePool:
    """The leader's command to an edge to route a pool's prefixes to the gateway `owner`.

    Commands are ordered by `epoch`, then by their etcd mod_revision.

    Stored in etcd under `desired/edge/NAME/pool/POOL`.
    """

    prefixes: tuple[str, ...]
    owner: str | None
    epoch: int
    planned: bool = False
    plan: tuple[Plan, ...] = ()
    deleted: bool = False
    schema: int = SCHEMA
    notify: bool = False
    """Whether the edge tells the gateways where it routes the pool, so that its session addresses follow."""
    port_mappings: tuple[PortMapping, ...] = ()
    proxy_neighbors: bool = False
    source_nat: tuple[SourceNat, ...] = ()
    """Translates the pool's outbound connections to a public address."""
    service_targets: tuple[ServiceTarget, ...] = ()
    """The Kubernetes Services to probe through `owner`."""
    spread: int = 1
    """In a pool's own command, the number of its shards."""
    shard: int = 0
    """The index of another shard. Its command names no prefixes: the edge gives it those of its pool."""
    egress: bool = False
    """Whether tenants' connections come from its addresses. They reach the edge's port mappings as clients do."""
    watched: tuple[ServiceTarget, ...] = ()
    """The Services that each get a probe of their own."""
    closed: tuple[str, ...] = ()
    """Parts of `prefixes` to which the edge forwards nothing."""
    fallback: tuple[Plan, ...] = ()
    """In place of `plan`, if the leader decides for several edges: plans for when no leader answers the edge."""
    former: tuple[FormerOwner, ...] = ()
    """The gateways that keep their open connections. The edge resets those of a gateway that leaves this list."""
    portable: tuple[PoolPorts, ...] = ()
    """Where connections follow the pool, because `owner` can continue them. No former owner keeps these."""
    detour: DetourTerms | None = None
    """None if the edge must wait for the failover."""
    in_use: tuple[str, ...] = ()
    """Parts of `prefixes` that are known to have services. The edge checks its route to each of their addresses."""

    @property
    def plans(self) -> tuple[Plan, ...]:
        """Its plans of either kind."""
        return self.plan or self.fallback

    @property
    def is_sharded(self) -> bool:
        """Whether it routes only some of the prefixes' clients."""
        return self.shard > 0 or self.spread > 1

    @property
    def mapped(self) -> str:
        """The digest that an edge reports once it applies the pool's mappings, proxy entries and source NAT."""
        return digest(self.port_mappings, self.proxy_neighbors, self.source_nat)


@dataclass(frozen=True, slots=True)
class NodePool:
    """A pool's desired state on one gateway.

    Stored in etcd under `desired/node/NAME/pool/POOL`.
    """

    prefixes: tuple[str, ...]
    announce: bool
    epoch: int
    locator: str = ""
    """The SRv6 locator announced to the fabric, which draws tenant egress traffic to the pool's owner."""
    turn: int = 0
    """This gateway's position in the failover order, from 1; 0 if it has none. The fabric uses the same order."""
    serves: int = 0
    """The epoch under which edges accept this gateway's egress traffic, or 0. The fabric prefers the highest."""
    session_addresses: tuple[str, ...] = ()
    """Cluster LAN addresses to which inbound connections are source-NATed."""
    holds: bool = False
    """Whether this gateway should hold the session addresses. Only one gateway does at a time."""
    schema: int = SCHEMA
    health_check: HealthCheck | None = None
    forwards: tuple[Forward, ...] = ()
    direct: tuple[str, ...] = ()
    """Pool addresses whose backends must see the client, so that `session_addresses` do not apply to them."""
    outbound: tuple[SourceNat, ...] = ()
    """The hosts and pods whose traffic to the internet leaves from a pool address."""
    outbound_excluded: tuple[str, ...] = ()
    next_hops: tuple[str, ...] = ()
    """Takes the place of `session_addresses` in a pool that allows outbound traffic.

    An agent that knows nothing of outbound traffic must not hold them, because it would pass it to the home router.
    """
    backend_advice: str = ""
    """An `Advice`, if a forward has a backup."""
    public_addresses: tuple[str, ...] = ()
    """If a forward leads to a name: the addresses of the pool's port mappings, to which that must not resolve."""
    holds_as_former: bool = False
    """The pool has moved to another LAN. On this one, the connections that remain here need its session addresses."""
    unmapped: bool = False
    """It has forwards and no port mappings, so clients connect to its own addresses, even if those are private."""

    @property
    def floating_addresses(self) -> tuple[str, ...]:
        """The pool's session addresses, whichever field has them."""
        return self.session_addresses or self.next_hops


@dataclass(frozen=True, slots=True)
class GatewayEgress:
    """A gateway's egress SNAT configuration, the same on owner and standbys.

    `addresses`: the public source addresses.
    `inner`: the CIDR blocks of the inner addresses, which are the tenants' source addresses before the gateway's SNAT.
    `tenants`: the SRv6 SID for return traffic, by inner address.

    Stored in etcd under `desired/node/NAME/egress/NETWORKGATEWAY`.
    """

    locator: str
    addresses: tuple[str, ...]
    inner: tuple[str, ...]
    tenants: Mapping[str, str] = field(default_factory=dict)
    schema: int = SCHEMA
    holders: Mapping[str, str] = field(default_factory=dict)
    """By inner address, `NAMESPACE/NAME VPC/ATTACHMENT NODE` of the policy that has it.

    Incomplete in a record that would otherwise be too large.
    """
    probes: tuple[str, ...] = ()
    direct_probes: tuple[str, ...] = ()
    """The addresses in `tenants` that belong to path probes; see `PathProbe`."""
    released: tuple[str, ...] = ()
    """Former inner addresses. They are not reused until this gateway reports that it has applied `release`."""
    release: int = 0
    """Increases whenever an address joins `released`."""
    connection_limit: int = 0
    """The limit of each tenant's connections on one compute node, or 0."""
    limit_enforced: bool = False
    generation: str = ""
    """The generation of the store for which the leader wrote this."""
    reserved: InnerClaim | None = None
    """For the gateway to remember: the site's addresses that await their removal, and all hosts that have any."""
    unverified: tuple[str, ...] = ()
    """Prefixes of the `tenants` that only a backup vouches for. A gateway may keep them, but not begin to serve one."""


@dataclass(frozen=True, slots=True)
class EgressRoute:
    """A tenant's egress route on a compute node.

    `inner` holds the tenant's source addresses between that node and the gateway, one per address family.

    Stored in etcd under `desired/node/NAME/tenant/POLICY`. A route with `probe` belongs to no tenant: it has the name
    of the NetworkGateway to probe, and no `vpc`.
    """

    vpc: str
    attachment: str
    locator: str
    inner: tuple[str, ...]
    schema: int = SCHEMA
    connection_limit: int = 0
    """The most connections that the tenant may have on this node, or 0."""
    ports: int = 0
    """The most TCP ports that it may use from this node towards one service, or 0."""
    probe: PathProbe | None = None
    generation: str = ""
    """As in `GatewayEgress`; empty for a probe."""


HANDOVER = "handover"


@dataclass(frozen=True, slots=True)
class StandbyAnswer:
    """The leader's answer to a gateway's `standby_query`. `missing` is empty if it could take each of its pools.

    Stored in etcd under `desired/node/NAME/standby/answer`, while the gateway asks. A gateway that shuts down gets
    one under `standby/handover`, where `missing` says why none of its remaining pools can move, if that is so.
    """

    query: str
    missing: str = ""
    schema: int = SCHEMA
    note: str = ""
    """Says that the gateway is on another LAN than others, if it is."""
    finishing: bool = False
    """In a handover: the gateway is a pool's former owner, or is about to become one."""


@dataclass(frozen=True, slots=True)
class FailureDrill:
    """A one-shot command for a gateway to simulate failure for `for_ms`.

    The leader deletes the command right after writing it.

    Stored in etcd under `desired/node/NAME/drill/silence`.
    """

    for_ms: int
    schema: int = SCHEMA
