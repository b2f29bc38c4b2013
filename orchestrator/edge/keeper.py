"""Keeps open connections on the gateway that answered them when their pool moves, until they end or that one does.

A move takes two steps. `stage` loads the rules, which change nothing while the old owner has the route. The route's
change is then the whole switch. It happens within `moving`, as does that of a failover.

A former owner's `Hold` ends when the command no longer lists it, and without a leader when none of its connections
remains, its limit passes or it dies.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace

from dataplane.conntrack.wire import Connection
from dataplane.errors import DataplaneError
from dataplane.sync import liveness
from fsm.fence import FenceState, spread_pools
from fsm.records import EdgePool, GatewayObservation
from fsm.records.finishing import MAX_FORMER_OWNERS, Remaining
from fsm.types import family_of
from orchestrator.agent.controller import Controller
from orchestrator.agent.persistence import PersistedState
from orchestrator.agent.problems import NoRetry, format_error
from orchestrator.agent.runtime import AgentRuntime
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.edge import kept_flows
from orchestrator.edge.keeping import Hold, Keeping, begun_hold, following, with_hold, with_lent_flows, without
from orchestrator.edge.kept_flows import KeptRules, Wanted
from orchestrator.edge.moves import PoolMover, PoolUpdate
from orchestrator.edge.plans import DeadGateway, dead_gateways
from orchestrator.edge.resizing import Resize, find_resize
from orchestrator.edge.routes import PoolRoutes
from orchestrator.edge.shares import Loss, Share, ShareIndex
from orchestrator.edge.state import EdgeState, by_gateway, commands, probe_sources
from orchestrator.edge.steering import Steering
from orchestrator.edge.tasks import Tasks
from orchestrator.edge.tunnels import Tunnels
from orchestrator.tasks.periodic import IDLE_TICK_S, Periodic

TICK_S = 0.25
LEARN_S = 2.0
"""On an edge without conntrack, the UDP flows that show themselves this soon after a move count as old ones."""
COUNT_S, LATER_COUNT_S, EARLY_S = 1.0, 5.0, 60.0
"""The interval between counts, and that once the latest move is `EARLY_S` ago."""
COUNT_SHARE, COUNT_S_PER_POOL = 0.05, 0.005
"""Longer intervals limit the share of a core that counting takes, and the reports to 200 a second."""
FORGET_AFTER_S = 10.0
"""Stamps outlast their pool's last hold by this time, in which the connections that were lost are reset."""
LASTING_S = 7.0
"""The leader hears of a detour's connections after this long. Until 5 s, those that have closed still count."""
COUNTING = NoRetry("counting connections")

Held = tuple[str, str]
"""A pool or shard, and one of its former owners."""


