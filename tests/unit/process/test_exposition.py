"""Rendering the metrics of a thousand pools does not block the daemon, and concurrent scrapes share the result."""

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import suppress

import pytest
from prometheus_client import CollectorRegistry, Counter, Histogram
from prometheus_client.core import Metric
from prometheus_client.exposition import generate_latest

from fsm.records import EdgePoolReport, PoolRecord
from orchestrator.leader.metrics import ReplicaSnapshot, replica_metrics
from orchestrator.monitor.metrics import POOL_BATCH_SIZE, EdgeSnapshot, edge_metrics
from orchestrator.process import exposition
from orchestrator.process.clock import BootClock
from orchestrator.process.exposition import SAMPLE_BATCH_SIZE, Exposition
from orchestrator.process.http import HttpServer
from orchestrator.process.registry import registry_of
from tests.support.waiting import eventually

MANY = 1000
REPORT = EdgePoolReport(1, "gw-a", True, True, phases_ms={"detect": 150.0, "peer_move": 2.0})
PHASES = 4
OVERSIZED_BYTES = 20_000_000
"""More bytes than the socket buffers hold."""


def edge() -> Iterable[Metric]:
    names = [f"pool-{n}" for n in range(MANY)]
    pieces = ([(name, REPORT) for name in names[at : at + POOL_BATCH_SIZE]] for at in range(0, MANY, POOL_BATCH_SIZE))
    return edge_metrics(EdgeSnapshot(pools=pieces))


def replica() -> Iterable[Metric]:
    return replica_metrics(ReplicaSnapshot(pools={f"pool-{n}": PoolRecord(f"pool-{n}", "Idle") for n in range(MANY)}))


def samples(text: bytes) -> list[bytes]:
    return sorted(line for line in text.splitlines() if not line.startswith(b"#"))


@pytest.mark.parametrize("make", [edge, replica])
async def test_metrics_exposition_has_all_samples_and_each_header_once(make: object) -> None:
    registry = registry_of(make)  # type: ignore[arg-type]
    text = await Exposition(registry, BootClock()).text()
    assert samples(text) == samples(generate_latest(registry))
    headings = [line for line in text.splitlines() if line.startswith(b"# TYPE")]
    assert len(headings) == len(set(headings))
    names = [line.split(b"{")[0].split(b" ")[0] for line in text.splitlines() if not line.startswith(b"#")]
    assert len([n for at, n in enumerate(names) if at == 0 or names[at - 1] != n]) == len(set(names)), "one place each"


async def test_histograms_and_counters_render_as_in_prometheus_client() -> None:
    registry = CollectorRegistry()
    Histogram("bgplb_commit_seconds", "Time", registry=registry).observe(0.1)
    Counter("bgplb_moves", "Moves", ["event"], registry=registry).labels("x").inc()
    assert await Exposition(registry, BootClock()).text() == generate_latest(registry)


async def test_concurrent_scrapes_share_one_render_and_do_not_block_the_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    """32 concurrent scrapes cause one render, which yields to the event loop every few samples."""
    turn, made, written = 0, 0, {0: 0}

    def counted() -> Iterator[Metric]:
        nonlocal made
        made += 1
        for metric in edge():
            written[turn] = written.get(turn, 0) + len(metric.samples)
            yield metric

    real = exposition._render_batch

    def text(metric: Metric, some: list[object]) -> bytes:
        written[turn] = written.get(turn, 0) + len(some)
        return real(metric, some)  # type: ignore[arg-type]

    async def others() -> None:
        nonlocal turn
        while True:
            await asyncio.sleep(0)
            turn += 1

    monkeypatch.setattr(exposition, "_render_batch", text)
    shown = Exposition(registry_of(counted), BootClock())
    beside = asyncio.create_task(others())
    found = await asyncio.gather(*(shown.text() for _ in range(32)))
    beside.cancel()
    assert made == 1 and len({id(one) for one in found}) == 1
    assert max(written.values()) <= SAMPLE_BATCH_SIZE + PHASES * POOL_BATCH_SIZE
    assert sum(written.values()) > 2 * 5 * MANY


async def test_scraper_that_does_not_read_is_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("orchestrator.process.http.READ_TIMEOUT_S", 1.0)
    server = HttpServer("127.0.0.1:0", CollectorRegistry(), lambda: "", BootClock())
    monkeypatch.setattr(server._metrics, "text", lambda: asyncio.sleep(0, b"x" * OVERSIZED_BYTES))
    await server.start()
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port, limit=1024)
    writer.write(b"GET /metrics HTTP/1.1\r\n\r\n")
    assert b" 200 " in await reader.readline()
    await eventually(lambda: not server._connections, "the disconnection")
    taken = 0
    with suppress(ConnectionError):
        while some := await reader.read(1 << 20):
            taken += len(some)
    assert taken < OVERSIZED_BYTES, "the rest was not kept for him"
    writer.close()
    await server.close()
