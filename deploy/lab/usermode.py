"""Runs programs in a User-Mode Linux guest kernel, which has SRv6 and WireGuard and sees this machine's files.

By default it runs on virtual time: the clock stops while any process runs and jumps when all sleep. Timers are
therefore never late under load, and measured times exclude processing.
"""

import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from bgplb_lab import programs
from bgplb_lab.errors import LabError
from bgplb_lab.lab import LOGS_VARIABLE, LogFn

KERNEL = "lab-kernel"
"""The guest kernel's name in `deploy/setup/pinned.py`."""
INIT_SCRIPT = Path(__file__).resolve().parent / "usermode.sh"
REQUIRED_FEATURES = "SRv6 and VRF (CONFIG_IPV6_SEG6_LWTUNNEL, CONFIG_NET_VRF)"
VIRTUAL_TIME = "time-travel=inf-cpu"
GUEST_LOGS = "lab-logs"
MEMORY = "4G"
NICE = "-15"
SHARED_MEMORY = "/dev/shm"  # noqa: S108 (the guest kernel creates its file with mkstemp)
PATH = f"{Path(sys.executable).parent}:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
DIE_WITH_PARENT = ("setpriv", "--pdeathsig", "KILL")
"""Command prefix that kills the guest kernel when its parent dies."""


def has_srv6() -> bool:
    """Whether the running kernel supports the egress lab. Tests only VRF, the feature most often missing."""
    probe = ["unshare", "--net", "ip", "link", "add", "probe", "type", "vrf", "table", "1"]
    return subprocess.run(probe, capture_output=True, check=False).returncode == 0


def clock() -> str:
    """Return "virtual time" if this kernel's clock pauses while code runs (User-Mode Linux), otherwise "wall clock"."""
    return "virtual time" if VIRTUAL_TIME in Path("/proc/cmdline").read_text() else "wall clock"


def run(argv: Sequence[str], results: Path, log: LogFn, timeout_s: float, real_time: bool = False) -> int:
    """Run a program in the guest kernel, forward its output to `log`, and return its exit code.

    Only files in `results` persist. Raises LabError on a timeout or if the kernel exits early.
    """
    kernel = programs.find((KERNEL,), log)[KERNEL]
    results.mkdir(parents=True, exist_ok=True)
    if logs := os.environ.get(LOGS_VARIABLE):
        argv = ("env", f"{LOGS_VARIABLE}={results / GUEST_LOGS}", *argv)
    (results / "job").write_text(f"exec {shlex.join(argv)}\n")
    output, code = results / "said", results / "code"
    for stale in (output, code):
        stale.unlink(missing_ok=True)
    options = [f"mem={MEMORY}", "root=/dev/root", "rootfstype=hostfs", "rootflags=/", "ro", "quiet"]
    options += ["con=null", "con0=null,fd:1", *(() if real_time else (VIRTUAL_TIME,)), f"init={INIT_SCRIPT}"]
    options += [f"BGPLB_RESULTS={results}", f"BGPLB_FOLDER={Path.cwd()}", f"BGPLB_PATH={PATH}"]
    scheduling = _pin_to_cpu() if real_time else ()
    started, offset = time.monotonic(), 0
    with tempfile.TemporaryDirectory(prefix="bgplb-kernel-") as folder, (results / "console").open("wb") as console:
        environment = {**os.environ, "TMPDIR": _memory_folder(folder), "HOME": folder}
        process = subprocess.Popen(
            [*DIE_WITH_PARENT, *scheduling, str(kernel), *options], cwd=folder, env=environment, start_new_session=True,
            stdin=subprocess.DEVNULL, stdout=console, stderr=console,
        )  # fmt: skip
        try:
            if real_time:
                with suppress(OSError):  # with autogroups, a nice value counts only within its session (sched(7))
                    Path(f"/proc/{process.pid}/autogroup").write_text(NICE)
            while process.poll() is None:
                offset = _print_new_lines(output, offset, log)
                if time.monotonic() - started > timeout_s:
                    raise LabError(f"the guest kernel timed out after {timeout_s:.0f} s; see {output}")
                time.sleep(0.2)
        finally:
            if process.poll() is None:
                os.killpg(process.pid, 9)
                process.wait()
            if logs:
                _save_logs(results, Path(logs), log)
        _print_new_lines(output, offset, log)
    if not code.exists():
        last = (results / "console").read_text(errors="replace").strip().splitlines()[-1:]
        raise LabError(f"the guest kernel exited before its program finished: {last}")
    return int(code.read_text())


def _save_logs(results: Path, folder: Path, log: LogFn) -> None:
    """Move the logs of the guest's labs to a new directory in `folder`, and add its console and output."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        target = tempfile.mkdtemp(prefix="guest-", dir=folder)
        for path in list((results / GUEST_LOGS).glob("*")):
            shutil.move(path, target)
        for name in ("console", "said"):
            shutil.copy(results / name, target)
    except OSError as error:
        log(f"cannot save the guest kernel's logs to {folder}: {error}")


def _memory_folder(fallback: str) -> str:
    """Return /dev/shm if it can hold the file behind the guest's memory. Writeback to a disk stalls it, and etcd."""
    with suppress(OSError):
        stats = os.statvfs(SHARED_MEMORY)
        if not stats.f_flag & os.ST_NOEXEC and stats.f_bavail * stats.f_frsize >= int(MEMORY.removesuffix("G")) << 30:
            return SHARED_MEMORY
    return fallback


def _pin_to_cpu() -> tuple[str, ...]:
    """Return a command prefix that runs the guest kernel on one CPU, ahead of other work.

    Each guest system call switches between two host processes. Waking the other one on another CPU, or behind other
    work, takes so long that the guest's daemons miss their deadlines.
    """
    return "taskset", "--cpu-list", str(max(os.sched_getaffinity(0))), "nice", "-n", NICE


def _print_new_lines(output: Path, offset: int, log: LogFn) -> int:
    """Print the complete lines after byte `offset`, and return the new offset."""
    if not output.exists():
        return offset
    text = output.read_bytes()[offset:]
    complete = text[: text.rfind(b"\n") + 1]
    for line in complete.decode(errors="replace").splitlines():
        log(line)
    return offset + len(complete)
