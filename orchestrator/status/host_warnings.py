"""Puts the daemons' warnings about their hosts into the status JSON. No I/O."""

from collections.abc import Iterable
from dataclasses import asdict
from typing import Any

from fsm.listing import listed
from fsm.records.host import HostWarning


def warning_text(warning: dict[str, Any]) -> str:
    """Format an entry of `warnings` as it appears in `problems` or `notes`."""
    return f"{warning['host']}: {warning['detail']}; {warning['fix']}"


def add_host_warnings(found: dict[str, Any], reported: Iterable[tuple[str, Iterable[HostWarning]]]) -> dict[str, Any]:
    """Add `warnings` from pairs of host name and warnings, and their texts to `problems` if urgent, else to `notes`.

    Two daemons on one host report the same warning; it is listed once.
    """
    unique = list(dict.fromkeys((host, each) for host, warnings in reported for each in warnings))
    if unique:
        found["warnings"] = [{"host": host, **asdict(each)} for host, each in unique]
    for key, urgent in (("problems", True), ("notes", False)):
        if texts := [warning_text(each) for each in found.get("warnings", ()) if each["urgent"] == urgent]:
            found[key] = [*found.get(key, ()), *listed(texts)]
    return found
