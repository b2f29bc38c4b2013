"""Finds and controls lab hosts. They are discovered in /proc, so there are no PID files to go stale."""

import json
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from bgplb_lab.errors import LabError, TimedOut, Unreachable

RESPONSE_TIMEOUT_S = 5.0
COMMAND_TIMEOUT_S = 20.0
POLL_BACKOFF_FACTOR = 3
"""`wait_for` sleeps at least this multiple of the time that the last poll took."""
SERVICE_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


def wait_for[T](what: str, probe: Callable[[], T | None], timeout_s: float, interval_s: float = 0.05) -> T:
    """Poll `probe` and return its first result that is not None; raises TimedOut naming `what` after `timeout_s`.

    A slow probe is polled less often, so that it does not starve the process being waited for.
    """
    end = time.monotonic() + timeout_s
    while True:
        started = time.monotonic()
        result = probe()
        if result is not None:
            return result
        if time.monotonic() >= end:
            raise TimedOut(f"timed out after {timeout_s:g} s waiting for {what}")
        time.sleep(max(interval_s, POLL_BACKOFF_FACTOR * (time.monotonic() - started)))


def is_init(pid: int) -> bool:
    """Whether the process is PID 1 of a child PID namespace."""
    try:
        status = Path(f"/proc/{pid}/status").read_text(encoding="utf-8")
    except FileNotFoundError, ProcessLookupError:
        return False
    numbers = next((line.split()[1:] for line in status.splitlines() if line.startswith("NSpid:")), [])
    return len(numbers) > 1 and numbers[-1] == "1"


def processes_of(specs_folder: Path) -> dict[int, str]:
    """Find the init processes of a lab's hosts and their launchers: PID -> host name.

    A process matches if its last arguments are `machine.py` and a spec file in `specs_folder`.
    """
    hosts: dict[int, str] = {}
    prefix = f"{specs_folder}/".encode()
    for entry in Path("/proc").iterdir():
        if not entry.name.isdigit():
            continue
        try:
            argv = (entry / "cmdline").read_bytes().split(b"\0")[:-1]
        except FileNotFoundError, ProcessLookupError, PermissionError:
            continue
        if len(argv) >= 2 and argv[-1].startswith(prefix) and argv[-2].endswith(b"/machine.py"):
            hosts[int(entry.name)] = Path(os.fsdecode(argv[-1])).stem
    return hosts


def host_pids(specs_folder: Path) -> dict[str, int]:
    """Find a lab's running hosts: name -> PID of the host's init, as seen from outside."""
    return {name: pid for pid, name in processes_of(specs_folder).items() if is_init(pid)}


def kill_host(name: str, pid: int) -> None:
    """SIGKILL a host's init, which kills all its processes, and wait for it to exit."""
    try:
        os.kill(pid, signal.SIGKILL)
    except ProcessLookupError:
        return

    def has_exited() -> bool | None:
        try:
            state = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8").rpartition(")")[2].split()[0]
        except FileNotFoundError, ProcessLookupError:
            return True
        return True if state in ("Z", "X") else None

    wait_for(f"host {name} (PID {pid}) to exit after SIGKILL", has_exited, 10.0, 0.005)


def query_socket(path: str, request: dict[str, Any], timeout_s: float = RESPONSE_TIMEOUT_S) -> dict[str, Any]:
    """Send one JSON line to a Unix socket and return the reply; raises Unreachable naming the path."""
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
            connection.settimeout(timeout_s)
            connection.connect(path)
            connection.sendall(json.dumps(request).encode() + b"\n")
            with connection.makefile("rb") as reader:
                line = reader.readline()
        response = json.loads(line)
    except (OSError, ValueError) as error:
        raise Unreachable(f"no answer on {path} to {request.get('cmd')}: {error}") from error
    if not isinstance(response, dict):
        raise Unreachable(f"the reply from {path} is not a JSON object: {line[:80]!r}")
    return response


def command(pid: int, request: dict[str, Any]) -> dict[str, Any]:
    """Send a command to a host's init; raises Unreachable, or LabError if it is rejected."""
    response = query_socket(f"/proc/{pid}/root/run/lab.sock", request)
    if not response.get("ok"):
        raise LabError(f"the host with PID {pid} rejected {request}: {response.get('error')}")
    return response


def nsenter(pid: int, argv: Sequence[str], all_namespaces: bool) -> list[str]:
    """Wrap `argv` in nsenter, for a host's network namespace or for all its namespaces."""
    kinds = ["--net", "--pid", "--mount", "--uts", "--ipc"] if all_namespaces else ["--net"]
    return ["nsenter", f"--target={pid}", *kinds, "--", *argv]


def run(
    argv: Sequence[str],
    stdin: str = "",
    timeout_s: float = COMMAND_TIMEOUT_S,
    extra_environment: Mapping[str, str] | None = None,
) -> str:
    """Run a program and return its stdout; raises LabError with its error output, or TimedOut."""
    environment = {"PATH": SERVICE_PATH, "LC_ALL": "C.UTF-8", "HOME": "/root", **(extra_environment or {})}
    try:
        process = subprocess.run(
            list(argv), input=stdin, capture_output=True, text=True, timeout=timeout_s, env=environment, check=False
        )
    except subprocess.TimeoutExpired as error:
        raise TimedOut(f"{' '.join(argv)} did not finish within {timeout_s:g} s") from error
    if process.returncode != 0:
        error_output = (process.stderr or process.stdout).strip()
        raise LabError(f"{' '.join(argv)} exited with {process.returncode}: {error_output}")
    return process.stdout
