"""Records that agents write for the leader: registrations and observed state."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated

from fsm.records.backends import MAX_REPORTED_NAMES, BackendReport, NameAnswer
from fsm.records.cluster import ClusterReport, ReplacementReport
from fsm.records.desired import Plan
from fsm.records.egress import MAX_COLLISIONS, MAX_INHERITED_ROUTES, MAX_UNANSWERED, Collision, InnerClaim, PathResult
from fsm.records.finishing import MAX_FORMER_OWNERS, Remaining
from fsm.records.host import MAX_WARNINGS, HostWarning
from fsm.records.lans import LanEvidence
from fsm.records.limits import (
    CHECKED,
    Address,
    AtMost,
    Certificate,
    Checked,
    Duration,
    KeepFirst,
    Locator,
    Name,
    Number,
    Prefix,
    PublicKey,
    Sid,
    Text,
    Timestamp,
    one_of,
)
from fsm.records.schema import SCHEMA
from fsm.records.service_probes import ServiceProbeResult
from fsm.records.sync import SyncReport
from fsm.types import Probe, Session


@dataclass(frozen=True, slots=True)
class CheckBasis:
    """Qualifies `NodePoolReport.service`. The defaults describe a check that speaks for itself."""

    overruled: Text = ""
    """The error of a check that counts as passing because the service is answering clients."""
    unproven: Text = ""
    """A UDP target that has replied neither to the check nor to a client."""
    backed_off: Text = ""
    """A target that is checked only now and then, because its host has rejected the checks."""
    tentative: bool = False
    """A gateway that has backed off is no comparison: the result is too new, or clients have used up a rate limit."""
    filtered: bool = False
    """The pool's health check fails because its connections are dropped or rejected, as by a network policy."""
    unsettled: bool = False
    """The application has only just begun to fail or to recover, and other gateways may not have asked it since."""
    shared: bool = False
    """The application that fails is on another host, where all gateways of this LAN reach the same one."""
    application: bool = False
    """The port is open, and the application behind it fails."""

    def __or__(self, other: CheckBasis) -> CheckBasis:
        return CheckBasis(
            self.overruled or other.overruled,
            self.unproven or other.unproven,
            self.backed_off or other.backed_off,
            self.tentative or other.tentative,
            self.filtered or other.filtered,
            self.unsettled or other.unsettled,
            self.shared or other.shared,
            self.application or other.application,
        )


PLAIN = CheckBasis()


@dataclass(frozen=True, slots=True)
class AgentRecord:
    """The registration of a running agent or orchestrator, bound to its etcd lease.

    `lan_address`: a gateway's address on the cluster LAN.
    `generation`: the store generation that the agent follows.
    `refuses`: why the agent does not follow this store; empty if it does.
    `highest_epoch`: the highest epoch that an edge had accepted, or held in a plan, when it registered.
    `incarnation`: changes when an edge loses its saved state. The edge then ignores commands written earlier.
    `certificate_ends_ms`: the Unix time at which its etcd client certificate expires; 0 without a certificate.
    `manifests`: a digest of an orchestrator's manifest directory; empty if it has no readable one.
    """

    name: Name
    role: Name
    instance: Name
    version: Text
    public_key: PublicKey = ""
    lan_address: Address = ""
    capabilities: Annotated[tuple[Text, ...], KeepFirst(32)] = ()
    generation: Name = ""
    refuses: Text = ""
    highest_epoch: Number = 0
    incarnation: Name = ""
    certificate_ends_ms: Timestamp = 0
    manifests: Name = ""
    schema: int = SCHEMA
    sync_certificate: Certificate = ""
    """A gateway's TLS certificate for conntrack sync, DER in base64."""
    warnings: Annotated[tuple[Checked[HostWarning], ...], AtMost(MAX_WARNINGS)] = ()

    @property
    def kept_state(self) -> bool:
        """Whether the edge ignores no earlier commands. Its `incarnation` is INSTANCE@FIRST_ACCEPTED_REVISION."""
        return self.incarnation.partition("@")[2] == "0"


@dataclass(frozen=True, slots=True)
class DuplicateReport:
    """A host that waits because another one is registered under its name.

    Stored in etcd under `observed/ROLE/NAME/duplicate`.
    """

    hostname: Name
    address: Address = ""
    schema: int = SCHEMA


def _not_split(part: GatewayObservation) -> GatewayObservation:
    if part.ipv4 or part.ipv6:
        raise ValueError("must not be split by address family again")
    return part


