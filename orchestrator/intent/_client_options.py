"""The options of `bgplb expose` that say who may connect, and their effect on a manifest. Raises ValueError."""

import re
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from fsm._access import ranges_of, union, without
from fsm.records._address_lists import ADDRESS_BITS, MAX_LISTS, ListRef, Ranges
from fsm.records.forwarding import MAX_ALLOWED, MAX_CLIENT_LIMIT
from orchestrator.config.problems import quoted
from orchestrator.intent._address_lists import ByName, StoredList, is_from_file
from orchestrator.intent._list_files import parse_ranges, prefixes, read_list
from orchestrator.intent._spelling import has_padded_group, tidy
from orchestrator.intent.exposures import ANYONE, Json, parse_allow_list, with_fields

NONE = "none"
INHERIT = "inherit"
"""The value of --allow that gives a port the lists of its service's other ports."""
_Values = Sequence[str] | None
_NOBODY = Ranges.merging(())
_UNSPECIFIED = "0.0.0.0", "::"  # noqa: S104 - not bound
_LIMIT = re.compile(r"([1-9][0-9]{0,8})(?:r?(?:/| per )(s|sec|second|m|min|minute|h|hr|hour))?")
_ONE_NUMBER_OR_TWO = re.compile(r"(?<![0-9])([0-9]{1,3}),([0-9]{3}|5) ?(?:r?/|per )")
"""Open connections and a rate, or a rate with a thousands separator or a decimal comma."""


@dataclass(frozen=True)
class _AllowList:
    """Without any entry, it admits everyone."""

    typed: Sequence[str]
    ranges: Ranges
    files: Sequence[StoredList]

    def sources(self, version: int) -> list[str]:
        parts = [self.ranges, *(each.given.ranges for each in self.files)]
        if (self.typed or self.files) and not any(each.count(version) for each in parts):
            option = "--allow" if self.typed else "--allow-file"
            fix = "add one, or select the other version's exposure with --to"
            raise ValueError(f"{option}: has no IPv{version} range, so nobody could connect over IPv{version}; {fix}")
        with suppress(ValueError):  # plain prefixes stay as they were typed, so that their owner recognises them
            if len(plain := parse_allow_list(self.typed, version)) <= MAX_ALLOWED:
                return plain
        return _inline("--allow", self.ranges, version)


