"""Fetches the data for `bgplb status` and `fsm dump` from etcd or a local daemon, trying `_SOURCES` in order."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fsm.listing import few
from orchestrator.client.environment import Environment, ask_socket, default_file, with_store
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.status.document import SCHEMA
from orchestrator.status.verdict import OLD_MS

if TYPE_CHECKING:
    from orchestrator.config.cli import CliConfig
    from orchestrator.store.port import Store

Json = dict[str, Any]
CURRENT_MS = 1000
"""Maximum age of an orchestrator's cache for it to replace a direct etcd read, which takes about 300 ms."""
PATIENCE_S = 2.0
"""Timeout for the local orchestrator. It is short because etcd is the fallback."""
Read = Callable[["Store", "CliConfig"], Awaitable[Json]]


@dataclass
class _Query:
    """One attempt to fetch a status or dump document: the request, and the errors of the sources tried so far."""

    env: Environment
    config: Path | None
    socket: Path | None
    request: Json
    read: Read
    prefer_cache: bool
    errors: list[BgplbError] = field(default_factory=list)
    """Why sources failed. The first error is etcd's."""
    etcd_health: Json = field(default_factory=dict)


def look(
    env: Environment, config: Path | None, socket: Path | None, request: Json, read: Read, *, prefer_cache: bool = False
) -> Json:
    """Fetch a status or `fsm dump` document from `socket`, etcd or a local daemon. Raises BgplbError if all fail.

    `request` asks a daemon for the document, and `read` builds it from etcd. With `prefer_cache`, the local
    orchestrator is tried before etcd.
    """
    query = _Query(env, config, socket, request, read, prefer_cache)
    for source in _SOURCES:
        if (document := source(query)) is not None:
            return document | query.etcd_health
    raise BgplbError(ExitCode.UNREACHABLE, "\n".join(map(str, query.errors)))


def _explicit_socket(query: _Query) -> Json | None:
    """Query the daemon given by --socket. There is no fallback if it fails."""
    return _require_data(_query_socket(query.socket, query.request), query.socket) if query.socket else None


def _local_orchestrator(query: _Query) -> Json | None:
    return by_orchestrator(query.env, query.config, query.request) if query.prefer_cache else None


def _etcd(query: _Query) -> Json | None:
    """Build the requested status or dump document from etcd, or return None if etcd is unreachable.

    The health of etcd's members is recorded in `query` even if the read fails.
    """

    async def run(store: "Store", cli: "CliConfig") -> Json:
        import asyncio

        from orchestrator.store.generation import check_format
        from orchestrator.store.keys import Keys

        silent = asyncio.ensure_future(store.silent_members())
        try:
            await check_format(store, Keys(cli.etcd.prefix))
            return require_readable(await query.read(store, cli))
        finally:
            query.etcd_health = {"etcd": {"members": len(cli.etcd.endpoints), "silent": list(await silent)}}

    try:
        return with_store(query.env, query.config, run, check=False)
    except BgplbError as error:
        if error.code != ExitCode.UNREACHABLE:
            raise
        query.errors.append(error)
        return None


def _any_local_daemon(query: _Query) -> Json | None:
    """Ask every daemon on this host for the status or dump document, and return the best response or None.

    An orchestrator's current cache is preferred, then an agent's view of its host, then a stale cache. The `instead`
    key of the result says why etcd was not used.
    """
    responses: list[tuple[bool, bool, Path, Json]] = []
    for path in sorted(path for folder in _run_folders(query.env) for path in folder.glob("*.sock")):
        try:
            document = _require_data(_query_socket(path, query.request), path)
        except BgplbError as error:
            query.errors.append(error)
        else:
            responses.append((_age_ms(document) > OLD_MS, "machine" in document, path, document))
    if not responses:
        return None
    stale, _, path, document = min(responses, key=lambda response: response[:3])
    hint = "; on an edge 'bgplb status' shows the current state" if stale else ""
    return {**document, "instead": f"{_reason(query.errors[0])}; source: {path}{hint}"}


_SOURCES = (_explicit_socket, _local_orchestrator, _etcd, _any_local_daemon)
"""Each returns the document, returns None to pass to the next source, or raises BgplbError to end the search."""


def by_orchestrator(env: Environment, config: Path | None, request: Json) -> Json | None:
    """Query the local orchestrator. Returns None unless it uses the same etcd as `config` and is up to date.

    This is the fastest source: it already tracks heartbeats, and the etcd client does not have to be imported.
    """
    own, named = _store(env.etc / "orchestrator.yaml"), _store(default_file(env) if config is None else config)
    if own is None or named is None or own[1:] != named[1:]:
        return None
    paths = [folder / f"{own[0]}.sock" for folder in _run_folders(env)]
    path = next(filter(Path.exists, paths), paths[-1])
    try:
        members = ask_socket(path, {"cmd": "etcd"}, PATIENCE_S)
        found = _query_socket(path, request, PATIENCE_S)
    except BgplbError:
        return None
    return {**found, "etcd": members} if 0 <= _age_ms(found) <= CURRENT_MS else None


def _run_folders(env: Environment) -> tuple[Path, Path]:
    """Return the socket folder of an orchestrator that shares its host with an agent, and the default one."""
    return Path(f"{env.run}-orchestrator"), env.run


def _store(path: Path | None) -> tuple[Any, ...] | None:
    """Return (daemon name, etcd endpoints, etcd key prefix) from a configuration file, or None if they can't be read.

    The file is not validated here; the full configuration loader reports its errors.
    """
    from orchestrator.config.yaml_text import YamlError, documents

    try:
        found = documents(path.read_bytes())[0].value if path is not None else {}
        return found.get("name"), set(found["etcd"]["endpoints"]), found["etcd"].get("prefix")
    except (OSError, YamlError, LookupError, TypeError, AttributeError):
        return None


def _reason(why: BgplbError) -> str:
    from orchestrator.store.port import Refused

    if isinstance(why.__cause__, Refused):
        return "this host may read only its own data in etcd"
    return "etcd does not answer"


def _query_socket(path: Path, request: Json, timeout_s: float = 5.0) -> Json:
    """Query a daemon's socket and check the response's schema. Raises BgplbError."""
    found = ask_socket(path, request, timeout_s)
    store = found.get("store", found)
    if found.get("schema") != SCHEMA or not isinstance(store, dict) or not isinstance(store.get("age_ms"), int):
        text = f"{path}: unsupported response; is this the socket of a bgplb daemon of the same version?"
        raise BgplbError(ExitCode.UNREACHABLE, text)
    return require_readable(found)


def require_readable(found: Json, pool: str | None = None) -> Json:
    """Return the status or dump document `found`, after checking that its pool records could be decoded.

    Raises BgplbError if the record of `pool`, or of every pool, could not: such a pool must not be shown as absent.
    """
    unreadable = found.get("unreadable_pools", ())
    if pool in unreadable or (unreadable and not (found.get("pools") or found.get("machines"))):
        text = f"this version can't read pool {pool or few(unreadable)}"
        raise BgplbError(ExitCode.CHECK_FAILED, "\n".join([text, *found.get("problems", ())]))
    return found


def _age_ms(found: Json) -> int:
    return int(found.get("store", found)["age_ms"])


def _require_data(found: Json, path: Path) -> Json:
    """Reject the response of a daemon that has not read etcd yet, which would look like a site without pools."""
    if _age_ms(found) < 0:
        text = f"{path}: no data yet: the daemon has not read etcd since startup; retry when etcd is reachable"
        raise BgplbError(ExitCode.UNREACHABLE, text)
    return found
