"""Finds blocked pool traffic and closed ports by evaluating a host's firewall rules. No I/O."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from ipaddress import ip_interface, ip_network
from itertools import groupby

from dataplane.firewall.advice import allow_forwarding, allow_input, allow_probes, follow_ufw_rules
from dataplane.firewall.earlier_nat import EarlierNat
from dataplane.firewall.evaluation import Drop, Firewall, Packets, is_private
from dataplane.firewall.host_rules import manager
from dataplane.firewall.ufw import shadowed_rules
from dataplane.model import Address
from dataplane.nft.listing import STRICT_RPF
from dataplane.probe import connect
from fsm.health.availability import blocks
from fsm.overlap import span
from fsm.problems import FaultKind, WarningKind
from fsm.records import PathFault
from fsm.records.forwarding import PortMapping, PortRule
from fsm.records.host import HostWarning
from fsm.text import printable
from orchestrator.monitor.path.layout import RESPONDER, Layout, Port

_FORWARD = ("forward",)


def cause(drop: Drop) -> str:
    """Name the firewall manager, hook and rule that cause a drop."""
    return f"the firewall ({manager(drop.base)}, {drop.base.hook} hook): {drop}"


def drop_fault(layout: Layout, what: str, drop: Drop, prefixes: Iterable[str], *, certain: bool) -> PathFault:
    """Build the fault for forwarded packets that the firewall drops. `what` names the packets in its message."""
    fix = allow_forwarding(drop, layout.interface_prefix)
    return layout.fault(
        FaultKind.DROPPED, f"{what} are dropped by {cause(drop)}", prefixes, fix, certain=certain, subject=what
    )


def closed_ports(
    firewall: Firewall, ports: Iterable[Port], interface_prefix: str = "bgplb-", devices: Sequence[str] = ()
) -> Iterator[PathFault]:
    """Yield a fault for each port that the firewall blocks for every sender.

    A port without an interface must be blocked on all `devices`, if there are any. The fix is for the first.
    """
    for port in ports:
        packets = Packets(port.version, port.protocol, dport=port.number, dnat=False)
        packets = replace(packets, daddr=span(port.address) if port.address else None)
        packets = replace(packets, iif=(port.device,) if port.device else (), not_via=interface_prefix)
        classes = [replace(packets, iif=(each,)) for each in devices if not port.device] or [packets]
        drops = [firewall.evaluate(each, "input").blocked for each in classes]
        if all(drops) and (drop := drops[0]):
            device = f"{interface_prefix}*" if port.device.startswith(interface_prefix) else port.device
            detail = f"{port.protocol.upper()} port {port.number} ({port.purpose}) is closed by {cause(drop)}"
            fix = allow_input(drop, port.protocol, port.number, device)
            yield FaultKind.CLOSED.report(detail, fix=fix, subject=f"{port.protocol}/{port.number}")


def idle_denials(firewall: Firewall, interface_prefix: str) -> Iterator[PathFault]:
    """Yield one fault if a rule of ufw for the tunnels overrides the operator's deny rules."""
    if rule := next(shadowed_rules(firewall, interface_prefix), None):
        detail = (
            f"ufw's rule '{printable(rule.text)[:120]}' comes after the one for bgplb's tunnels, and stops no client"
        )
        yield FaultKind.DENY_SHADOWED.report(detail, fix=follow_ufw_rules(firewall, interface_prefix), subject="ufw")


def nat_conflicts(firewall: Firewall, mappings: Iterable[PortMapping], own: Sequence[str]) -> Iterator[HostWarning]:
    """Yield a warning for each mapping that hides a foreign NAT rule, such as a port that Docker published later."""
    for mapping in mappings:
        if found := firewall.nat_conflict(mapping, own):
            yield WarningKind.NAT_CONFLICT.report(f"{found[0]}/{mapping.protocol}", rule=found[1])


