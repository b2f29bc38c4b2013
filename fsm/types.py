"""Shared enums and constants: pool states, gateway health, conditions and BFD profiles.

`bgplb status` imports this module, so it must not import the records, which are slow to load.
"""

from dataclasses import dataclass
from enum import StrEnum
from functools import lru_cache

from fsm.problems import CONDITIONS, Level

MAX_GATEWAYS = 255
"""A gateway's index is one octet of its tunnel address; the index plus one is the last octet of its probe address."""
MAX_EDGES = 64
"""An edge's index is its routing table's offset from `tables.first`; twice the index ends its tunnel address."""
MAX_CHECK_INTERVAL_S = 60
"""The longest time between two attempts of a health check."""

NAME_UNRESOLVED, NAME_OUTDATED, NAME_DISPUTED = "NameUnresolved", "NameOutdated", "NameDisputed"
"""Reasons of a pool's conditions that concern its backends' names."""
FILTERS_PENDING = "FiltersPending"
"""The condition that an edge forwards the pool's ports, but without their new lists and limits."""


class PoolState(StrEnum):
    """The states of a pool. `fsm.pool.states` gives each one's meaning, deadline, route and announcers."""

    PENDING = "Pending"
    ACTIVE_HEALTHY = "ActiveHealthy"
    FAILURE_DETECTED = "FailureDetected"
    WITHDRAWN = "Withdrawn"
    PEER_UPDATED = "PeerUpdated"
    STANDBY_ADVERTISING = "StandbyAdvertising"
    STRANDED = "Stranded"
    DRAINING = "Draining"
    HELD = "Held"
    IDLE = "Idle"
    TERMINATING = "Terminating"


class Session(StrEnum):
    """State of an edge's BGP and BFD session with a gateway."""

    UP = "up"
    """BGP Established and BFD Up."""
    DOWN = "down"
    """The session was up in the current BIRD process and then went down."""
    UNKNOWN = "unknown"
    """BIRD is unresponsive or just started, the session has never been up in it, or all sessions dropped at once."""


class Probe(StrEnum):
    """Result of the data-path probes of a gateway."""

    PASSING = "passing"
    DOUBTFUL = "doubtful"
    """The last probe that was due is unanswered, the one before was answered."""
    FAILING = "failing"
    """The last two probes went unanswered."""
    UNKNOWN = "unknown"
    """No probe has completed yet, or no live edge is probing."""


class Feature(StrEnum):
    """A gateway capability that only some pools need. A fault in it affects only those pools."""

    IPV4 = "ipv4"
    IPV6 = "ipv6"
    EGRESS = "egress"
    CONNTRACK_SYNC = "conntrack-sync"


@lru_cache(maxsize=16_384)
def family_of(prefixes: tuple[str, ...]) -> str:
    """The address family of these prefixes; empty if they are of both."""
    families = {Feature.IPV6 if ":" in prefix else Feature.IPV4 for prefix in prefixes}
    return families.pop() if len(families) == 1 else ""


class SyncState(StrEnum):
    """The state of conntrack sync with one peer."""

    OK = "ok"
    SYNCING = "syncing"
    """Connected, but the peer's table has not arrived in full yet."""
    LAGGING = "lagging"
    """Entries take seconds to be installed, or events were lost and the resync is not finished."""
    SILENT = "silent"
    """No authenticated connection."""
    FAILING = "failing"
    """The local kernel rejects replicas, usually because its table is full."""
    STOPPED = "stopped"
    """The local sync process is dead or stalled."""


class Heartbeat(StrEnum):
    """How long ago an agent's heartbeat committed in etcd, as the leader saw it."""

    FRESH = "fresh"
    STALE = "stale"
    EXPIRED = "expired"
    """The agent's etcd lease has expired."""


