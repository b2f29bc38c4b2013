"""Reads lists of addresses as people download or type them. Functions raise ValueError with a message for the user."""

import csv
import json
import os
import re
import shlex
import stat
import sys
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address, summarize_address_range
from pathlib import Path
from typing import Any, NamedTuple

from dataplane.range_text import RANGE_RULE, parse_range
from fsm.records.address_lists import MAX_PACKED_BYTES, MAX_RANGES, Range, Ranges
from fsm.text import MAX_NAMES, name_list, printable
from orchestrator.config.yaml_text import decode
from orchestrator.manifests.addresses import listed_range, typed_ranges

MAX_FILE_BYTES = 8 << 20
IF_COMPLETE = "if it is complete, add the last line '# EOF'"
_LINE_END = re.compile(r"\r\n?")
_COMMENT = re.compile(r"[#;].*")
_COLUMN = re.compile(r';(?<=[0-9a-fA-F:"];)[;"]*?(?="?(\d+\.\d+\.\d+\.\d|[0-9a-fA-F]{4}:))')
"""Semicolons directly between two addresses, quoted or not, come from a spreadsheet, and start no comment."""
_LENGTH_COLUMN = re.compile(r'"?([0-9a-fA-F.:]+)"?;"?/?([89]|[1-9][0-9]{1,2})"?(;.*)?')
"""Likewise between a network and its prefix length, if all rows are like that."""
_ROW = re.compile(r'^[ \t"]*[0-9a-fA-F].*', re.MULTILINE)
_PLACE = re.compile(r"([A-Z]{2}|None)?,([A-Z]{2}-[A-Z0-9]{1,3}|None)?|None", re.IGNORECASE)
"""The country and the region, which follow the prefix in a geofeed (RFC 8805). DigitalOcean writes None if unknown."""
_GEOFEED_HEADER = re.compile("ip[ _]prefix", re.IGNORECASE)
_ADDRESS = re.compile(r"\d\.\d+\.\d+\.\d|[0-9a-fA-F]{4}:")
_END_MARK = re.compile(r"[#;]\s*EOF")
_STATED_COUNT = re.compile(r"^# Entries +: (\d{1,9}) (?:subnets|unique IPs)", re.MULTILINE)
"""In the header of FireHOL's lists."""


@dataclass(frozen=True)
class ListFile:
    source: str
    """The file's name, for messages."""
    ranges: Ranges
    has_end_mark: bool


def read_list(path: Path, *, admits: bool) -> ListFile:
    """Read a file, or standard input for `-`, and refuse a failed download. `admits`: it is an allow-list."""
    is_stdin = str(path) == "-"
    source = "stdin" if is_stdin else printable(str(path))
    try:
        if is_stdin:
            return parse_file(source, sys.stdin.buffer.read(MAX_FILE_BYTES + 1), admits=admits)
        with path.open("rb") as stream:
            data = stream.read(MAX_FILE_BYTES + 1)
            parsed = parse_file(source, data, admits=admits)
            status = os.fstat(stream.fileno())
        if stat.S_ISREG(status.st_mode) and status.st_size != len(data):
            raise ValueError("is still being written; wait for the download to end")
        return parsed
    except OSError as error:
        raise ValueError(f"{source}: cannot be read: {error.strerror}") from None
    except ValueError as error:
        raise ValueError(f"{source}: {error}") from None


def parse_ranges(text: str) -> Ranges:
    """Parse and merge entries that lines, commas or spaces separate. There may be none."""
    if len(text.splitlines()) == 1:  # a typed 'A; B' must not lose B as a comment
        text = text.replace(";", ",")
    return _within_limits(Ranges.merging(_entries(_LINE_END.sub("\n", text), typed_ranges)))


def prefixes(ranges: Ranges, version: int) -> list[str]:
    """Return the fewest prefixes that cover the ranges of one IP version, for a mapping's `sources` or `deny`."""
    address = IPv4Address if version == 4 else IPv6Address
    parts = (summarize_address_range(address(first), address(last)) for first, last in ranges.of_version(version))
    return [str(prefix) for part in parts for prefix in part]


def parse_file(source: str, data: bytes, *, admits: bool) -> ListFile:
    """Parse a list in any format that `read_list` takes."""
    if not (text := _text(data)).lstrip().startswith(("{", "[")):
        return parse_list(source, data)
    if has_end_mark := _has_end_mark(text):
        text = text.rstrip().rpartition("\n")[0]
    entries = json_entries(text, source, admits=admits)
    if not (entries or has_end_mark):
        raise ValueError(f"has no address, as after a failed download; {IF_COMPLETE}")
    return ListFile(source, _within_limits(Ranges.merging(entries)), has_end_mark)


