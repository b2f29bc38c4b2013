"""Tells a standby that was lost, which is a fault, from one that a pool never had, which is not.

A pool's record lists the gateways on which its health check has passed. The service is expected on those only.
"""

from collections.abc import Mapping
from dataclasses import replace
from hashlib import sha256

from fsm.health.gateway import GatewayView
from fsm.records import EdgeGatewaySpec, PoolRecord, PoolSpec
from fsm.types import Probe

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
