"""Handles what a routed host sends from an exposed port outside a flow that a client has started.

UDP leaves from the public port. The rest is dropped, also for a while after the port was closed.

A UDP service on the gateway itself is treated alike, but only with `masquerade: false`: its port loses the home line,
which an NTP server or a VPN peer on a standby may need.

Policy rules keep what a service sends from an exposed port off the home line. They need neither conntrack nor nftables.
The edge discards a packet that enters the tunnel untranslated.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from ipaddress import ip_network
from itertools import islice
from math import inf

from dataplane.conntrack.two_way import Translations, sweep_clients, sweep_gateway
from dataplane.conntrack.wire import Connection
from dataplane.host.sockets import default_source, ephemeral_ports
from dataplane.model import OUTBOUND_RULES, TABLE_MAIN, UNMATCHABLE_PORT, KernelState, Route, Rule, canonical
from dataplane.nft.pod_outbound import NOT_ROUTED
from dataplane.nft.return_routes import check_alias, return_route_rules
from dataplane.nft.rules import MarkedTunnel, joined
from dataplane.nft.two_way import edge_choice_rules, error_rules, gateway_rules
from dataplane.probe.responder import ProbeNamespace
from dataplane.probe.return_route import RouteResult, check_route
from fsm.hold_down import HoldDown
from fsm.numbers import RouteTable
from fsm.problems import FaultKind
from fsm.records import NodePool, PathFault
from fsm.records.forwarding import NO_CHECK, Forward
from fsm.records.outbound import INTERNAL_NETWORKS
from fsm.records.return_routes import direct_forwards, next_hop
from fsm.records.two_way import RoutedPort, ScriptCheck, covers, host_ports, is_routed_by_port, without
from fsm.targets import Target, permits
from orchestrator.agent.controller import Controller, DesiredState
from orchestrator.agent.rules.requests import all_or_nothing
from orchestrator.agent.runtime import AgentRuntime
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.gateway import marks
from orchestrator.gateway.controller import GatewayPoolController
from orchestrator.gateway.hosted_services import hosted_routes
from orchestrator.gateway.outbound import SWEEP_INTERVAL_S
from orchestrator.gateway.return_routes import MAX_DETAILED, MAX_PREFIXES, hiding_forwards
from orchestrator.gateway.session_addresses import SessionAddresses
from orchestrator.gateway.source_rules import MIN_SERVICE_PREFIX_LENGTH
from orchestrator.gateway.state import default_tunnel, device_name

CLOSED_FOR_S = 300.0
"""A host keeps sending to a gateway until its neighbour entry for a vanished session address expires."""
MAX_CLOSED = 64


@dataclass(frozen=True)
class _Plan:
    mapped: tuple[RoutedPort, ...] = ()
    """The UDP ports that get source NAT."""
    contested: frozenset[RoutedPort] = frozenset()
    """The UDP ports whose host is an outbound source of another pool, which another gateway may own."""
    guarded: tuple[Forward, ...] = ()
    """The open and closed ports that need policy rules, because their host is no outbound source."""
    pool_addresses: frozenset[str] = frozenset()
    """The addresses from which services and LAN hosts start flows."""
    local: tuple[Forward, ...] = ()
    """The open and closed UDP ports of the gateway's own services."""


