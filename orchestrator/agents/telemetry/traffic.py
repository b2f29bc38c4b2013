"""The controller that measures each pool's traffic on an edge or a gateway, and publishes a summary of bounded size."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from heapq import nlargest

from dataplane.nft.counters import Damaged
from fsm.records.telemetry import MAX_POOLS, Flow, PoolTraffic, TrafficReport
from orchestrator.agents.controller import Duty
from orchestrator.agents.problems import brief
from orchestrator.agents.readings import TrafficReadings
from orchestrator.agents.runtime import Shell
from orchestrator.agents.telemetry.meter import SLICE, Meter, Totals, slices

READ_EVERY_S, PREFIXES_PER_S = 1.0, 1000
"""The pause between two readings grows with the number of prefixes, which bounds their share of a CPU."""
REPORT_EVERY_S, LISTED_PER_S = 5.0, 2
"""The pause between two reports grows with the number of pools listed, which bounds the traffic to etcd."""

Pools = Callable[[], Iterable[tuple[str, Sequence[str]]]]
"""Returns each pool's name and prefixes, from a snapshot that later changes do not affect."""


class TrafficCounters(Duty):
    """Reads the pools' counters periodically. It takes no lock, and its errors do not affect the agent's readiness."""

    def __init__(self, shell: Shell, meter: Meter, pools: Pools) -> None:
        self._shell, self._meter, self._pools = shell, meter, pools
        self._key = shell.keys.traffic(shell.role, shell.name)
        self._current = False
        self._error = ""
        self._latest: dict[str, PoolTraffic] = {}
        self._reported_s = shell.clock.now()
        self._due_s = 0.0

    def readings(self) -> TrafficReadings:
        """Return the totals of the last reading, for metrics. There are none if it failed."""
        pools = dict(self._meter.pools) if self._current else {}
        return TrafficReadings(pools, self._meter.measures_drops, failing=bool(self._error))

    def latest(self) -> Mapping[str, PoolTraffic]:
        """Return the traffic of every pool at the time of the last report."""
        return dict(self._latest) if self._current else {}

    async def run(self) -> None:
        while True:
            await self.measure()
            await self._shell.clock.sleep(max(READ_EVERY_S, self._meter.size / PREFIXES_PER_S))

    async def measure(self) -> None:
        """Update and read the kernel's counters once, and publish a report if one is due."""
        try:
            await self._meter.follow(self._pools())
            await self._meter.read()
        except Exception as error:  # noqa: BLE001 - logged, and shown as unknown traffic
            # A set that the kernel resizes while it is read may look incomplete, but not twice.
            if isinstance(error, Damaged) and self._error:
                self._meter.reinstall()
            if brief(error) != self._error:
                self._shell.log("traffic counters unavailable", what=brief(error))
            self._current, self._error, self._due_s = False, brief(error), 0.0
            self._publish(None)
            return
        self._current, self._error = True, ""
        if self._shell.clock.now() >= self._due_s:
            self._publish(await self._report())

    def _publish(self, report: TrafficReport | None) -> None:
        link = self._shell.link
        if link is not None and (report is not None or link.reports.last(self._key) is not None):
            link.reports.set(self._key, report)

    async def _report(self) -> TrafficReport | None:
        clock, pools, latest = self._shell.clock, self._meter.pools, self._latest
        now = clock.now()
        elapsed_s, self._reported_s = max(now - self._reported_s, READ_EVERY_S), now
        async for names in slices(list(latest), clock):
            for pool in names:
                if pool not in pools:
                    del latest[pool]
        busiest: list[str] = []
        sums, increases = (Totals(), Totals()), (Totals(), Totals())
        async for names in slices(pools, clock, SLICE // 8):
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
        if not pools:
            return None
        self._due_s = now + max(REPORT_EVERY_S, len(busiest) / LISTED_PER_S)
        total = PoolTraffic(*(self._flow(at, sums[at], increases[at], elapsed_s) for at in (0, 1)))
        return TrafficReport(total, {pool: latest[pool] for pool in sorted(busiest)})

    def _flow(self, direction: int, totals: Totals, increase: Totals, elapsed_s: float) -> Flow:
        measured = self._meter.measures_drops[direction]
        return Flow(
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


def _since(totals: Totals, old: Flow | None) -> Totals:
    """Return the increase since `old`. The totals of a pool that has lost an address family may have decreased."""
    if old is None:
        return totals
    drops = totals.drops - (old.drops or 0)
    return Totals(max(totals.bytes - old.bytes, 0), max(totals.packets - old.packets, 0), max(drops, 0))


def _rank(traffic: PoolTraffic) -> tuple[float, int]:
    """Order pools by their packet rate, drops included, and idle ones by their past traffic."""
    one, other = traffic.inbound, traffic.outbound
    rate = one.packets_per_s + other.packets_per_s + (one.drops_per_s or 0) + (other.drops_per_s or 0)
    return rate, one.packets + other.packets + (one.drops or 0)
