"""Parts of the egress records that concern path probes and connection limits."""

from dataclasses import dataclass

EGRESS_CHECKS = "egress-checks"
"""The capability of a node agent that deletes outdated translations, and sends or passes path probes."""
NO_EGRESS = "no-egress"
"""Declared instead by a node agent without the section `egress`. Older agents declare neither."""

DEFAULT_CONNECTION_LIMIT = 8192
"""Connections of one tenant on one compute node: an eighth of a public address's ports."""
MAX_UNANSWERED = 512
"""The most failed spot checks that one compute node reports."""


@dataclass(frozen=True, slots=True)
class ProbedGateway:
    """A gateway as the target of path probes: its own SRv6 locator, and the edges' addresses on its tunnels."""

    name: str
    locator: str
    edges: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class PathProbe:
    """What a compute node needs to probe one NetworkGateway, beyond an `EgressRoute`.

    Probes from the route's `inner` addresses take the tenants' path, to the egress SID. Those from `direct` go to each
    gateway's own locator, and are translated to its tunnel address, so that a standby can answer too.
    """

    direct: tuple[str, ...]
    gateways: tuple[ProbedGateway, ...]


@dataclass(frozen=True, slots=True)
class PathResult:
    """The result, a `Probe` value, of a compute node's probes in one address family.

    `gateway` is empty for the probes that go to the egress SID of `network_gateway`.
    """

    network_gateway: str
    gateway: str
    family: str
    result: str
