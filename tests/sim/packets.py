"""Passes TCP packets through a simulated edge: the loaded chains for shards and former owners, policy rules and routes.

It interprets only the expressions that those chains use, and raises on any other.
"""

from dataclasses import dataclass
from functools import lru_cache, reduce
from ipaddress import ip_address
from operator import and_, or_
from socket import IPPROTO_TCP

from dataplane.model import TABLE_MAIN
from dataplane.nft.rules import parts_of
from dataplane.nft.spread import jhash
from fsm.overlap import span

CHAINS = ("kept", "spread")
FLAGS = {"fin": 1, "syn": 2, "rst": 4, "ack": 16}
_ABSENT = object()
"""A field of another protocol. No comparison with it holds."""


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
    chains, listed = parts_of(ruleset) if ruleset else ({}, [])
    hooks, rules = {}, {}
    for chain in sorted((each["chain"] for each in chains.values()), key=lambda each: each.get("prio", 0)):
        if chain["name"].startswith(CHAINS):
            hooks.setdefault(chain.get("hook"), []).append(chain["name"])
    for each in listed:
        rules.setdefault(each["rule"]["chain"], []).append(each["rule"]["expr"])
    return hooks, rules


def _contains(prefix, address):
    (version, first, last), (own_version, number, _) = span(prefix), span(address)
    return version == own_version and first <= number <= last


def _is_among(value, operand):
    match operand:
        case {"set": members}:
            return any(_is_among(value, each) for each in members)
        case {"prefix": {"addr": address, "len": length}}:
            return _contains(f"{address}/{length}", value)
        case {"range": [first, last]}:
            return first <= value <= last
        case {"|": flags}:
            return value == sum(FLAGS[each] for each in flags)
    return operand in value if isinstance(value, set) else value == FLAGS.get(operand, operand)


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
                ((kind, body),) = statement.items()
                if kind == "match":
                    if not self._matches(body, packet):
                        break
                elif kind == "mangle":
                    (packet.entry if "ct" in body["key"] else packet).mark = self._value(body["value"], packet)
                elif kind in ("jump", "goto"):
                    if (verdict := self._run(body["target"], packet)) or kind == "goto":
                        return verdict
                elif kind != "counter":
                    return {"accept": "accept", "drop": "drop", "return": None}[kind]
        return None

    def _matches(self, match, packet):
        value = self._value(match["left"], packet)
        return value is not _ABSENT and _is_among(value, match["right"]) == (match["op"] in ("==", "in"))

    def _value(self, expression, packet):
        match expression:
            case {"&": operands} | {"|": operands}:
                values = [self._value(each, packet) for each in operands]
                return reduce(and_ if "&" in expression else or_, values)
            case {"payload": {"protocol": "ip" | "tcp", "field": name}}:
                return getattr(packet, name)
            case {"payload": _}:
                return _ABSENT
            case {"meta": {"key": name}}:
                return IPPROTO_TCP if name == "l4proto" else getattr(packet, name)
            case {"ct": {"key": name}}:
                status = {"confirmed", "seen-reply", "assured"} if packet.entry.is_confirmed else {"new"}
                fields = {"mark": packet.entry.mark, "direction": packet.direction, "status": status, "state": status}
                return fields[name]
            case {"jhash": {"mod": modulus, "seed": seed, "expr": inner}}:
                address = self._value(inner, packet)
                return address if address is _ABSENT else jhash(ip_address(address).packed, seed) * modulus >> 32
            case {"fib": {"result": "type"}}:
                return "unicast"
            case {"fib": {"result": "oifname", "flags": ["saddr", "mark"]}}:
                return self._route(packet.saddr, packet.mark)
            case int() | str():
                return FLAGS.get(expression, expression)
        raise NotImplementedError(expression)
