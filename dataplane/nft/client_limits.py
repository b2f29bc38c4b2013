"""The table ``inet bgplb_clients``, which refuses new connections beyond a port's `limit` or a holder's budget.

It exists only while there is one of either. The kernel keeps each client's count and rate in sets, so those outlast a
change of the rules, and a restart of the agent.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from hashlib import sha256
from typing import NamedTuple

from dataplane.conntrack.census import client_name
from dataplane.nft import netlink
from dataplane.nft.clients import expiring_elements
from dataplane.nft.matches import destination, destination_ports, family, source
from dataplane.nft.owned import OwnedTable, RulesRefused
from dataplane.nft.syntax import address, quoted
from fsm.budgets import OTHERS, OUTBOUND, Holder
from fsm.numbers import NftTable, Priority
from fsm.records.forwarding import PortMapping

TABLE = f"inet {NftTable.CLIENTS}"
MAX_TRACKED = 65_535
"""The clients that one limit tracks. Further ones pass, so that forged sources cannot close the port."""
NAMED_S = 30
"""How long a client is named after its last refusal."""
_BACK_OFF, _BACK_OFF_ABOVE = "100ms", 1000
"""Counting walks all of a client's connections, so one at a high limit is refused without a count for this long."""
_UNITS = {1: "second", 60: "minute", 3600: "hour"}
_CLIENT = {4: "ip saddr", 6: "ip6 saddr & ffff:ffff:ffff:ffff::"}


class Rules(NamedTuple):
    """Rules, each after the name of its chain, with their sets and counters. The holder of a limit has no client."""

    lines: Sequence[str] = ()
    sets: Mapping[str, str] = {}
    counters: Mapping[str, Holder] = {}

    def then(self, other: Rules) -> Rules:
        return Rules((*self.lines, *other.lines), {**self.sets, **other.sets}, {**self.counters, **other.counters})


def _name(*identity: object) -> str:
    return "c" + sha256(repr(identity).encode()).hexdigest()[:12]


def limit_rules(pool: str, mappings: Sequence[PortMapping]) -> Rules:
    """Build an edge's rules for the limits of a pool's port mappings. They see packets after the DNAT."""
    lines, sets, counters = [], {}, {}
    for each in (x for x in mappings if x.is_limited):
        name = _name(each.label, each.to)
        match = _translated_by(each, mappings)
        client = _CLIENT[each.version]
        key = f"typeof {family(each.version)} saddr"
        counters[name] = Holder(pool, "")
        sets[f"{name}_over"] = f"{key}; size 64; flags dynamic, timeout; timeout {NAMED_S}s"
        excesses = []
        if each.client_connections:
            counts, full = f"{name}_{each.client_connections}", f"{name}_full"
            sets[counts] = f"{key}; size {MAX_TRACKED}; flags dynamic"
            over = f"add @{counts} {{ {client} ct count over {each.client_connections} }}"
            excesses = [over]
            if each.client_connections > _BACK_OFF_ABOVE:
                sets[full] = f"{key}; size {MAX_TRACKED}; flags dynamic, timeout; timeout {_BACK_OFF}"
                excesses = [f"{client} @{full}", f"{over} update @{full} {{ {client} }}"]
        if each.client_rate:
            period_s = each.client_rate_period_s
            rates = f"{name}_{each.client_rate}_{period_s}"
            sets[rates] = f"{key}; size {MAX_TRACKED}; flags dynamic, timeout; timeout {2 * period_s}s"
            rate = f"limit rate over {each.client_rate}/{_UNITS[period_s]} burst {each.client_rate} packets"
            excesses.append(f"update @{rates} {{ {client} {rate} }}")
        lines += [f"new {match} {excess} goto {name}" for excess in excesses]
        # Two rules, because a full set ends the first.
        lines += [f"{name} update @{name}_over {{ {client} }}", f"{name} counter name {name} drop"]
    return Rules(lines, sets, counters)


def _translated_by(mapping: PortMapping, mappings: Sequence[PortMapping]) -> str:
    ip = family(mapping.version)
    match = f"{destination(mapping.to)} {destination_ports(mapping.protocol, mapping.port, mapping.end_port)}"
    if mapping.address:
        return f"{match} ct original {destination(mapping.address)}"
    ports = mapping.to, mapping.protocol, mapping.ports
    specific = (each.address for each in mappings if each.address and (each.to, each.protocol, each.ports) == ports)
    return match + "".join(f" ct original {ip} daddr != {address(public)}" for public in specific)


