"""The watchdog with real processes. It counts checks instead of time, so these tests check as fast as they like."""

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack

import pytest

from dataplane.host import programs
from dataplane.host.folder_lock import locked_folder
from dataplane.watchdog import host, procfs, restarts
from dataplane.watchdog import watchdog as module
from dataplane.watchdog.watchdog import CHECK_INTERVAL_S, Watchdog
from orchestrator.tasks.main_loops import main_loop, stuck_loops

pytestmark = pytest.mark.slow

LIMIT = int(module.DAEMON_LIMIT_S / CHECK_INTERVAL_S)
PRELUDE = """
import fcntl, os, signal, socket, sys
from dataplane.watchdog.beacon import Beacon
print(flush=True)
for line in sys.stdin:
    print(flush=True)
    exec(line)
"""


class Child:
    """A process that runs the statements that it is told, and a watchdog for it."""

    def __init__(self, process):
        self.process, self.watchdog = process, Watchdog(lambda pid: pid == process.pid)
        process.stdout.readline()

    def begin(self, statement):
        self.process.stdin.write(f"{statement}\n".encode())
        self.process.stdout.readline()

    def do(self, statement):
        self.begin(statement)
        self.begin("")
        self.reach("S")

    def reach(self, states):
        while procfs.thread_states(self.process.pid) != set(states):
            time.sleep(0.005)

    def survives(self, checks):
        for _ in range(checks):
            self.watchdog.check()
        if not restarts.recent():
            return self.process.poll() is None
        assert self.process.wait(10) == -signal.SIGKILL
        self.watchdog.check()
        return False


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.setattr(restarts, "FOLDER", tmp_path / "restarts")
    with ExitStack() as stack:

        def start(*arguments, program=sys.executable):
            command = [program, "-c", PRELUDE, *arguments]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
            process = stack.enter_context(subprocess.Popen(command, executable=sys.executable, **pipes))
            stack.callback(process.kill)
            return Child(process)

        yield start


@pytest.fixture
def daemon(start):
    child = start("bgplb", "edge-agent", "--config", "file")
    child.do("beacon = Beacon()")
    assert child.survives(2)
    return child


def test_a_daemon_is_killed_only_after_consecutive_checks_without_progress(daemon, capfd, monkeypatch):
    assert daemon.survives(LIMIT - 1)
    daemon.do("beacon.advance()")
    assert daemon.survives(LIMIT)
    assert not daemon.survives(1)
    assert restarts.recent() == [json.loads(capfd.readouterr().err)["process"]] == ["bgplb edge-agent"]
    monkeypatch.setattr(restarts, "SHOWN_S", 0)
    assert restarts.recent() == []


def test_a_daemon_of_an_earlier_release_is_killed_only_if_it_is_stopped(start):
    child = start()
    assert child.survives(5 * LIMIT)
    child.process.send_signal(signal.SIGSTOP)
    child.reach("T")
    assert not child.survives(LIMIT)


def test_a_foreign_process_is_never_killed(daemon):
    daemon.watchdog = Watchdog(lambda _: False)
    assert daemon.survives(5 * LIMIT)


def test_a_runnable_daemon_is_charged_only_its_cpu_time(daemon, monkeypatch):
    daemon.begin("while True: pass")
    daemon.reach("RS")
    assert daemon.survives(5 * LIMIT), "it got next to no CPU time between these checks"
    monkeypatch.setattr(procfs, "_TICKS_PER_S", 1 / module.CHECK_INTERVAL_S)
    while daemon.survives(1):
        time.sleep(0.01)


def test_an_uninterruptible_wait_as_for_a_disk_is_no_hang(daemon, tmp_path):
    os.mkfifo(fifo := tmp_path / "fifo")  # the parent of a vfork waits in that state
    daemon.begin(
        f"os.posix_spawn('/bin/true', ['true'], {{}}, file_actions=[(os.POSIX_SPAWN_OPEN, 0, '{fifo}', 0, 0)])"
    )
    try:
        daemon.reach("DS")
        assert daemon.survives(5 * LIMIT)
    finally:
        fifo.write_text("")


def test_waiting_for_a_commands_lock_is_no_hang_but_waiting_for_its_own_is(daemon, tmp_path):
    lock = f"fcntl.flock(os.open('{tmp_path}', 0), fcntl.LOCK_EX)"
    with locked_folder(tmp_path):
        daemon.begin(lock)
        daemon.reach("S")
        assert daemon.survives(5 * LIMIT)
    daemon.begin(lock)
    daemon.reach("S")
    assert not daemon.survives(LIMIT)


