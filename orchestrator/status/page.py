"""Serves the live status web page: one HTML file, and the status JSON that it polls every second.

The status contains untrusted strings. The page inserts them only as text, and its Content-Security-Policy forbids other
scripts, HTML injection and requests to other origins.
"""

import gzip
import ipaddress
import re
from base64 import b64encode
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from hashlib import sha256
from heapq import merge, nlargest
from itertools import islice
from pathlib import Path
from typing import Any

import msgspec

from fsm.keys import MachineId
from fsm.ports import Clock
from fsm.records import PoolRecord
from fsm.records.servers import ServerRecord
from orchestrator.process.clock import iso
from orchestrator.process.http import TEXT, Reply
from orchestrator.process.response_cache import ResponseCache
from orchestrator.status.clients import dump_overloads, overload_stories
from orchestrator.status.document import RawStatus
from orchestrator.status.exposures import exposures
from orchestrator.status.fsm_dump import episodes
from orchestrator.status.history import summaries, with_outages, with_shard_labels
from orchestrator.status.host_reasons import gateway_problems
from orchestrator.status.names import name_changes
from orchestrator.status.outages import OutageReport, service_changes
from orchestrator.status.records import Reader
from orchestrator.status.servers import dump_servers, server_stories
from orchestrator.status.shards import by_shard
from orchestrator.status.sources import dump_source_changes, source_stories
from orchestrator.status.verdict import displayed_states, pools_before_step, unconfirmed_pools, unserved_pools, verdict
from orchestrator.store.port import KeyValue
from orchestrator.store.schema.keys import Keys

Json = dict[str, Any]

FILE = Path(__file__).with_name("page.html")
MAX_EPISODES = 50
"""Number of history items sent. The page shows ten rows, but merges simultaneous moves of many pools into one."""
OUTAGE_REFRESH_MS = 5000
"""How often the site's gaps and the ages of ongoing outages are updated."""
REFRESH_MS_PER_POOL = 10
"""Availability is recomputed less often on a large site."""
STATUS_PATH = "/status.json"
HOST_NOT_ALLOWED = b"Host not allowed. Use an IP address, a name without a dot, or a name in http.page_names.\n"


class HistoryCache:
    """Cache of the latest moves, holds and service changes of all pools, as in `bgplb history -o json`."""

    def __init__(self, keys: Keys) -> None:
        self._keys = keys
        self._seen: list[tuple[MachineId, int, int]] = []
        self._episodes: list[Json] = []
        self._outages: tuple[object, list[Json]] = None, []
        self._availability: tuple[int, list[Json]] = 0, []

    def events(self, items: Mapping[str, KeyValue], records: Collection[PoolRecord], now_ms: int) -> list[Json]:
        """Return `episodes` together with the latest outages, overloads and changes of source address."""
        last = nlargest(MAX_EPISODES, records, key=_changed_ms)
        seen = [record.uptime for record in last], now_ms // OUTAGE_REFRESH_MS
        if seen != self._outages[0]:
            self._outages = seen, OutageReport(Reader(items, self._keys), now_ms).outages(last)[-MAX_EPISODES:]
        rows = with_outages(self.episodes(items, last), self._outages[1])[-MAX_EPISODES:]
        rows = with_shard_labels(rows, (record.name for record in records if record.type == "pool"))
        # Only a few, so that they do not push the moves off the page.
        overloads = overload_stories(dump_overloads(Reader(items, self._keys))[-3:])
        sources = source_stories(dump_source_changes(Reader(items, self._keys)))[-2:]
        return sorted([*rows, *overloads, *sources], key=lambda row: row["at"] or "")

    def availability(self, items: Mapping[str, KeyValue], records: Collection[PoolRecord], now_ms: int) -> list[Json]:
        """Return each pool's availability, worst first."""
        if abs(now_ms - self._availability[0]) >= len(records) * REFRESH_MS_PER_POOL:
            self._availability = now_ms, OutageReport(Reader(items, self._keys), now_ms).availability(records)
        return self._availability[1]

    def episodes(self, items: Mapping[str, KeyValue], records: Iterable[PoolRecord]) -> list[Json]:
        """Summarise the latest pool moves, holds and deletions in the etcd snapshot `items`, oldest first.

        The result is cached until a pool changes. Only the histories of the most recently changed pools are read.
        """
        last = nlargest(MAX_EPISODES, records, key=_changed_ms)
        seen = [(record.id, _changed_ms(record), record.seq) for record in last]
        if seen != self._seen:
            reader = Reader(items, self._keys)
            newest_first = merge(*(_dump_entries(reader, record) for record in last), key=_order, reverse=True)
            services = (
                {"name": record.name, "state": record.state, "history": (), **service_changes(record, MAX_EPISODES)}
                | name_changes(record, MAX_EPISODES)
                for record in last
            )
            self._episodes = summaries([*islice(newest_first, MAX_EPISODES), *services])[-MAX_EPISODES:]
            self._seen = seen
        return self._episodes


