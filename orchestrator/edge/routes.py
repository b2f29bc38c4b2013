"""Writes the routes of an edge's pools. Many prefixes that fail over together share a kernel nexthop object.

Replacing the object moves them all at once. IPv4 routes can use an IPv6 object, so one serves both families: a second
would have to wait while the kernel announces each route of the first. A few prefixes get plain routes, as do all on a
kernel before 5.3.
"""

import errno
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import contextmanager
from dataclasses import dataclass, replace

from dataplane.diff import AddRoute, DeleteRoute, ReplaceRoute
from dataplane.errors import KernelRefused, suppress_errno
from dataplane.model import ROUTE_PROTOCOL, Family, Nexthop, Route
from dataplane.netlink.netlink import Netlink

MIN_SHARED_ROUTES = 32
"""The fewest routes that share a nexthop object. Replacing this many one by one takes about half a millisecond."""
ROUTE_BATCH_SIZE = 100
"""`assign_nexthops` checks whether something more urgent is waiting after this many routes."""

REVERSE_PATH_METRIC = 8192
"""Routes from this metric on steer nothing; see `orchestrator.edge.spread`."""

Targets = Mapping[str, AbstractSet[str]]
"""Prefixes by the interface or gateway that they go to."""


@dataclass(slots=True)
class _SharedNexthop:
    nexthop: Nexthop
    prefixes: set[str]


def _steers(route: Route) -> bool:
    return (route.metric or 0) < REVERSE_PATH_METRIC


def _family(routes: Iterable[Route]) -> Family:
    """Return the address family of a nexthop object that all `routes` can use."""
    return "ipv6" if any(route.family == "ipv6" for route in routes) else "ipv4"


