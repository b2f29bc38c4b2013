"""Builds the agents' Prometheus metrics from plain values at scrape time.

Names follow the Prometheus conventions: base units, and `_total` for counters. Each help text names the source of its
value: kernel state, desired state or a probe.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice

from prometheus_client.core import Metric

from dataplane.host.traffic import Traffic
from dataplane.sync.control import SyncStatus
from fsm.fence import FenceState
from fsm.records import EdgePoolReport, EdgeReport, NodePoolReport, NodeReport
from fsm.records.egress import PathResult
from fsm.records.telemetry import BfdState, BgpState, TunnelTelemetry
from fsm.types import Probe, family_of
from orchestrator.agent.meter import EdgeReadings, NodeReadings, TrafficReadings, has_measurements
from orchestrator.egress.state import MAX_SNAT_PORTS
from orchestrator.process.exposition import Labels, Samples, Series, counter, gauge

SESSION_STATES = ("up", "down", "unknown")
PROBE_STATES = ("passing", "doubtful", "failing", "unknown")
PHASES = ("detect", "order", "withdraw", "peer_move")

POOL_BATCH_SIZE = 50
"""Pools per batch. Metrics are built in batches so that thousands of pools do not block the event loop."""

type Batch[T] = Sequence[tuple[str, T]]
"""A batch of (pool name, report) pairs."""


class CountingLog:
    """Wraps a log function and counts its calls by event name, for use in metrics."""

    def __init__(self, log: Callable[..., None]) -> None:
        self._log = log
        self.counts: Counter[str] = Counter()

    def __call__(self, event: str, **fields: object) -> None:
        self.counts[event] += 1
        self._log(event, **fields)


@dataclass(frozen=True, slots=True)
class StoreSessionStats:
    """`heartbeat_age_s` is the age of the last written heartbeat, or None without one."""

    heartbeat_age_s: float | None = None
    refused: bool = False
    stalls: int = 0
    problems: int = 0


@dataclass(frozen=True, slots=True)
class EdgeSnapshot:
    store_session: StoreSessionStats = StoreSessionStats()
    readings: EdgeReadings = field(default_factory=lambda: EdgeReadings(FenceState(), {}, 0))
    report: EdgeReport | None = None
    pools: Iterable[Batch[EdgePoolReport]] = ((),)
    event_counts: Mapping[str, int] = field(default_factory=dict)
    traffic: TrafficReadings = field(default_factory=TrafficReadings)
    tunnels: Mapping[str, TunnelTelemetry] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class NodeSnapshot:
    store_session: StoreSessionStats = StoreSessionStats()
    report: NodeReport | None = None
    pools: Iterable[Batch[NodePoolReport]] = ((),)
    readings: NodeReadings = field(default_factory=lambda: NodeReadings({}, 0))
    conntrack_sync: SyncStatus | None = None
    tenants: Mapping[Labels, Traffic] = field(default_factory=dict)
    """Counters of each tenant-facing interface, keyed by (VPC, attachment)."""
    traffic: TrafficReadings = field(default_factory=TrafficReadings)
    limits: Mapping[Labels, tuple[int, int]] = field(default_factory=dict)
    """Each limited tenant's connection limit and dropped packets, keyed like `tenants`."""
    paths: Sequence[PathResult] = ()


def one_hot(states: Mapping[str, str], choices: Labels) -> Samples:
    """Return a sample for each name in `states` and each of `choices`: 1 for its current state, 0 for the others."""
    return [((name, state), float(state == current)) for name, current in sorted(states.items()) for state in choices]


def store_session_metrics(stats: StoreSessionStats) -> Iterator[Metric]:
    yield gauge(
        "store_silent_seconds",
        "Time since this agent last wrote its heartbeat to etcd; 0 while it is idle",
        value=stats.heartbeat_age_s,
    )
    yield gauge(
        "store_refused",
        "1 while this daemon refuses etcd because it was restored, emptied or replaced",
        value=stats.refused,
    )
    yield counter(
        "standstills",
        "Times this process detected that it had stalled and reloaded its desired state",
        value=stats.stalls,
    )
    yield gauge("problems", "Number of active problems on this agent; its log has the details", value=stats.problems)


