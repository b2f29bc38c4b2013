"""Times the leader's writes of pool records, with a watch that is independent of bgplb."""

import json
import os
import time
from collections.abc import Iterable
from contextlib import suppress

from bgplb_lab import control, standard
from bgplb_lab.etcdctl import EtcdWatch
from bgplb_lab.lab import Lab

RECORDS_PREFIX = "/bgplb/v1/machines/pool/"


class RecordWatch(EtcdWatch):
    """Context manager that timestamps changes of the pools' records. It parses them only on request, to stay cheap."""

    def __init__(self, lab: Lab) -> None:
        self.chunks: list[tuple[int, bytes]] = []
        super().__init__(lab, "--prefix", RECORDS_PREFIX, nice=standard.MEASUREMENT_NICE)

    def read(self) -> None:
        """Timestamp and collect raw output until etcdctl exits."""
        assert self.process.stdout is not None
        with suppress(OSError):  # for this thread only; the daemons would otherwise delay its timestamps
            os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
        while chunk := os.read(self.process.stdout.fileno(), 1 << 20):
            self.chunks.append((time.monotonic_ns(), chunk))

    def wait_quiet(self, timeout_s: float) -> None:
        """Wait until records have changed, and then none has for a second."""
        control.wait_for(
            "the leader to record the move",
            lambda: bool(self.chunks and time.monotonic_ns() - self.chunks[-1][0] > 1e9) or None,
            timeout_s,
            0.2,
        )


def first_records(chunks: Iterable[tuple[int, bytes]], owner: str) -> tuple[dict[str, int], dict[str, int]]:
    """Return by pool when its record first named `owner`, and when it was first healthy there.

    `chunks` is the timestamped output of `etcdctl watch`: a line each for the operation, the key and the value.
    """
    recorded: dict[str, int] = {}
    healthy: dict[str, int] = {}
    rest, key = b"", ""
    for t_ns, chunk in chunks:
        *lines, rest = (rest + chunk).split(b"\n")
        for line in lines:
            if not line.startswith(b"{"):
                key = line.decode()
            elif (record := json.loads(line)).get("owner") == owner:
                recorded.setdefault(key, t_ns)
                if record["state"] == "ActiveHealthy":
                    healthy.setdefault(key, t_ns)
    return recorded, healthy
