"""Builds the names of the protocols and filters that bgplb defines in BIRD.

BIRD 2.0.12 takes symbols of at most 63 characters, [A-Za-z_][A-Za-z0-9_]* unless quoted. Pool names can be as long and
contain `-` and `.`, so they are escaped without collisions: lower case letters and digits stay, `-` becomes `_`, and
any other character becomes `X` and its bytes in hex. A name that is too long is truncated and ends with `H` and an
80-bit digest; `H` appears nowhere else. The prefix `bgplb_` avoids BIRD's keywords (`exp`, `other`).
"""

import hashlib
import re
import string
from functools import lru_cache

MAX_SYMBOL = 63
"""Characters in a BIRD symbol, measured with 2.0.12: 64 are refused as too long."""

PREFIX = "bgplb_"
LOCAL_PREFIX = "local_"
"""The gateway also exports the operator's static protocols whose names have this prefix."""

FABRIC, LOCATOR = f"{PREFIX}fabric", f"{PREFIX}locator"
"""The gateway's BGP session with the fabric router, and the static protocol of its own SRv6 locator."""

_PLAIN = frozenset(string.ascii_lowercase + string.digits)
_DIGEST_CHARS = 20
_SYMBOL = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_QUOTABLE = re.compile(r"[A-Za-z0-9_.:-]+")


@lru_cache(maxsize=8192)
def symbol(kind: str, name: str) -> str:
    """Return the BIRD symbol `bgplb_KIND_NAME`, with NAME escaped. Raises ValueError for an empty name."""
    if not name:
        raise ValueError(f"a {kind} without a name cannot be named in BIRD")
    escaped = "".join(_escape(char) for char in name)
    head = f"{PREFIX}{kind}_"
    if len(head) + len(escaped) <= MAX_SYMBOL:
        return head + escaped
    digest = hashlib.sha256(name.encode()).hexdigest()[:_DIGEST_CHARS]
    available = MAX_SYMBOL - len(head) - len(digest) - 1
    return f"{head}{escaped[:available]}H{digest}"


def pool_protocol(pool: str, version: int) -> str:
    """Name the static protocol for a pool's prefixes of one IP version (4 or 6)."""
    return symbol(_by_version("pool", version), pool)


def shared_protocol(version: int) -> str:
    """Name the static protocol that pools share for one IP version. No pool's name begins with a hyphen."""
    return pool_protocol("-shared", version)


def segment_protocol(pool: str, rank: int = 0) -> str:
    """Name the static protocol for a pool's SRv6 locator. `rank` is the standby rank, or 0 for the owner."""
    return symbol(f"seg{rank}" if rank else "poolseg", pool)


def session_protocol(peer: str) -> str:
    """Return the BIRD protocol name of the BGP session with `peer`, a gateway or an edge."""
    return symbol("bgp", peer)


def import_filter(peer: str, version: int) -> str:
    """Return the name of the edge's BIRD import filter for one gateway and IP version."""
    return symbol(_by_version("in", version), peer)


def probe_protocol(version: int) -> str:
    """Return the name of the static protocol that holds a gateway's probe addresses of one IP version."""
    return PREFIX + _by_version("probe", version)


def signal_protocol(version: int) -> str:
    """Return the name of the kernel protocol that exports BGP routes to the table that the edge agent monitors."""
    return PREFIX + _by_version("signal", version)


def reference(name: str) -> str:
    """Return a protocol name for use in a BIRD command, quoted if necessary. Raises ValueError if it is invalid."""
    if _SYMBOL.fullmatch(name):
        return name
    if _QUOTABLE.fullmatch(name):
        return f"'{name}'"
    raise ValueError(f"not the name of a BIRD protocol: {name!r}")


def _by_version(kind: str, version: int) -> str:
    if version not in (4, 6):
        raise ValueError(f"IP version must be 4 or 6, not {version}")
    return kind if version == 4 else f"{kind}6"


def _escape(char: str) -> str:
    if char in _PLAIN:
        return char
    if char == "-":
        return "_"
    return "".join(f"X{byte:02x}" for byte in char.encode())
