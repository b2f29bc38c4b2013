"""A gateway with two edges: a tunnel, a table, a mark and a session for each, and answers that keep to their edge."""

import asyncio
import re
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path

import pytest

from orchestrator.agent import runtime
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.edge import state as edge_state
from orchestrator.gateway import tunnels as node_tunnels
from orchestrator.gateway.state import limit_to_marks
from tests.support.agents.fakes import EDGES, key_of, make_tunnel_config
from tests.support.agents.node_world import NodeWorld, node_pool
from tests.support.waiting import eventually

WEB = ("192.0.2.0/26",)
BOTH = make_tunnel_config("node", "gw-a", WEB, edges=EDGES)
DEVICES = {"bgplb-e0": key_of("edge-1"), "bgplb-e1": key_of("edge-2")}


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> NodeWorld:
    monkeypatch.setattr(runtime, "TICK_S", 0.025)
    monkeypatch.setattr(node_tunnels, "POLL_INTERVAL_S", 0.02)
    monkeypatch.setattr(node_tunnels, "SILENT_S", 0.1)
    return NodeWorld(tmp_path)


@asynccontextmanager
async def traffic_on(world: NodeWorld, devices: Collection[str]) -> AsyncIterator[None]:
    """For the time of the block something comes in on these devices, whatever becomes of the others."""

    async def speak() -> None:
        while True:
            for device in devices:
                world.wireguard.receive_from(device, DEVICES[device])
            await asyncio.sleep(0.01)

    speaking = asyncio.create_task(speak())
    try:
        yield
    finally:
        speaking.cancel()
        with suppress(asyncio.CancelledError):
            await speaking


@asynccontextmanager
async def two_edges(world: NodeWorld) -> AsyncIterator[None]:
    async with world.running():
        world.deliver(("web", node_pool(True, 1)), base=BOTH)
        await eventually(
            lambda: (r := world.agent_report()) is not None and r.ready, f"ready; lacking {world.failed()}"
        )
        yield


def rules(world: NodeWorld) -> set[tuple[int, str | None, int | None, int]]:
    lookups = (rule for rule in world.kernel.state.rules if rule.table and not rule.iif)
    return {(rule.priority, rule.source, rule.fwmark, rule.table) for rule in lookups}


async def test_each_edge_has_a_tunnel_a_table_a_mark_and_a_session(world: NodeWorld) -> None:
    async with two_edges(world):
        state = world.kernel.state
        addresses = {(a.device, a.cidr) for a in state.addresses if a.device in DEVICES}
        assert addresses == {("bgplb-e0", "10.77.0.1/31"), ("bgplb-e1", "10.77.0.3/31")}
        tables = {(r.prefix, r.table, r.device) for r in state.routes if r.device and r.table != 254}
        assert tables == {("0.0.0.0/0", 10077, "bgplb-e0"), ("0.0.0.0/0", 10078, "bgplb-e1")}
        for device, key in DEVICES.items():
            assert world.wireguard.allowed(device, key) == {"0.0.0.0/0"}
        neighbors = [line.split() for line in world.applier.text.splitlines() if "neighbor" in line]
        assert [(words[1], words[-1]) for words in neighbors] == [("10.77.0.0", "64512;"), ("10.77.0.2", "64514;")]


@pytest.mark.parametrize(
    ("edge", "own", "gateway"),
    [
        ("edge-1", {"10.77.1.0/31", "fd77:0:0:1::/127", "10.77.255.0/32", "fd77:0:0:ff::1/128"}, "10.77.1.1/32"),
        ("edge-2", {"10.77.1.2/31", "fd77:0:0:1::2/127", "10.77.255.1/32", "fd77:0:0:ff::2/128"}, "10.77.1.3/32"),
    ],
)
def test_each_edge_has_its_own_tunnel_and_probe_source_addresses(edge: str, own: set[str], gateway: str) -> None:
    tunnel_config = make_tunnel_config("edge", edge, (*WEB, "2001:db8:2::/64"), edges=EDGES)
    config = EdgeAgentConfig.model_validate({"name": edge, "etcd": {"endpoints": ["http://127.0.0.1:1"]}})
    state = edge_state.kernel_state(config, edge_state.EdgeState("parking", tunnel_config), {})
    assert {address.cidr for address in state.addresses if address.device == "bgplb-g1"} == own
    assert gateway in edge_state.permanent_allowed_ips(tunnel_config.tunnels[1])
    assert [tunnel.port for tunnel in tunnel_config.tunnels] == [51820, 51821], (
        "the same at each edge: it is another machine"
    )


