"""Models of the manifests that users write. Each validates a single object.

Checks across objects are in `orchestrator.manifests.rules`. Unknown fields are rejected, never silently ignored.
"""

from dataclasses import replace
from typing import Annotated, Any, Literal, get_args

from fsm.records import EdgeGatewaySpec, EdgeSpec, EgressPolicySpec, NetworkGatewaySpec, PoolSpec, Reservation
from orchestrator.config.problems import setting
from orchestrator.config.sections import NAME_RULE
from orchestrator.manifests.addresses import prefixes_of
from orchestrator.manifests.egress import NetworkEgressPolicyManifestSpec, NetworkGatewayManifestSpec
from orchestrator.manifests.fields import Manifest, Name, matching
from orchestrator.manifests.forwarding import ForwardSpec, PortMappingSpec
from orchestrator.manifests.groups import EdgeGatewayManifestSpec
from orchestrator.manifests.pools import EIPPoolSpec

GROUP, VERSION = "networking.example.net", "v1alpha1"
API_VERSION = f"{GROUP}/{VERSION}"
DEFAULT_NAMESPACE = "default"
ApiVersion = Annotated[str, matching(rf"^[a-z0-9]([-a-z0-9.]*[a-z0-9])?/{VERSION}$", API_VERSION, 253)]
"""Any group, since a cluster may have ours under a domain of its own."""
OPEN, INHERITING = "bgplb/open-ports", "bgplb/inheriting-ports"
"""Annotations of an EIPPool. Each lists ports such as `443/tcp`, separated by commas."""


class Metadata(Manifest):
    """Object metadata. Fields that the API server adds are ignored, as is the namespace of a cluster-scoped kind."""

    name: Name = setting(..., "Name of the object", allowed=NAME_RULE)
    labels: dict[str, str | None] = setting({}, "Labels", allowed="a mapping of strings")
    annotations: dict[str, str | None] = setting({}, "Annotations", allowed="a mapping of strings")
    namespace: Any = None
    generate_name: Any = None
    uid: Any = None
    resource_version: Any = None
    generation: Any = None
    creation_timestamp: Any = None
    deletion_timestamp: Any = None
    deletion_grace_period_seconds: Any = None
    managed_fields: Any = None
    owner_references: Any = None
    finalizers: Any = None
    self_link: Any = None


class EIPPool(Manifest):
    """An EIPPool manifest."""

    api_version: ApiVersion = setting(..., "Version", allowed=API_VERSION)
    kind: Literal["EIPPool"] = setting(..., "Kind", allowed="EIPPool")
    metadata: Metadata = setting(..., "Name and labels", allowed="a mapping with name")
    spec: EIPPoolSpec = setting(..., "The pool", allowed="a mapping with addresses and gatewayRef")
    status: Any = None

    @property
    def name(self) -> str:
        return self.metadata.name

    def with_spec(self, **fields: object) -> EIPPool:
        """Return a copy with these fields of `spec`; see `edited`."""
        return self.edited(spec=self.spec.edited(**fields))

    def with_mapping(self, index: int, mapping: PortMappingSpec) -> EIPPool:
        mappings = self.spec.port_mappings
        return self.with_spec(port_mappings=(*mappings[:index], mapping, *mappings[index + 1 :]))

    def with_forward(self, index: int, forward: ForwardSpec) -> EIPPool:
        forwards = self.spec.forwards
        return self.with_spec(forwards=(*forwards[:index], forward, *forwards[index + 1 :]))

    def marked(self, mark: str) -> set[str]:
        """Return the ports that the annotation `OPEN` or `INHERITING` lists."""
        return set((self.metadata.annotations.get(mark) or "").replace(",", " ").split())

    def record(self) -> PoolSpec:
        spec, allocation = self.spec, self.spec.service_allocation
        mappings = tuple(each.record() for each in spec.port_mappings)
        open_ports, inheriting_ports = self.marked(OPEN), self.marked(INHERITING)
        return PoolSpec(
            name=self.metadata.name,
            aggregate=spec.aggregate or "",
            aggregate_ipv6=spec.aggregate_ipv6 or "",
            addresses=tuple(prefix for _, prefix in spec.prefixes),
            gateway_ref=spec.gateway_ref,
            auto_assign=spec.auto_assign,
            advertise_when_empty=spec.advertise_when_empty,
            avoid_buggy_ips=spec.avoid_buggy_ips,
            namespaces=allocation.namespaces,
            namespace_selectors=tuple(each.requirements for each in allocation.namespace_selectors),
            service_selectors=tuple(each.requirements for each in allocation.service_selectors),
            priority=allocation.priority,
            excluded=tuple(part for each in spec.excluded for part in (prefixes_of(each) if "-" in each else (each,))),
            reservations=tuple(Reservation(each.address, each.namespace, each.name) for each in spec.reservations),
            keep_addresses=spec.keep_addresses,
            session_addresses=spec.session_addresses,
            keep_connections=spec.keep_connections,
            hold=spec.hold,
            manual=spec.failover == "Manual",
            per_edge=spec.failover == "PerEdge",
            health_check=spec.health_check.record() if spec.health_check else None,
            port_mappings=mappings,
            open_ports=tuple(each.label for each in mappings if each.label in open_ports),
            inheriting_ports=tuple(each.label for each in mappings if each.label in inheriting_ports),
            shared_ports=tuple(each.record() for each in spec.shared_ports),
            forwards=tuple(each.record() for each in spec.forwards),
            hiding_ports=tuple(each.record().label for each in spec.forwards if each.hides_by_choice),
            proxy_neighbors=spec.proxy_neighbors,
            backend_affinity=spec.backend_affinity,
            outbound=spec.outbound_record(),
            label=spec.label,
            optional=spec.optional,
            spread=spec.spread,
            gateways=spec.gateways,
            lan=spec.lan or "",
        )


