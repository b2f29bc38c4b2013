"""The types of the status document, which `bgplb status -o json` prints, and of the transitions in a pool's history.

A key is `NotRequired` if it is left out when empty, or if an agent omits it. Messages are for people: programs
decide on the codes beside them. A type that mirrors a record in `fsm.records` is documented there.
"""

from enum import StrEnum
from typing import NotRequired, Required, TypedDict


class NameStatus(TypedDict):
    """A host name in a pool's forwards. `address` is the one that its owner uses, if it has one."""

    name: str
    ip_version: int
    address: str | None
    gateways: dict[str, str | None]
    """The same for each live gateway that has looked it up."""


SCHEMA = 1


class ReasonCode(StrEnum):
    """The kind of a verdict's reason, unless it reports a pool's condition."""

    PROBLEM = "Problem"
    HOST_WARNING = "HostWarning"
    UNSUPPORTED_RELEASE = "UnsupportedRelease"
    EDGE_NOT_REPORTING = "EdgeNotReporting"
    SERVER_DOWN = "ServerDown"
    SERVER_FAULTY = "ServerFaulty"
    EDGE_PROBLEM = "EdgeProblem"
    PATH_FAULT = "PathFault"
    PATH_UNPROVEN = "PathUnproven"
    TCP_PROBE_FAILING = "TcpProbeFailing"
    GATEWAY_DEAD = "GatewayDead"
    GATEWAY_NOT_READY = "GatewayNotReady"
    GATEWAY_SHUT_DOWN = "GatewayShutDown"
    GATEWAY_DRAINED = "GatewayDrained"
    CERTIFICATE_EXPIRED = "CertificateExpired"
    SHARED_FAULT = "SharedFault"
    STORE_STALE = "StoreStale"
    ETCD_MEMBER_DOWN = "EtcdMemberDown"
    ORCHESTRATOR_NOT_REPORTING = "OrchestratorNotReporting"
    NOT_RENEWED = "NotRenewed"
    NO_LEADER = "NoLeader"
    POOL_HELD = "PoolHeld"
    POOL_UNSERVED = "PoolUnserved"
    POOL_UNOBSERVED = "PoolUnobserved"
    EGRESS_UNCONFIRMED = "EgressUnconfirmed"


class ConditionStatus(TypedDict):
    """A `Condition` of a pool. `type` and `reason` are codes."""

    type: str
    reason: str
    message: str


class FlowStatus(TypedDict):
    """A `FlowStats`."""

    bytes: int
    packets: int
    drops: int | None
    bits_per_s: int
    packets_per_s: float
    drops_per_s: float | None


class TrafficStatus(TypedDict):
    """A `PoolTraffic`. A pool's is the sum over its edges, which is `partial` if some do not report."""

    inbound: FlowStatus | None
    outbound: FlowStatus | None
    partial: NotRequired[bool]
    owner: NotRequired[TrafficStatus | None]


class RouteStatus(TypedDict):
    """A pool's route as one edge acknowledges it. `phase` is installed, withdrawn, pending, removed or unknown."""

    epoch: int
    owner: str | None
    phase: str


_MoveOrigin = TypedDict("_MoveOrigin", {"from": str}, total=False)


class MoveStatus(_MoveOrigin, total=False):
    """A pool's last move, with the duration of each phase that was measured."""

    to: str
    epoch: int
    event: str
    cause: str
    evidence: dict[str, str]
    started_ms: int
    detect_ms: float
    order_ms: float
    withdraw_ms: float
    peer_move_ms: float
    outage_estimate_ms: float
    outage_estimate_plus_minus_ms: int | None


class SupersededPlan(TypedDict):
    """A failover that an edge carried out before the leader's newer assignment, `by_epoch`, reached it."""

    epoch: int
    target: str
    edge: str
    by_epoch: int
    at: str | None


class ListStatus(TypedDict):
    """An AddressList that a port mapping uses."""

    name: str
    digest: str
    ranges: int
    """How many are of the mapping's IP version."""


