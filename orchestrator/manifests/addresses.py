"""Reads networks and ranges as people write them, and validates a pool's address entries. No I/O.

An entry is a CIDR prefix, a single address, or a range in MetalLB's FIRST-LAST form. etcd holds only prefixes,
so a range is stored as the fewest prefixes that cover it.

A spelling with two plausible meanings raises ValueError with what is allowed, to follow the words "must be".
"""

import re
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from ipaddress import IPv4Network, ip_address, ip_network, summarize_address_range
from itertools import pairwise
from typing import Annotated

from fsm.overlap import Span, span
from orchestrator.manifests.fields import Check, cel_message, is_subnet, network, prefix

MAX_ENTRY_LENGTH = 81
"""Two full IPv6 addresses around ' - '."""
POOL_LENGTHS = {4: (16, 32), 6: (32, 128)}
PREFIX_RULE = (
    "an IPv4 prefix of /16 to /32 or an IPv6 prefix of /32 to /128 without host bits, such as 192.0.2.0/26 or "
    "2001:db8:2::/64"
)
ENTRY_RULE = f"{PREFIX_RULE}, a single address, or a range such as 192.0.2.10-192.0.2.20"
RANGE_RULE = "a range of two full addresses of one IP version, the lower one first, such as 192.0.2.10-192.0.2.20"

UNROUTABLE = {
    "0.0.0.0/8": "this network",
    "127.0.0.0/8": "loopback",
    "224.0.0.0/4": "multicast",
    "::/32": "unspecified, loopback and IPv4-mapped",
    "fe80::/10": "link-local",
    "ff00::/8": "multicast",
}
INTERNAL_ONLY = {"169.254.0.0/16": "link-local", "240.0.0.0/4": "reserved"}
"""Usable inside tunnels, but not for addresses that clients connect to."""


@lru_cache(maxsize=4096)
def prefixes_of(entry: str) -> tuple[str, ...]:
    """Convert a validated prefix, single address or FIRST-LAST range to the CIDR prefixes that cover it exactly."""
    if "/" in entry:
        return (entry,)
    first, _, last = entry.partition("-")
    return tuple(map(str, summarize_address_range(ip_address(first), ip_address(last or first))))


def entry_span(entry: str) -> Span:
    """Parse a prefix, single address or FIRST-LAST range as leniently as MetalLB does. Raises ValueError.

    It ignores spaces, and the host bits of a prefix.
    """
    if "-" not in entry:
        return span(str(ip_network(entry.strip(), strict=False)))
    first, last = _range(entry).split("-")
    return (*span(first)[:2], span(last)[2])


def cel_range_bounds(entry: str) -> tuple[str, str]:
    """Return CEL expressions for the first and last address of the FIRST-LAST range in the CEL variable `entry`.

    They avoid split(), because the Kubernetes API server cannot bound its cost.
    """
    return f"{entry}.substring(0, {entry}.indexOf('-')).trim()", f"{entry}.substring({entry}.indexOf('-') + 1).trim()"


def _cel_ipv4_number(address: str) -> str:
    return " + ".join(f"int({address}.split('.')[{index}]) * {256 ** (3 - index)}" for index in range(4))


def _range(text: str) -> str:
    try:
        first, last = (ip_address(end.strip()) for end in text.split("-"))
    except ValueError:
        raise ValueError(RANGE_RULE) from None
    if "%" in text or first.version != last.version or int(first) > int(last):
        raise ValueError(RANGE_RULE)
    return f"{first}-{last}"


def _entry() -> Check:
    """Build the validator for an item of a pool's address list: a prefix, a single address or a FIRST-LAST range.

    CEL cannot compare IPv6 addresses, so only the Python check finds a reversed IPv6 range.
    """
    cidr = prefix(ENTRY_RULE, POOL_LENGTHS)

    def check(text: str) -> str:
        if "-" in text:
            text = _range(text)
            for each in prefixes_of(text):
                cidr.check(each)
            return text
        if "/" in text:
            return str(cidr.check(text))
        return str(network(f"{text}/{128 if ':' in text else 32}", ENTRY_RULE).network_address)

    first, last = cel_range_bounds("self")
    is_range = (
        f"isIP({first}) && isIP({last}) && ip({first}).family() == ip({last}).family() && "
        f"(self.contains(':') || {_cel_ipv4_number(first)} <= {_cel_ipv4_number(last)})"
    )
    rule = f"self.contains('-') ? ({is_range}) : (isIP(self) || ({cidr.rule}))"
    message = f"self.contains('-') ? {cel_message(RANGE_RULE)} : {cidr.expression}"
    return Check(check, rule, ENTRY_RULE, message, MAX_ENTRY_LENGTH)