def edge_metrics(snapshot: EdgeSnapshot) -> Iterator[Metric]:
    yield from store_session_metrics(snapshot.store_session)
    yield from _gateway_health_metrics(snapshot)
    yield from _tunnel_metrics(snapshot.tunnels)
    yield from _traffic_metrics("edge", snapshot.traffic)
    fence, counts = snapshot.readings.fence, snapshot.event_counts
    yield gauge("fence_highest_epoch", "Highest epoch that this edge has accepted", value=fence.highest_epoch)
    yield counter(
        "commands_refused",
        "Commands that this edge refused because their epoch was too old",
        value=counts.get("command refused", 0),
    )
    yield counter(
        "plans_executed",
        "Failovers that this edge executed without the leader, one per pool",
        value=counts.get("plan carried out", 0),
    )
    yield counter(
        "detours",
        "Times this edge sent a silent owner's new connections to a standby, ahead of a failover or in place of one",
        value=counts.get("detour began", 0),
    )
    yield counter(
        "route_event_overruns",
        "Times the kernel dropped route events, so that the whole table was read again",
        value=snapshot.readings.overruns,
    )
    for pools in snapshot.pools:
        yield from _edge_pool_metrics(pools)
        yield gauge(
            "edge_pool_reachable",
            "0 if the probes through the pool's owner fail for an address family that the pool uses",
            ("pool",),
            _reachable(snapshot, pools),
        )


def _reachable(snapshot: EdgeSnapshot, pools: Batch[EdgePoolReport]) -> Samples:
    gateways = snapshot.report.gateways if snapshot.report else {}
    for name, report in pools:
        observed, accepted = gateways.get(report.owner or ""), snapshot.readings.fence.pools.get(name)
        if observed is not None and accepted is not None:
            yield (name,), observed.for_family(family_of(accepted.command.prefixes)).probe != "failing"


def _edge_pool_metrics(pools: Batch[EdgePoolReport]) -> Iterator[Metric]:
    per_pool = Series("pool", pools).gauge
    yield per_pool("edge_pool_epoch", "Epoch of the command that this edge follows for the pool", lambda r: r.epoch)
    yield gauge(
        "edge_pool_owner",
        "1 for the gateway that should get the pool's traffic from this edge",
        ("pool", "gateway"),
        [((name, report.owner), 1) for name, report in pools if report.owner],
    )
    yield per_pool(
        "edge_pool_installed",
        "1 if the kernel's route and WireGuard's AllowedIPs lead to that gateway",
        lambda r: r.installed,
    )
    yield per_pool(
        "edge_pool_plan_armed", "1 while this edge can fail the pool over by itself", lambda r: r.armed_plan is not None
    )
    yield gauge(
        "edge_pool_last_move_seconds",
        "Duration of each phase of the pool's last move: detect the failure, decide, fence the old owner, set up "
        "the new one",
        ("pool", "phase"),
        [((n, p), r.phases_ms[p] / 1000) for n, r in pools for p in PHASES if p in r.phases_ms],
    )


def _gateway_health_metrics(snapshot: EdgeSnapshot) -> Iterator[Metric]:
    report = snapshot.report or EdgeReport("")
    observed, probes = sorted(report.gateways.items()), sorted(snapshot.readings.probes.items())
    probed = [(name, probe) for name, probe in probes if probe is not None]
    per_probe = Series("gateway", probed).gauge
    per_window = Series("gateway", ((name, probe.stats) for name, probe in probed if has_measurements(probe))).gauge
    yield gauge("bird_up", "1 if bgplb's BIRD responds", value=report.bird == "up")
    yield gauge(
        "session",
        "1 for the current state of the session with a gateway (up: BGP Established and BFD Up)",
        ("gateway", "word"),
        one_hot({name: observation.session for name, observation in observed}, SESSION_STATES),
    )
    yield gauge(
        "probe",
        "1 for the current result of the probes through a gateway's forwarding path",
        ("gateway", "word"),
        one_hot({name: probe.status for name, probe in probed}, PROBE_STATES),
    )
    yield gauge(
        "probe_full_size",
        "1 for the current result of the full-size probes, which must not be fragmented",
        ("gateway", "word"),
        one_hot({name: probe.full_size for name, probe in probed}, PROBE_STATES),
    )
    yield gauge(
        "probe_new_connections",
        "1 for the current result of the probes that each open a new connection",
        ("gateway", "word"),
        one_hot({name: observation.new_connections for name, observation in observed}, PROBE_STATES),
    )
    yield per_window(
        "probe_jitter_seconds",
        "Mean difference between consecutive round-trip times of the probes",
        lambda w: w.jitter_s,
    )
    yield per_window(
        "probe_loss_ratio", "Share of the last 128 probes that were lost, outages excluded", lambda w: w.loss
    )
    yield per_probe(
        "path_congested",
        "1 while the path to a gateway has a standing queue, or loses packets under full load",
        lambda p: p.congested,
    )
    yield per_probe("probe_missed", "Number of unanswered probes in a row", lambda p: p.stats.missed)
    yield per_window("probe_round_trip_seconds", "Smoothed round-trip time of the probes", lambda w: w.round_trip_s)