class RoutedPorts(Controller):
    """Installs the rules on owner and standbys, from the gateway's saved state."""

    def __init__(
        self,
        config: NodeAgentConfig,
        gateway: GatewayPoolController,
        addresses: SessionAddresses,
        forwards: Callable[[], Sequence[Forward]],
    ) -> None:
        """`forwards` returns the installed forwards, each with the address of its service."""
        self._forwards = forwards
        self._config = config
        self._gateway = gateway
        self._addresses = addresses
        self._runtime = gateway.runtime
        self._targets = tuple(map(Target.parse, config.allowed_targets))
        self._scripts = ScriptChecks(self._runtime)
        self._open: dict[RoutedPort, NodePool] = {}
        self._local: list[RoutedPort] = []
        self._expiring = HoldDown[RoutedPort]()
        self._plan = _Plan()
        self._translations = Translations()
        self._inputs: object = None
        self._desired = DesiredState()
        self._swept: tuple[Forward, ...] = ()
        self._swept_s = -inf
        self._unmasqueraded: set[Forward] = set()

    async def setup(self) -> None:
        """Compute the rules before the first pass replaces the nftables table, so that a restart leaves no gap."""
        self._compute()

    async def prepare(self) -> None:
        if self._compute():
            await self._runtime.reconciler.ensure_rules()

    def desired_state(self) -> DesiredState:
        return self._desired

    def explains(self, flow: Connection) -> bool:
        """Whether the flow has the source NAT of an exposed port."""
        return self._translations.explains(flow)

    def _compute(self) -> bool:
        """Update the desired state, and return whether it has changed."""
        gateway = self._gateway
        plan = self._plan = self._make_plan()
        uplink = gateway.uplink()
        table = uplink.table if uplink else 0
        lan = gateway.lan.device() or gateway.state.lan_device
        bits = marks.with_mask(self._config, gateway.state.mask).marks
        tunnels = gateway.tunnels.by_device()
        marked = [MarkedTunnel(device, bits.value(each.edge_index)) for device, each in tunnels.items()]
        avoided = [device for device, each in tunnels.items() if each.name in gateway.tunnels.avoided()]
        routes = frozenset(self._local_routes(plan.local))
        if (inputs := (plan, table, lan, marked, avoided, routes)) == self._inputs:
            return False
        self._inputs = inputs
        forwards = [each.forward for each in plan.mapped]
        self._translations = Translations.of_gateway(forwards)
        nft = joined(
            gateway_rules(plan.mapped, plan.contested, (*plan.guarded, *plan.local), list(tunnels)),
            error_rules(plan.pool_addresses, list(tunnels)),
            edge_choice_rules(forwards, marked, avoided, bits.mask, with_output=bool(plan.local)),
            self._scripts.rules(),
        )
        rules = frozenset(port_rules(plan.guarded, lan, table) if lan else ()).union(local_port_rules(plan.local))
        before = self._desired
        tables = before.tables | {route.table for route in routes}
        kernel = KernelState(routes=routes, rules=rules, nft=nft)
        served = (*plan.pool_addresses, *(each.address for each in (*forwards, *plan.local)))
        source = all_or_nothing(kernel, "two-way UDP", "services can only reply", served)
        self._desired = DesiredState(kernel, tables, rules=source)
        return self._desired != before

    def _local_routes(self, forwards: Sequence[Forward]) -> Iterator[Route]:
        """Yield routes that leave an unbound socket its usual source address, which is the target of its forward."""
        base = self._gateway.state.base
        for version in {each.version for each in forwards}:
            for tunnel in default_tunnel(base, self._gateway.tunnels.avoided()):
                if (version == 4 or tunnel.gateway_ipv6) and (source := default_source(version)):
                    default = "0.0.0.0/0" if version == 4 else "::/0"
                    device = device_name(self._config, tunnel)
                    yield Route(default, RouteTable.GATEWAY_SERVICES, device, mtu_lock=base.route_mtu, source=source)

    def _make_plan(self) -> _Plan:
        pools = [pool for _, pool in sorted(self._gateway.state.pools.items()) if pool.floating_addresses]
        known = [*self._gateway.state.closed_ports, *self._open, *self._local]
        self._local = list(self._local_ports())
        self._open = {port: pool for pool in pools for port in self._ports_of(pool)}
        # A gateway that is also the LAN's router gets the host's other traffic too, and must let that pass.
        is_router = bool(known or self._open) and default_source(4) not in ("", self._gateway.lan.address)
        routed_to = set() if is_router else {address for pool in pools for address in pool.floating_addresses}
        current = {*self._open, *self._local}
        remembered = self._remember([port for port in known if port not in current], routed_to)
        closed = [port for port in remembered if port.next_hop]
        local = tuple(port.forward for port in (*self._local, *remembered) if not port.next_hop)

        sources = [each for pool in pools for each in pool.outbound if each.on_lan]
        hosts = {port.forward.to for port in (*self._open, *closed)}
        outbound = {host for host in hosts if covers((each.source for each in sources), host)}
        udp = [port for port in self._open if port.forward.protocol == "udp"]
        # An outbound source of the port's own pool sends everything via its session address, with any script or none.
        scripted = [x for x in udp if not covers((each.source for each in self._open[x].outbound), x.forward.to)]
        contested = frozenset(port for port in scripted if port.forward.to in outbound)
        checked = (port for port in scripted if port.forward.check != NO_CHECK)
        self._scripts.configure({x: ScriptCheck(x.forward.to, x.next_hop, x.forward, x in contested) for x in checked})
        # With an outdated script, the host's own clients may use the ports too, so they stay with the outbound pool.
        mapped = tuple(port for port in udp if not (port in contested and self._scripts.is_outdated(port)))
        mapped += tuple(self._local)
        unlisted = (port.forward for port in (*self._open, *closed) if port.forward.to not in outbound)
        guarded = tuple(each for each in unlisted if each.protocol == "udp" or not is_router)
        addresses = {port.forward.address for port in mapped} | {each.to for each in sources}
        return _Plan(mapped, contested, guarded, frozenset(addresses), local)

    def _local_ports(self) -> Iterator[RoutedPort]:
        pools = self._gateway.state.pools.values()
        stated = {x for pool in pools for x in pool.forwards if x.protocol == "udp" and not (x.to or x.masquerade)}
        own = self._gateway.lan.address, *self._gateway.lan.own_addresses()
        hosted = {x.forward for x in hosted_routes(pools, own) if x.forward and x.forward.protocol == "udp"}
        for each in self._forwards() if stated or hosted else ():
            is_stated = each in hosted or replace(each, to="") in stated
            if is_stated and (not self._targets or permits(self._targets, each, local=True)):
                ports = host_ports(each)
                # The tunnels and the host's resolver take their ports from the ephemeral range.
                if len(ports) == 1 or without(ports, [ephemeral_ports()]) == [ports]:
                    yield RoutedPort(each, "")

    def _ports_of(self, pool: NodePool) -> Iterator[RoutedPort]:
        own = {"", self._gateway.lan.address, *self._gateway.lan.own_addresses()}
        for each in filter(is_routed_by_port, direct_forwards(pool.forwards, pool.floating_addresses)):
            if each.to not in own and (not self._targets or permits(self._targets, each, local=False)):
                yield RoutedPort(each, next_hop(pool.floating_addresses, each.to))

    def _remember(self, closed: Sequence[RoutedPort], session_addresses: set[str]) -> tuple[RoutedPort, ...]:
        """Save and return the `closed` ports that their hosts may still route here."""
        now = self._runtime.clock.now()
        self._expiring.track((port for port in closed if port.next_hop not in session_addresses), now)
        expired = self._expiring.lasted(CLOSED_FOR_S, now)
        kept = tuple(dict.fromkeys(port for port in closed if port not in expired))[-MAX_CLOSED:]
        if kept != self._gateway.state.closed_ports:
            self._gateway.persisted.save_async(replace(self._gateway.state, closed_ports=kept))
        return kept

    async def after_apply(self) -> None:
        """Run the checks, and delete the conntrack entries that have another source than the rules give."""
        held = self._addresses.held()
        self._scripts.run(held)
        await self._sweep_services(held)
        udp = {x.forward for x in self._open if x.forward.protocol == "udp"} - hiding_forwards(self._gateway.state)
        if udp != self._unmasqueraded:
            with self._runtime.problems.capture("client addresses"):
                await asyncio.to_thread(sweep_clients, self._unmasqueraded, udp)
                self._unmasqueraded = udp

    async def _sweep_services(self, held: set[str]) -> None:
        plan = self._plan
        active = [port for port in plan.mapped if port not in plan.contested or port.next_hop in held]
        allowed = tuple(port.forward for port in active)
        now = self._runtime.clock.now()
        changed = allowed != self._swept
        if changed or (allowed and now - self._swept_s > SWEEP_INTERVAL_S):
            required = (x.forward for x in active if not (x in plan.contested and self._scripts.is_pending(x)))
            with self._runtime.problems.capture("routed ports"):
                await asyncio.to_thread(
                    sweep_gateway,
                    Translations.of_gateway(required),
                    Translations.of_gateway(allowed),
                    Translations.of_gateway(self._swept),
                    answered_too=changed or not plan.contested.isdisjoint(active),  # an outbound flow gets answers
                    rerouted={each.to for each in plan.local if changed},
                )
                self._swept = allowed
                self._swept_s = now

    def faults(self) -> Sequence[PathFault]:
        return tuple(islice(self._scripts.faults(), MAX_DETAILED))

    async def close(self) -> None:
        await self._scripts.close()


