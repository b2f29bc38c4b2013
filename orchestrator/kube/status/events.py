"""Builds the Kubernetes Events for a pool that moves to another gateway, or a resource that degrades or recovers."""

from collections.abc import Collection, Iterator, Mapping, Sequence

from fsm.records import PoolRecord
from orchestrator.kube.api.resources import POOLS, Json, Object, Resource
from orchestrator.kube.services.service import Service
from orchestrator.status.history import format_reason
from orchestrator.status.units import duration

MAX_NOTE_BYTES = 1000
"""The maximum size of an Event's note in bytes; the API's limit is 1024."""


def pool_events(obj: Object, status: Json) -> Iterator[Json]:
    """Yield a Kubernetes Event if the EIPPool's new `status` makes it degraded, changes the reason, or clears it."""
    before, new = _degraded(obj.status), _degraded(status)
    if new is None:
        return
    if new["status"] == "True" and (before is None or (before["status"], before["reason"]) != ("True", new["reason"])):
        yield event(obj, "Warning", new["reason"], new["message"])
    elif new["status"] == "False" and before is not None and before["status"] == "True":
        yield event(obj, "Normal", "Recovered", f"resolved: {before.get('message', before['reason'])}")


def _degraded(status: Json) -> Json | None:
    return next((each for each in status.get("conditions", ()) if each.get("type") == "Degraded"), None)


def egress_events(obj: Object, status: Json, resource: Resource, types: Collection[str]) -> Iterator[Json]:
    """Yield an Event for each condition in `types` that fails or recovers on a NetworkGateway or egress policy."""
    before = {each.get("type"): each for each in obj.status.get("conditions", ())}
    for new in (each for each in status["conditions"] if each["type"] in types):
        old = before.get(new["type"], {"status": "True"})
        if new["status"] == "False" and (old.get("status"), old.get("reason")) != ("False", new["reason"]):
            yield event(obj, "Warning", new["reason"], new["message"], resource)
        elif new["status"] == "True" and old.get("status") == "False":
            yield event(obj, "Normal", new["reason"], new["message"] or f"resolved: {old.get('message')}", resource)


def move_events(
    pool: Object | None, route: Object | None, status: Json, records: Sequence[PoolRecord]
) -> Iterator[Json]:
    """Yield an Event for each move of the pool or a shard that its RouteAdvertisement does not show yet.

    `records` are the shards in the route's new `status`. The pool's first assignment to a gateway is not a move. An
    outage is known only once traffic has resumed, so it gets an Event of its own if that is after the move's.
    """
    if pool is None or route is None or not route.status.get("state"):
        return
    shown = {each.get("name"): each for each in route.status.get("shards", ())}
    for index, (shard, record) in enumerate(zip(status.get("shards", [status]), records, strict=True)):
        move = shard.get("lastMove", {})
        if "from" not in move or move["from"] == move.get("to"):
            continue
        before = (shown.get(shard["name"], {}) if index else route.status).get("lastMove", {})
        subject = f"{shard['name']} " if "name" in shard else ""
        summary = f"{subject}from {move['from']} to {move.get('to')}"
        if outage_ms := _outage_ms(move):
            summary += f", outage about {duration(outage_ms)}"
        if before.get("at") != move.get("at"):
            yield event(pool, "Normal", "Moved", f"{summary}: {_move_reason(record)}")
        elif outage_ms > _outage_ms(before):
            yield event(pool, "Normal", "OutageMeasured", f"traffic has resumed after the move {summary}")


def _outage_ms(move: Json) -> int:
    return int(move.get("phasesMilliseconds", {}).get("outage_estimate", 0))


def _move_reason(record: PoolRecord) -> str:
    move = record.last_move
    evidence = move.get("evidence")
    return format_reason(str(move.get("cause") or move.get("event")), evidence if isinstance(evidence, Mapping) else {})


def event(obj: Object | Service, kind: str, reason: str, note: str, resource: Resource = POOLS) -> Json:
    """Build an Event about `obj`. The sender adds the name and timestamp."""
    head = obj.metadata
    regarding = {"apiVersion": resource.api_version, "kind": resource.kind, "name": head.name, "uid": head.uid}
    regarding |= {"namespace": head.namespace} if head.namespace else {}
    return {
        "type": kind,
        "reason": reason,
        "action": reason,
        "note": note.encode()[:MAX_NOTE_BYTES].decode(errors="ignore"),
        "reportingController": "networking.example.net/bgplb",
        "regarding": regarding,
    }
