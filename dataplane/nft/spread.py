"""The chains of ``inet bgplb`` that mark each packet of an active-active pool with its client's shard. No I/O.

The shard depends only on the client's address, which fragments and ICMP errors carry too, and on fixed seeds. It is
therefore the same on every edge and after every restart. **The seeds and the order of the tests must never change.**

Shard n takes one in n + 1 of the clients that no higher shard has taken. All shares are then equal, and adding or
removing the last shard moves only that shard's clients.
"""

from collections.abc import Iterator, Mapping, Sequence

from dataplane.nft.matches import address, one_of, port
from dataplane.nft.rules import MANGLE, Json, chain, is_, meta, prefix_of, regular_chains, rules, ruleset_of
from fsm.overlap import aggregate

_BEFORE_RPFILTER, _AFTER_DNAT = -310, 290
_ERRORS = {4: ("icmp", [3, 11, 12]), 6: ("icmpv6", [1, 2, 3, 4])}
_QUOTED_DESTINATION = {4: {"offset": 192, "len": 32}, 6: {"offset": 256, "len": 128}}
"""Where an ICMP error has the destination of the packet that caused it, in bits."""

Rule = list[Json]


def spread_rules(spread: Mapping[str, int], mask: int, tunnels: Sequence[str]) -> str:
    """Render the rules. `spread` has the number of shards by prefix, and `mask` the mark bits for the shard's index.

    Replies are marked too, so that a reverse path check finds the route of their shard.
    """
    groups: dict[tuple[int, int], list[str]] = {}
    for prefix, count in spread.items():
        groups.setdefault((6 if ":" in prefix else 4, count), []).append(prefix)
    names, listed = ["spread_resets"], rules("spread_resets", list(_foreign_resets(tunnels)))
    for (version, count), prefixes in sorted(groups.items()):
        pools, (icmp, types) = one_of([prefix_of(each) for each in aggregate(prefixes)]), _ERRORS[version]
        source, destination = address(version, "saddr"), address(version, "daddr")
        quoted = {"payload": {"base": "th", **_QUOTED_DESTINATION[version]}}
        request, error, reply = (f"spread{count}_{kind}{version}" for kind in ("request", "error", "reply"))
        for name, client in ((request, source), (error, quoted), (reply, destination)):
            names.append(name)
            listed += rules(name, list(_choose_shard(client, count, mask)))
        errors = [is_(destination, pools), is_(port(icmp, "type"), one_of(types)), _goto(error)]
        listed += rules("spread", [errors, [is_(destination, pools), _goto(request)]])
        listed += rules("spread_output", [errors])
        is_reset = is_({"&": [port("tcp", "flags"), "rst"]}, "rst")
        resets = [is_reset, is_(source, pools), {"jump": {"target": reply}}]
        listed += rules("spread_replies", [resets, [*resets[:2], _goto("spread_resets")]])
        listed += rules("spread_replies", [[is_(source, pools), _goto(reply)]])
    hooks = [
        chain("spread_replies", "filter", "prerouting", _BEFORE_RPFILTER),
        chain("spread", "filter", "prerouting", _AFTER_DNAT),
        chain("spread_output", "route", "output", MANGLE),
    ]
    return ruleset_of([*hooks, *regular_chains(*names)], listed)


def _choose_shard(client: Json, count: int, mask: int) -> Iterator[Rule]:
    unmarked = {"&": [meta("mark"), ~mask & 0xFFFFFFFF]}
    for shard in range(count - 1, 0, -1):
        chosen = is_({"jhash": {"mod": shard + 1, "seed": shard, "expr": client}}, 0)
        yield [chosen, _set_mark({"|": [unmarked, shard * (mask & -mask)]}), {"return": None}]
    yield [_set_mark(unmarked)]


def _foreign_resets(tunnels: Sequence[str]) -> Iterator[Rule]:
    """Drop resets for the clients of another gateway. Shard 0 sends them after a moment without these rules."""
    yield [is_({"fib": {"result": "type", "flags": ["daddr"]}}, "local"), {"accept": None}]
    owner = {"fib": {"result": "oifname", "flags": ["saddr", "mark"]}}
    for tunnel in tunnels:
        yield [is_(meta("iifname"), tunnel), is_(owner, tunnel, "!="), {"drop": None}]


def _set_mark(value: Json) -> Json:
    return {"mangle": {"key": meta("mark"), "value": value}}


def _goto(target: str) -> Json:
    return {"goto": {"target": target}}