class NotReady(StrEnum):
    """Why a gateway cannot take a pool."""

    HEARTBEAT_LATE = "HeartbeatLate"
    PROBES_FAILING = "ProbesFailing"
    PROBES_SETTLING = "ProbesSettling"
    NO_REPORT = "NoReport"
    PRECONDITIONS = "PreconditionsUnmet"
    NO_EDGE = "NoEdge"
    SESSION_DOWN = "SessionDown"
    IMPAIRED = "Impaired"
    LAN_LOST = "LanLost"
    DRAINED = "Drained"
    SHUTTING_DOWN = "ShuttingDown"
    FLAPPING = "Flapping"
    HEALTH_CHECK = "HealthCheckNotPassing"
    NOT_FORWARDING = "NotForwarding"
    NOT_ALLOWED = "NotAllowed"
    UNSUPPORTED = "UnsupportedRelease"


class Impairment(StrEnum):
    """What the leader finds wrong with a gateway that passes small probes. Agents report a `Feature` instead."""

    PACKET_LOSS = "PacketLoss"
    CONGESTION = "Congestion"
    LARGE_PACKETS = "LargePacketsLost"
    NEW_CONNECTIONS = "NewConnectionsBlocked"
    NODE_NOT_READY = "NodeNotReady"
    NO_KUBE_PROXY = "NoKubeProxy"
    PODS_UNREACHABLE = "PodsUnreachable"
    EGRESS_PATH = "EgressPathBroken"


POOL_VERBS = ("drain", "move", "hold", "release", "accept")
GATEWAY_VERBS = ("gateway-drain", "gateway-undrain", "gateway-silence")
"""The operator's requests whose subject is a pool, and those whose subject is a gateway."""
END_CONNECTIONS_VERB = "end-connections"
"""Resets the connections that remain with former owners.

Its subject is a pool, a shard or a gateway, and its target, if any, the only former owner that is meant. A name that is
both a pool's and a gateway's means the gateway only if it is the target too.
"""
HANDOVER_VERB = "handover"
"""Makes its target, or any ready orchestrator, the leader. In the answer, subject and target are the old and the new.

An orchestrator that can take part has this among its capabilities.
"""
PING_VERB = "ping"
"""Precedes each request under the same key, and only shows that a leader is there."""
REQUEST_LIFETIME_S = 5.0
"""How long after it has answered the ping a leader may still carry out the request."""


class Health(StrEnum):
    """A gateway's health, combined from sessions, probes and heartbeats (docs/design/architecture.md)."""

    HEALTHY = "healthy"
    UNFIT = "unfit"
    DEAD = "dead"
    """The session is down and probes fail. Flap damping never delays this failover."""
    FLAP = "flap"
    """The session has been down for a while but probes pass; triggers a planned move."""
    IMPAIRED = "impaired"
    """Small probes pass but something else that clients need fails; triggers a planned move."""
    SUSPECT = "suspect"
    """Traffic flows, but the gateway's agent sends no heartbeats."""
    NONE = "none"
    """The evidence is inconclusive, so no pool moves."""


@dataclass(frozen=True, slots=True)
class Profile:
    """BFD and probe timers for the path from an edge to a gateway."""

    interval_ms: int
    multiplier: int
    probe_interval_ms: int


PROFILES = {
    "fast": Profile(interval_ms=50, multiplier=3, probe_interval_ms=50),
    "lan": Profile(interval_ms=10, multiplier=3, probe_interval_ms=10),
    "wan": Profile(interval_ms=300, multiplier=3, probe_interval_ms=300),
}
"""Named profiles: a cut link is noticed after interval x multiplier (RFC 5880 section 6.8.4)."""

PROBE_UNFIT_AFTER = 5
"""Unanswered probes in a row after which the probe alone makes a gateway unfit."""

STALE_AFTER_MS = 1000
"""Age of the last heartbeat from which an agent is stale, in milliseconds."""

PROBE_SETTLED_AFTER = 50
"""Replies, since the last outage or heavy loss, after which a gateway's path is good enough to be ready."""

ACCEPT_DEGRADED_AFTER_MS = 10_000
"""How long a new pool waits for a ready gateway, beyond the probes' settling time, before accepting a degraded one."""

SUSPECT_MOVE_AFTER_MS = 5000
"""How long a gateway is Suspect before `suspectAction: move` acts, in milliseconds."""

FLAP_MOVE_AFTER_MS = 5000
"""How long a session must be down, while probes pass, before the pool moves.

After a false BFD alarm the session returns within BIRD's timers of 1 to 2 s, and a second later after a BIRD restart.
If probes fail in the meantime, the gateway is declared dead immediately.
"""