_PROBE = ProbeNamespace()
_FIRST_ALIAS = 16384
"""The checks of the return routes take the lower ones."""
_CURRENT_INTERVAL_S = 10


class ScriptChecks:
    """Finds the routed hosts whose script does not route all that a UDP port sends.

    Pings each host as a client would reach it, while this gateway holds the port's session address.
    """

    def __init__(self, runtime: AgentRuntime) -> None:
        self._runtime = runtime
        self._checks: Mapping[RoutedPort, ScriptCheck] = {}
        self._tasks: dict[tuple[RoutedPort, ScriptCheck, str], asyncio.Task[None]] = {}
        self._outdated: dict[RoutedPort, bool] = {}

    def configure(self, checks: Mapping[RoutedPort, ScriptCheck]) -> None:
        self._checks = checks
        self._outdated = {port: result for port, result in self._outdated.items() if port in checks}

    def rules(self) -> str | None:
        return return_route_rules((), list(self._checks.values()), _PROBE.host_device, _FIRST_ALIAS)

    def is_outdated(self, port: RoutedPort) -> bool:
        return self._outdated.get(port, False)

    def is_pending(self, port: RoutedPort) -> bool:
        return port in self._checks and port not in self._outdated

    def run(self, held: Collection[str]) -> None:
        """Start and stop the checks, once their rules are installed. `held` are this gateway's session addresses."""
        numbered = enumerate(self._checks.items(), _FIRST_ALIAS)
        due = {(port, check, check_alias(check, index)) for index, (port, check) in numbered if port.next_hop in held}
        for key in self._tasks.keys() - due:
            self._tasks.pop(key).cancel()
        self._outdated = {port: result for port, result in self._outdated.items() if port.next_hop in held}
        for key in due - self._tasks.keys():
            self._tasks[key] = asyncio.create_task(self._repeat(*key), name=f"script of {key[1].host}")

    async def _repeat(self, port: RoutedPort, check: ScriptCheck, alias: str) -> None:
        while True:
            result = await check_route(check, alias, _PROBE.name)
            is_outdated = result is (RouteResult.PRESENT if check.inverted else RouteResult.MISSING)
            before = self._outdated.get(port)
            if before is None or (result is not RouteResult.SILENT and is_outdated != before):
                self._outdated[port] = is_outdated
                self._runtime.log("script checked", port=port.forward.target, outdated=is_outdated)
                self._runtime.wake.set()
            pause_s = 0 if self.is_outdated(port) else _CURRENT_INTERVAL_S
            await self._runtime.clock.sleep(max(port.forward.check_interval_s, pause_s))

    def faults(self) -> Iterator[PathFault]:
        """Yield one fault for each host."""
        outdated = [port.forward for port in self._checks if self.is_outdated(port)]
        for host in dict.fromkeys(each.to for each in outdated):
            forwards = [each for each in outdated if each.to == host]
            prefixes = tuple(dict.fromkeys(str(ip_network(each.address)) for each in forwards))
            detail = (
                f"the script on {host} is outdated: what {forwards[0].target}/udp sends first "
                "does not leave from its public port"
            )
            fix = f"run on {host} the script that 'bgplb expose routes {host}' prints"
            yield FaultKind.OUTDATED_SCRIPT.report(detail, prefixes[:MAX_PREFIXES], fix=fix, subject=host)

    async def close(self) -> None:
        for task in self._tasks.values():
            task.cancel()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)


