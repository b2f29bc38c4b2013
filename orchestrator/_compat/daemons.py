"""Released names of the daemons that they no longer use."""

from collections.abc import Collection, Mapping
from http import HTTPStatus

from fsm.records import NodePool
from orchestrator.agents.node.egress_state import EgressState

REASONS = {status: HTTPStatus(status).phrase for status in (200, 400, 404, 405, 421, 503)}


def only(state: EgressState, gateways: Collection[str], tenants: Collection[str]) -> EgressState:
    """Return the egress state with only the SNAT configs named in `gateways` and the routes named in `tenants`."""
    return EgressState(
        {name: order for name, order in state.gateways.items() if name in gateways},
        {name: order for name, order in state.tenants.items() if name in tenants},
    )


def session_addresses(pools: Mapping[str, NodePool]) -> dict[str, tuple[str, ...]]:
    """Return the session addresses of each pool that has any, keyed by pool name."""
    return {name: pool.session_addresses for name, pool in pools.items() if pool.session_addresses}