def test_a_program_is_killed_once_it_stops_answering(start, tmp_path):
    child = start("-s", str(tmp_path / "s"), program=f"{sys.prefix}/bin/bird")
    assert child.survives(5 * LIMIT), "it has no socket yet"
    child.do("server = socket.create_server(sys.argv[2], family=socket.AF_UNIX)")
    assert child.survives(1)
    child.do("client, _ = server.accept()")
    for _ in range(2 * LIMIT):
        child.do("client.send(client.recv(99))")
        assert child.survives(1)
    assert not child.survives(LIMIT)
    assert restarts.recent() == ["BIRD"]


def test_a_silent_etcd_is_not_killed_while_it_works_as_in_a_defragmentation(start, tmp_path, monkeypatch):
    monkeypatch.setattr(module, "ETCD_SOCKET", str(tmp_path / "s"))
    monkeypatch.setattr(procfs, "_TICKS_PER_S", 1 / module.CHECK_INTERVAL_S)
    child = start(module.ETCD_SOCKET, program=f"{sys.prefix}/bin/bgplb-etcd")
    child.do("server = socket.create_server(sys.argv[1], family=socket.AF_UNIX)")
    child.begin("while os.path.exists(sys.argv[1]): sum(range(10**5))")
    for _ in range(3 * LIMIT):
        used_s = procfs.stat(child.process.pid).cpu_s
        while procfs.stat(child.process.pid).cpu_s == used_s:
            time.sleep(0.005)
        assert child.survives(1)
    (tmp_path / "s").unlink()
    child.do("")
    assert not child.survives(LIMIT)


async def test_a_program_may_take_until_its_deadline(monkeypatch):
    monkeypatch.setattr(programs, "path_of", lambda _: "/bin/sleep")
    task = asyncio.create_task(main_loop()(programs.run)("iptables", "1", deadline_s=60))
    await asyncio.sleep(0)
    assert [bool(stuck_loops(30)) for _ in range(4)] == [False, False, False, True]
    await task


@pytest.mark.quick
def test_a_silent_tunnel_makes_progress_while_it_delivers_packets(monkeypatch):
    counts = iter("1223")
    monkeypatch.setattr(procfs, "read", lambda _: next(counts))
    monkeypatch.setattr(module.SocketProbe, "has_progressed", lambda _: False)
    probe = module.TunnelProbe("wg0")
    assert [probe.has_progressed() for _ in range(4)] == [True, True, False, True]


@pytest.mark.quick
@pytest.mark.parametrize(
    ("cgroup", "data_dir", "expected"),
    [
        ("system.slice/bgplb-bird.service", "", True),
        ("system.slice/bird.service", "", False),
        ("system.slice/bgplb-my-backup.service", "", False),
        ("lxc/guest/system.slice/bgplb-bird.service", "", False),
        ("system.slice/etcd.service", "/var/lib/etcd/bgplb", True),
        ("system.slice/etcd.service", "/var/lib/bgplb-etcd/data", False),
    ],
)
def test_only_our_units_are_watched(cgroup, data_dir, expected, tmp_path, monkeypatch):
    monkeypatch.setattr(host, "ETCD_SETTINGS", tmp_path / "etcd.env")
    host.ETCD_SETTINGS.write_text(f"ETCD_DATA_DIR={data_dir}\n")
    assert host.is_ours([f"0::/{cgroup}"], ["0::/system.slice/"]) is expected


def test_a_pause_beyond_the_timeout_is_not_taken_for_a_signal(start):
    child = start()
    child.do("from dataplane.host.signals import wait_for_signal")
    child.begin("print(wait_for_signal({15}, 0.3), flush=True)")
    child.reach("S")
    child.process.send_signal(signal.SIGSTOP)
    time.sleep(0.4)
    child.process.send_signal(signal.SIGCONT)
    assert child.process.stdout.readline() == b"None\n"


STUCK_LOOP = """
import asyncio
from orchestrator.process import progress
from orchestrator.tasks.main_loops import main_loop
progress.INTERVAL_S = 0.01
asyncio.run(progress.with_progress(main_loop()(asyncio.Event().wait)()))
"""


def test_a_daemon_with_a_stuck_main_loop_and_a_live_event_loop_is_killed(start):
    child = start()
    child.begin(f"exec({STUCK_LOOP!r})")
    assert b"makes no progress" in child.process.stdout.readline()
    while child.survives(1):
        time.sleep(0.01)
