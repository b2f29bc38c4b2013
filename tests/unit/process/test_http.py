"""Metrics and health over HTTP."""

import asyncio
from collections.abc import AsyncIterator

import pytest
from prometheus_client import CollectorRegistry, Counter

from orchestrator.process.clock import BootClock
from orchestrator.process.http import MAX_CONNECTIONS, MAX_HEAD_BYTES, HttpError, HttpServer


class RunningServer:
    """A running HTTP server and the health that it reports."""

    def __init__(self) -> None:
        self.missing = ""
        self.registry = CollectorRegistry()
        self.server = HttpServer("127.0.0.1:0", self.registry, lambda: self.missing, BootClock())

    async def send(self, data: bytes) -> tuple[int, bytes]:
        """Status and body of the answer to these bytes."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.server.port)
        writer.write(data)
        async with asyncio.timeout(10):
            answer = await reader.read()
        writer.close()
        head, _, body = answer.partition(b"\r\n\r\n")
        return int(head.split()[1]), body

    async def get(self, path: str) -> tuple[int, bytes]:
        """Status and body of a GET."""
        return await self.send(f"GET {path} HTTP/1.1\r\nHost: x\r\n\r\n".encode())


@pytest.fixture
async def served() -> AsyncIterator[RunningServer]:
    """A server on a port that the kernel chose."""
    found = RunningServer()
    await found.server.start()
    yield found
    await found.server.close()


async def test_healthz_and_readyz_report_liveness_and_readiness(served: RunningServer) -> None:
    assert await served.get("/healthz") == (200, b"ok\n")
    assert await served.get("/readyz") == (200, b"ready\n")
    served.missing = "etcd unreachable for 4 s"
    assert await served.get("/readyz") == (503, b"etcd unreachable for 4 s\n")
    assert await served.get("/healthz?verbose") == (200, b"ok\n")


async def test_metrics_endpoint_serves_the_registry(served: RunningServer) -> None:
    Counter("bgplb_moves", "Moves", registry=served.registry).inc()
    status, body = await served.get("/metrics")
    assert status == 200
    assert b"bgplb_moves_total 1.0" in body


@pytest.mark.parametrize(
    ("data", "status"),
    [
        (b"GET /secrets HTTP/1.1\r\n\r\n", 404),
        (b"GET / HTTP/1.1\r\n\r\n", 404),
        (b"POST /metrics HTTP/1.1\r\n\r\n", 405),
        (b"hello\r\n\r\n", 400),
        (b"GET / HTTP/9\r\n\r\n", 400),
        (b"GET /healthz HTTP/2.0\r\n\r\n", 400),
        (b"GET /healthz HTTP/1.1\r\nno colon\r\n\r\n", 400),
        (b"GET /healthz HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n", 400),
        (b"GET /healthz HTTP/1.1\r\nCookie: " + b"x" * MAX_HEAD_BYTES + b"\r\n\r\n", 431),
        (b"GET /" + b"x" * (MAX_HEAD_BYTES * 2) + b" HTTP/1.1\r\n\r\n", 431),
    ],
)
async def test_http_server_rejects_other_requests_and_keeps_serving(
    served: RunningServer, data: bytes, status: int
) -> None:
    assert (await served.send(data))[0] == status
    assert (await served.get("/healthz"))[0] == 200


@pytest.mark.parametrize(
    "rest",
    [b"1.0", b"1.1", b"1.1\r\nHost: x\r\nCookie: \xff" + b"x" * (MAX_HEAD_BYTES - 100)],
    ids=["1.0", "1.1", "cookie"],
)
async def test_a_request_needs_no_host_and_may_have_any_cookie_within_the_limit(
    served: RunningServer, rest: bytes
) -> None:
    assert await served.send(b"GET /healthz HTTP/" + rest + b"\r\n\r\n") == (200, b"ok\n")


async def test_idle_http_connections_do_not_block_health_checks(served: RunningServer) -> None:
    """A daemon that does not answer /healthz is considered dead and restarted."""
    silent = [await asyncio.open_connection("127.0.0.1", served.server.port) for _ in range(2 * MAX_CONNECTIONS)]
    assert await served.get("/healthz") == (200, b"ok\n")
    assert len(served.server._connections) <= MAX_CONNECTIONS
    for _, writer in silent:
        writer.close()


async def test_http_head_response_has_no_body(served: RunningServer) -> None:
    assert await served.send(b"HEAD /healthz HTTP/1.1\r\n\r\n") == (200, b"")


async def test_http_port_in_use_is_reported_with_a_fix(served: RunningServer) -> None:
    address = f"127.0.0.1:{served.server.port}"
    second = HttpServer(address, served.registry, lambda: "", BootClock())
    with pytest.raises(
        HttpError, match=rf"http {address}: .*in use.*; set http\.listen to another address, or to null"
    ):
        await second.start()
    assert second.port == 0
