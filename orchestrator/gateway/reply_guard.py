"""Keeps the replies of exposed services off the home line, whatever happens to nftables, conntrack or the tunnels.

A reply finds its tunnel by a mark, which nftables copies from conntrack. Without it, the reply would take the default
route. So policy rules, which outlive a flush, send a service's unmarked packets for the internet to a dead end:

    32764  SENDER fwmark 0 lookup main suppress_prefixlength 7
    32765  SENDER fwmark 0 lookup REPLY_GUARD      throws private networks back; the rest goes via DEAD_END

nftables then releases what belongs to no tunnel, such as replies to a port forward of the home router. The dead end
is a route on the default route's interface, and no blackhole: a local packet is routed before nftables sees it, and a
strict `rp_filter` looks up the same route for the requests.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from ipaddress import ip_address
from typing import NamedTuple

from dataplane.conntrack import query, wire
from dataplane.conntrack.wire import PrefixSet
from dataplane.host.sockets import REMOTE, default_source, ephemeral_ports
from dataplane.model import LAST_RULES, TABLE_MAIN, UNMATCHABLE_PORT, Family, KernelState, Route, Rule
from dataplane.netlink.lookup import RouteLookup
from dataplane.nft.pod_outbound import NOT_ROUTED, pod_marks
from dataplane.nft.reply_guard import DEAD_END, Element, TunnelClients, astray_rules, reply_guard_rules
from dataplane.probe.responder import ProbeNamespace
from fsm.hold_down import HoldDown
from fsm.numbers import RouteTable
from fsm.records.forwarding import Forward
from fsm.records.outbound import INTERNAL_NETWORKS
from fsm.records.two_way import host_ports, without
from orchestrator.agent.controller import Controller, DesiredState
from orchestrator.agent.rules.requests import Request, RuleSource
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.gateway.controller import GatewayPoolController
from orchestrator.gateway.marks import with_mask
from orchestrator.gateway.source_rules import MIN_SERVICE_PREFIX_LENGTH
from orchestrator.gateway.state import NodeState

CLOSED_FOR_S = 24 * 3600.0
"""How long a service stays guarded after its last exposure, for the sockets that still know a client."""
_TABLE = RouteTable.REPLY_GUARD
_TIME_WAIT = 7
"""The first state of conntrack in which neither end of a TCP connection has anything left to send."""
_ALL_BITS = 0xFFFF_FFFF
_ALL_PORTS = range(1, UNMATCHABLE_PORT)
_FAMILIES: dict[int, Family] = {4: "ipv4", 6: "ipv6"}
_DEFAULT = {4: "0.0.0.0/0", 6: "::/0"}


class Service(NamedTuple):
    """The source of replies. An empty `address` is any of the gateway's own."""

    version: int
    address: str
    protocol: str
    ports: range


