"""The edge's view of BGP: its BGP and BFD session with each gateway, and the pool prefixes that each announces."""

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from math import inf

from birdctl import names
from birdctl.commands import BfdSession, Bird
from birdctl.errors import BirdError, BirdRefused
from birdctl.replies import Code
from dataplane.model import canonical
from dataplane.netlink.events import RouteChange
from fsm.fence import AcceptedCommand
from fsm.health import rest
from fsm.ports import Clock
from fsm.records import Tunnel
from fsm.types import Session
from orchestrator.edge import state as edge_state
from orchestrator.tasks.idle import Pace
from orchestrator.tasks.periodic import Periodic

POLL_S, IDLE_POLL_S = 0.2, 1.5
SIMULTANEOUS_S = 0.05
"""Sessions that go down within this time of each other count as simultaneous."""
FIRST_SESSION_S = 6.0
"""How long after another gateway's session a silent gateway's may still come up: its tunnel is reset every 2.5 s."""


@dataclass(slots=True)
class _Peer:
    neighbor: str
    probe_prefix: str
    has_route: bool = False
    bfd_up: bool = False
    was_up: bool = False
    """Whether this agent has seen the session up in the current BIRD process."""
    expected_s: float = inf
    """Until then: the time by which it should be up, because another session is."""
    is_overdue: bool = False
    down_at_s: float | None = None
    last_down_s: float = -inf
    slow_until_s: float = -inf
    """BFD has had the timers of a resting tunnel until then."""

    def forget(self) -> None:
        self.was_up, self.expected_s, self.is_overdue = False, inf, False


