"""Collects all output of a lab and checks that none of the lab's secrets appears in it."""

import base64
import subprocess
import sys
import time
from contextlib import suppress
from functools import partial
from pathlib import Path

from bgplb_lab import control, credentials
from bgplb_lab.errors import LabError
from bgplb_lab.etcdctl import etcdctl
from bgplb_lab.lab import Lab
from bgplb_lab.topology import Role

COMMAND = str(Path(sys.executable).parent / "bgplb")
METRICS = "import sys, urllib.request as u; print(u.urlopen(sys.argv[1]).read().decode())"
PORTS = {Role.ORCHESTRATOR: 9177, Role.EDGE: 9178, Role.GATEWAY: 9179}
SHORT = 20
"""Key file lines up to this length are ignored, because they can occur in other texts."""
SCAN_INTERVAL_S = 0.5
TIMEOUT_S = 480.0
ANSWER_TIMEOUT_S = 20.0


class LeakScanner:
    """Accumulates `outputs` by source, and by file the `secrets` that must not appear in them."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.outputs: dict[str, set[str]] = {}
        self.secrets: dict[str, str] = {}
        self.printed = ""
        """The output of the last command."""

    def run(self, *arguments: str) -> int:
        """Run `bgplb` and return its exit code. Records its output, and scans the host while it runs."""
        command = [COMMAND, *arguments]
        with subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        ) as process:
            assert process.stdin is not None
            process.stdin.write("bgplb status\nexit\n")  # only a shell uses it
            end = time.monotonic() + TIMEOUT_S
            while True:
                try:
                    self.printed = process.communicate(timeout=SCAN_INTERVAL_S)[0]
                    break
                except subprocess.TimeoutExpired:
                    self.scan_host()
                    if time.monotonic() > end:
                        process.kill()
                        raise
        self.record(" ".join(arguments), self.printed)
        return process.returncode

    def record(self, source: str, text: str) -> None:
        """Add a text to the recorded output of its source."""
        self.outputs.setdefault(source, set()).add(text)

    def scan_host(self) -> None:
        """The lab's secrets and logs, and the command line and environment of every process of this computer."""
        with suppress(OSError):  # the lab is just being removed
            self._secrets()
        for path in self.lab.disk_folder.glob("*/log/*"):
            with suppress(OSError):
                # Logs are append-only, so the current content includes all earlier content.
                self.outputs[f"{path.parent.parent.name}/{path.name}"] = {path.read_text(errors="replace")}
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):  # it ended meanwhile
                name = (process / "comm").read_text().strip()
                self.record(f"command line of {name}", (process / "cmdline").read_text(errors="replace"))
                words = (process / "environ").read_text(errors="replace").split("\0")
                # The lab reads the store with etcdctl, which has no safer way to take a password.
                arguments = [word for word in words if not word.startswith("ETCDCTL_PASSWORD=")]
                self.record(f"environment of {name}", "\n".join(arguments))

    def scan_lab(self) -> None:
        """Scan a running lab: the store's contents and each daemon's metrics."""
        self.record("the store", etcdctl(self.lab, "get", "--prefix", ""))
        for machine in self.lab.pids().keys() & set(self.lab.topology.with_role(*PORTS)):
            what = f"metrics of {machine}"
            self.record(
                what, control.wait_for(what, partial(self._metrics, machine), ANSWER_TIMEOUT_S, SCAN_INTERVAL_S)
            )

    def leaks(self, programs: tuple[str, ...] = ("etcd", "bird", "wireguard-go")) -> set[str]:
        """Which secret is where. Raises AssertionError unless the logs, keys and `programs` were inspected."""
        assert {"machine.log", "wireguard.key"} <= {Path(name).name for name in (*self.outputs, *self.secrets)}
        assert {f"command line of {name}" for name in programs} <= self.outputs.keys()
        return {
            f"{name} in {source}"
            for source, texts in self.outputs.items()
            for name, word in self.secrets.items()
            if any(word in text for text in texts)
        }

    def _metrics(self, machine: str) -> str | None:
        """A daemon's metrics, or None while it does not respond, as after a restart."""
        url = f"http://127.0.0.1:{PORTS[self.lab.host(machine).role]}/metrics"
        with suppress(LabError):
            return self.lab.run_on(machine, sys.executable, "-c", METRICS, url)
        return None

    def _secrets(self) -> None:
        """Every password, and every line of every private key, of etcd's users, members and tunnels."""
        for path in sorted(self.lab.disk_folder.glob("*/*/**/*")):
            if path.suffix not in (".key", ".password") and path.parent.name != credentials.PASSWORDS:
                continue
            name = str(path.relative_to(self.lab.disk_folder))
            for number, line in enumerate(path.read_text().splitlines()):
                if len(line) > SHORT and not line.startswith("---"):
                    self.secrets[name if number == 0 else f"{name}, line {number}"] = line
            if path.name == "wireguard.key":
                self.secrets[f"{name}, hex"] = base64.b64decode(path.read_text()).hex()