class PortRuleStatus(TypedDict):
    """A `PortRule`."""

    address: str
    protocol: str
    port: int
    end_port: int
    to: str
    sources: NotRequired[list[str]]
    """The allow-list of a port mapping that has one."""
    deny: NotRequired[list[str]]
    allow_lists: NotRequired[list[ListStatus]]
    deny_lists: NotRequired[list[ListStatus]]
    client_connections: NotRequired[int]
    client_rate: NotRequired[int]
    """New connections of one client in `client_rate_period_s`."""
    client_rate_period_s: NotRequired[int]


class ForwardStatus(PortRuleStatus):
    """A `Forward`."""

    to_port: int
    masquerade: bool
    check: str
    udp_request: NotRequired[str]
    check_interval_s: NotRequired[int]
    backup: NotRequired[str]
    backup_port: NotRequired[int]


class OutboundStatus(TypedDict):
    """A host or pod that reaches the internet from the pool's `address`.

    `public_address` is what the edges replace that with: "" for their own, None if they keep it.
    """

    source: str
    address: str
    public_address: str | None


class FormerOwnerStatus(TypedDict):
    """A gateway that the pool has left in a planned move, and that still answers the connections that it had.

    `connections` is None until an edge has counted them. Those that are still open at `until` are reset.
    """

    gateway: str
    connections: int | None
    until: str


class PoolHealth(TypedDict, total=False):
    """The part of a pool's status that `Availability.of_pool` derives from reports, and other optional keys."""

    conditions: Required[list[ConditionStatus]]
    owner_judgement: str | None
    observed: bool
    session_addresses: list[str]
    health_check_spec: dict[str, str | int | bool]
    health_check: str
    service_probe: str
    outside: NotRequired[dict[str, str]]
    """Each edge's result for the public ports, unless it has seen them reached from outside."""
    service_expected_on: list[str]
    blocked_at: NotRequired[list[str]]
    """The independent edges at which a fault blocks the pool."""
    plans_left: NotRequired[int]
    """Only in the local status of an independent edge."""
    service_lost_on: list[str]
    via: NotRequired[list[str]]
    """The gateways that its manifest names, most preferred first."""
    lan: NotRequired[str]
    """The LAN or gateway that its manifest names."""
    allowed_gateways: NotRequired[list[str]]
    """The gateways that may hold the pool, unless all of its group may."""
    client_address_needs: str
    names: list[NameStatus]
    backend: str
    """The owner's `BackendState`, if a forward has a backup."""
    former_owners: list[FormerOwnerStatus]
    label: str
    optional: bool
    last_outage_ms: int
    spread: int
    """The number of shards that its manifest asks for, unless that is 1."""
    shards: list[PoolStatus]


class PoolStatus(PoolHealth):
    """One pool. An agent's own status has no `group`, and its `state` describes only that host.

    An active-active pool has `shards`, named POOL.0, POOL.1 and so on. Its `state` is their worst, `conditions` has
    each type that any of them has, and the other keys that they have too are those of shard 0.
    """

    name: str
    group: str | None
    state: str
    owner: str | None
    target: str | None
    standby: str | None
    epoch: int
    since: str | None
    cause: str
    prefixes: list[str]
    edges: dict[str, RouteStatus]
    last_move: MoveStatus | None
    superseded: SupersededPlan | None
    port_mappings: NotRequired[list[PortRuleStatus]]
    forwards: NotRequired[list[ForwardStatus]]
    outbound: NotRequired[list[OutboundStatus]]
    traffic: NotRequired[TrafficStatus | None]


class FaultStatus(TypedDict):
    """A `PathFault`. `kind` is its code."""

    kind: str
    detail: str
    prefixes: list[str]
    certain: bool
    fix: str
    mapping: NotRequired[str]
    subject: NotRequired[str]


class HostStatus(TypedDict):
    """What gateways and edges have in common. `agent` is the state of the heartbeat: fresh, stale or expired."""

    name: str
    group: str | None
    agent: str
    faults: NotRequired[list[FaultStatus]]
    unproven: NotRequired[list[str]]
    traffic: NotRequired[TrafficStatus | None]
    certificate_ends: NotRequired[str | None]
    certificate_expired: NotRequired[bool]
    """Both are from the last registration of an agent that is absent."""


class SyncStatus(TypedDict):
    """A `SyncReport`."""

    peers: dict[str, str]
    unencrypted: list[str]
    """Always empty."""