class PoolRoutes:
    """Points pool prefixes at tunnel interfaces, and remembers which routes use which nexthop object.

    Callers must hold the lock for kernel changes. After an error, the next call rereads the kernel's routes.
    """

    def __init__(self, netlink: Netlink, table: int) -> None:
        self._netlink, self._table = netlink, table
        self._dump: frozenset[Route] | None = None
        self._by_prefix: dict[str, Route] = {}
        """The last dump and its routes by prefix."""
        self._routed: set[str] = set()
        self._shared: list[_SharedNexthop] = []
        self._is_cache_valid = False
        """Whether `_routed` and `_shared` describe the kernel."""
        self._supported = True
        self._may_have_unused = True
        """Whether there may be nexthop objects without routes, as after a crash."""
        self.changed = True
        """Whether routes have changed since `assign_nexthops` last finished."""

    async def read(self) -> Mapping[str, Route]:
        """Read bgplb's routes from the kernel and return the one with the lowest metric for each prefix."""
        dump = await self._netlink.routes(self._table, ROUTE_PROTOCOL)
        if dump is not self._dump:
            steering = filter(_steers, dump)
            self._by_prefix = {r.prefix: r for r in sorted(steering, key=lambda r: r.metric or 0, reverse=True)}
            users: dict[int, list[Route]] = {}
            for route in self._by_prefix.values():
                if route.nexthop:
                    users.setdefault(route.nexthop, []).append(route)
            shared = {}
            for nexthop_id, routes in users.items():
                nexthop = Nexthop(nexthop_id, _family(routes), routes[0].device or "")
                shared[nexthop_id] = _SharedNexthop(nexthop, {route.prefix for route in routes})
            self._may_have_unused |= any(each.nexthop.id not in shared for each in self._shared)
            self._dump, self._routed, self._shared = dump, set(self._by_prefix), list(shared.values())
            self._is_cache_valid = self.changed = True
        return self._by_prefix

    async def steer(self, targets: Targets, mtu: int) -> None:
        """Route each set of prefixes in `targets` to its interface. Raises Conflict if a foreign route collides."""
        plain, redirected = self._plan_changes(targets)
        if not self._is_cache_valid or not plain.keys() <= self._routed:
            await self.read()
            plain, redirected = self._plan_changes(targets)
        with self._writing():
            await self._write_plain(plain, mtu)
            for shared, device in redirected:
                shared.nexthop = replace(shared.nexthop, device=device)
                try:
                    self._netlink.nexthops.replace(shared.nexthop)
                except KernelRefused:  # another program may have deleted it
                    await self._write_plain(dict.fromkeys(shared.prefixes, device), mtu)

    async def _write_plain(self, devices: Mapping[str, str], mtu: int) -> None:
        if devices:
            routes = [Route(prefix, self._table, device, mtu_lock=mtu) for prefix, device in devices.items()]
            ops = [ReplaceRoute(route) if route.prefix in self._routed else AddRoute(route) for route in routes]
            await self._netlink.change_routes(ops)
            self._routed.update(devices)
            for shared in self._shared:
                shared.prefixes.difference_update(devices)

    def _plan_changes(self, targets: Targets) -> tuple[dict[str, str], list[tuple[_SharedNexthop, str]]]:
        """Return the plain routes to write and then the nexthop objects to replace, each with its new interface.

        An object follows the majority of its routes. The others leave it first.
        """
        staying: dict[str, str] = {}
        plain: dict[str, str] = {}
        redirected: list[tuple[_SharedNexthop, str]] = []
        for device, prefixes in targets.items():
            covered: list[set[str]] = []
            for shared in self._shared:
                moving = shared.prefixes if shared.prefixes <= prefixes else shared.prefixes & prefixes
                if shared.nexthop.device == device:
                    covered.append(moving)
                elif 2 * len(moving) > len(shared.prefixes):
                    covered.append(moving)
                    redirected.append((shared, device))
                    if moving is not shared.prefixes:
                        staying |= dict.fromkeys(shared.prefixes - moving, shared.nexthop.device)
            if sum(map(len, covered)) < len(prefixes):
                plain |= dict.fromkeys(sorted(set(prefixes).difference(*covered)), device)
        return staying | plain, redirected

    async def remove(self, prefixes: Iterable[str]) -> None:
        ours = await self.read()
        if existing := sorted(prefix for prefix in prefixes if prefix in ours):
            with self._writing():
                await self._netlink.change_routes([DeleteRoute(ours[prefix]) for prefix in existing])
                self._routed.difference_update(existing)
                for shared in self._shared:
                    shared.prefixes.difference_update(existing)

    async def remove_reverse_paths(self, prefixes: AbstractSet[str]) -> None:
        """Delete the routes of last resort of former prefixes, which would steer part of a wider one."""
        dump = await self._netlink.routes(self._table, ROUTE_PROTOCOL)
        if stale := [route for route in dump if route.prefix in prefixes and not _steers(route)]:
            await self._netlink.change_routes([DeleteRoute(route) for route in stale])

    async def assign_nexthops(
        self, cohorts: Iterable[AbstractSet[str]], should_yield: Callable[[], Awaitable[bool]]
    ) -> None:
        """Give each large set of prefixes its own nexthop object, and all other prefixes plain routes.

        No route changes its interface. When `should_yield` returns True, the work stops and `changed` stays set.
        """
        large = [prefixes for prefixes in cohorts if len(prefixes) >= MIN_SHARED_ROUTES and self._supported]
        if large or self._shared:
            routes = await self.read()
            ids = self._assign(large, routes)
            ops = [ReplaceRoute(replace(r, nexthop=n)) for p, r in routes.items() if (n := ids.get(p, 0)) != r.nexthop]
            for start in range(0, len(ops), ROUTE_BATCH_SIZE):
                if await should_yield():
                    return
                with self._writing():
                    await self._rewrite(ops[start : start + ROUTE_BATCH_SIZE])
        if self._may_have_unused or not all(each.prefixes for each in self._shared):
            await self._delete_unused()
        self.changed = False

    def _assign(self, cohorts: Sequence[AbstractSet[str]], routes: Mapping[str, Route]) -> dict[str, int]:
        """Choose a nexthop object for the routes of each cohort, by prefix. Existing ones are reused where possible."""
        free, nexthop_ids = list(self._shared), dict[str, int]()
        for cohort in sorted(cohorts, key=len, reverse=True):
            parts: dict[str, set[str]] = {}
            for prefix in routes.keys() & cohort:
                parts.setdefault(routes[prefix].device or "", set()).add(prefix)
            for device, prefixes in parts.items():
                if len(prefixes) < MIN_SHARED_ROUTES:
                    continue
                family = _family(routes[prefix] for prefix in prefixes)
                overlaps = [len(each.prefixes & prefixes) if each.nexthop.family == family else 0 for each in free]
                if any(overlaps):
                    nexthop_ids |= dict.fromkeys(prefixes, free.pop(overlaps.index(max(overlaps))).nexthop.id)
                elif (created := self._create(family, device)) is not None:
                    nexthop_ids |= dict.fromkeys(prefixes, created.nexthop.id)
        return nexthop_ids

    def _create(self, family: Family, device: str) -> _SharedNexthop | None:
        """Create a nexthop object, or return None if the kernel has none."""
        try:
            created = _SharedNexthop(self._netlink.nexthops.add(family, device), set())
        except KernelRefused as error:
            if error.errno != errno.EOPNOTSUPP:
                raise
            self._supported = False
            return None
        self._shared.append(created)
        return created

    async def _rewrite(self, ops: Sequence[ReplaceRoute]) -> None:
        await self._netlink.change_routes(ops)
        for shared in self._shared:
            shared.prefixes.difference_update(op.route.prefix for op in ops)
            shared.prefixes.update(op.route.prefix for op in ops if op.route.nexthop == shared.nexthop.id)

    async def _delete_unused(self) -> None:
        existing: Sequence[Nexthop] = []
        with suppress_errno(errno.EOPNOTSUPP):
            existing = self._netlink.nexthops.read()
        if existing:
            # Ask the kernel and not the cache: deleting an object deletes its routes.
            used = {route.nexthop for route in await self._netlink.routes(self._table, ROUTE_PROTOCOL)}
            for nexthop in existing:
                if nexthop.id not in used:
                    self._netlink.nexthops.delete(nexthop)
        self._shared, self._may_have_unused = [shared for shared in self._shared if shared.prefixes], False

    @contextmanager
    def _writing(self) -> Iterator[None]:
        """Mark the cache as unknown unless the block completes."""
        self._dump, self._is_cache_valid, self.changed = None, False, True
        yield
        self._is_cache_valid = True
