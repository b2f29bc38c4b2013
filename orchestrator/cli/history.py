"""`bgplb history`: list moves and outages, explain the last one, or check moves against the invariants."""

import json
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Any

import typer
from typer.core import TyperGroup
lazy from pydantic import ValidationError

from orchestrator.cli.completion import complete_pools
from orchestrator.cli.durations import parse_since
from orchestrator.cli.environment import ConfigOption, environment
from orchestrator.cli.output import Format, OutputOption, print_structured, table
from orchestrator.client.errors import BgplbError, ExitCode
lazy from dataplane import nesting
lazy from fsm.health.uptime import WINDOW_DAYS
lazy from fsm.shards import pool_name, selects
lazy from fsm.types import FINISHING, PoolState
lazy from orchestrator.cli.egress import show_history
lazy from orchestrator.cli.fsm import read_policy
lazy from orchestrator.client.history import MAX_HISTORY, fetch_dump, pool_in_history, whole_history
lazy from orchestrator.client.status import fetch_status, require_readable
lazy from orchestrator.config.problems import problems_of
lazy from orchestrator.status import history_check
lazy from orchestrator.status.clients import overload_stories
lazy from orchestrator.status.finishing import counted_remainders
lazy from orchestrator.status.history import (
    format_time,
    handover_stories,
    outage_machine,
    summaries,
    with_outages,
    with_shard_labels,
)
lazy from orchestrator.status.servers import server_stories
lazy from orchestrator.status.sources import source_stories
lazy from orchestrator.status.units import duration


