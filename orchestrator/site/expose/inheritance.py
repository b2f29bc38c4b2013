"""Applies a command's lists to the ports that it names, and to the other ports of the same services.

The lists are copied into each port's manifest. A port that was a way around a list before the command stays as it is,
because it may have clients that depend on that; the status reports it until its user decides.
"""

from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import reduce

from fsm._access import Admitted, has_allow_list, ranges_of, union, without
from fsm.records._address_lists import ListRef
from fsm.records.forwarding import MAX_ALLOWED, PortMapping
from fsm.same_service import NOBODY, Pair, Port, PortId, origins, pairs, ports_of
from orchestrator.client.errors import BgplbError
from orchestrator.intent._client_options import INHERIT, ClientOptions, with_mapping_fields
from orchestrator.intent._list_files import prefixes
from orchestrator.intent.exposures import ANYONE, Json
from orchestrator.intent.port_marks import INHERITING, OPEN, with_mark
from orchestrator.site.expose.folder import Folder
from orchestrator.site.expose.known_hosts import KnownHosts


class Inheritance:
    """Changes `manifests` in place, and adds those of the ports that follow. `named` are the command's own ports."""

    def __init__(
        self,
        folder: Folder,
        manifests: dict[str, Json],
        named: Collection[PortId],
        clients: ClientOptions,
        hosts: KnownHosts,
    ) -> None:
        self._folder, self._manifests, self._named = folder, manifests, named
        self._clients, self._hosts = clients, hosts
        self._before = {each.id: each for each in ports_of(folder.intent.pools)}
        self._pairs_before: list[Pair] = []
        self._saved: dict[str, Json | None] = {}

    def apply(self, own: Collection[str]) -> None:
        """`own` are this host's addresses if it is an edge. Raises ValueError if the options do not suit a port."""
        for name, index in self._named:
            self._set_allow_list(name, index)
        if not (self._clients.changes_lists or any(each.mapping.is_filtered for each in self._before.values())):
            return
        pools = {pool.name: pool for pool in self._folder.intent.pools} | self._folder.preview_all(self._manifests)
        ports = ports_of(pools.values())
        before, after = self._hosts.surroundings(self._folder, pools, own)
        self._pairs_before = pairs(self._before.values(), before)
        found = [each for each in pairs(ports, after) if not each.port.is_open_by_choice]
        self._inherit_allow_lists(ports, found)
        self._share_deny_lists(ports, found)

    def _document(self, port: Port) -> Json | None:
        """Return None for a manifest that only its author can edit."""
        name = port.pool.name
        if name not in self._manifests and name not in self._saved:
            self._saved[name] = None
            with suppress(BgplbError):
                self._saved[name] = self._folder.document(port.pool)
        return self._manifests.get(name) or self._saved[name]

    def _set_allow_list(self, name: str, index: int) -> None:
        allow = self._clients.allow
        own = ClientOptions(allow=allow, limit=self._clients.limit)
        document = own.applied(self._manifests[name], index, self._folder.intent.address_lists)
        if allow is not None or (name, index) not in self._before:
            document = with_mark(document, index, OPEN if self._clients.opens else None)
        self._manifests[name] = document

    # ---- allow-lists -------------------------------------------------------------------------------------------------

    def _inherit_allow_lists(self, ports: Sequence[Port], found: Sequence[Pair]) -> None:
        allowing, changed, lifted = origins(found), self._with_changed_origin(found), self._lifted(found)
        for port in ports:
            is_named = port.id in self._named
            may_be_restricted = is_named and self._awaits_name(port, ports)
            if port.has_own_list or port.is_open_by_choice:
                continue
            sources = [each.source for each in allowing if each.port is port]
            originals = [each for each in sources if each.has_own_list]
            if may_be_restricted:
                self._set_inherited(port, {"sources": [NOBODY[port.mapping.version]], "allowLists": None})
            elif port.id in lifted:  # copies must not keep each other's list alive
                self._set_inherited(port, self._common_allow_list(port, originals))
            elif port.id in changed or (is_named and (self._clients.inherits or port.inherits_nobody)):
                self._require_origin(port, sources)
                self._set_inherited(port, self._common_allow_list(port, originals or sources))

    def _awaits_name(self, port: Port, ports: Sequence[Port]) -> bool:
        """Note the port's unknown names if lists depend on them. Returns whether it may have to take any."""
        names = self._hosts.unknown_names(port, self._before.get(port.id))
        partners = self._hosts.possible_partners(port, names, ports) if names else []
        may_take = not port.is_open_by_choice and any(x.mapping.is_filtered and not x.inherits_nobody for x in partners)
        may_give = port.mapping.is_filtered or self._clients.deny_files or self._clients.deny.total
        if may_take or (may_give and not all(each.is_open_by_choice for each in partners)):
            self._hosts.awaited |= names
        return may_take

    def _require_origin(self, port: Port, sources: Sequence[Port]) -> None:
        before = self._before.get(port.id)
        if before is None or before.inherits_nobody or not has_allow_list(before.mapping):
            return
        if not any(each.has_own_list or not before.has_own_list for each in sources):  # the others are its copies
            text = f"no other port of the service of {port.name} has its own allow-list"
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
        return self._clients.allow is not None and port.id in self._named and port.has_own_list == is_own

    def _set_inherited(self, port: Port, fields: Json) -> None:
        if (before := self._document(port)) is not None:
            mark = INHERITING if any(fields.values()) else None
            if (document := with_mark(with_mapping_fields(before, port.index, fields), port.index, mark)) != before:
                self._manifests[port.pool.name] = document

    def _common_allow_list(self, port: Port, sources: Sequence[Port]) -> Json:
        """Return the fields that admit only the clients whom all `sources` admit."""
        version = port.mapping.version
        alike = [each for each in sources if each.mapping.version == version]
        lists = list(dict.fromkeys(self._allow_list(each, port.mapping) for each in alike or sources))
        if not lists:
            return {"sources": None, "allowLists": None}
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
            return {"sources": [NOBODY[version]], "allowLists": None}
        return {"sources": inline, "allowLists": named}

    def _allow_list(self, source: Port, mapping: PortMapping) -> PortMapping:
        """Return `mapping` with only the source's allow-list, as far as that has clients of its IP version."""
        version, inline = mapping.version, source.mapping.sources
        if source.mapping.version != version:  # a manifest holds only the typed ranges of its own version
            allow = self._clients.allow if source.id in self._named else None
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
            return pair.port.id in self._named and (self._clients.inherits or pair.id not in known)

        following = [x for x in found if (joins(x) or x.port.id not in behind) and self._document(x.port) is not None]
        # A port that is open by choice may keep bans that the others have lifted.
        sharing = [x for x in following if not x.source.is_open_by_choice or x.id not in known]
        mappings = _with_shared_denials({each.id: each.mapping for each in ports}, sharing)
        blocked = _reached(self._named, following)
        equal = (x for x in following if _has_denials(mappings[x.source.id], mappings[x.port.id]))
        unblocked = _reached(self._named, [each for each in equal if not each.source.is_open_by_choice])
        lifting = replace(self._clients, allow=None, limit={})
        adding = ClientOptions(deny=lifting.deny, deny_files=lifting.deny_files)
        for port in ports:
            mapping = mappings[port.id]
            if (port.id in blocked or mapping != port.mapping) and (before := self._document(port)) is not None:
                document = before
                if mapping != port.mapping:
                    fields = {"deny": list(mapping.deny), "denyLists": [each.name for each in mapping.deny_lists]}
                    document = with_mapping_fields(document, port.index, fields)
                if port.id in blocked:
                    options = lifting if port.id in unblocked else adding
                    document = options.applied(document, port.index, self._folder.intent.address_lists)
                if document != before:
                    self._manifests[port.pool.name] = document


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


def _reached(start: Iterable[PortId], following: Sequence[Pair]) -> set[PortId]:
    reached = set(start)
    while further := {each.port.id for each in following if each.source.id in reached} - reached:
        reached |= further
    return reached
