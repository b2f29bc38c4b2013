"""The leader's persistent state: pool state machines, their history, known agents and current problems."""

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from operator import attrgetter
from typing import Annotated

from fsm.keys import MachineId
from fsm.records.backends import BackendStatus, NameChange
from fsm.records.desired import Plan
from fsm.records.finishing import Finishing
from fsm.records.lans import Home
from fsm.records.limits import Address, Certificate, PublicKey, Timestamp, one_of
from fsm.records.outages import Uptime
from fsm.records.schema import SCHEMA
from fsm.types import PoolState


@dataclass(frozen=True, slots=True)
class Identity:
    """An agent's WireGuard public key and LAN address, kept after its lease expires so that its tunnel stays up."""

    role: str
    name: str
    public_key: PublicKey
    lan_address: Address = ""
    schema: int = SCHEMA
    sync_certificate: Certificate = ""
    supports_shards: bool = False
    lacks_egress: bool = False
    certificate_ends_ms: Timestamp = 0
    """As in its last registration."""
    tells_lan: bool = False
    version: str = ""
    """As in its last registration; empty if that is not known."""


@dataclass(frozen=True, slots=True)
class LeaderStatus:
    """The leader's in-memory status, published for other readers of the store.

    `problems`: rejected manifests and unreadable records.
    `orchestrators`: for each known orchestrator, the Unix time in milliseconds at which it vanished; 0 if it is up.
    `restless`: gateways that look ready but are excluded as standbys because they flap.
    `shutdowns`: the `Shutdown` phase of each gateway that was shut down cleanly and is not back yet.
    `applied_manifests`: the digests of the folders that leaders have applied, ending with that of `applied_by`.

    Stored in etcd under `spec/Notes/leader`.
    """

    problems: tuple[str, ...] = ()
    orchestrators: Mapping[str, int] = field(default_factory=dict)
    restless: tuple[str, ...] = ()
    schema: int = SCHEMA
    shutdowns: Mapping[str, str] = field(default_factory=dict)
    applied_manifests: tuple[str, ...] = ()
    applied_by: str = ""


@dataclass(frozen=True, slots=True)
class EdgeView:
    """The last known state of a pool at one edge.

    `incarnation` is an ID that changes when the edge loses its saved state; this is the value for which the pool's
    current epoch was issued. `any_incarnation` marks an epoch that was just allocated and so is valid for whichever
    the edge has now. `fsm.pool.conditions.update_status` records that one and clears the mark before the commit.
    """

    epoch: int = 0
    owner: str | None = None
    phase: str = "unknown"
    incarnation: str = ""
    any_incarnation: bool = False


@dataclass(frozen=True, slots=True)
class Condition:
    """A Kubernetes-style status condition. Only true conditions are listed."""

    type: str
    reason: str
    message: str = ""


@dataclass(frozen=True, slots=True)
class ServiceChange:
    """A pool's service went down, or came `up`, at the Unix time `at_ms`."""

    up: bool
    at_ms: int
    cause: str = ""


