"""Keeps the clients' addresses for forwards without masquerading, and checks the routes that LAN hosts need for that.

A missing route is a fault, not a failed health check: no other gateway would do better, so the pool must not move.
A host without the route would answer from the home address, so a new forward gets no clients until its check passes.
"""

import asyncio
from collections.abc import Iterator, Sequence
from dataclasses import replace
from ipaddress import ip_network
from itertools import islice
from math import inf

from dataplane.model import KernelState
from dataplane.nft.return_routes import check_alias, return_route_rules, waiting_rules
from dataplane.nft.rules import joined
from dataplane.probe.responder import ProbeNamespace
from dataplane.probe.return_route import RouteResult, check_route
from fsm._hold_down import HoldDown
from fsm._problems import FaultKind, WarningKind
from fsm.records import PathFault
from fsm.records._two_way import ScriptCheck
from fsm.records.forwarding import CHECK_INTERVAL_S, HOST, NO_CHECK, Forward
from fsm.records.host import HostWarning
from fsm.records.return_routes import ReturnRoute, direct_forwards, return_routes
from fsm.targets import Target, permits
from orchestrator.agents._rules.requests import all_or_nothing
from orchestrator.agents.controller import Controller, DesiredState
from orchestrator.agents.node._backend_choice import idle_forwards
from orchestrator.agents.node.check_backoff import WINDOW_S
from orchestrator.agents.node.controller import GatewayPoolController
from orchestrator.agents.node.session_addresses import SessionAddresses
from orchestrator.config.node_agent import NodeAgentConfig

MAX_DETAILED, MAX_PREFIXES = 3, 64
STANDBY_AFTER_S = 5.0
"""A gateway that does not hold a new route's next hop by then is a standby, and not the pool's first owner."""
_PROBE = ProbeNamespace()
_OUTDATED_SCRIPT_INTERVAL_S, _CURRENT_SCRIPT_INTERVAL_S = 10, 60