def _outside(blocks: Mapping[str, str]) -> Check:
    """Build a validator that rejects a prefix, address or range within `blocks`, a map of reserved prefix to purpose.

    For a range, the CEL rule checks only the first address.
    """
    messages = {ip_network(block): f"routable, but {block} is not ({use})" for block, use in blocks.items()}

    def check(text: str) -> str:
        for net in map(ip_network, prefixes_of(text)):
            for block, message in messages.items():
                if is_subnet(net, block):
                    raise ValueError(message)
        return text

    start = "self.find('^[^- ]*')"
    inside = {
        block: f"(isCIDR(self) ? cidr('{block}').containsCIDR(self) : "
        f"isIP({start}) && cidr('{block}').containsIP({start}))"
        for block in messages
    }
    choices = "".join(f"{inside[block]} ? {cel_message(message)} : " for block, message in messages.items())
    return Check(check, f"!({' || '.join(inside.values())})", "routable", choices + cel_message("routable"))


ROUTABLE = _outside(UNROUTABLE)
ENTRY = _entry()
Entry = Annotated[str, ENTRY]
PoolEntry = Annotated[Entry, _outside(UNROUTABLE | INTERNAL_ONLY)]


_MARKS = {
    **dict.fromkeys([*range(0x2010, 0x2016), 0x2212], "-"),  # the dashes of word processors and web pages
    **dict.fromkeys([*range(0x200B, 0x2010), *range(0x202A, 0x202F), 0x2060, 0xFEFF]),  # invisible
}
_QUAD = r"[0-9]{1,3}(?:\.[0-9]{1,3}){3}"
_START = r"(?<![^ ,])"
_END = r"(?![^ ,])"
_SLASH_MASK = re.compile(rf"{_START}({_QUAD})(?:/| (?:net)?mask )({_QUAD}){_END}")
_SHORT_END = re.compile(rf"{_START}((?:[0-9]{{1,3}}\.){{3}})([0-9]{{1,3}})-([0-9]{{1,3}}){_END}")
_STARS = re.compile(rf"{_START}(?:[0-9]{{1,3}}\.){{1,3}}\*(?:\.\*){{0,2}}{_END}")
_NO_BITS, _ALL_BITS = "0.0.0.0", "255.255.255.255"  # noqa: S104 - masks


def tidy(text: str) -> str:
    """Return one line with plain dashes, and without spaces around a dash, a slash or a comma."""
    return re.sub(" ?([-/,]) ?", r"\1", " ".join(text.translate(_MARKS).split()))


def listed_range(text: str) -> str:
    """Rewrite a line of a file. Short forms stay invalid there, because a cut-off line looks like one."""
    return _SLASH_MASK.sub(lambda found: _prefix(*found.groups()), tidy(text))


def typed_ranges(text: str) -> list[str]:
    """Split a typed line at commas and spaces, and rewrite masks, 192.0.2.10-20 and 192.0.2.* in it."""
    text = _STARS.sub(_starred, _SHORT_END.sub(r"\1\2-\1\3", listed_range(text)))
    entries = []
    for part in text.split(","):
        words: list[str] = []
        for word in part.split():
            if words and re.fullmatch(_QUAD, words[-1]) and _length(word) is not None:
                words[-1] = _prefix(words[-1], word)
            else:
                words.append(word)
        entries += words
    for previous, entry in pairwise(["", *entries]):
        follows_client = bool(previous) and not previous.startswith("0.")
        is_inverse = follows_client and entry.startswith("0.") and _length(entry) not in (None, 0)
        if is_inverse or (entry != _ALL_BITS and re.fullmatch(r"255(\.[0-9]{1,3}){3}", entry)):
            raise ValueError(f"written with a prefix length, such as 203.0.113.0/24; {entry} looks like a netmask")
    return entries


def typed_range(text: str) -> str:
    """The same for an argument that takes one range. Several are left for its parser to refuse."""
    return " ".join(typed_ranges(text))


def has_padded_group(text: str) -> bool:
    """Whether a list of numbers has a part such as 8,080, which only a thousands separator explains."""
    return re.search(r"(?<![0-9])[0-9]{1,3},0[0-9]{2}(?![0-9])", text) is not None


def _length(mask: str) -> int | None:
    """Return the prefix length of a netmask, or of its inverse as routers' access lists have it."""
    with suppress(ValueError):
        if "." in mask:
            return IPv4Network(f"{_NO_BITS}/{mask}").prefixlen
    return None


def _prefix(address: str, mask: str) -> str:
    if (length := _length(mask)) is None:
        raise ValueError("written with a valid netmask or a prefix length, such as 203.0.113.0/24")
    if mask == _NO_BITS or (address, mask) == (_NO_BITS, _ALL_BITS):
        raise ValueError(f"written with /0 or /32, because the mask {mask} can mean either")
    return f"{address}/{length}"


def _starred(found: re.Match[str]) -> str:
    text = found[0]
    return f"{text.replace('*', '0')}/{32 - 8 * text.count('*')}" if text.count(".") == 3 else text
