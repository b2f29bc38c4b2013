"""Points pools at gateways: AllowedIPs decide which gateway may send, and the route decides which one receives.

A failover revokes the old gateway's AllowedIPs, grants the new one's and replaces the route. A planned move grants and
reroutes first, and revokes only after in-flight replies have drained.
"""

import asyncio
import errno
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from dataplane.diff import AddRoute, DeleteRoute, ReplaceRoute
from dataplane.errors import KernelRefused, KernelTimeout
from dataplane.model import ROUTE_PROTOCOL, Route
from dataplane.rtnetlink.netlink import Netlink
from dataplane.wireguard.port import PeerState, PeerUpdate, WireGuard
from fsm.ports import Clock
from fsm.records import EdgePool

PATIENCE_S = 0.1
"""How long a move waits for the old gateway's AllowedIPs to be revoked. That normally takes a millisecond."""


@dataclass(frozen=True, slots=True)
class Lane:
    """The interface and WireGuard peer of one gateway's tunnel."""

    gateway: str
    device: str
    public_key: str
    own: frozenset[str] = frozenset()
    """The gateway's permanent AllowedIPs: its tunnel and probe addresses."""


@dataclass(frozen=True, slots=True)
class SteeringSeen:
    """A pool's forwarding state on an edge, as read from the kernel's routes and WireGuard's AllowedIPs.

    `sends_to` has the interfaces of the pool's routes, and `accepts_from` the gateways whose AllowedIPs include its
    prefixes. `installed` means that both point at the owner and, unless the move was planned, that no other gateway may
    send.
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

    def __init__(self, wireguard: WireGuard, netlink: Netlink, clock: Clock, table: int, parking_key: str) -> None:
        self._wireguard, self._netlink, self._clock = wireguard, netlink, clock
        self._table, self._parking_key = table, parking_key
        self._holders: dict[str, set[str]] = {}
        """Maps each prefix to the tunnels whose gateway has it in AllowedIPs."""
        self._routed: set[str] = set()
        """Prefixes that had one of our routes at the last read."""

    async def learn(self, lanes: Mapping[str, Lane], held: frozenset[str]) -> None:
        """Read each tunnel's AllowedIPs into the cache, and revoke those not in `held`, the current pool prefixes.

        A gateway's own tunnel and probe addresses are kept.
        """
        holders: dict[str, set[str]] = {}
        for tunnel in lanes.values():
            peers = await self._peers(tunnel)
            allowed = peers[tunnel.public_key].allowed_ips if tunnel.public_key in peers else frozenset()
            parked = peers[self._parking_key].allowed_ips if self._parking_key in peers else frozenset()
            surplus = allowed - tunnel.own - held
            if surplus:
                await self._wireguard.update(tunnel.device, [PeerUpdate(self._parking_key, add_allowed_ips=surplus)])
            if surplus or parked - held:
                # The parking peer carries no traffic, so replacing its list is safe.
                update = PeerUpdate(self._parking_key, replace_allowed_ips=parked & held)
                await self._wireguard.update(tunnel.device, [update])
            for prefix in allowed - surplus:
                holders.setdefault(prefix, set()).add(tunnel.device)
        self._holders = holders

    async def _peers(self, tunnel: Lane) -> Mapping[str, PeerState]:
        """Read a tunnel's peers. A missing interface counts as having none, so that it cannot block other tunnels."""
        try:
            return (await self._wireguard.read(tunnel.device)).peers
        except KernelRefused as error:
            if error.errno != errno.ENODEV:
                raise
            return {}

    async def carry_out(
        self, commands: Sequence[EdgePool], gone: Collection[str], lanes: Mapping[str, Lane], mtu: int
    ) -> list[SteeringSeen]:
        """Apply pool commands to AllowedIPs and routes in one batch, and return each pool's resulting state.

        `gone` lists prefixes that no pool has any more. In a planned move, the old gateway keeps its AllowedIPs until
        the caller revokes them with `park`. No two commands may share a prefix. An error may leave the batch partly
        applied.

        Rerouting waits at most PATIENCE_S for the old AllowedIPs to be revoked. A hung userspace WireGuard process
        forwards nothing anyway, and must not keep pools on a dead gateway.
        """
        started = self._clock.now()
        owned = [command for command in commands if command.owner is not None]
        kept = {prefix for command in owned for prefix in command.prefixes}
        ownerless = {prefix for command in commands if command.owner is None for prefix in command.prefixes}
        removed = frozenset((ownerless | set(gone)) - kept)
        if removed:
            await self._unroute(removed)
        unplanned = [c for c in commands if not c.planned or c.owner is None]
        parking = asyncio.create_task(self.park(unplanned, lanes, gone=removed), name="parking")
        try:
            if (await asyncio.wait({parking}, timeout=PATIENCE_S))[0]:
                _raise_unless_timeout(parking)
            withdrawn = self._clock.now()
            await self._grant(owned, lanes)
            await self._route(
                [
                    Route(prefix, self._table, lanes[command.owner or ""].device, mtu_lock=mtu)
                    for command in owned
                    for prefix in command.prefixes
                ]
            )
            moved = self._clock.now()
            await parking  # if this raises, the move is applied but not confirmed
        finally:
            if not parking.cancel() and not parking.cancelled():
                parking.exception()  # mark it as retrieved; this or another error is already propagating
        phases = {"withdraw": (withdrawn - started) * 1000, "peer_move": (moved - started) * 1000}
        return await self.look([(c, phases if c.owner is not None else {}) for c in commands], lanes)

    async def _grant(self, commands: Iterable[EdgePool], lanes: Mapping[str, Lane]) -> None:
        """Add each pool's prefixes to the AllowedIPs of the gateway that owns it, with one call per interface."""
        granted: dict[str, set[str]] = {}
        for command in commands:
            granted.setdefault(command.owner or "", set()).update(command.prefixes)
        for gateway, prefixes in granted.items():
            tunnel = lanes[gateway]
            update = PeerUpdate(tunnel.public_key, add_allowed_ips=frozenset(prefixes))
            await self._wireguard.update(tunnel.device, [update])
            for prefix in prefixes:
                self._holders.setdefault(prefix, set()).add(tunnel.device)

    async def _route(self, routes: Sequence[Route]) -> None:
        """Add `routes`, atomically replacing bgplb's own. Raises Conflict if another program's route collides."""
        if any(route.prefix not in self._routed for route in routes):
            self._routed |= set(await self._read_routes())
        ops = [ReplaceRoute(route) if route.prefix in self._routed else AddRoute(route) for route in routes]
        if ops:
            await self._netlink.change_routes(ops)
        self._routed |= {route.prefix for route in routes}

    async def _unroute(self, prefixes: Collection[str]) -> None:
        ours = await self._read_routes()
        ops = [DeleteRoute(ours[prefix]) for prefix in sorted(prefixes) if prefix in ours]
        if ops:
            await self._netlink.change_routes(ops)
        self._routed -= set(prefixes)

    async def _read_routes(self) -> dict[str, Route]:
        """Read bgplb's routes from the kernel and return the one with the lowest metric for each prefix."""
        found = sorted(
            await self._netlink.routes(self._table, ROUTE_PROTOCOL), key=lambda r: r.metric or 0, reverse=True
        )
        return {route.prefix: route for route in found}

    async def park(self, commands: Iterable[EdgePool], lanes: Mapping[str, Lane], gone: Iterable[str] = ()) -> None:
        """Revoke pool prefixes from all gateways but the owner by moving them to a dummy peer's AllowedIPs.

        This takes one call per interface and never replaces a live peer's list. `gone` lists prefixes without an owner.
        """
        owners = dict.fromkeys(gone) | {prefix: c.owner for c in commands for prefix in c.prefixes}
        to_revoke = {
            tunnel.device: frozenset(
                prefix
                for prefix, owner in owners.items()
                if owner != tunnel.gateway and tunnel.device in self._holders.get(prefix, ())
            )
            for tunnel in lanes.values()
        }
        parking = (self._park_on(device, prefixes) for device, prefixes in to_revoke.items() if prefixes)
        found = await asyncio.gather(*parking, return_exceptions=True)  # finish all, even if one fails
        for error in found:
            if error is not None:
                raise error

    async def _park_on(self, device: str, prefixes: frozenset[str]) -> None:
        try:
            await self._wireguard.update(device, [PeerUpdate(self._parking_key, add_allowed_ips=prefixes)])
        except KernelRefused as error:
            if error.errno != errno.ENODEV:
                raise  # ENODEV is fine: a missing interface accepts nothing
        for prefix in prefixes:
            self._holders[prefix].discard(device)

    def touched(self, command: EdgePool, lanes: Mapping[str, Lane]) -> frozenset[str]:
        """Return the tunnel interfaces that `command` changes: the owner's, and those that allow its prefixes now."""
        holders = {device for prefix in command.prefixes for device in self._holders.get(prefix, ())}
        tunnel = lanes.get(command.owner or "")
        return frozenset(holders | ({tunnel.device} if tunnel else set()))

    async def look(
        self, commands: Sequence[tuple[EdgePool, Mapping[str, float]]], lanes: Mapping[str, Lane]
    ) -> list[SteeringSeen]:
        """Read routes and AllowedIPs once, and return the forwarding state of each command's pool.

        Each command is paired with the phase durations of its move, which are copied into the result.
        """
        routes = await self._read_routes()
        allowed: dict[str, frozenset[str]] = {}
        for tunnel in lanes.values():
            peer = (await self._peers(tunnel)).get(tunnel.public_key)
            allowed[tunnel.gateway] = peer.allowed_ips if peer else frozenset()
        self._routed = set(routes)
        return [_read_back(command, lanes, routes, allowed, phases) for command, phases in commands]


