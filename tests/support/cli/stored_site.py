"""A site's records in etcd, and the status that they give."""

from collections.abc import Mapping
from dataclasses import replace
from datetime import timedelta
from typing import Any

from fsm.records import AgentRecord, PoolRecord
from orchestrator.status import view
from orchestrator.status.records import Reader
from orchestrator.store.port import KeyValue
from orchestrator.store.schema.records import decode
from tests.support.cli.fakes import KEYS, NOON_MS, POOL, FakeSite


def items(on_stage: FakeSite) -> Mapping[str, KeyValue]:
    """The contents of the fake site's store."""
    return on_stage.server.items


def status(on_stage: FakeSite, **said: Any) -> dict[str, Any]:
    """The fake site's status, in which every agent with a heartbeat is alive."""
    found = items(on_stage)
    return view.status(found, KEYS, view.cache_from_snapshots({}, found, KEYS), **{"revision": 42, "age_ms": 3, **said})


def put_pool(on_stage: FakeSite, **changes: Any) -> None:
    """Change the pool's record."""
    record = Reader(items(on_stage), KEYS).one(KEYS.machine("pool", POOL), PoolRecord)
    assert record is not None
    on_stage.put(KEYS.machine("pool", POOL), replace(record, **changes))


def register(fake_site: FakeSite, role: str, name: str, **changes: object) -> None:
    """Register an agent again with changed fields."""
    key = KEYS.agent(role, name)
    record = decode(fake_site.server.items[key].value, AgentRecord, key)
    fake_site.put(key, replace(record, **changes))  # type: ignore[arg-type]


def days(count: int) -> int:
    return NOON_MS + int(timedelta(days=count).total_seconds()) * 1000
