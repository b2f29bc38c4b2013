"""Writes values in nft's syntax. No I/O.

A string that users or other hosts have a say in enters a rule only through here, unless it was made from a parsed
value. One that could end its token, and so add to the script, raises `InvalidOperand`.
"""

import re
from collections.abc import Iterable
from ipaddress import IPv6Address

from dataplane.errors import DataplaneError

_QUOTABLE = re.compile(r'[^"\s\0]*', re.ASCII)
"""nft has no escape for a quotation mark."""
_ADDRESS = re.compile(r"[0-9a-fA-F.:]+(/[0-9]+)?")
_WITH_PORTS = ("tcp", "udp", "sctp")


class InvalidOperand(DataplaneError):
    def __init__(self, value: str, kind: str) -> None:
        super().__init__(f"nftables rules cannot have {value!r} as {kind}")


def quoted(name: str) -> str:
    """Write an interface's name. A last `*` stands for any ending."""
    if not _QUOTABLE.fullmatch(name):
        raise InvalidOperand(name, "an interface's name")
    return f'"{name}"'


def address(text: str) -> str:
    """Write an IP address, a prefix or a MAC address. A host's prefix becomes its address, which a set can hash."""
    if not _ADDRESS.fullmatch(text):
        raise InvalidOperand(text, "an address")
    if ":" not in text:
        return text.removesuffix("/32")
    if "." in text:  # nft 1.0 cannot read an IPv4-mapped address
        first, slash, length = text.partition("/")
        text = IPv6Address(first).packed.hex(":", 2) + slash + length
    return text.removesuffix("/128")


def transport(protocol: str) -> str:
    """Write a protocol that has ports."""
    if protocol not in _WITH_PORTS:
        raise InvalidOperand(protocol, "a protocol")
    return protocol


def span(first: int, last: int) -> str:
    return str(first) if first == last else f"{first}-{last}"


def one_of(operands: Iterable[str | int]) -> str:
    """Write a set of `operands`, which must not overlap, or the only one."""
    listed = list(map(str, operands))
    return listed[0] if len(listed) == 1 else f"{{ {', '.join(listed)} }}"


def addresses(prefixes: Iterable[str]) -> str:
    return one_of(map(address, prefixes))


def interfaces(names: Iterable[str]) -> str:
    return one_of(map(quoted, sorted(names)))


def rule(*parts: str) -> str:
    """Join matches and statements, of which some may be empty."""
    return " ".join(filter(None, parts))
