"""Points pools at gateways: AllowedIPs decide which gateway may send, and the route decides which one receives.

A failover revokes the old gateway's AllowedIPs, grants the new one's and replaces the route. A planned move grants and
reroutes first, and revokes only after in-flight replies have drained. A shard that fails over to the owner of
another is rerouted first too, since that lets no further gateway send. A former owner is spared every revocation, and
nftables fences it instead; see `orchestrator.edge.keeper`.

WireGuard takes microseconds for each prefix. A mass failover therefore grants a *cover* first: the same addresses,
aggregated. Once the traffic has moved, the pools' own prefixes replace it.

When a pool is resized, its new prefixes get their routes and AllowedIPs before the old ones lose theirs. An old prefix
inside a new one stays in the gateway's AllowedIPs as a *remnant*, until the new one is revoked. Removing it earlier
would drop packets: on the parking peer it would be the longest match, and replacing a peer's list is not atomic.
"""

import asyncio
import errno
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import product

from dataplane.errors import KernelTimeout, suppress_errno
from dataplane.model import Route
from dataplane.netlink.netlink import Netlink
from dataplane.wireguard.port import PeerState, PeerUpdate, WireGuard
from fsm.fence import FenceState, overlapping
from fsm.overlap import span
from fsm.ports import Clock
from fsm.records import EdgePool
from fsm.shards import MAX_SPREAD
from orchestrator.edge.routes import PoolRoutes, Targets

REVOKE_TIMEOUT_S = 0.1
"""How long a move waits for the old gateway's AllowedIPs to be revoked. That normally takes a millisecond."""
MIN_CLEAR_PREFIXES = 500
"""If a dead gateway loses this many prefixes and keeps none, its list is replaced: that is faster than naming each."""


@dataclass(frozen=True, slots=True)
class TunnelLink:
    """The interface and WireGuard peer of one gateway's tunnel."""

    gateway: str
    device: str
    public_key: str
    permanent_ips: frozenset[str] = frozenset()
    """The gateway's permanent AllowedIPs: its tunnel and probe addresses."""


@dataclass(frozen=True, slots=True)
class ForwardingState:
    """A pool's forwarding state on an edge, as read from the kernel's routes and WireGuard's AllowedIPs.

    `sends_to` has the interfaces of the pool's routes, and `accepts_from` the gateways whose AllowedIPs include its
    prefixes, apart from former owners. `installed` means that both point at the owner and, unless the move was planned,
    that no other gateway may send.
    """

    sends_to: frozenset[str]
    accepts_from: frozenset[str]
    withdrawn: bool
    installed: bool
    phases_ms: Mapping[str, float] = field(default_factory=dict)


