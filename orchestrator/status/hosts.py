"""Serialises gateways, edges, servers and their daemons for `bgplb status`, with their LANs and duplicates. No I/O."""

from collections.abc import Iterable, Iterator, Mapping

from msgspec import json, to_builtins

from fsm.health.causes import Shutdown
from fsm.health.edges import dead_edges
from fsm.health.gateway import GatewayView, HealthSnapshot, assess_gateway, mark_flapping
from fsm.keys import DesiredKey
from fsm.lans.learning import undecided_reason
from fsm.problems import WarningKind
from fsm.records import (
    AgentRecord,
    EdgeGatewaySpec,
    EdgeReport,
    NodeReport,
    PoolRecord,
)
from fsm.records.host import HostWarning
from fsm.records.reports import DuplicateReport
from fsm.text import name_list
from orchestrator.process.clock import iso
from orchestrator.status.availability import Availability
from orchestrator.status.document import (
    DaemonStatus,
    EdgeStatus,
    FaultStatus,
    GatewayStatus,
    OrchestratorStatus,
    RawStatus,
    ServerStatus,
)
from orchestrator.status.records import Reader
from orchestrator.status.servers import server_status
from orchestrator.store.cache import StoreCache
from orchestrator.store.certificate_dates import RENEWS
from orchestrator.store.schema.admission import admit_as
from orchestrator.store.schema.records import RecordError
from orchestrator.store.session.duplicates import report_key
from orchestrator.store.session.election import ROLE


def gateway_statuses(
    group: EdgeGatewaySpec,
    cache: StoreCache,
    snapshot: HealthSnapshot,
    records: Mapping[str, PoolRecord],
    availability: Availability,
) -> Iterator[GatewayStatus]:
    leader_status = cache.leader_status()
    for name in sorted(group.gateways):
        view = assess_gateway(name, group, snapshot)
        unconfirmed = availability.unconfirmed_probes(view, group)
        if name in leader_status.restless and view.usable:
            view = mark_flapping(view)
        gateway = _gateway(view, group, snapshot, records, unconfirmed)
        if name in group.backups:
            gateway["backup"] = True
        if phase := leader_status.shutdowns.get(name):
            is_back = name in snapshot.node_reports and not view.leaving  # true even if no leader has noticed
            gateway["shutdown"] = str(Shutdown.STARTING) if is_back else phase
        yield gateway


def _gateway(
    view: GatewayView,
    group: EdgeGatewaySpec,
    snapshot: HealthSnapshot,
    records: Mapping[str, PoolRecord],
    unproven: list[str],
) -> GatewayStatus:
    sync = view.sync
    return {
        "name": view.name,
        "group": group.name,
        "agent": str(snapshot.nodes[view.name].heartbeat),
        "ready": view.ready,
        "not_ready": list(view.not_ready),
        "not_ready_codes": list(map(str, view.not_ready_codes)),
        "session": view.evidence.get("session", "unseen"),
        "probe": view.evidence.get("probe", "unseen"),
        "judgement": str(view.health),
        "edges": {edge: str(health) for edge, health in view.by_edge.items()},
        "evidence": dict(view.evidence),
        "drained": view.drained,
        "leaving": view.leaving,
        "faults": _faults(snapshot.node_reports.get(view.name)),
        "conntrack_sync": {"peers": dict(sync.peers), "unencrypted": []} if sync else None,
        "carries": sorted(name for name, record in records.items() if record.owner == view.name),
        "unproven": unproven,
    }


def edge_status(name: str, group: EdgeGatewaySpec, snapshot: HealthSnapshot, path_mtu: int) -> EdgeStatus:
    report = snapshot.edge_reports.get(name)
    result: EdgeStatus = {
        "name": name,
        "group": group.name,
        "agent": str(snapshot.edges[name].heartbeat),
        "bird": report.bird if report is not None else "unseen",
        "highest_epoch": report.highest_epoch if report is not None else None,
        "mtu": group.mtu,
        "path_mtu": path_mtu,
        "endpoint": next(edge.endpoint for edge in group.edges if edge.name == name),
        "gateways": json.decode(json.encode(dict(sorted(report.gateways.items())))) if report is not None else {},
        "problems": list(report.problems) if report is not None else ["no report from its agent"],
        "faults": _faults(report),
    }
    if group.independent_edges:
        gateways = (assess_gateway(gateway, group, snapshot) for gateway in group.gateways)
        result["independent"], result["dead"] = True, name in dead_edges(group, gateways)
    return result


