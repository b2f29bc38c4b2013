"""Measurements that agents publish for display. The leader does not read them, and no decision depends on them."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Annotated

from fsm.records.limits import AtMost, Checked, Name, Number, Percentage, Prefix, Quantity, Timestamp, one_of
from fsm.records.schema import SCHEMA

MAX_POOLS = 50
"""The number of pools that a `TrafficReport` may list."""


@dataclass(frozen=True, slots=True)
class FlowStats:
    """Traffic in one direction: totals since the agent started, and mean rates since its previous report.

    `bytes` and `packets` count what the host passed on. The drops are None where they are not measured.
    """

    bytes: Number
    packets: Number
    drops: Number | None
    bits_per_s: Number
    packets_per_s: Quantity
    drops_per_s: Quantity | None


@dataclass(frozen=True, slots=True)
class PoolTraffic:
    """Traffic to (`inbound`) and from (`outbound`) a pool's addresses, IPv4 and IPv6 together."""

    inbound: Checked[FlowStats]
    outbound: Checked[FlowStats]


@dataclass(frozen=True, slots=True)
class TrafficReport:
    """The traffic of all pools on a host, and of the `MAX_POOLS` busiest ones by name.

    Stored in etcd under `observed/ROLE/NAME/traffic`, and deleted while the agent cannot read its counters.
    """

    total: Checked[PoolTraffic]
    pools: Annotated[Mapping[Name, Checked[PoolTraffic]], AtMost(MAX_POOLS)] = field(default_factory=dict)
    schema: int = SCHEMA


class BgpState(StrEnum):
    """The states of RFC 4271, and `Down` for a session that BIRD has stopped or does not have."""

    DOWN = "Down"
    IDLE = "Idle"
    CONNECT = "Connect"
    ACTIVE = "Active"
    OPEN_SENT = "OpenSent"
    OPEN_CONFIRM = "OpenConfirm"
    ESTABLISHED = "Established"


class BfdState(StrEnum):
    """The states of RFC 5880. A session that BIRD does not have is `Down`."""

    ADMIN_DOWN = "AdminDown"
    DOWN = "Down"
    INIT = "Init"
    UP = "Up"


@dataclass(frozen=True, slots=True)
class TunnelTelemetry:
    """One tunnel as its edge measures it. None means unknown."""

    rtt_ms: Quantity | None = None
    jitter_ms: Quantity | None = None
    loss_percent: Percentage | None = None
    handshake_age_s: Number | None = None
    bgp: Annotated[str, one_of(BgpState)] | None = None
    bfd: Annotated[str, one_of(BfdState)] | None = None
    source: Prefix | None = None
    """The address from which the gateway's packets arrive."""


@dataclass(frozen=True, slots=True)
class TunnelsReport:
    """An edge's tunnels, by gateway.

    Stored in etcd under `observed/edge/NAME/tunnels`.
    """

    tunnels: Annotated[Mapping[Name, Checked[TunnelTelemetry]], AtMost(255)] = field(default_factory=dict)
    schema: int = SCHEMA


MAX_CHANGES, MAX_REPORTED_CHANGES = 20, 100
"""The changes that an edge keeps for each tunnel, and that it reports for all of them."""


@dataclass(frozen=True, slots=True)
class SourceChange:
    """A tunnel's change of source address. `followed`: bgplb moved a working tunnel to the line of new flows."""

    gateway: Name
    at_ms: Timestamp
    before: Prefix
    after: Prefix
    followed: bool = False


@dataclass(frozen=True, slots=True)
class SourceHistory:
    """What an edge's state file holds about a tunnel whose source address has changed."""

    changes: tuple[SourceChange, ...] = ()
    usual: str = ""
    """The last address that the tunnel could be expected to keep."""
    left_ms: int = 0
    """When it left that address, or 0."""
    backup: str = ""
    """The last address at which it stayed only until the router offered another line."""


@dataclass(frozen=True, slots=True)
class SourcesReport:
    """An edge's latest changes, oldest first. Stored in etcd under `observed/edge/NAME/sources`, if there are any."""

    changes: Annotated[tuple[Checked[SourceChange], ...], AtMost(MAX_REPORTED_CHANGES)] = ()
    schema: int = SCHEMA