def parse_list(source: str, data: bytes) -> ListFile:
    """Parse a list with one range on each line. Unlike `read_list`, it leaves `source` out of its errors."""
    text = _text(data)
    if text.lstrip().startswith("<"):
        raise ValueError("is a web page; download the list itself, as plain text, CSV or JSON")
    if ";" in text and _has_length_column(text):
        raise ValueError("has prefix lengths after ';', which starts a comment; write them as in 203.0.113.0/24")
    entries = _entries(text, _listed, is_file=True)
    ranges = _within_limits(Ranges.merging(entries))
    has_end_mark = _has_end_mark(text)
    if not has_end_mark and (sign := _missing_entries(text, len(entries))):
        raise ValueError(f"{sign}, as after a failed download; {IF_COMPLETE}")
    return ListFile(source, ranges, has_end_mark)


def _text(data: bytes) -> str:
    if data.startswith((b"\x1f\x8b", b"PK\x03\x04")):
        raise ValueError("is compressed; unpack it first")
    if len(data) > MAX_FILE_BYTES:
        size = f"is larger than {MAX_FILE_BYTES >> 20} MiB, with at least {len(data.splitlines()):,} lines"
        raise ValueError(f"{size}; a list may have {MAX_RANGES:,} ranges")
    # Comments may be in any encoding, and joined files have a byte order mark each.
    return _LINE_END.sub("\n", decode(data, errors="replace").replace("\ufeff", ""))


def _has_length_column(text: str) -> bool:
    """Whether each row is NETWORK;LENGTH, and reading the length as a comment would lose addresses."""
    loses_addresses = False
    for row in _ROW.finditer(text):
        if not (columns := _LENGTH_COLUMN.fullmatch(row[0].strip())):
            return False
        try:
            _, first, last = parse_range(f"{columns[1]}/{columns[2]}")
        except ValueError:
            return False
        loses_addresses |= first != last
    return loses_addresses


def _has_end_mark(text: str) -> bool:
    return _END_MARK.fullmatch(text.rstrip().rpartition("\n")[2].strip()) is not None


def _missing_entries(text: str, count: int) -> str:
    if not count:
        return "has no address"
    stated = sum(map(int, _STATED_COUNT.findall(text)))
    return f"has {count:,} of the {stated:,} entries that its header states" if count < stated else ""


def _entries(text: str, split: Callable[[str], list[str]], *, is_file: bool = False) -> list[Range]:
    """`split` returns the entries of a line, or raises ValueError with what is allowed."""
    if ";" in text:
        text = _COLUMN.sub(",", text)
    lines = _COMMENT.sub("", text).split("\n")
    entries: list[Range] = []
    # Equal lines are parsed once: a file may have millions of empty ones.
    for line, repeats in Counter(lines).items():
        word = line.strip()
        if is_file:
            try:  # nearly all lines of a long list are plain
                entries += [parse_range(word)] * repeats
                continue
            except ValueError:
                pass
        try:
            for word in split(line.strip()):
                entries += [parse_range(word)] * repeats
        except ValueError as error:
            place = f"line {lines.index(line) + 1}: " if len(lines) > 1 else ""
            raise ValueError(f"{place}{printable(word, 90)!r} must be {error}") from None
    return entries


def _listed(line: str) -> list[str]:
    """Return the entry of a file's line, if it has one."""
    columns = _columns(line)
    if not any(columns) or _GEOFEED_HEADER.fullmatch(columns[0]):
        return []
    if _is_geofeed(columns):
        columns = columns[:1]
    elif line.count('"') % 2:
        raise ValueError("closed with a second quote")
    words = listed_range(" ".join(columns)).replace(",", " ").split()
    if len(words) > 1:  # two columns may be FIRST,LAST or an address and its netmask
        raise ValueError(f"just {RANGE_RULE}; {MANUAL} shows how to select a column")
    return words


def _columns(line: str) -> list[str]:
    """Each line gets a reader of its own, so that a stray quote cannot hide the lines after it."""
    try:
        return [each.strip() for each in next(csv.reader([line.replace("\t", ",")], skipinitialspace=True))]
    except csv.Error:  # a field of over 128 KiB
        raise ValueError(RANGE_RULE) from None


