"""The live page without a browser: access control, response headers, and consistency with the CLI."""

import asyncio
import gzip
import json
import re
from collections.abc import AsyncIterator
from typing import Any

import pytest
from prometheus_client import CollectorRegistry

from fsm.records import PoolRecord
from orchestrator.process.clock import BootClock
from orchestrator.process.http import HttpServer
from orchestrator.status.page import MAX_EPISODES, HistoryCache, LivePage, encode_status
from orchestrator.status.records import Reader
from tests.support.cli.fakes import KEYS, NOON_MS, POOL, FakeSite
from tests.support.cli.fixtures import Run
from tests.support.cli.stored_site import items, status

Answer = tuple[int, dict[str, str], bytes]


class PageServer:
    """Serves the fake site's page on an ephemeral port. `renders` counts how often its data was built."""

    def __init__(self, on_stage: FakeSite) -> None:
        self.renders, self._stage, self._past = 0, on_stage, HistoryCache(KEYS)
        clock = BootClock()
        page = LivePage(self._render, ("status.example.net",), clock)
        self.server = HttpServer("127.0.0.1:0", CollectorRegistry(), lambda: "", clock, page.reply)

    async def _render(self) -> bytes:
        self.renders += 1
        await asyncio.sleep(0.05)
        found = items(self._stage)
        records = Reader(found, KEYS).all(KEYS.machines_prefix, PoolRecord).values()
        return encode_status(
            status(self._stage), self._past.episodes(found, records), "orch-1", NOON_MS, availability=()
        )

    async def get(self, path: str, host: str = "127.0.0.1:9177", more: str = "") -> Answer:
        """The status, headers and body of the response."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.server.port)
        writer.write(f"GET {path} HTTP/1.1\r\nHost: {host}\r\n{more}\r\n".encode())
        async with asyncio.timeout(10):
            head, _, body = (await reader.read()).partition(b"\r\n\r\n")
        writer.close()
        first, *lines = head.decode().split("\r\n")
        return int(first.split()[1]), dict(line.split(": ", 1) for line in lines), body


@pytest.fixture
async def served(cli_site: FakeSite) -> AsyncIterator[PageServer]:
    found = PageServer(cli_site)
    await found.server.start()
    yield found
    await found.server.close()


async def test_status_page_sends_restrictive_security_headers(served: PageServer) -> None:
    code, head, body = await served.get("/")
    assert (code, head["Content-Type"]) == (200, "text/html; charset=utf-8")
    policy = dict(part.split(" ", 1) for part in head["Content-Security-Policy"].split("; "))
    nothing = ("default-src", "base-uri", "form-action", "frame-ancestors", "trusted-types")
    assert {policy[name] for name in nothing} == {"'none'"}
    assert re.fullmatch(r"'sha256-[\w+/]{43}='", policy["script-src"])
    assert not re.search(rb"(?:src|href)=|https?://(?!www\.w3\.org/2000/svg)|\.innerHTML|\son\w+=", body)
    for path in ("/", "/status.json"):
        _, head, _ = await served.get(path)
        assert (head["Cache-Control"], head["X-Content-Type-Options"]) == ("no-store", "nosniff")
        assert (head["Referrer-Policy"], "Access-Control-Allow-Origin" in head) == ("no-referrer", False)


async def test_status_page_json_matches_the_cli_output(served: PageServer, bgplb: Run) -> None:
    _, head, body = await served.get("/status.json", more="Accept-Encoding: gzip, br\r\n")
    assert head["Content-Encoding"] == "gzip"
    found = json.loads(gzip.decompress(body))
    assert found == json.loads((await served.get("/status.json"))[2])

    def said(*command: str) -> dict[str, Any]:
        return dict(json.loads(bgplb(*command, "-o", "json").stdout))

    known = await asyncio.to_thread(said, "status")
    same = known.keys() - {"store", "etcd"}  # read at another moment; only a command asks all of etcd's members
    assert {"verdict", "pools", "gateways", "edges", "leader"} <= same
    assert {name: found[name] for name in same} == {name: known[name] for name in same}
    assert found["stories"] == (await asyncio.to_thread(said, "history"))["stories"] != []


async def test_concurrent_status_page_requests_share_one_response(served: PageServer) -> None:
    found = await asyncio.gather(*(served.get("/status.json") for _ in range(10)))
    assert served.renders == 1
    assert len({body for _, _, body in found}) == 1


@pytest.mark.parametrize(
    ("host", "code"),
    [
        ("192.0.2.1", 200),
        ("[2001:db8::1]:9177", 200),
        ("localhost:9177", 200),
        ("orch-1:9177", 200),
        ("Status.example.net", 200),
        ("rebound.example.com:9177", 421),
        ("192.0.2.1.example.com", 421),
        ("", 421),
    ],
)
async def test_status_page_rejects_unknown_host_headers(served: PageServer, host: str, code: int) -> None:
    """Otherwise an attacker's page in the operator's browser could read ours through DNS rebinding."""
    assert [(await served.get(path, host))[0] for path in ("/", "/status.json")] == [code, code]
    assert (await served.get("/healthz", host))[0] == 200


def test_status_page_history_is_cached_until_records_change(cli_site: FakeSite) -> None:
    past, found = HistoryCache(KEYS), dict(items(cli_site))
    records = list(Reader(found, KEYS).all(KEYS.machines_prefix, PoolRecord).values())
    first = past.episodes(found, records)
    assert [story["machine"] for story in first] == [POOL]
    assert past.episodes({}, records) is first
    assert past.episodes({}, []) == []
    assert len(first) <= MAX_EPISODES
