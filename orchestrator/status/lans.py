"""The gateways' LANs in the status. No I/O."""

from collections.abc import Iterator

from fsm.keys import DesiredKey
from fsm.lans.learning import undecided_reason
from fsm.problems import WarningKind
from fsm.records import NodeReport
from fsm.records.host import HostWarning
from fsm.text import name_list
from orchestrator.status.document import RawStatus
from orchestrator.store.cache import StoreCache


def add_lans(status: RawStatus, cache: StoreCache) -> None:
    """Add `lans`, and each gateway's `lan` if its EdgeGateway has several."""
    groups = cache.groups()
    for name, group in sorted(groups.items()):
        for lan in group.lans:
            status.setdefault("lans", []).append(
                {
                    "name": lan.name,
                    "group": name,
                    "gateways": sorted(lan.gateways),
                    "networks": list(lan.networks),
                    "declared": lan.name in group.declared_lans,
                }
            )
    for gateway in status["gateways"]:
        group = groups[gateway["group"] or ""]
        if group.apart_from(gateway["name"]) and (own := group.lan_of(gateway["name"])):
            gateway["lan"] = own.name


def lan_warnings(cache: StoreCache) -> Iterator[tuple[str, list[HostWarning]]]:
    """Yield a warning for each running gateway whose LAN will stay unknown until something changes."""
    for group in cache.groups().values():
        for name in group.gateways:
            report = cache.reports.get(("node", name))
            config = cache.tunnel_configs.get(DesiredKey("node", name, "group", group.name))
            evidence = report.lan if isinstance(report, NodeReport) else None
            if config is not None and (reason := undecided_reason(group, name, evidence, config.lan_survey)):
                yield name, [WarningKind.LAN_UNDECIDED.report(reason=reason)]


def unknown_gateway_notes(cache: StoreCache) -> Iterator[str]:
    """Yield a note for names that are of no gateway. A misspelt one has no effect, but it may also be yet to join."""
    for group in cache.groups().values():
        declared = {name for names in group.declared_lans.values() for name in names}
        for field, names in (("backupGateways", set(group.backups)), ("lans", declared)):
            if unknown := names.difference(group.gateways):
                yield f"EdgeGateway {group.name}: {field} names {name_list(unknown)}, which is not among its gateways"
