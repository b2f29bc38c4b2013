"""Records of operator input: accepted manifests, and requests with their replies."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from fsm.records.backends import DeviceRuling
from fsm.records.cluster import Backend, PodTarget, PoolServices, PortRange
from fsm.records.egress import DEFAULT_CONNECTION_LIMIT, PolicyTransition, RetiredRoute
from fsm.records.finishing import DEFAULT_DRAIN_S
from fsm.records.forwarding import NO_CHECK, Forward, PortMapping
from fsm.records.lans import Lan
from fsm.records.limits import Name, Text, Timestamp
from fsm.records.outbound import Outbound, SourceNat
from fsm.records.schema import SCHEMA
from fsm.records.service_probes import ServiceTarget


@dataclass(frozen=True, slots=True)
class EdgeSpec:
    """An edge router: `endpoint` is the host or address that gateways connect to, `asn` its private AS number."""

    name: str
    endpoint: str
    asn: int


@dataclass(frozen=True, slots=True)
class EdgeGatewaySpec:
    """An accepted EdgeGateway: the edges, the candidate gateways and how they are connected."""

    name: str
    edges: tuple[EdgeSpec, ...]
    gateways: tuple[str, ...]
    gateway_asn: int
    mtu: int = 1280
    keepalive_s: int = 25
    port_base: int = 51820
    tunnel_ipv4: str = "10.77.0.0/16"
    tunnel_ipv6: str = "fd77::/48"
    probe_ipv4: str = "10.78.0.0/24"
    probe_ipv6: str = "fd78::/64"
    hold_time_s: int = 15
    profile: str = "fast"
    preempt: bool = False
    preempt_delay_s: int = 300
    on_store_loss: str = "hold"
    suspect_action: str = "none"
    drain_linger_ms: int = 500
    standbys: int = 1
    slots: Mapping[str, int] = field(default_factory=dict)
    """Each gateway's index, 0 to 254, which determines its port, tunnel and probe addresses. Stable while in use."""
    leaving: tuple[str, ...] = ()
    """Entries of `gateways` that were removed from the manifest but still carry pools. They are drained first."""
    deleted: bool = False
    """The manifest was removed; the spec is kept until no pool refers to it."""
    edge_numbers: Mapping[str, int] = field(default_factory=dict)
    """Each edge's index, 0 to 63, which determines its tunnel address, fwmark and return table. Stable while listed."""
    ipv6: bool = False
    """Its tunnels carry IPv6, because a pool needs it."""
    schema: int = SCHEMA
    cordoned: Mapping[str, str] = field(default_factory=dict)
    """Gateways that are drained because their Kubernetes Node is in maintenance, each with the reason."""
    nodes_not_ready: tuple[str, ...] = ()
    """Gateways that count as impaired because their Kubernetes Node is NotReady."""
    pods: tuple[PodTarget, ...] | None = None
    """A sample of ready pods for the gateways to probe; None unless the gateways are Kubernetes Nodes."""
    session_ranges: tuple[str, ...] = ()
    """The LAN addresses, prefixes and ranges from which pools get session addresses."""
    host_backends: Mapping[str, tuple[Backend, ...]] = field(default_factory=dict)
    """By gateway, the backends of the pools' Services at its Node's own addresses."""
    max_mtu: int = 0
    """How far probes may raise the MTU above `mtu`, or 0; see `fsm.health.path_mtu`."""
    decided_by: str = "leader"
    backups: tuple[str, ...] = ()
    """Gateways that hold a pool only while no other can."""
    failback_delay_s: int = 60
    lans: tuple[Lan, ...] = ()
    """The LANs that the leader has learned. A gateway is on at most one."""
    lan_unknown: tuple[str, ...] = ()
    """Gateways that have never reported on their LAN. One that is neither here nor in `lans` is undecided."""
    declared_lans: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """The manifest's LANs with their gateways. They override what the leader learns."""
    devices: tuple[DeviceRuling, ...] = ()
    """The devices that the user has confirmed as backends, and those that gateways have found to be none."""
    connection_drain_s: int = DEFAULT_DRAIN_S
    """How long a former owner may keep its connections after a planned move; 0 for not at all."""

    def as_declared(self) -> EdgeGatewaySpec:
        """Return the spec as its manifest states it, without what the leader added, such as tunnel indices."""
        declared = tuple(gateway for gateway in self.gateways if gateway not in self.leaving)
        spec = replace(self, cordoned={}, nodes_not_ready=(), pods=None, host_backends={}, lans=(), lan_unknown=())
        spec = replace(spec, devices=())
        return replace(spec, gateways=declared, leaving=(), slots={}, edge_numbers={}, deleted=False, ipv6=False)

    @property
    def device_mtu(self) -> int:
        return max(self.mtu, self.max_mtu)

    @property
    def independent_edges(self) -> bool:
        """Whether it has several edges that each fail over by themselves, and a dead one holds nothing up."""
        return self.decided_by == "edges" and len(self.edges) > 1

    def with_lans_of(self, stored: EdgeGatewaySpec | None) -> EdgeGatewaySpec:
        """Return this declared spec with what the leader has learned about the LANs and their devices."""
        if stored is None:
            return self
        return replace(self, lans=stored.lans, lan_unknown=stored.lan_unknown, devices=stored.devices)

    def lan_of(self, gateway: str) -> Lan | None:
        return next((lan for lan in self.lans if gateway in lan.gateways), None)

    def apart_from(self, gateway: str) -> frozenset[str]:
        """Return the gateways that are known to be on another LAN than `gateway`."""
        if len(self.lans) < 2 or (own := self.lan_of(gateway)) is None:
            return frozenset()
        return frozenset(other for lan in self.lans if lan is not own for other in lan.gateways)

    def edge_index(self, edge: str) -> int:
        """Return the index that determines the edge's tunnel addresses, fwmark and return routing table.

        Specs stored before edges had indices have a single edge, with index 0.
        """
        return self.edge_numbers.get(edge, 0)


