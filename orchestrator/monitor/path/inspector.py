"""Finds and reports a host's forwarding faults from its firewall rules, route lookups and TCP handshake counters."""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from ipaddress import ip_network
from itertools import chain, islice
from logging import INFO, WARNING

from dataplane.firewall.advice import allow_forwarding, allow_in_legacy
from dataplane.firewall.erasers import Eraser, find_erasers
from dataplane.firewall.evaluation import Firewall, Outcome, Packets
from dataplane.firewall.zones import bindings
from dataplane.host.distribution import shell_name
from dataplane.host.loop_thread import in_side_thread
from dataplane.host.networks import default_devices
from dataplane.host.sysctl import Sysctls
from dataplane.model import Link
from dataplane.netlink.lookup import CachedLookup
from dataplane.nft import path_table, program
from dataplane.nft.path_table import PathCounters, PathTable, Side
from dataplane.nft.set_members import SetMembers
from fsm.health.availability import blocks
from fsm.overlap import span
from fsm.ports import Clock
from fsm.problems import FaultKind
from fsm.records import PathFault
from fsm.records.forwarding import PortRule
from fsm.records.host import MAX_WARNINGS, HostWarning
from fsm.text import name_list, printable
from orchestrator.agent.controller import Controller
from orchestrator.agent.runtime import AgentRuntime
from orchestrator.migrations import drill_table
from orchestrator.monitor.path import filters, routes
from orchestrator.monitor.path.filters import taken_ports
from orchestrator.monitor.path.layout import MAX_FAULTS, MAX_PREFIXES, MAX_TEXT, RESPONDER, Layout, port_keys
from orchestrator.monitor.path.routes import EdgeRoutes, Routes, foreign_mark_faults
from orchestrator.monitor.path.traffic import Attention, Traffic
from orchestrator.tasks.periodic import Periodic

TOO_BIG = "too-big"
"""The kind of a finding that is reported as a note instead of a fault."""
LISTING_S_PER_BYTE = 10e-6
"""Pause between two ruleset listings, per byte listed: kube-proxy may change megabytes of rules every second."""


@dataclass
class _FamilyState:
    traffic: Traffic
    routing: EdgeRoutes
    inputs: object = None
    """The values from which `proven` and `likely` were computed."""
    proven: tuple[PathFault, ...] = ()
    likely: tuple[PathFault, ...] = ()
    """Faults that hold if clients have public addresses and arrive where their replies leave."""
    refuted: set[PathFault] = field(default_factory=set)
    detours: dict[PathFault, bool] = field(default_factory=dict)
    erasers: tuple[Firewall | None, Sequence[Eraser]] = None, ()
    """The firewall that was last searched for rules that overwrite our marks, and those rules."""


