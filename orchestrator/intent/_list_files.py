"""Reads lists of addresses as people download or type them. Functions raise ValueError with a message for the user."""

import os
import re
import stat
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address, summarize_address_range
from pathlib import Path

from dataplane._range_text import RANGE_RULE, parse_range
from fsm.records._address_lists import MAX_PACKED_BYTES, MAX_RANGES, Range, Ranges
from fsm.text import printable
from orchestrator.config.yaml_text import decode

MAX_FILE_BYTES = 8 << 20
TYPED_LINES = 100
"""A longer list was written by a program."""
IF_COMPLETE = "if it is complete, add the last line '# EOF'"
_LINE_END = re.compile(r"\r\n?")
_COMMENT = re.compile(r"[#;].*")
_COLUMN = re.compile(r";(?<=[0-9a-fA-F:];)(?=\d+\.\d+\.\d+\.\d|[0-9a-fA-F]{4}:)")
"""A semicolon directly between two addresses comes from a spreadsheet, and starts no comment."""
_END_MARK = re.compile(r"[#;]\s*EOF")
_CUT_LENGTH = re.compile(r"(?!224\.)[\d.]+/[1-3]|[23][0-9a-fA-F:]*/([1-9]|1[0-2])")
"""A prefix that would cover much of the internet. Lists of reserved ranges do end with 224.0.0.0/3 or ff00::/8."""
_BLOCK_BYTES = 4096
"""A buffered writer, or a full disk, leaves a multiple of this."""
_STATED_COUNT = re.compile(r"^# Entries +: (\d{1,9}) (?:subnets|unique IPs)", re.MULTILINE)
"""In the header of FireHOL's lists."""


@dataclass(frozen=True)
class ListFile:
    source: str
    """The file's name, for messages."""
    ranges: Ranges
    has_end_mark: bool


def read_list(path: Path) -> ListFile:
    """Read a file, or standard input for `-`. Refuses one that looks like a failed download."""
    is_stdin = str(path) == "-"
    source = "stdin" if is_stdin else printable(str(path))
    try:
        if is_stdin:
            return parse_list(source, sys.stdin.buffer.read(MAX_FILE_BYTES + 1))
        with path.open("rb") as stream:
            data = stream.read(MAX_FILE_BYTES + 1)
            parsed = parse_list(source, data)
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
    return _within_limits(Ranges.merging(_entries(_LINE_END.sub("\n", text))))


def prefixes(ranges: Ranges, version: int) -> list[str]:
    """Return the fewest prefixes that cover the ranges of one IP version, for a mapping's `sources` or `deny`."""
    address = IPv4Address if version == 4 else IPv6Address
    parts = (summarize_address_range(address(first), address(last)) for first, last in ranges.of_version(version))
    return [str(prefix) for part in parts for prefix in part]


def parse_list(source: str, data: bytes) -> ListFile:
    """Parse a file's content. Unlike `read_list`, it leaves `source` out of its errors."""
    if data.startswith((b"\x1f\x8b", b"PK\x03\x04")):
        raise ValueError("is compressed; unpack it first")
    if len(data) > MAX_FILE_BYTES:
        size = f"is larger than {MAX_FILE_BYTES >> 20} MiB, with at least {len(data.splitlines()):,} lines"
        raise ValueError(f"{size}; a list may have {MAX_RANGES:,} ranges")
    # Comments may be in any encoding, and joined files have a byte order mark each.
    text = _LINE_END.sub("\n", decode(data, errors="replace").replace("\ufeff", ""))
    if text.lstrip().startswith(("<", "{", "[")):
        raise ValueError("is a web page or JSON; download the list as plain text, with one range on each line")
    entries = list(_entries(text, one_per_line=True))
    ranges = _within_limits(Ranges.merging(entries))
    has_end_mark = _END_MARK.fullmatch(text.rstrip().rpartition("\n")[2].strip()) is not None
    if not has_end_mark and (sign := _sign_of_truncation(text, entries, len(data))):
        raise ValueError(f"{sign}, as after a failed download; {IF_COMPLETE}")
    return ListFile(source, ranges, has_end_mark)


def _sign_of_truncation(text: str, entries: Sequence[Range], size: int) -> str:
    if not entries:
        return "has no address"
    before, _, last_line = text.rpartition("\n")
    if last_line.strip() and (size % _BLOCK_BYTES == 0 or _looks_cut(last_line.lstrip(), before, entries)):
        return f"ends within the line {printable(last_line, 60)!r}"
    stated = sum(map(int, _STATED_COUNT.findall(text)))
    return f"has {len(entries):,} of the {stated:,} entries that its header states" if len(entries) < stated else ""


def _looks_cut(last_line: str, before: str, entries: Sequence[Range]) -> bool:
    """Whether a valid last line without a line end seems to be the start of a longer one."""
    if _CUT_LENGTH.fullmatch(last_line):
        return True
    if len(entries) <= TYPED_LINES or not re.fullmatch("[0-9a-fA-F:.]+", last_line):
        return False
    *others, last = entries
    lacks_length = _COMMENT.sub("", before).count("/") == len(others)
    lacks_digit = last < others[-1] and last[1] >> 8 == others[-1][1] >> 8 and others == sorted(others)
    return lacks_length or lacks_digit


def _entries(text: str, *, one_per_line: bool = False) -> Iterator[Range]:
    if ";" in text:
        text = _COLUMN.sub(",", text)
    for number, line in enumerate(_COMMENT.sub("", text).split("\n"), 1):
        words = line.replace(",", " ").split()
        if len(words) > 1:
            words = " ".join(words).replace(" - ", "-").split()
        if one_per_line and len(words) > 1:  # two columns may be FIRST,LAST or an address and its netmask
            raise ValueError(f"line {number}: {printable(line.strip(), 90)!r} must be just {RANGE_RULE}")
        for word in words:
            try:
                yield parse_range(word)
            except ValueError as error:
                place = f"line {number}: " if "\n" in text else ""
                raise ValueError(f"{place}{printable(word, 90)!r} must be {error}") from None


def _within_limits(ranges: Ranges) -> Ranges:
    if ranges.total > MAX_RANGES:
        raise ValueError(f"has {ranges.total:,} ranges after merging; a list may have {MAX_RANGES:,}")
    if (size := len(ranges.packed.data)) > MAX_PACKED_BYTES:
        text = f"its {ranges.total:,} ranges take {size:,} bytes when compressed; a list may take {MAX_PACKED_BYTES:,}"
        raise ValueError(f"{text}, so list IPv6 clients by their /64")
    return ranges
