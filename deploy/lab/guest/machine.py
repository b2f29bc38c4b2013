"""The init of a lab host: creates its namespaces, supervises services, reaps orphans and serves a control socket.

Run as `python -I -S machine.py SPEC`, where SPEC is the JSON from `Lab.host_spec`. It imports only the standard
library, to keep a lab's roughly fifteen instances small. The launcher prints the init's outer PID and exits once the
host is ready. SIGKILL to that PID kills all of the host's processes, which is how the lab cuts power.
"""

import ctypes
import errno
import fcntl
import json
import os
import selectors
import signal
import socket
import struct
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

CONTROL_SOCKET = "/run/lab.sock"
AUTOGROUP_INTERVAL_S = 1.0
HOST_VIEW = "/run/.host"

MNT_DETACH = 2
CLONE_NEWNS, CLONE_NEWUTS, CLONE_NEWIPC = 0x00020000, 0x04000000, 0x08000000
CLONE_NEWPID, CLONE_NEWNET = 0x20000000, 0x40000000
MS_NOSUID, MS_NODEV, MS_NOEXEC, MS_BIND, MS_REC, MS_PRIVATE = 2, 4, 8, 4096, 16384, 1 << 18
SIOCGIFFLAGS, SIOCSIFFLAGS, IFF_UP = 0x8913, 0x8914, 1

libc = ctypes.CDLL(None, use_errno=True)


def check_libc(result: int, operation: str) -> None:
    """Raise OSError naming `operation` if a libc call failed."""
    if result != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{operation}: {os.strerror(number)}")


def mount(source: str, target: str, kind: str | None, flags: int, data: str | None = None) -> None:
    """Mount `source` on `target`; raises OSError naming the target."""
    encoded_kind = kind.encode() if kind else None
    encoded_data = data.encode() if data else None
    check_libc(libc.mount(source.encode(), target.encode(), encoded_kind, flags, encoded_data), f"mount on {target}")


def release_named_namespaces() -> None:
    """Unmount the inherited `ip netns` bind mounts, which would keep other programs' deleted namespaces alive."""
    for line in Path("/proc/self/mountinfo").read_text(encoding="utf-8").splitlines():
        fields, _, kind = line.partition(" - ")
        if kind.startswith("nsfs "):
            target = fields.split()[4]
            result = libc.umount2(target.encode(), MNT_DETACH)
            # Its owner may have deleted the namespace since the listing, which also removes our copy of the mount.
            if result != 0 and ctypes.get_errno() not in (errno.ENOENT, errno.EINVAL):
                check_libc(result, f"unmount {target}")


def private_folder(path: str, own: list[str]) -> None:
    """Cover `path` with a tmpfs of symlinks to the original entries, and empty directories for the names in `own`.

    The lab must not create mount points in the real file system, and some containers forbid overlay mounts.
    """
    original = Path(HOST_VIEW + path)
    original.mkdir(parents=True)
    mount(path, str(original), None, MS_BIND | MS_REC)
    mount("lab", path, "tmpfs", MS_NOSUID | MS_NODEV, "mode=755")
    for entry in original.iterdir():
        if entry.name not in own:
            Path(path, entry.name).symlink_to(entry)
    for name in own:
        Path(path, name).mkdir()


def set_up_mounts(spec: dict[str, Any]) -> None:
    """Mount a private /proc, /sys and empty /run, and the bind mounts in `spec`."""
    check_libc(libc.mount(b"none", b"/", None, MS_REC | MS_PRIVATE, None), "make all mounts private")
    release_named_namespaces()
    mount("proc", "/proc", "proc", MS_NOSUID | MS_NODEV | MS_NOEXEC)
    try:
        mount("sysfs", "/sys", "sysfs", MS_NOSUID | MS_NODEV | MS_NOEXEC)
    except OSError as error:
        # Some containers forbid this mount. It only affects listings of /sys/class/net.
        print(f"cannot mount a private /sys: {error}", flush=True)
    mount("lab", "/run", "tmpfs", MS_NOSUID | MS_NODEV, "mode=755")
    for path, private in spec["private_folders"].items():
        private_folder(path, private)
    for source, target in spec["binds"]:
        if not Path(target).is_file():
            Path(target).mkdir(parents=True, exist_ok=True)
        mount(source, target, None, MS_BIND | MS_REC)
    for folder in spec["run_folders"]:
        Path(folder).mkdir(parents=True, exist_ok=True)


def set_sysctls(values: dict[str, str]) -> None:
    """Write each dotted sysctl name; raises OSError when the kernel has no such name."""
    for name, value in values.items():
        Path("/proc/sys", *name.split(".")).write_text(value + "\n")


