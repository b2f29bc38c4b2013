"""Serialises outages, availability and the changes of a pool's service for `bgplb history`, `fsm dump` and the page."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from fsm.health.uptime import totals
from fsm.records import PoolRecord
from fsm.records.outages import MAX_OUTAGES, OUTAGE_TYPE, OVERDUE_MS, Checkpoint, Gaps, Outage
from fsm.shards import pool_name, shard_index
from fsm.types import NOT_OBSERVED
from orchestrator.process.clock import iso
from orchestrator.status.records import Reader
from orchestrator.status.shards import shard_keys, spread_pools

Json = dict[str, Any]


class OutageReport:
    """Reads the outages in an etcd snapshot, at the Unix time `now_ms` or else at the leader's last checkpoint."""

    def __init__(self, reader: Reader, now_ms: int) -> None:
        last = reader.unparsed(reader.keys.checkpoint, Checkpoint)
        self._reader, self._now_ms = reader, max(now_ms, last.at_ms if last else 0)
        self._finished = (reader.unparsed(reader.keys.gaps, Gaps) or Gaps()).periods
        self._ongoing: Sequence[Outage] = ()
        until_ms = (last.latest_ms if last.at_ms < last.latest_ms <= now_ms else last.at_ms) if last else now_ms
        if (age_ms := now_ms - until_ms) > OVERDUE_MS:
            self._ongoing = (Outage(NOT_OBSERVED, "no leader is recording", until_ms, now_ms, age_ms, False),)

    def outages(self, records: Iterable[PoolRecord], deleted: Iterable[str] = ()) -> list[Json]:
        """Return the site's gaps and the outages of these pools and of the `deleted` ones, oldest first."""
        current = {each.name: each.uptime and each.uptime.current for each in records if each.type == "pool"}
        found = [self._entry(None, gap) for gap in self._finished]
        found += [self._entry(None, gap) | {"end": None} for gap in self._ongoing if current]
        found += [self._entry(pool, each) for pool in sorted({*current, *deleted}) for each in self._stored(pool)]
        found += [self._entry(pool, outage) for pool, outage in current.items() if outage]
        spread = spread_pools(current)
        for entry in (x for x in found if x["pool"] in spread or shard_index(x["pool"] or "")):
            entry.update(shard_keys(entry["pool"]))
        return sorted(found, key=lambda entry: entry["start"] or "")

    def availability(self, records: Iterable[PoolRecord]) -> list[Json]:
        """Return each pool's totals, worst first. `percent` is the served share of the observed time, rounded down.

        An active-active pool has those of its worst shard.
        """
        rows: list[Json] = []
        gaps = (*self._finished, *self._ongoing)
        for record in records:
            if record.uptime is not None:
                since_ms, served_ms, down_ms, unobserved_ms = totals(record.uptime, gaps, self._now_ms)
                percent = served_ms * 100_000 // (served_ms + down_ms) / 1000 if served_ms + down_ms else None
                times = {"served_ms": served_ms, "down_ms": down_ms, "unobserved_ms": unobserved_ms}
                rows.append({"pool": pool_name(record.name), "since": iso(since_ms), "percent": percent, **times})
        worst: dict[str, Json] = {}
        for row in sorted(rows, key=lambda row: (row["percent"] or 0, row["pool"], row["since"] or "")):
            worst.setdefault(row["pool"], row)
        return list(worst.values())

    def _stored(self, pool: str) -> Iterator[Outage]:
        for slot in range(MAX_OUTAGES):
            if (key := self._reader.keys.history(OUTAGE_TYPE, pool, slot)) not in self._reader.items:
                return
            if outage := self._reader.one(key, Outage):
                yield outage

    def _entry(self, pool: str | None, outage: Outage) -> Json:
        return {
            "pool": pool,
            "start": iso(outage.start_ms),
            "end": iso(outage.end_ms),
            "duration_ms": outage.duration_ms if outage.end_ms else max(self._now_ms - outage.start_ms, 0),
            "code": outage.code,
            "cause": outage.cause,
            "observed": outage.observed,
        }


def service_changes(record: PoolRecord, limit: int) -> dict[str, Any]:
    """Return the last `limit` times that a pool's service went down or up as `service_changes`, if there are any.

    `backend_changes` likewise has the times that its new connections went to the backup backend, or left it.
    """
    changes = [
        {
            "at": iso(change.at_ms),
            "up": change.up,
            "cause": change.cause,
            "down_ms": max(change.at_ms - before.at_ms, 0) if change.up and before is not None else None,
        }
        for before, change in zip((None, *record.service_changes), record.service_changes, strict=False)
    ]
    switches = [
        {"at": iso(change.at_ms), "on_backup": change.on_backup, "cause": change.cause}
        for change in (record.backends.changes if record.backends else ())
    ]
    found: dict[str, list[Any]] = {"service_changes": changes, "backend_changes": switches}
    return {key: entries[-limit:] for key, entries in found.items() if entries and limit}
