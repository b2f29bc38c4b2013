"""`bgplb fsm`: the state, history and transition tables of pools, servers and egress policies."""

import enum
from pathlib import Path
from typing import Annotated, Any

import typer

from orchestrator.cli.completion import complete_pools
from orchestrator.cli.environment import ConfigOption, SocketOption, command_group, environment
from orchestrator.cli.output import edge_texts, format_age, print_structured, table
from orchestrator.client.environment import Environment
from orchestrator.client.errors import BgplbError, ExitCode
lazy from fsm import diagram
lazy from fsm.backend.table import BACKEND
lazy from fsm.egress.table import POLICY
lazy from fsm.pool.table import POOL
lazy from fsm.server.table import SERVER
lazy from fsm.shards import pool_name, selects, shard_label
lazy from fsm.table import Table
lazy from orchestrator.cli import egress
lazy from orchestrator.cli.servers import show_servers
lazy from orchestrator.client.history import MAX_HISTORY, fetch_dump, pool_in_history
lazy from orchestrator.client.pool_names import is_ports
lazy from orchestrator.client.status import require_readable
lazy from orchestrator.status.egress_history import merged_history
lazy from orchestrator.status.history import format_history, format_request, format_time, summaries
lazy from orchestrator.status.outbound_text import outbound_lines

app = command_group("Show the state machines of pools, servers and egress policies, their history, and their tables.")


class MachineKind(enum.StrEnum):
    POOL = "pool"
    EGRESS_POLICY = "egress-policy"
    SERVER = "server"
    BACKEND = "backend"


class DumpFormat(enum.StrEnum):
    TABLE = "table"
    WIDE = "wide"
    JSON = "json"
    YAML = "yaml"
    MERMAID = "mermaid"
    DOT = "dot"


@app.command()
def dump(
    ctx: typer.Context,
    pool: Annotated[
        str | None,
        typer.Argument(
            metavar="POOL|NAMESPACE/NAME", autocompletion=complete_pools, help="Show only this pool or egress policy."
        ),
    ] = None,
    output: Annotated[
        DumpFormat, typer.Option("--output", "-o", metavar="FORMAT", help="table, wide, json, yaml, mermaid or dot.")
    ] = DumpFormat.TABLE,
    history: Annotated[
        int,
        typer.Option(
            "--history",
            metavar="N",
            min=0,
            max=200,
            help="Also show the newest N moves and requests; for a policy, N transitions.",
        ),
    ] = 0,
    config: ConfigOption = None,
    socket: SocketOption = None,
) -> None:
    """Show each pool's state, owner, epoch, plan and evidence.

    ROUTE TO is the gateway to which the state has the edges route the pool, and ANNOUNCED BY those whose BIRD is to
    announce it. An agent's answer has neither.

    The data comes from this host's orchestrator or from etcd, and without etcd from any daemon on this host. The
    formats mermaid and dot draw all states, with the current ones filled.

    Servers, NetworkGateways and egress policies are listed below the pools. NAMESPACE/NAME selects one policy, whose
    history then includes the failovers of its pool.

    \b
    Examples:
      bgplb fsm dump
      bgplb fsm dump external-ip-pool-1 --history 10
      bgplb fsm dump team-a/internet --history 10
      bgplb fsm dump -o json --history 200 > case.json
      bgplb fsm dump -o dot | dot -Tsvg > now.svg
      bgplb fsm dump --socket /run/bgplb/orch-2.sock
    """
    env = environment(ctx)
    if pool is not None and "/" in pool and not is_ports(pool_name(pool)):
        _dump_policy(read_policy(env, pool, history, config, socket), output)
        return
    document = require_readable(fetch_dump(env, history, pool, config, socket, prefer_cache=True), pool)
    if pool is not None and (name := pool_in_history(env, document, pool, config, socket)) != pool:
        pool, document = name, fetch_dump(env, history, name, config, socket)
    machines: list[dict[str, Any]] = document["machines"]
    if pool is not None:
        document.pop("servers", None)
        machines = document["machines"] = [machine for machine in machines if selects(pool, machine["name"])]
        if "deleted" in document:
            document["deleted"] = [each for each in document["deleted"] if selects(pool, each["name"])]
    if pool is not None and not machines and not document.get("deleted"):
        raise BgplbError(ExitCode.NOT_FOUND, f"there is no pool '{pool}'; 'bgplb fsm dump' lists all")
    if output in (DumpFormat.MERMAID, DumpFormat.DOT):
        _draw(output, MachineKind.POOL, machines)
    elif not print_structured(document, output):
        _show(document, wide=output is DumpFormat.WIDE)


def read_policy(
    env: Environment, name: str, limit: int, config: Path | None, socket: Path | None = None
) -> dict[str, Any]:
    """Return the `fsm dump` document reduced to one egress policy, named as NAMESPACE/NAME. Raises BgplbError.

    The policy's history has its last `limit` transitions, including those caused by failovers of its pool.
    """
    document = fetch_dump(env, MAX_HISTORY if limit else 0, None, config, socket)
    if "machine" in document:
        text = "an agent does not know the state of policies; ask etcd or an orchestrator"
        raise BgplbError(ExitCode.UNREACHABLE, text)
    policy = next((each for each in document.get("policies", ()) if each["policy"] == name), None)
    if policy is None:
        raise BgplbError(ExitCode.NOT_FOUND, f"there is no policy '{name}'; 'bgplb egress status' lists all")
    policy["history"] = merged_history(policy, document["machines"])[-limit:]
    document.pop("orders", None)
    document.pop("servers", None)
    gateways = [each for each in document["ways_out"] if each["way_out"] == policy["way_out"]]
    return document | {"machines": [], "ways_out": gateways, "policies": [policy]}