async def test_replies_are_routed_by_connection_mark_before_source(world: NodeWorld) -> None:
    """The first rule that matches wins: one by source would send everything of the pool to the first edge."""
    async with two_edges(world):
        assert rules(world) == {
            (10077, None, 0x0100_0000, 10077),
            (10077, None, 0x0200_0000, 10078),
            (10078, WEB[0], None, 254),
            (10079, WEB[0], None, 10077),
        }
        assert marks(world.kernel.ruleset) == {"bgplb-e0": 0x0100_0000, "bgplb-e1": 0x0200_0000}


def marks(ruleset: str | None) -> dict[str, int]:
    """The connection mark of each tunnel."""
    found = re.findall(r'iifname "(\S+)" .*ct mark set ct mark & \w+ \| (\w+)', ruleset or "")
    return {device: int(mark, 16) for device, mark in found}


async def test_untracked_replies_use_the_first_live_edge(world: NodeWorld) -> None:
    async with two_edges(world):
        async with traffic_on(world, ["bgplb-e1"]):
            await eventually(lambda: (10079, WEB[0], None, 10078) in rules(world), "it left the silent edge")
            assert (10079, WEB[0], None, 10077) not in rules(world)
            assert (10077, None, 0x0100_0000, 10077) in rules(world), "what came from the silent edge keeps to it"
            assert (report := world.agent_report()) is not None and report.ready, (
                "one edge's silence is not the gateway's fault"
            )
            assert world.announced() == {"web"}
        async with traffic_on(world, DEVICES):
            await eventually(lambda: (10079, WEB[0], None, 10077) in rules(world), "back at the first")


async def test_untracked_replies_use_the_first_edge_when_all_are_silent(world: NodeWorld) -> None:
    async with two_edges(world):
        await eventually(
            lambda: ("silent edges changed", {"silent": ["edge-1", "edge-2"], "of": 2}) in world.logged, "all silent"
        )
        await world.idle()
        assert (10079, WEB[0], None, 10077) in rules(world)


async def test_gateway_keeps_its_bgp_router_id_when_its_first_edge_is_removed(world: NodeWorld) -> None:
    async with two_edges(world):
        first = world.applier.text
        world.deliver(base=make_tunnel_config("node", "gw-a", WEB, edges=EDGES[1:]))
        await eventually(lambda: world.applier.text != first, "BIRD is reconfigured")
        both, one = (
            [line for line in t.splitlines() if line.startswith("router id")] for t in (first, world.applier.text)
        )
        assert both == one == ["router id 10.77.0.1;"]
        await eventually(lambda: not [r for r in rules(world) if r[2] == 0x0100_0000], "the first edge's rule is gone")
        assert (10079, WEB[0], None, 10078) in rules(world)


async def test_gateway_is_unready_if_an_edge_does_not_fit_its_fwmark_mask(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The agent lives, the edges that fit are served."""
    monkeypatch.setattr(runtime, "TICK_S", 0.025)
    narrow = NodeWorld(tmp_path, marks={"mask": 0xF000_0000})
    tunnel_config = make_tunnel_config("node", "gw-a", WEB, edges=EDGES)
    crowded = replace(
        tunnel_config, tunnels=(tunnel_config.tunnels[0], replace(tunnel_config.tunnels[1], edge_index=15))
    )
    async with narrow.running():
        narrow.deliver(("web", node_pool(True, 1)), base=crowded)
        await eventually(lambda: "marks" in narrow.failed(), "noticed")
        assert "edge-2" in narrow.failed()["marks"] and "0xf0000000" in narrow.failed()["marks"]
        assert {r.device for r in narrow.kernel.state.routes if r.device} == {"bgplb-e0"}
    assert limit_to_marks(NodeWorld(tmp_path).config, crowded) == (crowded, ""), "a wider mask has room"


async def test_gateway_cut_off_from_all_edges_yields_tenant_traffic(world: NodeWorld) -> None:
    """While nobody leads, nobody could tell it that the edges go by another gateway."""

    def announced_values() -> list[tuple[int, int]]:
        wanted = world.applier.announced
        return [(pool.rank, pool.egress_epoch) for pool in wanted.pools] if wanted else []

    async with two_edges(world):
        async with traffic_on(world, ["bgplb-e1"]):
            pool = replace(node_pool(True, 7), locator="2001:db8:50a1::/48")
            world.deliver(("web", replace(pool, serves=7)), ("mail", replace(pool, announce=False, turn=1)))
            await eventually(lambda: announced_values() == [(1, 0), (0, 7)], "it serves by the edge that speaks")
            await asyncio.sleep(0.3)
            assert announced_values() == [(1, 0), (0, 7)]
        await eventually(
            lambda: announced_values() == [(0, 0), (0, 0)], "none speaks: it is the last, also where it was the next"
        )
        assert world.announced() == {"web"}, "edges may come back to it"
        async with traffic_on(world, DEVICES):
            await eventually(lambda: announced_values() == [(1, 0), (0, 7)], "they do")
