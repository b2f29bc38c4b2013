"""Keeps the clients' addresses for forwards without masquerading, and checks the routes that LAN hosts need for that.

A missing route is a fault, not a failed health check: no other gateway would do better, so the pool must not move.
`Verdicts` says whether the port takes clients meanwhile.
"""

import asyncio
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from enum import IntEnum
from ipaddress import ip_network
from itertools import islice, takewhile
from math import inf

from dataplane.model import KernelState
from dataplane.nft.return_routes import check_alias, hiding_rules, return_route_rules, waiting_rules
from dataplane.nft.rules import joined
from dataplane.probe.responder import ProbeNamespace
from dataplane.probe.return_route import RouteResult, check_route
from dataplane.routed_hosts import VerdictChannel, route_id, send_notice
from fsm.hold_down import HoldDown
from fsm.problems import FaultKind, WarningKind
from fsm.records import NodePool, PathFault, TunnelConfig
from fsm.records.forwarding import CHECK_INTERVAL_S, HOST, NO_CHECK, Forward, to_each_target
from fsm.records.host import HostWarning
from fsm.records.return_routes import (
    INTERVAL_S,
    PortNotice,
    ReturnRoute,
    direct_forwards,
    is_next_hop_only,
    next_hop,
    return_routes,
)
from fsm.records.two_way import ScriptCheck
from fsm.targets import Target, permits
from fsm.text import name_list
from orchestrator.agent.controller import Controller, DesiredState
from orchestrator.agent.rules.requests import all_or_nothing
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.gateway.backend_choice import idle_forwards
from orchestrator.gateway.controller import GatewayPoolController
from orchestrator.gateway.hosted_services import hosted_routes
from orchestrator.gateway.service_checks import WINDOW_S
from orchestrator.gateway.session_addresses import SessionAddresses
from orchestrator.gateway.state import NodeState
from orchestrator.tasks.periodic import Periodic


class Verdict(IntEnum):
    """The numbers are wire format."""

    CLOSED = 1
    HIDING = 2
    """The port was masqueraded before, and stays so until its route is proven."""
    UNPROVABLE = 3
    """The port is open, although its host ignores the ping that would prove its route."""
    PROVEN = 4
    LOST = 5
    """The port is closed although it has worked, which makes that an outage."""


def route_name(route: ReturnRoute) -> str:
    """Name a route by what its host's rules depend on."""
    forward = route.forward
    return f"{forward.target}/{forward.protocol} via {route.next_hop}" if forward else ""


def hiding_forwards(state: NodeState) -> set[Forward]:
    """Return the forwards without masquerading whose clients are masqueraded for now."""
    if not state.hiding_routes:
        return set()
    return {
        each
        for pool in state.pools.values()
        for each in to_each_target(pool.forwards)
        if route_name(ReturnRoute(each.to, next_hop(pool.floating_addresses, each.to), each)) in state.hiding_routes
    }


