"""Checks each tenant network on a compute node: its VRF, interface and routes, and whether the firewall singles it out.

No probe passes through the tenants' VRFs, so none can notice these faults. Instead, the kernel is asked where their
packets would go. An attachment is the record of one tenant network that the node reports to the leader.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from ipaddress import ip_interface

from dataplane.firewall.evaluation import Firewall, Packets
from dataplane.host.distribution import shell_name
from dataplane.model import KernelState, Link, Route
from dataplane.netlink.lookup import CLIENTS, RouteLookup
from dataplane.nft.path_table import Handshakes
from dataplane.nft.set_members import SetMembers
from fsm.egress import srv6
from fsm.egress.view import route_id
from fsm.overlap import span
from fsm.records import Attachment, EgressRoute
from orchestrator.agent.controller import Controller
from orchestrator.agent.runtime import AgentRuntime
from orchestrator.config.egress import Egress, TenantNetwork
from orchestrator.egress.state import (
    DEFAULT_PREFIXES,
    DEVICE,
    LAST_RESORT_METRIC,
    EgressState,
    attachments,
    routes_by_table,
)
from orchestrator.tasks.periodic import Periodic

ALL_RP_FILTER = "net.ipv4.conf.all.rp_filter"
"""The kernel uses the higher of this and an interface's own value. Lowering it would weaken every other interface."""


def occupied_tables(links: Collection[Link]) -> frozenset[int]:
    """Return the tables of the VRFs that have an interface which is up."""
    masters = {link.master for link in links if link.up}
    return frozenset(link.vrf_table for link in links if link.vrf_table and link.name in masters)


def isolating_routes(tables: Iterable[int]) -> frozenset[Route]:
    """Without these, the tenant of a removed attachment would fall through to the node's own networks."""
    return frozenset(
        Route(prefix, table, kind="unreachable", metric=LAST_RESORT_METRIC)
        for table in tables
        for prefix in DEFAULT_PREFIXES
    )


def link_error(network: TenantNetwork, links: Mapping[str, Link]) -> str:
    """Return an error message if a tenant network's VRF or interface is missing, down or misconfigured, else ""."""
    for kind, name in (("VRF", network.vrf), ("interface", network.interface)):
        if name not in links:
            return f"{kind} {name} does not exist"
        if not links[name].up:
            return f"{kind} {name} is down"
    if links[network.interface].master != network.vrf:
        return f"interface {network.interface} is not in VRF {network.vrf}"
    if (table := links[network.vrf].vrf_table) != network.table:
        return f"VRF {network.vrf} uses table {table}, not {network.table}"
    return ""


def node_error(config: Egress, desired: KernelState, actual: KernelState) -> str:
    """Return an error message if nft rules, fabric routes or sysctls that all tenants need are missing, else "".

    `desired.nft` must be the agent's whole nftables table.
    """
    if actual.nft != desired.nft:
        return "the nftables rules are not installed"
    if any(route.via for route in desired.routes - actual.routes) or any(r.to for r in desired.rules - actual.rules):
        return f"no route to {config.segments} through {config.interface}"
    wrong = (name for name, value in desired.sysctls.items() if actual.sysctls.get(name, value) != value)
    return next((f"sysctl {name} is not {desired.sysctls[name]}" for name in wrong), "")


def _route_error(config: Egress, network: TenantNetwork, route: EgressRoute, filtered: Collection[str]) -> str:
    """Return why an installed route cannot work, or "". `filtered` has the VRFs whose IPv4 replies are dropped."""
    if not srv6.locator(route.locator).subnet_of(srv6.locator(config.segments)):
        return f"the egressSID {route.locator} is outside egress.segments, {config.segments}"
    if network.vrf in filtered and any(":" not in address for address in route.inner):
        return f"{ALL_RP_FILTER} drops the IPv4 replies in VRF {network.vrf}: set it to 0, and filter by interface"
    return ""


