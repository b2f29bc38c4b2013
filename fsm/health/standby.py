"""Decides which gateways count as standbys: whether a pool has lost one, and whether a restarted one is back.

A standby that was lost is a fault, and one that a pool never had is not. A pool's record lists the gateways on which
its health check has passed. The service is expected on those only.

A restarted gateway must be back in service before the next one may be restarted.
"""

from collections.abc import Mapping
from dataclasses import replace
from hashlib import sha256

from fsm.health.features import requirements_of
from fsm.health.gateway import GatewayView
from fsm.pool.view import PoolView
from fsm.records import EdgeGatewaySpec, PoolRecord, PoolSpec
from fsm.types import Probe, SyncState

Gateways = Mapping[str, GatewayView]
"""Gateway health with the results of one pool's health check, from `fsm.health.service.with_service`."""

_NOT_PASSING = (Probe.FAILING, Probe.DOUBTFUL)


def record_redundancy(record: PoolRecord, spec: PoolSpec, group: EdgeGatewaySpec, gateways: Gateways) -> PoolRecord:
    """Return the record with the redundancy that the pool has now added to what it has had."""
    if group.pods is not None and len(group.gateways) > 1 and not record.had_second_node:
        record = replace(record, had_second_node=True)
    service = _service_id(spec) if spec.has_service_check and not spec.check_disabled else ""
    passed = expected_on(record, spec, gateways) if service else ()
    if (service, passed) == (record.service_id, record.service_passed_on):
        return record
    return replace(record, service_id=service, service_passed_on=passed)


def expected_on(record: PoolRecord, spec: PoolSpec, gateways: Gateways) -> tuple[str, ...]:
    """Return the gateways on which the pool's health check passes, or has passed since its targets last changed."""
    before = record.service_passed_on if record.service_id == _service_id(spec) else ()
    passing = (name for name, view in gateways.items() if view.service == Probe.PASSING and not view.on_backup_backend)
    return tuple(sorted({*passing, *filter(gateways.__contains__, before)}))


def absent_on(record: PoolRecord, spec: PoolSpec, gateways: Gateways) -> tuple[str, ...]:
    """Return the gateways, other than the owner, on which the pool's service neither works nor is expected.

    There are none until the service has worked somewhere.
    """
    expected = expected_on(record, spec, gateways) if record.service_id and not spec.check_disabled else ()
    return tuple(name for name in _not_passing(record, gateways) if name not in expected) if expected else ()


def lost_on(record: PoolRecord, spec: PoolSpec, gateways: Gateways) -> tuple[str, ...]:
    """Return the live gateways on which the pool's service has stopped working, if it still works on the owner."""
    owner = gateways.get(record.owner or "")
    if owner is None or owner.service != Probe.PASSING:
        return ()
    expected = expected_on(record, spec, gateways)
    return tuple(name for name in _not_passing(record, gateways) if name in expected and gateways[name].heartbeat_fresh)


def lost_node(record: PoolRecord, group: EdgeGatewaySpec) -> bool:
    """Return whether the pool is down to one Kubernetes Node. A cloud controller deletes the Node of a dead host."""
    return record.had_second_node and group.pods is not None and len(group.gateways) == 1


def _not_passing(record: PoolRecord, gateways: Gateways) -> list[str]:
    return [name for name, view in gateways.items() if name != record.owner and view.service in _NOT_PASSING]


def _service_id(spec: PoolSpec) -> str:
    """Return a hash of what the pool's health check tests, without how it is tested."""
    targets = sorted({f"{forward.target}/{forward.protocol}" for forward in spec.forwards})
    if spec.health_check is not None and not spec.forwards:
        targets.append(f"{spec.health_check.address} {spec.health_check.port}")
    return sha256(" ".join(targets).encode()).hexdigest()[:16]


def not_ready_reason(gateway: str, owner: str | None, view: PoolView) -> str:
    """Return why the pool could not be handed to `gateway` without loss now, or "" if it could.

    The pool's `owner` only has to carry traffic. A drain does not count: it may last for days, and a drained gateway
    still takes the pools of an owner that shuts down.
    """
    gateway_view = view.gateways.get(gateway)
    if gateway_view is None or view.spec is None or view.spec.deleted or (gateway == owner and gateway_view.reachable):
        return ""
    if not (gateway_view.ready or gateway_view.only_drained):
        return ", ".join(gateway_view.not_ready) or f"its health is {gateway_view.health}"
    report = view.node_reports.get(gateway)
    if report is None or not (report.answers or gateway_view.lost_family):
        return "its return path is not installed"
    is_apart = view.group is not None and owner in view.group.apart_from(gateway)
    if requirements_of(view.spec).conntrack_sync and not is_apart:
        states = gateway_view.sync.peers if gateway_view.sync is not None else {}
        source = view.gateways.get(owner or "")
        if source is not None and source.heartbeat_fresh and states.get(source.name) != SyncState.OK:
            return f"conntrack sync with {source.name} is {states.get(source.name, 'not reported')}"
    return ""
