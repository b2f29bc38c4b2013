"""Reads the state machines of a site, and their history."""

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fsm.shards import pool_name, selects
from orchestrator.client.environment import Environment
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.client.pool_names import KnownPool, resolve_pool
from orchestrator.client.status import fetch_document, fetch_status, read_keys

if TYPE_CHECKING:
    from orchestrator.config.cli import CliConfig
    from orchestrator.store.port import KeyValue, Store

MAX_HISTORY = 200
"""History entries that etcd keeps per pool."""


def fetch_dump(
    env: Environment,
    limit: int,
    pool: str | None = None,
    config: Path | None = None,
    socket: Path | None = None,
    *,
    prefer_cache: bool = False,
) -> dict[str, Any]:
    """Fetch the `fsm dump` document from etcd or a local daemon. Raises BgplbError.

    It has each pool's state and last `limit` moves, and the last `limit` operator requests. With `prefer_cache`, this
    host's orchestrator is asked first, which saves loading the etcd client.
    """
    request, read = {"cmd": "dump", "history": limit}, partial(_read, env, pool=pool, history=limit)
    return fetch_document(env, config, socket, request, read, prefer_cache=prefer_cache and pool is None)


def whole_history(env: Environment, config: Path | None, pool: str | None = None) -> dict[str, Any]:
    """Fetch the `fsm dump` document with all stored history. Raises BgplbError, also if only an agent answers."""
    dump = fetch_dump(env, MAX_HISTORY, pool, config)
    if "machine" in dump:
        raise BgplbError(ExitCode.UNREACHABLE, f"{dump['instead']}; only etcd has the history")
    return dump


def pool_in_history(
    env: Environment, dump: dict[str, Any], given: str, config: Path | None, socket: Path | None = None
) -> str:
    """Return the pool that `given` means. The name of a deleted pool in `dump` counts too. Raises BgplbError."""
    if any(pool_name(each["name"]) == pool_name(given) for each in (*dump["machines"], *dump.get("deleted", ()))):
        return given
    return resolve_pool(given, map(KnownPool.of_status, fetch_status(env, None, config, socket)["pools"]))


async def _read(env: Environment, store: Store, cli: CliConfig, pool: str | None, history: int) -> dict[str, Any]:
    from fsm.keys import HistoryKey, MachineKey, SpecKey
    from fsm.records.outages import OUTAGE_TYPE
    from orchestrator.status import fsm_dump
    from orchestrator.status.egress import node_prefixes
    from orchestrator.status.sources import edge_names
    from orchestrator.store.schema.keys import DELETED_POOL_KIND, EGRESS_POLICY_KIND, Keys

    keys = Keys(cli.etcd.prefix)
    began = env.clock.now()
    snapshot = await store.list(keys.machines_prefix)
    items: dict[str, KeyValue] = {kv.key: kv for kv in snapshot.items}
    for key in list(items) if history else ():
        parsed = keys.parse(key)
        if isinstance(parsed, MachineKey) and selects(pool, parsed.name):
            items |= await read_keys(store, keys.history_prefix(parsed.type, parsed.name))
    items |= await read_keys(store, keys.specs_prefix, *([keys.requests_prefix] if history else []))
    if any(key.startswith(f"{keys.specs_prefix}{EGRESS_POLICY_KIND}/") for key in items):
        items |= await read_keys(store, *node_prefixes(keys))
    tombstones = keys.prefix_of(SpecKey, DELETED_POOL_KIND)
    deleted = {key.removeprefix(tombstones).rpartition(".")[0] for key in items if key.startswith(tombstones)}
    for name in deleted if history else ():
        if name and selects(pool, name):
            items |= await read_keys(store, keys.history_prefix("pool", name))
    if history and pool is None:
        items |= await read_keys(store, keys.prefix_of(HistoryKey, OUTAGE_TYPE))
        items |= (edges := await read_keys(store, f"{keys.agents_prefix}edge/"))
        items |= await read_keys(store, *map(keys.sources, edge_names(edges, keys.agents_prefix)))
    elif history and pool and "/" not in pool:
        names = deleted | {kv.key.rpartition("/")[2] for kv in snapshot.items}
        items |= await read_keys(store, *(keys.history_prefix(OUTAGE_TYPE, x) for x in names if selects(pool, x)))
    if meta := await store.get(keys.meta):
        items[meta.key] = meta
    age_ms = round((env.clock.now() - began) * 1000)
    return fsm_dump.dump(
        items, keys, revision=snapshot.revision, age_ms=age_ms, history=history, pool=pool, now_ms=env.wall_ms()
    )