def _filtered_vrfs(config: Egress, actual: KernelState, mode: str) -> set[str]:
    """Return the VRFs that `mode`, the filter of all interfaces, cuts off. A loose one passes those with an address."""
    numbered = {address.device for address in actual.addresses if ":" not in address.cidr} if mode == "2" else set()
    return {tenant.vrf for tenant in config.tenants} - numbered if mode != "0" else set()


def verify_attachments(
    config: Egress,
    state: EgressState,
    desired: KernelState,
    actual: KernelState,
    before: Iterable[Attachment],
    rp_filter: str = "0",
) -> tuple[Attachment, ...]:
    """Return a status record for each tenant network on this node, with its egress route's ID and any error.

    It is an error if, in the kernel state `actual`, the network's VRF or interface is unusable or one of its `desired`
    routes is missing. A route that could not be removed or replaced keeps its ID from `before`, the previous result, so
    that the tenant's address stays reserved. `rp_filter` is the value of ALL_RP_FILTER.
    """
    links = {link.name: link for link in actual.links}
    missing: dict[int | str | None, list[Route]] = defaultdict(list)
    for route in desired.routes - actual.routes:
        missing[route.table].append(route)
        missing[route.device].append(route)
    outdated = {route.table for route in actual.routes - desired.routes if route.device == DEVICE}
    previous = {(entry.vpc, entry.name): entry.route for entry in before}
    tokens = {(r.vpc, r.attachment): route_id(name, r) for name, r in sorted(state.tenants.items(), reverse=True)}
    results, routes, filtered = [], routes_by_table(config, state), _filtered_vrfs(config, actual, rp_filter)
    for network, attachment in zip(config.tenants, attachments(config), strict=True):
        errors = (f"no route {r.prefix} in table {r.table}" for r in missing[network.table] + missing[network.vrf])
        error = link_error(network, links) or min(errors, default="")
        if not error and network.table in routes:
            error = _route_error(config, network, routes[network.table][1], filtered)
        token = (previous if network.table in outdated else tokens).get((network.vpc, network.name), "")
        results.append(replace(attachment, route=token, error=error))
    return tuple(results)


INTERVAL_S, LISTING_S_PER_BYTE = 1.5, 10e-6
"""The pause between two rounds, which is longer after a large listing."""
LOOKUP_S_PER_TENANT = 0.02
"""The same for the route lookups, so that their share of the CPU does not grow with the tenants."""
PROBLEM = "firewall check"
Tenants = Mapping[TenantNetwork, EgressRoute]


class TenantFirewall(Controller):
    """Evaluates the host's rules for `tenants` whenever either changes, and looks up their routes in every round."""

    def __init__(self, runtime: AgentRuntime, config: Egress, tenants: Callable[[], Tenants]) -> None:
        self._runtime, self._config, self._tenants = runtime, config, tenants
        self._nft, self._inputs = Handshakes(), (b"", dict[TenantNetwork, EgressRoute]())
        self._sets = SetMembers()
        self._dropped: dict[int, str] = {}
        self.blocked: dict[int, str] = {}
        """What drops a tenant's packets, by VRF table. It must have lasted two rounds, unlike a firewall's reload."""

    async def run(self) -> None:
        found: dict[int, str] = {}
        async for job in Periodic(self._runtime.clock, INTERVAL_S):
            before, found = found, {}
            tenants = dict(self._tenants())
            pause_s = len(tenants) * LOOKUP_S_PER_TENANT
            with self._runtime.problems.capture(PROBLEM):
                pause_s += await self._evaluate(tenants)
                found = await asyncio.to_thread(misrouted_tenants, tenants) if tenants else {}
            found |= self._dropped
            if (blocked := {table: text for table, text in found.items() if table in before}) != self.blocked:
                self.blocked = blocked
                self._runtime.wake.set()
            job.interval_s = max(INTERVAL_S, pause_s)

    async def _evaluate(self, tenants: dict[TenantNetwork, EgressRoute]) -> float:
        """Update what the firewall drops, and return how long to pause after a large listing."""
        inputs = self._nft.generation() if tenants else b"", tenants
        if inputs == self._inputs and (not tenants or not await asyncio.to_thread(self._sets.has_changed)):
            return 0.0
        listing = await self._nft.listing() if tenants else ""
        self._sets.forget()
        firewall = await asyncio.to_thread(Firewall, listing, self._sets.contains)
        self._dropped = await asyncio.to_thread(lambda: dict(blocked_tenants(firewall, self._config, tenants)))
        self._inputs = inputs
        return len(listing) * LISTING_S_PER_BYTE

    async def close(self) -> None:
        self._nft.close()
        self._sets.close()


