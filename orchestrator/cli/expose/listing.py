"""The entries and tables of `bgplb expose list`."""

import sys
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from fsm.records import PoolSpec
from fsm.records.address_lists import ListRef
from fsm.records.forwarding import RATE_PERIODS_S, Forward, PortMapping, to_each_target
from fsm.records.return_routes import OUTBOUND_ROUTE, nat_addresses
from fsm.same_service import NOBODY
from fsm.text import name_list
from orchestrator.cli.output import table
from orchestrator.client.environment import Environment
from orchestrator.client.errors import BgplbError
from orchestrator.client.status import fetch_status
from orchestrator.expose import closing
from orchestrator.expose.folder import locate, locked
from orchestrator.expose.progress import Outcome, State, check_text, outcome
from orchestrator.status.exposures import outbound_sources
from orchestrator.status.names import address_of, with_address
from orchestrator.status.units import count

Json = dict[str, Any]


def entries(env: Environment, manifests: Path | None, config: Path | None) -> tuple[list[Json], list[Json]]:
    """Return those of the ports, and those of the outbound hosts. Raises BgplbError."""
    with locked(locate(env, manifests), read_only=True) as folder:
        pools = [pool for pool in folder.intent.pools if pool.port_mappings or pool.outbound_sources]
    try:
        status = fetch_status(env, None, config, None)
    except BgplbError as error:
        status = None
        print(f"warning: the state is unknown: {error}", file=sys.stderr)
    results = [(pool, outcome(status, pool) if status else Outcome(State.UNKNOWN)) for pool in pools]
    ports = [row for result in results for row in rows(*result)]
    for left in closing.leftovers(folder.intent, status):
        ports += (x | {"state": left.state} for x in rows(left.pool, Outcome(State.PENDING, left.reasons, left.owner)))
    if status is not None:
        closing.forget_complete(folder.path, folder.intent, status)
    return ports, [row for result in results for row in outbound_rows(*result)]


def is_portable(spec: PoolSpec, forward: Forward) -> bool:
    """Whether the pool's session address lets another gateway continue the forward's connections."""
    return bool(forward.to and (nat_addresses(spec.session_addresses) or not forward.masquerade))


def print_list(exposures: Sequence[Json], sources: Sequence[Json]) -> None:
    """Print the tables of `bgplb expose list` from the entries of `rows` and `outbound_rows`."""
    columns = ["ports", "target", "state", "gateway", "pool"]
    if any(row.get("label") for row in exposures):
        columns.append("label")
    if any(row.get("spread", 1) > 1 for row in exposures):
        columns.insert(4, "spread")
    if any(row.get("via") or row.get("lan") for row in exposures):
        columns.insert(4, "via")
    if any(row.get("backup") for row in exposures):
        columns.insert(2, "backup")
    shown = (row | {"gateway": ",".join(sorted(set(row["shards"])))} if row.get("shards") else row for row in exposures)
    shown = (row | {"state": f"{row['state']} (optional)"} if row.get("optional") else row for row in shown)
    shown = (row | {"state": f"{row['state']} (needs step)"} if row.get("needs_step") else row for row in shown)
    shown = (row | {"target": with_address(row["target"], row.get("target_address"))} for row in shown)
    shown = (row | {"via": _via(row)} for row in shown)
    shown = (row | {"backup": f"{row['backup']} (in use)"} if row.get("on_backup") else row for row in shown)
    clients = _client_columns(exposures)
    cells = [
        [*(row[column] for column in columns), _kept(row), *lists, row["check"]]
        for row, *lists in zip(shown, *clients.values(), strict=True)
    ]
    table([column.upper() for column in (*columns, "keeps", *clients, "check")], cells, "nothing is exposed")
    if sources:
        cells = [[x["source"], _public(x), x["state"], x["gateway"], x["pool"], _kept(x)] for x in sources]
        print()
        table(["OUTBOUND", "LEAVES FROM", "STATE", "GATEWAY", "POOL", "KEEPS"], cells, "")
    for reason in dict.fromkeys(reason for row in (*exposures, *sources) for reason in row["reasons"]):
        print(f"- {reason}")
    for note in dict.fromkeys(note for row in exposures for note in row.get("notes", ())):
        print(f"- {note}")


