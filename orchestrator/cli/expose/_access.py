"""Says who may connect to an exposure, in view of all the others."""

from collections.abc import Collection, Iterable, Iterator, Sequence

from fsm._access import Admitted, bypasses, has_allow_list, related, without
from fsm.records import PoolSpec
from fsm.records._address_lists import ListRef, Lists, Ranges
from fsm.records.forwarding import RATE_PERIODS_S, PortMapping
from fsm.text import name_list
from orchestrator.intent._client_options import ClientOptions
from orchestrator.intent.exposures import Json
from orchestrator.site.expose.workflow import Planned
from orchestrator.status.units import count


class Access:
    """`own` are the edges' addresses."""

    def __init__(self, pools: Sequence[PoolSpec], own: Collection[str], lists: Lists) -> None:
        self._lists = lists
        self._bypasses = list(bypasses(pools, own, lists))
        self._dual_stack = {x.mapping for x, other in related(pools, own) if x.mapping.version != other.mapping.version}

    @classmethod
    def after(cls, planned: Planned) -> "Access":
        own = {*planned.own, *(edge.endpoint for edge in planned.group.edges)}
        return cls(planned.pools, own, planned.folder.lists)

    def warnings(self, mappings: Collection[PortMapping]) -> list[str]:
        """Return the ways around these mappings' lists, and those that they open around others'."""
        return [each.text for each in self._bypasses if each.restricted in mappings or each.wider in mappings]

    def surprises(self, mappings: Collection[PortMapping], clients: ClientOptions) -> Iterator[str]:
        """Yield where the options do less, or more, than their user probably expects."""
        yield from clients.warnings
        if version := clients.unused_version({each.version for each in mappings}):
            yield f"the IPv{version} ranges of --deny were left out: this command changes no IPv{version} exposure"
        for given in (each.given for each in clients.deny_files):
            if given.ranges.total and not any(given.ranges.count(each.version) for each in mappings):
                only = f"IPv{4 if given.ranges.count(4) else 6}"
                yield f"{given.source} blocks nobody: it has only {only} ranges, and this changes no {only} exposure"
        admitted = Admitted(self._lists)
        for mapping in (each for each in mappings if each.deny or each.deny_lists):
            if not admitted.by(mapping).total:
                yield f"no client may connect to {mapping.label} over IPv{mapping.version}: all are denied"
            for ref in mapping.deny_lists if clients.undeny.count(mapping.version) else ():
                if _overlap(clients.undeny, self._lists[ref.digest], mapping.version):
                    yield f"--undeny: the list {ref.name} still blocks some of that; edit it, and repeat --deny-file"

    def lines(self, mapping: PortMapping) -> Iterator[str]:
        """Yield the sentences on a served mapping's lists and limits."""
        is_bypassed = any(each.restricted == mapping for each in self._bypasses)
        if has_allow_list(mapping):
            over = f" over IPv{mapping.version}" * (mapping in self._dual_stack)
            claim = "Allowed here, but see the warning" if is_bypassed else f"Only these clients may connect{over}"
            yield f"{claim}: {list_text(mapping.sources, mapping.allow_lists)}."
        if mapping.deny or mapping.deny_lists:
            claim = "Denied here, but see the warning" if is_bypassed else "These clients are blocked"
            yield f"{claim}: {list_text(mapping.deny, mapping.deny_lists)}."
        limit = limit_fields(mapping)
        if limit["connections"]:
            yield f"Each client may have {count(limit['connections'], 'open connection')}."
        if limit["rate"]:
            yield f"Each client may open connections at {limit['rate']}."


def _overlap(one: Ranges, other: Ranges, version: int) -> bool:
    return without(one, other).bounds[version] != one.bounds[version]


def list_text(prefixes: Collection[str], refs: Iterable[ListRef]) -> str:
    named = [f"{each.name} ({count(each.ranges, 'range')})" for each in refs]
    return ", ".join([*named, name_list(prefixes)] if prefixes else named)


def limit_fields(mapping: PortMapping) -> Json:
    """Return a mapping's limits as a manifest has them, with None for no limit."""
    unit = next(name for name, period_s in RATE_PERIODS_S.items() if period_s == mapping.client_rate_period_s)
    rate = f"{mapping.client_rate}/{unit}" if mapping.client_rate else None
    return {"connections": mapping.client_connections or None, "rate": rate}


def columns(rows: Sequence[Json]) -> dict[str, list[str]]:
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