class Steering:
    """Directs pool traffic to gateways by updating the edge's WireGuard AllowedIPs and routing table.

    After a DataplaneError their contents are unknown and must be read again.
    """

    def __init__(
        self,
        wireguard: WireGuard,
        netlink: Netlink,
        clock: Clock,
        table: int,
        parking_key: str,
        shard_table: Callable[[int], int] | None = None,
    ) -> None:
        """`shard_table` returns the routing table of a shard other than 0."""
        self._wireguard, self._clock, self._parking_key = wireguard, clock, parking_key
        self.routes = PoolRoutes(netlink, table)
        self._shard_routes = {n: PoolRoutes(netlink, shard_table(n)) for n in range(1, MAX_SPREAD) if shard_table}
        self.shared = SharedPrefixes()
        self.ipv6_disabled = False
        """If set, IPv6 prefixes get no route, and are installed once their AllowedIPs are."""
        self._allowed: dict[str, set[str]] = {}
        """By tunnel interface, the pool prefixes in its gateway's AllowedIPs."""
        self._covered: dict[str, tuple[AbstractSet[str], AbstractSet[str]]] = {}
        """By tunnel interface, the aggregates of a cover that may be in force, and the prefixes that it stands for."""
        self._remnants: dict[str, dict[str, str]] = {}
        """By tunnel interface, each remnant with the pool prefix that contains it. They are not in `_allowed`."""
        self._shadowed: set[str] = set()
        """The tunnel interfaces whose parking peer may have a former prefix, which would hide part of a wider one."""

    def routes_of(self, shard: int) -> PoolRoutes:
        return self._shard_routes[shard] if shard else self.routes

    async def sync_allowed_ips(self, links: Mapping[str, TunnelLink], held: frozenset[str]) -> None:
        """Read each tunnel's AllowedIPs into the cache, and revoke those not in `held`, the current pool prefixes.

        A gateway's own tunnel and probe addresses are kept, and so are remnants.
        """
        found: dict[str, set[str]] = {}
        for tunnel in links.values():
            await self._replace_cover(tunnel)
            peers = await self._peers(tunnel)
            allowed = peers[tunnel.public_key].allowed_ips if tunnel.public_key in peers else frozenset()
            parked = peers[self._parking_key].allowed_ips if self._parking_key in peers else frozenset()
            surplus = allowed - tunnel.permanent_ips - held
            known = self._remnants.get(tunnel.device, {}).items()
            remnants = {prefix: wider for prefix, wider in known if prefix in allowed and wider in held}
            remnants |= _inside(surplus.difference(remnants), allowed & held)
            self._remnants[tunnel.device], surplus = remnants, surplus.difference(remnants)
            if surplus:
                await self._wireguard.update(tunnel.device, [PeerUpdate(self._parking_key, add_allowed_ips=surplus)])
            # A long list is dropped, because a cover would have to clear it during a failover.
            retained = parked & held if len(parked) < MIN_CLEAR_PREFIXES else frozenset()
            if surplus or parked != retained:
                # The parking peer carries no traffic, so replacing its list is safe.
                update = PeerUpdate(self._parking_key, replace_allowed_ips=retained)
                await self._wireguard.update(tunnel.device, [update])
            found[tunnel.device] = set(allowed & held).difference(remnants)
        self._allowed = found

    async def _peers(self, tunnel: TunnelLink) -> Mapping[str, PeerState]:
        """Read a tunnel's peers. A missing interface counts as having none, so that it cannot block other tunnels."""
        peers: Mapping[str, PeerState] = {}
        with suppress_errno(errno.ENODEV):
            peers = (await self._wireguard.read(tunnel.device)).peers
        return peers

    async def apply(
        self, commands: Sequence[EdgePool], gone: Collection[str], links: Mapping[str, TunnelLink], mtu: int
    ) -> Mapping[str, float]:
        """Apply pool commands to AllowedIPs and routes in one batch, and return the duration of each phase in ms.

        `gone` lists prefixes that no pool has any more. In a planned move, the old gateway keeps its AllowedIPs until
        the caller revokes them with `park`. All commands must be for the same shard index, and no two may share a
        prefix. An error may leave the batch partly applied.

        Rerouting waits at most REVOKE_TIMEOUT_S for the old AllowedIPs to be revoked. A hung userspace WireGuard
        process forwards nothing anyway, and must not keep pools on a dead gateway.
        """
        targets: dict[str, set[str]] = {}
        ownerless = set(gone)
        for command in commands:
            (targets.setdefault(command.owner, set()) if command.owner else ownerless).update(command.prefixes)
        removed = ownerless.difference(*targets.values())
        routes = self.routes_of(commands[0].shard if commands else 0)
        resized = _overlapped(removed, set[str]().union(*targets.values())) if removed else set()
        if removed - resized:
            await routes.remove(removed - resized)
        if removed:
            draining = {prefix for command in commands if command.planned for prefix in command.prefixes} - removed
            for name, tunnel in links.items():
                await self._carry_over(
                    tunnel, removed, draining.union(targets.get(name, ()), self.shared.needed_by(name))
                )
        unplanned = [c for c in commands if not c.planned or c.owner is None]
        revocation = self.park(unplanned, links, gone=removed)
        phases = await self._switch(revocation, routes, targets, {}, links, mtu, await_revocation=True)
        if resized:
            await routes.remove_reverse_paths(resized)
            await routes.remove(resized)
        return phases

    async def _carry_over(self, tunnel: TunnelLink, removed: set[str], kept: set[str]) -> None:
        """Prepare the revocation of `removed`, so that it spares the addresses in `kept`. This admits no new source."""
        await self._replace_cover(tunnel)
        allowed, remnants = self._allowed.setdefault(tunnel.device, set()), self._remnants.setdefault(tunnel.device, {})
        leaving = (allowed & removed).union(prefix for prefix, wider in remnants.items() if wider in removed)
        if narrower := _inside(kept, leaving).keys():
            allowed.update(narrower)  # first, since a grant that fails may have been applied
            await self._grant(tunnel, narrower, None)
        remnants |= _inside(leaving - kept, kept)
        allowed.difference_update(remnants)
        self._shadowed.add(tunnel.device)

    async def fail_over(
        self, targets: Targets, links: Mapping[str, TunnelLink], mtu: int, covers: Targets
    ) -> dict[str, float]:
        """Move prefixes from dead gateways to those in `targets`, and return the duration of each phase in ms.

        This does the work of `apply` on whole sets of prefixes. If the revocation takes longer than REVOKE_TIMEOUT_S,
        the traffic is moved and KernelTimeout is raised. `covers` has a cover for some of the gateways.
        """
        revocation = self._revoke(targets, links, dead=True)
        phases = await self._switch(revocation, self.routes, targets, covers, links, mtu, await_revocation=False)
        for gateway in covers:
            await self._replace_cover(links[gateway])
        return phases

    def is_granted(self, command: EdgePool, links: Mapping[str, TunnelLink]) -> bool:
        """Whether the command's owner was last seen with all its prefixes in its AllowedIPs."""
        tunnel = links.get(command.owner or "")
        return tunnel is not None and self._allowed.get(tunnel.device, set()).issuperset(command.prefixes)

    async def reroute(self, commands: Iterable[EdgePool], links: Mapping[str, TunnelLink], mtu: int) -> None:
        """Write only the routes of commands for which `is_granted` holds. Nothing waits for WireGuard."""
        by_shard: dict[int, dict[str, set[str]]] = {}
        for command in commands:
            device = links[command.owner or ""].device
            by_shard.setdefault(command.shard, {}).setdefault(device, set()).update(command.prefixes)
        for shard, targets in by_shard.items():
            await self._steer(self.routes_of(shard), targets, mtu)

    async def _steer(self, routes: PoolRoutes, targets: Targets, mtu: int) -> None:
        if self.ipv6_disabled:
            targets = {device: {each for each in prefixes if ":" not in each} for device, prefixes in targets.items()}
        await routes.steer(targets, mtu)

    async def _switch(
        self,
        revocation: Coroutine[None, None, None],
        routes: PoolRoutes,
        targets: Targets,
        covers: Targets,
        links: Mapping[str, TunnelLink],
        mtu: int,
        await_revocation: bool,
    ) -> dict[str, float]:
        """Revoke, grant and reroute, in that order. `await_revocation`: wait for a late revocation at the end."""
        started = self._clock.now()
        revoke_task = asyncio.create_task(revocation, name="parking")
        try:
            if (await asyncio.wait({revoke_task}, timeout=REVOKE_TIMEOUT_S))[0]:
                with suppress(KernelTimeout):  # raised below, once the traffic has moved
                    revoke_task.result()
            withdrawn = self._clock.now()
            for gateway, prefixes in targets.items():
                await self._grant(links[gateway], prefixes, covers.get(gateway))
            await self._steer(routes, {links[gateway].device: prefixes for gateway, prefixes in targets.items()}, mtu)
            moved = self._clock.now()
            if not await_revocation and not revoke_task.done():
                raise KernelTimeout("revoke AllowedIPs", REVOKE_TIMEOUT_S)
            await revoke_task  # if this raises, the move is applied but not confirmed
        finally:
            if not revoke_task.cancel() and not revoke_task.cancelled():
                revoke_task.exception()  # mark it as retrieved; this or another error is already propagating
            for gateway, prefixes in targets.items():  # even after an error, since a grant may have been applied
                self._allowed.setdefault(links[gateway].device, set()).update(prefixes)
        return {"withdraw": (withdrawn - started) * 1000, "peer_move": (moved - started) * 1000}

    async def _grant(self, tunnel: TunnelLink, prefixes: AbstractSet[str], cover: AbstractSet[str] | None) -> None:
        unpark = PeerUpdate(self._parking_key, replace_allowed_ips=frozenset())  # a longer prefix there would win
        if cover is None or tunnel.device in self._covered:
            updates = [unpark] if tunnel.device in self._shadowed else []
            updates.append(PeerUpdate(tunnel.public_key, add_allowed_ips=frozenset(prefixes)))
        else:
            allowed = self._allowed.get(tunnel.device, ())
            self._covered[tunnel.device] = {p for p in cover if p not in prefixes and p not in allowed}, prefixes
            updates = [unpark, PeerUpdate(tunnel.public_key, add_allowed_ips=frozenset(cover))]
        await self._wireguard.update(tunnel.device, updates)
        self._shadowed.discard(tunnel.device)
        self._forget_remnants(tunnel, prefixes)

    def _forget_remnants(self, tunnel: TunnelLink, prefixes: AbstractSet[str]) -> None:
        remnants = self._remnants.get(tunnel.device, {})
        for prefix in [prefix for prefix in remnants if prefix in prefixes]:
            del remnants[prefix]

    async def _replace_cover(self, tunnel: TunnelLink) -> None:
        """Grant the prefixes that the tunnel's cover stands for, if it has one, and then revoke the cover."""
        if tunnel.device not in self._covered:
            return
        aggregates, prefixes = self._covered[tunnel.device]
        updates = [
            PeerUpdate(tunnel.public_key, add_allowed_ips=frozenset(prefixes)),
            PeerUpdate(self._parking_key, add_allowed_ips=frozenset(aggregates)),
        ]
        with suppress_errno(errno.ENODEV):
            await self._wireguard.update(tunnel.device, updates)
        self._covered.pop(tunnel.device, None)
        self._allowed[tunnel.device] = self._allowed.get(tunnel.device, set()).union(prefixes) - aggregates

    async def park(
        self, commands: Iterable[EdgePool], links: Mapping[str, TunnelLink], gone: Iterable[str] = ()
    ) -> None:
        """Revoke pool prefixes from all gateways but the owner by moving them to a dummy peer's AllowedIPs.

        This takes one call per interface and never replaces a live peer's list. `gone` lists prefixes without an owner.
        """
        targets: dict[str, set[str]] = {"": set(gone)}
        for command in commands:
            targets.setdefault(command.owner or "", set()).update(command.prefixes)
        await self._revoke(targets, links, dead=False)

    async def revoke(self, tunnel: TunnelLink, prefixes: AbstractSet[str]) -> None:
        """Revoke from one gateway those of `prefixes` that it does not need for a shard or as a former owner."""
        await self._revoke_on(tunnel, [prefixes], dead=False)

    async def grant_kept(self, links: Mapping[str, TunnelLink]) -> None:
        """Grant former owners the prefixes that they were last seen to lack."""
        for gateway, prefixes in self.shared.kept.items():
            if (tunnel := links.get(gateway)) and (missing := prefixes - self._allowed.get(tunnel.device, set())):
                self._allowed.setdefault(tunnel.device, set()).update(missing)  # a grant that fails may be applied
                await self._grant(tunnel, missing, None)

    async def _revoke(self, targets: Targets, links: Mapping[str, TunnelLink], dead: bool) -> None:
        """Revoke each prefix in `targets` from all gateways but its target. `dead`: those gateways have failed."""
        revoking = (
            self._revoke_on(tunnel, [prefixes for name, prefixes in targets.items() if name != tunnel.gateway], dead)
            for tunnel in links.values()
        )
        for error in await asyncio.gather(*revoking, return_exceptions=True):  # finish all, even if one fails
            if error is not None:
                raise error

    async def _revoke_on(self, tunnel: TunnelLink, others: Sequence[AbstractSet[str]], dead: bool) -> None:
        await self._replace_cover(tunnel)  # one that an error left behind would survive the revocation
        allowed = self._allowed.get(tunnel.device, set())
        contained = any(allowed <= prefixes for prefixes in others)  # the usual case, which needs no copy
        revoked = allowed if contained else set[str]().union(*(allowed & prefixes for prefixes in others))
        known = self._remnants.get(tunnel.device, {})
        remnants = {prefix for prefix, wider in known.items() if any(wider in prefixes for prefixes in others)}
        # `fail_over` moves no shard.
        spared = self.shared.kept.get if dead else self.shared.needed_by
        if (revoked or remnants) and (needed := spared(tunnel.gateway)):
            revoked, remnants = revoked - needed, {prefix for prefix in remnants if known[prefix] not in needed}
        if remnants:
            self._shadowed.add(tunnel.device)
        elif not revoked:
            return
        revokes_all = len(revoked) == len(allowed)
        if dead and revokes_all and len(revoked) >= MIN_CLEAR_PREFIXES:
            update = PeerUpdate(tunnel.public_key, replace_allowed_ips=tunnel.permanent_ips)
        else:
            update = PeerUpdate(self._parking_key, add_allowed_ips=frozenset((*revoked, *remnants)))
        with suppress_errno(errno.ENODEV):  # a missing interface accepts nothing
            await self._wireguard.update(tunnel.device, [update])
        self._forget_remnants(tunnel, remnants)
        if revokes_all:
            self._allowed[tunnel.device] = set()
        else:
            allowed -= revoked

    def affected_devices(self, command: EdgePool, links: Mapping[str, TunnelLink]) -> frozenset[str]:
        """Return the tunnel interfaces that `command` changes: the owner's, and those that allow its prefixes now."""
        holders = {device for device, allowed in self._allowed.items() if not allowed.isdisjoint(command.prefixes)}
        tunnel = links.get(command.owner or "")
        return frozenset(holders | ({tunnel.device} if tunnel else set()))

    async def read_back(
        self, commands: Sequence[tuple[EdgePool, Mapping[str, float]]], links: Mapping[str, TunnelLink]
    ) -> list[ForwardingState]:
        """Read routes and AllowedIPs once, and return the forwarding state of each command's pool.

        Each command is paired with the phase durations of its move, which are copied into the result.
        """
        by_shard = {n: await self.routes_of(n).read() for n in {0, *(command.shard for command, _ in commands)}}
        routes = by_shard[0]
        allowed: dict[str, frozenset[str]] = {}
        for tunnel in links.values():
            peer = (await self._peers(tunnel)).get(tunnel.public_key)
            allowed[tunnel.gateway] = peer.allowed_ips if peer else frozenset()
            others = tunnel.permanent_ips.union(self._remnants.get(tunnel.device, ()))
            self._allowed[tunnel.device] = set(allowed[tunnel.gateway] - others)
        unkept = allowed | {name: allowed[name] - kept for name, kept in self.shared.kept.items() if name in allowed}
        owners = {command.owner for command, _ in commands}
        exclusive = {owner: _exclusive_prefixes(owner, links, routes, unkept) for owner in owners if owner}
        results = []
        for command, phases in commands:
            found = exclusive.get(command.owner or "")
            if command.is_sharded:
                own = {name: self.shared.allowed_for(command, name, prefixes) for name, prefixes in allowed.items()}
                results.append(_read_back(command, links, by_shard[command.shard], own, phases, self.ipv6_disabled))
            elif command.prefixes and found and found[0].issuperset(command.prefixes):
                results.append(ForwardingState(found[1], found[2], withdrawn=True, installed=True, phases_ms=phases))
            else:
                results.append(_read_back(command, links, routes, unkept, phases, self.ipv6_disabled))
        return results


