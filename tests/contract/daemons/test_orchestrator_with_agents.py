"""The real orchestrator, edge agent and node agents, with a fake store, fake kernels and fake BIRDs.

The network is simulated: a powered gateway has a session and answers probes, and its announcements appear in the edge's
signal table.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path

import pytest
from prometheus_client import generate_latest

from dataplane.sync.control import SyncStatus
from fsm.records import Request
from orchestrator.config.orchestrator import OrchestratorConfig
from orchestrator.daemons import orchestrator
from orchestrator.daemons.metrics import edge_metrics_of, gateway_metrics_of
from orchestrator.edge.controller import EdgePoolController
from orchestrator.gateway.controller import GatewayPoolController
from orchestrator.process.registry import registry_of
from orchestrator.store.port import Put
from orchestrator.store.schema.records import decode, encode
from tests.contract.daemons.network import DEVICES, Network
from tests.support.agents.fakes import KEYS, WEB, RealClock
from tests.support.daemons.replicas import MANIFESTS
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture
async def network(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Network]:
    made, asked = Network(tmp_path), asyncio.Event()
    (tmp_path / "manifests").mkdir()
    (tmp_path / "manifests" / "all.yaml").write_text(MANIFESTS)
    monkeypatch.setattr(orchestrator, "open_store", lambda etcd, clock: made.client())
    monkeypatch.setattr(orchestrator, "shutdown_event", lambda: asked)
    monkeypatch.setattr(orchestrator, "BootClock", RealClock)
    monkeypatch.setattr("orchestrator.daemons.replica.tune_gc", lambda: None)
    config = OrchestratorConfig.model_validate(
        {
            "name": "orch-1",
            "etcd": {"endpoints": ["http://127.0.0.1:1"]},
            "state_dir": str(tmp_path / "orch"),
            "run_dir": str(tmp_path / "orch"),
            "http": {"listen": None},
            "manifests": str(tmp_path / "manifests"),
        }
    )
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(made.edge.running())
        for name in DEVICES:
            await made.power_on(name)
        playing, leading = asyncio.create_task(made.play()), asyncio.create_task(orchestrator.main(config))
        yield made
        asked.set()
        await asyncio.wait_for(leading, 10)
        playing.cancel()
        with suppress(asyncio.CancelledError):
            await playing
        for name in list(made._powered):
            await made.power_cut(name)
    await made.server.close()


async def test_pool_fails_over_on_a_power_cut_and_returns_when_the_new_owner_is_drained(network: Network) -> None:
    first = await network.settle(*DEVICES)
    second = next(name for name in DEVICES if name != first)
    # A gateway that takes the pool before it is ready hands it back to the first ready one.
    await eventually(lambda: (r := network.record()) is not None and r.standby == second, "a standby", 10)
    await network.power_cut(first)
    await network.settle(second)
    await network.power_on(first)
    await eventually(lambda: (r := network.record()) is not None and r.standby == first, "a standby again", 10)
    await drained(network)
    await network.settle(first)
    entries = network.history()
    assert [entry.seq for entry in entries] == list(range(1, len(entries) + 1))
    assert "drain: maintenance" in [entry.cause for entry in entries]


def answered(network: Network, key: str) -> bool:
    return bool(decode(network.server.items[key].value, Request).answer)


async def drained(network: Network) -> None:
    """Retry the drain until it is granted, because a new gateway's readiness may flap."""
    for attempt in range(20):
        key = KEYS.request(f"r{attempt}")
        request = Request(f"r{attempt}", "drain", "web", reason="maintenance", at_ms=1)
        network.server.commit([Put(key, encode(request))])
        await eventually(partial(answered, network, key), "an answer", 10)
        if decode(network.server.items[key].value, Request).accepted:
            return
        await asyncio.sleep(0.5)
    raise AssertionError("it was never granted")


async def test_stopping_gateway_hands_its_pool_over_first(network: Network) -> None:
    first = await network.settle(*DEVICES)
    await asyncio.wait_for(network.nodes[first].agent.drain(), 10)
    await network.settle(next(name for name in DEVICES if name != first))


async def test_edge_fails_over_without_the_store_and_the_leader_adopts_the_plan(network: Network) -> None:
    first = await network.settle(*DEVICES)
    second = next(name for name in DEVICES if name != first)
    await eventually(lambda: (r := network.record()) is not None and r.plan, "a plan", 10)
    await eventually(lambda: network.edge.agent.state.fence.pools["web"].command.plan, "the plan at the edge", 10)
    seq = network.history()[-1].seq
    network.store_reachable(False)
    await network.power_cut(first)
    await eventually(lambda: network.edge.kernel.routes_to(WEB[0]) == [DEVICES[second]], "the edge's own move")
    assert network.edge.senders(WEB[0]) == {second}
    assert network.history()[-1].seq == seq, "nobody could tell anybody"
    network.store_reachable(True)
    await network.settle(second)
    assert [entry.event for entry in network.history() if entry.seq > seq].count("PlanExecuted") == 1


async def test_metrics_reflect_edge_and_gateway_state(network: Network) -> None:
    owner = await network.settle(*DEVICES)
    other = next(name for name in DEVICES if name != owner)
    armed = 'bgplb_edge_pool_plan_armed{pool="web"} 1.0'
    installed = 'bgplb_edge_pool_installed{pool="web"} 1.0'  # not yet while the command that armed it is carried out
    await eventually(lambda: {armed, installed} <= set(scraped(network.edge.agent)), "a plan", 10)
    edge = scraped(network.edge.agent)
    assert f'bgplb_edge_pool_owner{{gateway="{owner}",pool="web"}} 1.0' in edge
    assert f'bgplb_session{{gateway="{other}",word="up"}} 1.0' in edge
    assert f'bgplb_probe{{gateway="{other}",word="failing"}} 0.0' in edge
    assert f'bgplb_probe_round_trip_seconds{{gateway="{owner}"}} 0.001' in edge
    assert "bgplb_fence_highest_epoch 1.0" in edge
    assert "bgplb_store_refused 0.0" in edge
    assert "bgplb_plans_executed_total 2.0" in edge
    gateway = scraped(network.nodes[owner].agent)
    assert "bgplb_gateway_ready 1.0" in gateway
    assert 'bgplb_announcing{pool="web"} 1.0' in gateway
    assert 'bgplb_precondition{name="answer-rules"} 1.0' in gateway
    assert 'bgplb_announcing{pool="web"} 0.0' in scraped(network.nodes[other].agent)


def scraped(agent: EdgePoolController | GatewayPoolController) -> list[str]:
    counts = {"plan carried out": 2}
    make = (
        edge_metrics_of(agent, counts)
        if isinstance(agent, EdgePoolController)
        else gateway_metrics_of(agent, SyncStatus, ())
    )
    return generate_latest(registry_of(make)).decode().splitlines()
