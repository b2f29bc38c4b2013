"""Writes the services file that gives a site's exposures."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import yaml

from dataplane.range_text import format_ranges
from fsm.access import has_allow_list
from fsm.numbers import POOL_RANGES
from fsm.overlap import intersects, span
from fsm.records import EdgeGatewaySpec, PoolSpec
from fsm.same_service import Pair, Port, pairs, ports_of
from fsm.text import name_list
from orchestrator.expose import outbound
from orchestrator.expose.client_options import NONE
from orchestrator.expose.differences import Fields, outbound_fields, port_fields
from orchestrator.expose.folder import Folder
from orchestrator.expose.inheritance import lacking_bans
from orchestrator.expose.requests import Request
from orchestrator.expose.site import Site
from orchestrator.manifests.exposures import ANYONE, SPARE_RANGES, is_editable
from orchestrator.manifests.manifests import EIPPool
from orchestrator.manifests.port_marks import applied_parts
from orchestrator.manifests.session_ranges import has_range

_FROM_OPTIONS = frozenset(
    [
        "addresses",
        "gateway_ref",
        "port_mappings",
        "forwards",
        "session_addresses",
        "health_check",
        "outbound",
        "label",
        "optional",
        "spread",
        "gateways",
        "lan",
    ]
)
"""The fields of a pool's `spec` that `bgplb expose` writes."""
_ORDER = ["ports", "to", "label", *(str(each.alias) for each in Request.model_fields.values())]
_ONE_OR_MORE = ("allow", "allow-file", "deny", "deny-file", "limit", "via")


@dataclass(frozen=True)
class Export:
    document: dict[str, Any]
    warnings: list[str]
    """What the folder has, and the file cannot say."""

    def text(self, *, ascii_only: bool) -> str:
        comments = "".join(f"# {each}\n" for each in self.warnings)
        return comments + yaml.dump(
            self.document, Dumper=_Dumper, sort_keys=False, allow_unicode=not ascii_only, width=120
        )


class _Dumper(yaml.SafeDumper):
    """Writes as people do: list items are indented, short lists stay on their line, and a list file is a block."""

    def increase_indent(self, flow: bool = False, indentless: bool = False) -> None:
        super().increase_indent(flow, False)

    def ignore_aliases(self, data: Any) -> bool:
        return True

    def represent_sequence(self, tag: str, sequence: Any, flow_style: bool | None = None) -> yaml.SequenceNode:
        is_short = len(sequence) <= 4 and not any(isinstance(each, dict) for each in sequence)
        return super().represent_sequence(tag, sequence, is_short)

    def represent_scalar(self, tag: str, value: Any, style: str | None = None) -> yaml.ScalarNode:
        return super().represent_scalar(tag, value, "|" if "\n" in value else style)


def export(folder: Folder, group: EdgeGatewaySpec, site: Site) -> Export:
    pools = folder.intent.pools_of(group)
    exported = [pool for pool in pools if is_editable(pool)]
    ports = sorted(ports_of(exported), key=lambda x: (x.mapping.port, x.mapping.protocol, x.mapping.version, x.name))
    found = []
    if any(each.mapping.is_filtered for each in ports):
        known, _ = site.hosts.surroundings(folder, {pool.name: pool for pool in exported}, site.own)
        found = pairs(ports, known)
    services = _services(ports, found, group)
    hosts = [outbound_fields(x, each.source) for x in exported if _is_outbound(x) for each in x.outbound_sources]
    names = dict.fromkeys(ref.name for port in ports for ref in port.mapping.lists)
    document = {
        "owner": _sole_owner(folder, exported),
        "range": list(group.session_ranges),
        "services": [_shortened(each) for each in services],
        "outbound": [_shortened(each) for each in hosts],
        "lists": {name: _list_text(folder, name) for name in names},
    }
    warnings = [f"{x.name}: not exported: {lost}" for x in pools if (lost := name_list(_lost(x, folder.model(x)), ""))]
    return Export({key: value for key, value in document.items() if value or key == "services"}, warnings)


def _sole_owner(folder: Folder, pools: Iterable[PoolSpec]) -> str | None:
    """Return the owner that has everything. Any other would gain ports, which its own file would then prune."""
    owners: set[str | None] = set()
    for pool in pools:
        applied = applied_parts(folder.model(pool))
        parts = (*(each.label for each in pool.port_mappings), *(each.source for each in pool.outbound_sources))
        owners |= {applied[part].owner if part in applied else None for part in parts}
    return owners.pop() if len(owners) == 1 else None


