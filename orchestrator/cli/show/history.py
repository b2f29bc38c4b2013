"""`bgplb history`: list past pool moves, explain the last one, or check them against the state machine's invariants."""

import json
from pathlib import Path
from typing import Annotated, Any

import typer
from pydantic import ValidationError

from orchestrator.cli.environment import ConfigOption, environment
from orchestrator.cli.operate.egress import show_history
from orchestrator.cli.output import Format, OutputOption, print_structured, table
from orchestrator.cli.show.fsm import read_policy
from orchestrator.client.environment import Environment
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.client.history import MAX_HISTORY, whole_history
from orchestrator.client.status import fetch_status
from orchestrator.config.problems import problems_of
from orchestrator.status import history_check
from orchestrator.status.history import format_time, summaries
from orchestrator.status.units import duration

app = typer.Typer(rich_markup_mode=None, invoke_without_command=True)
DEFAULT_ENTRIES = 20
LONG_OUTAGE_MS = 10_000
"""Shorter outages are shown in milliseconds."""


@app.callback()
def recent(
    ctx: typer.Context,
    newest: Annotated[
        int, typer.Option("--newest", "-n", metavar="N", min=1, max=MAX_HISTORY, help="Number of lines.")
    ] = DEFAULT_ENTRIES,
    output: OutputOption = Format.TABLE,
    config: ConfigOption = None,
    policy: Annotated[
        str | None, typer.Option("--policy", metavar="NAMESPACE/NAME", help="List this egress policy's transitions.")
    ] = None,
) -> None:
    """List past moves, requests and service failures, the newest last, with reason and length of the outage.

    A deleted pool stays in the list for 30 days, with what deleted it.

    \b
    Examples:
      bgplb history
      bgplb history --policy team-a/internet
      bgplb history explain
      bgplb history -o json | jq '.stories[] | select(.outage_ms)'
    """
    if ctx.invoked_subcommand is not None:
        return
    if policy is not None:
        entries = read_policy(environment(ctx), policy, newest, config)["policies"][0]["history"]
        if not print_structured({"schema": 1, "policy": policy, "transitions": entries}, output):
            show_history(entries)
        return
    events = _summaries(environment(ctx), config)[-newest:]
    if not print_structured({"schema": 1, "stories": events}, output):
        rows = [[format_time(e), e["machine"], e["what"], _outage(e["outage_ms"]), e["why"]] for e in events]
        table(["WHEN (UTC)", "POOL", "WHAT", "OUT", "WHY"], rows, "nothing has happened yet")


@app.command()
def explain(
    ctx: typer.Context,
    pool: Annotated[str | None, typer.Argument(metavar="POOL", help="Explain the last move of this pool.")] = None,
    config: ConfigOption = None,
) -> None:
    """Explain the last move: when, why, and how long the outage was. Also shows each step and the current status.

    The output is a short incident report.

    \b
    Example:
      bgplb history explain external-ip-pool-1
    """
    moves = [each for each in _summaries(environment(ctx), config) if each["moved"] and pool in (None, each["machine"])]
    if not moves:
        subject = "no pool has" if pool is None else f"pool {pool!r} has not"
        raise BgplbError(ExitCode.NOT_FOUND, f"{subject} moved yet")
    last = moves[-1]
    outage = _outage(last["outage_ms"])
    print(f"{last['machine']} moved from {last['what'].replace(' -> ', ' to ')} on {format_time(last)} UTC.")
    print(f"Clients got no replies for {outage}." if outage else "No outage was observed.")
    print(f"Why    {last['why']}")
    steps = [f"{name.replace('_', ' ')} {ms:.1f} ms" for name, ms in last["phases_ms"].items() if name != OUTAGE_PHASE]
    print(f"Steps  {' | '.join(steps) or 'not measured'}")
    verdict = fetch_status(environment(ctx), None, config, None)["verdict"]
    print(f"Now    {verdict['word']}: {verdict['text']}")


OUTAGE_PHASE = "outage_estimate"


def _summaries(env: Environment, config: Path | None) -> list[dict[str, Any]]:
    dump = whole_history(env, config)
    return summaries([*dump.get("deleted", ()), *dump["machines"]])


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
        return json.loads(file.read_bytes())
    except OSError as error:
        raise BgplbError(ExitCode.BAD_INPUT, f"{file}: cannot be read: {error.strerror}") from error
    except (ValueError, RecursionError) as error:
        text = f"{file}: is no JSON ({error}); write it with `bgplb fsm dump -o json --history {MAX_HISTORY}`"
        raise BgplbError(ExitCode.BAD_INPUT, text) from error
