"""The options of `bgplb expose` that say who may connect, and their effect on a manifest. Raises ValueError."""

import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from fsm.access import ranges_of, union, without
from fsm.records.address_lists import ADDRESS_BITS, MAX_LISTS, ListRef, Ranges
from fsm.records.forwarding import MAX_ALLOWED, MAX_CLIENT_LIMIT
from orchestrator.config.problems import quoted
from orchestrator.manifests.address_lists import ByName, StoredList, is_from_file
from orchestrator.manifests.addresses import has_padded_group, tidy
from orchestrator.manifests.exposures import ANYONE, parse_allow_list
from orchestrator.manifests.forwarding import ClientLimit, PortMappingSpec
from orchestrator.manifests.list_files import ListFile, parse_file, parse_ranges, prefixes, read_list

NONE = "none"
INHERIT = "inherit"
"""The value of --allow that gives a port the lists of its service's other ports."""
_Values = Sequence[str] | None
_Limits = Mapping[str, int | str | None]
"""Fields of a `ClientLimit`, where None lifts one."""
_NO_LIMITS: _Limits = {"connections": None, "rate": None}
_NOBODY = Ranges.merging(())
_UNSPECIFIED = "0.0.0.0", "::"  # noqa: S104 - not bound
_LIMIT = re.compile(r"([1-9][0-9]{0,8})(?:r?(?:/| per )(s|sec|second|m|min|minute|h|hr|hour))?")
_ONE_NUMBER_OR_TWO = re.compile(r"(?<![0-9])([0-9]{1,3}),([0-9]{3}|5) ?(?:r?/|per )")
"""Open connections and a rate, or a rate with a thousands separator or a decimal comma."""


@dataclass
class ListFiles:
    """Reads each list file once. A relative path begins at `folder`, and a name in `inline` stands for that text."""

    folder: Path = Path()
    inline: Mapping[str, str] = field(default_factory=dict)
    _read: dict[tuple[str, bool], StoredList] = field(default_factory=dict, init=False)

    def read(self, name: str, *, admits: bool) -> StoredList:
        if (name, admits) not in self._read:
            if name in self.inline:
                stored = StoredList(self._parse_inline(name, admits=admits), is_inline=True)
            else:
                stored = StoredList(read_list(self.folder / name, admits=admits))
            self._read[name, admits] = stored
        return self._read[name, admits]

    def _parse_inline(self, name: str, *, admits: bool) -> ListFile:
        try:
            return parse_file(name, self.inline[name].encode(errors="replace"), admits=admits)
        except ValueError as error:
            raise ValueError(f"the list {name}: {error}") from None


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
    is_default: bool = False
    """Likewise, but the port keeps its bans, and is open if no other port of its service has a list."""
    clears_deny: bool = False
    deny: Ranges = field(default_factory=lambda: _NOBODY)
    undeny: Ranges = field(default_factory=lambda: _NOBODY)
    clears_deny_files: bool = False
    deny_files: Sequence[StoredList] = ()
    undeny_files: Sequence[str] = ()
    """The names of files or of lists."""
    limit: _Limits = field(default_factory=dict)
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
        return self.allow is not None and not (self.allow.typed or self.allow.files or self.follows)

    @property
    def follows(self) -> bool:
        """Whether the port gives up its own allow-list for those of its service."""
        return self.inherits or self.is_default

    @property
    def changes_denials(self) -> bool:
        changes_files = self.clears_deny_files or bool(self.deny_files or self.undeny_files)
        return changes_files or self.clears_deny or bool(self.deny.total or self.undeny.total)

    @property
    def changes_lists(self) -> bool:
        return self.allow is not None or self.changes_denials

    def in_place_of(self, *, has_choice: bool, deny: Ranges, deny_lists: Sequence[str]) -> ClientOptions:
        """Return options that also undo earlier ones: the limits, these bans, and with `has_choice` an --allow."""
        given = {each.name for each in self.deny_files}
        options = replace(
            self,
            undeny=union(self.undeny, without(deny, self.deny)),
            undeny_files=[*self.undeny_files, *(name for name in deny_lists if name not in given)],
            limit={**_NO_LIMITS, **self.limit},
        )
        if has_choice and self.allow is None:
            return replace(options, allow=_AllowList((), _NOBODY, ()), is_default=True)
        return options

    def unused_version(self, versions: Collection[int]) -> int | None:
        """Return the IP version, if any, of which --deny has ranges although it is not among `versions`."""
        return next((each for each in ADDRESS_BITS if each not in versions and self.deny.count(each)), None)

    def require_effect(self, versions: Collection[int]) -> None:
        if (unused := self.unused_version(versions)) and self.deny.count(unused) == self.deny.total:
            raise ValueError(f"--deny: has only IPv{unused} ranges, but this command changes no IPv{unused} exposure")

    def applied(self, mapping: PortMappingSpec, lists: ByName) -> PortMappingSpec:
        """Return a copy of a port mapping with these options. `lists` are the folder's."""
        version = 6 if ":" in mapping.to else 4
        if self.allow is not None:
            sources = self.allow.sources(version)
            names = _replacing(mapping.allow_lists or (), self.allow.files, lists, version)
            mapping = mapping.edited(sources=tuple(sources) or None, allow_lists=tuple(names) or None)
        if self.changes_denials:
            names = self._deny_lists(mapping.deny_lists or (), lists, version)
            mapping = mapping.edited(deny_lists=tuple(names) or None)
            before = ranges_of(mapping.deny or ())
            denied = without(union(_NOBODY if self.clears_deny else before, self.deny), self.undeny)
            if denied.bounds[version] != before.bounds[version]:
                mapping = mapping.edited(deny=tuple(_inline("--deny", denied, version)) or None)
        if self.limit:
            limit = (mapping.limit or ClientLimit.model_construct()).edited(**self.limit)
            mapping = mapping.edited(limit=limit if limit.model_fields_set else None)
        return mapping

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


