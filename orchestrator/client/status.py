"""Reads a site's status, and the data for `fsm dump`, from the best available source: etcd or a local daemon."""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import compress
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from fsm.shards import machine_name
from fsm.text import name_list
from orchestrator.client.environment import Environment, default_config_file, query_daemon, run_blocking, with_store
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.client.pool_names import KnownPool, resolve_pool
from orchestrator.migrations.releases import WAYS_OUT, is_outdated_status
from orchestrator.status.document import SCHEMA, PoolStatus, RawStatus, Status
from orchestrator.status.shards import by_shard
from orchestrator.status.verdict import STALE_CACHE_MS, verdict, with_verdict

if TYPE_CHECKING:
    from orchestrator.config.cli import CliConfig
    from orchestrator.store.port import KeyValue, Store


if TYPE_CHECKING:
    from orchestrator.config.cli import CliConfig
    from orchestrator.store.port import KeyValue, Store
    from orchestrator.store.schema.keys import Keys


Json = dict[str, Any]
MAX_CACHE_AGE_MS = 1000
"""Maximum age of an orchestrator's cache for it to replace a direct etcd read, which takes about 300 ms."""
LOCAL_TIMEOUT_S = 2.0
"""Timeout for the local orchestrator. It is short because etcd is the fallback."""
Read = Callable[["Store", "CliConfig"], Awaitable[Json]]


def fetch_document(
    env: Environment, config: Path | None, socket: Path | None, request: Json, read: Read, *, prefer_cache: bool
) -> Json:
    """Fetch a status or `fsm dump` document from `socket`, etcd or a local daemon. Raises BgplbError if all fail.

    `request` asks a daemon for the document, and `read` builds it from etcd. With `prefer_cache`, the local
    orchestrator is tried before etcd.
    """
    if socket is not None:
        return _require_data(_query_socket(socket, request), socket)
    cached = ask_local_orchestrator(env, config, request | {"if_cheap": True}) if prefer_cache else None
    if cached is not None and _is_current(cached):
        return cached
    health: Json = {}  # of etcd's members; recorded even if the read fails

    async def run(store: Store, cli: CliConfig) -> Json:
        import asyncio

        from orchestrator.store.discovery import voter_names
        from orchestrator.store.identity.generation import check_format
        from orchestrator.store.schema.keys import Keys

        silent = asyncio.ensure_future(store.silent_members())
        try:
            await check_format(store, Keys(cli.etcd.prefix))
            found = require_readable(await read(store, cli))
        finally:
            health["etcd"] = {"members": len(cli.etcd.endpoints), "silent": list(await silent)}
        if any(edge.get("independent") for edge in found.get("edges", ())):
            health["etcd"]["voters"] = await voter_names(store)
        return found

    try:
        document = with_store(env, config, run, check=False)
    except BgplbError as error:
        if error.code != ExitCode.UNREACHABLE:
            raise
        document = _any_local_daemon(env, request, error)
    if cached is not None and (refusal := cached.get("store", {}).get("refusal")):  # a read cannot show it
        document["store"]["refusal"] = refusal
    return document | health


async def read_keys(store: Store, *prefixes: str) -> dict[str, KeyValue]:
    """Return what etcd has below the prefixes, by key. Each prefix is read at a revision of its own."""
    return {kv.key: kv for prefix in prefixes for kv in (await store.list(prefix)).items}


def _any_local_daemon(env: Environment, request: Json, etcd_error: BgplbError) -> Json:
    """Ask every daemon on this host for the status or dump document, and return the best response. Raises BgplbError.

    An orchestrator's current cache is preferred, then an agent's view of its host, then a stale cache. The `instead`
    key of the result says why etcd was not used.
    """
    responses: list[tuple[bool, bool, Path, Json]] = []
    errors = [etcd_error]
    for path in sorted(path for folder in _run_folders(env) for path in folder.glob("*.sock")):
        try:
            document = _require_data(_query_socket(path, request | {"ask_edge": True}), path)
        except BgplbError as error:
            errors.append(error)
        else:
            stale = _age_ms(document) > STALE_CACHE_MS or bool(document.get("unrenewed"))
            responses.append((stale, "machine" in document and "servers" not in document, path, document))
    if not responses:
        raise BgplbError(ExitCode.UNREACHABLE, "\n".join(map(str, errors)))
    stale, _, path, document = min(responses, key=lambda response: response[:3])
    for *_, other in responses:  # an orchestrator knows the servers' states without etcd
        document |= {"servers": other["servers"]} if "servers" in other else {}
    hint = "; on an edge 'bgplb status' shows the current state" if stale else ""
    return {**document, "instead": f"{_reason(etcd_error)}; source: {path}{hint}"}