class Verdicts:
    """Decides whether a port that keeps its clients' addresses takes new clients. No I/O.

    The verdict on each route, by `route_name`.

    A host without the route would answer from the home address. Only the holder of the session address can check the
    route, so the other gateways follow its verdict.
    """

    def __init__(self) -> None:
        self.by_name: dict[str, Verdict] = {}
        self._masqueraded: set[str] | None = None
        """The `_service` of each masqueraded forward as of the last update; None before the first."""

    def __getitem__(self, route: ReturnRoute) -> Verdict:
        return self.by_name.get(route_name(route), Verdict.PROVEN)

    def update(self, routes: Collection[ReturnRoute], state: NodeState) -> None:
        """Follow the routes that the pools need now. The first call takes the verdicts from the saved `state`."""
        services = {route_name(route): _service(route.forward) for route in routes if route.forward}
        if self._masqueraded is None:
            known = dict.fromkeys(services, Verdict.PROVEN) | dict.fromkeys(state.unproven_routes, Verdict.CLOSED)
            known |= dict.fromkeys(set(state.hiding_routes) & set(state.unproven_routes), Verdict.HIDING)
            known |= dict.fromkeys(set(state.lost_routes) & set(state.unproven_routes), Verdict.LOST)
        else:
            known = {name: Verdict.HIDING for name, each in services.items() if each in self._masqueraded}
            known |= self.by_name
        self.by_name = {name: known.get(name, Verdict.CLOSED) for name in services}
        forwards = (each for pool in state.pools.values() for each in to_each_target(pool.forwards))
        self._masqueraded = {_service(each) for each in forwards if each.masquerade}

    def record(self, verdicts: Mapping[str, Verdict]) -> bool:
        """Take the verdicts on routes that are still needed, and return whether one has changed."""
        changed = {name: each for name, each in verdicts.items() if self.by_name.get(name, each) is not each}
        self.by_name |= changed
        return bool(changed)

    def saved_in(self, state: NodeState) -> NodeState:
        """Return `state` with the verdicts; the same object if it has them already."""
        unproven = tuple(sorted(name for name, each in self.by_name.items() if each is not Verdict.PROVEN))
        hiding = tuple(name for name in unproven if self.by_name[name] is Verdict.HIDING)
        lost = tuple(name for name in unproven if self.by_name[name] is Verdict.LOST)
        if (unproven, hiding, lost) == (state.unproven_routes, state.hiding_routes, state.lost_routes):
            return state
        return replace(state, unproven_routes=unproven, hiding_routes=hiding, lost_routes=lost)


def _service(forward: Forward) -> str:
    return f"{forward.target}/{forward.protocol}"


