"""The edge controller that maps public ports to pool addresses, and pools' outbound traffic to public addresses.

It also answers ARP and NDP for addresses on the edge's link.

A failover changes nothing here: the DNAT target is a pool address, and only the route to that address changes.
"""

import asyncio
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from ipaddress import ip_address, ip_interface, ip_network
from itertools import pairwise

from dataplane.conntrack.edge_flows import FlowPolicy
from dataplane.conntrack.stale import delete_mistranslated, delete_outdated
from dataplane.conntrack.two_way import sweep_edge
from dataplane.diff import add_rules, delete_rules
from dataplane.errors import DataplaneError
from dataplane.host.networks import foreign_networks, overlapping
from dataplane.host.socket_diag import listeners
from dataplane.host.sockets import (
    REMOTE,
    Listener,
    PortReservations,
    default_source,
    may_be_clients,
    ports_in_use,
)
from dataplane.model import LAST_RULES, KernelState, Route, Rule
from dataplane.netlink.lookup import Hop, RouteLookup
from dataplane.netlink.proxies import Proxy, ensure_proxies
from dataplane.nft.allow_lists import hairpin_sources
from dataplane.nft.rules import joined
from dataplane.wireguard.resolver import Resolver, host_name
from fsm.fence import spread_pools
from fsm.health.causes import tunnel_conflict
from fsm.health.skipped import no_family
from fsm.hold_down import HoldDown
from fsm.overlap import intersects, span
from fsm.problems import FaultKind
from fsm.records import EdgePool, PathFault
from fsm.records.forwarding import PortMapping, unfiltered_digest
from fsm.records.outbound import SourceNat
from fsm.records.two_way import PublicPorts, public_ports
from fsm.records.usage import PortUse, UsageReport, shared_ports
from fsm.text import name_list
from orchestrator.agent.controller import Controller, DesiredState
from orchestrator.agent.pod_routes import strict_devices
from orchestrator.agent.rules.requests import Request, RuleSource
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.edge import precedence
from orchestrator.edge import state as edge_state
from orchestrator.edge.address_lists import AddressLists
from orchestrator.edge.controller import EdgePoolController
from orchestrator.edge.leak_guard import is_diverting, leak_guard
from orchestrator.edge.mapping_rules import MappingRules
from orchestrator.edge.outside_check import PublicSide
from orchestrator.edge.reset_guard import ResetGuard
from orchestrator.edge.state import guard_mark, kept_prefixes
from orchestrator.edge.usage import NatRules, Networks, read_usage
from orchestrator.tasks.periodic import Periodic

PROXY_NDP = "net.ipv6.conf.all.proxy_ndp"
LISTENER_AFTER_S = 60.0
"""A socket that appears in a mapped UDP range gets its port at once, but is a fault only if it stays this long."""
_POLL_S = 1.5
_IDLE_POLL_S = 3.0
_IDLE_SWEEP_S = 60.0
"""The kernel has no event for a new listener, and DNS waits for the result."""
_FALLBACK_METRIC = 4096
"""Lets another program's route to an extra address, such as a blackhole for BGP, stay in force."""
_NO_MAPPINGS = MappingRules((), "", (), (), (), (), {}, with_filters=True)


@dataclass(frozen=True)
class _HostNetwork:
    """The edge's addresses, default routes and listening sockets, apart from its tunnels."""

    subnets: Mapping[str, int] = field(default_factory=dict)
    """The interface index of each ADDRESS/LENGTH."""
    uplinks: Mapping[int, Hop] = field(default_factory=dict)
    """The default route of each IP version."""
    listening: Sequence[Listener] = ()
    sources: Mapping[int, str] = field(default_factory=dict)
    """The address from which the edge reaches the internet, by IP version."""
    tunnel_addresses: frozenset[str] = frozenset()
    ipv4_devices: Mapping[int, str] = field(default_factory=dict)
    """The interfaces that have an IPv4 address, by index."""
    ipv6_disabled: bool = False

    @property
    def addresses(self) -> set[str]:
        return {cidr.partition("/")[0] for cidr in self.subnets}

    @property
    def routers(self) -> set[str]:
        return {hop.via for hop in self.uplinks.values() if hop.via}

    def proxies(self, address: str) -> set[Proxy]:
        """Return proxy ARP or NDP entries for `address`: one per interface in its subnet, or else on the uplink."""
        parsed = ip_address(address)
        on_link = {(index, address) for cidr, index in self.subnets.items() if parsed in ip_interface(cidr).network}
        uplink = self.uplinks.get(parsed.version)
        return on_link or ({(uplink.index, address)} if uplink else set())