class EdgeGateway(Manifest):
    """An EdgeGateway manifest."""

    api_version: ApiVersion = setting(..., "Version", allowed=API_VERSION)
    kind: Literal["EdgeGateway"] = setting(..., "Kind", allowed="EdgeGateway")
    metadata: Metadata = setting(..., "Name and labels", allowed="a mapping with name")
    spec: EdgeGatewayManifestSpec = setting(
        ..., "Edges and gateways", allowed="a mapping with edges, gateways and gatewayASN"
    )
    status: Any = None

    def record(self) -> EdgeGatewaySpec:
        """The leader later allocates the slots, the numbers from which tunnel addresses and ports are derived."""
        spec, tunnel, failover = self.spec, self.spec.tunnel, self.spec.failover
        return EdgeGatewaySpec(
            name=self.metadata.name,
            edges=tuple(EdgeSpec(edge.name, edge.endpoint, edge.asn) for edge in spec.edges),
            gateways=spec.gateways or (),
            gateway_asn=spec.gateway_asn,
            mtu=tunnel.mtu,
            max_mtu=tunnel.max_mtu if tunnel.max_mtu > tunnel.mtu else 0,
            keepalive_s=tunnel.keepalive_seconds,
            port_base=tunnel.port_base,
            tunnel_ipv4=tunnel.ipv4,
            tunnel_ipv6=tunnel.ipv6,
            probe_ipv4=tunnel.probe.ipv4,
            probe_ipv6=tunnel.probe.ipv6,
            hold_time_s=spec.bgp.hold_time_seconds,
            profile=failover.profile,
            decided_by=failover.decided_by,
            preempt=failover.preempt,
            preempt_delay_s=failover.preempt_delay_seconds,
            on_store_loss=failover.on_store_loss,
            suspect_action=failover.suspect_action,
            drain_linger_ms=failover.drain_linger_milliseconds,
            connection_drain_s=failover.connection_drain_seconds,
            standbys=spec.standbys,
            backups=spec.backup_gateways,
            failback_delay_s=failover.failback_delay_seconds,
            session_ranges=spec.session_address_ranges,
            declared_lans={lan.name: lan.gateways for lan in spec.lans},
        )


class NetworkGateway(Manifest):
    """A NetworkGateway manifest."""

    api_version: ApiVersion = setting(..., "Version", allowed=API_VERSION)
    kind: Literal["NetworkGateway"] = setting(..., "Kind", allowed="NetworkGateway")
    metadata: Metadata = setting(..., "Name and labels", allowed="a mapping with name")
    spec: NetworkGatewayManifestSpec = setting(
        ..., "The egress gateway", allowed="a mapping with poolRef and egressSID"
    )
    status: Any = None

    def record(self) -> NetworkGatewaySpec:
        spec = NetworkGatewaySpec(self.metadata.name, self.spec.pool_ref, self.spec.egress_sid, self.spec.inner)
        return replace(spec, max_connections=self.spec.max_connections_per_tenant, default_enforced=True)


class NamespacedMetadata(Metadata):
    """Metadata of a namespaced object."""

    namespace: Name = setting(DEFAULT_NAMESPACE, "Namespace of the object", allowed=NAME_RULE)


class NetworkEgressPolicy(Manifest):
    """A NetworkEgressPolicy manifest."""

    api_version: ApiVersion = setting(..., "Version", allowed=API_VERSION)
    kind: Literal["NetworkEgressPolicy"] = setting(..., "Kind", allowed="NetworkEgressPolicy")
    metadata: NamespacedMetadata = setting(..., "Name and namespace", allowed="a mapping with name and namespace")
    spec: NetworkEgressPolicyManifestSpec = setting(
        ..., "The tenant network that gets egress", allowed="a mapping with vpcRef and vpcAttachmentRef"
    )
    status: Any = None

    def record(self) -> EgressPolicySpec:
        """The leader assigns the policy a NetworkGateway later."""
        name = f"{self.metadata.namespace}.{self.metadata.name}"
        return EgressPolicySpec(name, self.spec.vpc_ref, self.spec.vpc_attachment_ref)


Object = EIPPool | EdgeGateway | NetworkGateway | NetworkEgressPolicy
KINDS: dict[str, type[Object]] = {model.__name__: model for model in get_args(Object)}
OUTPUT_KINDS = ("TunnelPeer", "RouteAdvertisement")
"""Kinds that only bgplb writes. They are an error in a manifest folder."""
