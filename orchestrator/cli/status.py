"""`bgplb status`: overall health, and the reasons if it is not OK."""

import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from orchestrator.cli.environment import CliError, ConfigOption, Environment, Exit, SocketOption, environment
from orchestrator.cli.output import Format, structured
from orchestrator.cli.sources import look, require_readable

if TYPE_CHECKING:
    from orchestrator.config.cli import CliConfig
    from orchestrator.store.keys import Keys
    from orchestrator.store.port import KeyValue, Store

POLL_S = 0.05
AGAIN_S = 1.0
"""Polling interval of --watch and --wait."""
ANEW = "\x1b[H\x1b[2J"
"""ANSI sequence that clears the screen and moves the cursor home."""

OutputOption = Annotated[Format, typer.Option("--output", "-o", metavar="FORMAT", help="table, json, yaml or wide.")]


def status(
    ctx: typer.Context,
    pool: Annotated[str | None, typer.Argument(metavar="POOL", help="Show only this pool and its gateways.")] = None,
    output: OutputOption = Format.TABLE,
    wait: Annotated[
        int | None,
        typer.Option("--wait", metavar="SECONDS", min=1, max=86_400, help="Wait up to this long for status OK."),
    ] = None,
    watch: Annotated[bool, typer.Option("--watch", "-w", help="Refresh every second, until Ctrl-C.")] = False,
    config: ConfigOption = None,
    socket: SocketOption = None,
) -> None:
    """Show overall health, and what the next failure will do. Exit code 0 if the status is OK, else 1.

    OK: everything works as you set it up, even if that is without a standby. DEGRADED: every pool is served, but
    something is wrong, such as a lost standby. OUTAGE: at least one pool is not served. UNKNOWN: the data is stale, or
    does not show whether a pool is served. The cause comes first; reasons, notes, pools, gateways and daemons follow.

    The data comes from the first source available: the orchestrator on this host; etcd, which takes up to a second
    if an agent is down; any daemon on this host. Without etcd, an orchestrator shows its cached state and an agent
    shows the current state of its own host.

    '-o wide' adds each pool's traffic and each tunnel's latency, loss and sessions; '?' means unknown.

    With --wait, exit code 7 means a timeout. In a pipe or file, --watch prints one line per change.

    \b
    Examples:
      bgplb status
      bgplb status --watch
      bgplb status --wait 60 && echo "healthy"
      bgplb status external-ip-pool-1 -o wide
      bgplb status > /dev/null || echo "look at bgplb"
      bgplb status -o json | jq '.pools[] | {name, state, owner}'
      bgplb status --socket /run/bgplb/orch-1.sock
    """
    from orchestrator.status.verdict import Word

    env = environment(ctx)

    def seen() -> dict[str, Any]:
        return status_now(env, pool, config, socket)

    if watch:
        _watch(env, seen, wide=output is Format.WIDE)
        return
    found = seen() if wait is None else when_well(env, seen, wait)
    if not structured(found, output):
        from orchestrator.cli.status_tables import show

        show(found, env.wall_ms(), wide=output is Format.WIDE)
    if found["verdict"]["word"] != Word.OK:
        raise typer.Exit(Exit.CHECK_FAILED if wait is None else Exit.TIMED_OUT)


def status_now(env: Environment, pool: str | None, config: Path | None, socket: Path | None) -> dict[str, Any]:
    """Fetch the site's status from etcd or a daemon, and add its overall health as `verdict`. Raises CliError."""
    from orchestrator.status.verdict import verdict

    found = look(env, config, socket, {"cmd": "status"}, partial(_read, env), prefer_cache=True)
    if pool is not None:
        _filter_to_pool(require_readable(found, pool), pool)
    found["verdict"] = verdict(found)
    return found