class Inspector:
    """Checks one network namespace for faults that block pool traffic. `edge` is False on a gateway.

    `group` is the tunnels' interface group, if they have one. `needs_requests` says whether a gateway must record its
    clients' requests, for `dataplane.nft.clients`. It is called in the thread of `inspect`.
    """

    def __init__(
        self,
        clock: Clock,
        *,
        edge: bool,
        namespace: str | None = None,
        group: int = 0,
        needs_requests: Callable[[], bool] = lambda: True,
    ) -> None:
        self._clock, self._edge, self._namespace = clock, edge, namespace
        self._nft, self._lookup = path_table.Handshakes(namespace), CachedLookup(clock, namespace)
        self._sysctls, self._families = Sysctls(namespace), dict[int, _FamilyState]()
        self._group, self._needs_requests = group, needs_requests
        self._counters, self._attention = PathCounters(namespace), Attention()
        self._listing, self._generation, self._list_at_s = "", b"", 0.0
        self._firewall, self._has_started = Firewall(), False
        self._is_waking = False
        """Whether the last round lacked the counts of requests, and has attached them."""
        self._sets = SetMembers(namespace)
        self._closed: tuple[object, tuple[PathFault, ...]] = None, ()
        self._previous_faults: set[tuple[str, str]] = set()
        self._ports: set[PortRule] | None = None
        self._nat_inputs: object = None
        self._taken: tuple[PathFault, ...] = ()
        self.warnings: tuple[HostWarning, ...] = ()
        """What the last round found that costs no client of a pool."""

    async def inspect(self, layout: Layout) -> tuple[PathFault, ...]:
        """Run one round of firewall, routing and packet loss checks, and return the faults. Raises DataplaneError.

        A rule or route fault must persist for two rounds, so that a firewall reload or a pool move is not reported.
        A rule counts at once in the round that first sees a port, which `bgplb expose` would otherwise call served.
        """
        known, self._ports = self._ports, port_keys((*layout.mappings, *layout.forwards))
        has_new_port = known is not None and not self._ports <= known
        table = self._table(layout)
        await self._refresh(layout, table)
        self._families = {
            version: self._families.get(version) or _FamilyState(Traffic(version), EdgeRoutes(self._sysctls))
            for version in layout.families
        }
        await self._check_nat(layout)
        if table is None:
            return ()
        if self._closed[0] != (inputs := (self._firewall, layout.ports)):
            closed = filters.closed_ports(*inputs, layout.interface_prefix, self._zoned_devices(layout))
            shadowed = filters.idle_denials(self._firewall, layout.interface_prefix)
            self._closed = inputs, await _collect_in_thread(chain(closed, shadowed))
        faults, lost = [*self._closed[1], *self._taken], list[PathFault]()
        links, counters = self._lookup.read_links(), self._nft.counters()
        suspected = set[Side]()
        faults += routes.lan_faults(self._lookup, layout, links)
        for version in layout.families:
            family, host_routes = self._families[version], Routes(self._lookup, layout, links, version)
            was_reached = family.traffic.reached
            family.traffic.record(counters)
            attached, counts_arrivals = self._counters.attached, table.counts_arrivals
            suspected |= family.traffic.suspects(attached, edge=self._edge, counts_arrivals=counts_arrivals)
            static = await self._routing(family, host_routes)
            static += (filtered := await self._filtering(family, layout, links, version))
            faults += static
            if has_new_port:
                self._previous_faults.update(map(_identity, filtered))
            if self._is_waking:  # with those counts, the last round would have found these
                late = (x for x in static if x == family.routing.detour or family.traffic.reached != was_reached)
                self._previous_faults.update(map(_identity, late))
            if family.routing.detour is not None:  # only requests can confirm it
                suspected.add(Side.REQUESTS)
            if any(fault.kind in ("dropped", "misrouted", "uplink", "forwarding-off") for fault in static):
                family.traffic.requests.record(0, 1)  # the loss is explained, and must not outlast its cause
                family.traffic.replies.record(0, 1)
            lost += await self._losses(family.traffic, host_routes)
        before, self._previous_faults = self._previous_faults, {_identity(fault) for fault in faults}
        self._is_waking = Side.REQUESTS in suspected - self._counters.attached
        await self._attend(layout, table, suspected)
        return tuple(
            dict.fromkeys([*(fault for fault in faults if _identity(fault) in before), *lost, *self._too_big(layout)])
        )

    def _zoned_devices(self, layout: Layout) -> tuple[str, ...]:
        """Under firewalld, return the interfaces on which other hosts may arrive, with the uplinks first."""
        if not any(map(bindings, self._firewall.chains)):
            return ()
        return *default_devices(self._namespace), *_external_interfaces(layout, self._lookup.read_links())

    def has_suspicion(self) -> bool:
        """Return whether the last round saw a fault or a lost packet that the next one may confirm."""
        traffic = [family.traffic for family in self._families.values()]
        losses = (loss for each in traffic for loss in (each.requests, each.replies, each.unmarked))
        return bool(self._previous_faults) or self._is_waking or any(x.packets or x.presumed for x in losses)

    async def _check_nat(self, layout: Layout) -> None:
        applied = [mapping for mapping in layout.mappings if mapping not in layout.declined]
        if self._nat_inputs != (inputs := (self._firewall, applied)):
            addresses = self._lookup.read_addresses(self._lookup.read_links()) if layout.mappings else ()
            uplinks = tuple(default_devices(self._namespace)) if applied else ()
            self._taken = await _collect_in_thread(taken_ports(self._listing, applied, uplinks, addresses))
            applied = [each for each in applied if not any(fault.mapping == each.label for fault in self._taken)]
            own = sorted(each.cidr.partition("/")[0] for each in addresses)
            found = filters.nat_conflicts(self._firewall, applied, own)
            self.warnings = await asyncio.to_thread(lambda: tuple(islice(found, MAX_WARNINGS)))
            self._nat_inputs = inputs

    def _too_big(self, layout: Layout) -> Iterator[PathFault]:
        recorded = (str(ip_network(address)) for address in self._nft.too_big())
        if ours := sorted(filter(layout.index.holders, recorded))[:MAX_PREFIXES]:
            yield FaultKind.TOO_BIG.report(f"UDP datagrams exceed the MTU of {layout.mtu}", tuple(ours))

    async def close(self) -> None:
        self._nft.close()
        self._lookup.close()
        self._sets.close()

    def _table(self, layout: Layout) -> PathTable | None:
        if not layout.tunnels:
            return None
        prefix, marks = layout.interface_prefix, layout.tunnels.values()
        if self._edge:
            return path_table.for_edge(prefix, tracked=bool(layout.mappings), group=self._group)
        return path_table.for_gateway(prefix, RESPONDER.host_device, layout.mask, marks, self._group)

    async def _attend(self, layout: Layout, table: PathTable, suspected: set[Side]) -> None:
        """Attach the counters that the next round needs, and detach those that none has needed for a while."""
        if not self._edge and self._needs_requests():  # they are recorded on the hook on which replies enter
            suspected = suspected | {Side.REPLIES}
        self._attention.update(suspected, self._clock.now())
        await self._counters.ensure(table, self._attention.sides, layout.mtu)

    async def _refresh(self, layout: Layout, table: PathTable | None) -> None:
        """Install the nftables table that counts TCP handshakes if needed, and reread the firewall if it changed."""
        if not self._has_started:
            await drill_table.remove_incompatible(self._namespace)
        if table is not None and not table.counts_arrivals and not self._counters.is_installed:
            self._attention.update(set(Side), self._clock.now())
        await self._counters.ensure(table, self._attention.sides, layout.mtu)  # drops under another MTU do not count
        self._has_started = True
        generation, listing = self._nft.generation(), self._listing
        if layout.tunnels and generation != self._generation and self._clock.now() >= self._list_at_s:
            listing = await self._nft.listing()
            self._generation, self._list_at_s = generation, self._clock.now() + len(listing) * LISTING_S_PER_BYTE
        if listing != self._listing or self._sets.has_changed():
            self._sets.forget()
            self._listing, self._firewall = listing, await asyncio.to_thread(Firewall, listing, self._sets.contains)

    async def _routing(self, family: _FamilyState, host_routes: Routes) -> list[PathFault]:
        if not self._edge:
            return list(routes.gateway_faults(host_routes))
        routing, traffic = family.routing, family.traffic
        replying = bool(traffic.recent["replies_out"]) and not routing.uplinks  # else they may predate the route's loss
        faults = list(routing.check(host_routes, replying=replying, reached=traffic.reached))
        detour = routing.detour
        if detour is None:
            family.detours = {}
        elif family.detours.get(detour, True) and traffic.recent["requests_in"]:
            family.detours = {detour: set(await self._nft.devices()).isdisjoint(routing.uplinks)}
        return faults + [fault for fault, confirmed in family.detours.items() if confirmed and fault == detour]

    async def _filtering(
        self, family: _FamilyState, layout: Layout, links: Mapping[int, Link], version: int
    ) -> list[PathFault]:
        firewall, uplinks, traffic = self._firewall, family.routing.uplinks, family.traffic
        external = tuple(sorted({*uplinks, *_external_interfaces(layout, links)})) if uplinks else ()
        inputs = firewall, layout, uplinks, external, traffic.reached
        if inputs == family.inputs:
            if traffic.recent["replies_out"] and traffic.recent["requests_out"]:
                mapped = [mapping.to for mapping in layout.mappings]  # traffic on one port proves nothing about another
                family.refuted = {x for x in family.likely if not blocks(replace(x, certain=True), mapped)}
        elif self._edge:
            any_client = Packets(version, iif=external, not_via=layout.interface_prefix)
            typical_client = replace(any_client, iif=uplinks, public=True)
            family.proven = await _collect_in_thread(filters.edge_faults(firewall, layout, any_client, certain=True))
            family.likely = await _collect_in_thread(filters.public_client_faults(firewall, layout, typical_client))
        else:
            proven = filters.gateway_faults(firewall, layout, version, forwards=traffic.reached)
            family.proven = await _collect_in_thread(proven)
        family.inputs = inputs
        return list(family.proven) or [fault for fault in family.likely if fault not in family.refuted]

    async def _losses(self, traffic: Traffic, here: Routes) -> list[PathFault]:
        """Return faults for TCP handshake packets that, by the nftables counters, enter this host but get lost.

        These faults are never marked as certain, because any remote sender can influence the counters.
        """
        if not self._edge and (erased := await self._erased_mark(traffic, here)):
            return [erased]
        if not (traffic.requests.is_total or traffic.replies.is_total):
            return []
        layout, version = here.layout, here.version
        requests, tunnels = Packets(version, not_via=layout.interface_prefix), tuple(layout.tunnels)
        requests = replace(requests, oif=tunnels) if self._edge else replace(requests, iif=tunnels)
        if traffic.replies.is_total:
            hooks = ("prerouting", "forward") if self._edge else ("prerouting", "output", "forward")
            return [self._loss_fault(here, "replies to clients", self._firewall.evaluate(requests.replies(), *hooks))]
        for address, port in await self._nft.services(version):
            outcome = self._firewall.evaluate(replace(requests, daddr=span(address), dport=port), "forward")
            # Where no rule drops a valid request, the lost ones were invalid.
            if outcome.blocked or (not outcome.per_client and (outcome.drops or self._nft.has_legacy_filter(version))):
                return [self._loss_fault(here, f"requests to {address} port {port}", outcome)]
        return []

    async def _erased_mark(self, traffic: Traffic, here: Routes) -> PathFault | None:
        """Return a fault if a gateway's replies miss the tunnels, with the rule that probably causes it."""
        if not (traffic.replies.is_total or traffic.unmarked.is_total):
            return None
        family, mask = self._families[here.version], here.layout.mask
        if family.erasers[0] is not self._firewall:
            listing = await program.list_ruleset(self._namespace, as_json=True)
            family.erasers = self._firewall, await asyncio.to_thread(find_erasers, listing, mask, here.version)
        erasers = family.erasers[1]
        is_erased = any(eraser.proven for eraser in erasers)
        if traffic.unmarked.is_total:
            detail = "connections lose their mark, so replies to clients miss their tunnel"
        elif devices := await self._nft.devices():
            if not is_erased and (diverted := next(foreign_mark_faults(here, devices), None)):
                return diverted
            detail = f"replies to clients leave by {name_list(devices)} instead of a tunnel"
        elif is_erased:
            detail = "replies to clients miss their tunnel"
        else:
            return None
        fix = f"find the rule that takes them or changes their mark: {here.ip} rule; {shell_name('nft')} list ruleset"
        if erasers:
            suspects = erasers[: 1 if erasers[0].proven else 2]
            detail += printable(f", probably because {' or '.join(each.rule.description for each in suspects)}")
            fix = f"make that rule keep the mark bits {mask:#x}, or set marks.mask to bits that it keeps"
        return here.fault(FaultKind.MISROUTED, detail, fix, certain=False, subject="marks")

    def _loss_fault(self, host_routes: Routes, what: str, outcome: Outcome) -> PathFault:
        prefix = host_routes.layout.interface_prefix
        if outcome.drops:
            suspect, fix = filters.cause(outcome.drops[-1]), allow_forwarding(outcome.drops[-1], prefix)
        elif self._nft.has_legacy_filter(host_routes.version):
            program = "iptables-legacy" if host_routes.version == 4 else "ip6tables-legacy"
            suspect = f"the firewall: chain FORWARD of {program}"
            fix = "; ".join(allow_in_legacy(host_routes.version, prefix=prefix))
        else:
            suspect, fix = "routing or rp_filter", f"{host_routes.ip} route get CLIENT must find a route"
        detail = f"{what} enter this host and do not leave it, probably because of {suspect}"
        return host_routes.fault(FaultKind.LOST, detail, fix, certain=False)