def _raise_unless_timeout(parking: asyncio.Task[None]) -> None:
    """Re-raise the error of the finished AllowedIPs revocation task `parking`, unless it is a KernelTimeout."""
    try:
        parking.result()
    except KernelTimeout:
        return


def _read_back(
    command: EdgePool,
    lanes: Mapping[str, Lane],
    routes: Mapping[str, Route],
    allowed: Mapping[str, frozenset[str]],
    phases_ms: Mapping[str, float],
) -> SteeringSeen:
    """Return where `routes` send a pool's traffic, which gateways may reply, and whether both match `command`.

    `allowed` maps gateways to their AllowedIPs.
    """
    sends_to = [routes.get(prefix) for prefix in command.prefixes]
    devices = frozenset(route.device or "" for route in sends_to if route is not None)
    accepts = frozenset(name for name, held in allowed.items() if not held.isdisjoint(command.prefixes))
    target = lanes.get(command.owner or "")
    wanted = frozenset({target.device}) if target else frozenset()
    return SteeringSeen(
        sends_to=devices,
        accepts_from=accepts,
        withdrawn=devices <= wanted,
        installed=target is not None
        and allowed[target.gateway].issuperset(command.prefixes)
        and (command.planned or accepts <= {command.owner})
        and devices == wanted
        and all(route is not None for route in sends_to),
        phases_ms=phases_ms,
    )
