"""The etcd client behind a full queue, with default timeouts."""

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest

from orchestrator.process.clock import BootClock
from orchestrator.store.etcd.client import EtcdStore
from orchestrator.store.port import Indeterminate, Unavailable
from orchestrator.store.session.heartbeat import HeartbeatWriter
from orchestrator.store.session.lease import LeaseSession

pytestmark = pytest.mark.slow

ROUND_TRIP_S = 1.3


@asynccontextmanager
async def delayed(endpoint):
    """An endpoint that relays to this one, and delays its replies."""
    loop, writers = asyncio.get_running_loop(), []

    async def relay(reader, writer, delay_s):
        while data := await reader.read(65536):
            loop.call_later(delay_s, lambda data=data: writer.is_closing() or writer.write(data))
            await asyncio.sleep(0.002)  # timers that are due together have no order

    async def serve(reader, writer):
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", int(endpoint.rpartition(":")[2]))
        writers.extend((writer, far_writer))
        await asyncio.gather(
            relay(reader, far_writer, 0), relay(far_reader, writer, ROUND_TRIP_S), return_exceptions=True
        )

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        try:
            yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        finally:
            for writer in writers:
                writer.close()


async def test_slow_etcd_path_neither_fails_calls_nor_serialises_heartbeats(one_member, prefix):
    async with delayed(one_member.endpoints[0]) as endpoint, asyncio.timeout(60):
        clock, confirmed = BootClock(), asyncio.Queue()
        store = EtcdStore([endpoint], clock)
        session = LeaseSession(store, clock, 60_000, 1000, lambda: 0)
        try:
            while not session.lease_id:
                with suppress(Unavailable, Indeterminate):
                    await session.open()
            writer = HeartbeatWriter(store, prefix + "beat", clock, 250, session, lambda: 0, confirmed.put_nowait)
            tasks = [asyncio.create_task(work) for work in (writer.run(), writer.run_extra_beats())]
            revisions = [await confirmed.get() for _ in range(3)]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        finally:
            await store.close()
    assert writer.failures == 0
    assert revisions[-1] - revisions[0] > 2, "extra beats were stored between the regular ones"
