"""Applies the lists of each request to the ports that it names, and to the other ports of the same services.

The lists are copied into each port's manifest. A port that was a way around a list before the command stays as it is,
because it may have clients that depend on that; the status reports it until its user decides.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import replace
from functools import partial, reduce
from typing import NamedTuple

from fsm.access import Admitted, has_allow_list, ranges_of, union, without
from fsm.records.address_lists import ListRef
from fsm.records.forwarding import MAX_ALLOWED, PortMapping
from fsm.same_service import NOBODY, Pair, Port, PortId, origins, pairs, ports_of
from orchestrator.client.errors import BgplbError
from orchestrator.expose.client_options import INHERIT, ClientOptions
from orchestrator.expose.folder import Folder
from orchestrator.expose.site import Site
from orchestrator.manifests.exposures import ANYONE
from orchestrator.manifests.list_files import prefixes
from orchestrator.manifests.manifests import INHERITING, OPEN, EIPPool
from orchestrator.manifests.port_marks import with_mark

_NO_OPTIONS = ClientOptions()


class _Allowed(NamedTuple):
    """A port's allow-list: prefixes, and the names of long lists. Without any, it admits everyone."""

    sources: tuple[str, ...] = ()
    lists: tuple[str, ...] = ()


class Inheritance:
    """Changes `manifests` in place, and adds those of the ports that follow.

    `named` are the command's own ports with their options. `blame` surrounds the work for one of those.
    """

    def __init__(
        self,
        folder: Folder,
        manifests: dict[str, EIPPool],
        named: Mapping[PortId, ClientOptions],
        site: Site,
        blame: Callable[[PortId], AbstractContextManager[object]],
    ) -> None:
        self._folder, self._manifests, self._named = folder, manifests, named
        self._hosts, self._own, self._blame = site.hosts, site.own, blame
        self._before = {each.id: each for each in ports_of(folder.intent.pools)}
        given = {each.name: each.given.ranges for options in named.values() for each in options.stored}
        self._lists = {**folder.intent.address_lists, **given}
        self._pairs_before: list[Pair] = []
        self._saved: dict[str, EIPPool | None] = {}

    def apply(self) -> None:
        """Raises ValueError if the options do not suit a port."""
        for port in self._named:
            with self._blame(port):
                self._set_allow_list(*port)
        changes_lists = any(each.changes_lists for each in self._named.values())
        if not (changes_lists or any(each.mapping.is_filtered for each in self._before.values())):
            return
        pools = {pool.name: pool for pool in self._folder.intent.pools} | self._folder.preview_all(self._manifests)
        ports = ports_of(pools.values())
        before, after = self._hosts.surroundings(self._folder, pools, self._own)
        self._pairs_before = pairs(self._before.values(), before)
        found = [each for each in pairs(ports, after) if not each.port.is_open_by_choice]
        self._inherit_allow_lists(ports, found)
        self._share_deny_lists(ports, found)

    def _options(self, port: Port) -> ClientOptions:
        return self._named.get(port.id, _NO_OPTIONS)

    def _manifest(self, port: Port) -> EIPPool | None:
        """Return None for a manifest that only its author can edit."""
        name = port.pool.name
        if name not in self._manifests and name not in self._saved:
            self._saved[name] = None
            with suppress(BgplbError):
                self._saved[name] = self._folder.manifest(port.pool)
        return self._manifests.get(name) or self._saved[name]

    def _edit(self, port: Port, edit: Callable[[EIPPool], EIPPool]) -> None:
        if (before := self._manifest(port)) is not None and (edited := edit(before)) != before:
            self._manifests[port.pool.name] = edited

    def _with_options(self, pool: EIPPool, index: int, options: ClientOptions) -> EIPPool:
        return pool.with_mapping(index, options.applied(pool.spec.port_mappings[index], self._lists))

    def _set_allow_list(self, name: str, index: int) -> None:
        options = self._named[name, index]
        own = replace(_NO_OPTIONS, allow=options.allow, limit=options.limit)
        pool = self._with_options(self._manifests[name], index, own)
        if options.allow is not None or (name, index) not in self._before:
            pool = with_mark(pool, index, OPEN if options.opens else None)
        self._manifests[name] = pool

    # ---- allow-lists -------------------------------------------------------------------------------------------------

    def _inherit_allow_lists(self, ports: Sequence[Port], found: Sequence[Pair]) -> None:
        changed, lifted = self._with_changed_origin(found), self._lifted(found)
        sources_of = defaultdict(list)
        for pair in origins(found):
            sources_of[pair.port.id].append(pair.source)
        for port in ports:
            is_named, options = port.id in self._named, self._options(port)
            may_be_restricted = is_named and self._awaits_name(port, ports)
            if port.has_own_list or port.is_open_by_choice:
                continue
            sources = sources_of[port.id]
            originals = [each for each in sources if each.has_own_list]
            if may_be_restricted:
                self._set_inherited(port, _Allowed((NOBODY[port.mapping.version],)))
            elif port.id in lifted or options.is_default:  # copies must not keep each other's list alive
                self._set_inherited(port, self._common_allow_list(port, originals))
            elif port.id in changed or (is_named and (options.inherits or port.inherits_nobody)):
                self._require_origin(port, sources)
                self._set_inherited(port, self._common_allow_list(port, originals or sources))

    def _awaits_name(self, port: Port, ports: Sequence[Port]) -> bool:
        """Note the port's unknown names if lists depend on them. Returns whether it may have to take any."""
        names = self._hosts.unknown_names(port, self._before.get(port.id))
        partners = self._hosts.possible_partners(port, names, ports) if names else []
        may_take = not port.is_open_by_choice and any(x.mapping.is_filtered and not x.inherits_nobody for x in partners)
        may_give = port.mapping.is_filtered or self._options(port).deny_files or self._options(port).deny.total
        if may_take or (may_give and not all(each.is_open_by_choice for each in partners)):
            self._hosts.awaited |= names
        return may_take

    def _require_origin(self, port: Port, sources: Sequence[Port]) -> None:
        before = self._before.get(port.id)
        if before is None or before.inherits_nobody or not has_allow_list(before.mapping):
            return
        if not any(each.has_own_list or not before.has_own_list for each in sources):  # the others are its copies
            text = f"no other port of the service of {port.name} has its own allow-list"
            with self._blame(port.id) if port.id in self._named else nullcontext():
                raise ValueError(f"--allow {INHERIT}: {text}; '--allow {ANYONE}' admits everyone")

    def _with_changed_origin(self, found: Sequence[Pair]) -> set[PortId]:
        """Return the ports that meet or leave a restricted port, or follow one whose allow-list the command sets."""
        before, after = origins(self._pairs_before), origins(found)
        known, remaining = ({each.id for each in side} for side in (self._pairs_before, found))
        met = {each.port.id for each in after if each.id not in known}
        left = {each.port.id for each in before if each.id not in remaining} & {each.port.id for each in after}
        given = {each.port.id for each in after if self._is_given_a_list(each.source)}
        left_open = {each.port.id for each in before if not has_allow_list(each.port.mapping)}
        # A port that is open only beside a copy has never been left open by a user who knew the original.
        beside_original = {each.port.id for each in before if each.source.has_own_list}
        left_open -= {x.port.id for x in after if x.id not in known and x.source.has_own_list} - beside_original
        return ((met | left | given) - left_open) | met.intersection(self._named)

    def _lifted(self, found: Sequence[Pair]) -> set[PortId]:
        """Return the ports with a copy of an allow-list that the command removes."""
        passed_on = {each.id for each in origins(self._pairs_before) if each.port.inherits}
        return {x.port.id for x in found if x.id in passed_on and self._is_given_a_list(x.source, is_own=False)}

    def _is_given_a_list(self, port: Port, *, is_own: bool = True) -> bool:
        return self._options(port).allow is not None and port.has_own_list == is_own

    def _set_inherited(self, port: Port, allowed: _Allowed) -> None:
        def edit(pool: EIPPool) -> EIPPool:
            mapping = pool.spec.port_mappings[port.index]
            mapping = mapping.edited(sources=allowed.sources or None, allow_lists=allowed.lists or None)
            return with_mark(pool.with_mapping(port.index, mapping), port.index, INHERITING if any(allowed) else None)

        self._edit(port, edit)

    def _common_allow_list(self, port: Port, sources: Sequence[Port]) -> _Allowed:
        """Return the list that admits only the clients whom all `sources` admit."""
        version = port.mapping.version
        alike = [each for each in sources if each.mapping.version == version]
        lists = list(dict.fromkeys(self._allow_list(each, port.mapping) for each in alike or sources))
        if not lists:
            return _Allowed()
        inline, named = list(lists[0].sources), [each.name for each in lists[0].allow_lists]
        if len(lists) > 1:
            parts = list(map(Admitted(self._folder.lists).by, lists))
            common = reduce(lambda one, other: without(one, without(one, other)), parts)
            if common in parts:
                narrowest = lists[parts.index(common)]
                inline, named = list(narrowest.sources), [each.name for each in narrowest.allow_lists]
            else:
                inline, named = prefixes(common, version), []
        if len(inline) > MAX_ALLOWED or not (inline or named):
            return _Allowed((NOBODY[version],))
        return _Allowed(tuple(inline), tuple(named))

    def _allow_list(self, source: Port, mapping: PortMapping) -> PortMapping:
        """Return `mapping` with only the source's allow-list, as far as that has clients of its IP version."""
        version, inline = mapping.version, source.mapping.sources
        if source.mapping.version != version:  # a manifest holds only the typed ranges of its own version
            allow = self._options(source).allow
            inline = tuple(prefixes(allow.ranges, version)) if allow else ()
        named = (x for x in source.mapping.allow_lists if self._folder.lists[x.digest].count(version))
        refs = tuple(ListRef(each.name, each.digest) for each in named)
        return replace(mapping.unrestricted(), sources=inline or (() if refs else (NOBODY[version],)), allow_lists=refs)

    # ---- deny lists --------------------------------------------------------------------------------------------------

    def _share_deny_lists(self, ports: Sequence[Port], found: Sequence[Pair]) -> None:
        bound = [x for x in self._pairs_before if not (x.source.is_open_by_choice or x.port.is_open_by_choice)]
        behind = {each.port.id for each in bound if not _has_denials(each.port.mapping, each.source.mapping)}
        known = {each.id for each in self._pairs_before if not each.port.is_open_by_choice}

        def joins(pair: Pair) -> bool:
            return pair.port.id in self._named and (self._options(pair.port).inherits or pair.id not in known)

        following = [x for x in found if (joins(x) or x.port.id not in behind) and self._manifest(x.port) is not None]
        following = [each for each in following if not self._declines(each)]
        # A port that is open by choice may keep bans that the others have lifted.
        sharing = [x for x in following if not x.source.is_open_by_choice or x.id not in known]
        mappings = _with_shared_denials({each.id: each.mapping for each in ports}, sharing)
        for port in (each for each in ports if mappings[each.id] != each.mapping):
            self._edit(port, partial(_with_denials, port.index, mappings[port.id]))
        equal = (x for x in following if _has_denials(mappings[x.source.id], mappings[x.port.id]))
        self._change_denials(ports, following, [each for each in equal if not each.source.is_open_by_choice])

    def _declines(self, pair: Pair) -> bool:
        """Whether a port that states all its bans would get further ones from a port of another request."""
        own, other = self._options(pair.port), self._options(pair.source)
        states_all = own.clears_deny or own.clears_deny_files
        return states_all and pair.source.id in self._named and other is not own

    def _change_denials(self, ports: Sequence[Port], blocking: Sequence[Pair], lifting: Sequence[Pair]) -> None:
        """Pass new bans on along the pairs `blocking`, and the end of bans along `lifting`. A new ban wins."""
        by_id = {each.id: each for each in ports}
        with_same_options = defaultdict(list)
        for named, options in self._named.items():
            if options.changes_denials:
                with_same_options[id(options)].append(named)
        blocked_by, lifted_by = _followers(blocking), _followers(lifting)
        steps: defaultdict[PortId, list[tuple[PortId, ClientOptions]]] = defaultdict(list)
        for start in with_same_options.values():
            whole = replace(self._named[start[0]], allow=None, limit={})
            blocked, lifted = _reached(start, blocked_by), _reached(start, lifted_by)
            with self._blame(start[0]):
                whole.require_effect({by_id[each].mapping.version for each in blocked})
            for each in blocked:
                steps[each].append((start[0], whole if each in lifted else _only_bans(whole)))
        for each, found in sorted(steps.items()):
            again = [(origin, _only_bans(options)) for origin, options in found] if len(found) > 1 else []
            for origin, options in (*found, *again):
                with self._blame(origin):
                    self._edit(by_id[each], partial(self._with_options, index=each[1], options=options))


