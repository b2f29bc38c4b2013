"""Puts the changes of the tunnels' source addresses into the history. No I/O."""

from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta
from typing import Any

from fsm.records.telemetry import SourcesReport
from fsm.text import name_list
from orchestrator.process.clock import iso
from orchestrator.status.records import Reader

Json = dict[str, Any]

_TOGETHER = timedelta(minutes=2)
"""The tunnels behind one router change within this time."""


def dump_source_changes(reader: Reader) -> list[Json]:
    """Serialise the changes that the running edges report, oldest first."""
    changes = (
        (each, edge)
        for edge in edge_names(reader.items, reader.keys.agents_prefix)
        for each in (reader.unparsed(reader.keys.sources(edge), SourcesReport) or SourcesReport()).changes
        if each.at_ms
    )
    return [
        {
            "at": iso(each.at_ms),
            "edge": edge,
            "gateway": each.gateway,
            "from": each.before,
            "to": each.after,
            "followed": each.followed,
        }
        for each, edge in sorted(changes, key=lambda pair: (pair[0].at_ms, pair[1]))
    ]


def edge_names(keys: Iterable[str], agents_prefix: str) -> list[str]:
    """Return the edges whose registrations are among `keys`."""
    prefix = f"{agents_prefix}edge/"
    return [key.removeprefix(prefix) for key in keys if key.startswith(prefix)]


def source_stories(changes: Iterable[Mapping[str, Any]]) -> list[Json]:
    """Return the result of `dump_source_changes` as rows like those of the pools' history, one for all its tunnels."""
    groups: list[list[Mapping[str, Any]]] = []
    latest: dict[tuple[str, str, bool], list[Mapping[str, Any]]] = {}
    for each in changes:
        group = latest.get(key := (each["from"], each["to"], each["followed"]))
        if group is None or not _belongs(each, group):
            groups.append(group := [])
            latest[key] = group
        group.append(each)
    return list(map(_story, groups))


def _belongs(change: Mapping[str, Any], group: list[Mapping[str, Any]]) -> bool:
    is_repeated = any((x["edge"], x["gateway"]) == (change["edge"], change["gateway"]) for x in group)
    return not is_repeated and datetime.fromisoformat(change["at"]) - datetime.fromisoformat(group[0]["at"]) < _TOGETHER


def _story(group: list[Mapping[str, Any]]) -> Json:
    first, gateways = group[0], name_list({each["gateway"] for each in group})
    why = f"{gateways}: {first['from']} -> {first['to']}" + ", the line that the router prefers" * first["followed"]
    row = {"at": first["at"], "machine": "", "what": "tunnel moved" if first["followed"] else "new source", "why": why}
    return row | {"moved": False, "outage_ms": None, "first_state": None, "state": "", "phases_ms": {}}