class ReplyGuard(Controller):
    """Guards on owner and standbys. Its rules stay when the agent stops, and a restarted agent takes them over."""

    def __init__(
        self,
        config: NodeAgentConfig,
        gateway: GatewayPoolController,
        forwards: Callable[[], tuple[Sequence[Forward], Collection[Forward]]],
        namespace: str | None = None,
    ) -> None:
        """`forwards` returns the installed forwards with their services' addresses, and those to the gateway itself."""
        self._config, self._gateway, self._forwards = config, gateway, forwards
        self._runtime = gateway.runtime
        self._clients = TunnelClients(_tunnels(config), namespace)
        self._lookup = RouteLookup(namespace)
        self._services: set[Service] = set()
        self._open: set[Service] = set()
        self._closed = HoldDown[Service]()
        self._local_pools: set[str] = set()
        self._edge_marks: set[int] = set()
        self._has_clients_table = False
        self._inputs: object = None
        self._desired = DesiredState()

    async def setup(self) -> None:
        self._runtime.reconciler.before_table.append(self._ensure_clients)
        with self._runtime.problems.capture("reply guard"):
            self._services = set(_guarded_by((await self._runtime.kernel.netlink.read(())).rules))
            self._compute()

    async def prepare(self) -> None:
        """The policy rules must not come before the nftables rules that release other traffic."""
        before = self._desired.kernel.nft
        self._compute()
        if self._desired.kernel.nft != before:
            await self._runtime.reconciler.ensure_rules()

    def desired_state(self) -> DesiredState:
        # An agent that has no desired state yet must leave the table alone.
        has_state = self._gateway.state.base.tunnels or self._gateway.desired_state().kernel.links
        return self._desired if has_state else DesiredState()

    def _compute(self) -> None:
        forwards, local = self._forwards()
        self._local_pools = {each.address for each in local}
        current = {Service(x.version, "" if x in local else x.to, x.protocol, host_ports(x)) for x in forwards}
        current.update(map(_container, self._clients.containers() if local else ()))
        now = self._runtime.clock.now()
        self._closed.track(self._services - current, now)
        if self._has_clients_table and not self._open <= current:
            self._clients.save()
        self._open = current
        services = self._services = (self._services | current).difference(self._closed.lasted(CLOSED_FOR_S, now))
        marks = with_mask(self._config, self._gateway.state.mask).marks
        # A removed edge's connections keep its mark.
        self._edge_marks |= {marks.value(each.edge_index) for each in self._gateway.state.base.tunnels}
        edges = frozenset(each for each in self._edge_marks if not each & ~marks.mask)
        if not services:
            is_needed = edges and any(not each.locator for each in self._gateway.state.pools.values())
            if (inputs := (edges, marks.mask, is_needed)) != self._inputs:
                self._inputs = inputs
                nft = astray_rules(edges, _tunnels(self._config), marks.mask) if is_needed else None
                self._desired = _desired(KernelState(nft=nft), self._desired.tables, ())
            return
        usual = pod_marks(marks.mask)[1]
        versions = {each.version for each in services if usual not in {0, *edges}}
        routes = frozenset(route for version in versions for route in self._dead_end(version))
        spared = self._tunnel_endpoints(services)
        pools = {each.address for each in forwards}
        if (all_inputs := (services, routes, spared, pools, edges, marks.mask)) == self._inputs:
            return
        self._inputs = all_inputs
        hosts = {each.address for each in services if each.address}
        nft = reply_guard_rules(hosts, versions, edges, _tunnels(self._config), marks.mask, usual)
        kernel = KernelState(
            routes=_table(versions, spared) | routes,
            rules=frozenset(policy_rules(each for each in services if each.version in versions)),
            nft=nft,
        )
        self._desired = _desired(kernel, frozenset({_TABLE}), pools)

    def _dead_end(self, version: int) -> Iterator[Route]:
        """Yield a route that gives a socket the same interface and source address as the default route does.

        Without a default route, `rp_filter` still needs this one for the requests, and any interface will do.

        IPv4 records a path MTU by a lookup without ports, which misses this route. A locked MTU lets routers fragment.
        """
        mtu = self._gateway.state.base.route_mtu if version == 4 else None
        hop, source = self._lookup.own_route(REMOTE[version]), default_source(version)
        if hop and source and (device := self._lookup.device(hop)):
            yield Route(_DEFAULT[version], _TABLE, device, DEAD_END[version], mtu, source=source, onlink=True)
        elif hop is None and version == 4:
            yield Route(_DEFAULT[version], _TABLE, ProbeNamespace.host_device, DEAD_END[version], mtu, onlink=True)

    def _tunnel_endpoints(self, services: Iterable[Service]) -> set[str]:
        """Return the edges' addresses if the tunnels' own ports may be guarded: a flush must not interrupt them."""
        ranges = [each.ports for each in services if not each.address]
        if not ranges or without(ephemeral := ephemeral_ports(), ranges) == [ephemeral]:
            return set()
        found = set()
        for endpoint in self._gateway.state.endpoints.values():
            with suppress(ValueError):  # a name
                found.add(str(ip_address(endpoint.rpartition(":")[0].strip("[]"))))
        return found

    async def after_apply(self) -> None:
        await self._ensure_clients()

    async def _ensure_clients(self) -> None:
        """This precedes a repair of the main table, which releases every flow that a service starts."""
        with self._runtime.problems.capture("reply guard"):
            if any(not each.address for each in self._services):
                self._has_clients_table = True
                await self._clients.ensure(self._local_pools, _mask(self._config, self._gateway.state))
            elif self._has_clients_table:
                await self._clients.remove()
                self._has_clients_table = False

    async def close(self) -> None:
        self._lookup.close()


