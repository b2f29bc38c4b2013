"""A node agent's desired egress state, and its translation into routes, rules and nftables chains. No I/O."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from ipaddress import IPv6Address, ip_network

from dataplane.conntrack.control import SYSCTLS, SyncStatus
from dataplane.host.sysctl import IPV6_FORWARDING
from dataplane.model import FABRIC_RULE, TABLE_MAIN, KernelState, Link, Route, Rule, canonical
from dataplane.nft.egress import PORTS, ComputeEgressRules, GatewayEgressRules, SnatMapping
from fsm.policy import srv6
from fsm.records import Attachment, EgressRoute, GatewayEgress
from fsm.text import name_list
from orchestrator.agents.controller import DesiredState, merge_desired
from orchestrator.agents.node.state import SOURCE_RULE
from orchestrator.config.egress import Egress

DEVICE = "bgplb-egress"
"""Dummy interface of the tenants' default routes. nftables recognises their packets by it."""

MAX_SNAT_PORTS, PORT_WARNING_TENTHS = PORTS[1] - PORTS[0] + 1, 8
"""SNAT ports per address and destination, and the usage in tenths from which a warning is raised."""

DEFAULT_PREFIXES, LAST_RESORT_METRIC = ("0.0.0.0/0", "::/0"), 4_000_000_000
"""The default prefixes, and the metric of the unreachable routes of last resort."""


@dataclass(frozen=True, slots=True)
class EgressState:
    """The last desired state, kept on disk so that the agent can start while etcd is down."""

    gateways: Mapping[str, GatewayEgress] = field(default_factory=dict)
    """By NetworkGateway, on a gateway."""
    tenants: Mapping[str, EgressRoute] = field(default_factory=dict)
    """By policy, on a compute node."""
    schema: int = 1
    tables: tuple[int, ...] = ()
    """VRF tables that may hold routes of ours, including those of attachments that were removed."""


@dataclass(frozen=True, slots=True)
class Uplink:
    """A gateway's uplink: the routing table that leads to an edge, and all tunnel interfaces."""

    table: int
    tunnels: tuple[str, ...]


def attachments(config: Egress) -> tuple[Attachment, ...]:
    """Return a record for each tenant network, with its SRv6 SID for replies, whose function is its table number."""
    return tuple(Attachment(t.vpc, t.name, srv6.sid(config.locator, t.table)) for t in config.tenants)


def tables(config: Egress) -> frozenset[int]:
    """Return the routing tables that hold tenant egress routes: the main table and each tenant's VRF table."""
    return frozenset({TABLE_MAIN, *(tenant.table for tenant in config.tenants)})


def check_gateway(spec: GatewayEgress) -> None:
    """Raise ValueError if a gateway's desired state has a malformed prefix or SID."""
    srv6.locator(spec.locator)
    for prefix in (*spec.addresses, *spec.inner):
        ip_network(prefix)
    for address, sid in spec.tenants.items():
        ip_network(address)
        srv6.locator(f"{sid}/{srv6.MAX_LOCATOR_BITS}")


def validate_gateways(
    config: Egress, gateways: Mapping[str, GatewayEgress]
) -> tuple[dict[str, GatewayEgress], dict[str, str]]:
    """Remove from the egress configs in `gateways` each tenant whose SRv6 SID for replies is invalid.

    Returns the remaining configs and the errors, both keyed like `gateways`. Compute nodes report these SIDs
    themselves. A SID must be inside the fabric's prefix and outside every gateway locator, or replies would loop.
    """
    fabric = srv6.locator(config.segments)
    own = [srv6.locator(spec.locator) for spec in gateways.values()]
    valid, faults = {}, {}
    for name, spec in gateways.items():
        addresses = {sid: IPv6Address(sid) for sid in spec.tenants.values()}
        invalid = {sid for sid, a in addresses.items() if a not in fabric or any(a in locator for locator in own)}
        if invalid:
            sids = name_list(sorted(invalid))
            faults[name] = f"not SIDs of compute nodes in {fabric}, so their tenants get no replies: {sids}"
            spec = replace(spec, tenants={a: sid for a, sid in spec.tenants.items() if sid not in invalid})
        valid[name] = spec
    return valid, faults


def check_egress_route(spec: EgressRoute) -> None:
    """Raise ValueError if a tenant's egress route has a malformed SRv6 locator or source address."""
    srv6.locator(spec.locator)
    for address in spec.inner:
        ip_network(address)


def kernel_state(config: Egress, state: EgressState, uplink: Uplink | None) -> KernelState:
    """The kernel state for a compute node, a gateway or both. Only a gateway with tunnels has an `uplink`."""
    device = config.interface
    sysctls = {
        "net.ipv4.ip_forward": "1",
        IPV6_FORWARDING: "1",
        "net.netfilter.nf_hooks_lwtunnel": "1",
        "net.ipv6.conf.all.seg6_enabled": "1",
        f"net.ipv6.conf.{device.replace('.', '/')}.seg6_enabled": "1",
    }
    routes = {Route(config.segments, TABLE_MAIN, device, via=config.router)}
    parts = {"fabric": KernelState(routes=frozenset(routes), sysctls=sysctls)}
    if config.tenants:
        parts["compute node"] = _compute_node_state(config, state)
    if uplink is not None and state.gateways:
        parts["gateway"] = _gateway_state(config, state, uplink)
    return merge_desired({name: DesiredState(part) for name, part in parts.items()})[0].kernel


