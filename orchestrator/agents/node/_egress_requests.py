"""Divides a node's egress state into the requests that the kernel may refuse one by one."""

from collections.abc import Callable, Collection
from dataclasses import replace

from dataplane.model import KernelState
from orchestrator.agents._rules.requests import Request, RuleSource
from orchestrator.agents.node.egress_state import EgressState

_ISOLATION = Request("the isolation of tenants", "no tenant's traffic passes this node")


def egress_source(state: EgressState, build: Callable[[EgressState], KernelState], *, has_tenants: bool) -> RuleSource:
    """`build` returns the kernel state for a state. What lacks its rules also loses its SRv6 routes."""
    effect = "its tenants' traffic is dropped"
    # Only the first policy of a network has rules, and a second one must not take its place.
    policies = {
        (route.vpc, route.attachment): Request(
            "egress", effect, subject=f"the policy {name}", settings=(route.inner, route.ports)
        )
        for name, route in sorted(state.tenants.items(), reverse=True)
    }
    gateways = {
        name: Request("egress", effect, spec.addresses, f"the NetworkGateway {name}", True, settings=spec.inner)
        for name, spec in state.gateways.items()
        if spec.inner
    }

    def without(left_out: Collection[Request]) -> KernelState:
        if _ISOLATION in left_out:
            kernel = build(replace(state, tenants={}, gateways={}))
            return replace(kernel, routes=frozenset(route for route in kernel.routes if not route.encap), nft=None)
        closed = {network for network, request in policies.items() if request in left_out}
        tenants = {name: each for name, each in state.tenants.items() if (each.vpc, each.attachment) not in closed}
        served = {name: each for name, each in state.gateways.items() if gateways.get(name) not in left_out}
        return build(replace(state, tenants=tenants, gateways=served))

    return RuleSource([*([_ISOLATION] if has_tenants else []), *policies.values(), *gateways.values()], without)
