"""Pure functions that check VPC ownership and compute the status of NetworkGateways and NetworkEgressPolicies."""

import re
from collections.abc import Collection, Iterator, Mapping
from datetime import datetime
from typing import NamedTuple

from fsm.egress.core import current_state
from fsm.egress.limits import limit_condition
from fsm.egress.table import SERVED, UNCONFIRMED, PolicyState
from fsm.health.served import availability_of
from fsm.records import EgressPolicySpec
from orchestrator.kube.api.resources import NETWORK_GATEWAYS, POLICIES, Json, Node, Object
from orchestrator.kube.inputs.source import key_of
from orchestrator.kube.status import patches
from orchestrator.kube.status.conditions import condition
from orchestrator.kube.status.events import egress_events
from orchestrator.kube.status.pools import mark_unconfirmed
from orchestrator.migrations.kube_objects import missing_assignment_time_ms
from orchestrator.process.clock import iso
from orchestrator.store.cache import StoreCache
from orchestrator.store.egress import policy_view


def owns(namespace: Node | None, vpc: object, label: str) -> bool:
    """Return whether the namespace owns the VPC, that is, has the label `label` + `vpc`. True if `label` is empty."""
    return not label or (namespace is not None and f"{label}{vpc}" in namespace.metadata.labels)


def for_network_gateway(
    obj: Object,
    cache: StoreCache,
    problems: Mapping[tuple[str, str], tuple[str, ...]],
    now: str,
    unconfirmed: Collection[str] = (),
) -> Iterator[patches.Write]:
    """Yield the API write, if any, that updates a NetworkGateway's status.

    The status has either both the SNAT address and the SRv6 locator, or neither.
    """
    name, generation = obj.metadata.name, obj.metadata.generation
    spec = cache.network_gateways().get(name)
    pool = cache.pool_specs().get(spec.pool) if spec is not None else None
    record = cache.pools.get(spec.pool) if spec is not None else None
    status: Json = {"observedGeneration": generation}
    errors = problems.get((NETWORK_GATEWAYS.kind, name), ())
    if spec is None and not errors and not obj.spec.get("egressSID"):
        status["conditions"] = [condition("Ready", True, "NoEgress", "this gateway offers no egress")]
        yield from patches.status_write(NETWORK_GATEWAYS, obj, status, now)
        return
    served, _, message = availability_of(record)
    if spec is not None and pool is not None:
        addresses = [prefix.partition("/")[0] for prefix in pool.addresses]
        status |= {"egressAddress": addresses, "egressSID": spec.locator}
    if record is not None:
        nodes = {"servingGatewayNode": record.owner, "standbyGatewayNode": record.standby}
        status |= {field: node for field, node in nodes.items() if node}  # the API server rejects null
    status["policies"] = sum(policy.gateway == name for policy in cache.egress_policies().values())
    detail = "; ".join(errors) or (f"{record.owner} serves it" if served and record else message)
    reason = "Refused" if errors else "Served" if served else "NotServed"
    report = cache.attachments.get(record.owner) if record is not None and record.owner else None
    crowded = report.crowded if report is not None else ""
    if report is not None and report.srv6_address:
        status["srv6Address"] = report.srv6_address
    ports = condition("PortsAvailable", not crowded, "PortsLow" if crowded else "Enough", crowded)
    status["conditions"] = [condition("Ready", served and not errors, reason, detail), ports]
    mark_unconfirmed(status, record, unconfirmed)
    events = tuple(egress_events(obj, status, NETWORK_GATEWAYS, ("Ready", "PortsAvailable")))
    yield from patches.status_write(NETWORK_GATEWAYS, obj, status, now, events)


