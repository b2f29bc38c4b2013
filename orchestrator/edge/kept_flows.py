"""The kernel's part in keeping flows on former owners: nftables rules, policy rules, routes and conntrack stamps.

Each gateway has a packet mark and a routing table, in which the prefixes that it still answers lead to its tunnel.

`count_open` and `forget_flows` read the whole conntrack table, so they belong in a thread, and give up once
`is_interrupted` says so. They raise OSError.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache
from itertools import islice
from typing import NamedTuple

from dataplane.conntrack import query
from dataplane.conntrack.wire import Connection
from dataplane.errors import DataplaneError
from dataplane.model import ROUTE_PROTOCOL, KernelState, Route, Rule
from dataplane.nft.kept_flows import KeptMarks, KeptPool, Stay, kept_flow_rules
from dataplane.sync import liveness
from fsm.fence import spread_pools
from fsm.numbers import Mark, RouteTable, RulePriority, edge_marks
from fsm.records import Tunnel
from orchestrator.agent.controller import Controller, DesiredState
from orchestrator.agent.persistence import PersistedState
from orchestrator.agent.rules.requests import all_or_nothing
from orchestrator.agent.runtime import AgentRuntime
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.config.sections import Marks
from orchestrator.edge.shares import Share, ShareIndex
from orchestrator.edge.state import EdgeState, by_gateway, device_name
from orchestrator.edge.tasks import Tasks
from orchestrator.edge.tunnels import Tunnels


def table_of(tunnel: Tunnel) -> int:
    return RouteTable.FORMER_OWNERS[tunnel.slot]


def stamps(marks: Marks, tunnels: Iterable[Tunnel]) -> dict[str, int]:
    """Return the conntrack mark of each gateway that has room in the mask."""
    return {each.name: marks.value(each.slot) for each in tunnels if marks.has_room_for(each.slot)}


def packet_marks(marks: Marks, state: EdgeState) -> dict[str, int]:
    """Return the packet mark of each gateway that can keep flows. They count down, and the shards' marks count up."""
    tunnels, bits = state.base.tunnels, _packet_bits(marks)
    if len(stamps(marks, tunnels)) < len(tunnels):
        return {}
    taken = {shard << marks.shift & bits for shard in range(max(spread_pools(state.fence).values(), default=1))}
    values = _highest_values(bits, marks.shift)
    return {x.name: values[x.slot] for x in tunnels if x.slot < len(values) and values[x.slot] not in taken}


@cache
def _highest_values(bits: int, shift: int) -> tuple[int, ...]:
    descending = (number << shift for number in range(bits >> shift, 0, -1))
    return tuple(islice((value for value in descending if value & bits == value), len(RouteTable.FORMER_OWNERS)))


def _packet_bits(marks: Marks) -> int:
    """Return the bits of the mask that the leak guard uses neither with shards nor without."""
    return edge_marks(marks.mask).shards & ~Mark.LEAK_GUARD


def kept_state(
    config: EdgeAgentConfig,
    state: EdgeState,
    shares: Iterable[Share],
    unfenced: Collection[tuple[str, str]] = (),
    learning: Collection[str] = (),
    *,
    ipv6: bool = True,
    picks_up: bool = True,
) -> KernelState:
    """Return what the holds of `shares` need. `unfenced` has pairs of pool and gateway, and `learning` has pools."""
    tunnels, marks = by_gateway(state.base), packet_marks(config.marks, state)
    devices = {name: device_name(config, tunnel) for name, tunnel in tunnels.items()}
    pools, routes = list[KeptPool](), dict[str, set[Route]]()
    for share in shares:
        prefixes = tuple(each for each in share.command.prefixes if ipv6 or ":" not in each)
        holds = [hold for hold in share.keeping.holds if hold.gateway in marks] if share.keeping else []
        if share.keeping is None or not holds or not prefixes:
            continue
        stays = tuple(
            Stay(
                devices[hold.gateway],
                hold.portable,
                hold.keeps_udp,
                is_fenced=(share.pool, hold.gateway) not in unfenced,
                is_silent=hold.is_silent,
                takes_connections=hold.gateway == share.command.owner,
            )
            for hold in holds
        )
        shard_mark = share.command.shard << config.marks.shift if share.shards > 1 else None
        pools.append(
            KeptPool(prefixes, devices.get(share.keeping.first, ""), stays, shard_mark, share.pool in learning)
        )
        if by_shard := share.keeping.first_by_shard:
            pools[-1] = replace(pools[-1], first_by_shard=tuple(devices.get(each, "") for each in by_shard))
        for hold in holds:
            table, device = table_of(tunnels[hold.gateway]), devices[hold.gateway]
            own = routes.setdefault(hold.gateway, set())
            own.update(Route(prefix, table, device, mtu_lock=state.base.route_mtu) for prefix in prefixes)
    if not pools:
        return KernelState()
    rules = frozenset(
        Rule(family, RulePriority.FORMER_OWNERS, table, fwmark=marks[gateway], fwmask=_packet_bits(config.marks))
        for gateway, own in routes.items()
        for family, table in {(route.family, route.table) for route in own}
    )
    stamped = _renamed(stamps(config.marks, tunnels.values()), devices)
    numbers = KeptMarks(stamped, config.marks.mask, _renamed(marks, devices), edge_marks(config.marks.mask).shards)
    nft = kept_flow_rules(pools, numbers, picks_up=picks_up)
    return KernelState(routes=frozenset[Route]().union(*routes.values()), rules=rules, nft=nft)


