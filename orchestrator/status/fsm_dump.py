"""Builds the JSON output of `bgplb fsm dump` from an etcd snapshot: the state machines and their history. No I/O.

An unreadable record is skipped and listed under `problems`.
"""

from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any

from msgspec import to_builtins

from fsm.keys import MachineKey, SpecKey
from fsm.kinds import KINDS
from fsm.pool.desired import announcers, routed_gateway
from fsm.pool.events import PoolEvent
from fsm.records import (
    DeletedPool,
    HistoryEntry,
    PoolRecord,
    PoolSpec,
    Request,
)
from fsm.records.servers import STATE_KIND, ServerRecord
from fsm.shards import pool_name, selects, shard_index
from fsm.text import limit_problems
from fsm.types import GATEWAY_VERBS, PING_VERB, SETTLED, PoolState
from orchestrator.process.clock import iso
from orchestrator.status.clients import dump_overloads
from orchestrator.status.document import (
    SCHEMA,
    Transition,
)
from orchestrator.status.egress import dump_egress
from orchestrator.status.exposures import outbound_sources
from orchestrator.status.names import name_changes
from orchestrator.status.outages import OutageReport, service_changes
from orchestrator.status.pools import edges_of, superseded, unreadable_pools
from orchestrator.status.records import Reader
from orchestrator.status.servers import dump_servers
from orchestrator.status.shards import shard_keys, spread_pools
from orchestrator.status.sources import dump_source_changes
from orchestrator.store.identity.generation import Meta, entry_revision, site_revision
from orchestrator.store.port import KeyValue
from orchestrator.store.schema.keys import DELETED_POOL_KIND, POOL_KIND, Keys

Json = dict[str, Any]


def dump(
    items: Mapping[str, KeyValue],
    keys: Keys,
    *,
    revision: int,
    age_ms: int,
    history: int = 0,
    pool: str | None = None,
    now_ms: int = 0,
) -> Json:
    """Return the `fsm dump` JSON: the state of all pools and egress policies in the etcd snapshot `items`.

    Each pool includes the transitions of its last `history` moves or holds, oldest first. `revision` and
    `age_ms` describe the snapshot. `pool` restricts the dump to one pool. Availability is as of the Unix time `now_ms`.
    """
    reader = Reader(items, keys)
    found = [record for type_ in KINDS for record in reader.all(keys.prefix_of(MachineKey, type_), PoolRecord).values()]
    records = [record for record in found if selects(pool, record.name)]
    spread = spread_pools(record.name for record in found)
    machines = [
        {**machine_json(record), "history": _history(reader, record, history), **service_changes(record, history)}
        | name_changes(record, history)
        for record in records
    ]
    specs = reader.all(f"{keys.specs_prefix}{POOL_KIND}/", PoolSpec)
    for machine in machines:
        if pool_name(machine["name"]) in spread:
            machine |= shard_keys(machine["name"])
        if (spec := specs.get(machine["name"])) and spec.outbound_sources:
            machine["outbound"] = outbound_sources(spec)
    revision = site_revision(reader.one(keys.meta, Meta), revision)
    dumped: Json = {"schema": SCHEMA, "revision": revision, "age_ms": age_ms, "machines": machines}
    dumped |= dump_egress(reader, pool, history)
    if pool is None:
        dumped |= dump_servers(reader.all(keys.prefix_of(SpecKey, STATE_KIND), ServerRecord).values(), history)
    if history:
        dumped["orders"] = _requests(reader, pool)[-history:]
        if deleted := list(_deleted_pools(reader, pool, history)):
            dumped["deleted"] = deleted
        if overloads := dump_overloads(reader, pool):
            dumped["overloads"] = overloads
        if pool is None and (changes := dump_source_changes(reader)):
            dumped["source_changes"] = changes
        report = OutageReport(reader, now_ms)
        if outages := report.outages(records, (each["name"] for each in deleted)):
            dumped["outages"] = outages
        if availability := report.availability(records):
            dumped["availability"] = availability
    if reader.problems:
        dumped["problems"] = limit_problems(reader.problems)
        if unreadable := unreadable_pools(items, keys, pool):
            dumped["unreadable_pools"] = unreadable
    return dumped


