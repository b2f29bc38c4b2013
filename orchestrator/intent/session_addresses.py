"""Finds session addresses that something else in the same EdgeGateway uses. No I/O.

Earlier versions accepted such manifests, so a conflict rejects neither the folder nor the pool. The leader serves the
pool without that address and reports it, and `bgplb manifests check` fails.
"""

from bisect import bisect_left
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace

from fsm.overlap import Span, intersects, span
from fsm.records import EdgeGatewaySpec, Identity, PoolSpec
from fsm.records._host_names import is_name
from fsm.records.forwarding import _to_each_target
from orchestrator.config.problems import Problem, quoted


@dataclass(frozen=True, slots=True)
class Conflict:
    """Entry `index` of a pool's `sessionAddresses` is not free: it is `used_as`."""

    pool: str
    index: int
    address: str
    used_as: str

    def problem(self, file: str = "") -> Problem:
        """Return the printable error. `file` is the pool's manifest."""
        text = f"an unused address of the gateways' LAN, but it is {self.used_as}; the pool is served without it"
        return Problem(file, f"EIPPool/{self.pool}", f"spec.sessionAddresses[{self.index}]", quoted(self.address), text)


def conflicts(
    pools: Collection[PoolSpec],
    groups: Iterable[EdgeGatewaySpec],
    stored: Mapping[str, PoolSpec],
    identities: Collection[Identity],
) -> list[Conflict]:
    """Return the session addresses of `pools` that must not be used.

    Of two pools with the same address, the one that has it in `stored` keeps it, so that its connections last.
    `identities` supply the gateways' LAN addresses.
    """
    users = sorted((pool for pool in pools if pool.session_addresses), key=lambda pool: pool.name)
    if not users:
        return []
    requested = sorted({(pool.gateway_ref, span(each)) for pool in users for each in pool.session_addresses})
    taken: dict[tuple[str, Span], str] = {}
    for group, prefix, used_as in _in_use(pools, groups, identities):
        version, first, _ = used = span(prefix)
        at = bisect_left(requested, (group, (version, first, first)))
        while at < len(requested) and requested[at][0] == group and intersects(requested[at][1], used):
            taken.setdefault(requested[at], used_as)
            at += 1
    holders: dict[tuple[str, Span], str] = {}
    for pool in users:
        before = set(map(span, stored[pool.name].session_addresses)) if pool.name in stored else ()
        for address in (each for each in map(span, pool.session_addresses) if each in before):
            holders.setdefault((pool.gateway_ref, address), pool.name)
    result = []
    for pool in users:
        for index, text in enumerate(pool.session_addresses):
            key = pool.gateway_ref, span(text)
            if key in taken:
                result.append(Conflict(pool.name, index, text, taken[key]))
            elif (holder := holders.setdefault(key, pool.name)) != pool.name:
                used_as = f"the session address of EIPPool/{holder}, and each pool needs its own"
                result.append(Conflict(pool.name, index, text, used_as))
    return result


def _in_use(
    pools: Iterable[PoolSpec], groups: Iterable[EdgeGatewaySpec], identities: Collection[Identity]
) -> Iterator[tuple[str, str, str]]:
    """Yield (EdgeGateway, prefix or address, description) for everything that cannot be a session address."""
    lan = {each.name: each.lan_address for each in identities if each.role == "node" and each.lan_address}
    for group in groups:
        for prefix in filter(None, (group.tunnel_ipv4, group.tunnel_ipv6, group.probe_ipv4, group.probe_ipv6)):
            yield group.name, prefix, f"within {prefix}, a tunnel or probe range of EdgeGateway/{group.name}"
        for name in filter(lan.__contains__, group.gateways):
            yield group.name, lan[name], f"the LAN address of the gateway {name}"
    for pool in pools:
        for prefix in pool.addresses:
            yield pool.gateway_ref, prefix, f"within {prefix} of EIPPool/{pool.name}"
        for target in (each.to for each in _to_each_target(pool.forwards) if each.to and not is_name(each.to)):
            yield pool.gateway_ref, target, f"the target of a forward of EIPPool/{pool.name}"


def without_conflicts(pools: Iterable[PoolSpec], clashes: Iterable[Conflict]) -> list[PoolSpec]:
    dropped: dict[str, set[str]] = {}
    for each in clashes:
        dropped.setdefault(each.pool, set()).add(each.address)
    return [
        replace(pool, session_addresses=tuple(x for x in pool.session_addresses if x not in dropped[pool.name]))
        if pool.name in dropped
        else pool
        for pool in pools
    ]