@dataclass(frozen=True, slots=True)
class LabelRequirement:
    """A Kubernetes label selector requirement; `operator` is In, NotIn, Exists or DoesNotExist."""

    key: str
    operator: str
    values: tuple[str, ...] = ()


Selector = tuple[LabelRequirement, ...]
"""A label selector, which matches if all its requirements do."""


@dataclass(frozen=True, slots=True)
class Reservation:
    """A pool address that is reserved for the Kubernetes Service `namespace`/`name`."""

    address: str
    namespace: str
    name: str


@dataclass(frozen=True, slots=True)
class HealthCheck:
    """A pool's service check: an HTTP GET of `path`, or a TCP handshake if that is empty."""

    address: str
    port: int
    path: str = ""
    host: str = ""
    interval_s: int = 2
    tls: bool = False
    """Whether the GET uses HTTPS, with `host` as the server name."""
    verify_certificate: bool = False
    node_port: int = 0
    """If set, gateways connect to this port of their own address instead; see `PoolServices.check_node_port`."""


@dataclass(frozen=True, slots=True)
class PoolSpec:
    """An accepted EIPPool. `aggregate` is empty or of either family; a dual-stack pool also has `aggregate_ipv6`.

    `namespaces`, `priority`, the selectors, `auto_assign` and `avoid_buggy_ips` only affect MetalLB's allocation.
    """

    name: str
    aggregate: str
    addresses: tuple[str, ...]
    gateway_ref: str
    auto_assign: bool = False
    advertise_when_empty: bool = True
    namespaces: tuple[str, ...] = ()
    namespace_selectors: tuple[Selector, ...] = ()
    service_selectors: tuple[Selector, ...] = ()
    priority: int = 0
    avoid_buggy_ips: bool = False
    hold: bool = False
    deleted: bool = False
    """The manifest was removed; the spec is kept until every edge has confirmed the pool's removal."""
    aggregate_ipv6: str = ""
    empty: bool = False
    """No address is in use and the pool must not be announced while empty. Only set with Kubernetes."""
    excluded: tuple[str, ...] = ()
    """Addresses and prefixes that no Service gets."""
    reservations: tuple[Reservation, ...] = ()
    keep_addresses: bool = True
    """Whether a Service keeps the address that it was given first."""
    leaving: tuple[str, ...] = ()
    """Entries of `addresses` that were removed from the manifest but are still used by Services."""
    locator: str = ""
    """The SRv6 locator for tenant egress through this pool, if a NetworkGateway refers to the pool."""
    session_addresses: tuple[str, ...] = ()
    """Addresses on the cluster LAN that move with the pool, so that connections outlive their gateway."""
    manual: bool = False
    """Automatic failover is disabled: only an operator moves the pool, even if its owner is dead."""
    schema: int = SCHEMA
    health_check: HealthCheck | None = None
    deleted_by: str = ""
    """With `deleted`: what caused the deletion, for the history."""
    port_mappings: tuple[PortMapping, ...] = ()
    forwards: tuple[Forward, ...] = ()
    proxy_neighbors: bool = False
    """Whether the edges answer ARP and NDP for the pool's addresses."""
    shared_ports: tuple[PortRange, ...] = ()
    """The ports of the edges' own addresses that the pool's Services may claim."""
    services: PoolServices | None = None
    """What its Services require of it, if anything. Only set with Kubernetes."""
    per_edge: bool = False
    """`failover: PerEdge`: each of several edges executes the failover plans on its own observations."""
    outbound: Outbound | None = None
    label: str = ""
    """What the user calls the service, for display only."""
    backend_affinity: bool = True
    """Whether it uses the same gateway as other pools with the same backend."""
    spread: int = 1
    """Into how many shards its clients are divided; see `fsm.shards`."""
    optional: bool = False
    """Its service may be off without that being a fault."""
    gateways: tuple[str, ...] = ()
    """The only gateways that may hold it, most preferred first; empty for no such limit."""
    lan: str = ""
    """A LAN, or one of its gateways: only that LAN's gateways may hold the pool."""
    keep_connections: bool | None = None
    """Whether it gets session addresses from its group's ranges; None for the default of the manifests' source."""
    assigned_addresses: tuple[str, ...] = ()
    """The entries of `session_addresses` that the leader has taken from those ranges."""
    open_ports: tuple[str, ...] = ()
    """The labels of the port mappings that admit everyone by choice; see `fsm.same_service`."""
    inheriting_ports: tuple[str, ...] = ()
    """The labels of those whose allow-list is a copy of their service's other ports'."""
    hiding_ports: tuple[str, ...] = ()
    """The labels of the forwards that hide their clients by choice: their manifest states `masquerade: true`."""

    def with_assigned(self, addresses: tuple[str, ...]) -> PoolSpec:
        """Return the spec with these addresses of its group's ranges instead of its present ones."""
        if addresses == self.assigned_addresses:
            return self
        own = (each for each in self.session_addresses if each not in self.assigned_addresses)
        return replace(self, session_addresses=(*own, *addresses), assigned_addresses=addresses)

    def without_assigned(self) -> PoolSpec:
        return self.with_assigned(())

    def as_declared(self) -> PoolSpec:
        """Return the spec without `services` and the port mappings that were derived from them."""
        if self.services is None:
            return self
        derived = {claim.mapping for claim in self.services.claims}
        return replace(self, services=None, port_mappings=tuple(m for m in self.port_mappings if m not in derived))

    def with_services(self, services: PoolServices | None) -> PoolSpec:
        """Return this declared spec with `services` and the port mappings of their claims."""
        if services is None or services == PoolServices():
            return self
        derived = (claim.mapping for claim in services.claims)
        return replace(self, services=services, port_mappings=(*self.port_mappings, *derived))

    @property
    def closed(self) -> tuple[str, ...]:
        return self.services.closed if self.services is not None else ()

    def with_closed(self, closed: tuple[str, ...]) -> PoolSpec:
        if closed == self.closed:
            return self
        return self.as_declared().with_services(replace(self.services or PoolServices(), closed=closed))

    @property
    def gateway_check(self) -> HealthCheck | None:
        """The health check as the gateways run it."""
        if self.health_check is None or self.services is None:
            return self.health_check
        return replace(self.health_check, node_port=self.services.check_node_port)

    @property
    def service_targets(self) -> tuple[ServiceTarget, ...]:
        return self.services.targets if self.services is not None else ()

    @property
    def outbound_sources(self) -> tuple[SourceNat, ...]:
        """The hosts and pods whose traffic to the internet leaves from this pool."""
        if self.outbound is None:
            return ()
        return (*self.outbound.hosts, *(self.services.outbound if self.services and self.outbound.services else ()))

    @property
    def source_nat(self) -> tuple[SourceNat, ...]:
        """The edges' translations of the pool's outbound connections."""
        return self.outbound.edge if self.outbound else ()

    @property
    def may_split(self) -> bool:
        """Whether its edges may use different gateways, which session addresses and egress rule out.

        Manifests that combine those with `per_edge` are rejected, but a pool also keeps the locator of a NetworkGateway
        whose manifest is missing.
        """
        return self.per_edge and not self.session_addresses and not self.locator

    def may_split_in(self, group: EdgeGatewaySpec | None) -> bool:
        """Whether its edges may use different gateways, by its own setting or by that of its `group`."""
        return self.may_split or (group is not None and group.independent_edges and self.may_diverge)

    @property
    def may_diverge(self) -> bool:
        """Whether each of several edges may fail it over, at least without a leader.

        Tenants' traffic may leave through any edge, and one that uses another gateway would drop it.
        """
        return not (self.locator or self.manual)

    @property
    def has_service_check(self) -> bool:
        """Whether gateways report a result: of the pool's health check, its forwards, or its outbound rules."""
        return self.health_check is not None or bool(self.forwards) or self.outbound is not None

    @property
    def check_disabled(self) -> bool:
        """Whether it forwards to a service that nothing checks. Gateways then report only that they forward."""
        return self.health_check is None and bool(self.forwards) and all(x.check == NO_CHECK for x in self.forwards)