class _PoolOrCommand(TyperGroup):
    """The first argument is a pool, unless it names a subcommand."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        if self.make_parser(ctx).parse_args(list(args))[0].get("pool") in self.commands:
            self.params = [param for param in self.params if param.name != "pool"]
        else:
            ctx.allow_interspersed_args = True
        return super().parse_args(ctx, args)


def _complete_argument(ctx: typer.Context) -> list[str]:
    return ["explain", "check", *complete_pools(ctx)]


app = typer.Typer(
    cls=_PoolOrCommand, rich_markup_mode=None, invoke_without_command=True, subcommand_metavar="| COMMAND"
)
DEFAULT_ENTRIES = 20
LONG_OUTAGE_MS = 10_000
"""Shorter outages are shown in milliseconds."""


@app.callback()
def recent(
    ctx: typer.Context,
    pool: Annotated[
        str | None, typer.Argument(metavar="[POOL]", autocompletion=_complete_argument, help="Show only this pool.")
    ] = None,
    since: Annotated[
        str | None,
        typer.Option(
            metavar="WHEN", help="Leave out what ended earlier: 12h, 7d, 2026-03-01 or '2026-03-01 14:00' (UTC)."
        ),
    ] = None,
    newest: Annotated[
        int | None,
        typer.Option(
            "--newest",
            "-n",
            metavar="N",
            min=1,
            max=MAX_HISTORY,
            help="Number of lines. Default: 20, or all with --since.",
        ),
    ] = None,
    output: OutputOption = Format.TABLE,
    config: ConfigOption = None,
    policy: Annotated[
        str | None, typer.Option("--policy", metavar="NAMESPACE/NAME", help="List this egress policy's transitions.")
    ] = None,
) -> None:
    """Show each pool's availability over 30 days, and list past moves and outages with their causes, the newest last.

    Time that no leader observed counts neither as served nor as down. A deleted pool stays in the list for 30 days,
    with what deleted it. With several servers, their changes of state are listed too.

    \b
    Examples:
      bgplb history
      bgplb history 443/tcp --since 7d
      bgplb history --policy team-a/internet
      bgplb history explain
      bgplb history -o json | jq '.stories[] | select(.outage_ms)'
    """
    if ctx.invoked_subcommand is not None:
        if pool is not None:
            ctx.fail(f"Give the pool after '{ctx.invoked_subcommand}'.")
        return
    if pool is not None and policy is not None:
        ctx.fail("Give either POOL or '--policy'.")
    env = environment(ctx)
    start = "" if since is None else parse_since(since, "--since", env.wall_ms())
    limit = newest or (sys.maxsize if start else DEFAULT_ENTRIES)
    if policy is not None:
        stored = read_policy(env, policy, min(limit, MAX_HISTORY), config)["policies"][0]["history"]
        entries = _since(stored, start, "at")
        if not print_structured({"schema": 1, "policy": policy, "transitions": entries}, output):
            show_history(entries)
        return
    dump = fetch_dump(env, MAX_HISTORY, None, config, prefer_cache=True)
    if "machine" in dump:
        if "servers" not in dump or pool is not None:
            raise BgplbError(ExitCode.UNREACHABLE, f"{dump['instead']}; only etcd has the history")
        print(f"{dump['instead']}; only the history of the servers is shown", file=sys.stderr)
    if pool is not None:
        dump = _of_pool(dump, pool := pool_in_history(env, require_readable(dump, pool), pool, config))
    result = _listing(dump, start, limit)
    if print_structured(result, output):
        return
    _show_availability(result["availability"], max(newest or 0, DEFAULT_ENTRIES))
    rows = [
        [format_time(each), each["machine"] or "all", each["what"], _outage(each["outage_ms"]), _why(each)]
        for each in _rows(result, limit)
    ]
    table(["WHEN (UTC)", "POOL", "WHAT", "OUT", "WHY"], rows, f"nothing has happened {'since' if start else 'yet'}")
    if any(map(_has_former_owner, dump.get("machines", ()))):
        for each in counted_remainders(fetch_status(env, None, config, None)["pools"]):
            print(f"now: {each}")


def _of_pool(dump: dict[str, Any], pool: str) -> dict[str, Any]:
    """Reduce a dump to a pool or shard, and the gaps of the whole site. Raises BgplbError for an unknown shard."""
    found = {key: [x for x in dump.get(key, ()) if selects(pool, x["name"])] for key in ("machines", "deleted")}
    if pool != pool_name(pool) and not any(found.values()):
        raise BgplbError(ExitCode.NOT_FOUND, f"there is no shard {pool!r}")
    found["outages"] = [x for x in dump.get("outages", ()) if not x["pool"] or selects(pool, outage_machine(x))]
    for key in ("availability", "overloads"):
        found[key] = [x for x in dump.get(key, ()) if pool_name(x["pool"] or pool) == pool_name(pool)]
    return found


def _since(entries: Iterable[dict[str, Any]], start: str, *keys: str) -> list[dict[str, Any]]:
    """Return the entries that had not ended at `start`. Their end is under the first of `keys` that they have."""
    ends = ((entry, next(entry[key] for key in keys if key in entry)) for entry in entries)
    return [entry for entry, end in ends if end is None or end >= start]


def _listing(dump: dict[str, Any], start: str, limit: int) -> dict[str, Any]:
    """Return the output of `-o json`."""
    optional = {
        "server_stories": _since(server_stories(dump), start, "at")[-limit:],
        "handovers": _since(handover_stories(dump.get("orders", ())), start, "at")[-limit:],
        "overloads": _since(dump.get("overloads", ()), start, "end"),
        "source_changes": _since(dump.get("source_changes", ()), start, "at"),
    }
    return {
        "schema": 1,
        "stories": _since(_summaries(dump), start, "until", "at")[-limit:],
        "outages": _since(dump.get("outages", ()), start, "end"),
        "availability": dump.get("availability", []),
        **{key: entries for key, entries in optional.items() if entries},
    }


def _rows(listing: dict[str, Any], limit: int) -> list[dict[str, Any]]:
    rows = [*listing["stories"], *listing.get("server_stories", ()), *listing.get("handovers", ())]
    if "overloads" in listing:
        rows += overload_stories(listing["overloads"])[-max(limit // 4, 1) :]  # they must not crowd out the moves
    if "source_changes" in listing:
        rows += source_stories(listing["source_changes"])[-max(limit // 4, 2) :]
    return sorted(rows, key=lambda each: each["at"] or "")[-limit:]


def _has_former_owner(machine: dict[str, Any]) -> bool:
    return any(each["type"] == FINISHING for each in machine.get("conditions", ()))


def _show_availability(pools: list[dict[str, Any]], limit: int) -> None:
    rows = [
        [
            each["pool"],
            "" if each["percent"] is None else f"{each['percent']:g} %",
            *(duration(each[key]) if each[key] else "" for key in ("down_ms", "unobserved_ms")),
            format_time({"at": each["since"]}),
        ]
        for each in pools[:limit]
    ]
    if rows:
        table(["POOL", f"AVAILABLE ({WINDOW_DAYS} DAYS)", "DOWN", "NOT OBSERVED", "SINCE (UTC)"], rows, "")
        print(f"and {len(pools) - limit} more, none worse: 'bgplb history -o json'\n" if len(pools) > limit else "")


def _why(event: dict[str, Any]) -> str:
    return f"{event['why']} ({_until(event['at'], event['until'])})" if "until" in event else str(event["why"])


def _until(start: str | None, end: str | None) -> str:
    """Format the end of an outage, without the date if it began on the same day."""
    return "until " + format_time({"at": end}).removeprefix(f"{(start or '')[:10]} ") if end else "ongoing"


@app.command()
def explain(
    ctx: typer.Context,
    pool: Annotated[
        str | None,
        typer.Argument(metavar="POOL", autocompletion=complete_pools, help="Explain the last move of this pool."),
    ] = None,
    config: ConfigOption = None,
) -> None:
    """Explain the last move: when, why, and how long the outage was. Also shows each step and the current status.

    The output is a short incident report. It includes the last outage, unless the pool has moved since.

    \b
    Example:
      bgplb history explain external-ip-pool-1
    """
    dump = whole_history(environment(ctx), config)
    if pool is not None:
        pool = pool_in_history(environment(ctx), require_readable(dump, pool), pool, config)
    moves = [each for each in _summaries(dump) if each["moved"] and selects(pool, each["machine"])]
    existing = [each["name"] for each in dump["machines"] if selects(pool, each["name"])]
    names = (*existing, "") if existing else (pool,)
    outages = [x for x in dump.get("outages", ()) if x["observed"] and (pool is None or outage_machine(x) in names)]
    if not moves and not outages:
        if pool is not None and not existing and pool != pool_name(pool):
            raise BgplbError(ExitCode.NOT_FOUND, f"there is no shard {pool!r}")
        subject = "no pool has" if pool is None else f"pool {pool!r} has not"
        raise BgplbError(ExitCode.NOT_FOUND, f"{subject} moved yet")
    if moves:
        _explain_move(moves[-1])
    if outages and not (moves and outages[-1]["end"] and outages[-1]["end"] < (moves[-1]["at"] or "")):
        last = outages[-1]
        for outage in (*(x for x in outages[:-1] if x["pool"] is None and x["end"] == last["start"]), last):
            _explain_outage(outage)
    verdict = fetch_status(environment(ctx), None, config, None)["verdict"]
    print(f"Now    {verdict['word']}: {verdict['text']}")


def _explain_outage(outage: dict[str, Any]) -> None:
    name = f"{outage['pool']}.{outage['shard']}" if "shard" in outage else outage["pool"]
    subject = f"{name} was not" if outage["pool"] else "No pool was"
    period = f"{format_time({'at': outage['start']})} UTC ({_until(outage['start'], outage['end'])})"
    print(f"{subject} served for about {duration(outage['duration_ms'])} from {period}.")
    print(f"Why    {outage['cause']}")


def _explain_move(last: dict[str, Any]) -> None:
    outage = _outage(last["outage_ms"])
    print(f"{last['machine']} moved from {last['what'].replace(' -> ', ' to ')} on {format_time(last)} UTC.")
    is_failover = last["first_state"] == PoolState.FAILURE_DETECTED
    unmeasured = "The edge did not measure the outage." if is_failover else "No outage was observed."
    print(f"Clients got no replies for {outage}." if outage else unmeasured)
    print(f"Why    {last['why']}")
    steps = [f"{name.replace('_', ' ')} {ms:.1f} ms" for name, ms in last["phases_ms"].items() if name != OUTAGE_PHASE]
    print(f"Steps  {' | '.join(steps) or 'not measured'}")


OUTAGE_PHASE = "outage_estimate"


def _summaries(dump: dict[str, Any]) -> list[dict[str, Any]]:
    rows = with_outages(summaries([*dump.get("deleted", ()), *dump["machines"]]), dump.get("outages", ()))
    return with_shard_labels(rows, (each["name"] for each in dump["machines"] if "shard" in each))


def _outage(outage_ms: float | None) -> str:
    if not outage_ms:
        return ""
    return f"about {outage_ms:.0f} ms" if outage_ms < LONG_OUTAGE_MS else f"about {duration(round(outage_ms, -3))}"


@app.command()
def check(
    ctx: typer.Context,
    file: Annotated[
        Path | None, typer.Argument(metavar="FILE", help="Output of `bgplb fsm dump -o json --history 200`.")
    ] = None,
    live: Annotated[bool, typer.Option("--live", help="Check the history in etcd instead of a file.")] = False,
    output: OutputOption = Format.TABLE,
    config: ConfigOption = None,
) -> None:
    """Check the pools' history for two owners in one epoch, a decreasing epoch, or an impossible transition.

    Exit code 1 if it finds one. That is a bug in bgplb: please report it, with the file.

    \b
    Examples:
      bgplb history check --live
      bgplb fsm dump -o json --history 200 > case.json && bgplb history check case.json
    """
    if live == (file is not None):
        raise typer.BadParameter("give either a FILE or --live")
    dump, where = (whole_history(environment(ctx), config), "etcd") if file is None else (_load_json(file), str(file))
    try:
        histories = history_check.read(dump)
    except ValidationError as error:
        text = "\n".join(str(problem) for problem in problems_of(error, history_check.Dump, where))
        raise BgplbError(ExitCode.BAD_INPUT, text) from error
    violations = history_check.violations(histories)
    steps = sum(len(entries) for entries in histories.values())
    result = {"schema": 1, "machines": len(histories), "transitions": steps, "violations": violations}
    if not print_structured(result, output):
        print(*violations, f"machines {len(histories)}, transitions {steps}, violations {len(violations)}", sep="\n")
    if violations:
        raise typer.Exit(ExitCode.CHECK_FAILED)


def _load_json(file: Path) -> Any:
    try:
        return json.loads(nesting.checked(file.read_bytes()))
    except OSError as error:
        raise BgplbError(ExitCode.BAD_INPUT, f"{file}: cannot be read: {error.strerror}") from error
    except (ValueError, RecursionError) as error:
        text = f"{file}: is no JSON ({error}); write it with `bgplb fsm dump -o json --history {MAX_HISTORY}`"
        raise BgplbError(ExitCode.BAD_INPUT, text) from error