def _renamed(by_gateway: Mapping[str, int], devices: Mapping[str, str]) -> dict[str, int]:
    return {devices[gateway]: value for gateway, value in by_gateway.items()}


_PICKS_UP = "net.netfilter.nf_conntrack_tcp_loose"


class Wanted(NamedTuple):
    """The arguments of `kept_state` that change with each move."""

    shares: Sequence[Share] = ()
    unfenced: Collection[tuple[str, str]] = ()
    learning: Collection[str] = ()


class KeptRules(Controller):
    """The edge controller that keeps the rules and routes for former owners in the kernel.

    Its desired state is empty while `wanted` returns no share.
    """

    def __init__(
        self,
        runtime: AgentRuntime,
        config: EdgeAgentConfig,
        persisted: PersistedState[EdgeState],
        tunnels: Tunnels,
        wanted: Callable[[], Wanted],
    ) -> None:
        self._runtime, self._config, self._persisted, self._tunnels = runtime, config, persisted, tunnels
        self._wanted = wanted
        self._inputs: object = None
        self._kernel = KernelState()
        self._retired = KernelState()
        """Routes and policy rules of spread pools that the loaded table may still select. Without them, a packet with
        a former owner's mark would go to the owner of shard 0."""
        self._tunnel_list = persisted.state.base.tunnels
        self._tables = frozenset(map(table_of, self._tunnel_list))
        """The routing tables that may have routes, at first those of an earlier process."""
        self._desired = DesiredState(tables=self._tables)

    def desired_state(self) -> DesiredState:
        wanted, state, ipv6 = self._wanted(), self._persisted.state, not self._tunnels.ipv6_disabled
        if state.base.tunnels is not self._tunnel_list:
            self._add_tables(state.base.tunnels)
        spread = spread_pools(state.fence) if wanted.shares or self._kernel.routes else {}
        # Most commands change only an epoch or a plan, which the rules do not depend on.
        shares = [(each.pool, each.command.prefixes, each.keeping, _is_returning(each)) for each in wanted.shares]
        inputs = (shares, wanted.unfenced, wanted.learning, state.base, spread, ipv6) if shares else None
        if inputs != self._inputs:
            before = self._desired.kernel
            picks_up = self._runtime.kernel.sysctls.read([_PICKS_UP]).get(_PICKS_UP) != "0"
            self._inputs, self._kernel = inputs, kept_state(self._config, state, *wanted, ipv6=ipv6, picks_up=picks_up)
            in_use = {route.key for route in self._kernel.routes}
            routes = frozenset(route for route in before.routes if route.prefix in spread and route.key not in in_use)
            tables = {route.table for route in routes}
            self._retired = KernelState(routes=routes, rules=frozenset(x for x in before.rules if x.table in tables))
            self._tables |= self._tables_in_use()
            self._assemble()
        return self._desired

    def _add_tables(self, tunnels: tuple[Tunnel, ...]) -> None:
        """Read the tables of new tunnels too. If the saved state was lost, an earlier process may have used them."""
        added = set(map(table_of, tunnels)).difference(map(table_of, self._tunnel_list))
        self._tunnel_list = tunnels
        if added:
            self._tables |= added
            self._assemble()

    def _assemble(self) -> None:
        kernel, retired = self._kernel, self._retired
        whole = replace(kernel, routes=kernel.routes | retired.routes, rules=kernel.rules | retired.rules)
        prefixes = (route.prefix for route in kernel.routes)
        source = all_or_nothing(whole, "keeping connections", "a planned move resets them", prefixes)
        self._desired = DesiredState(whole, self._tables, rules=source)

    def _tables_in_use(self) -> set[int]:
        return {route.table for route in self._kernel.routes}

    @property
    def refusal(self) -> str:
        """Why the kernel does not take the rules; empty if it does."""
        source, refused = self.desired_state().rules, self._runtime.rules.refused
        return next((refused[each] for each in source.requests if each in refused), "") if source else ""

    async def install(self, tasks: Tasks | None = None) -> None:
        """Add what is wanted now, without waiting for a pass. Raises DataplaneError.

        A failover can go ahead while nft runs. With `tasks`, it returns as soon as the kernel has the rules, and leaves
        the wait for nft and the read-back to them.
        """
        async with self._runtime.kernel_lock:
            desired = self.desired_state()
            await self._runtime.kernel.restore(desired.kernel, desired.tables)
        await (self._runtime.reconciler.load_rules() if tasks is None else self._load_until_commit(tasks))

    async def _load_until_commit(self, tasks: Tasks) -> None:
        nft, settled = self._runtime.kernel.nft, asyncio.Event()
        errors: list[DataplaneError] = []

        async def load() -> None:
            try:
                await self._runtime.reconciler.load_rules()
            except DataplaneError as error:
                errors.append(error)
                self._runtime.wake.set()
            finally:
                settled.set()

        nft.on_commit = settled.set
        try:
            tasks.start(load(), "kept rules")
            await settled.wait()
        finally:
            nft.on_commit = None
        if errors:
            raise errors[0]

    async def prepare(self) -> None:
        desired = self.desired_state()
        if self._retired.routes:
            await self._runtime.reconciler.load_rules()
            if self.desired_state() is desired:
                self._retired = KernelState()
                self._assemble()

    async def after_apply(self) -> None:
        """Stop reading the tables that are empty. A pass may have put off deleting their routes."""
        for table in self._unused_tables():
            with suppress(DataplaneError):  # the next pass tries again
                routes = await self._runtime.kernel.netlink.routes(table, ROUTE_PROTOCOL)
                if not routes and table in self._unused_tables():
                    self._tables -= {table}
                    self._assemble()

    def _unused_tables(self) -> frozenset[int]:
        return self._tables.difference(route.table for route in self._desired.kernel.routes)