def edge_faults(firewall: Firewall, layout: Layout, clients: Packets, *, certain: bool) -> Iterator[PathFault]:
    """Yield faults for pool prefixes whose client traffic the edge's firewall blocks on every port.

    `clients` describes the incoming packets to evaluate. If no pool is blocked on the tunnel to its current gateway,
    yield warnings for other tunnels that would be blocked after a failover.
    """
    current: dict[tuple[str, Drop], list[str]] = {}
    after_failover: dict[tuple[str, Drop], list[str]] = {}
    for private, group in groupby(layout.families[clients.version], lambda prefix: is_private(span(prefix))):
        prefixes = list(group)
        # A private pool may be behind DNAT: then the outer hooks see an address that we don't know.
        hooks = _FORWARD if private else ("prerouting", "forward", "postrouting")
        for tunnel in layout.tunnels:
            requests = replace(clients, oif=(tunnel,), dnat=None if private else False)
            for what, drop, blocked in _blocked(firewall, requests, prefixes, hooks, hooks):
                if owned := [prefix for prefix in blocked if tunnel in layout.owners(prefix)]:
                    current.setdefault((what, drop), []).extend(owned)
                elif len(blocked) == len(layout.families[clients.version]):  # else it may be of another group
                    after_failover[f"{what} through {tunnel}", drop] = blocked
    for (what, drop), blocked in (current or after_failover).items():
        yield drop_fault(layout, f"IPv{clients.version} {what}", drop, blocked, certain=certain and bool(current))
    explained = {prefix for blocked in current.values() for prefix in blocked}
    for mapping in layout.mappings:
        if mapping.version == clients.version and explained.isdisjoint(layout.index.holders(mapping.to)):
            yield from _blocked_mapping(firewall, layout, clients, mapping, certain=certain)
    yield from _blocked_shards(firewall, layout, clients, certain=certain)
    yield from _blocked_egress(firewall, layout, clients, explained, certain=certain)


def _blocked_egress(
    firewall: Firewall, layout: Layout, clients: Packets, explained: set[str], *, certain: bool
) -> Iterator[PathFault]:
    """Yield a fault if tenants cannot open connections to where `clients` are. Their probes end before that."""
    for prefix in (each for each in layout.egress if span(each)[0] == clients.version and each not in explained):
        if tunnel := layout.prefixes[prefix]:
            outbound = replace(clients.replies(), iif=(tunnel,), saddr=span(prefix), reply=False, dnat=False)
            outbound = replace(outbound, in_sets=True)
            if found := _round_trip(firewall, outbound, ("prerouting", "forward", "postrouting"))[0]:
                yield drop_fault(
                    layout, f"tenants' IPv{clients.version} connections", found[1], [prefix], certain=certain
                )


def _blocked_shards(firewall: Firewall, layout: Layout, clients: Packets, *, certain: bool) -> Iterator[PathFault]:
    """Yield a fault for a strict reverse path filter that ignores marks, and so accepts only the gateway of shard 0."""
    blocked: dict[Drop, list[str]] = {}
    for prefix in (each for each in layout.families[clients.version] if each in layout.shards):
        for tunnel in sorted(layout.owners(prefix) - {layout.prefixes[prefix]}):
            replies = replace(clients.replies(), iif=(tunnel,), saddr=span(prefix), needs_mark=True)
            drop = firewall.evaluate(replies, "prerouting", "forward").blocked
            if drop and drop.rule and STRICT_RPF.search(drop.rule.text):
                blocked.setdefault(drop, []).append(prefix)
    for drop, prefixes in blocked.items():
        fault = drop_fault(
            layout, f"IPv{clients.version} replies of shards other than 0", drop, prefixes, certain=certain
        )
        yield replace(fault, fix="make that rule use the mark: 'fib saddr . mark . iif', or '-m rpfilter --validmark'")


def public_client_faults(firewall: Firewall, layout: Layout, clients: Packets) -> Iterator[PathFault]:
    """Like `edge_faults`, for `clients` with public addresses.

    A fault is certain only for a port that is exposed to them alone, because a routed pool may be meant for a VPN.
    """
    exposed = [each.to for each in layout.mappings if not any(is_private(span(source)) for source in each.sources)]
    for fault in edge_faults(firewall, layout, clients, certain=True):
        yield replace(fault, certain=bool(exposed) and blocks(fault, exposed))


def _blocked_mapping(
    firewall: Firewall, layout: Layout, clients: Packets, mapping: PortRule, *, certain: bool
) -> Iterator[PathFault]:
    owners = {tunnel for prefix in layout.index.holders(mapping.to) for tunnel in layout.owners(prefix)}
    for tunnel in sorted(layout.tunnels, key=lambda tunnel: tunnel not in owners):
        if found := _blocked_port(firewall, replace(clients, oif=(tunnel,)), mapping, "forward"):
            what = f"packets for port {found[0]}/{mapping.protocol} through {tunnel}"
            pool = [str(ip_network(mapping.to))]
            yield drop_fault(layout, what, found[1], pool, certain=certain and tunnel in owners)
            return