MAX_DETAILED, MAX_PREFIXES = 3, 64
LEARNING_S = 6.0
"""How long a host that has had its step may take to route a new port. Until then, a failed check says nothing."""
_LEARNING_PAUSE_S = 0.1
_UNCONFIRMED = "its route is not confirmed"
_PROBE = ProbeNamespace()
_VERDICTS, _CLOSED = frozenset(Verdict), (Verdict.CLOSED, Verdict.LOST)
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
        self._verdicts = Verdicts()
        self._own_routes: list[ReturnRoute] = []
        """The routes of this gateway's own services, which it sets up by itself."""
        self._notices = PortNotices(gateway, self._targets)
        self._channel: VerdictChannel | None = None
        self._held: set[str] = set()
        self._reported: set[ReturnRoute] = set()
        """The `_awaited` routes as of the last pass."""
        self._news, self._in_use = asyncio.Event(), asyncio.Event()
        self._seen_pools: object = None
        self._is_loaded = True

    async def setup(self) -> None:
        self._compute()
        self._reported = self._awaited()

    def on_batch_end(self, tunnel_config: TunnelConfig | None) -> None:
        """Another controller may load the table before `prepare`, and must not open a port without these rules."""
        if self._seen_pools is not None and self._seen_pools is not self._gateway.state.pools:
            self._compute()

    async def prepare(self) -> None:
        self._compute()
        before, self._reported = self._reported, self._awaited()
        if self._reported - before:
            # The port's health check may pass before this pass ends, and the port would look served.
            self._gateway.report()
        if not self._is_loaded:
            self._is_loaded = True
            await self._runtime.reconciler.ensure_rules()

    def _compute(self) -> None:
        self._update_rules()
        # Once the new rules are loaded, the alias of a running check may lead to another host.
        current = {(route, check_alias(route, index)) for index, route in enumerate(self._routes)}
        for key in self._tasks.keys() - current:
            self._tasks.pop(key).cancel()

    def _update_rules(self) -> None:
        self._seen_pools = self._gateway.state.pools
        pools = [pool for pool in self._gateway.state.pools.values() if pool.floating_addresses]
        state = self._gateway.state
        self._unused = {each for name, pool in state.pools.items() for each in idle_forwards(name, pool, state)}
        own = {self._gateway.lan.address, *self._gateway.lan.own_addresses()}
        direct = [each for pool in pools for each in direct_forwards(pool.forwards, pool.floating_addresses)]
        self._routes = {
            route: route.forward.address if route.forward else pool.prefixes[0]
            for pool in pools
            for route in return_routes(pool.forwards, pool.outbound, pool.floating_addresses)
            if route.host not in own and self._may_check(route)
        }
        self._own_routes = hosted_routes(pools, own)
        # A host without a script has the session address as its default gateway, and so one pool for both directions.
        scripted = {address for pool in pools if not pool.forwards for address in pool.floating_addresses}
        outbound = {route: address for route, address in self._routes.items() if route.next_hop in scripted}
        self._routes |= {ScriptCheck(x.host, x.next_hop, inverted=True): address for x, address in outbound.items()}
        self._track_verdicts()
        waiting, hiding = self._forwards_with(*_CLOSED), self._forwards_with(Verdict.HIDING)
        if (inputs := (direct, list(self._routes), waiting, hiding)) == self._inputs:
            return
        before, self._inputs = self._desired, inputs
        device = _PROBE.host_device
        nft = joined(
            return_route_rules([each for each in direct if each not in hiding], list(self._routes), device),
            waiting_rules(waiting, device),
            hiding_rules(hiding),
        )
        kernel = KernelState(nft=nft)
        served = (*(each.address for each in direct), *self._routes.values())
        source = all_or_nothing(kernel, "--keep-client-address", "services may not see their clients", served)
        self._desired = DesiredState(kernel, rules=source)
        self._is_loaded = self._is_loaded and self._desired == before

    def _track_verdicts(self) -> None:
        self._verdicts.update(self._routes, self._gateway.state)
        if (state := self._verdicts.saved_in(self._gateway.state)) is not self._gateway.state:
            self._gateway.persisted.save_async(state)
        if self._notices.update():
            self._news.set()
        (self._in_use.set if self._notices.is_needed else self._in_use.clear)()

    def _forwards_with(self, *verdicts: Verdict) -> list[Forward]:
        return [route.forward for route in self._routes if route.forward and self._verdicts[route] in verdicts]

    def _awaited(self) -> set[ReturnRoute]:
        """Return the routes that have never worked, and that this gateway is to check once it has their next hop."""
        own = {
            address for pool in self._gateway.state.pools.values() if pool.holds for address in pool.floating_addresses
        }
        unproven = (route for route in self._routes if self._verdicts[route] in (Verdict.CLOSED, Verdict.HIDING))
        return {route for route in unproven if route.next_hop in own}

    def _may_check(self, route: ReturnRoute) -> bool:
        """A check also sends from the gateway itself, which the filter of the allowed targets does not see.

        A mere next hop is the default, so a port that nothing may ask still needs a proof: it gets a ping.
        """
        if (forward := route.forward) is None:
            return True
        is_wanted = forward.check != NO_CHECK or is_next_hop_only(route.next_hop)
        return is_wanted and (not self._targets or permits(self._targets, forward, local=False))

    def desired_state(self) -> DesiredState:
        return self._desired

    async def after_apply(self) -> None:
        """Start and stop the checks, as their rules change and session addresses come and go."""
        if (held := self._addresses.held()) != self._held:
            self._held = held
            self._news.set()
        due = {(x, check_alias(x, index)) for index, x in enumerate(self._routes) if x.next_hop in held}
        for key in self._tasks.keys() - due:
            self._tasks.pop(key).cancel()
        self._results = {route: self._results[route] for route, _ in due if route in self._results}
        for key in due - self._tasks.keys():
            self._tasks[key] = asyncio.create_task(self._repeat(*key), name=f"return route of {key[0].host}")

    async def run(self) -> None:
        """Repeat the notices and verdicts, and send them at once after a change. Idles if unused."""
        schedule = Periodic(self._runtime.clock, INTERVAL_S)
        while await self._in_use.wait():
            self._news.clear()
            held = self._addresses.held()
            self._notices.send(held)
            with self._runtime.problems.capture("route verdicts"):
                self._share_verdicts(held)
            await schedule.wait(self._news)

    def _share_verdicts(self, held: set[str]) -> None:
        device = self._gateway.lan.device()
        if self._channel is not None and not self._channel.is_bound_to(device or ""):
            self._channel.close()
            self._channel = None
        if device:
            self._channel = self._channel or VerdictChannel(device, self._on_verdicts)
            # A new holder may have missed a verdict, so it has none of its own before its first check.
            judged = (x for x in (*self._results, *self._own_routes) if x.forward and x.next_hop in held)
            self._channel.send({route_id(route_name(route)): self._verdicts[route] for route in judged})

    def _on_verdicts(self, heard: Mapping[bytes, int]) -> None:
        held = self._addresses.held()
        names = (route_name(route) for route in self._routes if route.next_hop not in held)
        numbers = {name: heard.get(route_id(name), 0) for name in names}
        if self._verdicts.record({name: Verdict(each) for name, each in numbers.items() if each in _VERDICTS}):
            self._runtime.wake.set()

    async def _repeat(self, route: ReturnRoute, alias: str) -> None:
        clock, pace, forward, failing_since_s = self._runtime.clock, self._runtime.pace, route.forward, inf
        learnt_s = clock.now() + LEARNING_S
        while True:
            result, before = await check_route(route, alias, _PROBE.name), self._results.get(route)
            is_proven = self._verdicts[route] is Verdict.PROVEN
            if result is RouteResult.MISSING and not is_proven and clock.now() < learnt_s:
                await clock.sleep(_LEARNING_PAUSE_S)
                continue
            failing_since_s = inf if result is RouteResult.PRESENT else min(failing_since_s, clock.now())
            # The clients of an unproven route are masqueraded.
            if forward is not None and result is not RouteResult.PRESENT and is_proven and forward not in self._unused:
                clients = self._gateway.check_context.clients
                if await clients.is_serving(forward.address, forward.protocol, forward.ports, failing_since_s):
                    result = RouteResult.PRESENT
            is_news = self._verdicts.record({route_name(route): await self._verdict(route, alias, result)})
            if result is not before and (result is not RouteResult.SILENT or before is None):
                self._results[route] = result
                self._runtime.log("return route checked", host=route.host, via=route.next_hop, result=result.name)
                is_news = True
            if is_news:
                self._news.set()
                self._runtime.wake.set()
                pace.wake()
            interval_s = self._interval_s(route, result)
            await clock.sleep(interval_s)
            if pace.is_idle and result is RouteResult.PRESENT and self._is_watched_by_another(route, interval_s):
                await pace.rest(WINDOW_S)

    def _is_watched_by_another(self, route: ReturnRoute, interval_s: int) -> bool:
        """Whether an earlier route of that host is checked as often. A host that loses its step loses both."""
        earlier = takewhile(lambda each: each != route, self._routes)
        return any(
            each.host == route.host
            and self._results.get(each) is RouteResult.PRESENT
            and self._interval_s(each, RouteResult.PRESENT) <= interval_s
            for each in earlier
            if not isinstance(each, ScriptCheck)
        )

    async def _verdict(self, route: ReturnRoute, alias: str, result: RouteResult) -> Verdict:
        """Return what follows from a check.

        A host with a LAN session address may have routes of its own making, which a check cannot always prove.
        """
        verdict, is_strict = self._verdicts[route], is_next_hop_only(route.next_hop)
        if result is RouteResult.PRESENT or route.forward is None:
            return Verdict.PROVEN
        if verdict is Verdict.PROVEN and result is RouteResult.MISSING and is_strict:
            # A firewall that limits the check's connections does not take the route away.
            if not route.checked_by_ping:
                by_ping = replace(route, forward=replace(route.forward, check=NO_CHECK))
                result = await check_route(by_ping, alias, _PROBE.name)
            return verdict if result is RouteResult.PRESENT else Verdict.LOST
        if verdict is Verdict.CLOSED and result is RouteResult.SILENT and route.checked_by_ping and not is_strict:
            return Verdict.UNPROVABLE
        return Verdict.CLOSED if verdict is Verdict.UNPROVABLE and result is RouteResult.MISSING else verdict

    def _interval_s(self, route: ReturnRoute, result: RouteResult) -> int:
        """Only the port itself can show that its replies are routed, but one that is to be spared is asked rarely."""
        if isinstance(route, ScriptCheck):
            return _OUTDATED_SCRIPT_INTERVAL_S if result is RouteResult.PRESENT else _CURRENT_SCRIPT_INTERVAL_S
        if (forward := route.forward) is None:
            return CHECK_INTERVAL_S
        is_present = result is RouteResult.PRESENT
        if route.checked_by_ping:
            slow = forward.check == NO_CHECK and is_present
        else:
            slow = (forward.check == HOST and is_present) or self._gateway.check_context.limits.of(forward).is_slow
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
            found[MAX_DETAILED:] = [FaultKind.RETURN_ROUTE.report(detail, prefixes, subject="more")]
        else:
            del found[MAX_DETAILED:]
        return (*found, *self._step_faults())

    def _lacks_step(self, route: ReturnRoute) -> bool:
        """Whether a port's route is missing and has never worked, so that nothing has failed."""
        is_missing = self._results.get(route) is RouteResult.MISSING and route.next_hop in self._addresses.held()
        return is_missing and self._verdicts[route] in (Verdict.CLOSED, Verdict.HIDING)

    def _step_faults(self) -> Iterator[PathFault]:
        """Yield one fault for all ports that are closed until their hosts' step, and one for those that are served."""
        lacking: dict[FaultKind, list[ReturnRoute]] = {}
        for route in filter(self._lacks_step, self._routes):
            is_closed = self._verdicts[route] is Verdict.CLOSED and route.forward not in self._unused
            lacking.setdefault(FaultKind.HOST_STEP if is_closed else FaultKind.HOST_STEP_DUE, []).append(route)
        for kind, routes in lacking.items():
            hosts = sorted({route.host for route in routes})
            prefixes = tuple(islice(dict.fromkeys(str(ip_network(self._routes[x])) for x in routes), MAX_PREFIXES))
            effect = "new ports stay closed" if kind is FaultKind.HOST_STEP else "it cannot see its clients"
            detail = f"{name_list(hosts)} has not taken its step, or its firewall admits only the LAN, so {effect}"
            fix = f"run on {hosts[0]} the script that 'bgplb expose routes {hosts[0]}' prints"
            yield kind.report(detail, prefixes, fix=fix, subject=" ".join(hosts[:MAX_DETAILED]))

    def _faults(self) -> Iterator[PathFault]:
        held, taken, awaited = self._addresses.held(), self._addresses.taken(), self._awaited()
        for route, address in self._routes.items():
            result, verdict = self._results.get(route), self._verdicts[route]
            if isinstance(route, ScriptCheck) or self._lacks_step(route):
                continue
            if route.next_hop in taken:
                text = f"its next hop {route.next_hop} belongs to {taken[route.next_hop]}"
                yield _fault(route, address, text, "choose a free session address", verdict, certain=True)
            elif route.next_hop in held and result is RouteResult.MISSING:
                fix = f"run on {route.host} the script that 'bgplb expose routes {route.host}' prints"
                text = (
                    f"it has no route via {route.next_hop}, a VPN's rules come first, "
                    f"or its firewall drops or limits the check from {route.check_source}"
                )
                yield _fault(route, address, text, fix, verdict, certain=route.forward not in self._unused)
            elif route.forward in self._unused:
                continue  # the check of that backend says why it is silent
            elif route.next_hop in held and (result is None or (result is RouteResult.SILENT and route.forward)):
                is_unpinged = result is not None and route.checked_by_ping
                fix = "let the host answer ping, or give --udp-request" if is_unpinged else ""
                is_closed = is_unpinged and verdict in _CLOSED
                yield _fault(route, address, _UNCONFIRMED, fix, verdict, certain=is_closed)
            elif route.next_hop not in held and route in awaited:
                yield _fault(route, address, _UNCONFIRMED, "", verdict, certain=False)

    async def close(self) -> None:
        if self._channel is not None:
            self._channel.close()
        for task in self._tasks.values():
            task.cancel()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)


