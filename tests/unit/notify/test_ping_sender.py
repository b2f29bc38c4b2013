"""One sender process serves an orchestrator's heartbeats."""

import asyncio

import psutil

from orchestrator.daemons import sender_process
from orchestrator.daemons.sender_process import run_jobs
from orchestrator.notify.jobs import Job
from tests.support.waiting import eventually


async def test_pings_share_a_sender_until_it_hangs_or_dies_or_the_daemon_ends(web):
    others = set(psutil.Process().children())

    async def run(action="ping", path="/", timeout_s=60):
        (result,) = [each async for each in run_jobs([Job(action, "monitor", web.url + path)], timeout_s)]
        return result.error, set(psutil.Process().children()) - others

    daemon = asyncio.create_task(sender_process.reuse_ping_sender())
    try:
        await asyncio.sleep(0)
        _, (first,) = await run()
        assert await run() == await run("check") == ("", {first})
        assert len(web.requests) == 2
        assert await run(path="/slow", timeout_s=1) == ("no answer within 1 s", set())
        _, (second,) = await run()
        second.kill()
        await eventually(lambda: sender_process._spare.process.returncode, "the sender's end")
        error, (third,) = await run()
    finally:
        daemon.cancel()
        await asyncio.wait([daemon])
    assert (error, third.is_running()) == ("", False)