def _changed_ms(record: PoolRecord) -> int:
    uptime = record.uptime
    outage_ms = 0 if uptime is None else uptime.current.start_ms if uptime.current else uptime.last_end_ms
    changes = record.service_changes, record.name_changes, record.backends.changes if record.backends else ()
    return max(record.since_ms, outage_ms, *(each[-1].at_ms for each in changes if each))


def _dump_entries(reader: Reader, record: PoolRecord) -> Iterator[Json]:
    """Yield {"name": pool name, "history": transitions} for each move or hold of a pool, newest first."""
    return ({"name": record.name, "history": episode} for episode in episodes(reader, record))


def _order(entry: Json) -> tuple[int, str]:
    return entry["history"][0]["revision"], entry["history"][0]["at"] or ""


def encode_status(
    status: RawStatus,
    episodes: list[Json],
    served_by: str,
    now_ms: int,
    availability: Sequence[Json],
    servers: Sequence[ServerRecord] = (),
) -> bytes:
    """Encode the page's data as gzipped JSON: `bgplb status -o json` plus history and display hints.

    `told_by` in the result names the orchestrator that serves it, and `at` is that host's time.
    """
    payload = {
        **status,
        "verdict": verdict(status),
        "stories": episodes,
        "server_stories": server_stories(dump_servers(servers, MAX_EPISODES))[-MAX_EPISODES:],
        "availability": availability,
        "states": displayed_states(status),
        "exposures": exposures(status),
        "lost": unserved_pools(status),
        "unconfirmed": [
            *unconfirmed_pools(status),
            *sorted(pools_before_step(status)),
            *(x["name"] for x in by_shard(status["pools"]) if not x.get("observed", True)),
        ],
        "troubles": gateway_problems(status),
        "told_by": served_by,
        "at": iso(now_ms),
    }
    return gzip.compress(msgspec.json.encode(payload), compresslevel=1, mtime=0)


class LivePage:
    """HTTP handler for the live status page.

    `render` produces the gzipped status JSON, and `names` lists additional names to accept in the Host header.
    """

    def __init__(self, render: Callable[[], Awaitable[bytes]], names: Collection[str], clock: Clock) -> None:
        self._data, self._names = ResponseCache(render, clock), names
        self._html = FILE.read_bytes()
        self._headers = {**SECURITY_HEADERS, "Content-Security-Policy": content_security_policy(self._html.decode())}

    async def reply(self, path: str, headers: Mapping[str, str]) -> Reply | None:
        """Answer an HTTP request for the status page or its JSON, given the headers. Return None for other paths."""
        if path not in ("/", STATUS_PATH):
            return None
        if not self._is_allowed_host(headers.get("host", "")):
            return Reply(421, TEXT, HOST_NOT_ALLOWED)
        if path == "/":
            return Reply(200, "text/html; charset=utf-8", self._html, self._headers)
        data = await self._data.body()
        if "gzip" in headers.get("accept-encoding", ""):
            return Reply(200, "application/json", data, {**SECURITY_HEADERS, "Content-Encoding": "gzip"})
        return Reply(200, "application/json", gzip.decompress(data), SECURITY_HEADERS)

    def _is_allowed_host(self, host: str) -> bool:
        """Check the Host header to prevent DNS rebinding.

        An attacker could point their own domain at this address and read the status through an operator's browser.
        """
        name = re.sub(r":\d*$", "", host).lower()
        try:
            ipaddress.ip_address(name.removeprefix("[").removesuffix("]"))
        except ValueError:
            return bool(name) and ("." not in name or name in self._names)
        return True


SECURITY_HEADERS = {
    "Cache-Control": "no-store",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Resource-Policy": "same-origin",
}


def content_security_policy(html: str) -> str:
    """Build a Content-Security-Policy that allows only the page's inline script and style, and same-origin requests."""
    allowed = [f"{kind}-src 'sha256-{_digest(html, kind)}'" for kind in ("script", "style")]
    denied = ["default-src 'none'", "base-uri 'none'", "form-action 'none'", "frame-ancestors 'none'"]
    as_text = ["require-trusted-types-for 'script'", "trusted-types 'none'"]
    return "; ".join([*denied, *allowed, "connect-src 'self'", *as_text])


def _digest(html: str, tag: str) -> str:
    text = html.partition(f"<{tag}>")[2].partition(f"</{tag}>")[0]
    return b64encode(sha256(text.encode()).digest()).decode()
