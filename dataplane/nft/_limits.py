"""The table ``inet bgplb_limits``, which limits each tenant's connections on a compute node.

The kernel keeps a tenant's count in its rule, so the table is changed tenant by tenant and never replaced, unless it is
damaged. Counting walks the tenant's whole list, so a tenant at its limit is refused without a count for `_BACK_OFF`.

A new rule does not know the connections that are already open, as after `nft flush ruleset`. If they are many, the rule
allows that many fewer, and is renewed with a fresh count until they are few.
"""

import json
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import NamedTuple

from dataplane.errors import KernelRefused
from dataplane.nft import program
from fsm._numbers import NftTable, Priority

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

    async def remove(self) -> None:
        """Delete the table, if it exists."""
        await program.load(TABLE, program.removal(TABLE), self._namespace)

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
            await program.load(TABLE, "\n".join([*lines, ""]), self._namespace, deadline_s=30.0)
        return {limit: by_name.get(limit.name, 0) for limit in limits}

    def _new_table(self) -> list[str]:
        first_packet = f'oifname "{self._device}" ct status & confirmed == 0'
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
        try:
            listing = await program.list_object("table", TABLE, namespace=self._namespace, deadline_s=30.0)
        except KernelRefused as error:
            if isinstance(error, program.UnreadableTable) or "No such file or directory" in str(error):
                return None
            raise
        objects = json.loads(listing)["nftables"]
        chains = {item["chain"]["name"] for item in objects if "chain" in item} - {_HOOK}
        rules = [item["rule"] for item in objects if "rule" in item]
        mapped = {
            x["goto"]["target"] for item in objects for _, x in item.get("map", {}).get("elem", ()) if "goto" in x
        }
        expected = dict.fromkeys(chains, _RULES_PER_TENANT) | {_HOOK: 1}
        if mapped != chains or Counter(rule["chain"] for rule in rules) != expected:
            return None
        drops = dict.fromkeys(chains, 0)
        for rule in (each for each in rules if each["chain"] != _HOOK):
            drops[rule["chain"]] += sum(part["counter"]["packets"] for part in rule["expr"] if "counter" in part)
        return drops