def _is_geofeed(columns: Sequence[str]) -> bool:
    has_place = any(columns[1:]) and _PLACE.fullmatch(",".join(columns[1:3])) is not None
    return has_place and bool(columns[0]) and not any(map(_ADDRESS.search, columns[3:]))


def _within_limits(ranges: Ranges) -> Ranges:
    if ranges.total > MAX_RANGES:
        raise ValueError(f"has {ranges.total:,} ranges after merging; a list may have {MAX_RANGES:,}")
    if (size := len(ranges.packed.data)) > MAX_PACKED_BYTES:
        text = f"its {ranges.total:,} ranges take {size:,} bytes when compressed; a list may take {MAX_PACKED_BYTES:,}"
        raise ValueError(f"{text}, so list IPv6 clients by their /64")
    return ranges


MANUAL = "docs/guides/allow-lists.md#providers-files"
_MAX_DEPTH = 12
_MAX_KEY_CHARS = 80
_JSON_ADDRESS = re.compile(r"[0-9]{1,3}(\.[0-9]{1,3}){3}|[0-9a-fA-F]{4}:[0-9a-fA-F]{0,4}:|[0-9a-fA-F:]{0,39}::")
_SPACE = re.compile(r"\s*")


class _Text(NamedTuple):
    """A string of the document, with the objects around it from the outermost on."""

    value: str
    owners: tuple[dict[str, Any], ...]


@dataclass(frozen=True)
class _Layout:
    paths: str
    """A pattern for the places of the ranges, which are written as jq does. A group in it names the service."""
    service_key: str = ""
    """Otherwise, the field beside or above a range that names its services."""
    select: str = ""
    """The jq filter for the ranges of the service NAME."""
    example: str = ""
    """The service that the advice names, if the file has it."""
    ignored: str = ""
    """A pattern for the places of addresses that are no clients."""

    def services(self, path: str, texts: Sequence[_Text]) -> set[str]:
        if not self.service_key:
            return set(filter(None, found.groups())) if (found := re.fullmatch(self.paths, path)) else set()
        values = (owner[self.service_key] for each in texts for owner in each.owners if self.service_key in owner)
        return {str(name) for value in values for name in (value if isinstance(value, list) else [value])}


_AWS = _Layout(
    r"\.prefixes\[]\.ip_prefix|\.ipv6_prefixes\[]\.ipv6_prefix",
    "service",
    "(.prefixes + .ipv6_prefixes)[] | select(.service == NAME) | .ip_prefix // .ipv6_prefix",
    "CLOUDFRONT_ORIGIN_FACING",
)
_AZURE = _Layout(
    r"\.values\[]\.properties\.addressPrefixes\[]",
    "name",
    ".values[] | select(.name == NAME) | .properties.addressPrefixes[]",
    "AzureFrontDoor.Backend",
)
_GOOGLE = _Layout(
    r"\.prefixes\[]\.ipv[46]Prefix", "service", ".prefixes[] | select(.service == NAME) | .ipv4Prefix // .ipv6Prefix"
)
_ORACLE = _Layout(
    r"\.regions\[]\.(?:ipv6_)?cidrs\[]\.cidr",
    "tags",
    ".regions[] | (.cidrs + .ipv6_cidrs)[] | select(.tags | index(NAME)) | .cidr",
)
_CLOUDFLARE = _Layout(r"\.result\.(?:ipv4|ipv6|jdcloud)_cidrs\[]")
_FASTLY = _Layout(r"\.(?:ipv6_)?addresses\[]")
_ZSCALER_HUBS = _Layout(r"\.(?:hubPrefixes|prefixes)\[]")
_ZSCALER_CITY = r'\."[^"]+"\."continent[^"]+"\."city[^"]+"\[]'
_ZSCALER_NODES = _Layout(rf"{_ZSCALER_CITY}\.range|\.svpnIPs\[]", ignored=rf"{_ZSCALER_CITY}\.gre")
_SPAMHAUS = _Layout(r"\.cidr")
_ARRAY = _Layout(r"\.\[]")
_GITHUB = _Layout(r"\.(\w+)\[]", select=".[NAME][]", example="hooks")
_KNOWN_BY_PATHS = _AWS, _AZURE, _GOOGLE, _ORACLE, _CLOUDFLARE, _FASTLY, _ZSCALER_HUBS, _ZSCALER_NODES, _ARRAY


