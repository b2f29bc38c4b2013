"""Decides whether a restarted gateway is back in service, so that the next one may be restarted."""

from fsm.health.features import requirements_of
from fsm.pool.view import PoolView
from fsm.types import SyncState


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
