"""Passes TCP packets through a simulated edge: the loaded chains for shards and former owners, policy rules and routes.

It interprets only the expressions that those chains use, and raises on any other.
"""

import re
from dataclasses import dataclass
from functools import lru_cache, reduce
from ipaddress import ip_address
from operator import or_

from dataplane.model import TABLE_MAIN
from dataplane.nft.rules import outline_of
from dataplane.nft.spread import jhash
from fsm.overlap import span

CHAINS = ("kept", "spread")
FLAGS = {"fin": 1, "syn": 2, "rst": 4, "ack": 16}
_ABSENT = object()
"""A field of another protocol. No comparison with it holds."""
_OPERAND = r"""(?: \{[^}]*\} | \([^)]*\) | \S+ )"""
_STATEMENT = re.compile(
    rf"""
      (?P<verdict> accept | drop | return | counter | (?:jump|goto)\ \w+ )
    | (?P<target> meta | ct )\ mark\ set\ (?P=target)\ mark\ &\ (?P<kept> \w+ ) (?: \ \|\ (?P<added> \w+ ) )?
    | (?P<key> jhash\ .+?\ seed\ \d+ | fib\ .+?\ (?:type|oifname|oif) | [io]ifname | @\S+ | \w+\ \w+ )
      (?: \ &\ (?P<mask> {_OPERAND} ) )? (?: \ (?P<operator> == | != | ! ) )? \ (?P<operand> {_OPERAND} )
    """,
    re.VERBOSE,
)


@dataclass
class Entry:
    """A conntrack entry."""

    mark: int = 0
    is_confirmed: bool = False


@dataclass
class Packet:
    saddr: str
    daddr: str
    sport: int
    dport: int
    entry: Entry
    flags: int = FLAGS["ack"]
    direction: str = "original"
    iifname: str = "up0"
    oifname: str = ""
    mark: int = 0


@lru_cache(maxsize=16)
def _parsed(ruleset):
    """Return the base chains' names by hook, in order, and the rules by chain."""
    outline = outline_of(ruleset or "")
    chains = [name for name in outline.hooks if name.startswith(CHAINS)]
    places = {name: re.search(r"hook (\w+) priority (-?\d+)", outline.hooks[name]) for name in chains}
    hooks = {}
    for name in sorted(filter(places.get, chains), key=lambda name: int(places[name][2])):
        hooks.setdefault(places[name][1], []).append(name)
    return hooks, {name: [_statements(rule) for rule in outline.rules[name]] for name in chains}


@lru_cache(maxsize=4096)
def _statements(rule):
    found = list(_STATEMENT.finditer(rule))
    assert " ".join(each[0] for each in found) == rule, rule
    return found


def _number(text):
    """Read a number, or TCP flags."""
    return reduce(or_, (FLAGS.get(each) or int(each, 0) for each in text.strip("()").split(" | ")))


def _contains(prefix, address):
    (version, first, last), (own_version, number, _) = span(prefix), span(address)
    return version == own_version and first <= number <= last


def _is_among(value, operand):
    if operand.startswith("{"):
        return any(_is_among(value, each) for each in operand.strip("{ }").split(", "))
    if isinstance(value, set):
        return operand in value
    if isinstance(value, int):
        first, _, last = operand.partition("-")
        return _number(first) <= value <= _number(last or first)
    return _contains(operand, value) if operand[0].isdigit() else value == operand.strip('"')


class EdgePath:
    """An edge's kernel as it is now."""

    def __init__(self, kernel):
        self._state, (self._hooks, self._rules) = kernel.state, _parsed(kernel.ruleset)

    def request(self, packet):
        """Return the device by which a client's packet leaves, or None."""
        if not self._passes("prerouting", packet):
            return None
        packet.oifname = self._route(packet.daddr, packet.mark)
        return packet.oifname if packet.oifname and self._passes("postrouting", packet) else None

    def passes_reply(self, packet):
        return self._passes("prerouting", packet)

    def _route(self, address, mark):
        marked = (x for x in self._state.rules if x.family == "ipv4" and x.fwmark and mark & x.fwmask == x.fwmark)
        for table in (*(rule.table for rule in sorted(marked, key=lambda rule: rule.priority)), TABLE_MAIN):
            routes = [x for x in self._state.routes if x.table == table and x.device and _contains(x.prefix, address)]
            if routes:
                return max(routes, key=lambda route: int(route.prefix.partition("/")[2])).device
        return None

    def _passes(self, hook, packet):
        return all(self._run(chain, packet) != "drop" for chain in self._hooks.get(hook, ()))

    def _run(self, chain, packet):
        """Return "accept" or "drop", or None at the end of the chain."""
        for rule in self._rules.get(chain, ()):
            for statement in rule:
                if statement["key"]:
                    if not self._matches(statement, packet):
                        break
                elif statement["target"]:
                    marked = packet.entry if statement["target"] == "ct" else packet
                    marked.mark = marked.mark & _number(statement["kept"]) | _number(statement["added"] or "0")
                else:
                    kind, _, target = statement["verdict"].partition(" ")
                    if target and ((verdict := self._run(target, packet)) or kind == "goto"):
                        return verdict
                    if kind in ("accept", "drop", "return"):
                        return None if kind == "return" else kind
        return None

    def _matches(self, match, packet):
        if (value := self._value(match["key"], packet)) is _ABSENT:
            return False
        if match["mask"]:
            value &= _number(match["mask"])
        elif match["key"] == "tcp flags":  # without a mask, nft tests for any of them
            return bool(value & _number(match["operand"]))
        return _is_among(value, match["operand"]) == (match["operator"] in (None, "=="))

    def _value(self, key, packet):
        match key.split():
            case ["ip" | "tcp", name] | ["meta", "mark" as name] | ["iifname" | "oifname" as name]:
                return getattr(packet, name)
            case ["ip6" | "udp" | "icmp" | "icmpv6", _]:
                return _ABSENT
            case [raw] if raw.startswith("@th,"):
                return _ABSENT
            case ["meta", "l4proto"]:
                return "tcp"
            case ["ct", name]:
                status = {"confirmed", "seen-reply", "assured"} if packet.entry.is_confirmed else {"new"}
                fields = {"mark": packet.entry.mark, "direction": packet.direction, "status": status, "state": status}
                return fields[name]
            case ["jhash", *field, "mod", modulus, "seed", seed]:
                if (address := self._value(" ".join(field), packet)) is _ABSENT:
                    return _ABSENT
                return jhash(ip_address(address).packed, int(seed)) * int(modulus) >> 32
            case ["fib", _, "type"]:
                return "unicast"
            case ["fib", "saddr", ".", "mark", "oifname"]:
                return self._route(packet.saddr, packet.mark)
        raise NotImplementedError(key)