def machine_json(record: PoolRecord) -> Json:
    """Serialise a pool's state machine for `fsm dump`, without its history.

    `deadline` in the result is in seconds on the monotonic clock of the orchestrator named in `leader`. `route_to` and
    `announced_by` are what its state asks for; `edges` has what the edges have confirmed.
    """
    return {
        "type": record.type,
        "name": record.name,
        "state": record.state,
        "owner": record.owner,
        "target": record.target,
        "standby": record.standby,
        "route_to": routed_gateway(record),
        "announced_by": sorted(announcers(record)),
        "epoch": record.epoch,
        "plan": to_builtins(list(record.plan)),
        "superseded": superseded(record),
        "since": iso(record.since_ms),
        "deadline": record.deadline_s,
        "leader": record.leader,
        "cause": record.cause,
        "evidence": dict(record.evidence),
        "conditions": to_builtins(list(record.conditions)),
        "edges": edges_of(record),
        **({"move_reason": str(record.move_reason)} if record.move_reason else {}),
        **({"backend": record.backends.state} if record.backends and record.backends.state else {}),
    }


def _requests(reader: Reader, pool: str | None) -> list[Json]:
    """Return the operator requests stored in etcd, with the leader's replies, oldest first.

    If `pool` is given, the result has only the requests about that pool and all gateway requests, such as drains.
    """
    prefix = reader.keys.requests_prefix
    requests = (each for each in reader.all(prefix, Request).values() if each.verb != PING_VERB)
    ordered = sorted(requests, key=lambda each: (reader.items[prefix + each.id].create_revision, each.at_ms))
    return [
        {
            "at": iso(request.at_ms),
            "verb": request.verb,
            "subject": request.subject,
            "target": request.target,
            "by": request.by,
            "reason": request.reason,
            "accepted": request.accepted,
            "answer": request.answer,
        }
        for request in ordered
        if pool is None or pool_name(request.subject) == pool_name(pool) or request.verb in GATEWAY_VERBS
    ]


STEADY_STATES = SETTLED | {PoolState.PENDING}
"""The states that end an episode of the history. Stranded does not: the recovery belongs to the same episode."""


def _starts_episode(entry: HistoryEntry) -> bool:
    """Return whether `entry` is the first transition of a move, hold or deletion: the one that records its cause."""
    if entry.event == PoolEvent.DELETE_REQUESTED:
        return True  # also in the middle of a move
    return entry.from_state in STEADY_STATES and entry.to_state != entry.from_state


def _history(reader: Reader, record: PoolRecord, limit: int) -> list[Transition]:
    """Return all state transitions of a pool's last `limit` moves or holds, oldest first."""
    newest = list(islice(episodes(reader, record), limit))
    return [entry for episode in reversed(newest) for entry in episode]


def _deleted_pools(reader: Reader, pool: str | None, limit: int) -> Iterator[Json]:
    """Yield the histories of deleted pools, or only those of the pools that were named `pool`."""
    prefix = reader.keys.prefix_of(SpecKey, DELETED_POOL_KIND)
    for key, tombstone in reader.all(prefix, DeletedPool).items():
        if selects(pool, tombstone.name):
            entries = _history(reader, PoolRecord(tombstone.name, PoolState.TERMINATING, seq=tombstone.seq), limit)
            # Later entries belong to a pool that was recreated without regard to the tombstone.
            stored = (
                (each, reader.items[reader.keys.history("pool", tombstone.name, each["seq"])]) for each in entries
            )
            own = [entry for entry, kv in stored if kv.mod_revision <= reader.items[prefix + key].mod_revision]
            found = {"type": "pool", "name": tombstone.name, "kept_until": iso(tombstone.expires_ms), "history": own}
            yield found | shard_keys(tombstone.name) if shard_index(tombstone.name) else found


def episodes(reader: Reader, record: PoolRecord) -> Iterator[list[Transition]]:
    """Yield a pool's moves and holds, newest first, each as a chronological list of transitions.

    History keys are numbered by `seq`, so no key scan is needed.
    """
    steps: list[Transition] = []
    meta = reader.one(reader.keys.meta, Meta)
    for seq in range(record.seq, -1, -1):
        key = reader.keys.history(*record.id, seq)
        if key not in reader.items:
            if seq < record.seq:
                break
            continue
        entry = reader.one(key, HistoryEntry)
        if entry is not None:
            steps.append(history_entry(entry, entry_revision(meta, reader.items[key])))
            if _starts_episode(entry):
                yield steps[::-1]
                steps = []
    if steps:
        yield steps[::-1]


def history_entry(entry: HistoryEntry, revision: int) -> Transition:
    """Serialise one transition. `revision` is the site revision that stored it."""
    transition: Transition = {
        "seq": entry.seq,
        "from": entry.from_state,
        "to": entry.to_state,
        "begins": _starts_episode(entry),
        "event": entry.event,
        "cause": entry.cause,
        "evidence": dict(entry.evidence),
        "epoch": entry.epoch,
        "owner": entry.owner,
        "target": entry.target,
        "at": iso(entry.at_ms),
        "revision": revision,
        "phases_ms": dict(entry.phases_ms),
    }
    if entry.move_reason:
        transition["move_reason"] = str(entry.move_reason)
    return transition