def _is_outbound(pool: PoolSpec) -> bool:
    """Whether its outbound hosts are as `bgplb expose outbound` lists them."""
    edge = pool.outbound.edge if pool.outbound else ()
    return any(outbound.leaves_from(pool, span(each.source)[0], each.to) for each in edge)


def _lost(pool: PoolSpec, manifest: EIPPool) -> Iterator[str]:
    """Yield the parts of a manifest that no option gives."""
    if not is_editable(pool):
        yield "the whole pool, which is not of the form that 'bgplb expose' writes"
        return
    spec = manifest.spec
    for name in sorted(spec.model_fields_set - _FROM_OPTIONS):
        if getattr(spec, name) != (field := type(spec).model_fields[name]).default:
            yield str(field.alias)
    if spec.health_check and not any({"http-path", "https-path"} & port_fields(x).keys() for x in ports_of([pool])):
        yield "healthCheck"
    if spec.outbound and not _is_outbound(pool):
        yield "outbound"
    elif spec.outbound:
        yield from ("outbound.excluded",) * bool(spec.outbound.excluded)
    if any(each.routed_hosts for each in spec.forwards) and not spec.session_addresses:
        yield "the lack of sessionAddresses"


def _services(ports: Sequence[Port], found: Sequence[Pair], group: EdgeGatewaySpec) -> list[Fields]:
    followers = _followers(found)
    beside_list = {each.port for each in found if has_allow_list(each.source.mapping)}
    declining = lacking_bans(found)
    entries = []
    for port in ports:
        fields = port_fields(port) | _pool_address(port.pool)
        if port in followers:
            fields = {name: value for name, value in fields.items() if name not in ("allow", "allow-file")}
        elif port in beside_list and not has_allow_list(port.mapping):
            fields["allow"] = [ANYONE]
        if port in declining:
            fields["deny"] = [NONE, *port.mapping.deny]
        if _takes_address_by_default(port.pool, group) and not fields.pop("keep-connections", False):
            fields["keep-connections"] = False
        entries.append(dict(sorted(fields.items(), key=lambda each: _ORDER.index(each[0]))))
    return _merged(entries)


def _followers(found: Sequence[Pair]) -> set[Port]:
    """Return the ports that get their allow-list again without stating it: it is that of all their originals."""

    def allow_list(port: Port) -> object:
        return port.mapping.version, port.mapping.sources, port.mapping.allow_lists

    restricting = [x for x in found if has_allow_list(x.source.mapping) and not x.source.is_open_by_choice]
    followers = {each.port for each in restricting if each.port.inherits}
    while True:
        originals = [each for each in restricting if each.source not in followers]
        differing = {each.port for each in originals if allow_list(each.source) != allow_list(each.port)}
        if (agreeing := (followers & {each.port for each in originals}) - differing) == followers:
            return followers
        followers = agreeing


def _takes_address_by_default(pool: PoolSpec, group: EdgeGatewaySpec) -> bool:
    is_hidden = all(each.to and each.masquerade for each in pool.forwards)
    return is_hidden and pool.spread == 1 and has_range(group, pool.forwards[0].version)


def _pool_address(pool: PoolSpec) -> Fields:
    """Return the option for an address that the user has chosen. Any other is as good as the next."""
    first = pool.forwards[0]
    usual = (POOL_RANGES[first.version], *SPARE_RANGES[first.version])
    is_chosen = len(pool.addresses) == 1 and not any(intersects(span(first.address), span(each)) for each in usual)
    return {"pool-address": first.address} if is_chosen else {}


def _merged(entries: Iterable[Fields]) -> list[Fields]:
    """Join the TCP and UDP ports of the same numbers, if that is all that they differ in."""
    merged: dict[str, Fields] = {}
    for fields in entries:
        numbers = str(fields["ports"]).partition("/")[0]
        first = merged.setdefault(repr(fields | {"ports": numbers}), fields)
        if first is not fields:
            first["ports"] = f"{numbers}/tcp+udp"
    return list(merged.values())


def _shortened(fields: Fields) -> dict[str, Any]:
    """Write a list of one as its value, and a number of connections without quotes."""
    result: dict[str, Any] = dict(fields)
    if "limit" in result:
        result["limit"] = [int(each) if each.isdecimal() else each for each in result["limit"]]
    return {name: x[0] if name in _ONE_OR_MORE and len(x) == 1 else x for name, x in result.items()}


def _list_text(folder: Folder, name: str) -> str:
    ranges = folder.intent.address_lists[name]
    return "\n".join([*format_ranges(ranges, 4), *format_ranges(ranges, 6), "# EOF\n"])