def _blocked_port(firewall: Firewall, clients: Packets, rule: PortRule, hook: str) -> tuple[int, Drop] | None:
    """Return the first target port of the DNAT `rule` that the firewall blocks and the cause, or None."""
    if not firewall.chains:
        return None
    first = rule.translated(rule.port)
    for port in firewall.distinct_ports(first, rule.translated(rule.end_port)):
        packets = replace(clients, protocol=rule.protocol, daddr=span(rule.to), dport=port, dnat=True)
        arriving = replace(packets, daddr=None, dnat=None, dport=port if first == rule.port else None)
        if hook == "input" and any(firewall.redirects(packets, range(port, port + 1))):  # a container's published port
            packets = replace(packets, daddr=None, dport=None)
            path = (arriving, "prerouting"), (packets, "forward"), (packets.replies(), "forward")
        else:
            path = (arriving, "prerouting"), (packets, hook), (packets.replies(), "output" if hook == "input" else hook)
        for step in path:
            if drop := firewall.evaluate(*step).blocked:
                return port, drop
    return None


def _blocked_forwards(firewall: Firewall, layout: Layout, requests: Packets) -> Iterator[PathFault]:
    """Yield a fault for each forwarded port that a gateway's firewall blocks for all clients or for health checks.

    A UDP health check cannot detect either case, because it passes when it gets no reply.
    """
    source = span(RESPONDER.inside_address(requests.version))
    checks = replace(requests, iif=(RESPONDER.host_device,), saddr=source, asymmetric=False)
    for rule in (each for each in layout.forwards if each.version == requests.version):
        hook = "input" if rule.to in layout.own_addresses else "forward"
        client_drop = _blocked_port(firewall, requests, rule, hook)
        if found := client_drop or _blocked_port(firewall, checks, rule, hook):
            drop, pool = found[1], [str(ip_network(rule.address))]
            what = f"{'packets' if client_drop else 'health checks'} for {rule.target}/{rule.protocol}"
            fault = drop_fault(layout, what, drop, pool, certain=bool(client_drop))
            if drop.base.hook == "input":
                tunnels, last = f"{layout.interface_prefix}*", rule.translated(rule.end_port)
                fault = replace(fault, fix=allow_input(drop, rule.protocol, rule.to_port, tunnels, last=last))
            yield fault


def _blocked_tenants(firewall: Firewall, layout: Layout, version: int) -> Iterator[PathFault]:
    """Yield a fault for each inner prefix whose pings pass a gateway's firewall, and none of its connections.

    The path probes cannot see that. The fault's subject is the prefix.
    """

    def drop_of(block: str, protocol: str) -> Drop | None:
        packets = Packets(version, protocol, (layout.fabric,), tuple(layout.tunnels), span(block), in_sets=True)
        replies = replace(packets.replies(), daddr=None)  # they are encapsulated before the forward hook
        outbound = firewall.evaluate(packets, "prerouting", "forward")
        return outbound.blocked or firewall.evaluate(replies, "prerouting").blocked

    for block, public in layout.inner.items():
        if span(block)[0] == version and (prefixes := [each for each in public if span(each)[0] == version]):
            tcp, udp, ping = (drop_of(block, each) for each in ("tcp", "udp", "icmp" if version == 4 else "ipv6-icmp"))
            if tcp and udp and not ping:
                fault = drop_fault(layout, f"tenants' IPv{version} connections", tcp, prefixes, certain=False)
                yield replace(fault, subject=block)


