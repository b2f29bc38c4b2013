"""Renders `bgplb status` as text: the verdict, then pools, gateways and daemons."""

import shutil
import sys
import textwrap
from collections.abc import Iterable, Sequence

from fsm.listing import few
from orchestrator.cli.output import age, ago, edge_texts, headline, table
from orchestrator.cli.status_telemetry import UNKNOWN, show_traffic, show_tunnels
from orchestrator.status.document import (
    DaemonStatus,
    EdgeStatus,
    EgressStatus,
    GatewayStatus,
    MoveStatus,
    OrchestratorStatus,
    Status,
    SupersededPlan,
)
from orchestrator.status.history import reason
from orchestrator.status.units import duration
from orchestrator.status.verdict import displayed_states, on_gateway

REASONS = 12
"""Maximum number of reasons shown, and of notes. `-o wide`, JSON and YAML show all."""


def show(found: Status, now_ms: int, *, wide: bool) -> None:
    """Print a status as tables. `now_ms` is the wall time, used to show ages."""
    _verdict(found, wide=wide)
    print()
    _pools(found, now_ms, wide=wide)
    print()
    _gateways(found["gateways"], wide=wide)
    print()
    if wide:
        edges = [[edge["name"], edge["agent"], edge["bird"], edge["highest_epoch"]] for edge in found["edges"]]
        table(["EDGE", "AGENT", "BIRD", "HIGHEST EPOCH"], edges, "no edges")
        print()
        show_tunnels(found["edges"])
        show_traffic(found)
    _members(found)


def _verdict(found: Status, *, wide: bool) -> None:
    verdict = found["verdict"]
    headline(verdict["word"], verdict["text"])
    _lines([found["instead"]] if "instead" in found else [])
    _lines(_capped(verdict["reasons"], wide=wide))
    _lines(f"note: {note}" for note in _capped(verdict["notes"], wide=wide))


def _capped(texts: Sequence[str], *, wide: bool) -> Sequence[str]:
    if wide or len(texts) <= REASONS:
        return texts
    return [*texts[:REASONS], f"and {len(texts) - REASONS} more: 'bgplb status -o wide'"]


def _lines(texts: Iterable[str]) -> None:
    """Print indented lines, word-wrapped only on a terminal."""
    width = shutil.get_terminal_size().columns if sys.stdout.isatty() else 0
    for text in texts:
        print(textwrap.fill(text, width, initial_indent="  ", subsequent_indent="    ") if width > 20 else f"  {text}")


def _pools(found: Status, now_ms: int, *, wide: bool) -> None:
    states, no_standby = displayed_states(found), UNKNOWN if on_gateway(found) else "none"
    columns = ["POOL", "STATE", "OWNER", "STANDBY", "LAST MOVE"]
    if wide:
        columns[4:4] = ["EPOCH", "PREFIXES", "EDGES"]
        columns += ["FROM", "CAUSE", "SUPERSEDED PLAN"]
    rows = []
    for pool in found["pools"]:
        row: list[object] = [pool["name"], states[pool["name"]], pool["owner"], pool["standby"] or no_standby]
        if wide:
            row += [pool["epoch"], pool["prefixes"], edge_texts(pool["edges"])]
        row.append(move_text(pool["last_move"], now_ms))
        if wide:
            move = pool["last_move"] or {}
            row += [move.get("from"), reason(move.get("cause", ""), move.get("evidence", {}))]
            row.append(plan_text(pool["superseded"]))
        rows.append(row)
    table(columns, rows, "no pools")


def _gateways(gateways: Sequence[GatewayStatus], *, wide: bool) -> None:
    columns = ["GATEWAY", "READY", "AGENT", "SESSION", "PROBE", "CARRIES"]
    if wide:
        columns += ["GROUP", "HEALTH", "WHY NOT READY"]
    rows = []
    for gateway in gateways:
        row = [gateway["name"], gateway["ready"], gateway["agent"], gateway["session"], gateway["probe"]]
        more = [gateway["carries"], gateway["group"], gateway["judgement"], gateway["not_ready"]]
        rows.append([*row, *more] if wide else [*row, _carried(gateway)])
    table(columns, rows, "no gateways")


def _carried(gateway: GatewayStatus) -> str:
    out = "drained" if gateway["drained"] else "shutting down" if gateway["leaving"] else ""
    names = gateway["carries"]
    carried = f"{len(names)} pools" if len(names) > 2 else ", ".join(names)
    return ", ".join(filter(None, (out, carried)))


def _members(found: Status) -> None:
    """Print a status line each for orchestrators, etcd members, edges, certificates, egress and the data's age."""
    if "orchestrators" in found:
        leader = f"leader {found['leader']['name']}" if found["leader"] else "no leader"
        _count("orchestrators", found["orchestrators"], leader)
    if "etcd" in found:
        silent, members = found["etcd"]["silent"], found["etcd"]["members"]
        lost = f"; {few(silent)} unreachable" if silent else ""
        print(f"{'etcd':<15}{members - len(silent)} of {members}{lost}")
    if "machine" not in found:
        _count("edges", found["edges"], "")
        _certificates(found.get("agents", []))
        _tenants(found.get("tenants"))
        store = found["store"]
        print(f"{'store':<15}revision {store['revision']}, seen {age(store['age_ms'])} ago")


def _tenants(tenants: EgressStatus | None) -> None:
    """Print how many egress policies are active, if any exist."""
    if tenants and (count := tenants["policies"]):
        out = tenants.get("served", count - len(tenants["no_way_out"]) - len(tenants["no_node"]))
        print(f"{'egress':<15}{out} of {count} policies active")


def _certificates(agents: Sequence[DaemonStatus]) -> None:
    """Print the earliest expiry of the daemons' etcd certificates."""
    ends = [(agent["certificate_ends"], agent["name"]) for agent in agents if agent["certificate_ends"]]
    if ends:
        first, name = min(ends)
        print(f"{'certificates':<15}next expiry {first[:10]} ({name})")


def _count(what: str, agents: Sequence[OrchestratorStatus | EdgeStatus], more: str) -> None:
    silent = [agent["name"] for agent in agents if agent["agent"] != "fresh"]
    notes = [f"{few(silent)} not reporting"] if silent else []
    rest = "".join(f"; {text}" for text in [*notes, *filter(None, [more])])
    print(f"{what:<15}{len(agents) - len(silent)} of {len(agents)}{rest}")


def move_text(move: MoveStatus | None, now_ms: int) -> str:
    """Format a pool's last move for the status table: how long ago it began, and the estimated outage."""
    if not move:
        return ""
    when = ago(now_ms - move["started_ms"]) if move.get("started_ms") else "by the edge's plan"
    return f"{when}, outage ~{duration(move['outage_estimate_ms'])}" if "outage_estimate_ms" in move else when


def plan_text(plan: SupersededPlan | None) -> str:
    """Format an outdated failover as "EPOCH for GATEWAY by EDGE, superseded by EPOCH"; empty if `plan` is None."""
    if not plan:
        return ""
    return f"{plan['epoch']} for {plan['target']} by {plan['edge']}, superseded by {plan['by_epoch']}"
