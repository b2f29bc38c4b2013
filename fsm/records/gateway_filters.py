"""The lists that gateways enforce in place of an edge that has missed a change of them."""

from dataclasses import dataclass

from fsm.records.forwarding import PortMapping
from fsm.records.schema import SCHEMA

FILTER_TYPE = "filter"


@dataclass(frozen=True, slots=True)
class GatewayFilter:
    """A pool's current port mappings, whose lists apply to the clients that come through `edges`.

    Stored in etcd under `desired/node/NAME/filter/POOL`, until those edges confirm the mappings.
    """

    edges: tuple[str, ...]
    port_mappings: tuple[PortMapping, ...]
    schema: int = SCHEMA