class PortMappings(Controller):
    """Applies the `portMappings`, `proxyNeighbors` and source NAT of the pools in the edge's saved state.

    A port on which the edge itself listens is never mapped, so that no manifest can lock out SSH. Nor is one that
    another program's NAT rule had first, or one in `kept_ports`.
    """

    def __init__(
        self, config: EdgeAgentConfig, controller: EdgePoolController, lists: AddressLists | None = None
    ) -> None:
        self._config, self._controller, self._runtime = config, controller, controller.runtime
        self._lists = lists
        self.enforces_limits: Callable[[str, Sequence[PortMapping]], bool] = lambda pool, mappings: True
        """Whether the kernel has exactly the limits of a pool's port mappings."""
        self._lookup = RouteLookup()
        self._host = _HostNetwork()
        self._bound = HoldDown[Listener]()
        self._reset_guard = ResetGuard(PortReservations())
        self._digests: dict[str, str] = {}
        self._egress: frozenset[str] = frozenset()
        self._desired = DesiredState()
        self._active: list[PortMapping] = []
        self._applied = self._active
        self._installed = self._enforced = FlowPolicy()
        self._two_way: list[PublicPorts] = []
        self._swept_two_way = self._two_way
        self._proxied: set[str] = set()
        self._faults: list[PathFault] = []
        self._may_have_proxies = True
        self._guards_ipv4 = False
        self._finishing: Collection[str] = ()
        self._resolver = Resolver(self._runtime.clock)
        self._elsewhere: set[str] = set()
        self._stated: list[PortMapping] = []
        self._kept = tuple(map(PortUse.parse, config.kept_ports))
        self._nat_rules = NatRules(self._runtime.clock)
        self._networks = Networks(self._runtime.clock)
        self._redirected: list[PortUse] = []
        self._lacking: set[int] = set()
        self._usage: UsageReport | None = None
        self._is_idle = False
        self._swept: object = None
        controller.check_new_pool = self._refuse_own_networks

    def _refuse_own_networks(self, pool: EdgePool) -> None:
        """Raise ValueError if a pool address that the edge translates lies in one of the edge's subnets.

        Its route would cut the edge off from the neighbour that has the address.
        """
        translated = [*(each.to for each in pool.port_mappings), *(each.source for each in pool.source_nat)]
        if translated and not pool.proxy_neighbors and not pool.deleted:
            links = self._lookup.read_links()
            networks = foreign_networks(links.values(), self._lookup.read_addresses(links))
            for address in translated:
                if used := overlapping(address, networks):
                    raise ValueError(f"the pool address {address} lies in {used[0]}: choose another one")

    def _pools(self) -> dict[str, EdgePool]:
        commands = edge_state.commands(self._controller.state).items()
        return {n: c for n, c in commands if (c.mapped or c.spread > 1) and c.owner and not c.deleted}

    def _egress_prefixes(self) -> frozenset[str]:
        commands = edge_state.commands(self._controller.state).values()
        return frozenset(prefix for each in commands if each.egress and not each.deleted for prefix in each.prefixes)

    def observe(self) -> None:
        """Request a reconcile pass if the pools' settings have changed, or `rp_filter` and the leak guard now clash."""
        if _digests(self._pools()) != self._digests or (self._guards_ipv4 and not self._can_guard_ipv4()):
            self._runtime.reconcile_soon = True
        if self._active and self._egress_prefixes() != self._egress:
            self._runtime.reconcile_soon = True
        if self._proxied and not self._proxied.isdisjoint(self._other_edges()):
            self._runtime.reconcile_soon = True

    async def run(self) -> None:
        """Request a pass when another program takes or frees a mapped port, and tell other servers what is in use."""
        async for _ in Periodic(self._runtime.clock, _POLL_S, self._runtime.pace, _IDLE_POLL_S):
            self._is_idle = self._runtime.pace.is_idle
            with suppress(DataplaneError, OSError):  # an interface may vanish meanwhile; a pass reports lasting errors
                if self._stated and await self._has_port_changed():
                    self._runtime.wake.set()
                await self._publish_usage()

    async def _has_port_changed(self) -> bool:
        watched = [mapping for mapping in self._stated if not may_be_clients(mapping)]
        protocols = {mapping.protocol for mapping in watched}
        before = {each for each in self._host.listening if each.protocol in protocols}
        changed = before.symmetric_difference(await asyncio.to_thread(listeners, protocols))
        changed = {each for each in changed if each.address not in self._host.tunnel_addresses}
        if changed and any(ports_in_use(mapping, changed) for mapping in watched):
            return True
        return await self._read_redirects() != self._redirected

    async def _publish_usage(self) -> None:
        usage = None
        if self._controller.state.base.independent_edges:
            usage = replace(await read_usage(self._nat_rules, self._networks), kept=self._kept).truncated()
        if usage != self._usage and (session := self._runtime.store_session) is not None:
            session.reports.set(self._runtime.keys.usage(self._config.name), usage)
            self._usage = usage

    async def _read_redirects(self, *, at_once: bool = False) -> list[PortUse]:
        """Return the ports of foreign NAT rules, if any of these could take precedence."""
        state = self._controller.state
        contested = (*state.new_ports, *state.yielded_ports)
        if not contested:
            return []
        own = {address for address in self._host.addresses if _is_reachable(address, ip_address(address).version)}
        return await self._nat_rules.read(own | {x.address for x in contested if x.address}, at_once=at_once)

    async def _settle_precedence(self) -> None:
        new_ports = self._controller.state.new_ports
        self._redirected = await self._read_redirects(at_once=bool(new_ports))
        state = self._controller.state
        if state.new_ports or state.yielded_ports:
            pending = (command for command, _ in self._controller.command_queue.pending.values())
            stated = [x for each in (*edge_state.commands(state).values(), *pending) for x in each.port_mappings]
            is_checked = self._nat_rules.is_current and state.new_ports == new_ports
            has_booted = self._runtime.clock.now() >= precedence.BOOT_S
            after = precedence.settled(state, stated, self._redirected, final=is_checked and has_booted)
            if after != state:
                self._controller.persisted.save_async(after)

    def _find_lacking_versions(self) -> set[int]:
        """Return the IP versions in which this edge serves nothing, and record a fault if it has no address.

        With one server, each mapping reports the missing address instead.
        """
        host = self._host
        state = self._controller.state
        lacking = {6} if host.ipv6_disabled else set()  # the pool controller reports that
        for version in {4, 6} - lacking if state.base.independent_edges else ():
            if any(_is_reachable(address, version) for address in host.addresses):
                continue
            live = (each for each in edge_state.commands(state).values() if not each.deleted and not each.shard)
            pools = [each for each in live if any(span(prefix)[0] == version for prefix in each.prefixes)]
            if pools and not (version in host.uplinks and any(map(_has_routed_address, pools))):
                lacking.add(version)
                self._faults.append(no_family(version, "this host has no such address", "add one to its uplink"))
        return lacking

    def _other_edges(self) -> set[str]:
        """Return the addresses of the other independent edges. Claiming one would cut this host off from it."""
        edges = self._controller.state.base.independent_edges
        endpoints = [f"{edge.endpoint}:0" for edge in edges if edge.name != self._config.name]
        self._resolver.retain(endpoints)
        numeric = (
            x for each in endpoints for x in ([each] if host_name(each) is None else self._resolver.poll(each, False))
        )
        return {str(ip_address(each.rpartition(":")[0].strip("[]"))) for each in numeric}

    async def prepare(self) -> None:
        """Install the NAT rules and allow-lists, and compute the routes and the addresses for proxy ARP and NDP."""
        pools = self._pools()
        guarded_before, self._finishing = self._finishing, kept_prefixes(self._controller.state)
        if not (pools or self._applied or self._digests or self._finishing or guarded_before):
            return
        stated = [mapping for _, pool in sorted(pools.items()) for mapping in pool.port_mappings]
        host = self._host = await self._read_host({mapping.protocol for mapping in stated})
        self._stated = stated
        await self._settle_precedence()
        timed = host.listening if any(map(may_be_clients, stated)) else ()
        if timed:
            self._bound.track(timed, self._runtime.observed_clock.now())
        else:
            self._bound.clear()
        self._digests, self._faults, self._active = _digests(pools), [], []
        self._lacking = self._find_lacking_versions()
        # One address takes precedence over all. A new pool usually comes last, where its rules are quickest to add.
        for mapping in sorted(stated, key=lambda each: (not each.address, span(each.to))):
            self._active.extend(self._usable(mapping))
        self._elsewhere = self._other_edges() - host.addresses
        source_nat = [self._resolved(each) for _, pool in sorted(pools.items()) for each in _source_nat(pool)]
        extra = {*(each.address for each in self._active), *(each.to for each in source_nat)} - {"", *host.addresses}
        extra -= self._elsewhere
        prefixes = (ip_network(prefix) for pool in pools.values() if pool.proxy_neighbors for prefix in pool.prefixes)
        self._proxied = extra.union(str(address) for net in prefixes for address in net) - host.addresses - host.routers
        self._proxied = {address for address in self._proxied if span(address)[0] not in self._lacking}
        reachable = [address for address in host.addresses if _is_reachable(address, ip_address(address).version)]
        guard_rules = await asyncio.to_thread(self._reset_guard.rules, self._active, reachable)
        prefix, connected = self._config.wireguard.interface_prefix, self._reset_guard.connected
        self._egress = self._egress_prefixes()
        self._two_way = public_ports(self._active, source_nat, host.sources)
        if self._lists is not None:
            await self._lists.stage(self._active, hairpin_sources(source_nat, self._egress, self._two_way))
        with_filters = self._lists is None or not self._lists.has_filters
        table = MappingRules(
            self._active, prefix, source_nat, host.addresses, connected, self._egress, host.sources, with_filters
        )
        kernel = KernelState(
            rules=guard_rules,
            routes=frozenset(self._routes(extra)),
            sysctls={PROXY_NDP: "1"} if any(":" in address for address in self._proxied) else {},
        )
        await self._install(kernel, self._leak_guard(source_nat), table)
        loaded, known = (self._lists.loaded, self._lists.known) if self._lists else ({}, {})
        self._installed = FlowPolicy(self._active, source_nat, host.addresses | host.tunnel_addresses, known)
        self._confirm(pools, loaded)
        if self._lists is not None:
            await self._lists.commit()
            self._installed = replace(self._installed, revision=self._lists.revision)

    def _confirm(self, pools: Mapping[str, EdgePool], loaded: Collection[str]) -> None:
        """Report the digest of what the kernel has of each pool. A declined port has a fault instead."""
        closed = {each.to for each in self._active if any(ref.digest not in loaded for ref in each.lists)}
        confirmed = {}
        for name, pool in pools.items():
            targets = {each.to for each in pool.port_mappings}
            if targets.isdisjoint(closed):
                is_whole = self.enforces_limits(name, pool.port_mappings)
                settings = pool.port_mappings, pool.proxy_neighbors, pool.source_nat
                confirmed[name] = self._digests[name] if is_whole else unfiltered_digest(*settings)
        self._controller.reporter.mapped = confirmed

    async def _install(self, kernel: KernelState, guard: KernelState, table: MappingRules = _NO_MAPPINGS) -> None:
        """Make all the desired state, and apply the table. A diverting rule without its mark would cut a pool off."""
        actual = set(self._lookup.read_rules())
        present = set(filter(is_diverting, actual))
        tables = self._desired.tables | {route.table for route in guard.routes}
        kernel = replace(kernel, routes=kernel.routes | guard.routes, nft=joined(table.render(), guard.nft))
        safe = {rule for rule in guard.rules if rule in present or not is_diverting(rule)}

        def desired(guard_rules: Collection[Rule]) -> DesiredState:
            whole = replace(kernel, rules=kernel.rules.union(guard_rules))

            def without(left_out: Collection[Request]) -> KernelState:
                return replace(whole, nft=joined(table.render(left_out), guard.nft))

            return DesiredState(whole, tables, rules=RuleSource(list(table.requests()), without))

        self._desired = desired(safe)
        if obsolete := present - guard.rules:
            await self._runtime.kernel.netlink.apply(delete_rules(obsolete))
        if present and (passing := safe - actual):  # the table is about to set another bit
            await self._runtime.kernel.netlink.apply(add_rules(passing))
        await self._runtime.reconciler.ensure_rules()
        self._desired = desired(guard.rules)

    def _leak_guard(self, source_nat: Sequence[SourceNat]) -> KernelState:
        tunnels = sorted(link.device for link in self._controller.tunnels.links.values())
        guarded = [*(each.source for each in source_nat), *spread_pools(self._controller.state.fence), *self._finishing]
        # Pools with only TCP ports are spared the cost of the marks: no client accepts a segment from their address.
        guarded += (str(ip_network(each.pool)) for each in self._two_way)
        # A reloaded rule set that does not know of a list may also lack the check of its generation. It lacks the mark.
        guarded += (str(ip_network(each.to)) for each in self._active if each.is_filtered)
        self._guards_ipv4 = any(":" not in prefix for prefix in guarded) and self._can_guard_ipv4()
        has_ipv6 = any(":" in address for address in self._host.tunnel_addresses)
        prefixes = [prefix for prefix in guarded if (has_ipv6 if ":" in prefix else self._guards_ipv4)]
        bit = guard_mark(self._config, self._controller.state)
        return leak_guard(prefixes, tunnels, self._config.tables.first, bit)

    def _can_guard_ipv4(self) -> bool:
        """Return whether no interface has strict `rp_filter`. On an uplink without an address, loose acts as strict."""
        devices, uplink = self._host.ipv4_devices, self._host.uplinks.get(4)
        numbered = uplink is not None and uplink.index in devices
        return numbered and not strict_devices(devices.values(), self._runtime.kernel.sysctls.read)

    async def _read_host(self, protocols: set[str]) -> _HostNetwork:
        links = self._lookup.read_links()
        external = {link.name: index for index, link in links.items() if not link.ours}
        addresses = self._lookup.read_addresses(links)
        tunnel_addresses = {entry.cidr.partition("/")[0] for entry in addresses if entry.device not in external}
        sources = {version: default_source(version) for version in REMOTE}
        hops = {version: self._lookup.route(src, REMOTE[version], 0) for version, src in sources.items() if src}
        return _HostNetwork(
            {entry.cidr: external[entry.device] for entry in addresses if entry.device in external},
            {version: hop for version, hop in hops.items() if hop},
            [entry for entry in await asyncio.to_thread(listeners, protocols) if entry.address not in tunnel_addresses],
            {version: default_source(version, stable=True) for version in REMOTE},
            frozenset(tunnel_addresses),
            {external[x.device]: x.device for x in addresses if x.device in external and ":" not in x.cidr},
            self._controller.tunnels.ipv6_disabled,
        )

    def _unusable(self, address: str) -> tuple[str, str] | None:
        """Return (reason, fix) if `address` cannot serve as a public address."""
        if address in self._host.routers:
            return "that is the address of the edge's router", "choose another address"
        if address in {tunnel.endpoint for tunnel in self._controller.state.base.tunnels} - self._host.addresses:
            return "behind 1:1 NAT the edge never sees that address", "leave the address out"
        return None

    def _resolved(self, rule: SourceNat) -> SourceNat:
        """Return `rule` with the public address to use. If there is none, `to` is empty and a fault is recorded."""
        if rule.to in self._elsewhere:
            return replace(rule, to="")  # no fault: the gateways send it here only while that edge is down
        is_lacking = rule.version in self._lacking
        if is_lacking and any(x.name == self._config.name for x in self._controller.state.base.independent_edges[1:]):
            return replace(rule, to="")  # likewise: they prefer the first edge
        if rule.to and not is_lacking:
            if (problem := self._unusable(rule.to)) is None:
                return rule
            kind, text, fix = FaultKind.IN_USE, f"from {rule.to}: {problem[0]}", problem[1]
        elif not is_lacking and (own := self._host.sources.get(rule.version, "")) in self._host.addresses:
            return replace(rule, to=own)
        else:
            kind, fix = FaultKind.UPLINK, "add one to its uplink"
            text = f"the edge: it has no IPv{rule.version} address with a default route"
        self._faults.append(kind.report(f"outbound traffic cannot leave {text}", (rule.source,), fix=fix))
        return replace(rule, to="")

    def _usable(self, mapping: PortMapping) -> Iterator[PortMapping]:
        """Yield the port ranges of `mapping` that no other program on the edge has, and record conflicts as faults.

        Yields nothing if the mapping's address is that of the edge's router, or the edge's public address behind NAT.
        """
        host = self._host
        if mapping.version in self._lacking:
            return
        if problem := self._unusable(mapping.address):
            self._fault(mapping, FaultKind.IN_USE, *problem)
            return
        if not mapping.address and not any(_is_reachable(address, mapping.version) for address in host.addresses):
            self._fault(
                mapping, FaultKind.UPLINK, f"the edge has no IPv{mapping.version} address", "add one to its uplink"
            )
        is_local = mapping.address in {"", *host.addresses}
        kept = shared_ports(self._kept, mapping) if is_local else set()
        taken = [port for port in ports_in_use(mapping, host.listening) if port not in kept] if is_local else []
        redirected = precedence.older_rules(self._controller.state, mapping, self._redirected)
        if conflict := tunnel_conflict(mapping.protocol, taken, [x.port for x in self._controller.state.base.tunnels]):
            self._fault(mapping, FaultKind.IN_USE, *conflict)
        elif lasting := self._lasting(mapping, taken):
            fix = f"choose another port, or stop the program that 'ss -lnp sport = {lasting[0]}' shows"
            self._fault(
                mapping, FaultKind.IN_USE, f"the edge itself listens on port {name_list(map(str, lasting))}", fix
            )
        elif port := min(redirected.keys() - kept, default=None):
            fix = "choose another port, or remove that rule"
            self._fault(mapping, FaultKind.IN_USE, f"port {port} belongs to the older NAT rule {redirected[port]}", fix)
        elif kept:
            self._fault(mapping, FaultKind.KEPT_PORT, f"this server keeps port {name_list(map(str, kept))} for itself")
        for below, above in pairwise([mapping.port - 1, *sorted({*taken, *kept, *redirected}), mapping.end_port + 1]):
            if above - below > 1:
                yield replace(mapping, port=below + 1, end_port=above - 1)

    def _lasting(self, mapping: PortMapping, taken: list[int]) -> list[int]:
        """Return the `taken` ports without those that a client may have borrowed."""
        if not taken or not may_be_clients(mapping):
            return taken
        return ports_in_use(mapping, self._bound.lasted(LISTENER_AFTER_S, self._runtime.observed_clock.now()))

    def _fault(self, mapping: PortMapping, kind: FaultKind, reason: str, fix: str = "") -> None:
        target = str(ip_network(mapping.to))
        self._faults.append(kind.report(mapping.decline_message(reason), (target,), fix=fix, mapping=mapping.label))

    def _routes(self, extra: set[str]) -> Iterator[Route]:
        """Yield routes into a tunnel for `extra`, the public addresses in use that the edge does not have.

        WireGuard then discards packets to unmapped ports, which would otherwise loop between the edge and its router.
        Proxy ARP also needs the route: the kernel answers only for an address that it routes to another interface.
        """
        pools = self._controller.state.base.accept
        device = min((link.device for link in self._controller.tunnels.links.values()), default=None)
        for address in extra if device else ():
            if not any(intersects(span(address), span(prefix)) for prefix in pools):
                yield Route(address, self._config.tables.main, device, metric=_FALLBACK_METRIC)

    def desired_state(self) -> DesiredState:
        return self._desired

    async def after_apply(self) -> None:
        """Update the proxy ARP and NDP entries, and delete conntrack entries that contradict the rules."""
        with self._runtime.problems.capture("port mappings"):
            # An agent that lost its state file removes nothing until it knows its pools again.
            if self._proxied or (self._may_have_proxies and self._controller.desired_state().is_complete):
                foreign = ensure_proxies({entry for address in self._proxied for entry in self._host.proxies(address)})
                needed = any(":" in address for address in (*self._proxied, *(address for _, address in foreign)))
                if not needed and self._runtime.kernel.sysctls.read([PROXY_NDP]) == {PROXY_NDP: "1"}:
                    await self._runtime.reconciler.release_sysctl(PROXY_NDP)
                self._may_have_proxies = bool(self._proxied)
            if self._applied or self._active:
                await self._delete_outdated()
                if self._two_way or self._swept_two_way:
                    outbound = [each.source for each in self._installed.source_nat]
                    await asyncio.to_thread(sweep_edge, self._swept_two_way, self._two_way, outbound)
                    self._swept_two_way = self._two_way
                self._applied = self._active
        with self._runtime.problems.capture("allow-lists and source NAT"):
            if (policy := self._installed).is_needed or self._enforced.is_needed:
                await asyncio.to_thread(policy.enforce, self._enforced)
                await asyncio.to_thread(delete_mistranslated, policy.source_nat)
                self._enforced = policy

    async def _delete_outdated(self) -> None:
        """A flow escapes translation only while a rule is missing, so an idle edge looks once after each change."""
        inputs = None
        if self._is_idle and (ruleset := self._runtime.kernel.nft.ruleset_id()):
            inputs = ruleset, self._active, self._host.addresses, self._runtime.clock.now() // _IDLE_SWEEP_S
        if inputs is None or inputs != self._swept:
            await asyncio.to_thread(delete_outdated, self._applied, self._active, self._host.addresses)
            self._swept = inputs

    def public_side(self) -> PublicSide:
        return PublicSide(self._stated, self._active, self._host.addresses, self._host.sources, self._elsewhere)

    def faults(self) -> Sequence[PathFault]:
        return self._faults

    async def close(self) -> None:
        """Remove the reset guard: without an agent nothing restores the DNAT rules, or yields a port to a program.

        A leak guard that serves only former owners goes too. After a rollback, the previous release would remove its
        rules in an order that drops the pools' packets.
        """
        lasting = LAST_RULES if self._digests else ()
        removed = (rule for rule in self._desired.kernel.rules if rule.priority not in lasting)
        with suppress(DataplaneError):
            await self._runtime.kernel.netlink.apply(delete_rules(removed))
        self._reset_guard.close()
        self._lookup.close()


def _source_nat(pool: EdgePool) -> Iterator[SourceNat]:
    """Yield the pool's translations, except those of prefixes that another pool has taken over."""
    return (x for x in pool.source_nat if any(intersects(span(x.source), span(prefix)) for prefix in pool.prefixes))


def _has_routed_address(pool: EdgePool) -> bool:
    """Whether the pool has a public address of its own, for which a link-local uplink is enough."""
    named = [*(each.address for each in pool.port_mappings), *(each.to for each in pool.source_nat)]
    return not named or any(named)


def _digests(pools: Mapping[str, EdgePool]) -> dict[str, str]:
    return {name: pool.mapped for name, pool in pools.items()}


def _is_reachable(text: str, version: int) -> bool:
    address = ip_address(text)
    return address.version == version and not (address.is_loopback or address.is_link_local)