def for_policy(
    obj: Object,
    cache: StoreCache,
    owned: bool,
    problems: Mapping[tuple[str, str], tuple[str, ...]],
    now: str,
    unconfirmed: Collection[str] = (),
) -> Iterator[patches.Write]:
    """Yield the API write, if any, that updates a NetworkEgressPolicy's status.

    `owned` says whether its namespace owns its VPC.
    """
    key, generation, vpc = key_of(obj), obj.metadata.generation, obj.spec.get("vpcRef")
    spec = cache.egress_policies().get(key) if owned else None
    gateway = cache.network_gateways().get(spec.gateway) if spec is not None else None
    record = cache.pools.get(gateway.pool) if gateway is not None else None
    status: Json = {"observedGeneration": generation}
    if owned:
        status |= assignment_fields(dated_assignment(obj, cache.meta.restored_ms, now), spec)
    if record is not None and record.owner:
        status["servingGatewayNode"] = record.owner
    errors = problems.get((POLICIES.kind, key), ())
    state, message = current_state(spec, policy_view(cache)) if spec else (str(PolicyState.PENDING), "not accepted yet")
    status["state"] = state
    if not owned:
        accepted = False, "OwnershipDenied", f"namespace {obj.metadata.namespace} does not own VPC {vpc}"
    elif errors:
        accepted = False, "Refused", "; ".join(errors)
    elif spec is None:
        accepted = True, "OwnershipVerified", "waiting for the leader"
    elif gateway is None:
        accepted = False, "NoGatewayNodes", message
    else:
        accepted = True, "GatewayNodesRegistered", f"assigned to NetworkGateway {gateway.name}"
    ready = _readiness(state, message) if accepted[0] else (False, "NotServed", accepted[2])
    status["conditions"] = [condition("Accepted", *accepted), condition("Ready", *ready)]
    if spec is not None and gateway is not None and gateway.connection_limit:
        reason, at_limit = limit_condition(spec, policy_view(cache))
        status["conditions"].append(condition("PortsAvailable", not reason, reason or "Enough", at_limit))
    mark_unconfirmed(status, record, unconfirmed)
    events = tuple(egress_events(obj, status, POLICIES, ("Accepted", "PortsAvailable")))  # failovers go to the gateway
    yield from patches.status_write(POLICIES.in_namespace(obj.metadata.namespace), obj, status, now, events)


def _readiness(state: str, message: str) -> tuple[bool, str, str]:
    """Return the status, reason and message of an accepted NetworkEgressPolicy's Ready condition."""
    if state == PolicyState.UNATTACHED:
        return False, "NoAttachment", message
    if state in UNCONFIRMED:
        return False, state, message
    return (True, "Served", message) if state in SERVED else (False, "NotServed", message)


GATEWAY_FIELD, TIME_FIELD = "assignedGatewayNode", "assignedTime"
_NAME = re.compile(r"[a-z0-9][-a-z0-9]{0,62}")
_MAX_MS = 10**14


class Assignment(NamedTuple):
    """A policy's assignment as its status remembers it, which outlasts a restore of bgplb's etcd."""

    at_ms: int = 0
    """0 if unknown."""
    gateway: str = ""


def published_assignment(policy: Object) -> Assignment:
    gateway = policy.status.get(GATEWAY_FIELD)
    if not isinstance(gateway, str) or not _NAME.fullmatch(gateway):
        return Assignment()
    return Assignment(_time_ms(policy.status.get(TIME_FIELD, "")), gateway)


def _time_ms(text: str) -> int:
    try:
        at_ms = round(datetime.fromisoformat(text).timestamp() * 1000)
    except TypeError, ValueError, OverflowError:
        return 0
    return at_ms if 0 < at_ms < _MAX_MS else 0


def dated_assignment(policy: Object, restored_ms: int, now: str) -> Assignment:
    """Return the published assignment, with a time even if the status has none."""
    at_ms, gateway = published_assignment(policy)
    if gateway and not at_ms:
        at_ms = missing_assignment_time_ms(_time_ms(policy.metadata.creation_timestamp), restored_ms, _time_ms(now))
    return Assignment(at_ms, gateway)


def assignment_fields(published: Assignment, stored: EgressPolicySpec | None) -> Json:
    """Return the status fields. A published assignment that etcd has yet to adopt stays, as it is the only copy."""
    at_ms, gateway = published
    is_live = stored is not None and stored.gateway and stored.state != PolicyState.TERMINATING
    if stored is not None and is_live and stored.assigned_ms >= at_ms:
        at_ms, gateway = stored.assigned_ms, stored.gateway
    fields = {GATEWAY_FIELD: gateway, TIME_FIELD: iso(at_ms)}
    return {name: value for name, value in fields.items() if value}
