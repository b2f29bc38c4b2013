"""Models an EdgeGateway's `spec`: edge routers, the gateways that open tunnels to them, and failover settings."""

import ipaddress
from collections.abc import Iterator, Sequence
from typing import Annotated, Literal, Self

from pydantic import ConfigDict, Field, JsonValue, model_validator

from fsm.numbers import TUNNEL_RANGES
from fsm.records.finishing import DEFAULT_DRAIN_S, MAX_DRAIN_S
from fsm.types import MAX_EDGES, MAX_GATEWAYS
from orchestrator.config.problems import flag, raise_if_invalid, ranged, setting
from orchestrator.config.sections import NAME_RULE, NODE_NAME_RULE
from orchestrator.manifests.addresses import ROUTABLE
from orchestrator.manifests.fields import (
    ASN_RULE,
    RULES,
    Asn,
    Endpoint,
    Keyed,
    Labels,
    Manifest,
    Name,
    NodeName,
    NodeNames,
    cel_text,
    range_of,
)
from orchestrator.manifests.session_ranges import RangeEntry


class Edge(Manifest):
    """One edge router."""

    name: Name = setting(..., "Name of its edge agent", allowed=NAME_RULE)
    endpoint: Endpoint = setting(
        ..., "Public address at which gateways reach it", allowed="an IP address or a host name, without a port"
    )
    asn: Asn = setting(..., "Its AS number in the private BGP", allowed=ASN_RULE)


PROBE_RANGES = {"ipv4": "10.78.0.0/24", "ipv6": "fd78::/64"}
"""Defaults by IP version. The CEL rules repeat them, because the CRDs declare no defaults."""


class Probe(Manifest):
    """Address ranges for health probes; each gateway gets one address."""

    ipv4: Annotated[str, range_of(4, 24, "10.78.0.0/24"), ROUTABLE] = setting(
        PROBE_RANGES["ipv4"],
        "IPv4 range for the probe addresses, one per gateway",
        allowed="an IPv4 prefix such as 10.78.0.0/24",
    )
    ipv6: Annotated[str, range_of(6, 64, "fd78::/64"), ROUTABLE] = setting(
        PROBE_RANGES["ipv6"],
        "IPv6 range for the probe addresses, one per gateway",
        allowed="an IPv6 prefix such as fd78::/64",
    )


def _no_overlap_rules(family: str) -> Iterator[JsonValue]:
    """Yield CEL rules that reject an overlap of the tunnel and probe address ranges of one IP family.

    There is one rule for each combination of explicit and default ranges.
    """
    tunnels, probes = f"self.{family}", f"self.probe.{family}"
    has_probe = f"has(self.probe) && has({probes})"
    for guard, one, other in (
        (f"has({tunnels}) && {has_probe}", tunnels, probes),
        (f"has({tunnels}) && !({has_probe})", tunnels, cel_text(PROBE_RANGES[family])),
        (f"!has({tunnels}) && {has_probe}", cel_text(TUNNEL_RANGES[family]), probes),
    ):
        overlap = f"cidr({one}).containsCIDR({other}) || cidr({other}).containsCIDR({one})"
        yield {
            "rule": f"!({guard} && isCIDR({one}) && isCIDR({other}) && ({overlap}))",
            "messageExpression": f"'must be a prefix that does not overlap tunnel.{family}, ' + {one}",
            "fieldPath": f".probe.{family}",
        }


class TunnelSettings(Manifest):
    """How edges and gateways are connected."""

    model_config = ConfigDict(json_schema_extra={RULES: [*_no_overlap_rules("ipv4"), *_no_overlap_rules("ipv6")]})

    mtu: int = ranged(1280, "MTU of the tunnels, in bytes", 1280, 1420, "bytes")
    max_mtu: int = ranged(
        1280,
        "If above `mtu`: the MTU for all but TCP, as far as probes prove that every path carries it",
        1280,
        1420,
        "bytes",
    )
    keepalive_seconds: int = ranged(
        25, "WireGuard's persistent keepalive; it keeps the NAT mapping open", 1, 3600, "seconds"
    )
    port_base: int = ranged(
        51820, "UDP port on each edge for the first gateway; the others get the ports after it", 1024, 65280
    )
    ipv4: Annotated[str, range_of(4, 16, "10.77.0.0/16"), ROUTABLE] = setting(
        TUNNEL_RANGES["ipv4"],
        "IPv4 range for the tunnels: a /24 per gateway, with a /31 per edge",
        allowed="an IPv4 prefix such as 10.77.0.0/16",
    )
    ipv6: Annotated[str, range_of(6, 48, "fd77::/48"), ROUTABLE] = setting(
        TUNNEL_RANGES["ipv6"],
        "IPv6 range for the tunnels: a /64 per gateway, with a /127 per edge",
        allowed="an IPv6 prefix such as fd77::/48",
    )
    probe: Probe = setting(Probe(), "Addresses of the probes", allowed="a mapping with ipv4 and ipv6")

    @model_validator(mode="after")
    def _check_relations(self) -> Self:
        errors = []
        for family in ("ipv4", "ipv6"):
            probes, tunnels = (ipaddress.ip_network(getattr(part, family)) for part in (self.probe, self))
            if probes.overlaps(tunnels):
                errors.append((f"probe.{family}", f"a prefix that does not overlap tunnel.{family}, {tunnels}"))
        raise_if_invalid(errors)
        return self