@dataclass(frozen=True)
class ClientOptions:
    """The defaults leave a port mapping as it is."""

    allow: _AllowList | None = None
    inherits: bool = False
    """`allow` is then empty, and only drops the port's own list."""
    clears_deny: bool = False
    deny: Ranges = field(default_factory=lambda: _NOBODY)
    undeny: Ranges = field(default_factory=lambda: _NOBODY)
    clears_deny_files: bool = False
    deny_files: Sequence[StoredList] = ()
    undeny_files: Sequence[str] = ()
    """The names of files or of lists."""
    limit: Json = field(default_factory=dict)
    warnings: Sequence[str] = ()
    """How values that have a second, unlikely meaning were read."""

    @property
    def files(self) -> dict[str, bytes]:
        """The manifests of the long lists, by file name."""
        return {each.file: each.content for each in self.stored}

    @property
    def stored(self) -> list[StoredList]:
        return [*(self.allow.files if self.allow else ()), *self.deny_files]

    @property
    def opens(self) -> bool:
        """Whether the user has admitted everyone."""
        return self.allow is not None and not (self.allow.typed or self.allow.files or self.inherits)

    @property
    def changes_lists(self) -> bool:
        changes_files = self.clears_deny_files or bool(self.deny_files or self.undeny_files)
        return self.allow is not None or changes_files or self.clears_deny or bool(self.deny.total or self.undeny.total)

    def unused_version(self, versions: Collection[int]) -> int | None:
        """Return the IP version, if any, of which --deny has ranges although it is not among `versions`."""
        return next((each for each in ADDRESS_BITS if each not in versions and self.deny.count(each)), None)

    def require_effect(self, versions: Collection[int]) -> None:
        if (unused := self.unused_version(versions)) and self.deny.count(unused) == self.deny.total:
            raise ValueError(f"--deny: has only IPv{unused} ranges, but this command changes no IPv{unused} exposure")

    def applied(self, document: Json, index: int, lists: ByName) -> Json:
        """Return a copy of a manifest with these options in port mapping `index`. `lists` are the folder's."""
        mapping = dict(document["spec"]["portMappings"][index])
        version = 6 if ":" in mapping["to"] else 4
        if self.allow is not None:
            mapping["sources"] = self.allow.sources(version)
            mapping["allowLists"] = _replacing(mapping.get("allowLists") or (), self.allow.files, lists, version)
        mapping["denyLists"] = self._deny_lists(mapping.get("denyLists") or (), lists, version)
        before = ranges_of(mapping.get("deny") or ())
        denied = without(union(_NOBODY if self.clears_deny else before, self.deny), self.undeny)
        if denied.bounds[version] != before.bounds[version]:
            mapping["deny"] = _inline("--deny", denied, version)
        mapping["limit"] = _drop_empty((mapping.get("limit") or {}) | self.limit)
        return with_mapping_fields(document, index, mapping)

    def _deny_lists(self, before: Sequence[str], lists: ByName, version: int) -> list[str]:
        """A file replaces only the port's list that came from a file of the same name."""
        given = _replacing(before, self.deny_files, lists, version)
        kept = [] if self.clears_deny_files else [x for x in before if not self._undenies(x, lists[x].digest)]
        replaced = set()
        for file in self.deny_files:
            earlier = [x for x in kept if file.is_update_of(x, lists[x].digest)]
            if len(earlier) > sum(file.is_update_of(x.name, x.given.ranges.digest) for x in self.deny_files):
                fix = "give them all, or drop one with --undeny-file LIST"
                text = f"the port has {len(earlier)} files of that name ({', '.join(earlier)}); {fix}"
                raise ValueError(f"--deny-file: {file.given.source}: {text}")
            replaced.update(earlier)
        names = list(dict.fromkeys([*(x for x in kept if x in given or x not in replaced), *given]))
        if len(names) > MAX_LISTS:
            text = f"the port would have {len(names)} deny files ({', '.join(names)}), and may have {MAX_LISTS}"
            raise ValueError(f"--deny-file: {text}; drop one with --undeny-file, or all with --deny-file {NONE}")
        return names

    def _undenies(self, name: str, digest: str) -> bool:
        return any(each == name or is_from_file(name, digest, each) for each in self.undeny_files)


def with_mapping_fields(document: Json, index: int, fields: Json) -> Json:
    """Return a copy of a manifest with these fields in port mapping `index`. An empty value removes a field."""
    mappings = list(document["spec"]["portMappings"])
    mappings[index] = _drop_empty(mappings[index] | fields)
    return with_fields(document, {"portMappings": mappings})


def parse(
    allow: _Values,
    allow_files: _Values,
    deny: _Values,
    undeny: _Values,
    deny_files: _Values,
    limits: _Values,
    undeny_files: _Values = None,
) -> ClientOptions:
    """Parse the options' values, and read their files."""
    allow_files = allow_files or ()
    deny_files = deny_files or ()
    deny = deny or ()
    if [*allow_files, *deny_files].count("-") > 1:
        raise ValueError("--allow-file and --deny-file: standard input ('-') can be read only once")
    return ClientOptions(
        allow=_allow_list(allow or (), allow_files) if allow or allow_files else None,
        inherits=INHERIT in map(str.strip, allow or ()),
        clears_deny=NONE in deny,
        deny=_ranges("--deny", [each for each in deny if each != NONE]),
        undeny=_ranges("--undeny", undeny or ()),
        clears_deny_files=NONE in deny_files,
        deny_files=_files("--deny-file", [each for each in deny_files if each != NONE]),
        undeny_files=["stdin" if each == "-" else each for each in undeny_files or ()],
        limit=_limit(limits or ()),
        warnings=[
            f"--limit {found.string} was read as two limits; write a single number without a comma"
            for found in map(_ONE_NUMBER_OR_TWO.search, limits or ())
            if found
        ],
    )


