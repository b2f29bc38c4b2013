"""Turns counts and refusals into an agent's report, warnings and metrics. No I/O."""

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace

from prometheus_client.core import Metric

from dataplane.conntrack.census import Census
from dataplane.nft.client_limits import NAMED_S
from fsm.budgets import OTHERS, OUTBOUND, Entries, Holder, Plan
from fsm.ports import Clock
from fsm.problems import WarningKind
from fsm.records.clients import MAX_CLIENTS, MAX_REPORTED, Client, ClientsReport, Overload, PoolClients, Reason, latest
from fsm.records.host import HostWarning
from fsm.records.telemetry import MAX_POOLS
from orchestrator.process.exposition import counter, gauge

SAME_PERIOD_MS = {Reason.BUDGET: 300_000, Reason.LIMIT: 3_600_000}
"""A shorter pause does not end an overload. Scanners meet a limit all day."""
HEAVY_S = 150.0
"""How long a client that filled the table is named. One that closes its connections fills it again within 120 s."""


class ClientReports:
    """What is known about one host's clients. `warnings` and the metrics may be read from another thread."""

    def __init__(self, clock: Clock, wall_ms: Callable[[], int]) -> None:
        self._clock = clock
        self._wall_ms = wall_ms
        self.census = Census()
        self.overloads: tuple[Overload, ...] = ()
        self.refused = Counter[tuple[str, str]]()
        """By pool and reason."""
        self._heavy: dict[Holder, float] = {}
        self._over_budget: dict[Holder, float] = {}
        self._over_limit: dict[Holder, float] = {}
        """All three have the time until which a holder is named."""

    def counted(self, census: Census, plan: Plan, pools: Collection[str]) -> None:
        """Record a count and its plan. `pools` are all that exist."""
        self.census = census
        self.refused = Counter({key: number for key, number in self.refused.items() if key[0] in pools})
        self._heavy = self._current(self._heavy) | dict.fromkeys(plan.heavy, self._clock.now() + HEAVY_S)
        for holder in plan.heavy:
            self._record(holder.pool, Reason.BUDGET, [holder.client], 0)

    def over_budget(self, holder: Holder, refused: int) -> None:
        self._over_budget = self._current(self._over_budget) | {holder: self._clock.now() + NAMED_S}
        self._record(holder.pool, Reason.BUDGET, [holder.client], refused)

    def over_limit(self, pool: str, clients: Sequence[str], refused: int) -> None:
        named = {Holder(pool, each): self._clock.now() + NAMED_S for each in clients[:MAX_CLIENTS]}
        self._over_limit = self._current(self._over_limit) | named
        self._record(pool, Reason.LIMIT, clients, refused)

    def _current(self, named: dict[Holder, float]) -> dict[Holder, float]:
        return {holder: until_s for holder, until_s in named.items() if until_s > self._clock.now()}

    def _record(self, pool: str, reason: Reason, clients: Sequence[str], refused: int) -> None:
        self.refused[pool, reason] += refused
        now_ms = self._wall_ms()
        same = (each for each in self.overloads if (each.pool, each.reason) == (pool, reason))
        recent = (each for each in same if 0 <= now_ms - each.end_ms < SAME_PERIOD_MS[reason])
        period = next(recent, Overload(pool, reason, now_ms, now_ms))
        named = tuple(dict.fromkeys((*period.clients, *clients)))[:MAX_CLIENTS]
        period = replace(period, end_ms=now_ms, clients=named, refused=period.refused + refused)
        self.overloads = latest((*self.overloads, period), MAX_REPORTED)

    def entries(self) -> Counter[str]:
        """Return the number of entries by pool."""
        totals = Counter[str]()
        for holder, each in self.census.holders.items():
            totals[holder.pool] += sum(each)
        return totals

    def heavy(self) -> list[Holder]:
        """Return the holders that have recently put the table under pressure, or exceeded their budget."""
        return list(self._current(self._over_budget) | self._current(self._heavy))

    def report(self) -> ClientsReport:
        limited = [x for x in self._current(self._over_limit | self._over_budget) if x.client not in (OTHERS, OUTBOUND)]
        entries = self.entries()
        ranked = dict.fromkeys([*(each.pool for each in limited), *(pool for pool, _ in entries.most_common())])
        pools = {}
        for pool in list(ranked)[:MAX_POOLS]:
            counts = self.census.busiest.get(pool, {})
            refused = [each.client for each in limited if each.pool == pool]
            # A refused client may have too few entries to be among the busiest.
            counts = counts | {client: Entries() for client in refused[:MAX_CLIENTS] if client not in counts}
            busiest = tuple(Client(client, x.open, x.closed, client in refused) for client, x in counts.items())
            pools[pool] = PoolClients(self.census.clients.get(pool, 0), entries[pool], busiest)
        return ClientsReport(dict(sorted(pools.items())), self.overloads)

    def warnings(self) -> Iterator[HostWarning]:
        refused = list(self._current(self._over_budget))
        if holders := refused or self.heavy():
            names = ", ".join(f"{client} at {pool}" for pool, client in sorted(holders[:3]))
            names += " and others" if len(holders) > 3 else ""
            effect = "so it refuses new connections of" if refused else "mostly with the connections of"
            fix = ""
            if all(each.client == OUTBOUND for each in holders):
                fix = "find the host that opens them with 'conntrack -L --src-nat' on the pool's owner"
            yield WarningKind.BUSY_CLIENTS.report(urgent=bool(refused), fix=fix, effect=effect, clients=names)


def client_metrics(reports: ClientReports | None = None, *, on_edge: bool) -> Iterator[Metric]:
    """Clients' addresses are no labels, since anyone could then create series."""
    yield counter(
        "clients_refused",
        "Connection attempts that a port's limit or a conntrack budget refused",
        ("pool", "reason"),
        sorted(reports.refused.items()) if reports else (),
    )
    yield gauge(
        "clients_heavy",
        "Clients that have recently put the conntrack table under pressure",
        value=len(reports.heavy()) if reports else 0,
    )
    if on_edge:
        yield gauge(
            "edge_pool_conntrack_entries",
            "A pool's entries in this edge's conntrack table, if it has any",
            ("pool",),
            [((pool,), number) for pool, number in sorted(reports.entries().items())] if reports else (),
        )
