"""Parts of the egress records: path probes, connection limits, collisions, restores and a policy's transitions."""

from dataclasses import dataclass, field
from typing import Annotated

from fsm.records.limits import Address, AtMost, Name, Number, Prefix, Text, one_of
from fsm.records.schema import SCHEMA
from fsm.types import Feature, Probe

EGRESS_CHECKS = "egress-checks"
"""The capability of a node agent that deletes outdated translations, and sends or passes path probes."""
NO_EGRESS = "no-egress"
"""Declared instead by a node agent without the section `egress`."""

DEFAULT_CONNECTION_LIMIT = 8192
"""Connections of one tenant on one compute node: an eighth of a public address's ports."""
MAX_UNANSWERED = 512
"""The most failed spot checks that one compute node reports."""
MAX_COLLISIONS = 64
"""The most that one host reports."""

RECOVERY_KIND = "EgressRecovery"
MAX_CLAIMED_PREFIXES, MAX_CLAIMED_HOSTS = 1024, 4096
MAX_INHERITED_ROUTES = 2048
"""The most routes of a lost store that one compute node reports. Any others may get new addresses."""


@dataclass(frozen=True, slots=True)
class Collision:
    """The tenant at `inner` loses packets of an IP protocol without ports: another machine sends it to `server` too."""

    inner: Address
    server: Text
    """Not an `Address`, because a tenant may send to a reserved one."""
    protocol: Number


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

    network_gateway: Name
    gateway: Name
    family: Annotated[str, one_of(Feature)]
    result: Annotated[str, one_of(Probe)]


@dataclass(frozen=True, slots=True)
class InnerClaim:
    """Inner addresses, as aggregated prefixes, and the compute nodes and gateways that may be using some of them."""

    prefixes: Annotated[tuple[Prefix, ...], AtMost(MAX_CLAIMED_PREFIXES)] = ()
    hosts: Annotated[tuple[Name, ...], AtMost(MAX_CLAIMED_HOSTS)] = ()


@dataclass(frozen=True, slots=True)
class EgressRecovery:
    """What the leader of a restored store has learnt about the inner addresses that the lost store had allocated.

    Stored in etcd under `spec/EgressRecovery/site`. A store that was never restored has none.
    """

    generation: str
    held: InnerClaim = field(default_factory=InnerClaim)
    """These addresses get no new holder until each of these hosts has caught up, or is forgotten."""
    verified: tuple[str, ...] = ()
    """The hosts that have reported in this generation, and whose addresses in the policies agreed with that report."""
    forgotten: tuple[str, ...] = ()
    schema: int = SCHEMA


@dataclass(frozen=True, slots=True)
class RetiredRoute:
    """An obsolete egress route that a compute node has yet to remove.

    Until it does, the tenant source address at index `number` of NetworkGateway `gateway` stays reserved.
    """

    node: str
    gateway: str
    number: int
    vpc: str
    attachment: str
    inner: tuple[str, ...] = ()
    """The addresses themselves, which another NetworkGateway may have by now."""


@dataclass(frozen=True, slots=True)
class PolicyTransition:
    """An entry in an egress policy's history. `gateway` and `pool` are its assignment after the transition.

    `pool_seq` is the position in that pool's history at the time, and `previous_pool_seq` the same for the pool that
    it had before. They order the policy's transitions among the pool's without comparing clocks.
    """

    seq: int
    from_state: str
    to_state: str
    event: str
    cause: str
    at_ms: int
    gateway: str = ""
    pool: str = ""
    pool_seq: int = 0
    previous_pool_seq: int = 0