async def _collect_in_thread(faults: Iterator[PathFault]) -> tuple[PathFault, ...]:
    """Collect the lazily computed `faults` in a thread, so that a large ruleset does not block the event loop."""
    return await asyncio.to_thread(lambda: tuple(faults))


def _identity(fault: PathFault) -> tuple[str, str]:
    return fault.kind, fault.subject or fault.detail


def _external_interfaces(layout: Layout, links: Mapping[int, Link]) -> Iterator[str]:
    """Yield the names of the interfaces on which client traffic may arrive.

    Loopback and bgplb's tunnels are excluded, as are bridges and WireGuard VPNs, which serve containers and staff.
    """
    for link in links.values():
        if link.name != "lo" and link.name not in layout.tunnels and link.kind not in ("bridge", "wireguard"):
            yield link.name


INSPECT_INTERVAL_S = 1.5
_IDLE_INTERVAL_S = 4.5
_EDGE_IDLE_INTERVAL_S = 3.0
"""With the round that confirms it, a fault takes 4.5 s to show. DNS waits for that."""


class PathController[T](Controller):
    """Periodically checks whether this host's firewall and routing let pool traffic through.

    `state` returns an immutable snapshot of the agent's state. `layout` derives from it the tunnels, prefixes and ports
    to check. `ports` returns the installed mappings or forwards; a new one is checked at once.

    The checks run in the side thread, without the agent's kernel lock: a failover never waits for them.
    """

    def __init__(
        self,
        runtime: AgentRuntime,
        inspector: Inspector,
        state: Callable[[], T],
        layout: Callable[[T], Layout],
        ports: Callable[[], Iterable[PortRule]],
    ) -> None:
        self._runtime, self._inspector, self._state, self._layout_of = runtime, inspector, state, layout
        self._layout: tuple[T, Layout] | None = None
        self._faults: tuple[PathFault, ...] = ()
        self._failed = False
        self._ports, self._new_port = ports, asyncio.Event()
        self._known_ports: set[PortRule] | None = None

    async def after_apply(self) -> None:
        known, self._known_ports = self._known_ports, port_keys(self._ports())
        if known is not None and not self._known_ports <= known:
            self._new_port.set()

    def faults(self) -> Sequence[PathFault]:
        return tuple(fault for fault in self._faults if fault.kind != TOO_BIG)

    async def run(self) -> None:
        """Inspect the host every INSPECT_INTERVAL_S, and wake the agent when the faults change."""
        idle_s = _EDGE_IDLE_INTERVAL_S if self._runtime.role == "edge" else _IDLE_INTERVAL_S
        job = Periodic(self._runtime.clock, INSPECT_INTERVAL_S, self._runtime.pace)
        while True:
            self._new_port.clear()
            faults = await in_side_thread(self._inspect(self._state()))
            job.idle_s = 0.0 if faults or self._failed or self._inspector.has_suspicion() else idle_s
            if faults != self._faults:
                self._faults = faults
                self._runtime.too_big = next((fault.prefixes for fault in faults if fault.kind == TOO_BIG), ())
                self._runtime.log(
                    "forward path changed", level=WARNING if faults else INFO, faults=[fault.detail for fault in faults]
                )
                self._runtime.wake.set()
            await job.wait(self._new_port)

    async def close(self) -> None:
        await in_side_thread(self._inspector.close())

    async def _inspect(self, state: T) -> tuple[PathFault, ...]:
        try:
            if self._layout is None or self._layout[0] != state:
                self._layout = state, self._layout_of(state)
            self._layout = state, self._layout[1]
            found = await self._inspector.inspect(self._layout[1])
        except Exception as error:  # noqa: BLE001 - reported; a diagnosis must not end the agent or cost its readiness
            again, self._failed = self._failed, True  # once is normal: an interface may vanish between two lookups
            detail = f"the forward path can't be checked: {error}"[:MAX_TEXT]
            return (FaultKind.UNCHECKED.report(detail),) if again else self._faults
        self._failed = False
        # Leave room in the report for another controller's fault.
        return tuple(sorted(found, key=lambda fault: not fault.certain))[: MAX_FAULTS - 1]
