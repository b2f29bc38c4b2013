"""Record types stored in etcd as JSON. Every record carries its schema version.

Field names are the wire format. A field may be added with a default; a changed meaning needs a new schema version.
`specs` holds accepted manifests and operator requests, `orders` the agents' desired state, `reports` their observed
state, and `machine` the leader's own state.
"""

lazy from fsm.records.desired import (
    EdgePool,
    EgressRoute,
    FailureDrill,
    GatewayEgress,
    NodePool,
    Plan,
    StandbyAnswer,
    Tunnel,
    TunnelConfig,
)
lazy from fsm.records.egress import PolicyTransition, RetiredRoute
lazy from fsm.records.machine import (
    Condition,
    DeletedPool,
    EdgeView,
    HistoryEntry,
    Identity,
    LeaderStatus,
    PoolRecord,
    ServiceChange,
)
lazy from fsm.records.reports import (
    TUNNEL_KNOWN,
    AgentRecord,
    Attachment,
    EdgePoolReport,
    EdgeReport,
    EgressReport,
    GatewayObservation,
    NodePoolReport,
    NodeReport,
    PathFault,
    Precondition,
)
lazy from fsm.records.schema import SCHEMA
lazy from fsm.records.specs import (
    EdgeGatewaySpec,
    EdgeSpec,
    EgressPolicySpec,
    GatewayDrain,
    HealthCheck,
    LabelRequirement,
    NetworkGatewaySpec,
    PoolSpec,
    Request,
    Reservation,
    TenantSlot,
)
lazy from fsm.records.sync import SyncPeer, SyncReport
