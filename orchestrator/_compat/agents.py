"""The released report hooks of agent controllers, which `report_sections` replaces."""

from typing import Any

from fsm.records import SyncReport
from fsm.records.cluster import ClusterReport


def sync_report(self: Any) -> Any:
    """Return the conntrack sync state for the gateway's report, or None if this controller runs no sync."""
    return _section(self, SyncReport)


def cluster_report(self: Any) -> Any:
    """Return the Kubernetes checks for the gateway's report, or None if this controller runs none."""
    return _section(self, ClusterReport)


def _section(controller: Any, kind: type) -> Any:
    """Return the section of that kind from the nearest class that has its own `report_sections`."""
    methods = (vars(base).get("report_sections", _from_hooks) for base in type(controller).__mro__)
    sections = next(method for method in methods if method is not _from_hooks)(controller)
    return next((section for section in sections if isinstance(section, kind)), None)


def _from_hooks(self: Any) -> list[object]:
    return [section for section in (self.sync_report(), self.cluster_report()) if section is not None]


def _on_override(subclass: Any) -> None:
    subclass.report_sections = _from_hooks


vars(sync_report)["on_override"] = vars(cluster_report)["on_override"] = _on_override
