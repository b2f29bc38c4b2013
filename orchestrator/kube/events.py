"""Builds the Kubernetes Events for a pool that moves to another gateway, or a resource that degrades or recovers."""

from collections.abc import Collection, Iterator

from orchestrator.kube.resources import POOLS, Json, Object, Resource
from orchestrator.kube.service import Service

MOST_CHARACTERS = 1000
"""The maximum size of an Event's note in bytes; the API's limit is 1024."""


def news_of_pool(found: Object, status: Json) -> Iterator[Json]:
    """Yield a Kubernetes Event if the EIPPool's new `status` makes it degraded, changes the reason, or clears it."""
    before, now = _degraded(found.status), _degraded(status)
    if now is None:
        return
    if now["status"] == "True" and (before is None or (before["status"], before["reason"]) != ("True", now["reason"])):
        yield event(found, "Warning", now["reason"], now["message"])
    elif now["status"] == "False" and before is not None and before["status"] == "True":
        yield event(found, "Normal", "Recovered", f"resolved: {before.get('message', before['reason'])}")


def _degraded(status: Json) -> Json | None:
    return next((each for each in status.get("conditions", ()) if each.get("type") == "Degraded"), None)


def news_of_tenants(found: Object, status: Json, of: Resource, types: Collection[str]) -> Iterator[Json]:
    """Yield an Event for each condition in `types` that fails or recovers on a NetworkGateway or egress policy."""
    before = {each.get("type"): each for each in found.status.get("conditions", ())}
    for now in (each for each in status["conditions"] if each["type"] in types):
        was = before.get(now["type"], {"status": "True"})
        if now["status"] == "False" and (was.get("status"), was.get("reason")) != ("False", now["reason"]):
            yield event(found, "Warning", now["reason"], now["message"], of)
        elif now["status"] == "True" and was.get("status") == "False":
            yield event(found, "Normal", now["reason"], now["message"] or f"resolved: {was.get('message')}", of)


def news_of_move(pool: Object | None, route: Object | None, status: Json) -> Iterator[Json]:
    """Yield a Moved Event if the pool changed gateways and its RouteAdvertisement does not show that yet.

    The pool's first assignment to a gateway is not a move.
    """
    move = status.get("lastMove", {})
    if pool is None or route is None or "from" not in move or move["from"] == move.get("to"):
        return
    before = route.status.get("lastMove", {})
    if route.status.get("state") and before.get("at") != move.get("at"):
        yield event(pool, "Normal", "Moved", f"from {move['from']} to {move.get('to')}: {move.get('cause')}")


def event(about: Object | Service, kind: str, reason: str, note: str, of: Resource = POOLS) -> Json:
    """Build an Event about an object of resource `of`. The sender adds the name and timestamp."""
    who = {"apiVersion": of.api_version, "kind": of.kind, "name": about.metadata.name, "uid": about.metadata.uid}
    who |= {"namespace": about.metadata.namespace} if about.metadata.namespace else {}
    return {
        "type": kind,
        "reason": reason,
        "action": reason,
        "note": note.encode()[:MOST_CHARACTERS].decode(errors="ignore"),
        "reportingController": "networking.example.net/bgplb",
        "regarding": who,
    }