class BgpSessions:
    """Tracks whether each session is up. When one goes down, the netlink reader calls `on_change` synchronously.

    BIRD exports the routes it learns to a kernel routing table, the signal table. A gateway always announces the
    address that the edge probes, so the deletion of that route shows that the session is down. BIRD is polled only to
    check that the table can be trusted.
    """

    def __init__(self, bird: Bird, clock: Clock, on_change: Callable[[str], None], pace: Pace | None = None) -> None:
        self._pace = pace or Pace()
        self._bird, self._clock, self._on_change = bird, clock, on_change
        self._peers: dict[str, _Peer] = {}
        self._process: str | None = None
        self.is_bird_up = False
        self._is_resting, self._rest_changed = False, asyncio.Event()

    def set_tunnels(self, tunnels: Iterable[Tunnel], routes: Iterable[str]) -> None:
        """Set the tunnels whose BGP sessions are tracked. `routes` lists the prefixes that BIRD has learned."""
        present = set(routes)
        peers: dict[str, _Peer] = {}
        for tunnel in tunnels:
            peer = self._peers.get(tunnel.name)
            probe_prefix = f"{tunnel.probe_ipv4}/32"
            if peer is None or peer.probe_prefix != probe_prefix or peer.neighbor != tunnel.gateway_ipv4:
                peer = _Peer(tunnel.gateway_ipv4, probe_prefix, has_route=probe_prefix in present)
            peers[tunnel.name] = peer
        self._peers = peers

    def on_route(self, change: RouteChange) -> None:
        """Update a gateway's session state when BIRD adds or deletes the kernel route to its probe address."""
        for gateway, peer in self._peers.items():
            if peer.probe_prefix == change.prefix and peer.has_route != change.added:
                peer.has_route = change.added
                peer.was_up = peer.was_up or (change.added and peer.bfd_up)
                peer.down_at_s = None if change.added else self._clock.now()
                peer.last_down_s = peer.last_down_s if peer.down_at_s is None else peer.down_at_s
                self._on_change(gateway)

    def has_route(self, gateway: str) -> bool:
        return gateway in self._peers and self._peers[gateway].has_route

    def down_at_s(self, gateway: str) -> float | None:
        """Return when the BGP session with `gateway` went down, or None if it is up or was never seen to fail."""
        peer = self._peers.get(gateway)
        return None if peer is None else peer.down_at_s

    def interrupted_s(self, gateway: str, stall_ended_s: float) -> float:
        """Return when the gateway last lost its session, or the end of the agent's stall if it has none to lose.

        A session that outlives a stall shows that only the agent stood still, and not the host, unless BFD was slow.
        """
        if (peer := self._peers.get(gateway)) is None:
            return -inf
        is_proof = peer.has_route and peer.slow_until_s < stall_ended_s
        return max(peer.last_down_s, -inf if is_proof else stall_ended_s)

    def set_resting(self, is_resting: bool) -> None:
        """Record whether BIRD is told to use slow timers. A session keeps them until its gateway confirms the end."""
        self._is_resting = is_resting
        self._rest_changed.set()
        for peer in self._peers.values():
            peer.slow_until_s = inf

    def was_slow(self, gateway: str, since_s: float) -> bool:
        """Return whether the session is up, and has had the timers of a resting tunnel at any time after `since_s`."""
        return self.has_route(gateway) and self._peers[gateway].slow_until_s > since_s

    def status(self, gateway: str, probes_pass: Callable[[str], bool]) -> tuple[Session, str]:
        """Return the state of the BGP session with `gateway` (up, down or unknown), and the reason if unknown.

        `probes_pass` returns whether the probes through a given gateway succeed.
        """
        peer = self._peers.get(gateway)
        if peer is None:
            return Session.UNKNOWN, "no tunnel"
        if not self.is_bird_up:
            return Session.UNKNOWN, "BIRD is not responding"
        if peer.has_route:
            return (Session.UP, "") if peer.bfd_up else (Session.UNKNOWN, "BFD is not up")
        if not peer.was_up:
            # The gateway may have died while the agent was away. One that answers is only waiting for BGP to connect.
            if peer.is_overdue and not probes_pass(gateway):
                return Session.DOWN, ""
            return Session.UNKNOWN, "not seen since the agent connected to BIRD"
        if self._all_down_together(peer) and all(probes_pass(name) for name in self._peers):
            return Session.UNKNOWN, "all sessions went down at once while probes pass"
        return Session.DOWN, ""

    def _all_down_together(self, peer: _Peer) -> bool:
        down_times = [other.down_at_s for other in self._peers.values() if other.was_up]
        times = [at_s for at_s in down_times if at_s is not None]
        if peer.down_at_s is None or len(times) < 2 or len(times) < len(down_times):
            return False
        return max(times) - min(times) <= SIMULTANEOUS_S

    async def run(self) -> None:
        schedule = Periodic(self._clock, POLL_S, self._pace, IDLE_POLL_S)
        while True:
            self._rest_changed.clear()
            await self.poll()
            is_speeding_up = not self._is_resting and any(each.slow_until_s == inf for each in self._peers.values())
            schedule.idle_s = 0.0 if is_speeding_up else IDLE_POLL_S
            await schedule.wait(self._rest_changed)

    async def poll(self) -> None:
        """Read BIRD's BFD sessions once, and detect whether BIRD is unreachable or has restarted."""
        try:
            up = {str(session.address): session for session in await self._bird.bfd_sessions() if session.up}
        except BirdError:
            self._mark_bird_unreachable()
            return
        before = {name: self._key(peer) for name, peer in self._peers.items()}
        process = self._bird.process
        if self._process is not None and process != self._process:
            for peer in self._peers.values():
                peer.forget()
        self._process, self.is_bird_up = process, True
        for peer in self._peers.values():
            peer.bfd_up = peer.neighbor in up
            peer.was_up = peer.was_up or (peer.has_route and peer.bfd_up)
            if self._is_resting or _is_slow(up.get(peer.neighbor)):
                peer.slow_until_s = inf
            else:
                peer.slow_until_s = min(peer.slow_until_s, self._clock.now())
        self._expect_sessions()
        for name, peer in self._peers.items():
            if before[name] != self._key(peer):
                self._on_change(name)

    def _expect_sessions(self) -> None:
        """Time the sessions that have not been seen yet. One that is up shows that the fault is not the edge's."""
        now, is_any_up = self._clock.now(), any(peer.has_route and peer.bfd_up for peer in self._peers.values())
        for peer in self._peers.values():
            if is_any_up:
                peer.expected_s = min(peer.expected_s, now + FIRST_SESSION_S)
            peer.is_overdue = not peer.was_up and now >= peer.expected_s

    def _mark_bird_unreachable(self) -> None:
        changed, self.is_bird_up = self.is_bird_up, False
        for peer in self._peers.values():
            peer.bfd_up = False
            if peer.has_route:  # a stalled BIRD drops its sessions, but one that was down before still is
                peer.forget()
        if changed:
            for name in self._peers:
                self._on_change(name)

    def _key(self, peer: _Peer) -> tuple[bool, ...]:
        return (self.is_bird_up, peer.has_route, peer.bfd_up, peer.was_up, peer.is_overdue)


def _is_slow(session: BfdSession | None) -> bool:
    return session is not None and session.timeout_ms >= 2 * rest.BFD_INTERVAL_MS


BATCH_WINDOW_S = 0.05
"""Route changes within this window are reported together."""


def announcers(prefixes: Iterable[str], announcers_of: Callable[[str], Collection[str]]) -> tuple[str, ...]:
    """Return the gateways that announce any of `prefixes`, or none if one of the prefixes is not announced."""
    per_prefix = [announcers_of(prefix) for prefix in prefixes]
    return tuple(sorted(set[str]().union(*per_prefix))) if all(per_prefix) else ()