def _tunnel_metrics(tunnels: Mapping[str, TunnelTelemetry]) -> Iterator[Metric]:
    yield Series("gateway", tunnels.items()).gauge(
        "tunnel_handshake_age_seconds",
        "Time since the last WireGuard handshake with a gateway; up to 10 s too high",
        lambda tunnel: tunnel.handshake_age_s,
    )
    yield gauge(
        "tunnel_bgp_state",
        "1 for the state of the BGP session with a gateway, as BIRD reports it",
        ("gateway", "state"),
        one_hot({name: tunnel.bgp for name, tunnel in tunnels.items() if tunnel.bgp}, tuple(map(str, BgpState))),
    )
    yield gauge(
        "tunnel_bfd_state",
        "1 for the state of the BFD session with a gateway, as BIRD reports it",
        ("gateway", "state"),
        one_hot({name: tunnel.bfd for name, tunnel in tunnels.items() if tunnel.bfd}, tuple(map(str, BfdState))),
    )


def _traffic_metrics(host: str, traffic: TrafficReadings) -> Iterator[Metric]:
    yield gauge(
        "traffic_counters_failing",
        "1 while the agent cannot install or read the kernel's counters of pool traffic",
        value=traffic.failing,
    )
    labels = ("pool", "family", "direction")
    series = (
        ((pool, f"ipv{version}", direction), totals, has_drops)
        for pool, families in traffic.pools.items()
        for version, both in families.items()
        for direction, totals, has_drops in zip(("in", "out"), both, traffic.measures_drops, strict=True)
    )
    while True:
        batch = list(islice(series, 2 * POOL_BATCH_SIZE))
        for unit in ("bytes", "packets"):
            help_text = f"{unit.capitalize()} to (in) and from (out) a pool's addresses that this {host} passed on"
            samples = [(key, getattr(totals, unit)) for key, totals, _ in batch]
            yield counter(f"{host}_pool_{unit}", help_text, labels, samples)
        yield counter(
            f"{host}_pool_dropped_packets",
            f"Packets of a pool that entered this {host} and were neither forwarded nor delivered",
            labels,
            [(key, each.drops) for key, each, has_drops in batch if has_drops],
        )
        if len(batch) < 2 * POOL_BATCH_SIZE:
            return


def node_metrics(snapshot: NodeSnapshot) -> Iterator[Metric]:
    yield from store_session_metrics(snapshot.store_session)
    report = snapshot.report or NodeReport("", False)
    yield gauge("gateway_ready", "1 if this gateway meets all preconditions", value=report.ready)
    checks = [((p.name,), p.ok) for p in report.preconditions]
    yield gauge("precondition", "1 for each precondition that is met", ("name",), checks)
    yield gauge("lan_targets", "Nodes on the cluster LAN that this gateway probes", value=report.lan_targets)
    yield gauge("lan_reached", "Nodes on the cluster LAN that reply to this gateway's probes", value=report.lan_reached)
    for pools in snapshot.pools:
        per_pool = Series("pool", pools).gauge
        yield per_pool("announcing", "1 for each pool that BIRD announces to the edges", lambda r: r.announcing)
        yield per_pool("answers", "1 for each pool whose return path is set up on this gateway", lambda r: r.answers)
    handshakes = [((edge,), at_s) for edge, at_s in sorted(snapshot.readings.handshakes.items()) if at_s is not None]
    yield gauge(
        "tunnel_last_handshake_timestamp_seconds", "Unix time of the last WireGuard handshake", ("edge",), handshakes
    )
    yield counter("tunnels_revived", "Times a silent tunnel was restarted", value=snapshot.readings.tunnel_resets)
    yield from _traffic_metrics("gateway", snapshot.traffic)
    yield from _conntrack_sync_metrics(snapshot.conntrack_sync)
    yield from _tenant_metrics(snapshot.tenants)
    yield from _egress_metrics(snapshot.limits, snapshot.paths)


