"""`freeze` returns only once all threads of the process have stopped."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from threading import Timer

import pytest

from tests.support import freezing
from tests.support.freezing import freeze

pytestmark = pytest.mark.slow

THREADS = 4
BUSY = f"""
import threading
def turn():
    while True: pass
for _ in range({THREADS - 1}): threading.Thread(target=turn, daemon=True).start()
print("busy", flush=True)
turn()
"""


@pytest.fixture
def pid() -> Iterator[int]:
    """A process all of whose threads are busy."""
    with subprocess.Popen([sys.executable, "-c", BUSY], stdout=subprocess.PIPE) as process:
        assert process.stdout is not None and process.stdout.readline() == b"busy\n"
        yield process.pid
        process.kill()


def states(pid: int) -> str:
    """The state of each thread (proc_pid_stat(5))."""
    texts = [path.read_text() for path in Path(f"/proc/{pid}/task").glob("*/stat")]
    return "".join(text.rpartition(")")[2].split()[0] for text in texts)


def test_process_freeze_helper_stops_all_threads(pid: int) -> None:
    freeze(pid)
    assert states(pid) == "T" * THREADS


def test_process_freeze_helper_waits_for_a_delayed_stop_signal(pid: int, monkeypatch: pytest.MonkeyPatch) -> None:
    kill = os.kill
    monkeypatch.setattr(os, "kill", lambda *arguments: Timer(0.1, kill, arguments).start())
    freeze(pid)
    assert states(pid) == "T" * THREADS


def test_process_freeze_helper_fails_if_the_process_keeps_running(pid: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "kill", lambda *_: None)
    monkeypatch.setattr(freezing, "WITHIN_S", 0.05)
    with pytest.raises(AssertionError, match=f"process {pid}: threads {pid}, .* were not stopped"):
        freeze(pid)