class AnnouncementBatcher:
    """Collects the pools whose BGP announcements changed and passes them to `report` in batches.

    `pools` returns each pool's current routing command. Reports are deferred while `is_busy` returns True.

    When a BGP session fails, its routes are withdrawn one by one. A report for each would slow down the failover.
    """

    def __init__(
        self,
        clock: Clock,
        pools: Callable[[], Mapping[str, AcceptedCommand]],
        is_busy: Callable[[], bool],
        report: Callable[[Collection[str]], None],
    ) -> None:
        self._clock, self._pools, self._is_busy, self._report = clock, pools, is_busy, report
        self._prefixes: set[str] = set()
        self._wake = asyncio.Event()
        self._by_prefix: tuple[object, dict[str, list[str]]] = (None, {})

    def on_change(self, prefix: str) -> None:
        """Queue a report for each pool that has `prefix`, whose BGP route changed. Called by the netlink reader."""
        self._prefixes.add(prefix)
        self._wake.set()

    async def run(self) -> None:
        """Report the pools whose BGP announcements changed, in batches, until cancelled.

        A batch waits for running failovers, which a thousand reports would slow down.
        """
        while True:
            await self._wake.wait()
            await self._clock.sleep(BATCH_WINDOW_S)
            while self._is_busy():
                await self._clock.sleep(BATCH_WINDOW_S)
            self._wake.clear()
            prefixes, self._prefixes, pools = self._prefixes, set(), self._pools()
            if self._by_prefix[0] is not pools:
                self._by_prefix = (pools, edge_state.by_prefix(pools))
            if names := {name for prefix in prefixes for name in self._by_prefix[1].get(prefix, ())}:
                self._report(names)


ROUTE_POLL_S = 0.2
PAUSE_FACTOR, MAX_PAUSE_S = 4, 2.0
"""The pause after a slow poll, as a multiple of its duration and at most."""


@dataclass(slots=True)
class _Learned:
    prefixes: frozenset[str] = frozenset()
    counters: tuple[str, ...] | None = None
    """BIRD's import counters from before `prefixes` was read; None if it must be read again."""


class RoutePoller:
    """Polls the edge's BIRD for the gateways' announcements when there are too many for the signal table.

    Keeps the prefixes that each followed gateway announces, and passes each one that changed to `on_change`.

    While BIRD does not respond, the last known announcements stay, as they would in the signal table. `on_error` gets
    each poll's error, or "" without one.

    Announcements only confirm a move, so they can wait. A session's routes are listed only after its counters have
    changed.
    """

    def __init__(
        self,
        bird: Bird,
        clock: Clock,
        is_busy: Callable[[], bool],
        on_change: Callable[[str], None],
        on_error: Callable[[str], None],
    ) -> None:
        self._bird, self._clock, self._is_busy = bird, clock, is_busy
        self._on_change, self._on_error = on_change, on_error
        self._learned: dict[str, _Learned] = {}
        self._enabled = asyncio.Event()

    def set_gateways(self, gateways: Iterable[str]) -> None:
        """Set the gateways to poll. With none, BIRD is left alone."""
        before, self._learned = self._learned, {name: self._learned.get(name) or _Learned() for name in gateways}
        for name in before.keys() - self._learned.keys():
            self._replace(before[name], frozenset())
        if self._learned:
            self._enabled.set()
        else:
            self._enabled.clear()
            self._on_error("")

    def session_changed(self, gateway: str) -> None:
        """Read the gateway's routes again whatever its counters say, since a new session starts them from zero."""
        if (learned := self._learned.get(gateway)) is not None:
            learned.counters = None

    def announcers(self, prefix: str) -> list[str]:
        """Return the gateways that announced `prefix` at the last poll."""
        return [name for name, learned in self._learned.items() if prefix in learned.prefixes]

    async def run(self) -> None:
        """Poll until cancelled, but not while `is_busy` returns True."""
        while True:
            await self._enabled.wait()
            began_s = self._clock.now()
            if not self._is_busy():
                await self.poll()
            await self._clock.sleep(min(max(ROUTE_POLL_S, PAUSE_FACTOR * (self._clock.now() - began_s)), MAX_PAUSE_S))

    async def poll(self) -> None:
        """Read the routes of each session whose counters have changed."""
        failure = ""
        for gateway, learned in tuple(self._learned.items()):
            try:
                await self._read(names.session_protocol(gateway), learned)
            except BirdError as error:
                new_gateway = isinstance(error, BirdRefused) and error.code == Code.NO_PROTOCOL_MATCHES
                if not new_gateway:
                    failure = failure or f"cannot read the announcements of {gateway}: {error}"
        self._on_error(failure if self._learned else "")

    async def _read(self, protocol: str, learned: _Learned) -> None:
        counters = await self._bird.import_counters(protocol)
        if counters != learned.counters:
            prefixes = await self._bird.prefixes(protocol) if counters else ()
            learned.counters = counters
            self._replace(learned, frozenset(canonical(prefix)[0] for prefix in prefixes))

    def _replace(self, learned: _Learned, prefixes: frozenset[str]) -> None:
        changed, learned.prefixes = learned.prefixes ^ prefixes, prefixes
        for prefix in changed:
            self._on_change(prefix)