def _is_current(document: Json) -> bool:
    return 0 <= _age_ms(document) <= MAX_CACHE_AGE_MS and not document.get("unrenewed")


def ask_local_orchestrator(env: Environment, config: Path | None, request: Json) -> Json | None:
    own = _etcd_settings(env.etc / "orchestrator.yaml")
    named = _etcd_settings(default_config_file(env) if config is None else config)
    if own is None or named is None or own[1:] != named[1:]:
        return None
    paths = [folder / f"{own[0]}.sock" for folder in _run_folders(env)]
    path = next(filter(Path.exists, paths), paths[-1])
    try:
        members = query_daemon(path, {"cmd": "etcd"}, LOCAL_TIMEOUT_S)
        document = _query_socket(path, request, LOCAL_TIMEOUT_S)
    except BgplbError:
        return None
    return {**document, "etcd": members}


def _run_folders(env: Environment) -> tuple[Path, Path]:
    """Return the socket folder of an orchestrator that shares its host with an agent, and the default one."""
    return Path(f"{env.run}-orchestrator"), env.run


def _etcd_settings(path: Path | None) -> tuple[Any, ...] | None:
    """Return (daemon name, etcd endpoints, etcd key prefix) from a configuration file, or None if they can't be read.

    The file is not validated here; the full configuration loader reports its errors.
    """
    from orchestrator.config.yaml_text import YamlError, documents

    try:
        settings = documents(path.read_bytes())[0].value if path is not None else {}
        return settings.get("name"), set(settings["etcd"]["endpoints"]), settings["etcd"].get("prefix")
    except OSError, YamlError, LookupError, TypeError, AttributeError:
        return None


def _reason(error: BgplbError) -> str:
    from orchestrator.store.port import Refused

    if isinstance(error.__cause__, Refused):
        return "this host may read only its own data in etcd"
    return "etcd does not answer"


def _query_socket(path: Path, request: Json, timeout_s: float = 5.0) -> Json:
    """Query a daemon's socket and check the response's schema. Raises BgplbError."""
    document = query_daemon(path, request, timeout_s)
    store = document.get("store", document)
    if document.get("schema") != SCHEMA or not isinstance(store, dict) or not isinstance(store.get("age_ms"), int):
        text = f"{path}: unsupported response; is this the socket of a bgplb daemon of the same version?"
        raise BgplbError(ExitCode.UNREACHABLE, text)
    return require_readable(document)


def require_readable(document: Json, pool: str | None = None) -> Json:
    """Return the status or dump `document`, after checking that its pool records could be decoded.

    Raises BgplbError if the record of `pool`, or of every pool, could not: such a pool must not be shown as absent.
    """
    unreadable = document.get("unreadable_pools", ())
    if pool in unreadable or (unreadable and not (document.get("pools") or document.get("machines"))):
        text = f"this version can't read pool {pool or name_list(unreadable)}"
        raise BgplbError(ExitCode.CHECK_FAILED, "\n".join([text, *document.get("problems", ())]))
    return document


def _age_ms(document: Json) -> int:
    return int(document.get("store", document)["age_ms"])


def _require_data(document: Json, path: Path) -> Json:
    """Reject the response of a daemon that has not read etcd yet, which would look like a site without pools."""
    if _age_ms(document) < 0:
        text = f"{path}: no data yet: the daemon has not read etcd since startup; retry when etcd is reachable"
        raise BgplbError(ExitCode.UNREACHABLE, text)
    return document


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
