"""Publishes an edge's reports to the leader: one on its gateways' health, and one for each pool.

Reports and log lines yield to a running failover, and those of thousands of pools are spread over time.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial

from birdctl.commands import Bird
from dataplane.rtnetlink.events import RouteEvents
from fsm.fence import AcceptedCommand
from fsm.records import EdgeReport, GatewayObservation
from orchestrator.agents.edge.announcements import AnnouncementBatcher, announcers
from orchestrator.agents.edge.backlog import BATCH_SIZE, Backlog
from orchestrator.agents.edge.health import HealthMonitor, as_reported
from orchestrator.agents.edge.moves import PoolMover
from orchestrator.agents.edge.plans import failover_log_fields
from orchestrator.agents.edge.route_poller import RoutePoller
from orchestrator.agents.edge.state import EdgeState
from orchestrator.agents.edge.tasks import Tasks
from orchestrator.agents.edge.tunnels import Tunnels
from orchestrator.agents.persistence import PersistedState
from orchestrator.agents.runtime import MAX_FAULTS, AgentRuntime

FAILOVER_PAUSE_S = 0.02
"""Between steps of reports while a failover runs."""
LOG_PAUSE_S = 0.05
"""Between steps of log lines, which can wait for the reports."""


@dataclass
class Reporter:
    """Builds and publishes the reports. `busy` returns whether a failover is running."""

    shell: AgentRuntime
    kept: PersistedState[EdgeState]
    tunnels: Tunnels
    moves: PoolMover
    watch: HealthMonitor
    events: RouteEvents
    bird: Bird
    tasks: Tasks
    busy: Callable[[], bool]

    def __post_init__(self) -> None:
        clock, on_error = self.shell.clock, partial(self.shell.problems.set_or_clear, "routes")
        self.pools_changed = asyncio.Event()
        """Set whenever the state of a pool in the kernel may have changed."""
        self.mapped: Mapping[str, str] = {}
        """By pool, the digest of the port mappings that are installed."""
        self.announcements = AnnouncementBatcher(
            clock, lambda: self.kept.state.fence.pools, self.busy, self.report_pools
        )
        self.poller = RoutePoller(self.bird, clock, self.busy, self.announcements.on_change, on_error)
        self._reports = Backlog(self._publish, self._before_step, self.tasks.start)
        self._logs = Backlog(_call_all, partial(clock.sleep, LOG_PAUSE_S), self.tasks.start)

    def report_health(self, observations: Mapping[str, GatewayObservation]) -> None:
        shell, highest = self.shell, self.kept.state.fence.highest_epoch
        bird = "up" if self.watch.sessions.is_bird_up else "silent"
        gateways = {name: as_reported(observation) for name, observation in observations.items()}
        problems, faults = shell.problems.messages(), shell.faults()[:MAX_FAULTS]
        shell.publish(EdgeReport(shell.instance, gateways, bird, highest, problems, faults=faults))

    def report_pools(self, pools: Collection[str]) -> None:
        """Publish the reports of `pools`, now or soon."""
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
        self.report_health(self.watch.observations(self.tunnels.links))
        held = self.kept.state.fence.pools
        self._logs.add([partial(self._log_plan, pool, held[pool]) for pool in pools if pool not in failed])

    def _log_plan(self, pool: str, accepted: AcceptedCommand) -> None:
        self.shell.log("plan carried out", **failover_log_fields(pool, accepted))

    def end_outages(self) -> None:
        """Log and report the outage of each moved pool whose new gateway has replied."""
        recovered = self.moves.end_outages(lambda: self.watch.probes(self.tunnels.links))
        log = partial(self.shell.log, "pool reachable again")
        self._logs.add([partial(log, pool=p, outage_estimate_ms=self.moves.entry_for(p).outage_ms) for p in recovered])
        self.report_pools(recovered)

    async def _before_step(self) -> None:
        """Let a failover finish and its outages end, so that each pool is reported once."""
        await self.shell.clock.sleep(FAILOVER_PAUSE_S if self.busy() else 0)
        self.end_outages()

    def _publish(self, pools: Iterable[str]) -> None:
        devices = {lane.device: name for name, lane in self.tunnels.links.items()}

        def of_prefix(prefix: str) -> list[str]:
            if (signalled := devices.get(self.events.device(prefix))) is not None:
                return [signalled]
            return [name for name in self.poller.announcers(prefix) if self.watch.sessions.down_at_s(name) is None]

        for pool in pools:
            accepted, known = self.kept.state.fence.pools.get(pool), self.moves.pools.get(pool)
            if known is None or (accepted is None and known.refused is None):
                continue
            report = known.report(accepted, announcers(accepted.command.prefixes if accepted else (), of_prefix))
            self.shell.publish(
                replace(report, mapped=self.mapped[pool]) if pool in self.mapped else report, "pool", pool
            )


def _call_all(calls: Iterable[Callable[[], None]]) -> None:
    for call in calls:
        call()
