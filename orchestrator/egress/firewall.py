"""Finds the tenants that a compute node's firewall or routing singles out, which no probe can notice.

No probe passes through the tenants' VRFs, so the kernel is asked where their packets would go.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from ipaddress import ip_interface

from dataplane.firewall.evaluation import Firewall, Packets
from dataplane.host.distribution import shell_name
from dataplane.netlink.lookup import CLIENTS, RouteLookup
from dataplane.nft.path_table import Handshakes
from dataplane.nft.set_members import SetMembers
from fsm.overlap import span
from fsm.records import EgressRoute
from orchestrator.agent.controller import Controller
from orchestrator.agent.runtime import AgentRuntime
from orchestrator.config.egress import Egress, TenantNetwork
from orchestrator.tasks.periodic import Periodic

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