@dataclass(frozen=True, slots=True)
class GatewayObservation:
    """One gateway's health as observed by an edge.

    `missed` counts lost probes, but stays 0 until there are enough to make the gateway unfit. Probe results are the
    worst across the address families in use; if the families differ, `family` names the one reported.
    """

    session: Annotated[str, one_of(Session)] = "unknown"
    probe: Annotated[str, one_of(Probe)] = "unknown"
    missed: Number = 0
    settled: bool = False
    full_size: Annotated[str, one_of(Probe)] = "unknown"
    new_connections: Annotated[str, one_of(Probe)] = "unknown"
    """The result of probing with a new TCP connection: a firewall may pass only established ones."""
    reason: Text = ""
    family: Name = ""
    lossy: bool = False
    """At least 10% of packets are lost intermittently, so an unanswered probe does not mean the gateway is dead."""
    congested: bool = False
    """The path is saturated, which explains packet loss and a dropped session."""
    awaited: bool = False
    """The gateway went silent together with all others and has a grace period to return with them."""
    ipv4: Annotated[GatewayObservation, _not_split, CHECKED] | None = None
    ipv6: Annotated[GatewayObservation, _not_split, CHECKED] | None = None
    """The observation for a single address family, where it differs from the combined one."""
    unproven: Annotated[tuple[Name, ...], AtMost(255)] = ()
    """If its path is impaired, the other gateways that have not passed the same probe since it began to fail it."""
    silent: Text = ""
    """The evidence of `fsm.health.silence`, such as "for 60 ms while gw-b answered 3 probes"."""

    def for_family(self, family: str) -> GatewayObservation:
        """Return the gateway's observed health for `family` (`ipv4` or `ipv6`); for both if `family` is empty."""
        return {"ipv4": self.ipv4, "ipv6": self.ipv6}.get(family) or self


@dataclass(frozen=True, slots=True)
class PathFault:
    """A fault in a host's packet forwarding.

    The leader moves no pool because of one, since outside traffic could trigger it. An agent may act on its own: an
    egress gateway whose rules drop tenants' connections fails their probes (`without_probes`), and so loses the pool.
    """

    kind: Name
    """A key of `fsm.problems.FAULTS`, such as `dropped` or `misrouted`."""
    detail: Text
    """What happens to the packets, with the chain, rule or interface that causes it."""
    prefixes: Annotated[tuple[Prefix, ...], AtMost(64)] = ()
    """The affected destinations; empty for all pools. `::/0` means all of IPv6."""
    certain: bool = True
    """Whether clients of these prefixes are known to get no service through this host."""
    fix: Text = ""
    """The command or setting that removes the cause."""
    mapping: Text = ""
    """The `label` of the port mapping that the edge declines, if that is the fault."""
    subject: Text = ""
    """What is affected. With `kind`, it identifies a fault across firewall reloads, which change `detail`."""


@dataclass(frozen=True, slots=True)
class EdgeReport:
    """An edge's own health and its observations of each gateway.

    Stored in etcd under `observed/edge/NAME/base`.
    """

    instance: Name
    gateways: Annotated[Mapping[Name, Checked[GatewayObservation]], AtMost(255)] = field(default_factory=dict)
    bird: Name = "unknown"
    highest_epoch: Number = 0
    problems: Annotated[tuple[Text, ...], KeepFirst(20)] = ()
    schema: int = SCHEMA
    faults: Annotated[tuple[Checked[PathFault], ...], AtMost(16)] = ()
    path_mtus: Annotated[Mapping[Name, Number], AtMost(255)] = field(default_factory=dict)
    """The proven MTU of the tunnel to each gateway, with `tunnel.maxMtu`."""
    too_big: Annotated[tuple[Prefix, ...], AtMost(64)] = ()
    """Pool addresses, as prefixes, whose UDP datagrams it has repeatedly dropped for their size."""
    awaits_leader: bool = False
    """It has lost the owner of a pool with `fallback` plans, and executes them unless a leader answers."""