class ReturnRoutes(Controller):
    """Supplies the nftables rules on every gateway, and checks the routes via the addresses that it holds."""

    def __init__(self, config: NodeAgentConfig, gateway: GatewayPoolController, addresses: SessionAddresses) -> None:
        self._gateway, self._addresses, self._runtime = gateway, addresses, gateway.runtime
        self._targets = tuple(map(Target.parse, config.allowed_targets))
        self._routes: dict[ReturnRoute, str] = {}
        """The routes to check, each with its pool's address."""
        self._unused: set[Forward] = set()
        """The forwards to backends that get no new connections, so that none is lost without their routes."""
        self._inputs: object = None
        self._desired = DesiredState()
        self._tasks: dict[tuple[ReturnRoute, str], asyncio.Task[None]] = {}
        self._results: dict[ReturnRoute, RouteResult] = {}
        self._known: set[str] | None = None
        """The `_name` of each route as of the last pass."""
        self._not_held = HoldDown[str]()
        self._left_to_owner: set[str] = set()
        """The unproven routes that this gateway could not check as a standby. A move must not wait for its check."""

    async def setup(self) -> None:
        self._compute()

    async def prepare(self) -> None:
        if self._compute():
            await self._runtime.reconciler.ensure_rules()

    def _compute(self) -> bool:
        """Update the desired state, and return whether it has changed."""
        pools = [pool for pool in self._gateway.state.pools.values() if pool.floating_addresses]
        state = self._gateway.state
        self._unused = {each for name, pool in state.pools.items() for each in idle_forwards(name, pool, state)}
        own = {self._gateway.lan_address, *self._gateway.own_addresses()}
        direct = [each for pool in pools for each in direct_forwards(pool.forwards, pool.floating_addresses)]
        self._routes = {
            route: route.forward.address if route.forward else pool.prefixes[0]
            for pool in pools
            for route in return_routes(pool.forwards, pool.outbound, pool.floating_addresses)
            if route.host not in own and self._may_check(route)
        }
        # A host without a script has the session address as its default gateway, and so one pool for both directions.
        scripted = {address for pool in pools if not pool.forwards for address in pool.floating_addresses}
        outbound = {route: address for route, address in self._routes.items() if route.next_hop in scripted}
        self._routes |= {ScriptCheck(x.host, x.next_hop, inverted=True): address for x, address in outbound.items()}
        self._track_unproven()
        waiting = [route.forward for route in self._routes if route.forward and self._must_wait(route)]
        if (inputs := (direct, list(self._routes), waiting)) == self._inputs:
            return False
        before, self._inputs = self._desired, inputs
        device = _PROBE.host_device
        nft = joined(return_route_rules(direct, list(self._routes), device), waiting_rules(waiting, device))
        kernel = KernelState(nft=nft)
        served = (*(each.address for each in direct), *self._routes.values())
        source = all_or_nothing(kernel, "--keep-client-address", "services may not see their clients", served)
        self._desired = DesiredState(kernel, rules=source)
        return self._desired != before

    def _track_unproven(self) -> None:
        """Save which routes have appeared, and have not passed a check on this gateway since."""
        state = self._gateway.state
        names = {_name(route) for route in self._routes if route.forward}
        appeared = set() if self._known is None else names - self._known
        passed = {_name(route) for route, result in self._results.items() if result is RouteResult.PRESENT}
        unproven = tuple(sorted(names.intersection((*state.unproven_routes, *appeared)) - passed))
        self._known = names
        now_s, held = self._runtime.clock.now(), self._addresses.held()
        self._left_to_owner = {*self._left_to_owner, *self._not_held.lasted(STANDBY_AFTER_S, now_s)} & {*unproven}
        self._not_held.track((_name(route) for route in self._routes if route.next_hop not in held), now_s)
        if unproven != state.unproven_routes:
            self._gateway.persisted.save_async(replace(state, unproven_routes=unproven))

    def _is_unproven(self, route: ReturnRoute) -> bool:
        return _name(route) in self._gateway.state.unproven_routes

    def _must_wait(self, route: ReturnRoute) -> bool:
        """A host that ignores ping can never prove the route of a silent UDP port."""
        result = self._results.get(route)
        is_unprovable = route.checked_by_ping and result is RouteResult.SILENT
        is_presumed = result is None and _name(route) in self._left_to_owner
        return self._is_unproven(route) and not (is_unprovable or is_presumed)

    def _may_check(self, route: ReturnRoute) -> bool:
        """A check also sends from the gateway itself, which the filter of the allowed targets does not see."""
        if (forward := route.forward) is None:
            return True
        return forward.check != NO_CHECK and (not self._targets or permits(self._targets, forward, local=False))

    def desired_state(self) -> DesiredState:
        return self._desired

    async def after_apply(self) -> None:
        """Start and stop the checks, as their rules change and session addresses come and go."""
        held = self._addresses.held()
        due = {(x, check_alias(x, index)) for index, x in enumerate(self._routes) if x.next_hop in held}
        for key in self._tasks.keys() - due:
            self._tasks.pop(key).cancel()
        self._results = {route: self._results[route] for route, _ in due if route in self._results}
        for key in due - self._tasks.keys():
            self._tasks[key] = asyncio.create_task(self._repeat(*key), name=f"return route of {key[0].host}")

    async def _repeat(self, route: ReturnRoute, alias: str) -> None:
        clock, forward, failing_since_s = self._runtime.clock, route.forward, inf
        while True:
            result, before = await check_route(route, alias, _PROBE.name), self._results.get(route)
            failing_since_s = inf if result is RouteResult.PRESENT else min(failing_since_s, clock.now())
            # The clients of an unproven route have connected before it, and are still masqueraded.
            has_clients = forward not in self._unused and not self._is_unproven(route)
            if forward is not None and result is not RouteResult.PRESENT and has_clients:
                clients = self._gateway.check_context.clients
                if await clients.is_serving(forward.address, forward.protocol, forward.ports, failing_since_s):
                    result = RouteResult.PRESENT
            if result is not before and (result is not RouteResult.SILENT or before is None):
                self._results[route] = result
                self._runtime.log("return route checked", host=route.host, via=route.next_hop, result=result.name)
                self._runtime.wake.set()
            await clock.sleep(self._interval_s(route, result))

    def _interval_s(self, route: ReturnRoute, result: RouteResult) -> int:
        """Only the port itself can show that its replies are routed, but one that is to be spared is asked rarely."""
        if isinstance(route, ScriptCheck):
            return _OUTDATED_SCRIPT_INTERVAL_S if result is RouteResult.PRESENT else _CURRENT_SCRIPT_INTERVAL_S
        if (forward := route.forward) is None:
            return CHECK_INTERVAL_S
        spared = forward.check == HOST and result is RouteResult.PRESENT
        slow = not route.checked_by_ping and (spared or self._gateway.check_context.limits.of(forward).is_slow)
        return max(forward.check_interval_s, WINDOW_S if slow else 0)

    @property
    def warnings(self) -> tuple[HostWarning, ...]:
        """Name the outbound hosts whose script is outdated: the current one discards the reply to its check."""
        answered = (route for route, result in self._results.items() if result is RouteResult.PRESENT)
        hosts = sorted(route.host for route in answered if isinstance(route, ScriptCheck))[:MAX_DETAILED]
        return tuple(WarningKind.OUTBOUND_SCRIPT.report(x, other=f"IPv{4 if ':' in x else 6}") for x in hosts)

    def faults(self) -> Sequence[PathFault]:
        """Return the first few faults, and one for all further ones that block clients."""
        found = sorted(self._faults(), key=lambda fault: not fault.certain)
        if further := [fault for fault in found[MAX_DETAILED:] if fault.certain]:
            prefixes = tuple(islice(dict.fromkeys(x for fault in further for x in fault.prefixes), MAX_PREFIXES))
            detail = f"{len(further)} more forwards lack their return route"
            return (*found[:MAX_DETAILED], FaultKind.RETURN_ROUTE.report(detail, prefixes, subject="more"))
        return found[:MAX_DETAILED]

    def _faults(self) -> Iterator[PathFault]:
        held, taken = self._addresses.held(), self._addresses.taken()
        for route, address in self._routes.items():
            result = self._results.get(route)
            if isinstance(route, ScriptCheck):
                continue
            if route.next_hop in taken:
                text = f"its next hop {route.next_hop} belongs to {taken[route.next_hop]}"
                yield _fault(route, address, text, "choose a free session address", certain=True)
            elif route.next_hop in held and result is RouteResult.MISSING:
                fix = f"run on {route.host} the script that 'bgplb expose routes {route.host}' prints"
                text = (
                    f"it has no route via {route.next_hop}, a VPN's rules come first, "
                    f"or its firewall drops or limits the check from {route.check_source}"
                )
                yield _fault(route, address, text, fix, certain=route.forward not in self._unused)
            elif route.forward in self._unused:
                continue  # the check of that backend says why it is silent
            elif route.next_hop in held and (result is None or (result is RouteResult.SILENT and route.forward)):
                fix = "let the host answer ping, or give --udp-request" if result and route.checked_by_ping else ""
                yield _fault(route, address, "its route is not confirmed", fix, certain=False)

    async def close(self) -> None:
        for task in self._tasks.values():
            task.cancel()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)


def _name(route: ReturnRoute) -> str:
    """Name a route by what its host's script depends on."""
    forward = route.forward
    return f"{forward.target}/{forward.protocol} via {route.next_hop}" if forward else ""


def _fault(route: ReturnRoute, pool_address: str, reason: str, fix: str, *, certain: bool) -> PathFault:
    """Build the fault of a route. That of an outbound source is never certain, because no client depends on it."""
    prefixes, forward = (str(ip_network(pool_address)),), route.forward
    if forward is None:
        detail = f"{route.host} {'does' if certain else 'may'} not leave from the pool's address: {reason}"
        return FaultKind.OUTBOUND_ROUTE.report(detail, prefixes, fix=fix, subject=route.host)
    subject = f"{forward.target}/{forward.protocol}"
    detail = f"the replies of {subject} {'do' if certain else 'may'} not reach clients: {reason}"
    return FaultKind.RETURN_ROUTE.report(detail, prefixes, certain=certain, fix=fix, subject=subject)
