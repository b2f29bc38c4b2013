"""Applies `bgplb expose --backup` to a manifest, and refuses what cannot work with a backup. No I/O.

The functions raise ValueError.
"""

import re
from collections.abc import Sequence
from ipaddress import ip_address

from fsm.records.forwarding import NO_CHECK
from orchestrator.intent import exposures
from orchestrator.intent.exposures import Json, Ports

NONE = "none"
"""The value of --backup that removes it."""
_WITH_PORT = re.compile(r"(\[[^]]+\]|[^:]+):[0-9].*")


def parse(text: str | None, ranges: Sequence[Ports]) -> list[Json | str | None]:
    """Return for each range the manifest's `backup`, or NONE, or None if the option was not given."""
    if text is None or text == NONE:
        return [text] * len(ranges)
    try:
        targets = exposures.parse_targets(text, ranges)
    except ValueError as error:
        raise ValueError(str(error).replace("--to", "--backup")) from None
    has_port = _WITH_PORT.fullmatch(text) is not None and not _is_address(text)
    return [({"to": host} if host else {}) | ({"toPort": port} if has_port else {}) for host, port in targets]


def host_of(backup: Json | str | None) -> str:
    return str(backup.get("to") or "") if isinstance(backup, dict) else ""


def applied(document: Json, index: int, backup: Json | str | None) -> Json:
    """Return a manifest whose forward `index` has this result of `parse`."""
    forwards = list(document["spec"]["forwards"])
    if backup is not None:
        rest = {field: value for field, value in forwards[index].items() if field != "backup"}
        forwards[index] = rest if backup == NONE else rest | {"backup": backup}
    if forwards[index].get("backup") is not None:
        _check(forwards[index], is_given=backup is not None)
    return exposures.with_fields(document, {"forwards": forwards})


def _check(forward: Json, *, is_given: bool) -> None:
    """The manifest's validation refuses the same, but in terms of its fields."""
    backup, port = forward["backup"], forward.get("toPort") or forward["port"]
    primary, host = forward.get("to") or "", host_of(backup)
    drop = "drop --backup" if is_given else f"add --backup {NONE}"
    if (host, backup.get("toPort") or port) == (primary, port):
        raise ValueError(f"--backup: {host or exposures.GATEWAY} is the service itself; give another host or port")
    if _is_address(host) and (":" in host) != (":" in forward["address"]):
        fix = "IPv4 is not translated to IPv6; if the port is exposed in both, repeat --to to choose one"
        raise ValueError(f"--backup: {host} must have the IP version of the exposure: {fix}")
    if forward.get("check") == NO_CHECK:
        raise ValueError(f"--check none: only a check can switch to the backup; choose another, or {drop}")


def _is_address(text: str) -> bool:
    try:
        ip_address(text)
    except ValueError:
        return False
    return True
