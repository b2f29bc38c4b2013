"""Keeps the owner's choice of backend in the pool's record, with its history and the advice for the gateways."""

from fsm.backend.comparison import backend_reports, reaching_primary
from fsm.backend.conditions import backup_name, backup_result, current_reports, primary_name, primary_result
from fsm.pool.backend_history import MAX_CAUSE_LENGTH, MAX_SERVICE_CHANGES
from fsm.pool.evaluate import hold_requested
from fsm.pool.move_causes import is_damped
from fsm.pool.selection import is_automatic
from fsm.pool.view import PoolView
from fsm.records import PoolRecord, PoolSpec
from fsm.records.backends import ON_BACKUP, Advice, BackendChange, BackendReport, BackendStatus
from fsm.text import printable
from fsm.types import Probe


def with_backend_status(record: PoolRecord, view: PoolView, wall_ms: int) -> PoolRecord:
    """Return `record` with what its owner reports. Without a report it stays as it is, but gives no advice."""
    if (spec := view.spec) is None:
        return record
    has_backup = any(each.backup_port for each in spec.forwards)
    if not has_backup and record.backends is None:
        return record
    before = record.backends or BackendStatus()
    reports = current_reports(spec, view.node_reports)
    report = backend_reports(reports).get(record.owner or "")
    state = report.state if report else before.state if has_backup else ""
    changes = before.changes
    if (state in ON_BACKUP) != (before.state in ON_BACKUP):
        cause = _cause(spec, report) if report else "the backup was removed"
        change = BackendChange(state in ON_BACKUP, wall_ms, printable(cause, MAX_CAUSE_LENGTH))
        changes = (*changes, change)[-MAX_SERVICE_CHANGES:]
    advice = "" if report is None else Advice.BACKUP if report.on_backup else Advice.PRIMARY
    troubled = (x.backends for x in reports.values() if x.announcing and x.backends)
    if any(map(_is_losing_primary, troubled)) and _may_move(record, view):
        elsewhere = any(view.gateways[name].ready for name in reaching_primary(view.gateways, reports))
        advice = Advice.ELSEWHERE if elsewhere else advice
    after = BackendStatus(state, str(advice), changes)
    return record if after == record.backends else record.updated(backends=after)


def _is_losing_primary(report: BackendReport) -> bool:
    """The advice must arrive before the check fails, so an unstable one counts."""
    return report.primary == Probe.FAILING or (report.primary == Probe.DOUBTFUL and not report.on_backup)


def _may_move(record: PoolRecord, view: PoolView) -> bool:
    stays = hold_requested(record, view) or is_damped(record, view.now_s) or not is_automatic(record, view)
    return record.target is not None or not stays


def _cause(spec: PoolSpec, report: BackendReport) -> str:
    if not report.on_backup:
        return backup_result(spec, report) if report.backup == Probe.FAILING else primary_result(spec, report)
    if report.primary == Probe.PASSING:
        return f"to {backup_name(spec)}: {primary_name(spec)} has only just recovered"
    return f"to {backup_name(spec)}: {primary_result(spec, report)}"