def budget_rules(
    allowances: Mapping[Holder, int], holders: Collection[Holder], prefixes: Mapping[str, Sequence[str]]
) -> Rules:
    """Build rules that admit each holder's allowance once. The other `holders` do not count among the `OTHERS`."""
    lines, counters = [], {}
    for holder in sorted((x for x in holders if x.pool in prefixes), key=lambda each: (each.client == OTHERS, each)):
        verdict = "accept"
        if holder in allowances:
            name = _name(*holder)
            verdict = f"goto {name}"
            counters[name] = holder
            if allowance := allowances[holder]:
                lines.append(f"{name} limit rate {allowance}/minute burst {allowance} packets accept")
            lines.append(f"{name} counter name {name} drop")
        if holder in allowances or Holder(holder.pool, OTHERS) in allowances:
            lines += [f"new {match} {verdict}" for match in _held_by(holder, prefixes[holder.pool])]
    return Rules(lines, {}, counters)


def _held_by(holder: Holder, prefixes: Sequence[str]) -> Iterator[str]:
    for prefix in prefixes:
        if holder.client in (OTHERS, OUTBOUND):
            yield destination(prefix) if holder.client == OTHERS else source(prefix)
        elif (":" in holder.client) == (":" in prefix):
            yield f"{source(holder.client)} {destination(prefix)}"


class ClientLimits:
    """Installs and reads the table. Methods raise DataplaneError.

    A gateway gives `tunnels`, the name pattern of the interfaces through which its clients come.
    """

    def __init__(self, tunnels: str = "", namespace: str | None = None) -> None:
        self._tunnels = tunnels
        self._namespace = namespace
        self._rules = Rules()
        self._table = OwnedTable(TABLE, namespace)
        self._counts: dict[str, int] = {}

    async def ensure(self, rules: Rules, exempt: Collection[str] = (), *, renew: bool = False) -> None:
        """Install `rules` for all but the `exempt` sources. With `renew`, unchanged allowances start again too."""
        script = self._script(rules, exempt) if rules.lines else None
        # A restored copy counts connections that are long gone, and may define a set differently.
        keep = () if await self._table.has_drifted() else {*rules.sets, *rules.counters}
        if script is not None and renew:
            await self._table.load(script, keep=keep)
        elif not await self._table.ensure(script, keep=keep):
            return
        counts = self._read_counters() if rules.counters else {}
        self._counts = {name: min(self._counts.get(name, count), count) for name, count in counts.items()}
        self._rules = rules

    async def has_drifted(self) -> bool:
        return await self._table.has_drifted()

    async def refusal_of(self, rules: Rules, exempt: Collection[str] = ()) -> RulesRefused | None:
        """Return why `ensure` would be refused, if it would."""
        return await self._table.refusal_of(self._script(rules, exempt), keep=())

    def _first_rules(self, exempt: Collection[str]) -> Iterator[str]:
        yield "new ct status confirmed accept"
        yield "new ct state != new accept"
        yield "new meta l4proto != 6 meta l4proto != 17 accept"
        if self._tunnels:  # an edge's own probes do not pass this hook
            yield f"new iifname != {quoted(self._tunnels)} accept"
            for prefix in sorted(exempt):
                yield f"new {source(prefix)} accept"

    def _script(self, rules: Rules, exempt: Collection[str]) -> str:
        priority = Priority.GATEWAY_BUDGETS if self._tunnels else Priority.CLIENT_LIMITS
        script = [
            f"add chain {TABLE} new {{ type filter hook prerouting priority {priority}; }}",
            *(f"add set {TABLE} {name} {{ {body}; }}" for name, body in rules.sets.items()),
            *(f"add {kind} {TABLE} {name}" for name in rules.counters for kind in ("chain", "counter")),
            *(f"add rule {TABLE} {line}" for line in (*self._first_rules(exempt), *rules.lines)),
        ]
        return "\n".join([*script, ""])

    def refusals(self) -> dict[Holder, int]:
        """Return the packets that each holder has lost since the last call."""
        found: dict[Holder, int] = {}
        for name, count in self._read_counters().items() if self._rules.counters else ():
            if name in self._rules.counters and (more := count - self._counts.get(name, 0)) > 0:
                holder = self._rules.counters[name]
                found[holder] = found.get(holder, 0) + more
            self._counts[name] = count
        return found

    def over_limit(self, pool: str) -> list[str]:
        """Return the clients that a limit of the pool has refused in the last `NAMED_S`, the latest first."""
        names = [f"{name}_over" for name, holder in self._rules.counters.items() if holder == (pool, "")]
        with netlink.connect(self._namespace) as sock:
            found = [each for name in names for each in expiring_elements(sock, NftTable.CLIENTS, name)]
        return list(dict.fromkeys(client_name(key) for key, _ in sorted(found, key=lambda each: -each[1])))

    def _read_counters(self) -> dict[str, int]:
        with netlink.connect(self._namespace) as sock:
            return netlink.counters(sock, TABLE)
