"""What `gateway drain` and `pool move` share: the preview of a move, and the option --connections.

That option says what happens to the connections that stay with the old gateway.
"""

import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from enum import StrEnum
from functools import partial
from math import inf
from pathlib import Path
from typing import Annotated

import typer

from fsm.text import name_list
from orchestrator.cli.results import Result, answered
from orchestrator.client.environment import Environment, with_store
from orchestrator.client.errors import BgplbError, ExitCode
lazy from fsm.records import PoolRecord
lazy from fsm.shards import machine_name, pool_name
lazy from fsm.types import END_CONNECTIONS_VERB, STABLE
lazy from orchestrator.cli.drain_progress import DEFAULT_TIMEOUT_S, await_drained
lazy from orchestrator.client.finishing import GRACE_S, read_pool, wait_for_connections, wait_for_move
lazy from orchestrator.client.interrupts import leaves_behind
lazy from orchestrator.client.pool_names import KnownPool, resolve_pool
lazy from orchestrator.client.requests import pool_of, require_known, send_request, submit
lazy from orchestrator.client.resets import read_site
lazy from orchestrator.status.finishing import Remainder, counted_remainders
lazy from orchestrator.store.port import Store
lazy from orchestrator.store.schema.keys import Keys

DryRun = Annotated[bool, typer.Option("--dry-run", help="Name the pools that would move, and change nothing.")]
Yes = Annotated[bool, typer.Option("--yes", "-y", help="Has no effect, as the command never asks.")]


def preview_drain(env: Environment, config: Path | None, gateway: str) -> None:
    """Print what a gateway's drain would move, and what its reboot would stop."""
    site = read_site(env, config)
    require_known(gateway, {each["name"] for each in site.gateways}, "gateway")
    owned = [each for each in site.pools if each["owner"] == gateway]
    if pools := [each["name"] for each in owned if site.alternatives(each)]:
        print(f"draining {gateway} would move {', '.join(pools)}")
    else:
        why = "is the only gateway that its pools may use" if owned else "carries no pool"
        print(f"nothing would move: {gateway} {why}")
    for each in counted_remainders(site.pools):
        if each.gateway == gateway:
            print(each)
    if hosted := site.hosted_by(gateway):
        print(_reboot_stops(gateway, hosted))


def warn_of_hosted(env: Environment, config: Path | None, gateway: str) -> list[str]:
    """Return the ports whose service runs at the gateway's own address, and warn of them."""
    try:
        hosted = read_site(env, config).hosted_by(gateway)
    except BgplbError as error:
        # Records that this version cannot read must not prevent a drain. Other errors would fail the request too.
        if error.code != ExitCode.CHECK_FAILED:
            raise
        print(f"warning: cannot tell which services run on {gateway}: {error}", file=sys.stderr, flush=True)
        return []
    if hosted:
        print(f"warning: {_reboot_stops(gateway, hosted)}", file=sys.stderr, flush=True)
    return hosted


def _reboot_stops(gateway: str, hosted: list[str]) -> str:
    return f"a reboot of {gateway} stops {name_list(hosted)}, as that is its own address"


def preview_move(env: Environment, config: Path | None, name: str, target: str | None, *, alone: bool) -> None:
    """Print the pool or shard that would move, and the pools that would follow it. Raises BgplbError if it cannot."""
    site = read_site(env, config)
    named_only = [KnownPool(pool_name(each["name"])) for each in site.pools]  # their specs may be unreadable
    name = resolve_pool(name, [*named_only, *map(KnownPool.of_spec, site.specs.values())])
    if target is not None:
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
        names = ", ".join(each["name"] for each in pools)
        print(f"{names} would move from {pool['owner']} to {target or pool['standby'] or 'another gateway'}")
        return
    raise BgplbError(ExitCode.REFUSED, f"no planned move is possible: {obstacle}")


def _is_first(name: str, shard: str) -> bool:
    return machine_name(name) == machine_name(shard)


MOVE_S = 5.0
"""How long a move is waited for if the user has asked for no more."""


class Connections(StrEnum):
    """What to do about them."""

    WAIT = "wait"
    END = "end"


ConnectionsOption = Annotated[
    Connections | None,
    typer.Option(
        "--connections",
        metavar="wait|end",
        help="Wait for those that stay on the old gateway, or reset them.",
    ),
]


