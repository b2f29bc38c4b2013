"""Determines the highest allocated epoch and validates the epochs that edges report."""

from collections.abc import Iterator

from fsm.records import EdgePoolReport, EdgeReport
from orchestrator.store.admission import believed
from orchestrator.store.cache import Knowledge


def last_number(known: Knowledge) -> int:
    """Return the highest epoch in etcd's counter, the pool records and plausible edge reports.

    Pool records, including the epochs reserved for their failover plans, and edge reports exceed the counter only after
    a restore or a manual edit.
    """
    reported = [agent.highest_epoch for agent in known.agents.values()]
    reported += [report.highest_epoch for report in known.reports.values() if isinstance(report, EdgeReport)]
    return believed(max(known.epoch_counter, known.highest_recorded), reported)


def named(report: EdgePoolReport) -> int:
    """Return the highest epoch that an edge's report on a pool mentions.

    That is the epoch in force, that of a failover the edge executed, or the one that the next command must exceed.
    """
    return max(report.epoch, report.executed_plan or 0, report.needs_above)


def was_given(known: Knowledge, report: EdgePoolReport) -> bool:
    """Return whether every epoch in an edge's report is at most the highest one allocated.

    Only such reports may move a pool.
    """
    newest = named(report)
    return newest <= known.epoch_counter or newest <= last_number(known)


def never_given(known: Knowledge) -> Iterator[str]:
    """Yield a status message for each edge report that contains an epoch which was never allocated."""
    last = last_number(known)
    for (_, edge), report in known.reports.items():
        if isinstance(report, EdgeReport) and report.highest_epoch > last:
            yield f"edge {edge}: ignored: its highest epoch {report.highest_epoch}; the last allocated is {last}"
    for (_, edge, pool), pool_report in known.told_of.items():
        if isinstance(pool_report, EdgePoolReport) and not was_given(known, pool_report):
            yield f"edge {edge}: ignored: its report on pool {pool} has an epoch that was never allocated"