def _dump_policy(document: dict[str, Any], output: DumpFormat) -> None:
    if output in (DumpFormat.MERMAID, DumpFormat.DOT):
        _draw(output, MachineKind.EGRESS_POLICY, document["policies"])
    elif not print_structured(document, output):
        _show_source(document)
        egress.show(document, wide=output is DumpFormat.WIDE)
        if history := document["policies"][0]["history"]:
            print()
            egress.show_history(history)


@app.command("table")
def show_table(
    kind: Annotated[
        MachineKind, typer.Option("--kind", metavar="KIND", help="pool, server, backend or egress-policy.")
    ] = MachineKind.POOL,
) -> None:
    """Print a state machine's states, deadlines, transitions and ignored events.

    \b
    Examples:
      bgplb fsm table | less
      bgplb fsm table --kind egress-policy
    """
    print(diagram.markdown_table(_table(kind)), end="")


def _table(kind: MachineKind) -> Table[Any]:
    tables: tuple[Table[Any], ...] = (POOL, POLICY, SERVER, BACKEND)
    return next(each for each in tables if each.name == kind)


def _draw(output: DumpFormat, kind: MachineKind, machines: list[dict[str, Any]]) -> None:
    states = {machine["state"] for machine in machines} & set(_table(kind).states)
    draw = diagram.mermaid if output is DumpFormat.MERMAID else diagram.dot
    print(draw(_table(kind), states), end="")


def _show_source(document: dict[str, Any]) -> None:
    if "instead" in document:
        print(f"{document['instead']}\n")
    if "machine" not in document:
        print(f"store revision {document['revision']}, seen {format_age(document['age_ms'])} ago\n")


def _name(machine: dict[str, Any]) -> str:
    return shard_label(machine["name"]) if "shard" in machine else str(machine["name"])


def _show(document: dict[str, Any], *, wide: bool) -> None:
    _show_source(document)
    columns = ["NAME", "STATE", "OWNER", "TARGET", "EPOCH", "PLAN"]
    # An agent does not know what the state asks of other hosts, and an orchestrator of 0.7 does not tell.
    has_duties = all("route_to" in machine for machine in document["machines"])
    if has_duties:
        columns += ["ROUTE TO", "ANNOUNCED BY"]
    if wide:
        columns += ["SINCE", "CAUSE", "CONDITIONS", "EDGES", "EVIDENCE"]
    rows = []
    for machine in document["machines"]:
        name = _name(machine) if machine["type"] == "pool" else f"{machine['type']} {machine['name']}"
        row: list[object] = [name, *(machine[key] for key in ("state", "owner", "target", "epoch"))]
        row.append([f"{step['target']}@{step['epoch']}" for step in machine["plan"]])
        if has_duties:
            row += [machine["route_to"], machine["announced_by"]]
        if wide:
            row += [machine["since"], machine["cause"]]
            row.append([f"{c['type']}: {c['message'] or c['reason']}" for c in machine["conditions"]])
            row.append(edge_texts(machine["edges"]))
            row.append([f"{key}={value}" for key, value in machine["evidence"].items()])
        rows.append(row)
    table(columns, rows, "no pools")
    for machine in document["machines"]:
        if "backend" in machine:
            print(f"  the backend of {_name(machine)} is in state {machine['backend']}")
        for line in outbound_lines(machine["name"], machine.get("outbound", ())):
            print(f"  {line}")
    if "servers" in document:
        print()
        show_servers(document["servers"])
    if document.get("ways_out") or document.get("policies"):
        print()
        egress.show(document, wide=wide)
    _show_histories(document, wide=wide)
    for problem in document.get("problems", []):
        print(f"problem: {problem}")


def _show_histories(document: dict[str, Any], *, wide: bool) -> None:
    for machine in document["machines"]:
        if machine["history"]:
            title = f"{machine['type']}/{_name(machine)}, times in UTC"
            print("", title, *format_history(machine["history"], wide=wide), sep="\n")
        if switches := summaries([{"name": "", "history": (), "backend_changes": machine.get("backend_changes", ())}]):
            lines = (f"{format_time(each)}  {each['what']}: {each['why']}" for each in switches)
            print(f"\nbackend/{_name(machine)}, times in UTC", *lines, sep="\n")
    for pool in document.get("deleted", ()):
        fate = "shard removed" if "shard" in pool else "deleted"
        title = f"pool/{pool['name']} ({fate}, history kept until {pool['kept_until'][:10]}), times in UTC"
        print("", title, *format_history(pool["history"], wide=wide, name=pool["name"]), sep="\n")
    for server in (each for each in document.get("servers", ()) if each["history"]):
        lines = (f"{format_time(x)}  {x['from']} -> {x['to']} ({x['event']}): {x['cause']}" for x in server["history"])
        print(f"\nserver/{server['name']}, times in UTC", *lines, sep="\n")
    if document.get("orders"):
        print("\nrequests, times in UTC", *map(format_request, document["orders"]), sep="\n")