@dataclass(eq=False)
class FlowKeeper(Controller):
    """`is_busy` returns whether a failover is running, and `publish` sends the reports of pools."""

    runtime: AgentRuntime
    config: EdgeAgentConfig
    persisted: PersistedState[EdgeState]
    steering: Steering
    tunnels: Tunnels
    moves: PoolMover
    tasks: Tasks
    is_busy: Callable[[], bool]
    publish: Callable[[Collection[str]], None]

    def __post_init__(self) -> None:
        self.on_lost: Callable[[Sequence[Loss]], None] = lambda losses: None
        """Called once the routes have changed. It must return at once, since a failover may hold the kernel lock."""
        self.untracked_flows: Callable[[], Iterable[Connection]] = tuple
        """Returns the TCP connections that began while conntrack was off. It may block."""
        self.rules = KeptRules(self.runtime, self.config, self.persisted, self.tunnels, self._wanted)
        self.staging = asyncio.Lock()
        """Hold this from `stage` to `unstage`, and take it before the kernel lock."""
        self._clock, self._wake = self.runtime.clock, asyncio.Event()
        self._staged: dict[str, tuple[EdgePool, Hold | None]] = {}
        self._frozen: Wanted | None = None
        """The rules that stay while routes change."""
        self._resize: Resize | None = None
        """A change of the number of shards that is staged."""
        self._unfenced: dict[Held, float] = {}
        self._learning: dict[str, float] = {}
        """Both have the time until which that applies."""
        self._counts: dict[Held, Remaining] = {}
        self._stamped: set[str] = set()
        """The pools whose flows may have stamps."""
        self._moved_s = self._count_s = self._forget_s = self._clock.now()

    @property
    def _keeping(self) -> Mapping[str, Keeping]:
        return self.persisted.state.keeping

    def index(self, shares: Iterable[Share]) -> ShareIndex:
        """Return an index that places conntrack entries in `shares`. Another thread may use it."""
        tunnels, marks = self.persisted.state.base.tunnels, self.config.marks
        return ShareIndex(shares, kept_flows.stamps(marks, tunnels), marks.mask, probe_sources(tunnels))

    def remaining(self, pool: str, command: EdgePool) -> tuple[Remaining, ...]:
        """Return the counts for a pool's report. A former owner without a hold has nothing left at this edge."""
        held = self._keeping[pool].gateways if pool in self._keeping else ()
        detour, found = self.persisted.state.detours.get(pool), []
        for former in command.former[:MAX_FORMER_OWNERS]:
            count = self._counts.get((pool, former.gateway))
            if former.gateway == command.owner:  # after a failover that the leader has yet to hear of
                continue
            if detour is not None and former.gateway == detour.via:  # it gets more
                continue
            if count is not None and count.epoch == former.epoch:
                found.append(count)
            elif former.gateway not in held:
                found.append(Remaining(former.gateway, former.epoch, 0))
        return tuple(found)

    def detoured(self, pool: str) -> tuple[Remaining, ...]:
        """Return the counts of the standbys whose connections from a detour have lasted."""
        detour, keeping = self.persisted.state.detours.get(pool), self._keeping.get(pool)
        unlisted = {each.gateway for each in detour.former if not each.is_silent} if detour else set()
        holds = (hold for hold in (keeping.holds if keeping else ()) if hold.gateway in unlisted)
        counts = (self._counts.get((pool, x.gateway)) for x in holds if self._clock.now() >= x.since_s + LASTING_S)
        return tuple(count for count in counts if count and count.connections)[:MAX_FORMER_OWNERS]

    def shard_counts(self) -> tuple[Mapping[str, int], Mapping[str, int]]:
        """Return by prefix the number of shards that get clients now, and that of a staged change.

        A shard that ends loses its clients with the staged rules, which keep their flows, and its route only later.
        """
        current = spread_pools(self.persisted.state.fence)
        if self._resize is None:
            return current, {}
        staged = spread_pools(self._resize.fence)
        return {prefix: min(count, staged[prefix]) for prefix, count in current.items() if prefix in staged}, staged

    def _shares(
        self, pools: Mapping[str, tuple[EdgePool, Keeping | None]], fence: FenceState | None = None
    ) -> list[Share]:
        spread = spread_pools(fence or self.persisted.state.fence)
        routed = ((pool, command, keeping) for pool, (command, keeping) in pools.items() if command.prefixes)
        return [Share(pool, command, spread.get(command.prefixes[0], 1), keeping) for pool, command, keeping in routed]

    def _current(self, pools: Iterable[str]) -> dict[str, tuple[EdgePool, Keeping | None]]:
        accepted = self.persisted.state.routed.pools
        return {pool: (accepted[pool].command, self._keeping.get(pool)) for pool in pools if pool in accepted}

    def _wanted(self) -> Wanted:
        if self._frozen is not None:
            return self._frozen
        if not self._keeping and not self._staged and not self._resize:
            return Wanted()
        pools, unfenced, learning = self._current(self._keeping), set(self._unfenced), set(self._learning)
        for pool, (command, hold) in self._staged.items():
            keeping = self._keeping.get(pool)
            pools[pool] = command, with_hold(keeping, hold) if hold else keeping
            if hold is not None:
                unfenced.add((pool, hold.gateway))
                learning.update([pool] if keeping is None and not hold.is_tracked else [])
        if resize := self._resize:
            pools = {pool: each for pool, each in pools.items() if pool not in resize.ended}
            pools |= {pool: (resize.fence.pools[pool].command, each) for pool, each in resize.keeping.items()}
            learning.update(self._untracked(resize))
        return Wanted(self._shares(dict(sorted(pools.items())), resize.fence if resize else None), unfenced, learning)

    @staticmethod
    def _untracked(resize: Resize) -> list[str]:
        return [pool for pool, each in resize.keeping.items() if not each.holds[-1].is_tracked]

    # ---- a pool moves ------------------------------------------------------------------------------------------------

    def _needs_staging(self, pool: str, previous: EdgePool | None, command: EdgePool) -> bool:
        """Whether the rules must change before a command's routes do."""
        is_resized = pool in self._keeping and previous is not None and previous.prefixes != command.prefixes
        return is_resized or (bool(command.former) and begun_hold(previous, command, 0.0) is not None)

    async def stage(self, updates: Sequence[PoolUpdate], fence: FenceState, *, is_urgent: bool = False) -> bool:
        """Load the rules for `updates`, until `moving` or `unstage`. If it returns False, a move keeps nothing."""
        staged = [each for each in updates if self._needs_staging(each.pool, each.previous, each.command)]
        resize = find_resize(updates, self.persisted.state.routed, fence, self._keeping, self._clock.now())
        if not staged and not resize:
            return True
        moving = [each.command for each in (updates if resize else staged)]
        is_tracked, now = await self._is_tracked(moving), self._clock.now()
        self._resize = resize and resize.with_tracking(is_tracked, self._keeping)
        for update in staged:
            hold = begun_hold(update.previous, update.command, now)
            self._staged[update.pool] = update.command, hold and replace(hold, is_tracked=is_tracked)
        try:
            if resize:  # a new shard's policy rule must precede the rule that gives its mark
                async with self.runtime.kernel_lock:
                    desired = self.runtime.desired_state()
                    await self.runtime.kernel.restore(desired.kernel, desired.tables)
            await self.rules.install(self.tasks if is_urgent else None)
            failure = self.rules.refusal
        except DataplaneError as error:
            failure = format_error(error)
        marked = kept_flows.packet_marks(self.config.marks, self.persisted.state)
        if any(hold and hold.gateway not in marked for _, hold in self._staged.values()):
            failure = f"marks.mask {self.config.marks.mask:#x} has too few bits for these gateways and shards"
        if failure:
            self.runtime.log("connections cannot stay on their gateway", pools=len(staged), reason=failure)
            self.unstage()
        return not failure

    async def _is_tracked(self, moving: Sequence[EdgePool]) -> bool:
        """Whether conntrack knows these pools' flows, because a port mapping or the host's firewall needs it."""
        if any(not hold.is_tracked for keeping in self._keeping.values() for hold in keeping.holds):
            return False  # only the rules for that hold have turned it on
        versions = {6 if ":" in prefix else 4 for command in moving for prefix in command.prefixes}
        versions -= {6} if self.tunnels.ipv6_disabled else set()
        return await asyncio.to_thread(lambda: all(map(liveness.is_tracking, versions)))

    def unstage(self) -> None:
        if self._staged or self._resize:
            self._stamped.update(self._staged, self._resize.keeping if self._resize else ())
            self._staged, self._resize = {}, None
            self._on_change()

    def after(self, updates: Iterable[PoolUpdate]) -> Mapping[str, Keeping]:
        """Return what is kept once `updates` are applied."""
        resized = self._resize.keeping if self._resize and self._resize.updates is updates else {}
        if not self._keeping and not self._staged and not resized:
            return self._keeping
        kept, now = {**self._keeping, **resized}, self._clock.now()
        for update in updates:
            keeping = kept.pop(update.pool, None)
            command, hold = self._staged.get(update.pool, (None, None))
            if hold is not None and command is update.command and update.pool not in resized:
                keeping = with_hold(keeping, hold)
            if keeping := keeping and following(keeping, update.command, now):
                kept[update.pool] = keeping
        return self._keeping if kept == self._keeping else kept

    @contextmanager
    def moving(self, updates: Sequence[PoolUpdate]) -> Iterator[None]:
        """Follow accepted commands or plans, which the block applies to the kernel. Needs the kernel lock."""
        before = self._keeping
        resize = self._resize if self._resize and self._resize.updates is updates else None
        if before or self._staged or resize:
            # A gateway that gets its pool back needs its rules until the route has changed.
            self._frozen = self._wanted()
            self._set(self.after(updates))
        try:
            yield
        finally:
            if self._frozen is not None or self._counts:
                self._frozen = None
                self._take_over(updates, before)
            if self._keeping is not before:
                self.runtime.wake.set()  # again, since a pass may have seen the frozen rules
            if resize:
                self._resize, self._moved_s = None, self._clock.now()
                self._learning |= dict.fromkeys(self._untracked(resize), self._moved_s + LEARN_S)
                self._count_s = self._moved_s + COUNT_S
            self._declare_losses([each for each in updates if not resize or each.pool not in resize.ended], before)

    def _take_over(self, updates: Iterable[PoolUpdate], before: Collection[str]) -> None:
        """Turn staged holds into real ones, whose times count from now."""
        now = self._clock.now()
        for pool, command, previous in ((each.pool, each.command, each.previous) for each in updates):
            listed = {each.gateway for each in command.former if each.gateway != command.owner}
            for former in previous.former if previous else ():
                if former.gateway not in listed:
                    self._counts.pop((pool, former.gateway), None)
            staged, hold = self._staged.get(pool, (None, None))
            if staged is command:
                del self._staged[pool]
            if staged is command and hold is not None:
                self._unfenced[pool, hold.gateway] = now + self.moves.linger_s()
                if not hold.is_tracked and pool not in before:
                    self._learning[pool] = now + LEARN_S
                self._moved_s, self._count_s = now, min(self._count_s, now + COUNT_S)

    def _declare_losses(self, updates: Iterable[PoolUpdate], before: Mapping[str, Keeping]) -> None:
        ended, left, previous = list[Held](), list[Held](), dict[str, tuple[EdgePool, Keeping | None]]()
        for pool, command, old in ((each.pool, each.command, each.previous) for each in updates):
            if old is not None and (pool in before or old.owner != command.owner):
                previous[pool] = old, before.get(pool) and with_lent_flows(before[pool])
                in_use = {command.owner, *(self._keeping[pool].gateways if pool in self._keeping else ())}
                ended += ((pool, gateway) for gateway in (before[pool].gateways - in_use if pool in before else ()))
                left += [(pool, old.owner)] if old.owner and old.owner not in in_use else []
        self._lose(ended, left, previous)

    def _set(self, keeping: Mapping[str, Keeping]) -> None:
        is_changed = keeping is not self._keeping
        self.persisted.state = replace(self.persisted.state, keeping=keeping)
        kept: dict[str, set[str]] = {}
        for command, each in self._current(keeping).values():
            for gateway in each.gateways if each else ():
                kept.setdefault(gateway, set()).update(command.prefixes)
        self.steering.shared.kept = kept
        if is_changed:
            self._stamped.update(keeping)
            self._on_change()

    def _on_change(self) -> None:
        self._forget_s = self._clock.now() + FORGET_AFTER_S
        self.runtime.wake.set()
        self._wake.set()

    # ---- a hold ends -------------------------------------------------------------------------------------------------

    def end_dead(self, observations: Mapping[str, GatewayObservation]) -> None:
        """End the holds of the gateways that are dead. The work per pool comes after a failover that is due."""
        former = {name: observations[name] for name in self.steering.shared.kept if name in observations}
        if dead := dead_gateways(former):
            self.tasks.start(self._end_dead(dead), "end of dead former owners")

    async def _end_dead(self, dead: Collection[DeadGateway]) -> None:
        async with self.runtime.kernel_lock:
            families = {pool: family_of(x.prefixes) for pool, (x, _) in self._current(self._keeping).items()}
            held = [(pool, x.gateway) for pool, x in self._holds() if (x.gateway, families[pool]) in dead]
            detoured = {(pool, x.gateway) for pool, x in self._holds() if x.is_silent}  # they wait for the failover
            held = [each for each in held if each not in detoured]
        self._end(held, "the gateway is dead")

    def _holds(self) -> list[tuple[str, Hold]]:
        return [(pool, hold) for pool, keeping in self._keeping.items() for hold in keeping.holds]

    def _end(self, held: Sequence[Held], reason: str) -> None:
        if held:
            self.tasks.start(self._end_holds(held, reason), "end of former owners")

    async def _end_holds(self, held: Sequence[Held], reason: str) -> None:
        """It takes the kernel lock first, so that a failover goes ahead, and none is ended halfway through a move."""
        epochs = {(pool, hold.gateway): hold.epoch for pool, hold in self._holds()}
        async with self.runtime.kernel_lock:
            unchanged = {(pool, x.gateway) for pool, x in self._holds() if epochs.get((pool, x.gateway)) == x.epoch}
            if not (ended := [each for each in held if each in unchanged]):
                return
            previous, kept, reset = self._current(pool for pool, _ in ended), dict(self._keeping), 0
            for pool, gateway in ended:
                if keeping := without(kept.pop(pool), {gateway}, previous[pool][0].owner or ""):
                    kept[pool] = keeping
                last = self._counts.get((pool, gateway), Remaining(gateway, 0, 0))
                self._counts[pool, gateway] = Remaining(gateway, epochs[pool, gateway], 0, last.connections)
                reset += last.connections
            self._set(kept)
            self.persisted.save_async(self.persisted.state)
            self._lose(ended, (), previous)
        gateways = sorted({gateway for _, gateway in ended})
        self.runtime.log("former owner fenced off", gateways=gateways, pools=len(previous), reset=reset, reason=reason)

    def _lose(
        self, ended: Sequence[Held], left: Sequence[Held], previous: Mapping[str, tuple[EdgePool, Keeping | None]]
    ) -> None:
        """Declare lost the flows of the holds that have `ended`, and of the owners that pools have `left`."""
        shares = {share.pool: share for share in self._shares(previous)}
        if losses := [Loss(shares[pool], gateway) for pool, gateway in left if pool in shares]:
            self.on_lost(losses)
        if released := [Loss(shares[pool], gateway) for pool, gateway in ended if pool in shares]:
            self.tasks.start(self._release(released), "fence")

    async def _release(self, losses: Sequence[Loss]) -> None:
        """Fence gateways off, and send their flows to the owners. A pass removes the rest, and repairs a failure."""
        try:
            async with self.runtime.kernel_lock:
                state, prefixes = self.persisted.state, dict[str, set[str]]()
                for share, gateway in losses:
                    prefixes.setdefault(gateway, set()).update(share.command.prefixes)
                wanted = self.rules.desired_state().kernel.routes
                for gateway, tunnel in by_gateway(state.base).items():
                    if gateway in prefixes and gateway in self.tunnels.links:
                        table = kept_flows.table_of(tunnel)
                        unused = prefixes[gateway].difference(x.prefix for x in wanted if x.table == table)
                        await PoolRoutes(self.runtime.kernel.netlink, table).remove(unused)
                        owned = (x for each in commands(state).values() if each.owner == gateway for x in each.prefixes)
                        await self.steering.revoke(self.tunnels.links[gateway], prefixes[gateway].difference(owned))
        finally:
            self.on_lost(losses)
            self.publish({loss.share.pool for loss in losses})

    # ---- the controller ----------------------------------------------------------------------------------------------

    async def setup(self) -> None:
        """Resume the saved holds whose policy rules are still there.

        After a reboot, or after an agent that did not know of them, flows without a stamp may be any gateway's.
        """
        if not self._keeping:
            return
        tables = set[int]()
        with self.runtime.problems.capture("kernel"):
            tables = {rule.table for rule in (await self.runtime.kernel.netlink.read(())).rules if rule.ours}
        tunnels, kept, now = self.persisted.state.base.tunnels, {}, self._clock.now()
        intact = {each.name for each in tunnels if kept_flows.table_of(each) in tables}
        for pool, (command, saved) in self._current(self._keeping).items():
            if saved and saved.gateways <= intact and (keeping := following(saved, command, now)):
                kept[pool] = keeping
        self._stamped.update(self._keeping)
        self._set(kept)
        self.persisted.save_async(self.persisted.state)

    async def after_apply(self) -> None:
        """Give back the AllowedIPs that a former owner has lost, as with a tunnel that was created again."""
        if self._keeping and not self.rules.refusal:
            with self.runtime.problems.capture("former owners"):
                async with self.runtime.kernel_lock:
                    await self.steering.grant_kept(self.tunnels.links)
        else:
            self.runtime.problems.clear("former owners")

    async def run(self) -> None:
        ticks = Periodic(self._clock, TICK_S, self.runtime.pace, IDLE_TICK_S)
        while True:
            await (ticks.wait(self._wake) if self._keeping or self._stamped else self._wake.wait())
            self._wake.clear()
            self._pass_time()
            now = self._clock.now()
            if self._keeping and now >= self._count_s and not self.is_busy():
                with self.runtime.problems.capture(COUNTING):
                    await self._count()
            elif not self._keeping:
                self.runtime.problems.clear(COUNTING)
            if now >= self._forget_s and not (self._staged or self._resize) and self._stamped - self._keeping.keys():
                await self._forget()

    def _pass_time(self) -> None:
        now, phases = self._clock.now(), len(self._unfenced) + len(self._learning)
        self._unfenced = {held: until_s for held, until_s in self._unfenced.items() if until_s > now}
        self._learning = {pool: until_s for pool, until_s in self._learning.items() if until_s > now}
        if len(self._unfenced) + len(self._learning) < phases:
            self.runtime.wake.set()
        if holds := self._holds():
            expired = [(pool, x.gateway) for pool, x in holds if now >= x.since_s + x.limit_s]
            self._end(expired, "its time is up")
            marked = kept_flows.packet_marks(self.config.marks, self.persisted.state)
            self._end([(pool, x.gateway) for pool, x in holds if x.gateway not in marked], "it has no tunnel or mark")
            if not self._staged and (refusal := self.rules.refusal):
                self._end([(pool, x.gateway) for pool, x in holds], refusal)

    async def _count(self) -> None:
        began_s, settled = self._clock.now(), (each for each in self._holds() if each[0] not in self._staged)
        holds = [(pool, hold) for pool, hold in settled if (pool, hold.gateway) not in self._unfenced]
        holds = [(pool, hold) for pool, hold in holds if not hold.is_silent]
        if not holds:
            return
        is_learning = set(self._learning)
        # A connection that conntrack has not seen has been silent since the move.
        is_partial = any(not x.is_tracked and began_s < x.since_s + liveness.IDLE_TCP_S for _, x in holds)
        index = self.index(self._shares(self._current(self._keeping)))
        untracked = self.untracked_flows if is_partial else tuple
        interval_s = COUNT_S if began_s < self._moved_s + EARLY_S else LATER_COUNT_S
        self._count_s = began_s + max(interval_s, COUNT_S_PER_POOL * len(holds))
        counts = await asyncio.to_thread(kept_flows.count_open, index, untracked, self.is_busy)
        self._count_s = max(self._count_s, began_s + (self._clock.now() - began_s) / COUNT_SHARE)
        if counts is None:
            return
        current, changed, finished = set(self._holds()), set(), []
        for pool, hold in holds:
            held, count = (pool, hold.gateway), Remaining(hold.gateway, hold.epoch, counts[pool, hold.gateway])
            if (pool, hold) not in current:
                continue
            if count.connections and (count != self._counts.get(held) or pool in self.persisted.state.detours):
                self._counts[held] = count
                changed.add(pool)
            elif not count.connections and pool not in is_learning:
                self._counts.pop(held, None)
                finished.append(held)
        self.publish(changed)
        self._end(finished, "no connection remains")

    async def _forget(self) -> None:
        pools, due_s = self._stamped - self._keeping.keys(), self._forget_s

        def is_interrupted() -> bool:  # a new move needs its stamps
            return self._forget_s != due_s or bool(self._staged) or self.is_busy()

        stamped = self.index(self._shares(self._current(pools)))
        everything = self.index(self._shares(self._current(self.persisted.state.fence.pools)))
        mask = self.config.marks.mask
        try:
            await self.runtime.reconciler.load_rules()  # in case no pass has removed the rules that stamp
            await asyncio.to_thread(kept_flows.forget_flows, stamped, everything, mask, is_interrupted)
        except (DataplaneError, OSError) as error:
            self.runtime.log("stamps of connections not cleared", reason=format_error(error))
        if not is_interrupted():
            self._stamped -= pools
