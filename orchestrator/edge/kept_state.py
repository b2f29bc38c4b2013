"""The kernel state by which an edge keeps flows on former owners: nftables rules, policy rules and routes. No I/O.

Each gateway has a packet mark and a routing table, in which the prefixes that it still answers lead to its tunnel.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from functools import cache
from itertools import islice

from dataplane.model import KernelState, Route, Rule
from dataplane.nft.kept_flows import KeptMarks, KeptPool, Stay, kept_flow_rules
from fsm.fence import spread_pools
from fsm.numbers import Mark, RouteTable, RulePriority, edge_marks
from fsm.records import Tunnel
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.config.sections import Marks
from orchestrator.edge.shares import Share
from orchestrator.edge.state import EdgeState, by_gateway, device_name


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