def _overlapped(prefixes: AbstractSet[str], others: AbstractSet[str]) -> set[str]:
    """Return those of `prefixes` that share addresses with one of `others`."""
    return {prefix for prefix, found in overlapping(prefixes, others).items() if not others.isdisjoint(found)}


def _inside(prefixes: AbstractSet[str], others: AbstractSet[str]) -> dict[str, str]:
    """Map each of `prefixes` that is a proper subnet of one of `others` to that one."""
    overlaps = overlapping(prefixes, others).items() if prefixes and others else ()
    return {x: other for x, found in overlaps for other in found if other in others and _size(other) > _size(x)}


def _size(prefix: str) -> int:
    _, first, last = span(prefix)
    return last - first + 1


def _exclusive_prefixes(
    gateway: str, links: Mapping[str, TunnelLink], routes: Mapping[str, Route], allowed: Mapping[str, frozenset[str]]
) -> tuple[frozenset[str], frozenset[str], frozenset[str]] | None:
    """Return the prefixes that go to `gateway` and that only it may send from, and their `sends_to` and `accepts_from`.

    This is the usual result of `_read_back`, for all pools at once.
    """
    if gateway not in links:
        return None
    device = links[gateway].device
    exclusive = allowed[gateway].difference(*(allowed_ips for name, allowed_ips in allowed.items() if name != gateway))
    routed = {prefix for prefix, route in routes.items() if route.device == device}
    return exclusive & routed, frozenset({device}), frozenset({gateway})