def _gateway_state(config: Egress, state: EgressState, uplink: Uplink) -> KernelState:
    """Return a gateway's kernel config to decapsulate tenants' SRv6 packets, SNAT them and encapsulate the replies."""
    routes, rules, exits = set(), set(), []
    for spec in state.gateways.values():
        decapsulation = {4: (srv6.EGRESS_IPV4, "End.DX4"), 6: (srv6.EGRESS_IPV6, "End.DX6")}
        addresses = {ip_network(address).version: address.partition("/")[0] for address in spec.addresses}
        for block in spec.inner:
            version = ip_network(block).version
            if version not in addresses:
                continue
            function, action = decapsulation[version]
            sid = f"{srv6.sid(spec.locator, function)}/128"
            routes.add(Route(sid, TABLE_MAIN, config.interface, encap=f"seg6local {action}"))
            rules.add(Rule(canonical(block)[1], SOURCE_RULE, uplink.table, source=block))
            exits.append(SnatMapping(block, addresses[version]))
        for address, sid in spec.tenants.items():
            routes.add(Route(address, TABLE_MAIN, config.interface, encap=f"seg6 {sid}"))
    nft = GatewayEgressRules(config.interface, uplink.tunnels, config.segments, tuple(exits), config.closed).ruleset()
    return KernelState(routes=frozenset(routes), rules=frozenset(rules), sysctls=SYSCTLS, nft=nft)


def _compute_node_state(config: Egress, state: EgressState) -> KernelState:
    """Return a compute node's kernel config for tenant egress over SRv6.

    Each VRF with an egress policy gets a default route to the gateway's SID, and replies are delivered into the VRF.
    """
    routes, inner = set[Route](), dict[int, tuple[str, ...]]()
    here = {(tenant.vpc, tenant.name): tenant for tenant in config.tenants}
    for tenant in config.tenants:
        sid = srv6.sid(config.locator, tenant.table)
        routes.add(Route(f"{sid}/128", TABLE_MAIN, tenant.vrf, encap=f"seg6local End.DT46 {tenant.table}"))
        # Without a policy, packets would fall through to the main table, and so into the node's own networks.
        routes |= {Route(p, tenant.table, kind="unreachable", metric=LAST_RESORT_METRIC) for p in DEFAULT_PREFIXES}
    for _, spec in sorted(state.tenants.items()):
        network = here.get((spec.vpc, spec.attachment))
        if network is None or network.table in inner:  # of several policies for one network the first one counts
            continue
        inner[network.table] = tuple(address.partition("/")[0] for address in spec.inner)
        for prefix, function in zip(DEFAULT_PREFIXES, (srv6.EGRESS_IPV4, srv6.EGRESS_IPV6), strict=True):
            if canonical(prefix)[1] in {canonical(address)[1] for address in spec.inner}:
                encap = f"seg6 {srv6.sid(spec.locator, function)}"
                routes.add(Route(prefix, network.table, DEVICE, encap=encap))
    zones = {tenant.interface: tenant.table for tenant in config.tenants}
    return KernelState(
        links=frozenset({Link(DEVICE, "dummy", config.mtu, "bgplb:egress")}),
        routes=frozenset(routes),
        rules=frozenset({Rule("ipv6", FABRIC_RULE, TABLE_MAIN, to=config.segments)}),
        sysctls={"net.vrf.strict_mode": "1"},
        nft=ComputeEgressRules(DEVICE, config.segments, zones, inner).ruleset(),
    )


def tenant_prefixes(state: EgressState) -> tuple[str, ...]:
    """Source prefixes of the connections that conntrack sync replicates."""
    return tuple(sorted({block for spec in state.gateways.values() for block in spec.inner}))


def port_usage_warning(sync_status: SyncStatus | None) -> str:
    """A warning if an egress address is running out of SNAT ports; otherwise empty."""
    tenths = sync_status.ports * 10 // MAX_SNAT_PORTS if sync_status is not None else 0
    if sync_status is None or tenths < PORT_WARNING_TENTHS:
        return ""
    return (
        f"{sync_status.busiest} uses {min(tenths, 10) * 10} % of its {MAX_SNAT_PORTS:,} ports, then new connections "
        "fail: give some policies another NetworkGateway"
    )


def mtu_warning(config: Egress, actual: KernelState) -> str:
    """Return a warning if the fabric's MTU is too small for the tenants' largest packets, otherwise "".

    The kernel encapsulates before it checks the MTU, so the sender of a dropped packet gets no ICMP error.
    """
    links = {link.name: link.mtu for link in actual.links}
    widest = max(((links.get(t.interface, 0), t.interface) for t in config.tenants), default=(0, ""))
    needed = widest[0] + srv6.HEADER_BYTES
    if needed <= config.mtu:
        return ""
    return (
        f"{widest[1]} takes packets of {widest[0]} bytes, for which the fabric has to carry {needed}, and egress.mtu "
        f"is {config.mtu}: larger datagrams of tenants get lost; TCP is not affected"
    )