def blocked_tenants(firewall: Firewall, config: Egress, tenants: Tenants) -> Iterator[tuple[int, str]]:
    """Yield (VRF table, cause) for each tenant of which no TCP or UDP flow can pass in one of its IP versions."""
    for network, route in tenants.items() if firewall.chains else ():
        for version in sorted({6 if ":" in address else 4 for address in route.inner}):
            # A tenant's own packets skip the forward hook, where the encapsulated ones come from its VRF.
            protocol = "ipv6" if version == 6 else "ipencap"
            outer = Packets(6, protocol, (network.vrf,), (config.interface,), daddr=span(route.locator), untracked=True)
            outer = replace(outer, in_sets=True)
            drops = []
            for each in ("tcp", "udp"):
                inner = Packets(version, each, iif=(network.interface,), in_sets=True)
                replies = replace(inner.replies(), iif=(network.vrf,))
                steps = (inner, "prerouting"), (outer, "forward"), (replies, "forward")
                drops.append(next(filter(None, (firewall.evaluate(*step).blocked for step in steps)), None))
            if drops[0] and drops[1]:
                yield network.table, f"the tenant's IPv{version} packets are dropped by the firewall: {drops[0]}"
                break


def misrouted_tenants(tenants: Mapping[TenantNetwork, EgressRoute]) -> dict[int, str]:
    """Return the cause, by VRF table, for each tenant whose packets are discarded or routed by another table."""
    found = {}
    with closing(RouteLookup()) as lookup:
        links = lookup.read_links()
        indexes = {link.name: index for index, link in links.items() if link.up}
        addresses: dict[str, list[str]] = defaultdict(list)
        for address in lookup.read_addresses(links):
            addresses[address.device].append(address.cidr)
        for network, route in tenants.items():
            if network.interface not in indexes or network.vrf not in indexes:
                continue  # the check of the attachment names that
            for version in sorted({6 if ":" in address else 4 for address in route.inner}):
                hosts = _neighbours(addresses[network.interface], addresses[network.vrf], version)
                if command := _failing_lookup(lookup, indexes, network, hosts, CLIENTS[version]):
                    cause = f"an ip rule, a route or a forwarding sysctl stops the tenant's IPv{version} packets"
                    found[network.table] = f"{cause}: '{command}' must use table {network.table}"
                    break
    return found


def _neighbours(of_interface: Sequence[str], of_vrf: Sequence[str], version: int) -> Iterator[str]:
    """Yield an address that the tenant could have in each subnet of its interface."""
    taken = {ip_interface(each).ip for each in (*of_interface, *of_vrf)}
    for own in map(ip_interface, sorted(of_interface)):
        hosts = own.network.hosts() if own.version == version and not own.is_link_local else ()
        if neighbour := next((host for host in hosts if host not in taken), None):
            yield str(neighbour)


def _failing_lookup(
    lookup: RouteLookup,
    indexes: Mapping[str, int],
    network: TenantNetwork,
    hosts: Iterator[str],
    servers: Sequence[str],
) -> str:
    """Return "" if any host has a route to any server and back. Otherwise, return a command that shows the fault."""
    command = ""
    for host, server in ((host, server) for host in hosts for server in servers):
        for source, destination, device in ((host, server, network.interface), (server, host, network.vrf)):
            hop = lookup.route(source, destination, indexes[device])
            if hop is None or hop.table != network.table:
                command = command or f"{shell_name('ip')} route get {destination} from {source} iif {device}"
                break
        else:
            return ""
    return command
