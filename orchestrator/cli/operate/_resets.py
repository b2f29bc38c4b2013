"""Names the connections that a drain or a move resets, before it is requested."""

import asyncio
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import typer

from fsm.shards import machine_name, pool_name
from fsm.text import name_list
from fsm.types import STABLE
from orchestrator.cli._terminal import is_typed
from orchestrator.client._resets import read_site
from orchestrator.client.environment import Environment
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.client.pool_names import KnownPool, resolve_pool
from orchestrator.client.requests import require_known
from orchestrator.status._resets import MAX_PORTS, Reset, Site, describe

PAUSE_S = 10
"""On a terminal. A question would stop the scripts that have one."""

DryRun = Annotated[bool, typer.Option("--dry-run", help="Name the connections that this resets, and change nothing.")]
Yes = Annotated[bool, typer.Option("--yes", "-y", help="Do not pause before resetting connections.")]


def before_drain(env: Environment, config: Path | None, gateway: str, *, dry_run: bool, yes: bool) -> list[str]:
    """Say what a gateway's drain resets, and return the ports whose service runs at the gateway's own address."""
    if (site := _read(env, config, dry_run=dry_run)) is None:
        return []
    if dry_run:
        require_known(gateway, {each["name"] for each in site.gateways}, "gateway")
    owned = [each for each in site.pools if each["owner"] == gateway]
    pools = [each for each in owned if site.alternatives(each)]
    if dry_run and not pools:
        why = "is the only gateway that its pools may use" if owned else "carries no pool"
        print(f"nothing would move: {gateway} {why}")
    resets = [reset for pool in pools if dry_run or not site.is_unused(pool) for reset in site.resets(pool)]
    hosted = site.hosted_by(gateway)
    notes = [f"a reboot of {gateway} stops {name_list(hosted)}, as that is its own address"] if hosted else []
    if pools or not owned:
        _announce(env, f"draining {gateway}", site, resets, notes, moves=bool(pools), dry_run=dry_run, yes=yes)
    return hosted


def before_move(
    env: Environment, config: Path | None, name: str, target: str | None, *, alone: bool, dry_run: bool, yes: bool
) -> None:
    """Say what the move of a pool or shard resets, including the pools that follow it."""
    if (site := _read(env, config, dry_run=dry_run)) is None:
        return
    named_only = [KnownPool(pool_name(each["name"])) for each in site.pools]  # their specs may be unreadable
    name = resolve_pool(name, [*named_only, *map(KnownPool.of_spec, site.specs.values())])
    if dry_run and target is not None:
        require_known(target, {each["name"] for each in site.gateways}, "gateway")
    shards = [each for each in site.pools if pool_name(each["name"]) == pool_name(name)]
    named = (each for each in shards if name == each["name"] or (len(shards) == 1 and _is_first(name, each["name"])))
    pool = next(named, None)
    others = site.alternatives(pool) if pool else set()
    if pool is None:
        obstacle = f"name one of {name_list(each['name'] for each in shards)}"
    elif pool["state"] not in STABLE:
        obstacle = f"{name} is {pool['state']}"
    elif not others or target not in (None, *others):
        obstacle = f"{name} is on {pool['owner']}, and its other gateways are: {name_list(others)}"
    else:
        pools = [pool, *([] if alone else site.followers(pool, target))]
        resets = [x for each in pools if dry_run or not site.is_unused(each) for x in site.resets(each, target)]
        _announce(env, f"moving {name}", site, resets, (), moves=True, dry_run=dry_run, yes=yes)
        return
    if dry_run:  # otherwise the leader says so
        raise BgplbError(ExitCode.REFUSED, f"no planned move is possible: {obstacle}")


def _is_first(name: str, shard: str) -> bool:
    return machine_name(name) == machine_name(shard)


def _read(env: Environment, config: Path | None, *, dry_run: bool) -> Site | None:
    """Records that this version cannot read must not prevent a move. Other errors would fail the request too."""
    try:
        return read_site(env, config)
    except BgplbError as error:
        if dry_run or error.code != ExitCode.CHECK_FAILED:
            raise
        print(f"warning: cannot tell which connections this resets: {error}", file=sys.stderr, flush=True)
        return None


def _announce(
    env: Environment,
    action: str,
    site: Site,
    resets: Sequence[Reset],
    notes: Sequence[str],
    *,
    moves: bool,
    dry_run: bool,
    yes: bool,
) -> None:
    if dry_run:
        verdict = [f"{action} would reset {'the open connections of:' if resets else 'no connection'}"] if moves else []
        for line in (*verdict, *describe(resets, site), *notes):
            print(line)
        return
    lines = [f"warning: {action} resets the open connections of:", *describe(resets, site, MAX_PORTS)] if resets else []
    for line in (*lines, *(f"warning: {each}" for each in notes)):
        print(line, file=sys.stderr, flush=True)
    if resets and not yes and is_typed():
        print(f"Continuing in {PAUSE_S} s; Ctrl-C cancels.", file=sys.stderr, flush=True)
        asyncio.run(env.clock.sleep(PAUSE_S))