def _fault(
    route: ReturnRoute, pool_address: str, reason: str, fix: str, verdict: Verdict, *, certain: bool
) -> PathFault:
    """Build the fault of a route. That of an outbound source is never certain, because no client depends on it."""
    prefixes, forward = (str(ip_network(pool_address)),), route.forward
    if forward is None:
        detail = f"{route.host} {'does' if certain else 'may'} not leave from the pool's address: {reason}"
        return FaultKind.OUTBOUND_ROUTE.report(detail, prefixes, fix=fix, subject=route.host)
    subject = f"{forward.target}/{forward.protocol}"
    if verdict is Verdict.HIDING:
        detail, certain = f"{subject} does not see its clients yet: {reason}", False
    else:
        detail = f"the replies of {subject} {'do' if certain else 'may'} not reach clients: {reason}"
    return FaultKind.RETURN_ROUTE.report(detail, prefixes, certain=certain, fix=fix, subject=subject)


MAX_WITHDRAWN = 64
WITHDRAWN_FOR_S = 7 * 24 * 3600.0
"""The host may be switched off while its port is removed."""
_EAGER_FOR_S = _SLOW_INTERVAL_S = 60.0
"""A withdrawal goes with every round of notices at first, and then rarely."""


class PortNotices:
    """Tells LAN hosts which of their ports reply via which session address, so that they need their step only once.

    The holder of a session address names its ports. Every gateway withdraws, since a removed pool has no holder.
    """

    def __init__(self, gateway: GatewayPoolController, allowed_targets: tuple[Target, ...]) -> None:
        self._gateway, self._targets = gateway, allowed_targets
        self._pools: Mapping[str, NodePool] | None = None
        self._named: set[PortNotice] = set()
        self._withdrawn = HoldDown[PortNotice]()
        self._all_withdrawn_s = -inf

    @property
    def is_needed(self) -> bool:
        return bool(self._named or self._withdrawn)

    def update(self) -> bool:
        """Follow the gateway's pools, and return whether the notices have changed."""
        state = self._gateway.state
        if state.pools is self._pools:
            return False
        self._pools, before = state.pools, self._named
        self._named = {
            PortNotice.of(route.forward, route.next_hop)
            for pool in state.pools.values()
            for route in return_routes(pool.forwards, (), pool.floating_addresses)
            if route.forward and (not self._targets or permits(self._targets, route.forward, local=False))
        }
        self._save([each for each in (*state.withdrawn_ports, *sorted(before)) if each not in self._named])
        return self._named != before

    def _save(self, withdrawn: list[PortNotice]) -> None:
        kept = tuple(dict.fromkeys(withdrawn))[-MAX_WITHDRAWN:]
        self._withdrawn.track(kept, self._gateway.runtime.clock.now())
        if kept != self._gateway.state.withdrawn_ports:
            self._gateway.persisted.save_async(replace(self._gateway.state, withdrawn_ports=kept))

    def send(self, held: set[str]) -> None:
        """Send a round of notices. `held` are this gateway's session addresses."""
        for each in self._named:
            if each.next_hop in held:
                send_notice(each, withdrawn=False)
        # A gateway that has been removed from its site has lost its pools too, but the others still serve them.
        if not self._withdrawn or not self._gateway.state.base.tunnels:
            return
        now_s = self._gateway.runtime.clock.now()
        expired = self._withdrawn.lasted(WITHDRAWN_FOR_S, now_s)
        self._save([each for each in self._withdrawn if each not in expired])
        due = set(self._withdrawn)
        if now_s - self._all_withdrawn_s < _SLOW_INTERVAL_S:
            due.difference_update(self._withdrawn.lasted(_EAGER_FOR_S, now_s))
        else:
            self._all_withdrawn_s = now_s
        for each in due:
            send_notice(each, withdrawn=True)