def json_entries(text: str, source: str, *, admits: bool) -> list[Range]:
    """Return all ranges of a file. An allow-list (`admits`) must not mix services, since anyone can rent some.

    Only known layouts are read: any other document, such as an API's error, may hold addresses that are no list of
    clients.
    """
    documents = _documents(text)
    places: dict[str, list[_Text]] = {}
    for document in documents:
        _collect(document, "", (), places)
    places = {path: texts for path, texts in places.items() if any(_JSON_ADDRESS.match(each.value) for each in texts)}
    if not places:
        if documents == [[]]:
            return []
        raise ValueError(f"is JSON without a list of addresses, as after a failed download: {printable(text, 90)}")
    layout = next((each for each in _candidates(documents) if all(_fits(each, path) for path in places)), None)
    if layout is None:
        found = f"is JSON of an unknown layout, with addresses at {printable(name_list(places), 300)}"
        raise ValueError(_advice(found, ", ".join(sorted(places)[:MAX_NAMES]), source, admits=admits))
    places = {path: texts for path, texts in places.items() if re.fullmatch(layout.paths, path)}
    services: Collection[str] = (
        {name for path, texts in places.items() for name in layout.services(path, texts)} if admits else ()
    )
    if len(services) > 1:
        name = json.dumps(layout.example if layout.example in services else min(services))
        found = f"has the ranges of {len(services):,} services ({printable(name_list(services), 300)})"
        raise ValueError(_advice(found, layout.select.replace("NAME", name), source, admits=admits))
    if layout is _SPAMHAUS and not _has_field(documents[-1], "type"):
        raise ValueError("lacks its last line, the metadata, as after a failed download")
    return [_range(path, each.value) for path, texts in places.items() for each in texts]


def _documents(text: str) -> list[Any]:
    """Parse one document, or several in a row."""
    decoder = json.JSONDecoder(object_pairs_hook=_object)
    documents = []
    text = text.rstrip()
    end = 0
    try:
        while end < len(text):
            document, end = decoder.raw_decode(text, _SPACE.match(text, end).end())  # type: ignore[union-attr]
            documents.append(document)
    except json.JSONDecodeError as error:
        raise ValueError(f"line {error.lineno}: is invalid JSON, as after a failed download: {error.msg}") from None
    except RecursionError:
        raise ValueError(f"is JSON with more than {_MAX_DEPTH} levels") from None
    return documents


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(fields := dict(pairs)) < len(pairs):
        raise ValueError("is JSON that repeats a key in one object, which would hide the first value")
    return fields


def _collect(value: Any, path: str, owners: tuple[dict[str, Any], ...], places: dict[str, list[_Text]]) -> None:
    if isinstance(value, str):
        places.setdefault(path, []).append(_Text(value.strip(), owners))
    elif len(owners) > _MAX_DEPTH or path.endswith("[]" * _MAX_DEPTH):
        raise ValueError(f"is JSON with more than {_MAX_DEPTH} levels")
    elif isinstance(value, list):
        path = f"{path or '.'}[]"
        for each in value:
            _collect(each, path, owners, places)
    elif isinstance(value, dict):
        owners = (*owners, value)
        for key, each in value.items():
            step = key[:_MAX_KEY_CHARS]
            _collect(
                each, f"{path}.{step if step.isascii() and step.isidentifier() else json.dumps(step)}", owners, places
            )


def _candidates(documents: Sequence[Any]) -> Iterator[_Layout]:
    yield from _KNOWN_BY_PATHS
    if _has_field(documents[0], "hooks"):
        yield _GITHUB
    if _has_field(documents[0], "sblid"):
        yield _SPAMHAUS


def _has_field(document: Any, key: str) -> bool:
    return isinstance(document, dict) and key in document


def _fits(layout: _Layout, path: str) -> bool:
    return any(re.fullmatch(each, path) for each in (layout.paths, layout.ignored) if each)


def _advice(found: str, jq_filter: str, source: str, *, admits: bool) -> str:
    command = f"jq -r {shlex.quote(jq_filter)} {'FILE' if source == 'stdin' else shlex.quote(source)}"
    option = "--allow-file" if admits else "--deny-file"
    return f"{found}; select those that you mean, as {MANUAL} shows:\n    {command} | bgplb expose PORTS {option} -"


def _range(path: str, text: str) -> Range:
    try:
        return parse_range(text)
    except ValueError as error:
        raise ValueError(f"{path}: {printable(text, 90)!r} must be {error}") from None
