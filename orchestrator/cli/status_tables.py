"""Renders `bgplb status` as text: the verdict, then pools, gateways and daemons, and with `-o wide` the telemetry."""

import shutil
import sys
import textwrap
from collections.abc import Iterable, Sequence

from fsm.text import name_list
from orchestrator.cli.output import edge_texts, format_age, format_ago, print_headline, table
from orchestrator.cli.servers import show_servers
from orchestrator.status.document import (
    DaemonStatus,
    EdgeStatus,
    EgressStatus,
    FlowStatus,
    GatewayStatus,
    HostStatus,
    MoveStatus,
    OrchestratorStatus,
    RawStatus,
    Status,
    SupersededPlan,
    TrafficStatus,
    TunnelStatus,
)
from orchestrator.status.history import format_reason
from orchestrator.status.names import name_lines
from orchestrator.status.outbound_text import outbound_lines
from orchestrator.status.shards import carried_by, owners_of
from orchestrator.status.units import count, duration, scaled
from orchestrator.status.verdict import displayed_states, on_gateway

MAX_REASONS = 12
"""Maximum number of reasons shown, and of notes. `-o wide`, JSON and YAML show all."""
MAX_CONSEQUENCES = 6


def show(status: Status, now_ms: int, *, wide: bool) -> None:
    """Print a status as tables. `now_ms` is the wall time, used to show ages."""
    _print_verdict(status, wide=wide)
    print()
    _print_pools(status, now_ms, wide=wide)
    print()
    _print_gateways(status["gateways"], wide=wide, local=on_gateway(status))
    print()
    if "servers" in status:
        show_servers(status["servers"])
        print()
    if wide:
        edges = [[edge["name"], edge["agent"], edge["bird"], edge["highest_epoch"]] for edge in status["edges"]]
        table(["EDGE", "AGENT", "BIRD", "HIGHEST EPOCH"], edges, "no edges")
        print()
        show_tunnels(status["edges"])
        show_traffic(status)
    _print_members(status)


def _print_verdict(status: Status, *, wide: bool) -> None:
    verdict = status["verdict"]
    print_headline(verdict["word"], verdict["text"])
    _print_lines([status["instead"]] if "instead" in status else [])
    lines = []
    for incident in verdict["incidents"]:
        consequences = _capped(incident["consequences"], wide=wide, limit=MAX_CONSEQUENCES)
        lines += [incident["text"], *(f"  - {text}" for text in consequences)]
    _print_lines(_capped(lines, wide=wide))
    _print_lines([verdict["survival"]["text"]] if "survival" in verdict else [])
    _print_lines(f"note: {note}" for note in _capped(verdict["notes"], wide=wide))


def _capped(texts: Sequence[str], *, wide: bool, limit: int = MAX_REASONS) -> Sequence[str]:
    if wide or len(texts) <= limit:
        return texts
    return [*texts[:limit], f"and {len(texts) - limit} more: 'bgplb status -o wide'"]


def _print_lines(texts: Iterable[str]) -> None:
    """Print indented lines, word-wrapped only on a terminal."""
    width = shutil.get_terminal_size().columns if sys.stdout.isatty() else 0
    for text in texts:
        print(textwrap.fill(text, width, initial_indent="  ", subsequent_indent="    ") if width > 20 else f"  {text}")


def _print_pools(status: Status, now_ms: int, *, wide: bool) -> None:
    states, no_standby = displayed_states(status), UNKNOWN if on_gateway(status) else "none"
    columns = ["POOL", "STATE", "OWNER", "STANDBY", "LAST MOVE"]
    if wide:
        columns[4:4] = ["EPOCH", "PREFIXES", "EDGES"]
        columns += ["FROM", "CAUSE", "SUPERSEDED PLAN"]
    labelled = any("label" in pool for pool in status["pools"])
    rows = []
    for pool in (each for whole in status["pools"] for each in (whole, *whole.get("shards", ()))):
        row: list[object] = [pool["name"], states[pool["name"]], pool["owner"], pool["standby"] or no_standby]
        if wide:
            row += [pool["epoch"], pool["prefixes"], edge_texts(pool["edges"])]
        row.append(move_text(pool["last_move"], now_ms))
        if wide:
            move = pool["last_move"] or {}
            row += [move.get("from"), format_reason(move.get("cause", ""), move.get("evidence", {}))]
            row.append(plan_text(pool["superseded"]))
        if "shards" in pool:
            row[2:] = [",".join(owners_of(pool)), *[None] * (len(row) - 3)]
        rows.append([*row, pool.get("label")] if labelled else row)
    table([*columns, "LABEL"] if labelled else columns, rows, "no pools")
    _print_lines(line for pool in status["pools"] for line in outbound_lines(pool["name"], pool.get("outbound", ())))
    _print_lines(_capped(list(name_lines(status["pools"])), wide=wide))


