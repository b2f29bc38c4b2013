"""Puts the daemons' warnings about their hosts into the status JSON. No I/O."""

from collections.abc import Iterable

from fsm.listing import listed
from fsm.records.host import HostWarning
from orchestrator.status.document import RawStatus, ReasonCode, WarningStatus


def add_host_warnings(found: RawStatus, reported: Iterable[tuple[str, Iterable[HostWarning]]]) -> RawStatus:
    """Add `warnings` from pairs of host name and warnings, and their texts to `problems` if urgent, else to `notes`.

    Two daemons on one host report the same warning; it is listed once. This also sets `problem_codes`.
    """
    unique = list(dict.fromkeys((host, each) for host, warnings in reported for each in warnings))
    problems = dict.fromkeys(found.get("problems", ()), str(ReasonCode.PROBLEM))
    problems |= dict.fromkeys(_texts(unique, urgent=True), str(ReasonCode.HOST_WARNING))
    if problems:
        found["problems"], found["problem_codes"] = list(problems), list(problems.values())
    if notes := _texts(unique, urgent=False):
        found["notes"] = notes
    if unique:
        found["warnings"] = [
            WarningStatus(host=host, kind=each.kind, detail=each.detail, fix=each.fix, urgent=each.urgent)
            for host, each in unique
        ]
    return found


def _texts(warnings: Iterable[tuple[str, HostWarning]], *, urgent: bool) -> list[str]:
    return listed([f"{host}: {each.detail}; {each.fix}" for host, each in warnings if each.urgent == urgent])
