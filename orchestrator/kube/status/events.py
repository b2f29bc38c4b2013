"""Builds the Kubernetes Events for a pool that moves to another gateway, or a resource that degrades or recovers."""

from collections.abc import Collection, Iterator

from orchestrator.kube.api.resources import POOLS, Json, Object, Resource
from orchestrator.kube.services.service import Service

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


def move_events(pool: Object | None, route: Object | None, status: Json) -> Iterator[Json]:
    """Yield a Moved Event for each move of the pool or a shard that its RouteAdvertisement does not show yet.

    The pool's first assignment to a gateway is not a move.
    """
    if pool is None or route is None or not route.status.get("state"):
        return
    shown = {each.get("name"): each for each in route.status.get("shards", ())}
    for index, shard in enumerate(status.get("shards", [status])):
        move, before = shard.get("lastMove", {}), shown.get(shard["name"], {}) if index else route.status
        if "from" in move and move["from"] != move.get("to") and before.get("lastMove", {}).get("at") != move.get("at"):
            subject = f"{shard['name']} " if "name" in shard else ""
            yield event(
                pool, "Normal", "Moved", f"{subject}from {move['from']} to {move.get('to')}: {move.get('cause')}"
            )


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
