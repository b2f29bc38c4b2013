"""Decides whether a port that keeps its clients' addresses takes new clients. No I/O.

A host without the route would answer from the home address. Only the holder of the session address can check the
route, so the other gateways follow its verdict.
"""

from collections.abc import Collection, Mapping
from dataclasses import replace
from enum import IntEnum

from fsm.records.forwarding import Forward, to_each_target
from fsm.records.return_routes import ReturnRoute, next_hop
from orchestrator.gateway.state import NodeState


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
    """The verdict on each route, by `route_name`."""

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