@dataclass(frozen=True, slots=True)
class NetworkGatewaySpec:
    """An accepted NetworkGateway: the owner of `pool` source-NATs tenant traffic to the pool's addresses.

    `locator` is the prefix of the egress SRv6 SIDs. `inner` has one CIDR block per address family, for the tenants'
    source addresses between compute node and gateway.
    """

    name: str
    pool: str
    locator: str
    inner: tuple[str, ...]
    schema: int = SCHEMA
    max_connections: int | None = None
    """The manifest's limit per tenant and compute node, if it sets one; 0 means unlimited."""
    default_enforced: bool = field(default=False, compare=False)
    """Whether the default limit applies otherwise. It only warns if a version without limits accepted this object."""

    @property
    def connection_limit(self) -> int:
        return DEFAULT_CONNECTION_LIMIT if self.max_connections is None else self.max_connections

    @property
    def limit_enforced(self) -> bool:
        return self.default_enforced if self.max_connections is None else self.max_connections > 0


@dataclass(frozen=True, slots=True)
class TenantSlot:
    """A tenant's egress addressing on one compute node: its source address index and the SID for return traffic."""

    number: int
    sid: str


@dataclass(frozen=True, slots=True)
class EgressPolicySpec:
    """An accepted NetworkEgressPolicy, named NAMESPACE.NAME.

    `gateway` is the assigned NetworkGateway. Once it is set, only an operator can change it.
    """

    name: str
    vpc: str
    attachment: str
    gateway: str = ""
    places: Mapping[str, TenantSlot] = field(default_factory=dict)
    """The tenant's attachments, by compute node name."""
    schema: int = SCHEMA
    state: str = "Pending"
    """The state after its last own transition. Use `fsm.egress.core.current_state`, which adds the pool's failovers."""
    pool: str = ""
    """The pool whose failovers it follows."""
    retired: tuple[RetiredRoute, ...] = ()
    history: tuple[PolicyTransition, ...] = ()
    assigned_ms: int = 0
    """When `gateway` was assigned, or 0 if unknown. After a restore of etcd or the cluster, the later one counts."""


@dataclass(frozen=True, slots=True)
class GatewayDrain:
    """An operator's request to keep pools off a gateway until it is undrained."""

    name: str
    reason: str
    by: str
    schema: int = SCHEMA


@dataclass(frozen=True, slots=True)
class Request:
    """An operator's request to the leader. `answer` is empty until the leader replies.

    Stored in etcd under `requests/ID`.
    """

    id: Name
    verb: Name
    subject: Name
    target: Name | None = None
    reason: Text = ""
    by: Text = ""
    answer: Text = ""
    accepted: bool = False
    at_ms: Timestamp = 0
    schema: int = SCHEMA
    alone: bool = False
    """With a move: leave the other pools of the backend where they are."""
    no_effect: bool = False
    """With an answer: the request was accepted, but all was as it asks already."""
