"""Puts the daemons' warnings about their hosts into the status JSON. No I/O."""

from collections.abc import Iterable

from fsm.records.host import HostWarning
from fsm.text import limit_problems
from orchestrator.status.document import RawStatus, ReasonCode, WarningStatus


def add_host_warnings(found: RawStatus, reported: Iterable[tuple[str, Iterable[HostWarning]]]) -> RawStatus:
    """Add `warnings` from pairs of host name and warnings, and their texts to `problems` if urgent, else to `notes`.

    Two daemons on one host report the same warning; it is listed once. This also sets `problem_codes`.
    """
    unique = list(dict.fromkeys((host, warning) for host, warnings in reported for warning in warnings))
    problems = dict.fromkeys(found.get("problems", ()), str(ReasonCode.PROBLEM))
    problems |= dict.fromkeys(_texts(unique, urgent=True), str(ReasonCode.HOST_WARNING))
    if problems:
        found["problems"], found["problem_codes"] = list(problems), list(problems.values())
    if notes := _texts(unique, urgent=False):
        found["notes"] = notes
    if unique:
        found["warnings"] = [
            WarningStatus(host=host, kind=warning.kind, detail=warning.detail, fix=warning.fix, urgent=warning.urgent)
            for host, warning in unique
        ]
    return found


def _texts(warnings: Iterable[tuple[str, HostWarning]], *, urgent: bool) -> list[str]:
    return limit_problems(
        [f"{host}: {warning.detail}; {warning.fix}" for host, warning in warnings if warning.urgent == urgent]
    )
