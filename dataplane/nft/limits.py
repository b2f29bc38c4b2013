"""The table ``inet bgplb_limits``, which limits each tenant's connections on a compute node.

The kernel keeps a tenant's count in its rule, so the table is changed tenant by tenant and never replaced, unless it is
damaged. Counting walks the tenant's whole list, so a tenant at its limit is refused without a count for `_BACK_OFF`.

A new rule does not know the connections that are already open, as after `nft flush ruleset`. If they are many, the rule
allows that many fewer, and is renewed with a fresh count until they are few.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import NamedTuple

from dataplane.nft import netlink, program
from dataplane.nft.netlink import Attr, Message
from dataplane.nft.owned import Content, OwnedTable
from dataplane.nft.syntax import quoted
from fsm.numbers import NftTable, Priority

TABLE = f"inet {NftTable.LIMITS}"
_BACK_OFF = "100ms"
_HOOK, _RULES_PER_TENANT = "tenants", 2
_FEW = 0.1
"""The part of a limit that may go uncounted."""


class Limit(NamedTuple):
    """At most `connections` from the conntrack `zone`. A new `holder`, a hexadecimal digest, starts a new count."""

    zone: int
    holder: str
    connections: int

    @property
    def name(self) -> str:
        """The name of its chain, which goes on with `_` and the number of connections that predate it."""
        return f"zone_{self.zone}_{self.holder}_{self.connections}"


class ConnectionLimits:
    """Limits the connections that leave through the interface `device`. Methods raise DataplaneError."""

    def __init__(self, device: str, namespace: str | None = None) -> None:
        self._device, self._namespace = device, namespace
        self._table = OwnedTable(TABLE, namespace)
        self._is_new = True

    async def remove(self) -> None:
        """Delete the table, if it exists."""
        await self._table.remove()

    async def ensure(
        self, limits: Collection[Limit], count_open: Callable[[], Awaitable[Mapping[int, int]]]
    ) -> dict[Limit, int]:
        """Install exactly `limits`, and return how many packets each has dropped. `count_open` counts by zone."""
        if not limits:
            await self.remove()
            return {}
        drops = await self._read()
        present = drops or {}
        by_name = {chain.rpartition("_")[0]: count for chain, count in present.items()}
        open_ = await count_open() if any(f"{limit.name}_0" not in present for limit in limits) else {}
        wanted = {}
        for limit in limits:
            earlier = 0 if f"{limit.name}_0" in present else open_.get(limit.zone, 0)
            wanted[f"{limit.name}_{earlier if earlier > _FEW * limit.connections else 0}"] = limit
        lines = self._new_table() if drops is None else []
        kept = {chain for chain in present.keys() & wanted.keys() if chain.endswith("_0")}
        for chain in present.keys() - kept:
            lines += [f"delete element {TABLE} chains {{ {chain.split('_')[1]} }}", f"delete chain {TABLE} {chain}"]
        for chain in wanted.keys() - kept:
            zone, _, connections = limit = wanted[chain]
            connections = max(0, connections - int(chain.rpartition("_")[2]))
            back_off = f"update @full {{ ct original zone timeout {_BACK_OFF} }}"
            counter = f"counter packets {by_name.get(limit.name, 0)} bytes 0"
            lines += [
                f"add chain {TABLE} {chain}",
                f"add rule {TABLE} {chain} ct original zone @full {counter} drop",
                f"add rule {TABLE} {chain} ct count over {connections} {back_off} counter drop",
                f"add element {TABLE} chains {{ {zone} : goto {chain} }}",
            ]
        if lines:
            await (self._table.load if drops is None else self._table.change)("\n".join([*lines, ""]))
        return {limit: by_name.get(limit.name, 0) for limit in limits}

    def _new_table(self) -> list[str]:
        first_packet = f"oifname {quoted(self._device)} ct status & confirmed == 0"
        return [
            program.removal(TABLE),
            f"add table {TABLE}",
            f"add set {TABLE} full {{ typeof ct zone; flags dynamic, timeout; size 65535; }}",
            f"add map {TABLE} chains {{ typeof ct zone : verdict; }}",
            f"add chain {TABLE} {_HOOK} {{ type filter hook postrouting priority {Priority.BEFORE_SNAT}; }}",
            f"add rule {TABLE} {_HOOK} {first_packet} ct original zone vmap @chains",
        ]

    async def _read(self) -> dict[str, int] | None:
        """Return the dropped packets by tenant's chain; None if the table is missing or damaged."""
        content = await self._table.read()
        if self._is_new and _is_complete(content):  # the counts of an earlier process go on
            self._table.adopt(content)
        self._is_new = False
        return await asyncio.to_thread(self._read_drops) if content.exists and await self._table.is_applied() else None

    def _read_drops(self) -> dict[str, int]:
        drops: dict[str, int] = {}
        with netlink.connect(self._namespace) as sock:
            for rule in netlink.objects(sock, Message.GET_RULE, TABLE):
                if (chain := netlink.text(rule[Attr.RULE_CHAIN])) != _HOOK:
                    drops[chain] = drops.get(chain, 0) + netlink.counted_packets(rule)
        return drops


def _is_complete(content: Content) -> bool:
    """Whether every tenant's chain, whose name says what its rules are, has all of them and is in the map."""
    chains = set(content.chains) - {_HOOK}
    expected = dict.fromkeys(chains, _RULES_PER_TENANT) | {_HOOK: 1}
    is_mapped = len(content.elements.get("chains", ())) == len(chains)
    return is_mapped and not content.is_dormant and Counter(content.rules) == expected