class Bgp(Manifest):
    """The private BGP within the tunnels."""

    hold_time_seconds: int = ranged(
        15, "BGP hold time (RFC 4271); matters only if BFD fails to notice", 3, 3600, "seconds"
    )


class Failover(Manifest):
    """When and how a pool moves."""

    profile: Literal["fast", "lan", "wan"] = setting(
        "fast",
        "How fast BFD notices a dead gateway: fast 3 x 50 ms, lan 3 x 10 ms, wan 3 x 300 ms",
        allowed="fast, lan or wan",
    )
    decided_by: Literal["leader", "edges"] = setting(
        "leader",
        "Who fails `Automatic` pools over if there are several edges: the `leader`, for which each edge waits 3 s "
        "before it acts alone, or the `edges`, each by itself and at once",
        allowed="leader or edges",
    )
    preempt: bool = flag(
        False,
        "Move each pool back to the gateway that a hash of the names picks. To choose it, see `backupGateways`",
    )
    preempt_delay_seconds: int = ranged(
        300, "How long that gateway must be ready before pools move back, in seconds", 0, 86_400, "seconds"
    )
    failback_delay_seconds: int = ranged(
        60,
        "How long a preferred gateway must work before pools return to it from a backup, in seconds. Four times that "
        "after its second recent failure, and ten times after its third",
        1,
        86_400,
        "seconds",
    )
    on_store_loss: Literal["hold", "withdraw"] = setting(
        "hold",
        "When a gateway can't reach etcd: `hold` keeps serving; `withdraw` hands its pools over before its lease "
        "expires (needs lease.ttl_ms of at least 6000)",
        allowed="hold or withdraw",
    )
    suspect_action: Literal["none", "move"] = setting(
        "none",
        "When a gateway's agent is silent but traffic flows: `none` leaves its pools there; `move` moves them",
        allowed="none or move",
    )
    drain_linger_milliseconds: int = ranged(
        500,
        "In a planned move: how long the edge still accepts replies from the old gateway, beyond one round trip",
        0,
        5000,
        "milliseconds",
    )
    connection_drain_seconds: int = ranged(
        DEFAULT_DRAIN_S,
        "After a planned move: how long the old gateway may keep the connections that cannot follow the pool. Those "
        "that are still open then are reset",
        0,
        MAX_DRAIN_S,
        "seconds",
    )


_MAX_LANS, _MAX_DECLARED = 16, 32
"""The API server limits the cost of the rule that compares all LANs' gateways."""


class _Lan(Manifest):
    """Gateways that reach the same hosts, such as those of one house."""

    name: NodeName = setting(..., "Name by which pools refer to it", allowed=NODE_NAME_RULE)
    gateways: NodeNames = setting(
        ...,
        "Its gateways; others join it if they are found to be next to one of them",
        allowed=f"a list of 1 to {_MAX_DECLARED} names",
        min_length=1,
        max_length=_MAX_DECLARED,
    )


_ONE_LAN_RULE = "a gateway that is on no other LAN"
GATEWAYS_OR_SELECTOR_RULE = "either gateways or nodeSelector, not both and not none"
RELATIONS: JsonValue = [
    {
        "rule": "has(self.gateways) != has(self.nodeSelector)",
        "message": GATEWAYS_OR_SELECTOR_RULE,
        "fieldPath": ".gateways",
    },
    {
        "rule": "self.edges.all(e, e.asn != self.gatewayASN)",
        "messageExpression": "'must be another number than gatewayASN, %d'.format([self.gatewayASN])",
        "fieldPath": ".edges",
    },
    {
        "rule": "self.edges.all(e, self.edges.exists_one(o, o.endpoint == e.endpoint))",
        "message": "an endpoint that is not in the list already",
        "fieldPath": ".edges",
    },
    {
        "rule": "!has(self.lans) || self.lans.all(l, l.gateways.all(g, self.lans.exists_one(o, g in o.gateways)))",
        "message": _ONE_LAN_RULE,
        "fieldPath": ".lans",
    },
]
"""The cross-field checks of `EdgeGatewayManifestSpec`, in CEL."""