SHARED_FAULT_GRACE_MS = 5000
"""How long a gateway keeps its pools after another one has recovered from an impairment that both had."""

PARTIAL_AFTER_MS = 500
"""How long edges must disagree about a gateway before that is reported. Any power cut makes them disagree briefly."""

PARTIAL_MOVE_AFTER_MS = 2000
"""How long only some edges must have lost the owner, with a ready standby, before the pool moves.

The move resets the connections through the other edges too, so it must be worth more than waiting out a short outage.
"""

MAX_REPORT_LAG_MS = 2000
"""How far an edge's report on its gateways may lag behind its reports on pools, when a write has to be repeated."""

DAMPING_WINDOW_MS = 60_000
DAMPING_FREE_MOVES = 3
DAMPING_INITIAL_MS = 1000
DAMPING_MAX_MS = 300_000


@dataclass(frozen=True, slots=True)
class Instant:
    """A point in time on the leader's monotonic clock and on the wall clock.

    `now_s` is CLOCK_BOOTTIME in seconds and is never compared with another host's. `wall_ms` is Unix time in
    milliseconds, for display, and is never used for a decision.
    """

    now_s: float
    wall_ms: int


MANUAL = "ManualFailover"
"""The type of the condition that marks a pool with manual failover. It is informational, not a fault."""
SINGLE_GATEWAY, SERVICE_ABSENT = "SingleGateway", "ServiceAbsent"
"""Conditions: the pool's group has one gateway; the pool's service was not set up on some gateways."""
FLOWS_UNPROTECTED = "FlowsUnprotected"
"""Condition: a failover would reset the pool's connections, because conntrack sync does not work."""
SERVICE_UNPROVEN, CHECK_BACKED_OFF = "ServiceUnproven", "CheckBackedOff"
"""Conditions that only the status has: a service cannot be proved to work; the check spares a rate limit."""
SERVICE_UNREACHABLE, NO_ANSWER = "ServiceUnreachable", "NoAnswer"
"""The condition that an edge's Service probe fails, and its reason if that of no other edge passes."""
FRAGMENTS_DROPPED = "FragmentsDropped"
"""The condition that the owner's CNI plugin cannot translate fragments."""
FINISHING = "FinishingConnections"
"""The condition that the pool has former owners, which `PoolRecord.finishing` lists."""
INFORMATIONAL_CONDITIONS = frozenset(code for code, problem in CONDITIONS.items() if problem.severity is Level.OK)
"""Conditions that describe how a pool was set up. They are not faults."""
SERVICE_DOWN, NO_ENDPOINTS = "ServiceDown", "NoLocalEndpoints"
"""Conditions: the pool's health check fails; the owner has no endpoint for any of the pool's Services."""
EDGE_DOWN, PATH_BLOCKED, FAMILY_DOWN = "EdgeDown", "PathBlocked", "FamilyDown"
ANSWERS_ONLY_CLIENTS = "AnswersOnlyClients"
"""A reason of ServiceDegraded: clients have overruled the check."""
NOT_MAPPED = "PortsNotMapped"
"""A reason of PathBlocked: an edge does not confirm the pool's port mappings or proxy entries."""
ON_BACKUP, WRONG_LAN = "OnBackup", "WrongLan"
"""The conditions that a pool uses a backup gateway, and that its owner is on another LAN than it may use."""
BACKEND_CONDITIONS = frozenset({"OnBackupBackend", "BackupBackendDown", "BackupBackendAbsent"})
"""The conditions that say which of a pool's two backends work."""
UNSERVED_CONDITIONS = frozenset(code for code, problem in CONDITIONS.items() if problem.blocks)
"""Conditions that mean an outage, whatever the pool's state."""
SERVER_DOWN, RESTORED, NOT_OBSERVED = "ServerDown", "Restored", "NotObserved"


STABLE = (PoolState.ACTIVE_HEALTHY, PoolState.IDLE)
"""The states in which a move ends, and from which the next can begin."""
SETTLED = frozenset({*STABLE, PoolState.HELD})
"""The states of a pool that rests with its owner."""
