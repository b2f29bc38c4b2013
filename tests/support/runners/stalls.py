"""Records host stalls, to distinguish a paused host from a product fault.

One real-time thread per CPU sleeps briefly, and logs how late it woke up. Without the right to real-time priority, the
figures include the wait behind other work.
"""

import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

SLEEP_S = 0.01
MIN_STALL_MS = 20


@contextmanager
def recording(log: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Write a line to `log` for each stall: its end as Unix time, its length in ms, and the CPU."""
    command = [sys.executable, "-I", "-S", __file__]
    with log.open("ab") as output, subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output) as monitor:
        try:
            yield monitor
        finally:
            monitor.kill()


def longest(log: Path, start: float = 0, stop: float = float("inf")) -> str:
    """Describe the longest stall that overlaps the period between two Unix times."""
    stalls = (map(float, line.split()) for line in log.read_text().splitlines())
    within = [(ms, end) for end, ms, _ in stalls if start <= end <= stop + ms / 1000]
    if not within:
        return f"under {MIN_STALL_MS} ms"
    ms, end = max(within)
    return f"{ms:.0f} ms at {time.strftime('%H:%M:%S', time.gmtime(end))} UTC"


def watch(cpu: int) -> None:
    os.sched_setaffinity(0, {cpu})
    with suppress(PermissionError):
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    woke = time.monotonic()
    while True:
        time.sleep(SLEEP_S)
        previous, woke = woke, time.monotonic()
        if (late_ms := (woke - previous - SLEEP_S) * 1000) >= MIN_STALL_MS:
            os.write(1, f"{time.time():.3f} {late_ms:.0f} {cpu}\n".encode())


if __name__ == "__main__":
    for number in os.sched_getaffinity(0):
        threading.Thread(target=watch, args=[number], daemon=True).start()
    with suppress(KeyboardInterrupt):
        sys.stdin.read()  # ends when the test run does, even if that is killed