def _read_back(
    command: EdgePool,
    links: Mapping[str, TunnelLink],
    routes: Mapping[str, Route],
    allowed: Mapping[str, frozenset[str]],
    phases_ms: Mapping[str, float],
    ipv6_disabled: bool = False,
) -> ForwardingState:
    """Compare `routes` and each gateway's AllowedIPs (`allowed`) with `command`."""
    sends_to = [routes.get(prefix) for prefix in command.prefixes if not (ipv6_disabled and ":" in prefix)]
    needs_no_route = bool(command.prefixes) and not sends_to
    devices = frozenset(route.device or "" for route in sends_to if route is not None)
    accepts = frozenset(name for name, allowed_ips in allowed.items() if not allowed_ips.isdisjoint(command.prefixes))
    target = links.get(command.owner or "")
    desired = frozenset({target.device}) if target else frozenset()
    return ForwardingState(
        sends_to=devices,
        accepts_from=accepts,
        withdrawn=devices <= desired,
        installed=target is not None
        and allowed[target.gateway].issuperset(command.prefixes)
        and (command.planned or accepts <= {command.owner})
        and (devices == desired or needs_no_route)
        and all(route is not None for route in sends_to),
        phases_ms=phases_ms,
    )


class SharedPrefixes:
    """Tracks which gateways may send from a prefix beside its owner. No I/O.

    Tells a move of one shard what it must leave to the others.

    AllowedIPs know neither shards nor connections. So a gateway keeps a prefix until its last shard has left and
    drained, and for as long as it is a former owner.
    """

    def __init__(self) -> None:
        self._fence = FenceState()
        self._owned: dict[str | None, set[str]] = {}
        self._predecessors: dict[str, set[str]] = {}
        """By pool or shard, the gateways that planned moves are leaving."""
        self._draining: dict[str, dict[str, set[int]]] | None = None
        """The same as shards by gateway and prefix; None if outdated."""
        self.kept: Mapping[str, AbstractSet[str]] = {}
        """By former owner, the prefixes for which it still answers its own connections."""

    def update(self, fence: FenceState) -> None:
        """Follow the accepted commands. Pools without shards count too, since they may just have lost them."""
        if fence is not self._fence:
            self._fence, self._owned, self._draining = fence, {}, None
            for accepted in fence.pools.values() if fence.shard_floor else ():
                self._owned.setdefault(accepted.command.owner, set()).update(accepted.command.prefixes)

    def begin_move(self, pool: str, previous: EdgePool | None, command: EdgePool) -> None:
        """In a planned move, let the old owner send until `end_moves`, however long the kernel takes to reroute."""
        if not command.planned:
            self.end_moves([pool])
        elif previous is not None and previous.owner and previous.owner != command.owner:
            self._predecessors.setdefault(pool, set()).add(previous.owner)
            self._draining = None

    def end_moves(self, pools: Iterable[str]) -> None:
        for pool in pools:
            if self._predecessors.pop(pool, None):
                self._draining = None

    def needed_by(self, gateway: str) -> AbstractSet[str]:
        """Return the prefixes that must not be revoked from `gateway`."""
        return self._owned.get(gateway, set()).union(self._draining_from(gateway), self.kept.get(gateway, ()))

    def allowed_for(self, command: EdgePool, gateway: str, allowed_ips: frozenset[str]) -> frozenset[str]:
        """Return the shard's prefixes in a gateway's `allowed_ips`, except those that it has for another reason."""
        prefixes = allowed_ips.intersection(command.prefixes)
        if gateway == command.owner:
            return prefixes
        unowned, draining = prefixes - self._owned.get(gateway, set()), self._draining_from(gateway)
        unowned -= self.kept.get(gateway, frozenset())
        return frozenset(p for p in unowned if p not in draining or command.shard in draining[p])

    def _draining_from(self, gateway: str) -> dict[str, set[int]]:
        if self._draining is None:
            self._draining = {}
            for pool in self._predecessors.keys() & self._fence.pools.keys() if self._fence.shard_floor else ():
                command = self._fence.pools[pool].command
                for predecessor, prefix in product(self._predecessors[pool], command.prefixes):
                    self._draining.setdefault(predecessor, {}).setdefault(prefix, set()).add(command.shard)
        return self._draining.get(gateway, {})
