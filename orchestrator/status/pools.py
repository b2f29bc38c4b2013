"""Serialises pool records for `bgplb status` and `fsm dump`. No I/O."""

from collections.abc import Mapping
from typing import Any, cast

from msgspec import json, to_builtins

from fsm.keys import MachineKey
from fsm.records import (
    EdgeGatewaySpec,
    PoolRecord,
    PoolSpec,
)
from fsm.records.forwarding import PortMapping
from fsm.shards import selects
from fsm.types import PROFILES
from orchestrator.process.clock import iso
from orchestrator.status.availability import Availability
from orchestrator.status.document import (
    MoveStatus,
    PoolStatus,
    PortRuleStatus,
    RouteStatus,
    SupersededPlan,
)
from orchestrator.status.exposures import outbound_sources
from orchestrator.status.records import Reader
from orchestrator.store.port import KeyValue
from orchestrator.store.schema.keys import Keys


def pool_status(
    record: PoolRecord, spec: PoolSpec | None, groups: Mapping[str, EdgeGatewaySpec], availability: Availability
) -> PoolStatus:
    group = groups.get(spec.gateway_ref) if spec is not None else None
    result: PoolStatus = {
        "name": record.name,
        "group": spec.gateway_ref if spec is not None else None,
        "state": record.state,
        "owner": record.owner,
        "target": record.target,
        "standby": record.standby,
        "epoch": record.epoch,
        "since": iso(record.since_ms),
        "cause": record.cause,
        "prefixes": list(spec.addresses) if spec is not None else [],
        "edges": edges_of(record),
        "last_move": last_move(record, group),
        "superseded": superseded(record),
        "port_mappings": list(map(mapping_status, spec.port_mappings)) if spec is not None else [],
        "forwards": to_builtins(list(spec.forwards)) if spec is not None else [],
        "outbound": outbound_sources(spec) if spec is not None and spec.outbound else [],
        "traffic": None,
        **availability.of_pool(record),
    }
    if spec is not None and spec.label:
        result["label"] = spec.label
    if spec is not None and spec.optional:
        result["optional"] = True
    if spec is not None and spec.gateways:
        result["via"] = list(spec.gateways)
    if spec is not None and spec.lan:
        result["lan"] = spec.lan
    if record.uptime and record.uptime.last_ms and record.uptime.current is None:
        result["last_outage_ms"] = record.uptime.last_ms
    if not result["port_mappings"]:
        del result["port_mappings"]
    if not result["forwards"]:
        del result["forwards"]
    if not result["outbound"]:
        del result["outbound"]
    return result


def last_move(record: PoolRecord, group: EdgeGatewaySpec | None) -> MoveStatus | None:
    """Serialise a pool's most recent move, if it has one. The outage estimate is accurate to one probe interval."""
    if not record.last_move:
        return None
    move: MoveStatus = to_builtins(dict(record.last_move))
    if "outage_estimate_ms" in move:
        profile = PROFILES.get(group.profile if group is not None else "")
        move["outage_estimate_plus_minus_ms"] = profile.probe_interval_ms if profile is not None else None
    return move


def superseded(record: PoolRecord) -> SupersededPlan | None:
    """Return the pool's last failover that conflicted with a newer decision of the leader, or None."""
    if not record.superseded:
        return None
    result: dict[str, Any] = dict(record.superseded)
    result["at"] = iso(result.pop("at_ms", 0))
    return cast(SupersededPlan, result)


def edges_of(record: PoolRecord) -> dict[str, RouteStatus]:
    """Return the pool's route as acknowledged by each edge."""
    return {
        name: {"epoch": view.epoch, "owner": view.owner, "phase": view.phase}
        for name, view in sorted(record.edges.items())
    }


def unreadable_pools(items: Mapping[str, KeyValue], keys: Keys, pool: str | None = None) -> list[str]:
    reader, prefix = Reader(items, keys), keys.prefix_of(MachineKey, "pool")
    stored = {key.removeprefix(prefix) for key in items if key.startswith(prefix)}
    return sorted(name for name in stored - reader.all(prefix, PoolRecord).keys() if selects(pool, name))


def mapping_status(mapping: PortMapping) -> PortRuleStatus:
    """Return a port mapping as the status document shows it.

    Leaves out the lists and limits that the mapping does not have.
    """
    fields = json.decode(json.encode(mapping))
    if not mapping.client_rate:
        del fields["client_rate_period_s"]
    return cast(PortRuleStatus, {name: value for name, value in fields.items() if value not in ([], 0)})
