"""Determines the highest allocated epoch and validates the epochs that edges report."""

from collections.abc import Iterator

from fsm.records import EdgePoolReport, EdgeReport
from orchestrator.store.cache import StoreCache
from orchestrator.store.schema.admission import highest_plausible_epoch


def last_epoch(cache: StoreCache) -> int:
    """Return the highest epoch in etcd's counter, the pool records and plausible edge reports.

    Pool records, including the epochs reserved for their failover plans, and edge reports exceed the counter only after
    a restore or a manual edit.
    """
    reported = [agent.highest_epoch for agent in cache.agents.values()]
    reported += [report.highest_epoch for report in cache.reports.values() if isinstance(report, EdgeReport)]
    return highest_plausible_epoch(max(cache.epoch_counter, cache.highest_recorded), reported)


def highest_reported(report: EdgePoolReport) -> int:
    """Return the highest epoch that an edge's report on a pool mentions.

    That is the epoch in force, that of a failover the edge executed, or the one that the next command must exceed.
    """
    return max(report.epoch, report.executed_plan or 0, report.needs_above)


def was_allocated(cache: StoreCache, report: EdgePoolReport) -> bool:
    """Return whether every epoch in an edge's report is at most the highest one allocated.

    Only such reports may move a pool.
    """
    newest = highest_reported(report)
    return newest <= cache.epoch_counter or newest <= last_epoch(cache)


def unallocated_epoch_problems(cache: StoreCache) -> Iterator[str]:
    """Yield a status message for each edge report that contains an epoch which was never allocated."""
    last = last_epoch(cache)
    for (_, edge), report in cache.reports.items():
        if isinstance(report, EdgeReport) and report.highest_epoch > last:
            yield f"edge {edge}: ignored: its highest epoch {report.highest_epoch}; the last allocated is {last}"
    if cache.highest_in_pool_reports <= last:
        return
    for (_, edge, pool), pool_report in cache.pool_reports.items():
        if isinstance(pool_report, EdgePoolReport) and not was_allocated(cache, pool_report):
            yield f"edge {edge}: ignored: its report on pool {pool} has an epoch that was never allocated"
