"""Says who may connect to an exposure, and whom a command lets in or shuts out."""

from collections.abc import Collection, Iterator, Sequence
from itertools import islice

from dataplane.range_text import format_ranges
from fsm.access import Admitted, count_outside, has_allow_list, ranges_of, union, without
from fsm.records.address_lists import ListRef, Lists, Ranges
from fsm.records.forwarding import PortMapping
from fsm.same_service import ports_of
from fsm.text import name_list
from orchestrator.cli.expose.listing import limit_fields, list_text
from orchestrator.expose.client_options import ClientOptions
from orchestrator.expose.workflow import Planned
from orchestrator.manifests.exposures import ANYONE
from orchestrator.status.units import count


class Access:
    """`lists` are the long lists of the mappings."""

    def __init__(self, lists: Lists) -> None:
        self._lists = lists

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
        if has_allow_list(mapping):
            yield f"Only these clients may connect: {list_text(mapping.sources, mapping.allow_lists)}."
        if mapping.deny or mapping.deny_lists:
            yield f"These clients are blocked: {list_text(mapping.deny, mapping.deny_lists)}."
        limit = limit_fields(mapping)
        if limit["connections"]:
            yield f"Each client may have {count(limit['connections'], 'open connection')}."
        if limit["rate"]:
            yield f"Each client may open connections at {limit['rate']}."


def inheritance_notes(planned: Planned) -> Iterator[str]:
    """Yield a note for each port that has begun to follow another's allow-list, or is closed by it."""
    for change in planned.changes:
        earlier = {each.mapping.label: each for each in ports_of([change.before] if change.before else ())}
        for port in (each for each in ports_of([change.spec]) if each.inherits):
            before, version = earlier.get(port.mapping.label), port.mapping.version
            if port.inherits_nobody and not (before and before.inherits_nobody):
                text = f"the allow-lists of its service have no IPv{version} client in common, so nobody may connect"
            elif not (before and before.inherits):
                text = "it leads to a restricted service, and has the same allow-list"
            else:
                continue
            yield f"{port.name}: {text}; for other clients, give this port its own --allow, or --allow {ANYONE}"


def _overlap(one: Ranges, other: Ranges, version: int) -> bool:
    return without(one, other).bounds[version] != one.bounds[version]


_EXAMPLES = 3


def list_changes(planned: Planned, clients: ClientOptions) -> tuple[list[str], list[str]]:
    """Return the effect on the ports that were exposed already, and warnings of lists that are mostly dropped."""
    admitted = Admitted(planned.folder.lists)
    effects: dict[tuple[int, str], list[str]] = {}
    losses: list[str] = []
    for change in planned.changes:
        earlier = {each.label: each for each in change.before.port_mappings} if change.before else {}
        for after in change.spec.port_mappings:
            before = earlier.get(after.label)
            if before is None or (before == after and len(earlier) > 1):  # the command may not mean all of a pool
                continue
            if not clients.changes_lists and admitted.by(before) == admitted.by(after):
                continue
            effects.setdefault((after.version, _effect(before, after, admitted)), []).append(after.label)
            losses += _losses(before, after, admitted, clients)
    lines = [f"{name_list(ports)} over IPv{x}: this {text}" for (x, text), ports in sorted(effects.items())]
    return lines, list(dict.fromkeys(losses))


def _effect(before: PortMapping, after: PortMapping, admitted: Admitted) -> str:
    version = after.version
    old, new = admitted.by(before), admitted.by(after)
    parts = []
    if (gained := without(new, old)).total:
        if has_allow_list(before) and not has_allow_list(after):
            parts.append("lifts the allow-list, and lets in everyone" + " who is not denied" * after.is_filtered)
        else:
            parts.append(f"{'lets in' if has_allow_list(after) else 'lifts the block on'} {_text(gained, version)}")
    if (lost := without(old, new)).total:
        if has_allow_list(after) and not has_allow_list(before):
            parts.append(f"shuts out everyone except {_text(new, version)}" if new.total else "shuts out everyone")
        else:
            parts.append(f"shuts out {_text(lost, version)}")
    return "; it ".join(parts) or "changes nothing for any client"


def _text(ranges: Ranges, version: int) -> str:
    examples = ", ".join(islice(format_ranges(ranges, version), _EXAMPLES))
    if (count := ranges.count(version)) <= _EXAMPLES:
        return examples
    addresses = sum(last - first + 1 for first, last in ranges.of_version(4))
    return f"{count:,} ranges{f' with {addresses:,} addresses' * (version == 4)} ({examples}, ...)"


def _losses(before: PortMapping, after: PortMapping, admitted: Admitted, clients: ClientOptions) -> Iterator[str]:
    """Yield a warning for each part of the allow-list that is replaced, if over half of it stops having an effect."""
    version = after.version

    def dropped(refs: Sequence[ListRef]) -> dict[str, Ranges]:
        """A file that is marked as complete may differ from its last version in any way."""
        complete = [each for each in clients.stored if each.given.has_end_mark]
        gone = (x for x in refs if x not in after.lists)
        unexpected = (x for x in gone if not any(each.is_update_of(x.name, x.digest) for each in complete))
        return {each.name: admitted.lists[each.digest] for each in unexpected}

    def mostly_lost(lists: dict[str, Ranges], kept: Ranges) -> Iterator[str]:
        for name, ranges in lists.items():
            total = ranges.count(version)
            if 2 * (lost := count_outside(ranges, kept, version)) > total:
                yield f"{f'{lost:,} of ' * (lost < total)}the {total:,} IPv{version} range{'s' * (total > 1)} of {name}"

    if clients.allow and has_allow_list(before) and has_allow_list(after):
        lists = {"the earlier --allow": ranges_of(before.sources), **dropped(before.allow_lists)}
        named = (admitted.lists[each.digest] for each in after.allow_lists)
        for text in mostly_lost(lists, union(ranges_of(after.sources), *named)):
            yield f"the allow-list is replaced as a whole, and so loses {text}; to add clients, give all of them"