class GatewayStatus(HostStatus):
    """One gateway. `not_ready_codes` has a `NotReady` value for each message in `not_ready`.

    In a gateway's own status, the code of a failed precondition is its name.
    """

    ready: bool
    not_ready: list[str]
    not_ready_codes: NotRequired[list[str]]
    session: str
    probe: str
    judgement: str
    edges: dict[str, str]
    evidence: dict[str, str]
    drained: bool
    leaving: bool
    backup: NotRequired[bool]
    shutdown: NotRequired[str]
    """After a clean shutdown `stopped`, and then `starting` until an edge reaches it."""
    conntrack_sync: NotRequired[SyncStatus | None]
    carries: list[str]
    shards: NotRequired[list[str]]
    """Its shards of the active-active pools in `carries`."""
    lan: NotRequired[str]
    """The name of its LAN, if other gateways of its group are on another."""
    remaining_connections: NotRequired[int]
    """How many it still answers as a former owner of pools."""


class ObservationStatus(TypedDict):
    """A `GatewayObservation`: one gateway as one edge sees it."""

    session: str
    probe: str
    missed: int
    settled: bool
    full_size: str
    new_connections: NotRequired[str]
    reason: str
    family: str
    lossy: NotRequired[bool]
    congested: NotRequired[bool]
    awaited: NotRequired[bool]
    silent: NotRequired[str]
    unproven: NotRequired[list[str]]
    ipv4: NotRequired[ObservationStatus | None]
    ipv6: NotRequired[ObservationStatus | None]


class TunnelStatus(TypedDict):
    """A `TunnelTelemetry`."""

    rtt_ms: float | None
    jitter_ms: float | None
    loss_percent: float | None
    handshake_age_s: int | None
    bgp: str | None
    bfd: str | None
    source: NotRequired[str]


class ClientStatus(TypedDict):
    """An IPv4 address or IPv6 /64 with its connections. `limited`: some were refused in the last 30 s."""

    address: str
    open: int
    closed: int
    limited: bool


class PoolClientsStatus(TypedDict):
    """A pool's clients and conntrack entries on one edge."""

    clients: int
    entries: int
    busiest: list[ClientStatus]


class EdgeStatus(HostStatus):
    """One edge."""

    bird: str
    highest_epoch: int | None
    mtu: NotRequired[int]
    path_mtu: NotRequired[int]
    endpoint: NotRequired[str]
    independent: NotRequired[bool]
    """It is one of several edges that each fail over by themselves."""
    dead: NotRequired[bool]
    """With `independent`: it sends no heartbeat and its tunnels are silent, so the leader does not wait for it."""
    gateways: dict[str, ObservationStatus]
    problems: list[str]
    tunnels: NotRequired[dict[str, TunnelStatus]]
    clients: NotRequired[dict[str, PoolClientsStatus]]
    """By pool, for the busiest pools."""


class ServerStatus(TypedDict):
    """A `ServerRecord`."""

    name: str
    group: str
    state: str
    since: str | None
    cause: str
    faults: list[str]
    closed: list[str]
    drained: bool
    listed_in: list[str]
    ttl_s: int


class DaemonStatus(TypedDict):
    """An `AgentRecord`: a registered agent or orchestrator."""

    role: str
    name: str
    agent: str
    version: str
    certificate_ends: str | None
    manifests: str | None
    refuses: NotRequired[str]
    certificate_renews: NotRequired[bool]
    """Whether bgplb renews it."""


class OrchestratorStatus(TypedDict):
    """An orchestrator that is registered, or that disappeared without being removed."""

    name: str
    agent: str
    gone_since: str | None


class PolicyGroup(TypedDict):
    """The egress policies in one state, and the message of the first."""

    policies: list[str]
    message: str


class EgressStatus(TypedDict):
    """A summary of the egress policies. `unconfirmed` groups those that are not confirmed to work by state."""

    policies: int
    no_way_out: list[str]
    no_node: list[str]
    served: NotRequired[int]
    unconfirmed: NotRequired[dict[str, PolicyGroup]]


class WarningStatus(TypedDict):
    """A `HostWarning`. `kind` is its code."""

    host: str
    kind: str
    detail: str
    fix: str
    urgent: bool
    subject: NotRequired[str]