@dataclass(frozen=True, slots=True)
class EdgePoolReport:
    """A pool's state on an edge, as read back from the kernel.

    `withdrawn`: the route points at no gateway other than `owner`.
    `installed`: both AllowedIPs and the route point at `owner`.

    Stored in etcd under `observed/edge/NAME/pool/POOL`.
    """

    epoch: Number
    owner: Name | None
    withdrawn: bool = False
    installed: bool = False
    removed: bool = False
    lingering: bool = False
    """After a planned move, replies from the old gateway are still accepted."""
    announced_by: Annotated[tuple[Name, ...], AtMost(255)] = ()
    executed_plan: Number | None = None
    """The epoch of the failover plan that the edge executed on its own; cleared by the leader's next command."""
    armed_plan: Number | None = None
    """The epoch of the plan that the edge would execute next."""
    revision: Number = 0
    """The etcd revision of the command in force, which distinguishes commands with the same epoch."""
    carried_out: Annotated[tuple[Checked[Plan], ...], AtMost(16)] = ()
    """The latest plans that the edge executed on its own, newest last. New commands do not clear them."""
    left: Checked[GatewayObservation] | None = None
    """The old owner's health when the edge last executed a plan: the evidence for that failover."""
    phases_ms: Annotated[Mapping[Name, Duration], AtMost(16)] = field(default_factory=dict)
    outage_estimate_ms: Duration | None = None
    """The outage at the last change of owner; None until probes are answered again, 0 if there was no outage."""
    needs_above: Number = 0
    """The epoch that a command must exceed because another pool held one of the prefixes under it; 0 if none."""
    error: Text = ""
    schema: int = SCHEMA
    mapped: Name = ""
    """The `forwarding.digest` of the port mappings and proxy setting that the edge applies."""
    service_probe: Checked[ServiceProbeResult] | None = None
    """Whether the command's `service_targets` answer through `owner`."""
    unfiltered: Name = ""
    """`mapped` without the lists and limits. It shows that the ports are still forwarded while those change."""
    outside: Name = ""
    """The `Outside` result of its port mappings."""
    remaining: Annotated[tuple[Checked[Remaining], ...], AtMost(MAX_FORMER_OWNERS)] = ()
    """One for each of the command's former owners whose connections the edge has counted."""
    detoured: Annotated[tuple[Checked[Remaining], ...], AtMost(MAX_FORMER_OWNERS)] = ()
    """The connections that standbys have kept from a detour, until the command lists those as former owners."""


TUNNEL_KNOWN = "tunnel-known"
"""The name of the precondition that holds while a gateway has a tunnel assigned to it."""


@dataclass(frozen=True, slots=True)
class Precondition:
    """The result of one local check that a gateway must pass to carry traffic."""

    name: Name
    ok: bool
    detail: Text = ""
    feature: Name = ""
    """The `Feature` that depends on it; empty if every pool does."""


@dataclass(frozen=True, slots=True)
class EdgeView:
    """The edges that a gateway reaches, and those that it has lost although its own uplink works."""

    reached: Annotated[tuple[Name, ...], AtMost(64)] = ()
    lost: Annotated[tuple[Name, ...], AtMost(64)] = ()
    down_services: Annotated[tuple[Name, ...], AtMost(64)] = ()
    """The pools whose health check fails on it. They are sent only through the tunnels, for a server without etcd."""


@dataclass(frozen=True, slots=True)
class NodeReport:
    """A gateway's self-reported health.

    `lan_targets`, `lan_reached`: how many cluster LAN nodes it probes, and how many reply.
    `lan_answering`: the addresses of some of the nodes that reply.
    `lan_missed`: if none replies, the probe targets named in its configuration.

    Stored in etcd under `observed/node/NAME/base`.
    """

    instance: Name
    ready: bool
    preconditions: Annotated[tuple[Checked[Precondition], ...], AtMost(64)] = ()
    lan_targets: Number = 0
    lan_reached: Number = 0
    leaving: bool = False
    problems: Annotated[tuple[Text, ...], KeepFirst(20)] = ()
    lan_answering: Annotated[tuple[Address, ...], AtMost(64)] = ()
    lan_missed: Annotated[tuple[Address, ...], AtMost(64)] = ()
    lacking: Annotated[tuple[Text, ...], KeepFirst(8)] = ()
    """Self-reported impairments that affect clients."""
    schema: int = SCHEMA
    faults: Annotated[tuple[Checked[PathFault], ...], AtMost(16)] = ()
    lacking_features: Annotated[Mapping[Name, Name], AtMost(8)] = field(default_factory=dict)
    """For the entries of `lacking` that concern only one `Feature`, that feature."""
    silent_edges: Annotated[tuple[Name, ...], AtMost(64)] = ()
    """Edges from which nothing arrives through the tunnel."""
    sync: Checked[SyncReport] | None = None
    """Conntrack sync with its peers; None if no pool needs it, and from versions that do not report it."""
    handshakes_ms: Annotated[Mapping[Name, Timestamp], AtMost(64)] = field(default_factory=dict)
    """The Unix time of the last WireGuard handshake, for each edge with which there is a session."""
    standby_query: Name = ""
    """Set while the agent waits for a `StandbyAnswer`; unique to its process."""
    cluster: Checked[ClusterReport] | None = None
    """Its kube-proxy and its path to pods; None outside Kubernetes, and from versions that do not report them."""
    replacement: Checked[ReplacementReport] | None = None
    """What it has instead of kube-proxy; None in the same cases."""
    too_big: Annotated[tuple[Prefix, ...], AtMost(64)] = ()
    """As in `EdgeReport`."""
    edges: Checked[EdgeView] | None = None
    """None with one edge, and from versions that do not report it."""
    lan: Checked[LanEvidence] | None = None
    goes_down: bool = False
    """It is `leaving`, and its tunnels end within seconds."""
    ends_connections: bool = False
    """It `goes_down`, and the time for short requests is over: the connections that remain with it are to be reset."""