def _blocked(
    firewall: Firewall, requests: Packets, prefixes: list[str], hooks: Sequence[str], reply_hooks: Sequence[str]
) -> Iterator[tuple[str, Drop, list[str]]]:
    """Yield (traffic direction, dropping rule, prefixes) for each group of `prefixes` that the firewall blocks.

    The sorted prefixes are evaluated as one address range, which is halved only if a rule matches just part of it.
    """
    requests = replace(requests, daddr=(*span(prefixes[0])[:2], span(prefixes[-1])[2]))
    found, is_partial = _round_trip(firewall, requests, hooks, reply_hooks)
    if found:
        yield *found, prefixes
    elif is_partial and (half := len(prefixes) // 2):
        yield from _blocked(firewall, requests, prefixes[:half], hooks, reply_hooks)
        yield from _blocked(firewall, requests, prefixes[half:], hooks, reply_hooks)


def _round_trip(
    firewall: Firewall,
    requests: Packets,
    hooks: Sequence[str] = _FORWARD,
    reply_hooks: Sequence[str] = _FORWARD,
    protocols: Sequence[str] = ("udp", "tcp"),
) -> tuple[tuple[str, Drop] | None, bool]:
    """Determine whether the firewall drops the packets `requests` or their replies; return (drop, partial match).

    The drop is (traffic direction, dropping rule) if every protocol is blocked in some direction, otherwise None. The
    second value says whether a rule matches only part of the packets' address range.
    """
    found, is_partial = None, False
    for protocol in protocols:
        packets = replace(requests, protocol=protocol)
        request, reply = firewall.evaluate(packets, *hooks), firewall.evaluate(packets.replies(), *reply_hooks)
        is_partial = is_partial or request.is_partial or reply.is_partial
        drop = request.blocked or reply.blocked
        if drop is None:
            return None, is_partial
        found = "requests to pools" if request.blocked else "replies to clients", drop
    return found, is_partial


def gateway_faults(firewall: Firewall, layout: Layout, version: int, *, forwards: bool) -> Iterator[PathFault]:
    """Yield faults where a gateway's firewall drops client traffic to pools, or the edge's probes.

    `forwards` says whether requests were seen being forwarded to a service behind the gateway. Traffic to local
    services and IPVS passes through netfilter's input hook instead, so a blocking forward chain does not affect it.
    """
    prefixes = layout.families[version]
    requests = Packets(version, iif=tuple(layout.tunnels), not_via=layout.interface_prefix, asymmetric=True)
    on_arrival = list(_blocked(firewall, requests, prefixes, ("prerouting",), ()))
    for what, drop, blocked in on_arrival:
        yield drop_fault(layout, f"IPv{version} {what}", drop, blocked, certain=True)
    # A reverse path filter may exempt DHCP, so that only TCP is provably blocked. That includes the edge's probes.
    if not on_arrival and (tcp_drop := firewall.evaluate(requests, "prerouting").blocked):
        yield drop_fault(layout, f"IPv{version} TCP requests", tcp_drop, prefixes, certain=False)
    yield from _blocked_forwards(firewall, layout, requests)
    yield from _blocked_tenants(firewall, layout, version)
    responder = span(RESPONDER.inside_address(version))
    probes = replace(requests, oif=(RESPONDER.host_device,), daddr=responder, dnat=True)
    ping, _ = _round_trip(firewall, probes, protocols=("icmp" if version == 4 else "ipv6-icmp",))
    syn, _ = _round_trip(firewall, replace(probes, dport=connect.PORT), protocols=("tcp",))
    found, _ = _round_trip(firewall, requests)
    closed = all(firewall.evaluate(replace(requests, protocol=each), "input").blocked for each in ("tcp", "udp"))
    if found and (forwards or closed):
        yield drop_fault(layout, f"IPv{version} {found[0]}", found[1], prefixes, certain=True)
    elif probe := ping or syn:
        fault = drop_fault(layout, f"the edge's IPv{version} probes", probe[1], prefixes, certain=False)
        yield (
            fault
            if found
            else replace(fault, fix=allow_probes(probe[1], layout.interface_prefix, RESPONDER.host_device))
        )


def taken_ports(
    listing: str, mappings: Sequence[PortMapping], uplinks: tuple[str, ...], addresses: Iterable[Address]
) -> Iterator[PathFault]:
    """Report the exposed ports whose clients another program's NAT rule gets first."""
    if not (mappings and uplinks):
        return
    public = (ip_interface(each.cidr).ip for each in addresses if each.device in uplinks)
    rules, own = EarlierNat(listing), [str(each) for each in public if not each.is_link_local]
    for mapping in mappings:
        if found := rules.taken(mapping, uplinks, own):
            yield FaultKind.IN_USE.report(
                mapping.decline_message(f"the NAT rule {found[1]} takes port {found[0]} first"),
                (str(ip_network(mapping.to)),),
                fix="choose another port, or remove that rule",
                mapping=mapping.label,
            )