def set_links(names: list[str], up: bool) -> int:
    """Set interfaces up or down in order, and return CLOCK_MONOTONIC in ns just before the first change.

    The ioctls are prepared in advance, so the timestamp is accurate to microseconds; running `ip` would not be.
    """
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as handle:
        requests = []
        for name in names:
            request = struct.pack("16sH22x", name.encode(), 0)
            (flags,) = struct.unpack_from("H", fcntl.ioctl(handle, SIOCGIFFLAGS, request), 16)
            flags = flags | IFF_UP if up else flags & ~IFF_UP
            requests.append(struct.pack("16sH22x", name.encode(), flags))
        stamp_ns = time.monotonic_ns()
        for request in requests:
            fcntl.ioctl(handle, SIOCSIFFLAGS, request)
    return stamp_ns


def stat_of(pid: str) -> tuple[int, int]:
    """Session and nice value of a process, from proc(5); raises OSError when it is gone."""
    fields = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8").rpartition(")")[2].split()
    return int(fields[3]), int(fields[16])


def set_autogroup_nice() -> None:
    """Give each process session's scheduler autogroup the lowest nice value of its processes, if that is negative.

    With autogroups (sched(7)), a process's nice value counts only within its session. Each service has its own session,
    as does each process that an agent detaches.
    """
    if not Path("/proc/self/autogroup").exists():
        return
    lowest: dict[int, tuple[int, str]] = {}
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                session, nice = stat_of(entry.name)
                lowest[session] = min(lowest.get(session, (0, "")), (nice, entry.name))
            except OSError:
                continue
    for nice, pid in lowest.values():
        if nice < 0:
            try:
                group = Path(f"/proc/{pid}/autogroup")
                if not group.read_text(encoding="utf-8").rstrip().endswith(f"nice {nice}"):
                    group.write_text(str(nice), encoding="utf-8")
            except OSError:
                continue


@dataclass
class Supervised:
    """A supervised service and its process state. `held` disables automatic restarts."""

    name: str
    argv: list[str]
    restart_after_s: float | None
    log: str
    pid: int | None = None
    held: bool = True
    starts: int = 0
    exit_status: int | None = None
    start_at: float | None = None

    def start(self) -> None:
        """Start the process with its output appended to the log; a program that can't start counts as exit 127."""
        self.start_at = None
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
        actions = [
            (os.POSIX_SPAWN_OPEN, 0, "/dev/null", os.O_RDONLY, 0),
            (os.POSIX_SPAWN_OPEN, 1, self.log, flags, 0o640),
            (os.POSIX_SPAWN_DUP2, 1, 2),
        ]
        defaults = [signal.SIGPIPE, signal.SIGTERM, signal.SIGINT, signal.SIGCHLD]
        self.starts += 1
        try:
            command = ["setsid", *self.argv]  # not every build of Python has that option of posix_spawn
            self.pid = os.posix_spawnp(command[0], command, os.environ, file_actions=actions, setsigdef=defaults)
        except OSError as error:
            with Path(self.log).open("a", encoding="utf-8") as log:
                log.write(f"{self.argv[0]} failed to start: {error}\n")
            self.on_exit(127 << 8)

    def on_exit(self, status: int) -> None:
        """Record the exit status and schedule a restart unless the service is held."""
        self.pid = None
        self.exit_status = os.waitstatus_to_exitcode(status)
        if not self.held and self.restart_after_s is not None:
            self.start_at = time.monotonic() + self.restart_after_s

    def send(self, number: int) -> None:
        """Send the signal `number` to the service's process, if it is running."""
        if self.pid is not None:
            os.kill(self.pid, number)