def parse(
    allow: _Values,
    allow_files: _Values,
    deny: _Values,
    undeny: _Values,
    deny_files: _Values,
    limits: _Values,
    undeny_files: _Values = None,
    files: ListFiles | None = None,
) -> ClientOptions:
    """Parse the options' values, and read their files."""
    files = files or ListFiles()
    allow_files = allow_files or ()
    deny_files = deny_files or ()
    deny = deny or ()
    if [*allow_files, *deny_files].count("-") > 1:
        raise ValueError("--allow-file and --deny-file: standard input ('-') can be read only once")
    return ClientOptions(
        allow=_allow_list(allow or (), allow_files, files) if allow or allow_files else None,
        inherits=INHERIT in map(str.strip, allow or ()),
        clears_deny=NONE in deny,
        deny=_ranges("--deny", [each for each in deny if each != NONE]),
        undeny=_ranges("--undeny", undeny or ()),
        clears_deny_files=NONE in deny_files,
        deny_files=_files("--deny-file", [each for each in deny_files if each != NONE], files),
        undeny_files=["stdin" if each == "-" else each for each in undeny_files or ()],
        limit=_limit(limits or ()),
        warnings=[
            f"--limit {found.string} was read as two limits; write a single number without a comma"
            for found in map(_ONE_NUMBER_OR_TWO.search, limits or ())
            if found
        ],
    )


def _allow_list(texts: Sequence[str], paths: Sequence[str], files: ListFiles) -> _AllowList:
    words = [word.strip() for text in texts for word in text.split(",")]
    if keyword := next((word for word in words if word in (ANYONE, INHERIT)), None):
        if paths or len(words) > 1:
            raise ValueError(f"--allow: '{keyword}' must stand alone, without other ranges or --allow-file")
        return _AllowList((), _NOBODY, ())
    if NONE in paths:
        raise ValueError(f"--allow-file: '{NONE}': must be a file; --allow {ANYONE} removes the allow-list")
    return _AllowList(texts, _ranges("--allow", texts), _files("--allow-file", paths, files))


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


def _files(option: str, paths: Sequence[str], files: ListFiles) -> list[StoredList]:
    if len(paths) > MAX_LISTS:
        raise ValueError(f"{option}: is given {len(paths)} times, and may be {MAX_LISTS}; join some of the files")
    try:
        return [files.read(each, admits=option == "--allow-file") for each in paths]
    except ValueError as error:
        raise ValueError(f"{option}: {error}") from None


def _limit(texts: Sequence[str]) -> _Limits:
    fields: dict[str, int | str] = {}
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
    return {**_NO_LIMITS, **fields} if NONE in texts else fields


def _inline(option: str, ranges: Ranges, version: int) -> list[str]:
    if len(found := prefixes(ranges, version)) > MAX_ALLOWED:
        text = f"the port would have {len(found):,} prefixes after merging, and may have {MAX_ALLOWED:,}"
        raise ValueError(f"{option}: {text}; give a longer list with {option}-file")
    return found


def _replacing(names: Sequence[str], files: Sequence[StoredList], lists: ByName, version: int) -> list[str]:
    for each in files:
        each.check_replaces(map(ListRef, names), lists, files, [version])
    return list(dict.fromkeys(each.name for each in files))