def finish_drain(
    env: Environment,
    config: Path | None,
    gateway: str,
    reason: str,
    choice: Connections | None,
    timeout_s: float | None,
) -> bool:
    """Wait for a drained gateway's pools, deal with its connections, and return whether it carries nothing.

    Raises BgplbError if pools remain, or connections in spite of a `choice`.
    """
    limit_s = DEFAULT_TIMEOUT_S if timeout_s is None else timeout_s
    deadline_s = env.clock.now() + limit_s
    await_drained(env, config, gateway, limit_s)
    wait_s = max(deadline_s - env.clock.now(), 0)
    if choice is None:
        wait_s = min(wait_s, GRACE_S)
    elif choice is Connections.WAIT and timeout_s is None:
        wait_s = inf
    left = _apply(env, config, reason, choice, wait_s, gateway=gateway)
    # A failover may have given it a pool meanwhile, which also ends its time as a former owner.
    await_drained(env, config, gateway, max(deadline_s - env.clock.now(), MOVE_S))
    if not left:
        return True
    text = f"{left[0]}; a reboot would reset them\n{_hint(f'gateway drain {gateway}')}"
    if choice is not None:
        raise BgplbError(ExitCode.TIMED_OUT, f"NOT SAFE: {text}")
    print(text)
    return False


def move_pool(
    env: Environment,
    config: Path | None,
    verb: str,
    pool: str,
    reason: str,
    to: str | None,
    choice: Connections | None,
    *,
    alone: bool,
) -> Result:
    """Request a move, and deal with what it leaves behind. With a `choice`, the pool may be at `to` already."""

    async def read(store: Store, keys: Keys) -> tuple[str, PoolRecord | None]:
        name = await pool_of(store, keys, pool)
        return name, await read_pool(store, keys, name)

    name, before = pool, None
    try:
        name, before = _run(env, config, read)
    except BgplbError as error:
        if choice or error.code != ExitCode.CHECK_FAILED:  # an unreadable record must not prevent a move
            raise
    is_there = (
        choice is not None and to is not None and before is not None and (before.owner, before.target) == (to, None)
    )
    result: Result = {"changed": choice is Connections.END, "pool": name, "owner": None}
    if not is_there:
        result |= answered(submit(env, config, verb, pool, reason, to, alone=alone), "pool")
    if before is None:
        return result
    # Without a choice the command has done its job, whatever fails from here on.
    with suppress(*[BgplbError] * (choice is None)), leaves_behind(f"the move of {name} is not undone"):
        limit_s = DEFAULT_TIMEOUT_S if choice else MOVE_S
        owner = to if is_there else _run(env, config, partial(wait_for_move, env, before=before, timeout_s=limit_s))
        if owner is None:
            raise BgplbError(ExitCode.TIMED_OUT, f"{name} has not left {before.owner} within {limit_s:.0f} s")
        result["owner"] = owner
        wait_s = {None: 0, Connections.WAIT: inf, Connections.END: limit_s}[choice]
        left = _apply(env, config, reason, choice, wait_s, pool=name)
        text = "\n".join([*map(str, left), _hint(f"pool move {name} --to {owner}")])
        if left and choice:
            raise BgplbError(ExitCode.TIMED_OUT, text)
        if left or choice:
            print(text if left else f"no connection of {name} remains on another gateway than {owner}")
    return result


def _apply(
    env: Environment,
    config: Path | None,
    reason: str,
    choice: Connections | None,
    wait_s: float,
    *,
    gateway: str | None = None,
    pool: str | None = None,
) -> list[Remainder]:
    """End the connections of a gateway or pool if that is the `choice`, and return those that remain after `wait_s`."""

    def report(left: Remainder) -> None:
        if choice is not Connections.END:
            limit = "" if choice else f" up to {wait_s:.0f} s"
            print(f"{left}; waiting{limit} (Ctrl-C ends none of them)", file=sys.stderr, flush=True)

    def wait(seconds: float) -> list[Remainder]:
        work = partial(wait_for_connections, env, timeout_s=seconds, report=report, gateway=gateway, pool=pool)
        return _run(env, config, work)

    if choice is Connections.END:
        if not (left := wait(0)):
            return []
        send_request(env, config, END_CONNECTIONS_VERB, gateway or pool or "", reason, gateway)
        for each in left:
            print(f"ended {each.amount} on {each.gateway}", flush=True)
    return wait(wait_s)


def _hint(command: str) -> str:
    return f"To wait for them or to end them: bgplb {command} --connections wait|end"


def _run[T](env: Environment, config: Path | None, work: Callable[[Store, Keys], Awaitable[T]]) -> T:
    return with_store(env, config, lambda store, cli: work(store, Keys(cli.etcd.prefix)))