class Supervisor:
    """The event loop of PID 1: restarts services, reaps orphans and serves the control socket."""

    def __init__(self, spec: dict[str, Any]) -> None:
        self.services: dict[str, Supervised] = {}
        self.log_folder = spec["log_folder"]
        for service in spec["services"]:
            self.add(service)
        self.selector = selectors.DefaultSelector()
        self.wake_read, wake_write = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(wake_write, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda number, frame: None)
        self.listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.listener.bind(CONTROL_SOCKET)
        self.listener.listen(8)
        self.selector.register(self.listener, selectors.EVENT_READ)
        self.selector.register(self.wake_read, selectors.EVENT_READ)

    def add(self, service: dict[str, Any]) -> Supervised:
        """Register a service without starting it."""
        name = service["name"]
        if name in self.services and self.services[name].pid is not None:
            raise ValueError(f"service {name} is already running")
        running = Supervised(name, service["argv"], service["restart_after_s"], f"{self.log_folder}/{name}.log")
        self.services[name] = running
        return running

    def run(self) -> None:
        """Answer control commands, reap children and restart exited services until killed."""
        while True:
            set_autogroup_nice()
            due = [service.start_at for service in self.services.values() if service.start_at is not None]
            timeout = max(0.0, min([*due, time.monotonic() + AUTOGROUP_INTERVAL_S]) - time.monotonic())
            for key, _ in self.selector.select(timeout):
                if key.fileobj is self.listener:
                    self.serve_one()
                else:
                    os.read(self.wake_read, 4096)
            self.reap()
            now = time.monotonic()
            for service in self.services.values():
                if service.start_at is not None and service.start_at <= now:
                    service.start()

    def reap(self) -> None:
        """Reap all exited children: services, and processes that agents detached."""
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                return
            if pid == 0:
                return
            for service in self.services.values():
                if service.pid == pid:
                    service.on_exit(status)

    def serve_one(self) -> None:
        """Accept a connection, read one JSON command and write one JSON reply."""
        connection, _ = self.listener.accept()
        with connection:
            connection.settimeout(2.0)
            try:
                line = connection.makefile("rb").readline(1 << 16)
                response: dict[str, Any] = {"ok": True, **self.command(json.loads(line))}
            except (KeyError, ValueError, OSError) as error:
                response = {"ok": False, "error": f"{type(error).__name__}: {error}"}
            try:
                connection.sendall(json.dumps(response).encode() + b"\n")
            except OSError as disconnect:
                print(f"the client disconnected: {disconnect}", flush=True)

    def command(self, request: dict[str, Any]) -> dict[str, Any]:
        """Execute a control socket request; raises KeyError for an unknown service, ValueError for an unknown verb."""
        verb = request["cmd"]
        if verb == "status":
            return {"services": [self.state(service) for service in self.services.values()]}
        if verb == "links":
            if request.get("freeze") and os.getpid() == 1:
                os.kill(-1, signal.SIGSTOP)  # every other process of this host's PID namespace
            return {"stamp_ns": set_links(request["names"], request["up"])}
        service = self.add(request["service"]) if verb == "add" else self.services[request["name"]]
        if verb in ("start", "add"):
            service.held = False
            if service.pid is None:
                service.start()
        elif verb == "stop":
            service.held, service.start_at = True, None
            service.send(signal.SIGTERM)
        elif verb == "kill":
            service.held = service.held or request["hold"]
            service.start_at = None if service.held else service.start_at
            stamp_ns = time.monotonic_ns()
            service.send(signal.SIGKILL)
            return {"stamp_ns": stamp_ns}
        elif verb == "signal":
            service.send(request["number"])
        else:
            raise ValueError(f"unknown command {verb}")
        return self.state(service)

    @staticmethod
    def state(service: Supervised) -> dict[str, Any]:
        """Return a service's status. The PID is that in the host's own namespace."""
        return {
            "name": service.name,
            "pid": service.pid,
            "held": service.held,
            "starts": service.starts,
            "exit_status": service.exit_status,
        }


def run_init(spec: dict[str, Any], ready: int) -> None:
    """Run as the host's PID 1: set it up, signal readiness on the pipe `ready`, then supervise until killed."""
    os.setsid()
    os.chdir("/")
    log = os.open(f"{spec['log_folder']}/machine.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o640)
    null = os.open("/dev/null", os.O_RDONLY)
    os.dup2(null, 0)
    os.dup2(log, 1)
    os.dup2(log, 2)
    os.environ.clear()
    os.environ.update(spec["environment"])
    signal.signal(signal.SIGPIPE, signal.SIG_IGN)
    # As under systemd, services do not inherit the nice value of the calling shell.
    with suppress(PermissionError):
        os.setpriority(os.PRIO_PROCESS, 0, 0)
    socket.sethostname(spec["name"])
    set_up_mounts(spec)
    set_sysctls(spec["sysctls"])
    set_links(["lo"], True)
    supervisor = Supervisor(spec)
    os.write(ready, b"ready")
    os.close(ready)
    supervisor.run()


def main() -> int:
    """Boot the host described by the spec file argument. Returns 0 once it is ready, 1 on failure."""
    spec = json.loads(Path(sys.argv[1]).read_text(encoding="utf-8"))
    flags = CLONE_NEWNS | CLONE_NEWUTS | CLONE_NEWIPC | CLONE_NEWPID | CLONE_NEWNET
    check_libc(libc.unshare(flags), "create namespaces (needs root)")
    ready_read, ready_write = os.pipe()
    pid = os.fork()
    if pid == 0:
        os.close(ready_read)
        run_init(spec, ready_write)
        return 1
    os.close(ready_write)
    if os.read(ready_read, 16) != b"ready":
        print(f"host {spec['name']} failed to start, see {spec['log_folder']}/machine.log", file=sys.stderr)
        return 1
    print(pid)
    return 0


if __name__ == "__main__":
    sys.exit(main())
