"""The controller that counts the pools' clients, and enforces their limits and budgets."""

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import reduce
from math import inf

from dataplane.conntrack.census import Census, PoolFlows
from dataplane.conntrack.size import raise_limit
from dataplane.errors import DataplaneError
from dataplane.host import usage
from dataplane.nft.client_limits import ClientLimits, Rules, budget_rules, limit_rules
from dataplane.nft.owned import RulesRefused
from fsm import budgets
from fsm.budgets import REPORT_S, Activity, Holder, Level, Plan, state_of
from fsm.problems import WarningKind
from fsm.records import PathFault
from fsm.records.forwarding import PortMapping
from fsm.records.host import HostWarning
from orchestrator.agent.controller import Controller
from orchestrator.agent.problems import format_error
from orchestrator.agent.rules.isolation import RETRY_S
from orchestrator.agent.rules.requests import Request, faults_of, find_refused
from orchestrator.agent.runtime import AgentRuntime
from orchestrator.monitor.clients.reporting import ClientReports
from orchestrator.monitor.telemetry.traffic import Pools
from orchestrator.tasks.periodic import IDLE_TICK_S, Periodic

_BUDGETS = Request("the sharing of the conntrack table", "a busy client may fill it")


class ClientGuard(Controller):
    """Reads the table's fill level on every tick, and all its entries only when that is due.

    An edge gives `mappings`, the port mappings by pool. `exempt` are the sources of the edges' probes. A gateway
    deletes no open connection, since that may be a replica. Errors become warnings, and never make the host unready.
    """

    def __init__(
        self,
        runtime: AgentRuntime,
        table: ClientLimits,
        pools: Pools,
        wall_ms: Callable[[], int],
        *,
        mappings: Callable[[], Mapping[str, Sequence[PortMapping]]] = dict,
        exempt: Callable[[], Collection[str]],
    ) -> None:
        self._runtime = runtime
        self._table = table
        self._pools = pools
        self._mappings = mappings
        self._exempt = exempt
        self._on_edge = runtime.role == "edge"
        self.reports = ClientReports(runtime.clock, wall_ms)
        self._lock = asyncio.Lock()
        self._limited: dict[Request, tuple[str, PortMapping]] = {}
        """The limited port mappings, each with its pool."""
        self._stated: Mapping[str, Sequence[PortMapping]] = {}
        self._budgets = Rules()
        self._refused: dict[Request, str] = {}
        self._in_force: dict[str, set[PortMapping]] = {}
        """The mappings whose limits the kernel has, by pool."""
        self._plan: Plan | None = None
        self._over_limit: set[Holder] = set()
        self._errors: dict[str, str] = {}
        self._failed: tuple[object, float] = None, -inf
        """The requests of which the kernel last refused some, and when to try them again."""
        self._is_sized = self._has_refused = self._is_idle = False
        self._counted_s = self._reported_s = -inf
        self._level = Level(IDLE_TICK_S)

    def warnings(self) -> list[HostWarning]:
        is_needed = bool(self._limited or self._budgets.lines)
        errors = (
            WarningKind.UNLIMITED_CLIENTS.report(what, urgent=is_needed, error=text)
            for what, text in [*self._errors.items()]
        )
        return [*self.reports.warnings(), *errors]

    async def prepare(self) -> None:
        """Install the limits. This precedes the port mappings, so that `expose` returns only when they apply."""
        self._stated = dict(sorted(self._mappings().items()))
        limited = ((pool, each) for pool, mappings in self._stated.items() for each in mappings if each.is_limited)
        self._limited = {_limit_request(mapping): (pool, mapping) for pool, mapping in limited}
        await self._install()

    def enforces(self, pool: str, mappings: Sequence[PortMapping]) -> bool:
        """Whether the kernel has the limits of these port mappings, and no other of the pool."""
        return self._in_force.get(pool, set()) == {each for each in mappings if each.is_limited}

    def faults(self) -> Sequence[PathFault]:
        return tuple(faults_of({each: reason for each, reason in self._refused.items() if each in self._limited}))

    async def run(self) -> None:
        async for _ in Periodic(self._runtime.clock, IDLE_TICK_S):
            self._is_idle = self._runtime.pace.is_idle
            try:
                await self.tick()
            except (DataplaneError, OSError) as error:
                self._budgets = Rules()
                self._set_error("clients are not counted", error)
                await self._install()

    async def tick(self) -> None:
        """Repair the table, count and plan if that is due, and report."""
        if not self._is_idle or self._limited or self._budgets.lines or self._errors:
            await self._install()
        if (table := self._read_table()) is not None and table.limit:
            await self._count_if_due(table)
        now = self._runtime.clock.now()
        if now >= self._reported_s + REPORT_S - IDLE_TICK_S / 2 and (session := self._runtime.store_session):
            self._reported_s = now
            key = self._runtime.keys.clients(self._runtime.role, self._runtime.name)
            if self._on_edge or self.reports.overloads:
                session.reports.set(key, self.reports.report())

    def _read_table(self) -> usage.Conntrack | None:
        if not self._is_sized and usage.conntrack() is not None:  # the first NAT rule loads the module
            self._is_sized = True
            if size := raise_limit():
                self._runtime.log("conntrack table enlarged", entries=size)
        return usage.conntrack()

    async def _count_if_due(self, table: usage.Conntrack) -> None:
        now = self._runtime.clock.now()
        self._level = self._level.read(now, table.entries, table.limit)
        activity = Activity(
            has_budgets=bool(self._budgets.lines),
            over_budget=self._has_refused,
            over_limit=bool(self._over_limit),
            has_clients=self._on_edge and bool(table.entries or self.reports.census.holders),
            is_site_idle=self._is_idle,
        )
        if now - self._counted_s > state_of(self._level, activity).pause_s(self._level):
            self._has_refused = False
            self._counted_s = now
            await self._count(self._level)
            self._errors.pop("clients are not counted", None)

    async def _count(self, level: Level) -> None:
        prefixes, flows, census = await asyncio.to_thread(
            self._take_census, self._pools(), self._exempt(), level.is_tight
        )
        plan = Plan({holder: each.established for holder, each in census.holders.items()})
        deleted = 0
        if level.is_tight:
            before = self._plan if self._on_edge else plan
            plan = budgets.plan(level.size, census.foreign, census.holders, level.growth, before)
            deleted = sum(each.closed for each in census.holders.values())
        self._level = level.counted(self._runtime.clock.now() - self._counted_s, deleted)
        self._plan = plan if prefixes else None  # an agent may count before it knows its pools
        self._budgets = budget_rules(plan.allowances, census.holders, prefixes)
        self.reports.counted(census if self._on_edge else Census(), plan, prefixes)
        await self._install(renew=bool(self._budgets.lines))  # first, or the room would be taken again
        if self._on_edge:
            await self._make_room(flows, census, plan)

    async def _make_room(self, flows: PoolFlows, census: Census, plan: Plan) -> None:
        """Failed attempts count against a limit for 120 s, and would lock a client out after a short outage."""
        heavy = {each for each in plan.heavy if census.holders[each].unanswered >= budgets.SMALL}
        if holders := heavy | self._over_limit:
            self._over_limit = set()
            await asyncio.to_thread(flows.delete_unanswered, holders, heavy)
        if plan.evictions:
            await asyncio.to_thread(flows.evict, plan.evictions, census.holders)
            for (pool, client), number in plan.evictions.items():
                self._runtime.log("connections ended to free the reserve", pool=pool, client=client, number=number)

    def _take_census(
        self, pools: Iterable[tuple[str, Sequence[str]]], exempt: Collection[str], delete_closed: bool
    ) -> tuple[dict[str, Sequence[str]], PoolFlows, Census]:
        prefixes = dict(pools)
        flows = PoolFlows(prefixes.items(), exempt, on_edge=self._on_edge)
        return prefixes, flows, flows.count(delete_closed=delete_closed) if prefixes else Census()

    async def _install(self, *, renew: bool = False) -> None:
        """Install the limits and budgets that the kernel accepts."""
        what = "clients are not limited"
        async with self._lock:
            before = self._refused
            try:
                self._read_refusals()
                await self._load(renew=renew)
                error = self._refused.get(_BUDGETS)
            except DataplaneError as failure:
                error = failure.reason if isinstance(failure, RulesRefused) else format_error(failure)
                with suppress(DataplaneError):
                    if await self._table.has_drifted():
                        self._in_force = {}
                working = self._working()
                self._refused = {each: error for each in self._limited if each not in working}
                self._failed = None, -inf
            if error is None:
                self._errors.pop(what, None)
            else:
                self._set_error(what, error)
            if self._refused != before:
                self._runtime.reconcile_soon = True

    def _working(self) -> set[Request]:
        return {_limit_request(each) for mappings in self._in_force.values() for each in mappings}

    async def _load(self, *, renew: bool) -> None:
        limited, now = self._limited, self._runtime.clock.now()
        requests = [*limited, *([_BUDGETS] if self._budgets.lines else [])]
        if requests != self._failed[0] or now >= self._failed[1]:
            left_out: dict[Request, str] = {}
        else:
            left_out = self._refused
        try:
            await self._ensure(left_out, renew=renew)
        except RulesRefused:
            left_out = await find_refused(requests, self._working(), self._refused, self._trial)
            self._failed = requests, now + RETRY_S
            await self._ensure(left_out, renew=renew)
        self._refused, self._in_force = left_out, {}
        for pool, mapping in (each for request, each in limited.items() if request not in left_out):
            self._in_force.setdefault(pool, set()).add(mapping)

    async def _ensure(self, left_out: Collection[Request], *, renew: bool) -> None:
        rules = self._rules(left_out)
        await self._table.ensure(rules, self._exempt() if rules.lines else (), renew=renew)

    async def _trial(self, left_out: Collection[Request]) -> RulesRefused | None:
        rules = self._rules(left_out)
        return await self._table.refusal_of(rules, self._exempt()) if rules.lines else None

    def _rules(self, left_out: Collection[Request]) -> Rules:
        parts = []
        for pool in dict.fromkeys(pool for pool, _ in self._limited.values()):
            stated = self._stated[pool]
            parts.append(limit_rules(pool, [x.unrestricted() if _limit_request(x) in left_out else x for x in stated]))
        return reduce(Rules.then, parts if _BUDGETS in left_out else (*parts, self._budgets), Rules())

    def _read_refusals(self) -> None:
        for holder, number in self._table.refusals().items():
            if holder.client:
                self._has_refused = True
                self.reports.over_budget(holder, number)
            else:
                clients = self._table.over_limit(holder.pool)
                self._over_limit.update(Holder(holder.pool, each) for each in clients)
                self.reports.over_limit(holder.pool, clients, number)

    def _set_error(self, what: str, error: object) -> None:
        if what not in self._errors:  # a warning's text must stay the same
            self._errors[what] = format_error(error)
            self._runtime.log(what, reason=self._errors[what])

    async def close(self) -> None:
        """Remove the budgets, which nobody would lift. The limits stay."""
        if self._budgets.lines:
            with suppress(DataplaneError):
                await self._table.ensure(self._rules({*self._refused, _BUDGETS}), self._exempt())


def _limit_request(mapping: PortMapping) -> Request:
    limits = mapping.client_connections, mapping.client_rate, mapping.client_rate_period_s
    effect, variant = "its clients are not limited", (bool(mapping.client_connections), bool(mapping.client_rate))
    return Request("--limit", effect, (mapping.to,), mapping.label, settings=limits, variant=variant)
