"""The chains of ``inet bgplb`` that mark each packet of an active-active pool with its client's shard. No I/O.

The shard depends only on the client's address, which fragments and ICMP errors carry too, and on fixed seeds. It is
therefore the same on every edge and after every restart. **The seeds and the order of the tests must never change.**

Shard n takes one in n + 1 of the clients that no higher shard has taken. All shares are then equal, and adding or
removing the last shard moves only that shard's clients.
"""

import struct
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache

from dataplane.nft.matches import (
    family,
    set_bits,
)
from dataplane.nft.rules import Chain, base_chain, ruleset_of
from dataplane.nft.syntax import addresses, one_of, quoted
from fsm.numbers import Priority
from fsm.overlap import aggregate

REPLY_MARKS = "spread_replies"
"""The chain that marks replies first. An earlier rule in it can exempt a packet from the check of resets."""
ICMP_ERRORS = {"ip": ("icmp", [3, 11, 12]), "ip6": ("icmpv6", [1, 2, 3, 4])}
_QUOTED_DESTINATION = {"ip": "@th,192,32", "ip6": "@th,256,128"}
"""Where an ICMP error has the destination of the packet that caused it, in bits."""


def spread_rules(spread: Mapping[str, int], mask: int, tunnels: Sequence[str]) -> str:
    """Render the rules. `spread` has the number of shards by prefix, and `mask` the mark bits for the shard's index.

    Replies are marked too, so that a reverse path check finds the route of their shard. That happens again after the
    mangle chains, where Tailscale and wg-quick overwrite the whole mark with the connection's.
    """
    groups: dict[tuple[int, int], list[str]] = {}
    for prefix, count in spread.items():
        groups.setdefault((6 if ":" in prefix else 4, count), []).append(prefix)
    hooks = {
        REPLY_MARKS: ("filter", "prerouting", Priority.SHARD_REPLIES),
        "spread_replies_again": ("filter", "prerouting", Priority.MARKS),
        "spread": ("filter", "prerouting", Priority.SHARD_REQUESTS),
        "spread_output": ("route", "output", Priority.MARKS),
    }
    chains = {"spread_resets": list(_foreign_resets(tunnels))}
    for (version, count), prefixes in sorted(groups.items()):
        for name, listed in _chains(version, count, prefixes, mask).items():
            chains.setdefault(name, []).extend(listed)
    return ruleset_of(
        *(base_chain(name, *hook, chains.get(name, [])) for name, hook in hooks.items()),
        *(Chain(name, chains[name]) for name in sorted(chains.keys() - hooks.keys())),
    )


@lru_cache(maxsize=65536)
def shard_of(client: bytes, count: int) -> int:
    """Return the shard that the rules give to a client's packed address, if its pool has `count` shards."""
    return next((shard for shard in range(count - 1, 0, -1) if jhash(client, shard) * (shard + 1) >> 32 == 0), 0)


def _chains(version: int, count: int, prefixes: Sequence[str], mask: int) -> dict[str, list[str]]:
    """Return the rules, by chain, for the prefixes of one IP version that have `count` shards."""
    ip, pools = family(version), addresses(aggregate(prefixes))
    icmp, types = ICMP_ERRORS[ip]
    to_pool, from_pool = f"{ip} daddr {pools}", f"{ip} saddr {pools}"
    request, error, reply, local = (f"spread{count}_{kind}{version}" for kind in ("request", "error", "reply", "local"))
    errors = f"{to_pool} {icmp} type {one_of(types)} goto {error}"
    resets = f"tcp flags & rst == rst {from_pool} fib daddr type != local goto spread_resets"
    return {
        "spread": [errors, f"{to_pool} goto {request}"],
        "spread_output": [errors],
        REPLY_MARKS: [f"{from_pool} jump {reply}", resets],
        "spread_replies_again": [f"{from_pool} goto {reply}"],
        request: list(_choose_shard(f"{ip} saddr", count, mask)),
        error: list(_choose_shard(_QUOTED_DESTINATION[ip], count, mask)),
        reply: [f"fib daddr type local goto {local}", *_choose_shard(f"{ip} daddr", count, mask)],
        local: list(_shard_of_tunnel(count, mask)),
    }


def _choose_shard(client: str, count: int, mask: int) -> Iterator[str]:
    for shard in range(count - 1, 0, -1):
        yield f"{is_taken_by(shard, client)} {_mark(shard, mask)} return"
    yield _mark(0, mask)


def is_taken_by(shard: int, client: str) -> str:
    """Match the clients that `shard` takes, unless a higher one has. `client` is the field with their address."""
    return f"jhash {client} mod {shard + 1} seed {shard} == 0"


def _shard_of_tunnel(count: int, mask: int) -> Iterator[str]:
    """Mark a reply to the edge itself, whose requests are not hashed, with a shard of the gateway that sent it."""
    return (f"{_mark(shard, mask)} fib saddr . mark . iif oif exists return" for shard in range(count))


def _foreign_resets(tunnels: Sequence[str]) -> Iterator[str]:
    """Drop resets for the clients of another gateway. Shard 0 sends them after a moment without these rules."""
    return (f"iifname {tunnel} fib saddr . mark oifname != {tunnel} drop" for tunnel in map(quoted, tunnels))


def _mark(shard: int, mask: int) -> str:
    return set_bits("meta mark", shard * (mask & -mask), mask)


_WORD = 0xFFFFFFFF
_MIX, _FINAL = (4, 6, 8, 16, 19, 4), (14, 11, 25, 16, 4, 14, 24)
"""The rotations of each round."""


def jhash(address: bytes, seed: int) -> int:
    """Hash 4 or 16 bytes to 32 bits, as a little-endian kernel does.

    nftables' `jhash` is Bob Jenkins's public-domain lookup3.
    """
    words = struct.unpack(f"<{len(address) // 4}I", address)
    a = b = c = 0xDEADBEEF + len(address) + seed & _WORD
    if len(words) > 1:
        a, b, c = a + words[0] & _WORD, b + words[1] & _WORD, c + words[2] & _WORD
        for bits in _MIX:
            a, b, c = b, c + b & _WORD, (a - c & _WORD) ^ _rotated(c, bits)
    a = a + words[-1] & _WORD
    for bits in _FINAL:
        a, b, c = b, (c ^ b) - _rotated(b, bits) & _WORD, a
    return b


def _rotated(word: int, bits: int) -> int:
    return (word << bits | word >> 32 - bits) & _WORD
