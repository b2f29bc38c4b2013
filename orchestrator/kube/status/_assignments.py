"""A policy's assignment as its status remembers it, which outlasts a restore of bgplb's etcd."""

import re
from datetime import datetime
from typing import NamedTuple

from fsm.policy.table import PolicyState
from fsm.records import EgressPolicySpec
from orchestrator.daemon.clock import iso
from orchestrator.kube.api.resources import Json, Object

GATEWAY_FIELD, TIME_FIELD = "assignedGatewayNode", "assignedTime"
_NAME = re.compile(r"[a-z0-9][-a-z0-9]{0,62}")
_MAX_MS = 10**14


class Assignment(NamedTuple):
    at_ms: int = 0
    """0 if unknown."""
    gateway: str = ""


def published_assignment(policy: Object) -> Assignment:
    gateway = policy.status.get(GATEWAY_FIELD)
    if not isinstance(gateway, str) or not _NAME.fullmatch(gateway):
        return Assignment()
    try:
        at_ms = round(datetime.fromisoformat(policy.status.get(TIME_FIELD, "")).timestamp() * 1000)
    except (TypeError, ValueError, OverflowError):
        at_ms = 0
    return Assignment(at_ms if 0 < at_ms < _MAX_MS else 0, gateway)


def assignment_fields(policy: Object, stored: EgressPolicySpec | None, with_time: bool) -> Json:
    """Return the status fields. A published assignment that etcd has yet to adopt stays, as it is the only copy."""
    at_ms, gateway = published_assignment(policy)
    is_live = stored is not None and stored.gateway and stored.state != PolicyState.TERMINATING
    if stored is not None and is_live and stored.assigned_ms >= at_ms:
        at_ms, gateway = stored.assigned_ms, stored.gateway
    fields = {GATEWAY_FIELD: gateway, TIME_FIELD: iso(at_ms) if with_time else None}
    return {name: value for name, value in fields.items() if value}
