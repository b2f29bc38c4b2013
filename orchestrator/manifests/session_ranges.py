"""An EdgeGateway's `sessionAddressRanges`: their spelling, and which pool gets which address of them. No I/O.

`bgplb expose` writes an address into the manifest of an exposure. For other pools the leader assigns one, which only
their stored spec has.
"""

import re
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from ipaddress import ip_network
from typing import Annotated
from zlib import crc32

from fsm.overlap import PrefixIndex, intersects, span
from fsm.records import EdgeGatewaySpec, PoolSpec
from fsm.records.lans import Lan
from fsm.text import name_list
from orchestrator.config.problems import Problem, quoted
from orchestrator.manifests.addresses import ENTRY, prefixes_of, typed_range
from orchestrator.manifests.fields import cel_text
from orchestrator.manifests.forwarding import unicast
lazy from fsm.pool.homes import find_lan, lan_hosts
lazy from fsm.records import PoolRecord

FIELD = "sessionAddressRanges"
EXAMPLES = {4: "192.168.1.240-192.168.1.250", 6: "fd00::f0-fd00::ff"}
MAX_ADDRESSES = 1024
"""Of a longer prefix, only so many addresses are used."""
_SHORT_FORM = r"^[0-9]{1,3}([.][0-9]{1,3}){3}-[0-9]{1,3}$"

RangeEntry = Annotated[
    str,
    replace(
        ENTRY,
        check=lambda text: ENTRY.check(typed_range(text) if re.match(_SHORT_FORM, text) else text),
        rule=f"self.matches({cel_text(_SHORT_FORM)}) ? isIP(self.substring(0, self.indexOf('-'))) && "
        "int(self.substring(self.indexOf('-') + 1)) <= 255 && "
        "int(self.substring(self.lastIndexOf('.') + 1, self.indexOf('-'))) <= "
        f"int(self.substring(self.indexOf('-') + 1)) : ({ENTRY.rule})",
    ),
]
"""A manifest's entry: an address, a prefix, FIRST-LAST or 192.168.1.240-250."""


def parse(text: str, option: str = "RANGE") -> str:
    """Return a range, prefix or address that a user has typed as a manifest entry. Raises ValueError."""
    try:
        entry = typed_range(text)
        networks = [ip_network(each) for each in prefixes_of(entry)]
        unicast(str(networks[0].network_address))
        is_valid = not entry.startswith("0.") and not entry.endswith("-")  # an inverse netmask, or half a range
        if is_valid and sum(network.num_addresses for network in networks) <= MAX_ADDRESSES:
            return entry
    except ValueError, TypeError:
        pass
    rule = f"at most {MAX_ADDRESSES} unused LAN addresses, such as {EXAMPLES[4]} or {EXAMPLES[6]}"
    raise ValueError(f"{option}: {quoted(text)}: must be {rule}")


def _prefixes(group: EdgeGatewaySpec) -> Iterator[str]:
    return (prefix for entry in group.session_ranges for prefix in prefixes_of(entry))


def has_range(group: EdgeGatewaySpec, version: int) -> bool:
    return any(span(prefix)[0] == version for prefix in _prefixes(group))


def addresses_of(group: EdgeGatewaySpec) -> list[str]:
    """Return the addresses of the group's ranges in order, without those that are often a network's or a broadcast."""
    networks = map(ip_network, _prefixes(group))
    addresses = (str(net[index]) for net in networks for index in range(min(net.num_addresses, MAX_ADDRESSES)))
    return [each for each in dict.fromkeys(addresses) if not each.endswith((".0", ".255", "::"))]


class Obstacle(StrEnum):
    """Why a pool gets no address of the ranges. The values are reasons of a Kubernetes condition."""

    OPTED_OUT = "OptedOut"
    SEVERAL_GATEWAYS = "SeveralGateways"
    OWN_ROUTES = "OwnRoutes"
    NO_RANGE = "NoRange"
    SEVERAL_LANS = "SeveralLans"
    NO_FREE_ADDRESS = "NoFreeAddress"


def _pool_obstacle(pool: PoolSpec, *, by_default: bool) -> Obstacle | None:
    if not (by_default if pool.keep_connections is None else pool.keep_connections):
        return Obstacle.OPTED_OUT
    if pool.spread > 1 or pool.per_edge:
        return Obstacle.SEVERAL_GATEWAYS
    # Its hosts route to the gateways, so an address that nobody has told them would cut them off.
    if pool.locator or pool.outbound or not all(each.masquerade for each in pool.forwards):
        return Obstacle.OWN_ROUTES
    return None


def _lans_for(pool: PoolSpec, group: EdgeGatewaySpec, record: PoolRecord | None) -> list[Lan]:
    """Return the LANs between which the pool may move. A session address would tie it to one."""
    lans = [lan for lan in group.lans if lan.gateways]
    if pool.gateways:
        return [lan for lan in lans if not set(lan.gateways).isdisjoint(pool.gateways)]
    home = record.home.lan if record and record.home and lan_hosts(pool) else ""
    return [lan] if (lan := find_lan(group, pool.lan or home)) else lans


