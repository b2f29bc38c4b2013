"""The controller that measures each pool's traffic on an edge or a gateway, and publishes a summary of bounded size."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from heapq import nlargest

from dataplane.nft.counters import CountersDamaged
from dataplane.probe.prober import IN_USE_BYTES_PER_S
from fsm.records.telemetry import MAX_POOLS, FlowStats, PoolTraffic, TrafficReport
from orchestrator.agent.controller import Controller
from orchestrator.agent.meter import BATCH_SIZE, Meter, Totals, TrafficReadings, paced_batches
from orchestrator.agent.problems import format_error
from orchestrator.agent.runtime import AgentRuntime
from orchestrator.tasks.periodic import Periodic

READ_INTERVAL_S, PREFIXES_PER_S = 1.0, 1000
"""The pause between two readings grows with the number of prefixes, which bounds their share of a CPU."""
REPORT_INTERVAL_S, LISTED_PER_S = 5.0, 2
"""The pause between two reports grows with the number of pools listed, which bounds the traffic to etcd."""
_QUIET_INTERVAL_S = 6.0
"""Between two readings on an idle site that carries almost no traffic."""
_QUIET_REPORT_S = 30.0
"""Between two reports there. Scanners change the counters all day, and each report is a write to etcd's disk."""

Pools = Callable[[], Iterable[tuple[str, Sequence[str]]]]
"""Returns each pool's name and prefixes, from a snapshot that later changes do not affect."""


class TrafficCounters(Controller):
    """Reads the pools' counters periodically. It takes no lock, and its errors do not affect the agent's readiness."""

    def __init__(self, runtime: AgentRuntime, meter: Meter, pools: Pools) -> None:
        self._runtime, self._meter, self._pools = runtime, meter, pools
        self._key = runtime.keys.traffic(runtime.role, runtime.name)
        self._is_current = self._is_in_use = self._is_idle = False
        self._error = ""
        self._latest: dict[str, PoolTraffic] = {}
        self._reported_s = runtime.clock.now()
        self._due_s = self._quiet_until_s = 0.0
        self._published: TrafficReport | None = None

    def readings(self) -> TrafficReadings:
        """Return the totals of the last reading, for metrics. There are none if it failed."""
        pools = dict(self._meter.pools) if self._is_current else {}
        return TrafficReadings(pools, self._meter.measures_drops, failing=bool(self._error))

    def latest(self) -> Mapping[str, PoolTraffic]:
        """Return the traffic of every pool at the time of the last report."""
        return dict(self._latest) if self._is_current else {}

    async def run(self) -> None:
        async for job in Periodic(self._runtime.clock, READ_INTERVAL_S, self._runtime.pace):
            self._is_idle = self._runtime.pace.is_idle
            await self.measure()
            job.interval_s = max(READ_INTERVAL_S, self._meter.size / PREFIXES_PER_S)
            job.idle_s = 0.0 if self._is_in_use or self._error else _QUIET_INTERVAL_S

    async def measure(self) -> None:
        """Update and read the kernel's counters once, and publish a report if one is due."""
        try:
            await self._meter.set_pools(self._pools())
            await self._meter.read()
        except Exception as error:  # noqa: BLE001 - logged, and shown as unknown traffic
            # A set that the kernel resizes while it is read may look incomplete, but not twice.
            if isinstance(error, CountersDamaged) and self._error:
                self._meter.reinstall()
            if format_error(error) != self._error:
                self._runtime.log("traffic counters unavailable", what=format_error(error))
            self._is_current, self._error, self._due_s = False, format_error(error), 0.0
            self._publish(None)
            return
        self._is_current, self._error = True, ""
        if self._runtime.clock.now() >= self._due_s:
            was_in_use, report = self._is_in_use, await self._report()
            is_quiet = self._is_idle and self._published is not None and not (was_in_use or self._is_in_use)
            if not is_quiet or self._runtime.clock.now() >= self._quiet_until_s:
                self._publish(report)

    def _publish(self, report: TrafficReport | None) -> None:
        if report != self._published:
            self._published = report
            self._quiet_until_s = self._runtime.clock.now() + _QUIET_REPORT_S - READ_INTERVAL_S
        session = self._runtime.store_session
        if session is not None and (report is not None or session.reports.latest(self._key) is not None):
            session.reports.set(self._key, report)

    async def _report(self) -> TrafficReport | None:
        clock, pools, latest = self._runtime.clock, self._meter.pools, self._latest
        now = clock.now()
        elapsed_s, self._reported_s = max(now - self._reported_s, READ_INTERVAL_S), now
        async for names in paced_batches(list(latest), clock):
            for pool in names:
                if pool not in pools:
                    del latest[pool]
        busiest: list[str] = []
        sums, increases = (Totals(), Totals()), (Totals(), Totals())
        async for names in paced_batches(pools, clock, BATCH_SIZE // 8):
            for pool in names:
                before, flows = latest.get(pool), []
                for at, old in enumerate((before.inbound, before.outbound) if before else (None, None)):
                    totals = _sum(family[at] for family in pools[pool].values())
                    increase = _since(totals, old)
                    _sum((totals,), sums[at])
                    _sum((increase,), increases[at])
                    flows.append(self._flow(at, totals, increase, elapsed_s))
                latest[pool] = PoolTraffic(*flows)
            busiest = nlargest(MAX_POOLS, (*busiest, *names), key=lambda pool: _rank(latest[pool]))
        self._is_in_use = any(each.bytes >= IN_USE_BYTES_PER_S * elapsed_s for each in increases)
        if not pools:
            return None
        self._due_s = now + max(REPORT_INTERVAL_S, len(busiest) / LISTED_PER_S)
        total = PoolTraffic(*(self._flow(at, sums[at], increases[at], elapsed_s) for at in (0, 1)))
        return TrafficReport(total, {pool: latest[pool] for pool in sorted(busiest)})

    def _flow(self, direction: int, totals: Totals, increase: Totals, elapsed_s: float) -> FlowStats:
        measured = self._meter.measures_drops[direction]
        return FlowStats(
            bytes=totals.bytes,
            packets=totals.packets,
            drops=totals.drops if measured else None,
            bits_per_s=round(8 * increase.bytes / elapsed_s),
            packets_per_s=round(increase.packets / elapsed_s, 2),
            drops_per_s=round(increase.drops / elapsed_s, 2) if measured else None,
        )


def _sum(parts: Iterable[Totals], into: Totals | None = None) -> Totals:
    total = into or Totals()
    for part in parts:
        total.bytes += part.bytes
        total.packets += part.packets
        total.drops += part.drops
    return total


def _since(totals: Totals, old: FlowStats | None) -> Totals:
    """Return the increase since `old`. The totals of a pool that has lost an address family may have decreased."""
    if old is None:
        return totals
    drops = totals.drops - (old.drops or 0)
    return Totals(max(totals.bytes - old.bytes, 0), max(totals.packets - old.packets, 0), max(drops, 0))


def _rank(traffic: PoolTraffic) -> tuple[float, int]:
    """Order pools by their packet rate, drops included, and idle ones by their past traffic."""
    inbound, outbound = traffic.inbound, traffic.outbound
    rate = inbound.packets_per_s + outbound.packets_per_s + (inbound.drops_per_s or 0) + (outbound.drops_per_s or 0)
    return rate, inbound.packets + outbound.packets + (inbound.drops or 0)