def _faults(report: EdgeReport | NodeReport | None) -> list[FaultStatus]:
    return [to_builtins(fault) | {"prefixes": list(fault.prefixes)} for fault in report.faults] if report else []


def server_statuses(cache: StoreCache, leader: Mapping[str, str | None] | None) -> list[ServerStatus]:
    """Return the stored states of the servers, if a leader keeps them current."""
    records = cache.server_records() if leader and (ROLE, leader["name"]) in cache.agents else {}
    return [server_status(records[name]) for name in sorted(records)]


def orchestrator_statuses(cache: StoreCache, now_s: float) -> list[OrchestratorStatus]:
    """List orchestrators, including those that disappeared without being removed by an operator."""
    registered = {name: 0 for role, name in cache.agents if role == ROLE}
    return [
        {"name": name, "agent": str(cache.liveness(ROLE, name, now_s).heartbeat), "gone_since": iso(since_ms)}
        for name, since_ms in sorted({**cache.leader_status().orchestrators, **registered}.items())
    ]


def daemon_status(agent: AgentRecord, cache: StoreCache, now_s: float) -> DaemonStatus:
    result: DaemonStatus = {
        "role": agent.role,
        "name": agent.name,
        "agent": str(cache.liveness(agent.role, agent.name, now_s).heartbeat),
        "version": agent.version,
        "certificate_ends": iso(agent.certificate_ends_ms) if agent.certificate_ends_ms else None,
        "manifests": agent.manifests or None,
    }
    if RENEWS in agent.capabilities:
        result["certificate_renews"] = True
    if agent.refuses:
        result["refuses"] = agent.refuses
    return result


def duplicate_problems(reader: Reader, agents: Iterable[tuple[str, str]]) -> Iterator[str]:
    """Yield a message for each of `agents` (role, name) under whose name a second host is waiting."""
    for role, name in sorted(agents):
        if (kv := reader.items.get(report_key(reader.keys, role, name))) is None:
            continue
        try:
            copy = admit_as(DuplicateReport, kv.key, kv.value)
        except RecordError as error:
            yield str(error)
            continue
        yield (
            f"{'gateway' if role == 'node' else role} {name} has a duplicate, as after cloning a disk: "
            f"the host {copy.hostname} at {copy.address or 'an unknown address'} has the same identity "
            "and is kept out; run 'bgplb reset' there, and set it up under another name"
        )


def add_lans(status: RawStatus, cache: StoreCache) -> None:
    """Add `lans`, and each gateway's `lan` if its EdgeGateway has several."""
    groups = cache.groups()
    for name, group in sorted(groups.items()):
        for lan in group.lans:
            status.setdefault("lans", []).append(
                {
                    "name": lan.name,
                    "group": name,
                    "gateways": sorted(lan.gateways),
                    "networks": list(lan.networks),
                    "declared": lan.name in group.declared_lans,
                }
            )
    for gateway in status["gateways"]:
        group = groups[gateway["group"] or ""]
        if group.apart_from(gateway["name"]) and (own := group.lan_of(gateway["name"])):
            gateway["lan"] = own.name


def lan_warnings(cache: StoreCache) -> Iterator[tuple[str, list[HostWarning]]]:
    """Yield a warning for each running gateway whose LAN will stay unknown until something changes."""
    for group in cache.groups().values():
        for name in group.gateways:
            report = cache.reports.get(("node", name))
            config = cache.tunnel_configs.get(DesiredKey("node", name, "group", group.name))
            evidence = report.lan if isinstance(report, NodeReport) else None
            if config is not None and (reason := undecided_reason(group, name, evidence, config.lan_survey)):
                yield name, [WarningKind.LAN_UNDECIDED.report(reason=reason)]


def unknown_gateway_notes(cache: StoreCache) -> Iterator[str]:
    """Yield a note for names that are of no gateway. A misspelt one has no effect, but it may also be yet to join."""
    for group in cache.groups().values():
        declared = {name for names in group.declared_lans.values() for name in names}
        for field, names in (("backupGateways", set(group.backups)), ("lans", declared)):
            if unknown := names.difference(group.gateways):
                yield f"EdgeGateway {group.name}: {field} names {name_list(unknown)}, which is not among its gateways"