def obstacle(pool: PoolSpec, group: EdgeGatewaySpec, record: PoolRecord | None, version: int) -> Obstacle:
    """Return why the stored `pool` of a Kubernetes cluster has no session address of this IP version."""
    if found := _pool_obstacle(pool, by_default=True):
        return found
    if len(_lans_for(pool, group, record)) > 1:
        return Obstacle.SEVERAL_LANS
    return Obstacle.NO_FREE_ADDRESS if has_range(group, version) else Obstacle.NO_RANGE


def missing_versions(pool: PoolSpec) -> list[int]:
    """Return the pool's IP versions for which it has no session address."""
    return sorted({span(each)[0] for each in pool.addresses} - {span(each)[0] for each in pool.session_addresses})


@dataclass(frozen=True, slots=True)
class Assignment:
    """The addresses that the pools of one EdgeGateway get, by pool, and the (IP version, pool) that go without."""

    addresses: Mapping[str, tuple[str, ...]]
    unserved: tuple[tuple[int, str], ...]

    def problems(self, group: EdgeGatewaySpec, file: str = "") -> Iterator[Problem]:
        for version in sorted({version for version, _ in self.unserved}):
            pools = name_list(name for each, name in self.unserved if each == version)
            text = f"enough unused addresses of the gateways' LAN, but no IPv{version} address is left for {pools}"
            value = quoted(", ".join(group.session_ranges))
            yield Problem(file, f"EdgeGateway/{group.name}", f"spec.{FIELD}", value, text)


def assign(
    group: EdgeGatewaySpec,
    pools: Iterable[PoolSpec],
    stored: Mapping[str, PoolSpec],
    records: Mapping[str, PoolRecord],
    in_use: Iterable[str],
    *,
    by_default: bool,
) -> Assignment:
    """Give the group's `pools` an address for each IP version that they have none for.

    `in_use` are the addresses and prefixes that something other than a pool's session has. A pool keeps the address of
    its `stored` spec while it can. The choice of a new one depends on the pool's name, so that it is usually the same
    again after a loss of etcd. `by_default` applies to the pools that do not set `keepConnections`.
    """
    own = sorted((x.without_assigned() for x in pools if x.gateway_ref == group.name), key=lambda pool: pool.name)
    ranges, others = (PrefixIndex({each: {True} for each in prefixes}) for prefixes in (_prefixes(group), in_use))
    declared = {each for pool in own for each in pool.session_addresses}
    # An address is free only once its last holder's spec is without it.
    held = {each for pool in stored.values() if pool.gateway_ref == group.name for each in pool.session_addresses}
    free = _FreeAddresses(
        group, lambda address: address in declared or address in held or bool(others.holders(address))
    )
    addresses: dict[str, tuple[str, ...]] = {}
    unserved: list[tuple[int, str]] = []
    for pool in (each for each in own if not _pool_obstacle(each, by_default=by_default)):
        lans = _lans_for(pool, group, records.get(pool.name))
        usable = (x for x in _kept(stored.get(pool.name), declared) if ranges.holders(x) and not others.holders(x))
        kept = {span(each)[0]: each for each in usable}
        for version in missing_versions(pool):
            if version not in kept and (len(lans) > 1 or not has_range(group, version)):
                continue
            if address := kept.get(version) or free.take(version, lans[0].networks if lans else (), pool.name):
                addresses[pool.name] = (*addresses.get(pool.name, ()), address)
            else:
                unserved.append((version, pool.name))
    return Assignment(addresses, tuple(unserved))


def _kept(stored: PoolSpec | None, declared: Container[str]) -> list[str]:
    """Return the addresses that a pool may keep. One that its manifest has handed to another pool's is not."""
    if stored is None:
        return []
    return [each for each in stored.session_addresses if each in stored.assigned_addresses or each not in declared]


class _FreeAddresses:
    """Hands out each unused address of a group's ranges once."""

    def __init__(self, group: EdgeGatewaySpec, is_used: Callable[[str], bool]) -> None:
        self._group, self._is_used = group, is_used
        self._taken: set[str] = set()
        self._candidates: dict[tuple[int, tuple[str, ...]], list[str]] = {}
        self._exhausted: set[tuple[int, tuple[str, ...]]] = set()

    def take(self, version: int, networks: tuple[str, ...], name: str) -> str:
        """Return an address on the LAN with these `networks`, or "". The search starts at a place chosen by `name`."""
        if (key := (version, networks)) in self._exhausted:
            return ""
        if key not in self._candidates:
            self._candidates[key] = _on_link(addresses_of(self._group), version, networks)
        candidates = self._candidates[key]
        start = crc32(name.encode()) % max(len(candidates), 1)
        for address in candidates[start:] + candidates[:start]:
            if address not in self._taken and not self._is_used(address):
                self._taken.add(address)
                return address
        self._exhausted.add(key)
        return ""


def _on_link(addresses: Iterable[str], version: int, networks: Collection[str]) -> list[str]:
    """Return the addresses of this IP version that hosts of the `networks` may have; all, if none is known."""
    spans = [each for each in map(span, networks) if each[0] == version]
    hosts = [(version, first + 1, last - 1) for _, first, last in spans]
    same_version = (each for each in addresses if span(each)[0] == version)
    return [each for each in same_version if not spans or any(intersects(span(each), net) for net in hosts)]