def _via(row: Json) -> str:
    return f"LAN of {row['lan']}" if row.get("lan") else ",".join(row.get("via", ())) or "-"


def _kept(row: Json) -> str:
    names = {"keeps_connections": "connections", "keeps_client_address": "client-address"}
    return ",".join(name for key, name in names.items() if row.get(key)) or "-"


def _public(row: Json) -> str:
    return str(row["address"] if row["public_address"] is None else row["public_address"] or "server")


def outbound_rows(pool: PoolSpec, result: Outcome) -> Iterator[Json]:
    """Yield the entry of `bgplb expose list` for each outbound source of a pool."""
    unrouted = {fault.get("subject") for _, fault in result.faults if fault["kind"] == OUTBOUND_ROUTE}
    for each in outbound_sources(pool):
        yield {
            **each,
            "state": str(State.DOWN if each["source"].partition("/")[0] in unrouted else result.state),
            "gateway": result.owner,
            "pool": pool.name,
            "keeps_connections": result.keeps_connections,
            "reasons": list(result.reasons),
        }


def rows(pool: PoolSpec, result: Outcome) -> Iterator[Json]:
    """Yield the entry of `bgplb expose list` for each port mapping of a pool."""
    for mapping in pool.port_mappings:
        forwards = list(filter(replace(mapping, address=mapping.to).overlaps, pool.forwards))
        addresses = (address_of(result.names, each.to, each.version) for each in forwards)
        named = {"target_address": ", ".join(filter(None, addresses)) or None, "names": list(result.names)}
        needs_step = sorted({each.to for each in to_each_target(forwards)}.intersection(result.needs_step))
        is_hidden = any(each.to in needs_step or (each.to and each.masquerade) for each in forwards)
        yield (named if result.names else {}) | {
            "ports": mapping.label,
            "target": ", ".join(forward.target for forward in forwards) or mapping.to,
            "backup": ", ".join(each.to_backup().target for each in forwards if each.backup_port),
            "on_backup": result.on_backup and any(each.backup_port for each in forwards),
            "state": str(result.state),
            "gateway": result.owner,
            "pool": pool.name,
            "label": pool.label,
            "optional": pool.optional,
            "spread": pool.spread,
            "via": list(pool.gateways),
            "lan": pool.lan,
            "shards": list(result.shards),
            "check": "; ".join(check_text(pool, forward) for forward in forwards),
            "reasons": list(result.reasons),
            "notes": list(result.notes),
            "limit": limit_fields(mapping),
            "mapping": asdict(mapping),
            "session_addresses": list(pool.session_addresses),
            "needs_step": needs_step,
            "keeps_connections": result.keeps_connections and all(is_portable(pool, each) for each in forwards),
            "keeps_client_address": bool(forwards) and not is_hidden,
        }


def list_text(prefixes: Collection[str], refs: Iterable[ListRef]) -> str:
    if any(each in NOBODY.values() for each in prefixes) and len(prefixes) == 1:
        return "nobody"
    named = [f"{each.name} ({count(each.ranges, 'range')})" for each in refs]
    return ", ".join([*named, name_list(prefixes)] if prefixes else named)


def limit_fields(mapping: PortMapping) -> Json:
    """Return a mapping's limits as a manifest has them, with None for no limit."""
    unit = next(name for name, period_s in RATE_PERIODS_S.items() if period_s == mapping.client_rate_period_s)
    rate = f"{mapping.client_rate}/{unit}" if mapping.client_rate else None
    return {"connections": mapping.client_connections or None, "rate": rate}


def _client_columns(rows: Sequence[Json]) -> dict[str, list[str]]:
    """Return the cells of `bgplb expose list` by column. Only `allow` is shown although no row uses it."""

    def listed(row: Json, inline: str, named: str) -> str:
        mapping = row["mapping"]
        return list_text(mapping.get(inline, ()), (ListRef(**each) for each in mapping.get(named, ())))

    optional = {
        "deny": [listed(row, "deny", "deny_lists") for row in rows],
        "limit": [",".join(str(each) for each in row.get("limit", {}).values() if each) for row in rows],
    }
    used = {name: [each or "-" for each in cells] for name, cells in optional.items() if any(cells)}
    return {"allow": [listed(row, "sources", "allow_lists") or "any" for row in rows]} | used