def lacking_bans(found: Sequence[Pair]) -> set[Port]:
    """Return the ports that would get further bans if each port's were given anew."""
    following = [each for each in found if not each.port.is_open_by_choice]
    ports, followers = {x.id: x for each in following for x in each}, _followers(following)
    banning = (each for each in ports.values() if each.mapping.deny or each.mapping.deny_lists)
    reached = ((ports[port], source) for source in banning for port in _reached([source.id], followers))
    return {port for port, source in reached if not _has_denials(port.mapping, source.mapping)}


def _only_bans(options: ClientOptions) -> ClientOptions:
    return replace(_NO_OPTIONS, deny=without(options.deny, options.undeny), deny_files=options.deny_files)


def _with_denials(index: int, denials: PortMapping, pool: EIPPool) -> EIPPool:
    names = tuple(each.name for each in denials.deny_lists)
    return pool.with_mapping(
        index, pool.spec.port_mappings[index].edited(deny=denials.deny or None, deny_lists=names or None)
    )


def _has_denials(mapping: PortMapping, other: PortMapping) -> bool:
    """Whether `mapping` has all deny lists of `other`, and its denied prefixes if they are of the same IP version."""
    if mapping.version == other.version and without(ranges_of(other.deny), ranges_of(mapping.deny)).total:
        return False
    return {each.digest for each in other.deny_lists} <= {each.digest for each in mapping.deny_lists}


def _with_shared_denials(mappings: dict[PortId, PortMapping], following: Sequence[Pair]) -> dict[PortId, PortMapping]:
    """Give each port the deny lists of those that it follows, until none lacks any."""
    while lacking := [x for x in following if not _has_denials(mappings[x.port.id], mappings[x.source.id])]:
        for pair in lacking:
            mapping, source = mappings[pair.port.id], mappings[pair.source.id]
            denied = prefixes(union(ranges_of(mapping.deny), ranges_of(source.deny)), mapping.version)
            lists = {each.digest: each for each in (*source.deny_lists, *mapping.deny_lists)}
            mappings[pair.port.id] = replace(mapping, deny=tuple(denied), deny_lists=tuple(lists.values()))
    return mappings


def _followers(following: Iterable[Pair]) -> Mapping[PortId, list[PortId]]:
    found = defaultdict(list)
    for pair in following:
        found[pair.source.id].append(pair.port.id)
    return found


def _reached(start: Iterable[PortId], followers: Mapping[PortId, list[PortId]]) -> set[PortId]:
    reached, latest = set(start), set(start)
    while latest := {each for port in latest for each in followers.get(port, ())} - reached:
        reached |= latest
    return reached