_EXEMPT, _TUNNEL, _BLOCK, _END = OUTBOUND_RULES
_ALL_PORTS = range(1, UNMATCHABLE_PORT)


def port_rules(forwards: Collection[Forward], lan: str, table: int) -> Iterator[Rule]:
    """Yield the rules for hosts that are not outbound sources. `table` leads into a tunnel, or is 0.

        10100  to INTERNAL iif LAN goto 10103
        10100  from HOST iif LAN lookup main suppress_prefixlength 7
        10100  from HOST iif LAN ipproto udp sport OTHER_PORTS goto 10103
        10101  from HOST iif LAN ipproto udp lookup RETURN_TABLE
        10101  from HOST iif LAN ipproto tcp sport PORTS lookup RETURN_TABLE
        10102  the same two with blackhole
        10103  nop

    For UDP they list the other ports, because no port range matches a fragment or port 65535.
    """
    for host in {each.to for each in forwards}:
        family = canonical(host)[1]
        for prefix in INTERNAL_NETWORKS:
            if canonical(prefix)[1] == family:
                yield Rule(family, _EXEMPT, 0, to=prefix, iif=lan, goto=_END)
        yield Rule(family, _END, 0)
        from_host = Rule(family, _EXEMPT, 0, source=host, iif=lan)
        yield replace(from_host, table=TABLE_MAIN, min_prefix_length=MIN_SERVICE_PREFIX_LENGTH)
        tcp = [host_ports(each) for each in forwards if (each.to, each.protocol) == (host, "tcp")]
        diverted = [replace(from_host, tcp=True, source_ports=run) for run in _merged(tcp)]
        if udp := [host_ports(each) for each in forwards if (each.to, each.protocol) == (host, "udp")]:
            diverted.append(replace(from_host, udp=True))
            for run in without(_ALL_PORTS, udp):
                yield replace(from_host, udp=True, source_ports=(run[0], run[-1]), goto=_END)
        for rule in diverted:
            if table:  # also for TCP: `rp_filter` looks up this route for the clients' packets
                yield replace(rule, priority=_TUNNEL, table=table)
            yield replace(rule, priority=_BLOCK, blackhole=True)