@dataclass(frozen=True, slots=True)
class PoolRecord:
    """The persistent state of one pool's state machine.

    `owner`: the gateway that holds the pool, until a move to `target` takes effect.
    `epoch`: that of the latest ownership change.
    `base_epoch`: the epoch that the edges still use while a planned move is being prepared.
    `addresses`: the prefixes for which the epoch was allocated.
    `retries`: deadlines missed during this move; each doubles the next deadline.
    `term`: the revision at which the election key named `leader`.
    `deadline_s` and `moves_s` use that leader's clock and are valid only in that term. `since_ms` is Unix time, for
    display.

    Stored in etcd under `machines/TYPE/NAME`.
    """

    name: str
    state: Annotated[str, one_of(PoolState)]
    owner: str | None = None
    target: str | None = None
    previous: str | None = None
    standby: str | None = None
    epoch: int = 0
    base_epoch: int = 0
    switched: bool = False
    plan: tuple[Plan, ...] = ()
    edges: Mapping[str, EdgeView] = field(default_factory=dict)
    since_ms: int = 0
    deadline_s: float | None = None
    retries: int = 0
    moves_s: tuple[float, ...] = ()
    backoff_ms: int = 0
    leader: str = ""
    term: int = 0
    held_from: Annotated[str, one_of(PoolState)] | None = None
    hold_request: str = ""
    announce: bool = True
    addresses: tuple[str, ...] = ()
    cause: str = ""
    evidence: Mapping[str, str] = field(default_factory=dict)
    conditions: tuple[Condition, ...] = ()
    seq: int = 0
    last_move: Mapping[str, str | float | int | Mapping[str, str]] = field(default_factory=dict)
    """`from`, `to`, `epoch`, `event`, `cause`, `evidence`, `started_ms`, and times such as `outage_estimate_ms`."""
    plans_told: tuple[int, ...] = ()
    """Epochs of the latest failover plans recorded in the history, ascending. Older plans are never recorded again."""
    makeshift: str = ""
    """The gateway that took over as a last resort without being ready; cleared once it is ready."""
    superseded: Mapping[str, str | int] = field(default_factory=dict)
    """The last plan that an edge executed after it was superseded: `epoch`, `target`, `edge`, `by_epoch`, `at_ms`."""
    type: str = "pool"
    schema: int = SCHEMA
    service_passed_on: tuple[str, ...] = ()
    """The gateways on which the pool's health check has passed; see `fsm.health.standby`."""
    service_id: str = ""
    """A hash of the targets to which `service_passed_on` applies; empty if the pool has no health check."""
    had_second_node: bool = False
    """The pool's gateways are Kubernetes Nodes, and there have been at least two."""
    service_changes: tuple[ServiceChange, ...] = ()
    """The latest changes, oldest first; see `fsm.pool.backend_history`."""
    move_reason: str = ""
    """The `MoveReason` of `last_move`."""
    uptime: Uptime | None = None
    """None until the pool is first served; see `fsm.pool.outages`."""
    placement_key: str = ""
    """What it shares with the other pools of its backend, once it has been with them; see `fsm.pool.affinity`."""
    placement_host: str = ""
    """The host of that backend. After a change of target it is the old one, until the pool has joined the others."""
    reserve: tuple[Plan, ...] = ()
    """Plans that continue `plan`, for several edges. They count only as far as they follow from `epoch`."""
    home: Home | None = None
    """None if it was written by a release that knows no LANs."""
    backends: BackendStatus | None = None
    """None unless a forward has or had a backup; see `fsm.backend.leader`."""
    name_changes: tuple[NameChange, ...] = ()
    """The latest addresses of the forwards' host names, oldest first; see `fsm.pool.backend_history`."""
    finishing: tuple[Finishing, ...] = ()
    """The former owners that still answer their open connections, oldest first; see `fsm.pool.finishing`."""
    unreplicated: bool = False
    """IPVS or eBPF translates its connections, as its owner last reported, so that no other gateway knows them."""
    unfit_standbys: tuple[str, ...] = ()
    """The targets of its plans that are better than a dead owner, but too poor for a detour on a guess."""

    @property
    def id(self) -> MachineId:
        """The identifier of this record's state machine."""
        return MachineId(self.type, self.name)

    def updated(self, **changes: object) -> PoolRecord:
        """Return a copy with these fields changed, like `dataclasses.replace` but faster: a failover makes a dozen."""
        values = list(_pool_values(self))
        for name, value in changes.items():
            values[_POOL_FIELDS[name]] = value
        return PoolRecord(*values)


_POOL_FIELDS = {each.name: index for index, each in enumerate(fields(PoolRecord))}
_pool_values = attrgetter(*_POOL_FIELDS)


@dataclass(frozen=True, slots=True)
class HistoryEntry:
    """One state transition in a pool's history.

    Stored in etcd under `history/TYPE/NAME/SEQ`.
    """

    seq: int
    from_state: str
    to_state: str
    event: str
    cause: str
    evidence: Mapping[str, str]
    epoch: int
    owner: str | None
    target: str | None
    at_ms: int
    phases_ms: Mapping[str, float] = field(default_factory=dict)
    schema: int = SCHEMA
    move_reason: str = ""
    """The `MoveReason` of the move that this transition begins."""


@dataclass(frozen=True, slots=True)
class DeletedPool:
    """A tombstone that points to the history of a deleted pool.

    `seq` is the pool's last history entry. The history is removed at `expires_ms`, in Unix time.

    Stored in etcd under `spec/DeletedPool/NAME.SEQ`.
    """

    name: str
    seq: int
    expires_ms: int
    schema: int = SCHEMA
    outages: int = 0
    """The pool's `Uptime.count`."""
