"""Decides which processes are hung, and kills them.

Each kind of process has a name, something that shows its progress, and a time for which it may show none.
"""

import json
import os
import select
import signal
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

from dataplane.watchdog import procfs, restarts
from dataplane.watchdog.beacon import BeaconProbe

DAEMON_LIMIT_S, PROGRAM_LIMIT_S = 28.0, 20.0
"""BIRD, wireguard-go and etcd go first, because a daemon may be waiting for them."""
ETCD_SOCKET = "/run/bgplb-etcd/health.sock"
"""As in bgplb-etcd.service."""
_ETCD_REQUEST = b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n"
"""Reads from the member's own database, which needs no quorum."""


class SocketProbe:
    """Keeps one request outstanding on a Unix socket, and never waits. Any reply is progress, even an error."""

    def __init__(self, path: str, request: bytes) -> None:
        self._path, self._request = path, request
        self._socket: socket.socket | None = None

    def has_progressed(self) -> bool | None:
        """Whether a reply has arrived since the last call; None if there was nothing to ask."""
        try:
            if self._socket is None:
                self._connect()
                return None
            self._socket.recv(1 << 16)
            self._socket.send(self._request, socket.MSG_NOSIGNAL)
        except BlockingIOError:  # no reply, or a full queue of connections
            return False
        except OSError:
            self.close()
            return None
        return True

    def _connect(self) -> None:
        with socket.socket(socket.AF_UNIX) as new:
            new.setblocking(False)
            new.connect(self._path)
            new.send(self._request, socket.MSG_NOSIGNAL)
            self._socket = new.dup()

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None


class TunnelProbe(SocketProbe):
    """Asks wireguard-go to change nothing; a query would return the private key.

    One that still delivers packets is not hung, because its interface would vanish with it.
    """

    def __init__(self, interface: str) -> None:
        super().__init__(f"/var/run/wireguard/{interface}.sock", b"set=1\n\n")
        self._counter, self._delivered = f"/sys/class/net/{interface}/statistics/rx_packets", ""

    def has_progressed(self) -> bool | None:
        before, answered = self._delivered, super().has_progressed()
        with suppress(OSError):
            self._delivered = procfs.read(self._counter)
        return self._delivered != before or answered


class Subject(NamedTuple):
    name: str
    probe: BeaconProbe | SocketProbe
    limit_s: float
    works_silently: bool = False
    """It answers nothing during long work, as etcd while it defragments or loads a snapshot."""


def subject_of(pid: int, command: list[str]) -> Subject:
    """Recognise a process by its command line. Raises OSError."""
    program = Path(command[0]).name
    if program == "bgplb-etcd":
        return Subject("etcd", SocketProbe(ETCD_SOCKET, _ETCD_REQUEST), PROGRAM_LIMIT_S, works_silently=True)
    if Path(f"/proc/{pid}").stat().st_uid == os.geteuid():  # no other user may choose a socket for us
        if program == "bird" and "-s" in command[:-1]:
            return Subject("BIRD", SocketProbe(command[command.index("-s") + 1], b"show status\n"), PROGRAM_LIMIT_S)
        if program == "wireguard-go":
            return Subject(program, TunnelProbe(command[-1]), PROGRAM_LIMIT_S)
    return Subject(_daemon_name(command) or program, BeaconProbe(pid), DAEMON_LIMIT_S)


def _daemon_name(command: list[str]) -> str:
    if any(word.startswith("orchestrator.") and word.endswith(".sharing") for word in command):  # of any release
        return "conntrack sync"
    for end, word in enumerate(command, 1):
        if Path(word).name == "bgplb" or "orchestrator.cli.main" in word:
            return " ".join(["bgplb", *takewhile(_is_subcommand, command[end : end + 3])])
    return ""


def _is_subcommand(word: str) -> bool:
    return word[:1].isalpha() and word.replace("-", "").isalpha()


