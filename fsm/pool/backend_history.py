"""Records when a pool's service goes down and comes up, and which addresses the host names in its forwards have had.

These are no transitions of the pool's state machine. They are kept in its record.
"""

from fsm.health.names import current_answers
from fsm.pool.view import PoolView
from fsm.records import PoolRecord, ServiceChange
from fsm.records.backends import NameChange
from fsm.text import printable
from fsm.types import SERVICE_DOWN, Probe

MAX_SERVICE_CHANGES = 20
MAX_CAUSE_LENGTH = 160
"""Both are small because every step of a failover rewrites the record."""


def is_down(record: PoolRecord) -> bool:
    """Whether the pool's service has gone down, and its check has not passed steadily since."""
    return bool(record.service_changes) and not record.service_changes[-1].up


def with_service_change(record: PoolRecord, view: PoolView, wall_ms: int) -> PoolRecord:
    """Return `record`, whose conditions must be current, with a new entry if its service has gone down or come up.

    A check that is unstable or has no result changes nothing.
    """
    was_down = is_down(record)
    down = next((condition for condition in record.conditions if condition.type == SERVICE_DOWN), None)
    owner = view.gateways.get(record.owner or "")
    if down is not None and not was_down:
        change = ServiceChange(False, wall_ms, printable(down.message, MAX_CAUSE_LENGTH))
    elif down is None and was_down and owner is not None and owner.service in (Probe.PASSING, ""):
        cause = f"the health check passes on {owner.name}" if owner.service else "it is no longer checked"
        change = ServiceChange(True, wall_ms, cause)
    else:
        return record
    return record.updated(service_changes=(*record.service_changes, change)[-MAX_SERVICE_CHANGES:])


MAX_NAME_CHANGES = 10
"""Few, because every step of a failover rewrites the record. The latest change of each name in use is kept too."""


def with_name_changes(record: PoolRecord, view: PoolView, wall_ms: int) -> PoolRecord:
    """Return `record` with a new entry for each name whose address on the owner is not the last one recorded."""
    owner = record.owner or ""
    if view.spec is None or owner not in view.node_reports or not view.node_reports[owner].names:
        return record
    answers = current_answers(view.spec, view.gateways, view.node_reports)
    latest = {each.key: each for each in record.name_changes}
    new = []
    for key, by_gateway in answers.items():
        answer, before = by_gateway.get(owner), latest[key].address if key in latest else ""
        if answer is not None and answer.address not in ("", before):
            change = NameChange(answer.name, answer.address, before, owner, wall_ms)
            if change.key == key:  # a faulty report must not be recorded in every pass
                new.append(change)
                latest[key] = change
    if not new:
        return record
    changes = (*record.name_changes, *new)
    older = (each for each in changes[:-MAX_NAME_CHANGES] if each.key in answers and each is latest[each.key])
    return record.updated(name_changes=(*older, *changes[-MAX_NAME_CHANGES:]))