@dataclass(frozen=True, slots=True)
class Attachment:
    """A tenant network attached to a compute node. Return traffic is sent to the SRv6 segment `sid`."""

    vpc: Name
    name: Name
    sid: Sid
    route: Name = ""
    """The `route_id` of the policy route in its VRF; empty if there is none."""
    error: Text = ""
    """Why the attachment cannot carry traffic. A route with an error is not confirmed."""
    limited: Number = 0
    """The connection limit, if it has recently dropped packets; otherwise 0."""


@dataclass(frozen=True, slots=True)
class EgressReport:
    """A compute node's report of its attached tenant networks and its own SRv6 address.

    `crowded`: on a gateway, a public address that is running out of SNAT ports.

    Stored in etcd under `observed/node/NAME/egress/node`.
    """

    attachments: Annotated[tuple[Checked[Attachment], ...], AtMost(4096)] = ()
    crowded: Text = ""
    srv6_address: Address = ""
    schema: int = SCHEMA
    error: Text = ""
    """A fault that affects all attachments of the node."""
    locator: Locator = ""
    """The node's own locator."""
    flushing: bool = False
    """Whether conntrack entries of removed routes have yet to be deleted."""
    flushed: Annotated[Mapping[Name, Number], AtMost(1024)] = field(default_factory=dict)
    """On a gateway, by NetworkGateway, the `GatewayEgress.release` up to which it has no routes or translations."""
    paths: Annotated[tuple[Checked[PathResult], ...], AtMost(512)] | None = None
    """The results of its path probes; None if it has none that count."""
    unchecked: Text = ""
    """Why its probes do not count."""
    over_limit: Annotated[tuple[Text, ...], KeepFirst(64)] = ()
    """On a gateway, the policies that exceed a connection limit which is not enforced."""
    unanswered: Annotated[tuple[Text, ...], KeepFirst(MAX_UNANSWERED)] = ()
    """On a compute node, the tenants' inner addresses that get no replies although its path probes' addresses do."""
    generation: Name = ""
    """The generation of the store that this report is for. Empty while the agent knows none."""
    outdated: bool = False
    """Whether the host still uses desired state of another generation."""
    inherited: Checked[InnerClaim] | None = None
    """On a gateway, the inner addresses that other generations had allocated."""
    inherited_routes: Annotated[Mapping[Name, Prefix], AtMost(MAX_INHERITED_ROUTES)] = field(default_factory=dict)
    """On a compute node, the first inner address of each route from another generation, by `tenant_id`."""
    collisions: Annotated[tuple[Checked[Collision], ...], AtMost(MAX_COLLISIONS)] = ()
    """Those that this host's source NAT has recently caused."""


@dataclass(frozen=True, slots=True)
class NodePoolReport:
    """A pool's state on a gateway.

    `announcing`: BIRD exports the pool's prefixes.
    `answers`: the routing rules and tables of the return path are in place.
    `serves`: the value of `NodePool.serves` that has been applied; None if the agent does not report it.

    Stored in etcd under `observed/node/NAME/pool/POOL`.
    """

    epoch: Number
    announcing: bool
    answers: bool
    error: Text = ""
    serves: Number | None = None
    schema: int = SCHEMA
    service: Annotated[str, one_of(Probe)] = "unknown"
    """The result of the pool's health check on this gateway, as a `Probe` value."""
    service_error: Text = ""
    forwarded: Name = ""
    """The `forwarding.digest` of the forwards that `service` covers."""
    service_basis: Checked[CheckBasis] | None = None
    """None for a plain result, which keeps most reports small."""
    backends: Checked[BackendReport] | None = None
    """None unless a forward has a backup."""
    names: Annotated[tuple[Checked[NameAnswer], ...], AtMost(MAX_REPORTED_NAMES)] = ()
    """The forwards' host names that the gateway has looked up."""

    @property
    def basis(self) -> CheckBasis:
        return self.service_basis or PLAIN