CHECK_INTERVAL_S = 4.0
_WORKING_S = 0.4
"""The CPU time between two checks that shows work. An idle etcd uses a tenth of it."""


class _Process:
    def __init__(self, pid: int) -> None:
        self.pid, self.stat, self.command = pid, procfs.stat(pid), procfs.command(pid)
        self.subject = subject_of(pid, self.command)
        self.stalled_s = 0.0
        self.is_killed = False


class Watchdog:
    """Watches the processes that `is_ours` accepts; it may raise OSError.

    Each check counts for CHECK_INTERVAL_S at most, however late it is, so a pause of the host counts once.
    """

    def __init__(self, is_ours: Callable[[int], bool]) -> None:
        self._is_ours = is_ours
        self._listed: set[int] = set()
        self._new: set[int] = set()
        self._watched: dict[int, _Process] = {}
        self.due_s = 0.0
        """The time of the next check, on CLOCK_MONOTONIC."""

    def check_if_due(self) -> None:
        if time.monotonic() >= self.due_s:
            self.check()
            self.due_s = time.monotonic() + CHECK_INTERVAL_S

    def check(self) -> None:
        self._discover()
        for pid, process in list(self._watched.items()):
            with suppress(OSError):
                if self._judge(process):
                    continue
            self._watched.pop(pid).subject.probe.close()
            self._new.add(pid)

    def _discover(self) -> None:
        """Look at each process once, at its second listing: by then it has its cgroup, and most have ended."""
        listed = procfs.processes() - {os.getpid()}
        for pid in self._new & listed:
            with suppress(OSError):
                if self._is_ours(pid):
                    self._watched[pid] = _Process(pid)
        self._new, self._listed = listed - self._listed, listed

    def _judge(self, process: _Process) -> bool:
        """Check a process. Returns False if its ID now stands for another process or program."""
        before, process.stat = process.stat, procfs.stat(process.pid)
        if process.stat.started != before.started:
            return False
        if process.is_killed or process.stat.state == procfs.ZOMBIE:
            return True
        is_stopped = process.stat.state in procfs.STOPPED
        if (progressed := process.subject.probe.has_progressed()) or (progressed is None and not is_stopped):
            process.stalled_s = 0.0
            return progressed or procfs.command(process.pid) == process.command
        used_s = process.stat.cpu_s - before.cpu_s
        process.stalled_s += CHECK_INTERVAL_S if is_stopped else self._unexcused_s(process, used_s)
        if process.stalled_s >= process.subject.limit_s:
            if not self._is_ours(process.pid):
                return False
            _kill(process)
        return True

    def _unexcused_s(self, process: _Process, used_s: float) -> float:
        """Return how much of the last interval the process could have used. It got `used_s` of CPU time."""
        pid = process.pid
        children = [each.pid for each in self._watched.values() if each.stat.parent == pid]
        states = {state for each in (pid, *children) for state in procfs.thread_states(each)}
        if procfs.UNINTERRUPTIBLE in states or procfs.waits_for_foreign_lock(pid):
            return 0.0
        if process.subject.works_silently and (procfs.RUNNABLE in states or used_s >= _WORKING_S):
            return 0.0
        return min(used_s, CHECK_INTERVAL_S) if procfs.RUNNABLE in states else CHECK_INTERVAL_S


def _kill(process: _Process) -> None:
    """Only SIGKILL ends a stopped process. It also leaves no core file, and starts no handover."""
    os.kill(process.pid, signal.SIGKILL)
    process.is_killed = True
    restarts.record(process.subject.name)
    line = {
        "event": "killed a hung process, so that it is restarted",
        "level": "warning",
        "role": "watchdog",
        "process": process.subject.name,
        "pid": process.pid,
        "state": process.stat.state,
        "stalled_s": round(process.stalled_s),
    }
    if select.select([], [2], [], 0)[1]:  # the log's reader may be stalled
        os.write(2, json.dumps(line, separators=(",", ":")).encode() + b"\n")
