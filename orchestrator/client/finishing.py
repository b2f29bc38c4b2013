"""Waits for the connections that remain with former owners after a planned move."""

from collections.abc import Callable
from math import inf

from fsm.records import PoolRecord
from fsm.shards import machine_name, selects, shard_label
from fsm.types import STABLE
from orchestrator.client.drain_progress import POLL_S, pool_records, pool_reports
from orchestrator.client.environment import Environment
from orchestrator.status.finishing import Remainder, remainders
from orchestrator.status.former_owners import former_owners
from orchestrator.status.shards import spread_pools
from orchestrator.store.port import Store
from orchestrator.store.schema.keys import Keys
from orchestrator.store.schema.records import decode

GRACE_S = 30.0
"""How long a gateway that goes out of service is waited for by default. Requests end by then, and sessions may not."""
COUNT_S = 3.0
"""How long the edges' first count is waited for."""
SLOW_POLL_S, REPORT_INTERVAL_S = 1.0, 10.0
OVERDUE_MS = 60_000
"""Only a leader takes a former owner off the record. One that is listed so long after its limit is not waited for."""


async def read_pool(store: Store, keys: Keys, name: str) -> PoolRecord | None:
    kv = await store.get(keys.machine("pool", machine_name(name)))
    return decode(kv.value, PoolRecord, kv.key) if kv else None


async def wait_for_move(env: Environment, store: Store, keys: Keys, before: PoolRecord, timeout_s: float) -> str | None:
    """Return a pool's new owner once its move from the state `before` is complete, or None after `timeout_s`."""
    deadline_s = env.clock.now() + timeout_s
    while record := await read_pool(store, keys, before.name):
        if record.state in STABLE and record.owner != before.owner:
            return record.owner
        if env.clock.now() >= deadline_s:
            break
        await env.clock.sleep(POLL_S)
    return None


async def wait_for_connections(
    env: Environment,
    store: Store,
    keys: Keys,
    timeout_s: float,
    report: Callable[[Remainder], None],
    *,
    gateway: str | None = None,
    pool: str | None = None,
) -> list[Remainder]:
    """Wait until `gateway`, or every former owner of `pool`, has no connection left. Returns those that still have.

    `timeout_s` may be 0 or infinite. `report` gets the first count, and then a changed one every REPORT_INTERVAL_S.
    """
    began_s, reported_s, reported = env.clock.now(), -inf, list[Remainder]()
    while True:
        left, ends_ms = await _read_remainders(store, keys, gateway, pool)
        waited_s = env.clock.now() - began_s
        is_counted = all(each.connections for each in left) or waited_s >= COUNT_S
        if not left or (is_counted and (waited_s >= timeout_s or env.wall_ms() > ends_ms + OVERDUE_MS)):
            return left
        if is_counted and left != reported and waited_s - reported_s >= REPORT_INTERVAL_S:
            reported_s, reported = waited_s, left
            for each in left:
                report(each)
        await env.clock.sleep(POLL_S if waited_s < COUNT_S else SLOW_POLL_S)


async def _read_remainders(
    store: Store, keys: Keys, gateway: str | None, pool: str | None
) -> tuple[list[Remainder], int]:
    """Return them, and the Unix time at which their last limit passes."""
    records = await pool_records(store, keys)
    finishing = [record for name, record in records.items() if record.finishing and selects(pool, name)]
    reports = [await pool_reports(store, keys, edge) for edge in {edge for each in finishing for edge in each.edges}]
    spread, by_pool = spread_pools(records), {}
    for record in finishing:
        name = shard_label(record.name) if record.name in spread else record.name
        by_pool[name] = former_owners(record, [each[record.name] for each in reports if record.name in each])
    ends_ms = (each.ends_ms for record in finishing for each in record.finishing if gateway in (None, each.gateway))
    return [each for each in remainders(by_pool) if gateway in (None, each.gateway)], max(ends_ms, default=0)