def _print_gateways(gateways: Sequence[GatewayStatus], *, wide: bool, local: bool) -> None:
    """`local`: the status is a gateway's own, which lacks what only the edges measure."""
    columns = ["GATEWAY", "READY", "AGENT", "SESSION", "PROBE", "CARRIES"]
    if wide:
        columns += ["GROUP", "HEALTH", "WHY NOT READY"]
    rows = []
    for gateway in gateways:
        row = [gateway["name"], gateway["ready"], gateway["agent"], gateway["session"], gateway["probe"]]
        if local:
            row[3:] = None, None
        health = gateway.get("shutdown", gateway["judgement"])
        extra = [carried_by(gateway), gateway["group"], health, gateway["not_ready"]]
        rows.append([*row, *extra] if wide else [*row, _pools_cell(gateway)])
    if any("lan" in gateway for gateway in gateways):
        columns.insert(1, "LAN")
        rows = [[row[0], gateway.get("lan"), *row[1:]] for row, gateway in zip(rows, gateways, strict=True)]
    table(columns, rows, "no gateways")
    _print_lines(["The server's status has the standby, the session and the probe."] * local)


def _pools_cell(gateway: GatewayStatus) -> str:
    state = "drained" if gateway["drained"] else "shutting down" if gateway["leaving"] else ""
    pools = gateway["carries"]
    served = f"{len(pools)} pools" if len(pools) > 2 else name_list(carried_by(gateway), "")
    remaining = count(number, "remaining connection") if (number := gateway.get("remaining_connections")) else ""
    return ", ".join(filter(None, (state, "backup" * gateway.get("backup", False), served, remaining)))


def _print_members(status: Status) -> None:
    """Print a status line each for orchestrators, etcd members, edges, certificates, egress and the data's age."""
    if "orchestrators" in status and "machine" not in status:
        leader = f"leader {status['leader']['name']}" if status["leader"] else "no leader"
        _print_count("orchestrators", status["orchestrators"], leader)
    if "etcd" in status:
        silent, members = status["etcd"]["silent"], status["etcd"]["members"]
        lost = f"; {name_list(silent)} unreachable" if silent else ""
        print(f"{'etcd':<15}{members - len(silent)} of {members}{lost}")
    if "machine" not in status:
        _print_count("edges", status["edges"], "")
        _print_certificates(status.get("agents", []), [*status["edges"], *status["gateways"]])
        _print_tenants(status.get("tenants"))
        store = status["store"]
        print(f"{'store':<15}revision {store['revision']}, seen {format_age(store['age_ms'])} ago")


def _print_tenants(tenants: EgressStatus | None) -> None:
    if tenants and (total := tenants["policies"]):
        active = tenants.get("served", total - len(tenants["no_way_out"]) - len(tenants["no_node"]))
        print(f"{'egress':<15}{active} of {total} policies active")


def _print_certificates(agents: Sequence[DaemonStatus], hosts: Sequence[HostStatus]) -> None:
    """Print the earliest expiry of the daemons' etcd certificates, including those of absent agents."""
    expiries = [(end, agent["name"]) for agent in agents if (end := agent["certificate_ends"])]
    is_automatic = expiries and all(x.get("certificate_renews") for x in agents if x["certificate_ends"])
    expiries += [(end, f"{host['name']}, absent") for host in hosts if (end := host.get("certificate_ends"))]
    if expiries:
        first, name = min(expiries)
        event = "expired on" if any(host.get("certificate_expired") for host in hosts) else "next expiry"
        print(f"{'certificates':<15}{'renewed automatically; ' if is_automatic else ''}{event} {first[:10]} ({name})")


def _print_count(label: str, agents: Sequence[OrchestratorStatus | EdgeStatus], extra: str) -> None:
    silent = [agent["name"] for agent in agents if agent["agent"] != "fresh"]
    notes = [f"{name_list(silent)} not reporting"] if silent else []
    rest = "".join(f"; {text}" for text in [*notes, *filter(None, [extra])])
    print(f"{label:<15}{len(agents) - len(silent)} of {len(agents)}{rest}")