def _is_returning(share: Share) -> bool:
    return share.keeping is not None and share.command.owner in share.keeping.gateways


def count_open(
    index: ShareIndex, untracked: Callable[[], Iterable[Connection]], is_interrupted: Callable[[], bool]
) -> Counter[tuple[str, str | None]] | None:
    """Return the number of open connections by pool and gateway, or None after an interruption.

    `untracked` returns connections that conntrack may not know.
    """
    is_open, is_complete = liveness.open_test(), False
    unseen = {flow.key: flow for flow in untracked()}

    def open_flows() -> Iterator[Connection]:
        nonlocal is_complete
        for flow in liveness.all_flows():
            if is_interrupted():
                return
            if unseen:  # conntrack takes the side that it hears first for the client
                unseen.pop(flow.key, None)
                unseen.pop((flow.protocol, *flow.translated), None)
            if is_open(flow):
                yield flow
        yield from unseen.values()
        is_complete = True

    counts = Counter((each.share.pool, each.gateway) for each in map(index.place, open_flows()) if each)
    return counts if is_complete else None


def forget_flows(stamped: ShareIndex, everything: ShareIndex, mask: int, is_interrupted: Callable[[], bool]) -> None:
    """Clear the stamps of the flows in `stamped`, which a later move must not believe.

    Where conntrack has stopped with the rules, the entries of `everything` are deleted. Nothing would update them.
    """
    tracked_sizes = {size for version, size in ((4, 4), (6, 16)) if liveness.is_tracking(version)}
    outdated: list[Connection] = []

    def with_stamp() -> Iterator[Connection]:
        for flow in liveness.all_flows():
            if is_interrupted():
                return
            if len(flow.source) not in tracked_sizes:
                outdated.extend([flow] if everything.place(flow) else [])
            elif flow.mark & mask and stamped.place(flow):
                yield flow

    liveness.clear_marks(with_stamp(), mask)
    query.delete(flow for flow in outdated if not is_interrupted())