class AcknowledgementStatus(TypedDict):
    """The operator knows of these problems. Unless it is `urgent`, that covers them only while they are notes."""

    ids: list[str]
    urgent: bool
    until: str
    reason: str


class StoreStatus(TypedDict):
    """The etcd snapshot behind the document. `age_ms` is negative until a daemon has read etcd."""

    revision: int | None
    age_ms: int
    refusal: NotRequired[str]
    """The error with which etcd refuses this host's orchestrator, such as a full database."""
    generation: str | None


class EtcdStatus(TypedDict):
    """The number of etcd members, and those that do not answer."""

    members: int
    silent: list[str]
    voters: NotRequired[list[str]]
    """With several servers, the names of the voting members according to etcd."""


class _LanStatus(TypedDict):
    """A LAN of an EdgeGateway. One without gateways is remembered for their replacement."""

    name: str
    group: str
    gateways: list[str]
    networks: list[str]
    declared: bool


class RawStatus(TypedDict):
    """The status as a daemon serves it. An agent's has `machine` (`role` and `name`), and covers only its host.

    `problem_codes` has a `ReasonCode` for each message in `problems`. `instead` says why etcd was not the source.
    `unrenewed` names the daemons whose heartbeat is awaited after a start or stall; meanwhile the rest proves nothing.
    """

    schema: int
    machine: NotRequired[dict[str, str]]
    store: StoreStatus
    leader: dict[str, str | None] | None
    orchestrators: NotRequired[list[OrchestratorStatus]]
    agents: NotRequired[list[DaemonStatus]]
    pools: list[PoolStatus]
    gateways: list[GatewayStatus]
    edges: list[EdgeStatus]
    lans: NotRequired[list[_LanStatus]]
    tenants: NotRequired[EgressStatus]
    unrenewed: NotRequired[list[str]]
    unreadable_pools: NotRequired[list[str]]
    problems: NotRequired[list[str]]
    problem_codes: NotRequired[list[str]]
    warnings: NotRequired[list[WarningStatus]]
    notes: NotRequired[list[str]]
    acknowledged: NotRequired[list[AcknowledgementStatus]]
    etcd: NotRequired[EtcdStatus]
    instead: NotRequired[str]
    servers: NotRequired[list[ServerStatus]]
    without_etcd: NotRequired[bool]
    """It is the status of the edge in `machine`, to which the orchestrator on that host has added the `servers`."""


class IncidentStatus(TypedDict):
    """One of a verdict's reasons with its code, and the other reasons that follow from it."""

    code: str
    text: str
    consequences: list[str]


class ProblemStatus(TypedDict):
    """An incident's cause or, unless it is `urgent`, a note. It has an ID for each host or pool that it concerns."""

    ids: list[str]
    code: str
    text: str
    brief: str
    fix: str
    urgent: bool
    consequences: list[str]
    """The IDs of what follows from it."""
    acknowledged_until: NotRequired[str]
    acknowledged_because: NotRequired[str]


class Survival(TypedDict):
    """What is sure to outlast the loss of any one server: `everything`, `traffic`, `nothing`, or `unknown`."""

    survives: str
    text: str
    needed_for_traffic: list[str]
    needed_for_changes: list[str]


class Verdict(TypedDict):
    """The site's overall health. `reason_codes` has a `ReasonCode` or a pool condition's type for each of `reasons`."""

    word: str
    text: str
    cause: str
    reasons: list[str]
    reason_codes: list[str]
    incidents: list[IncidentStatus]
    notes: list[str]
    survival: NotRequired[Survival]
    problems: NotRequired[list[ProblemStatus]]


class Status(RawStatus):
    """The status with its verdict."""

    verdict: Verdict


_FromState = TypedDict("_FromState", {"from": str})


class Transition(_FromState):
    """A `HistoryEntry`. `begins` marks the first transition of a move or hold, whose cause applies to the rest."""

    seq: int
    to: str
    begins: bool
    event: str
    cause: str
    evidence: dict[str, str]
    epoch: int
    owner: str | None
    target: str | None
    at: str | None
    revision: int
    phases_ms: dict[str, float]
    move_reason: NotRequired[str]
