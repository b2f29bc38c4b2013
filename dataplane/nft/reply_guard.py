"""Builds the rules of ``inet bgplb`` that keep replies to a tunnel's clients off the home line. No I/O.

Policy rules send the unmarked packets of exposed services to `DEAD_END`; see `orchestrator.agents.node.reply_guard`.

``guard_own``, ``guard_hosts``  select those packets, of the gateway itself and of the hosts behind it
``guard_release``               marks them as keeping their usual route, unless conntrack has lost their connection
``guard_last``                  drops the rest, and replies whose tunnel or policy rule is missing
"""

from collections.abc import Collection, Iterable, Iterator

from dataplane.nft.matches import address, family, one_of, syn
from dataplane.nft.rules import Json, chain, is_, meta, prefix_of, regular_chains, rules, ruleset_of
from fsm._numbers import Priority
from fsm.overlap import aggregate
from fsm.records.outbound import INTERNAL_NETWORKS

DEAD_END = {4: "169.254.77.63", 6: "fe80::77:63"}
"""Next hops that no host has. They are link-local, so a router with proxy ARP must not answer either (RFC 3927)."""
_ACCEPT: Json = {"accept": None}
_DROP: Json = {"drop": None}
_RELEASE: Json = {"goto": {"target": "guard_release"}}


def reply_guard_rules(
    hosts: Collection[str], edge_marks: Collection[int], tunnels: str, mask: int, usual_mark: int
) -> str:
    """Render the rules. `hosts` have exposed services, and `tunnels` is the pattern of the tunnels' names."""
    at_dead_end = [is_({"rt": {"key": "nexthop", "family": family(v)}}, hop) for v, hop in DEAD_END.items()]
    from_hosts = [
        [is_(meta("mark"), 0), is_(address(version, "saddr"), operand), _to_internet(version), _RELEASE]
        for version, operand in _by_version(hosts)
    ]
    release = [
        [_state("invalid"), _ACCEPT],
        [_state("new"), syn("!="), _ACCEPT],
        [{"mangle": {"key": meta("mark"), "value": usual_mark}}],
    ]
    astray = _astray(edge_marks, tunnels, mask)
    return ruleset_of(
        [
            chain("guard_own", "route", "output", Priority.REPLY_GUARD),
            *([chain("guard_hosts", "filter", "prerouting", Priority.REPLY_GUARD)] if from_hosts else []),
            _last_chain(),
            *regular_chains("guard_release"),
        ],
        [
            *rules("guard_own", [[match, _RELEASE] for match in at_dead_end]),
            *rules("guard_hosts", from_hosts),
            *rules("guard_last", [*([match, _DROP] for match in at_dead_end), *astray]),
            *rules("guard_release", release),
        ],
    )


def astray_rules(edge_marks: Collection[int], tunnels: str, mask: int) -> str:
    """Render only the rules for a missing tunnel, for a gateway whose services another program selects."""
    return ruleset_of([_last_chain()], rules("guard_last", _astray(edge_marks, tunnels, mask)))


def _last_chain() -> Json:
    return chain("guard_last", "filter", "postrouting", Priority.GUARDS)


def _astray(edge_marks: Collection[int], tunnels: str, mask: int) -> list[list[Json]]:
    return [
        [
            is_({"ct": {"key": "direction"}}, "reply"),
            is_(meta("oifname"), tunnels, "!="),
            is_({"&": [{"ct": {"key": "mark"}}, mask]}, one_of(sorted(edge_marks))),
            _to_internet(version),
            _DROP,
        ]
        for version in (DEAD_END if edge_marks else ())
    ]


def _state(name: str) -> Json:
    return is_({"ct": {"key": "state"}}, name, "in")


def _to_internet(version: int) -> Json:
    return is_(address(version, "daddr"), dict(_by_version(INTERNAL_NETWORKS))[version], "!=")


def _by_version(prefixes: Iterable[str]) -> Iterator[tuple[int, object]]:
    merged = aggregate(prefixes)
    for version in (4, 6):
        if operands := [prefix_of(each) for each in merged if (":" in each) == (version == 6)]:
            yield version, one_of(operands)