def move_text(move: MoveStatus | None, now_ms: int) -> str:
    """Format a pool's last move for the status table: how long ago it began, and the estimated outage."""
    if not move:
        return ""
    when = format_ago(now_ms - move["started_ms"]) if move.get("started_ms") else "by the edge's plan"
    return f"{when}, outage ~{duration(move['outage_estimate_ms'])}" if "outage_estimate_ms" in move else when


def plan_text(plan: SupersededPlan | None) -> str:
    """Format an outdated failover as "EPOCH for GATEWAY by EDGE, superseded by EPOCH"; empty if `plan` is None."""
    if not plan:
        return ""
    return f"{plan['epoch']} for {plan['target']} by {plan['edge']}, superseded by {plan['by_epoch']}"


UNKNOWN = "?"
_NO_TRAFFIC = TrafficStatus(inbound=None, outbound=None)


def show_tunnels(edges: Sequence[EdgeStatus]) -> None:
    """Print a row for each edge's tunnel to each gateway, if there are any."""
    rows = [
        [f"{edge['name']} to {gateway}", *_tunnel(tunnel, edge, gateway)]
        for edge in edges
        for gateway, tunnel in edge.get("tunnels", {}).items()
    ]
    columns = ["TUNNEL", "BGP", "BFD", "RTT", "JITTER", "LOSS", "HANDSHAKE", "CONGESTED"]
    sources = [tunnel.get("source") for edge in edges for tunnel in edge.get("tunnels", {}).values()]
    if any(sources):
        columns.append("SOURCE")
        rows = [[*row, source or UNKNOWN] for row, source in zip(rows, sources, strict=True)]
    if rows:
        table(columns, rows, "")
        print()


def _tunnel(tunnel: TunnelStatus, edge: EdgeStatus, gateway: str) -> list[object]:
    numbers = (tunnel["rtt_ms"], "ms"), (tunnel["jitter_ms"], "ms"), (tunnel["loss_percent"], "%")
    age_s, seen = tunnel["handshake_age_s"], edge["gateways"].get(gateway)
    return [
        _bgp_state(tunnel["bgp"]),
        tunnel["bfd"] or UNKNOWN,
        *(UNKNOWN if number is None else f"{number:.1f} {unit}" for number, unit in numbers),
        UNKNOWN if age_s is None else f"{duration(1000 * age_s) if age_s else '0 s'} ago",
        UNKNOWN if tunnel["rtt_ms"] is None else seen is not None and seen.get("congested", False),
    ]


def _bgp_state(state: str | None) -> str:
    """BGP's "Active" means that it is trying to connect."""
    return state or UNKNOWN if state in (None, "Established", "Down") else f"Down ({state})"


def show_traffic(status: RawStatus) -> None:
    """Print each pool's traffic at the edges and the drops at its owner. A gateway's own status has its traffic."""
    rows, local = [], on_gateway(status)
    for pool in status["pools"]:
        traffic = pool.get("traffic") or _NO_TRAFFIC
        owner, at_least = traffic.get("owner") or _NO_TRAFFIC, ">=" if traffic.get("partial") else ""
        shown = owner if local else traffic
        for direction, flow in (("in", shown["inbound"]), ("out", shown["outbound"])):
            drops = UNKNOWN if local else _drops_cell(flow, at_least)
            owner_drops = _drops_cell(owner["inbound"], "") if direction == "in" else None
            rows.append([pool["name"], direction, *_traffic_cells(flow, at_least), drops, owner_drops])
    if rows:
        table(["TRAFFIC", "DIR", "BIT/S", "PACKETS/S", "BYTES", "PACKETS", "EDGE DROPS", "OWNER DROPS"], rows, "")
        print()


def _traffic_cells(flow: FlowStatus | None, at_least: str) -> list[str]:
    if flow is None:
        return [UNKNOWN] * 4
    return [at_least + scaled(n) for n in (flow["bits_per_s"], flow["packets_per_s"], flow["bytes"], flow["packets"])]


def _drops_cell(flow: FlowStatus | None, at_least: str) -> str:
    if flow is None or flow["drops"] is None:
        return UNKNOWN
    return at_least + scaled(flow["drops"]) + (f" ({scaled(flow['drops_per_s'])}/s)" if flow["drops_per_s"] else "")