class EdgeGatewayManifestSpec(Manifest):
    """A group of gateways, and the edge servers that they connect to."""

    model_config = ConfigDict(json_schema_extra={RULES: RELATIONS})

    edges: Annotated[tuple[Edge, ...], Field(strict=False), Keyed("name")] = setting(
        ...,
        "Edge routers; each serves all pools that name this EdgeGateway",
        allowed=f"a list of 1 to {MAX_EDGES} edges, each with name, endpoint and asn",
        min_length=1,
        max_length=MAX_EDGES,
    )
    gateways: NodeNames | None = setting(
        None,
        "Names of the gateways (`name` in their configuration) that may carry the pools",
        allowed=f"a list of up to {MAX_GATEWAYS} names",
        max_length=MAX_GATEWAYS,
    )
    backup_gateways: NodeNames = setting(
        (),
        "Gateways that hold a pool only while no other can, such as one on a metered line. A pool's own `gateways` "
        "override this",
        allowed=f"a list of up to {MAX_GATEWAYS} names",
        max_length=MAX_GATEWAYS,
    )
    gateway_asn: Asn = setting(
        ..., "AS number of all gateways in the private BGP", allowed=ASN_RULE, alias="gatewayASN"
    )
    node_selector: Labels | None = setting(
        None,
        "In Kubernetes, instead of `gateways`: labels of the nodes that may carry the pools",
        allowed="a mapping of 1 to 16 labels",
        min_length=1,
        max_length=16,
    )
    tunnel: TunnelSettings = setting(TunnelSettings(), "The tunnels", allowed="a mapping")
    bgp: Bgp = setting(Bgp(), "The private BGP", allowed="a mapping with holdTimeSeconds")
    failover: Failover = setting(Failover(), "When and how a pool moves", allowed="a mapping")
    standbys: int = ranged(1, "How many ready standbys you want; with fewer, status warns", 0, 255)
    session_address_ranges: Annotated[tuple[RangeEntry, ...], Field(strict=False), Keyed()] = setting(
        (),
        "Unused addresses of the gateways' LAN, from which pools get session addresses; see their `keepConnections`",
        allowed="a list of up to 8 addresses, prefixes and ranges, such as 192.168.1.240-250",
        max_length=8,
    )
    lans: Annotated[tuple[_Lan, ...], Field(strict=False), Keyed("name")] = setting(
        (),
        "Which gateways share a LAN, instead of what bgplb has learned about them",
        allowed=f"a list of up to {_MAX_LANS} LANs, each with name and gateways",
        max_length=_MAX_LANS,
    )

    @model_validator(mode="after")
    def _check_relations(self) -> Self:
        errors = []
        errors += _duplicate_errors("edges", [edge.name for edge in self.edges], ".name", "a name")
        errors += _duplicate_errors("edges", [edge.endpoint for edge in self.edges], ".endpoint", "an endpoint")
        errors += _duplicate_errors("gateways", self.gateways or (), "", "a name")
        errors += _duplicate_errors("lans", [lan.name for lan in self.lans], ".name", "a name")
        for index, lan in enumerate(self.lans):
            errors += _duplicate_errors(f"lans.{index}.gateways", lan.gateways, "", "a name")
            earlier = {name for other in self.lans[:index] for name in other.gateways}
            errors += [
                (f"lans.{index}.gateways.{n}", _ONE_LAN_RULE) for n, x in enumerate(lan.gateways) if x in earlier
            ]
        errors += _duplicate_errors("backupGateways", self.backup_gateways, "", "a name")
        if (self.gateways is None) == (self.node_selector is None):
            errors.append(("gateways", GATEWAYS_OR_SELECTOR_RULE))
        for index, edge in enumerate(self.edges):
            if edge.asn == self.gateway_asn:
                errors.append((f"edges.{index}.asn", f"another number than gatewayASN, {self.gateway_asn}"))
        raise_if_invalid(errors)
        return self


def _duplicate_errors(field: str, values: Sequence[str], tail: str, what: str) -> list[tuple[str, str]]:
    return [
        (f"{field}.{index}{tail}", f"{what} that is not in the list already, as number {values.index(value) + 1}")
        for index, value in enumerate(values)
        if value in values[:index]
    ]
