"""`bgplb status`: overall health, and the reasons if it is not OK."""

import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Annotated

import typer

from orchestrator.cli.environment import ConfigOption, SocketOption, environment
from orchestrator.cli.output import Format, OutputOption, structured
from orchestrator.client.environment import Environment
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.client.status import status_now
from orchestrator.status.document import Status
from orchestrator.status.verdict import Word

AGAIN_S = 1.0
"""Polling interval of --watch and --wait."""
ANEW = "\x1b[H\x1b[2J"
"""ANSI sequence that clears the screen and moves the cursor home."""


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
    env = environment(ctx)

    def seen() -> Status:
        return status_now(env, pool, config, socket)

    if watch:
        _watch(env, seen, wide=output is Format.WIDE)
        return
    found = seen() if wait is None else when_well(env, seen, wait)
    if not structured(found, output):
        from orchestrator.cli.status_tables import show

        show(found, env.wall_ms(), wide=output is Format.WIDE)
    if found["verdict"]["word"] != Word.OK:
        raise typer.Exit(ExitCode.CHECK_FAILED if wait is None else ExitCode.TIMED_OUT)


def when_well(env: Environment, seen: Callable[[], Status], wait_s: int) -> Status:
    """Fetch the site's status with `seen` until its health is OK or `wait_s` has passed, and return the last status.

    Logs progress to stderr.
    """
    import asyncio

    until_s, last_message = env.clock.now() + wait_s, ""
    while True:
        try:
            found = seen()
            why = "; ".join(found["verdict"]["reasons"]) or found["verdict"]["text"]
            if found["verdict"]["word"] == Word.OK or env.clock.now() >= until_s:
                return found
        except BgplbError as error:
            if error.code != ExitCode.UNREACHABLE or env.clock.now() >= until_s:
                raise
            why = str(error)
        if why != last_message:
            last_message = why
            print(f"waiting: {why}", file=sys.stderr, flush=True)
        asyncio.run(env.clock.sleep(AGAIN_S))


def _watch(env: Environment, seen: Callable[[], Status], *, wide: bool) -> None:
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
            except BgplbError as error:
                if error.code != ExitCode.UNREACHABLE:
                    raise
                found, now = None, f"UNKNOWN: {error}"
            if sys.stdout.isatty():
                print(ANEW, end="")
                if found is not None:
                    show(found, env.wall_ms(), wide=wide)
                else:
                    print(now)
            elif now != last_message:
                print(f"{iso(env.wall_ms())} {now}", flush=True)
            last_message = now
            asyncio.run(env.clock.sleep(AGAIN_S))