def _desired(kernel: KernelState, tables: frozenset[int], pools: Iterable[str]) -> DesiredState:
    if kernel.nft is None:
        return DesiredState(tables=tables)
    request = Request("the guard of the home address", "replies may take the home line", tuple(sorted(pools)))
    return DesiredState(kernel, tables, rules=RuleSource([request], lambda _: KernelState()))


def policy_rules(services: Iterable[Service]) -> Iterator[Rule]:
    """Yield the rules for these services, and for the ICMP errors of their hosts and of the gateway."""
    ports: dict[tuple[int, str, str], list[range]] = {}
    for each in services:
        ports.setdefault(each[:3], []).append(each.ports)
    for (version, address, protocol), ranges in ports.items():
        own = Rule(_FAMILIES[version], LAST_RULES[1], _TABLE, iif="lo", fwmask=_ALL_BITS)
        host = replace(own, iif=None, source=address) if address else own
        runs = without(_ALL_PORTS, without(_ALL_PORTS, ranges))
        if not address:
            selected = [replace(own, tcp=protocol == "tcp", udp=protocol == "udp", source_ports=_ends(x)) for x in runs]
        elif protocol == "udp":  # a forwarded fragment has no port
            selected = [replace(host, udp=True)]
        else:  # one rule for all ports, since the kernel scans the rules in order
            selected = [replace(host, tcp=True, source_ports=(runs[0][0], runs[-1][-1]))] if runs else []
        for rule in (*selected, replace(host, icmp=True), replace(own, icmp=True)):
            yield replace(rule, priority=LAST_RULES[0], table=TABLE_MAIN, min_prefix_length=MIN_SERVICE_PREFIX_LENGTH)
            yield rule


def _guarded_by(rules: Iterable[Rule]) -> Iterator[Service]:
    """Yield the services of an earlier process. The rules last until a reboot, as the services' sockets do."""
    for rule in rules:
        if rule.ours and rule.table == _TABLE and not rule.icmp:
            ports = range(rule.source_ports[0], rule.source_ports[1] + 1) if rule.source_ports else _ALL_PORTS
            address = (rule.source or "").partition("/")[0]
            yield Service(4 if rule.family == "ipv4" else 6, address, "tcp" if rule.tcp else "udp", ports)


def _table(versions: Collection[int], spared: Iterable[str]) -> frozenset[Route]:
    prefixes = (each for each in (*INTERNAL_NETWORKS, *NOT_ROUTED, *spared) if (6 if ":" in each else 4) in versions)
    return frozenset(Route(each, _TABLE, kind="throw") for each in prefixes)


def _ends(ports: range) -> tuple[int, int]:
    return ports[0], ports[-1]


def _container(target: Element) -> Service:
    version = ip_address(target.address).version
    if target.protocol == wire.TCP:
        return Service(version, target.address, "tcp", range(target.port, target.port + 1))
    return Service(version, target.address, "udp", _ALL_PORTS)


def _tunnels(config: NodeAgentConfig) -> str:
    return f"{config.wireguard.interface_prefix}e*"


def _mask(config: NodeAgentConfig, state: NodeState) -> int:
    return with_mask(config, state.mask).marks.mask


async def end_flows(config: NodeAgentConfig, state: NodeState, namespace: str | None = None) -> bool:
    """End the clients' flows before a gateway is cleaned up, and return whether a table stays to guard some of them.

    A service that sees its clients goes on sending to them. Raises DataplaneError.
    """
    pools = {ip_address(each.address).packed for pool in state.pools.values() for each in pool.forwards}
    flows: list[wire.Connection] = []
    with suppress(OSError):  # the kernel has no interface to conntrack
        translated = query.entries(query.DESTINATION_NAT, query.DESTINATION_NAT, namespace) if pools else ()
        flows = await asyncio.to_thread(lambda: [each for each in translated if each.target in pools])
    internal = PrefixSet(INTERNAL_NETWORKS)
    connected = [
        Element(str(ip_address(each.source)), each.protocol, int.from_bytes(each.answering_port))
        for each in flows
        if each.answered == each.source and each.source not in internal and each.state < _TIME_WAIT
    ]
    stays = await TunnelClients(_tunnels(config), namespace).leave(connected, _mask(config, state))
    with suppress(OSError):
        await asyncio.to_thread(query.delete, flows, namespace)
    return stays