def _conntrack_sync_metrics(status: SyncStatus | None) -> Iterator[Metric]:
    sync = status or SyncStatus()
    per_peer = Series("peer", sync.peers.items()).gauge
    yield counter(
        "connections_shared",
        "Conntrack updates sent to (told) and received from (taken) the other gateways",
        ("direction",),
        [(("told",), sync.told), (("taken",), sync.taken)],
    )
    yield counter(
        "connections_missed",
        "Times conntrack updates were lost on the LAN or in the kernel; each loss starts a full resync",
        ("where",),
        [(("lan",), sync.lost), (("kernel",), sync.overruns)],
    )
    yield gauge(
        "connections_known",
        "1 if this gateway has completed conntrack sync with the other gateways",
        value=sync.whole if status is not None else None,
    )
    yield gauge(
        "egress_log_start_time_seconds",
        "Unix time at which this gateway's translation log begins; absent without one",
        value=sync.log_oldest_ms / 1000 if sync.log_oldest_ms else None,
    )
    yield gauge(
        "conntrack_peer_state",
        "1 for the state of conntrack sync with each expected peer: ok, syncing, lagging, silent or failing",
        ("peer", "state"),
        [((name, peer.state), 1) for name, peer in sync.peers.items()],
    )
    yield per_peer(
        "conntrack_peer_lag_seconds",
        "Time until a connected peer confirms a conntrack update",
        lambda peer: peer.lag_s if not peer.error else None,
    )
    yield per_peer("conntrack_peer_encrypted", "Always 1: conntrack sync with the peer uses TLS", lambda _: 1)
    yield counter("conntrack_rejected", "Conntrack sync connections that failed to authenticate", value=sync.strange)
    yield gauge(
        "tenant_connections",
        "Connections of each tenant, by its inner address ('bgplb egress status -o json' has the tenant's name)",
        ("inner",),
        [((inner,), count) for inner, count in sync.tenants.items()],
    )
    yield gauge(
        "egress_ports_used",
        f"Ports in use by the busiest pair of public address and remote service, of {MAX_SNAT_PORTS}",
        value=sync.ports,
    )


def _egress_metrics(limits: Mapping[Labels, tuple[int, int]], paths: Sequence[PathResult]) -> Iterator[Metric]:
    labels = ("vpc", "attachment")
    allowed, drops = ([(tenant, values[index]) for tenant, values in limits.items()] for index in (0, 1))
    yield gauge("tenant_connection_limit", "Connections that a tenant may have on this node", labels, allowed)
    yield counter("tenant_limit_drops", "Packets of new connections dropped at that limit", labels, drops)
    yield gauge(
        "egress_path_up",
        "0 if this node's probes through a gateway fail. An empty gateway stands for the egress SID, and so the owner",
        ("network_gateway", "gateway", "family"),
        [((x.network_gateway, x.gateway, x.family), x.result != Probe.FAILING) for x in paths],
    )


def _tenant_metrics(tenants: Mapping[Labels, Traffic]) -> Iterator[Metric]:
    labels = ("vpc", "attachment", "direction")
    for unit in ("bytes", "packets"):
        yield counter(
            f"tenant_{unit}",
            f"{unit.capitalize()} that a tenant sent and received on this node",
            labels,
            [
                ((*tenant, direction), getattr(counts, f"{side}_{unit}"))
                for tenant, counts in tenants.items()
                for direction, side in (("sent", "received"), ("received", "sent"))
            ],
        )
