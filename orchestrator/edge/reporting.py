"""Publishes an edge's reports to the leader: one on its gateways' health, and one for each pool.

Reports and log lines yield to a running failover, and those of thousands of pools are spread over time.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from logging import WARNING

from birdctl.commands import Bird
from dataplane.netlink.events import RouteEvents
from fsm.fence import AcceptedCommand, FenceState
from fsm.health.skipped import KEPT_PORT
from fsm.records import EdgePool, EdgeReport, GatewayObservation, PathFault
from fsm.records.finishing import Remaining
from fsm.records.forwarding import unfiltered_digest
from fsm.records.service_probes import ServiceProbeResult
from fsm.shards import pool_name
from orchestrator.agent.persistence import PersistedState
from orchestrator.agent.problems import NoRetry
from orchestrator.agent.runtime import MAX_FAULTS, AgentRuntime
from orchestrator.edge.backlog import BATCH_SIZE, Backlog
from orchestrator.edge.bgp import AnnouncementBatcher, RoutePoller, announcers
from orchestrator.edge.fallback import LeaderWait
from orchestrator.edge.health import HealthMonitor, as_reported
from orchestrator.edge.moves import PoolMover
from orchestrator.edge.plans import failover_log_fields
from orchestrator.edge.state import EdgeState
from orchestrator.edge.tasks import Tasks
from orchestrator.edge.tunnels import Tunnels

FAILOVER_PAUSE_S = 0.02
"""Between steps of reports while a failover runs."""
LOG_PAUSE_S = 0.05
"""Between steps of log lines, which can wait for the reports."""
_MAX_PREFIXES = 64
"""The leader rejects a fault with more."""


@dataclass
class Reporter:
    """Builds and publishes the reports. `is_busy` returns whether a failover is running."""

    runtime: AgentRuntime
    persisted: PersistedState[EdgeState]
    tunnels: Tunnels
    moves: PoolMover
    health: HealthMonitor
    route_events: RouteEvents
    bird: Bird
    tasks: Tasks
    is_busy: Callable[[], bool]
    leader_wait: LeaderWait
    remaining: Callable[[str, EdgePool], tuple[Remaining, ...]]
    detoured: Callable[[str], tuple[Remaining, ...]]

    @property
    def _fence(self) -> FenceState:
        return self.persisted.state.fence

    def __post_init__(self) -> None:
        clock, on_error = self.runtime.clock, partial(self.runtime.problems.set_or_clear, "routes")
        self.pools_changed = asyncio.Event()
        """Set whenever the state of a pool in the kernel may have changed."""
        self.mapped: Mapping[str, str] = {}
        """By pool, the digest of the port mappings that are installed."""
        self.is_withheld: Callable[[str, EdgePool], bool] = lambda pool, command: False
        """Whether a command's rules have yet to be tried. Whoever says so reports the pool afterwards."""
        self._unfiltered: dict[str, str] = {}
        self.service_probe: Callable[[str, EdgePool | None], ServiceProbeResult | None] = lambda pool, command: None
        """Returns the result of a pool's Service probe, given the command in force."""
        self.outside: Callable[[str, EdgePool | None], str] = lambda pool, command: ""
        """The same for the outside check of its public ports."""
        self.announcements = AnnouncementBatcher(clock, lambda: self._fence.pools, self.is_busy, self.report_pools)
        self.poller = RoutePoller(self.bird, clock, self.is_busy, self.announcements.on_change, on_error)
        self._reports = Backlog(self._publish, self._before_batch, self.tasks.start)
        self._logs = Backlog(_call_all, partial(clock.sleep, LOG_PAUSE_S), self.tasks.start)

    def report_health(self, observations: Mapping[str, GatewayObservation]) -> None:
        runtime, highest = self.runtime, self._fence.highest_epoch
        bird = "up" if self.health.sessions.is_bird_up else "silent"
        gateways = {name: as_reported(observation) for name, observation in observations.items()}
        problems, faults = runtime.problems.messages(), _within_limit(runtime.faults())
        report = EdgeReport(runtime.instance, gateways, bird, highest, problems, faults=faults)
        report = replace(report, awaits_leader=self.leader_wait.awaits_leader)
        runtime.publish(replace(report, path_mtus=self.health.path_mtus(), too_big=runtime.too_big))

    def report_pools(self, pools: Collection[str]) -> None:
        if pools:
            self.pools_changed.set()
        if self.tasks.group is None:
            self._publish(pools)
        else:
            self._reports.add(pools)

    def report_failover(self, pools: list[str], failed: Collection[str]) -> None:
        """Report the `pools` whose plans were executed, and then the gateway's failure. The kernel refused `failed`."""
        self.end_outages()
        self._publish(pools[:BATCH_SIZE])  # with the gateway's failure, so that the leader starts with finished moves
        self.report_pools(pools)
        self.report_health(self.health.observations(self.tunnels.links))
        accepted = self._fence.pools
        self._logs.add([partial(self._log_plan, pool, accepted[pool]) for pool in pools if pool not in failed])

    def _log_plan(self, pool: str, accepted: AcceptedCommand) -> None:
        self.runtime.log("plan carried out", level=WARNING, **failover_log_fields(pool, accepted))

    def end_outages(self) -> None:
        """Log and report the outage of each moved pool whose new gateway has replied."""
        recovered = self.moves.end_outages(lambda: self.health.probes(self.tunnels.links))
        log = partial(self.runtime.log, "pool reachable again")
        self._logs.add([partial(log, pool=p, outage_estimate_ms=self.moves.entry_for(p).outage_ms) for p in recovered])
        self.report_pools(recovered)

    async def _before_batch(self) -> None:
        """Let a failover finish and its outages end, so that each pool is reported once."""
        await self.runtime.clock.sleep(FAILOVER_PAUSE_S if self.is_busy() else 0)
        self.end_outages()

    def _publish(self, pools: Iterable[str]) -> None:
        devices = {link.device: name for name, link in self.tunnels.links.items()}

        def of_prefix(prefix: str) -> list[str]:
            if (signalled := devices.get(self.route_events.device(prefix))) is not None:
                return [signalled]
            return [name for name in self.poller.announcers(prefix) if self.health.sessions.down_at_s(name) is None]

        for pool in pools:
            with self.runtime.problems.capture(NoRetry(f"report on {pool}")):
                self._publish_pool(pool, of_prefix)

    def _publish_pool(self, pool: str, of_prefix: Callable[[str], list[str]]) -> None:
        accepted, entry = self._fence.pools.get(pool), self.moves.pools.get(pool)
        if entry is None or (accepted is None and entry.refused is None):
            return
        if accepted is not None and self.is_withheld(pool, accepted.command):
            return
        report = entry.report(accepted, self._announcers(accepted.command, of_prefix) if accepted else ())
        judge_service = partial(self.service_probe, pool, accepted.command if accepted else None)
        probe = self.runtime.problems.attempt(f"Service probe of {pool}", judge_service, None)
        mapped, unfiltered = self._digests(pool_name(pool))
        outside = str(self.outside(pool, accepted.command if accepted else None))
        if mapped or probe or outside:
            report = replace(report, mapped=mapped, unfiltered=unfiltered, service_probe=probe, outside=outside)
        if accepted is not None and accepted.command.former:
            report = replace(report, remaining=self.remaining(pool, accepted.command))
        if pool in self.persisted.state.detours:
            report = replace(report, detoured=self.detoured(pool))
        self.runtime.publish(report, "pool", pool)

    def _digests(self, pool: str) -> tuple[str, str]:
        """Return a report's `mapped` and `unfiltered`. Both keep their values until a new command is installed."""
        mapped = self.mapped.get(pool, "")
        accepted = self._fence.pools.get(pool)
        if not mapped or accepted is None or accepted.command.deleted:
            self._unfiltered.pop(pool, None)
        else:
            command = accepted.command
            unfiltered = unfiltered_digest(command.port_mappings, command.proxy_neighbors, command.source_nat)
            if mapped in (command.mapped, unfiltered):
                self._unfiltered[pool] = unfiltered
        return mapped, self._unfiltered.get(pool, "")

    def _announcers(self, command: EdgePool, of_prefix: Callable[[str], list[str]]) -> tuple[str, ...]:
        if not self.tunnels.ipv6_disabled or command.deleted or not command.prefixes:
            return announcers(command.prefixes, of_prefix)
        if ipv4 := [prefix for prefix in command.prefixes if ":" not in prefix]:
            return announcers(ipv4, of_prefix)
        # No IPv6 announcement can arrive here, and the leader must not wait for one.
        return tuple(sorted(name for name in self.tunnels.links if self.health.sessions.down_at_s(name) is None))


def _within_limit(faults: Sequence[PathFault]) -> tuple[PathFault, ...]:
    """Return at most MAX_FAULTS, which still name every pool that is certainly not served."""
    if len(faults) <= MAX_FAULTS:
        return tuple(faults)
    ranked = sorted(faults, key=lambda fault: (fault.kind == KEPT_PORT, not fault.certain, bool(fault.mapping)))
    shown = ranked[: MAX_FAULTS - 1]
    rest = [fault for fault in ranked[MAX_FAULTS - 1 :] if fault.certain]
    prefixes = {prefix for fault in rest for prefix in fault.prefixes}
    prefixes -= {prefix for fault in shown if fault.certain for prefix in fault.prefixes}
    if not prefixes:
        return tuple(ranked[:MAX_FAULTS])
    if len(prefixes) > _MAX_PREFIXES:
        prefixes = {"::/0" if ":" in prefix else "0.0.0.0/0" for prefix in prefixes}
    detail = f"{len(rest)} more ports or pools are not forwarded"
    return *shown, replace(rest[0], detail=detail, prefixes=tuple(sorted(prefixes)), fix="", mapping="", subject="more")


def _call_all(calls: Iterable[Callable[[], None]]) -> None:
    for call in calls:
        call()
