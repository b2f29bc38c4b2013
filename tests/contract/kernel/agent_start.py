"""Writes all tables and the edge's guards in a `forward_path` site, as agents do when they start.

Run it as `python agent_start.py EDGE_NAMESPACE GATEWAY_NAMESPACE`.
"""

import asyncio
import sys
import time
from types import SimpleNamespace

from dataplane.diff import AddRule, DeleteRule, diff
from dataplane.host.sockets import PortReservations
from dataplane.model import KernelState
from dataplane.netlink.netlink import Netlink
from dataplane.nft.counters import PrefixCounters, edge_counts, gateway_counts
from dataplane.nft.forwarding import forward_rules, mapping_rules
from dataplane.nft.rules import EdgeRules, GatewayRules, MarkedTunnel, joined
from dataplane.nft.table import Nft
from dataplane.nft.tunnel_filter import TunnelEnds, edge_filter, gateway_filter
from fsm.numbers import DeviceGroup
from fsm.records.forwarding import Forward, PortMapping
from orchestrator.agent.meter import Meter
from orchestrator.edge.leak_guard import leak_guard
from orchestrator.edge.reset_guard import ResetGuard
from orchestrator.monitor.path.inspector import Inspector
from orchestrator.monitor.path.layout import Layout

PUBLIC, POOL, SERVICE, PORT = "203.0.113.2", "192.0.2.10", "10.10.0.2", 8000
POOLS = (f"{POOL}/32",)
MARK, MASK = 0x0100_0000, 0xFF00_0000
CLOCK = SimpleNamespace(now=time.monotonic, sleep=asyncio.sleep)


async def count(namespace, layout):
    edge = not layout.mask
    inspector = Inspector(CLOCK, edge=edge, namespace=namespace, group=DeviceGroup.TUNNELS)
    await inspector.inspect(layout)
    await inspector.close()
    meter = Meter(
        PrefixCounters((edge_counts if edge else gateway_counts)("bgplb-", group=DeviceGroup.TUNNELS), namespace), CLOCK
    )
    await meter.set_pools([("web", POOLS)])
    await meter.read()


async def start_edge(namespace):
    mappings = tuple(PortMapping("", protocol, PORT, PORT, POOL) for protocol in ("tcp", "udp"))
    guard = leak_guard(POOLS, ["bgplb-g0"], 10077)
    tunnels = edge_filter(TunnelEnds(["bgplb-g0"], ["10.77.0.1"], 1179, [3784]), ["10.77.0.2", "10.78.0.1"], POOLS)
    clamp = EdgeRules(("bgplb-g0",), 1280).ruleset()
    await Nft(namespace).ensure(joined(clamp, mapping_rules(mappings, "bgplb-"), guard.nft, tunnels))
    netlink = Netlink(namespace)
    rules = guard.rules | ResetGuard(PortReservations()).rules(mappings, [PUBLIC])
    ops = diff(await netlink.read(()), KernelState(rules=rules))
    await netlink.apply([op for op in ops if isinstance(op, AddRule | DeleteRule)])
    await netlink.close()
    await count(namespace, Layout("bgplb-", {"bgplb-g0": 0}, {POOLS[0]: "bgplb-g0"}, mappings=mappings))


async def start_gateway(namespace):
    forwards = [Forward(POOL, protocol, PORT, PORT, SERVICE, PORT) for protocol in ("tcp", "udp")]
    marks = GatewayRules((MarkedTunnel("bgplb-e0", MARK),), MASK, 1280).ruleset()
    tunnels = gateway_filter(TunnelEnds(["bgplb-e0"], ["10.77.0.2"], 1179, [3784]), POOLS)
    await Nft(namespace).ensure(joined(marks, forward_rules(forwards), tunnels))
    await count(namespace, Layout("bgplb-", {"bgplb-e0": MARK}, {POOLS[0]: ""}, mask=MASK))


if __name__ == "__main__":
    asyncio.run(start_edge(sys.argv[1]))
    asyncio.run(start_gateway(sys.argv[2]))