def when_well(env: Environment, seen: Callable[[], dict[str, Any]], wait_s: int) -> dict[str, Any]:
    """Fetch the site's status with `seen` until its health is OK or `wait_s` has passed, and return the last status.

    Logs progress to stderr.
    """
    import asyncio

    from orchestrator.status.verdict import Word

    until_s, last_message = env.clock.now() + wait_s, ""
    while True:
        try:
            found = seen()
            why = "; ".join(found["verdict"]["reasons"]) or found["verdict"]["text"]
            if found["verdict"]["word"] == Word.OK or env.clock.now() >= until_s:
                return found
        except CliError as error:
            if error.code != Exit.UNREACHABLE or env.clock.now() >= until_s:
                raise
            why = str(error)
        if why != last_message:
            last_message = why
            print(f"waiting: {why}", file=sys.stderr, flush=True)
        asyncio.run(env.clock.sleep(AGAIN_S))


def _watch(env: Environment, seen: Callable[[], dict[str, Any]], *, wide: bool) -> None:
    """Redraw the status until Ctrl-C. If stdout is not a terminal, print the verdict only when it changes."""
    import asyncio

    from orchestrator.cli.status_tables import show
    from orchestrator.daemon.clock import iso

    last_message = ""
    with suppress(KeyboardInterrupt):
        while True:
            try:
                found = seen()
                now = f"{found['verdict']['word']}: {found['verdict']['text']}"
            except CliError as error:
                if error.code != Exit.UNREACHABLE:
                    raise
                found, now = {}, f"UNKNOWN: {error}"
            if sys.stdout.isatty():
                print(ANEW, end="")
                if found:
                    show(found, env.wall_ms(), wide=wide)
                else:
                    print(now)
            elif now != last_message:
                print(f"{iso(env.wall_ms())} {now}", flush=True)
            last_message = now
            asyncio.run(env.clock.sleep(AGAIN_S))


def _filter_to_pool(found: dict[str, Any], name: str) -> None:
    """Filter the status in place to one pool and its edges and gateways. Raises CliError for an unknown pool."""
    pools = [pool for pool in found["pools"] if pool["name"] == name]
    if not pools:
        raise CliError(Exit.NOT_FOUND, f"there is no pool '{name}'; 'bgplb status' lists all")
    found["pools"] = pools
    for kind in ("gateways", "edges"):
        found[kind] = [one for one in found[kind] if one["group"] == pools[0]["group"]]


async def _read(env: Environment, store: "Store", cli: "CliConfig") -> dict[str, Any]:
    from orchestrator.store.keys import Keys

    keys = Keys(cli.etcd.prefix)
    earlier = await _list(store, keys.heartbeats_prefix)
    from orchestrator.status import view  # slow import, overlapped with the wait for heartbeats

    began = env.clock.now()
    items: dict[str, KeyValue] = {}
    revision = 0
    for prefix in (
        keys.agents_prefix,
        keys.specs_prefix,
        keys.machines_prefix,
        keys.observed_all_prefix,
        keys.leader,
        keys.meta,
    ):
        snapshot = await store.list(prefix)
        revision = max(revision, snapshot.revision)
        items |= {kv.key: kv for kv in snapshot.items}
    age_ms = round((env.clock.now() - began) * 1000)
    items |= await _await_heartbeats(env, store, keys, earlier)
    return view.status(items, keys, view.known_from(earlier, items, keys), revision=revision, age_ms=age_ms)


async def _list(store: "Store", prefix: str) -> "dict[str, KeyValue]":
    return {kv.key: kv for kv in (await store.list(prefix)).items}


async def _await_heartbeats(
    env: Environment, store: "Store", keys: "Keys", earlier: "dict[str, KeyValue]"
) -> "dict[str, KeyValue]":
    """Poll the daemons' heartbeat keys in etcd until all have changed since `earlier`, and return their latest values.

    Polling stops after STALE_AFTER_MS even if some have not changed.
    """
    from fsm.types import STALE_AFTER_MS

    until = env.clock.now() + STALE_AFTER_MS / 1000
    while True:
        await env.clock.sleep(POLL_S)
        later = await _list(store, keys.heartbeats_prefix)
        moved = all(key not in later or later[key].mod_revision != kv.mod_revision for key, kv in earlier.items())
        if moved or env.clock.now() >= until:
            return later