def _allow_list(texts: Sequence[str], files: Sequence[str]) -> _AllowList:
    words = [word.strip() for text in texts for word in text.split(",")]
    if keyword := next((word for word in words if word in (ANYONE, INHERIT)), None):
        if files or len(words) > 1:
            raise ValueError(f"--allow: '{keyword}' must stand alone, without other ranges or --allow-file")
        return _AllowList((), _NOBODY, ())
    if NONE in files:
        raise ValueError(f"--allow-file: '{NONE}': must be a file; --allow {ANYONE} removes the allow-list")
    return _AllowList(texts, _ranges("--allow", texts), _files("--allow-file", files))


def _ranges(option: str, texts: Sequence[str]) -> Ranges:
    parts = []
    for text in texts:
        try:
            parts.append(parse_ranges(text))
        except ValueError as error:
            raise ValueError(f"{option}: {error}") from None
        if not parts[-1].total:  # such as an unset variable in a script
            raise ValueError(f"{option}: {quoted(text)}: must have an address or range, such as 198.51.100.0/24")
        if option != "--undeny" and text.strip() in _UNSPECIFIED:
            raise ValueError(f"{option}: {quoted(text)}: is no client's address; for all clients, write {text}/0")
    return union(*parts)


def _files(option: str, paths: Sequence[str]) -> list[StoredList]:
    if len(paths) > MAX_LISTS:
        raise ValueError(f"{option}: is given {len(paths)} times, and may be {MAX_LISTS}; join some of the files")
    try:
        return [StoredList(read_list(Path(each), admits=option == "--allow-file")) for each in paths]
    except ValueError as error:
        raise ValueError(f"{option}: {error}") from None


def _limit(texts: Sequence[str]) -> Json:
    fields: Json = {}
    for text in texts:
        if has_padded_group(text) or ((found := _ONE_NUMBER_OR_TWO.search(text)) and len(found[1]) == 1):
            fix = "write a whole number without separators, such as 1500/m, or give --limit once for each limit"
            raise ValueError(f"--limit: {quoted(text)}: the comma may be part of a number; {fix}")
    for text in (word for each in texts for word in tidy(each).split(",") if each != NONE):
        match = _LIMIT.fullmatch(text)
        if match is None or int(match[1]) > MAX_CLIENT_LIMIT:
            rule = f"1 to {MAX_CLIENT_LIMIT} open connections, a rate per s, m or h such as 20/s, or '{NONE}'"
            raise ValueError(f"--limit: {quoted(text)}: must be {rule}")
        name = "rate" if match[2] else "connections"
        if name in fields:
            raise ValueError(f"--limit: {quoted(text)}: give at most one number of connections and one rate")
        fields[name] = f"{match[1]}/{match[2][0]}" if match[2] else int(text)
    return {"connections": None, "rate": None} | fields if NONE in texts else fields


def _inline(option: str, ranges: Ranges, version: int) -> list[str]:
    if len(found := prefixes(ranges, version)) > MAX_ALLOWED:
        text = f"the port would have {len(found):,} prefixes after merging, and may have {MAX_ALLOWED:,}"
        raise ValueError(f"{option}: {text}; give a longer list with {option}-file")
    return found


def _replacing(names: Sequence[str], files: Sequence[StoredList], lists: ByName, version: int) -> list[str]:
    for each in files:
        each.check_replaces(map(ListRef, names), lists, files, [version])
    return list(dict.fromkeys(each.name for each in files))


def _drop_empty(fields: Json) -> Json:
    return {name: value for name, value in fields.items() if value}
