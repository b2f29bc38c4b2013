"""Reads a site's status from the best available source."""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import compress
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from fsm.shards import machine_name
from orchestrator.client.environment import Environment, run_blocking
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.client.pool_names import KnownPool, resolve_pool
from orchestrator.client.sources import fetch_document, read_keys, require_readable
from orchestrator.migrations.releases import WAYS_OUT, is_outdated_status
from orchestrator.status.document import PoolStatus, RawStatus, Status
from orchestrator.status.shards import by_shard
from orchestrator.status.verdict import verdict, with_verdict

if TYPE_CHECKING:
    from orchestrator.config.cli import CliConfig
    from orchestrator.store.port import KeyValue, Store
    from orchestrator.store.schema.keys import Keys

POLL_S = 0.05
_MAX_NAMED = 50
"""So many names of pools fit into a request."""


def fetch_status(
    env: Environment, pool: str | None, config: Path | None, socket: Path | None, only: Sequence[str] = ()
) -> Status:
    """Fetch the site's status from etcd or a daemon, and add its overall health as `verdict`. Raises BgplbError.

    With `only`, other pools than those of these names may be left out, which is far quicker on a large site.
    """
    request = {"cmd": "status", **({"pools": only} if 0 < len(only) <= _MAX_NAMED else {})}
    document = fetch_document(env, config, socket, request, partial(_read, env), prefer_cache=True)
    if is_outdated_status(document):
        raise BgplbError(ExitCode.CHECK_FAILED, f"this host's daemon is too old for this version; {WAYS_OUT}")
    status = cast(RawStatus, require_readable(document, pool))
    if pool is None:
        return with_verdict(status)
    _filter_to_pool(status, resolve_pool(pool, map(KnownPool.of_status, status["pools"])))
    required = [each | {"optional": False} for each in status["pools"]]  # the question is whether this one is served
    return {**status, "verdict": verdict(status | {"pools": required})}


def wait_for_pool(
    env: Environment, config: Path | None, name: str, done: Callable[[PoolStatus], bool], what: str, timeout_s: float
) -> PoolStatus:
    """Poll until a pool's status satisfies `done`, and return it. On timeout, raises BgplbError naming `what`."""
    until_s = env.clock.now() + timeout_s
    while not done(pool := fetch_status(env, name, config, None)["pools"][0]):
        if env.clock.now() > until_s:
            now = f"it is {pool['state']} at {pool['owner']}, standby {pool['standby'] or 'none'}"
            raise BgplbError(ExitCode.TIMED_OUT, f"pool {name}: {what} took over {timeout_s:.0f} s; {now}")
        run_blocking(env.clock.sleep(POLL_S))
    return pool


def _filter_to_pool(document: RawStatus, name: str) -> None:
    """Filter the status in place to one pool or shard and its hosts. Raises BgplbError if there is none."""
    shards = [shard for shard in by_shard(document["pools"]) if shard["name"] == name]
    pools = shards or [pool for pool in document["pools"] if _has_name(pool, name)]
    if not pools:
        raise BgplbError(ExitCode.NOT_FOUND, f"there is no shard '{name}'; 'bgplb status' lists all")
    document["pools"] = pools
    document["gateways"] = [each for each in document["gateways"] if each["group"] == pools[0]["group"]]
    document["edges"] = [each for each in document["edges"] if each["group"] == pools[0]["group"]]


def _has_name(pool: PoolStatus, name: str) -> bool:
    return pool["name"] == machine_name(name) or any(each["name"] == name for each in pool.get("shards", ()))


async def _read(env: Environment, store: Store, cli: CliConfig) -> dict[str, Any]:
    from orchestrator.store.schema.keys import EGRESS_POLICY_KIND, Keys

    keys = Keys(cli.etcd.prefix)
    earlier = await read_keys(store, keys.heartbeats_prefix)
    from orchestrator.status import view  # slow import, overlapped with the wait for heartbeats

    timeout_s = _stale_after_s(keys, earlier)
    earlier = await _without_live_idlers(env, store, earlier)
    # Heartbeats first, because they do not confirm an earlier read.
    items = await _await_heartbeats(env, store, keys, earlier, timeout_s)
    began = env.clock.now()
    revision = 0
    prefixes = keys.agents_prefix, keys.specs_prefix, keys.machines_prefix, keys.observed_all_prefix
    for prefix in (*prefixes, keys.leader, keys.meta):
        snapshot = await store.list(prefix)
        revision = max(revision, snapshot.revision)
        items |= {kv.key: kv for kv in snapshot.items}
    if any(key.startswith(f"{keys.specs_prefix}{EGRESS_POLICY_KIND}/") for key in items):
        items |= await read_keys(store, f"{keys.desired_all_prefix}node/")  # the policies' routes and probes
    age_ms = round((env.clock.now() - began) * 1000)
    cache = view.cache_from_snapshots(earlier, items, keys)
    return dict(view.status(items, keys, cache, revision=revision, age_ms=age_ms, now_ms=env.wall_ms()))


def _stale_after_s(keys: Keys, beats: dict[str, KeyValue]) -> float:
    """Return the orchestrators' longest `lease.stale_after_ms`, or its default if none of them publishes it."""
    from fsm.types import STALE_AFTER_MS
    from orchestrator.store.session.heartbeat import decode_beat

    published = (decode_beat(kv.value) for key, kv in beats.items() if key.startswith(keys.heartbeats("orchestrator")))
    return (max((beat.stale_after_ms for beat in published), default=0) or STALE_AFTER_MS) / 1000


async def _without_live_idlers(env: Environment, store: Store, beats: dict[str, KeyValue]) -> dict[str, KeyValue]:
    """Return `beats` without those of idle daemons that are seen to renew their lease, which takes up to 2 s."""
    import asyncio

    from orchestrator.store.session.duplicates import is_renewed
    from orchestrator.store.session.heartbeat import decode_beat

    idle = [key for key, kv in beats.items() if decode_beat(kv.value).idle]
    renewed = await asyncio.gather(*(is_renewed(store, key, env.clock, required=1) for key in idle))
    alive = set(compress(idle, renewed))
    return {key: kv for key, kv in beats.items() if key not in alive}


async def _await_heartbeats(
    env: Environment, store: Store, keys: Keys, earlier: dict[str, KeyValue], timeout_s: float
) -> dict[str, KeyValue]:
    """Poll the daemons' heartbeat keys in etcd until all have changed since `earlier`, and return their latest values.

    Polling stops after `timeout_s` even if some have not changed.
    """
    deadline_s = env.clock.now() + timeout_s
    while True:
        await env.clock.sleep(POLL_S)
        later = await read_keys(store, keys.heartbeats_prefix)
        advanced = all(key not in later or later[key].mod_revision != kv.mod_revision for key, kv in earlier.items())
        if advanced or env.clock.now() >= deadline_s:
            return later
