"""Periodic work and a hold-down timer on the real clock, in a process that the kernel stops."""

import json
import os
import signal
import subprocess
import sys
import time

import pytest

pytestmark = pytest.mark.slow

STOP_S = 3.0
INTERVAL_S = 0.25
DAEMON = f"""
import asyncio, json, os, signal, uvloop
from fsm.hold_down import HoldDown
from orchestrator.process.clock import BootClock
from orchestrator.tasks.periodic import ObservedClock, Periodic

async def main():
    clock = BootClock()
    observed = ObservedClock(clock)
    task = asyncio.create_task(observed.run())
    timer = HoldDown()
    ended_s = clock.now()
    async for _ in Periodic(clock, {INTERVAL_S}, at_once=False):
        pause_s = clock.now() - ended_s
        timer.track(["fault"], observed.now())
        os.kill(os.getpid(), signal.SIGSTOP)
        print(json.dumps([pause_s, timer.lasted({STOP_S}, observed.now())]), flush=True)
        ended_s = clock.now()

uvloop.run(main())
"""


def test_stops_neither_end_nor_restart_a_timer_and_cause_no_burst_of_runs():
    """In https://github.com/stablyai/orca/pull/12841, each stall restarted a count, so a dead peer stayed forever."""
    runs = []
    with subprocess.Popen([sys.executable, "-c", DAEMON], stdout=subprocess.PIPE) as daemon:
        try:
            for _ in range(3):
                assert os.WIFSTOPPED(os.waitpid(daemon.pid, os.WUNTRACED)[1])
                time.sleep(STOP_S)
                daemon.send_signal(signal.SIGCONT)
                runs.append(json.loads(daemon.stdout.readline()))
        finally:
            daemon.kill()
    pauses_s, expired = zip(*runs, strict=True)
    assert min(pauses_s) >= INTERVAL_S / 2
    assert (expired[0], expired[-1]) == ([], ["fault"])
