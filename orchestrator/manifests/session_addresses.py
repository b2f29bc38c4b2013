"""Finds session addresses that something else in the same EdgeGateway uses. No I/O.

Such a manifest may be in service, so a conflict rejects neither the folder nor the pool. The leader serves the
pool without that address and reports it, and `bgplb manifests check` fails.
"""

from bisect import bisect_left
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace

from fsm.overlap import Span, intersects, span
from fsm.pool.homes import allowed_gateways, home_of
from fsm.records import EdgeGatewaySpec, Identity, PoolRecord, PoolSpec
from fsm.records.backends import is_name
from fsm.records.forwarding import to_each_target
from orchestrator.config.problems import Problem, quoted

_Scope = frozenset[str] | None
"""The gateways on whose LAN an address is used; None for all."""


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
    records: Mapping[str, PoolRecord] | None = None,
) -> list[Conflict]:
    """Return the session addresses of `pools` that must not be used.

    Of two pools with the same address, the one that has it in `stored` keeps it, so that its connections last.
    `identities` supply the gateways' LAN addresses. A use on another LAN is no conflict; `records` say where pools are.
    """
    users = sorted((pool for pool in pools if pool.session_addresses), key=lambda pool: pool.name)
    if not users:
        return []
    by_name = {group.name: group for group in groups}
    near = {pool.name: _gateways_near(pool, by_name.get(pool.gateway_ref), records or {}) for pool in pools}
    requested = sorted({(pool.gateway_ref, span(each)) for pool in users for each in pool.session_addresses})
    taken: dict[tuple[str, Span], list[tuple[_Scope, str]]] = {}
    for group, prefix, scope, used_as in _in_use(pools, by_name.values(), identities, near):
        version, first, _ = used = span(prefix)
        at = bisect_left(requested, (group, (version, first, first)))
        while at < len(requested) and requested[at][0] == group and intersects(requested[at][1], used):
            taken.setdefault(requested[at], []).append((scope, used_as))
            at += 1
    claims = [(pool, index, text) for pool in users for index, text in enumerate(pool.session_addresses)]
    held = {(x.name, span(each)) for x in users if x.name in stored for each in stored[x.name].session_addresses}
    result = []
    for pool, index, text in sorted(claims, key=lambda claim: (claim[0].name, span(claim[2])) not in held):
        uses, own = taken.setdefault((pool.gateway_ref, span(text)), []), near[pool.name]
        if used_as := next((what for scope, what in uses if own is None or scope is None or own & scope), ""):
            result.append(Conflict(pool.name, index, text, used_as))
        else:
            uses.append((own, f"the session address of EIPPool/{pool.name}, and each pool needs its own"))
    return sorted(result, key=lambda each: (each.pool, each.index))


def _gateways_near(pool: PoolSpec, group: EdgeGatewaySpec | None, records: Mapping[str, PoolRecord]) -> _Scope:
    """Return the gateways that may hold the pool, and those that may share a LAN with them."""
    if group is None or not group.lans:
        return None
    if len(group.lans) == 1 and not (pool.gateways or pool.lan):  # the usual case, and much cheaper
        return frozenset((*group.lans[0].gateways, *group.lan_unknown))
    allowed = set(allowed_gateways(pool, group, home_of(pool, group, records.get(pool.name))))
    if not allowed or not allowed.isdisjoint(group.lan_unknown):
        return None
    return frozenset(allowed).union(group.lan_unknown, *(x.gateways for x in group.lans if allowed & set(x.gateways)))


def _in_use(
    pools: Iterable[PoolSpec],
    groups: Iterable[EdgeGatewaySpec],
    identities: Collection[Identity],
    near: Mapping[str, _Scope],
) -> Iterator[tuple[str, str, _Scope, str]]:
    """Yield (EdgeGateway, prefix or address, where, description) for everything that cannot be a session address."""
    lan = {each.name: each.lan_address for each in identities if each.role == "node" and each.lan_address}
    for group in groups:
        for prefix in filter(None, (group.tunnel_ipv4, group.tunnel_ipv6, group.probe_ipv4, group.probe_ipv6)):
            yield group.name, prefix, None, f"within {prefix}, a tunnel or probe range of EdgeGateway/{group.name}"
        for name in filter(lan.__contains__, group.gateways):
            yield group.name, lan[name], frozenset({name}), f"the LAN address of the gateway {name}"
    for pool in pools:
        for prefix in pool.addresses:
            yield pool.gateway_ref, prefix, None, f"within {prefix} of EIPPool/{pool.name}"
        for target in (each.to for each in to_each_target(pool.forwards) if each.to and not is_name(each.to)):
            yield pool.gateway_ref, target, near[pool.name], f"the target of a forward of EIPPool/{pool.name}"


def other_uses(group: EdgeGatewaySpec, pools: Iterable[PoolSpec], identities: Collection[Identity]) -> list[str]:
    """Return the addresses and prefixes that cannot be session addresses in `group`, on any of its LANs."""
    own = [pool for pool in pools if pool.gateway_ref == group.name]
    anywhere = dict.fromkeys(pool.name for pool in own)
    return [prefix for _, prefix, _, _ in _in_use(own, [group], identities, anywhere)]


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