def local_port_rules(forwards: Collection[Forward]) -> Iterator[Rule]:
    """Yield the rules for UDP services on the gateway itself.

    A service on the gateway itself is routed before it has a source address or fragments:

        10100  to INTERNAL iif lo ipproto udp goto 10103
        10100  iif lo ipproto udp sport PORTS lookup main suppress_prefixlength 7
        10101  iif lo ipproto udp sport PORTS lookup GATEWAY_SERVICES
        10102  the same with blackhole, since the tunnels lose IPv6 with the last such pool
    """
    for family in {canonical(each.to)[1] for each in forwards}:
        own = Rule(family, _EXEMPT, 0, iif="lo", udp=True)
        for prefix in (*INTERNAL_NETWORKS, *NOT_ROUTED):
            if canonical(prefix)[1] == family:
                yield replace(own, to=prefix, goto=_END)
        yield Rule(family, _END, 0)
        for run in _merged(host_ports(each) for each in forwards if canonical(each.to)[1] == family):
            yield replace(own, source_ports=run, table=TABLE_MAIN, min_prefix_length=MIN_SERVICE_PREFIX_LENGTH)
            yield replace(own, source_ports=run, table=RouteTable.GATEWAY_SERVICES, priority=_TUNNEL)
            yield replace(own, source_ports=run, blackhole=True, priority=_BLOCK)


def _merged(ranges: Iterable[range]) -> list[tuple[int, int]]:
    """Return the first and last port of each run that a rule can match."""
    return [(run[0], run[-1]) for run in without(_ALL_PORTS, without(_ALL_PORTS, ranges))]
